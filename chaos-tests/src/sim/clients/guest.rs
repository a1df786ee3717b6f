//! Simulated guest writes, and verification that a disk still has every byte after moves, copies and merges. Like real
//! virtual machines, guests access the storage directly and not through workers.

use super::image;
use super::image::Layer;
use super::overlay::GuestError;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::OpenHow;
use sdm_proto::wire::v1;
use sdm_test_worker::SimulatedStorage;
use std::collections::BTreeSet;

/// How many ranges each guest writes. The rest of the disk stays sparse.
const CHUNKS: usize = 3;

/// Deliberately not a multiple of the block size.
const CHUNK: usize = 5_000;
const CLUSTER: usize = 64 << 10;

/// The last byte of a qcow2 header's incompatible features. Its lowest bit is the dirty bit.
const DIRTY_BIT_AT: u64 = 79;

/// The writes of one guest, generated from a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Written {
    seed: u64,
    /// The size of the disk at that time.
    bytes: u64,
    /// Whether it fills the clusters of those ranges with zeros instead.
    erases: bool,
}

impl Written {
    /// The offset and data of each write.
    fn chunks(self) -> Vec<(usize, Vec<u8>)> {
        let mut random = StdRng::seed_from_u64(self.seed);
        let last = usize::try_from(self.bytes).unwrap_or_default().saturating_sub(CHUNK);
        let chunk = |_| {
            let mut bytes = vec![0; CHUNK];
            random.fill(bytes.as_mut_slice());
            let at = random.random_range(0..=last);
            if self.erases { (at - at % CLUSTER, vec![0; CLUSTER]) } else { (at, bytes) }
        };
        // A later write may overwrite an earlier one.
        (0..CHUNKS).map(chunk).collect()
    }

    fn apply_to(self, image: &mut [u8]) {
        for (at, bytes) in self.chunks() {
            if let Some(place) = image.get_mut(at..at + bytes.len()) {
                place.copy_from_slice(&bytes);
            }
        }
    }
}

/// The expected content of a disk: zeros, overlaid with each guest's writes in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    written: Vec<Written>,
    bytes: u64,
}

impl Content {
    pub fn of_zeros(bytes: u64) -> Self {
        Self { written: Vec::new(), bytes }
    }

    /// Of an image that one guest has written.
    pub fn of_one_guest(bytes: u64, seed: u64) -> Self {
        Self { written: vec![Written { seed, bytes, erases: false }], bytes }
    }

    /// Of the disk when it is larger by so many bytes.
    pub fn grown_by(self, bytes: u64) -> Self {
        Self { bytes: self.bytes + bytes, ..self }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn guests(&self) -> u64 {
        self.written.len() as u64
    }

    /// All expected bytes of the disk at this size.
    pub fn image(&self, disk_bytes: usize) -> Vec<u8> {
        let mut image = vec![0; disk_bytes];
        for written in &self.written {
            written.apply_to(&mut image);
        }
        image
    }

    /// Writes and syncs as one more guest. `chain` starts at the root. A guest that `crashes` leaves a qcow2 leaf
    /// dirty. A seed that was used before erases those writes.
    /// After an error the content is unknown.
    pub async fn write(
        mut self,
        files: &SimulatedStorage,
        chain: &[v1::Volume],
        seed: u64,
        crashes: bool,
    ) -> Result<Self, GuestError> {
        let (leaf, beneath) = chain.split_last().ok_or_else(|| "a disk without volumes".to_owned())?;
        let erases = self.written.iter().any(|earlier| earlier.seed == seed);
        let written = Written { seed, bytes: leaf.virtual_size, erases };
        let file = image::open(files, leaf, OpenHow::CHANGE_VOLUME).await?;
        if leaf.format == "raw" {
            for (at, bytes) in written.chunks() {
                file.write_at(&bytes, at as u64)?;
            }
        } else {
            let mut seen = image::read_chain(files, chain).await?;
            written.apply_to(&mut seen);
            let mut layer = Layer::of(&file, beneath.last().map_or("", image::file_name))?;
            let cluster = layer.cluster;
            let touched = |(at, bytes): (usize, Vec<u8>)| at / cluster..=(at + bytes.len() - 1) / cluster;
            for number in written.chunks().into_iter().flat_map(touched).collect::<BTreeSet<usize>>() {
                let end = seen.len().min((number + 1) * cluster);
                layer.put(number, &seen[number * cluster..end])?;
            }
            file.write_at(&[u8::from(crashes)], DIRTY_BIT_AT)?;
        }
        file.sync()?;
        self.written.push(written);
        Ok(self)
    }

    /// Compares every byte of a disk. `chain` starts at the root.
    pub async fn compare(&self, files: &SimulatedStorage, chain: &[v1::Volume]) -> Result<(), String> {
        let found = image::read_chain(files, chain).await?;
        let largest = self.written.iter().map(|written| written.bytes).max().unwrap_or_default();
        if (found.len() as u64) < largest {
            return Err(format!("it has {} bytes, but had {largest} when a guest wrote to it", found.len()));
        }
        let wanted = self.image(found.len());
        if found == wanted {
            return Ok(());
        }
        let at = found.iter().zip(&wanted).take_while(|(found, wanted)| found == wanted).count();
        Err(format!("byte {at} is not what a guest wrote"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_host_io::driver::DomainDriver;
    use sdm_host_io::driver::EntryPath;
    use sdm_host_io::driver::Storage;
    use std::path::Path;

    /// An empty image with 4 KiB clusters: header, L1 table, refcount table and refcount block.
    fn empty_image() -> Vec<u8> {
        let mut bytes = vec![0; 4 * 4096];
        let mut put = |at: usize, number: &[u8]| bytes[at..at + number.len()].copy_from_slice(number);
        put(0, &0x5146_49fb_u32.to_be_bytes());
        put(4, &3_u32.to_be_bytes());
        put(8, &200_u64.to_be_bytes());
        put(16, &1_u32.to_be_bytes());
        put(200, b"v");
        put(20, &12_u32.to_be_bytes());
        put(24, &(1_u64 << 20).to_be_bytes());
        put(36, &1_u32.to_be_bytes());
        put(40, &4096_u64.to_be_bytes());
        put(48, &(2 * 4096_u64).to_be_bytes());
        put(2 * 4096, &(3 * 4096_u64).to_be_bytes());
        bytes
    }

    #[tokio::test]
    async fn guest_writes_are_found_in_each_layer_and_a_changed_byte_is_detected() {
        let files = SimulatedStorage::new();
        files.mount(Path::new("/d")).unwrap();
        let dir = files.open_root(Path::new("/d")).await.unwrap();
        let raw = dir.open(&EntryPath::parse("v").unwrap(), OpenHow::create(0o600)).await.unwrap();
        raw.extend_to(1 << 20).unwrap();
        let over = dir.open(&EntryPath::parse("w").unwrap(), OpenHow::create(0o600)).await.unwrap();
        over.write_at(&empty_image(), 0).unwrap();
        let volume = |name: &str, format: &str| v1::Volume {
            path: format!("/d/{name}"),
            virtual_size: 1 << 20,
            format: format.to_owned(),
            ..Default::default()
        };
        let chain = [volume("v", "raw"), volume("w", "qcow2")];
        let first = Content::default().write(&files, &chain[..1], 7, false).await.unwrap();
        first.compare(&files, &chain).await.unwrap();
        assert!(Content::default().compare(&files, &chain).await.is_err());
        let second =
            first.clone().write(&files, &chain, 8, true).await.unwrap().write(&files, &chain, 9, false).await.unwrap();
        second.compare(&files, &chain).await.unwrap();
        first.compare(&files, &chain[..1]).await.unwrap();
        assert!(first.compare(&files, &chain).await.is_err(), "what was written later is not there");
        let (at, bytes) = second.written[2].chunks().pop().unwrap();
        raw.write_at(&[!bytes[0]], at as u64).unwrap();
        second.compare(&files, &chain).await.unwrap();
        assert!(first.compare(&files, &chain[..1]).await.unwrap_err().contains("is not what a guest wrote"));
    }
}
