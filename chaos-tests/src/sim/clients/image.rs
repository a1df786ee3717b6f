//! Reads a chain of raw and qcow2 volumes as a guest sees it. It is written from QEMU's format specification and shares
//! no code with the product that it checks. Compressed clusters and subclusters are unsupported, because sdm never
//! writes them.

use super::overlay::GuestError;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_proto::wire::v1;
use sdm_test_worker::SimulatedFile;
use sdm_test_worker::SimulatedStorage;
use std::path::Path;

/// "QFI" and 0xfb.
const MAGIC: u64 = 0x5146_49fb;

/// The incompatible feature that a crashed guest leaves set. It does not affect reads.
const DIRTY: u64 = 1;

/// The mask of the file offset in an L1 or L2 entry.
pub const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;

/// The L2 flag of a compressed cluster.
const COMPRESSED: u64 = 1 << 62;

/// The L2 flag of a cluster that reads as zeros, regardless of the backing file.
pub const ZEROS: u64 = 1;

/// Opens a volume at its path in the catalog.
pub async fn open(files: &SimulatedStorage, volume: &v1::Volume, how: OpenHow) -> Result<SimulatedFile, String> {
    let (dir, name) = volume.path.rsplit_once('/').ok_or("a volume without a path")?;
    let name = EntryPath::parse(name).map_err(|error| error.to_string())?;
    let dir = files.open_root(Path::new(dir)).await.map_err(|error| error.to_string())?;
    dir.open(&name, how).await.map_err(|error| error.to_string())
}

/// Creates a file with these bytes in the root directory.
pub async fn create(files: &SimulatedStorage, name: &str, bytes: &[u8]) -> Result<SimulatedFile, String> {
    let name = EntryPath::parse(name).map_err(|error| error.to_string())?;
    let root = files.open_root(Path::new("/")).await.map_err(|error| error.to_string())?;
    let file = root.open(&name, OpenHow::create(0o600)).await.map_err(|error| error.to_string())?;
    file.write_at(bytes, 0).map_err(|error| error.to_string())?;
    Ok(file)
}

/// The BLAKE3 and the digest of a volume's file, in hex.
pub async fn hash_of(files: &SimulatedStorage, volume: &v1::Volume) -> Result<[String; 2], String> {
    let file = open(files, volume, OpenHow::READ).await?;
    let length = file.stat().map_err(|error| error.to_string())?.bytes;
    let mut bytes = vec![0; usize::try_from(length).map_err(|error| error.to_string())?];
    exactly(&file, 0, &mut bytes)?;
    Ok([blake3::hash(&bytes), sdm_proto::digest::digest(&bytes)].map(|hash| hash.to_string()))
}

/// All bytes that a guest sees through this chain, which starts at the root.
pub async fn read_chain(files: &SimulatedStorage, chain: &[v1::Volume]) -> Result<Vec<u8>, String> {
    let mut seen = Vec::new();
    let mut parent_name = "";
    for volume in chain {
        let file = open(files, volume, OpenHow::READ).await?;
        let bytes = usize::try_from(volume.virtual_size).map_err(|error| error.to_string())?;
        if bytes < seen.len() {
            return Err(format!("{} is smaller than its backing volume", volume.path));
        }
        seen.resize(bytes, 0);
        let laid = match volume.format.as_str() {
            "raw" => exactly(&file, 0, &mut seen),
            _ => Layer::of(&file, parent_name).and_then(|layer| layer.apply_to(&mut seen)),
        };
        laid.map_err(|why| format!("{}: {why}", volume.path))?;
        parent_name = file_name(volume);
    }
    Ok(seen)
}

/// The name by which an overlay refers to this volume.
pub fn file_name(volume: &v1::Volume) -> &str {
    volume.path.rsplit('/').next().unwrap_or_default()
}

pub fn exactly(file: &SimulatedFile, offset: u64, to: &mut [u8]) -> Result<(), String> {
    let mut length = 0;
    while let Some(rest) = to.get_mut(length..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, offset + length as u64).map_err(|error| error.to_string())? {
            0 => return Err(format!("it ends at byte {}", offset + length as u64)),
            read => length += read,
        }
    }
    Ok(())
}

/// The file or the device that contains an image.
pub trait ImageFile {
    fn read(&self, to: &mut [u8], offset: u64) -> Result<(), GuestError>;

    fn write(&self, bytes: &[u8], offset: u64) -> Result<(), GuestError>;

    /// Where the image ends.
    fn end(&self) -> Result<u64, GuestError>;
}

impl ImageFile for SimulatedFile {
    fn read(&self, to: &mut [u8], offset: u64) -> Result<(), GuestError> {
        Ok(exactly(self, offset, to)?)
    }

    fn write(&self, bytes: &[u8], offset: u64) -> Result<(), GuestError> {
        Ok(self.write_at(bytes, offset)?)
    }

    fn end(&self) -> Result<u64, GuestError> {
        Ok(self.stat()?.bytes)
    }
}

/// A qcow2 image.
pub struct Layer<'f> {
    pub file: &'f dyn ImageFile,
    /// The cluster size in bytes.
    pub cluster: usize,
    /// The virtual size.
    pub bytes: u64,
    /// The name of the backing file, or empty.
    pub backing: String,
    /// The L1 table.
    pub tables: Vec<u64>,
    /// The offset of the L1 table.
    pub tables_at: u64,
    /// The offset of the refcount table.
    pub refcounts_at: u64,
}

impl<'f> Layer<'f> {
    /// Parses the header, which must name `parent_name` as its backing file, because QEMU would follow that name.
    pub fn of(file: &'f SimulatedFile, parent_name: &str) -> Result<Self, String> {
        let layer = Self::parse(file)?;
        if layer.backing != parent_name {
            return Err(format!("its backing file is {:?}, not {parent_name:?}", layer.backing));
        }
        Ok(layer)
    }

    /// Parses the header, whichever backing file it names.
    pub fn parse(file: &'f dyn ImageFile) -> Result<Self, GuestError> {
        let mut head = [0; 104];
        file.read(&mut head, 0)?;
        let number = |at: usize, length: usize| {
            head.iter().skip(at).take(length).fold(0_u64, |number, byte| number << 8 | u64::from(*byte))
        };
        let (magic, version, encryption, incompatible) = (number(0, 4), number(4, 4), number(32, 4), number(72, 8));
        if (magic, version, encryption, incompatible & !DIRTY) != (MAGIC, 3, 0, 0) {
            return Err(format!("unexpected qcow2 header: {magic:x}, {version}, {encryption}, {incompatible:x}").into());
        }
        let mut named = vec![0; usize::try_from(number(16, 4)).unwrap_or_default().min(1024)];
        file.read(&mut named, number(8, 8))?;
        let backing = String::from_utf8_lossy(&named).into_owned();
        let (tables_at, refcounts_at) = (number(40, 8), number(48, 8));
        let tables = entries(file, tables_at, usize::try_from(number(36, 4)).unwrap_or_default())?;
        let (cluster, bytes) = (1 << number(20, 4).min(21), number(24, 8));
        Ok(Self { file, cluster, bytes, backing, tables, tables_at, refcounts_at })
    }

    /// The L2 entry of a guest cluster. It is 0 if the image does not have the cluster.
    pub fn entry(&self, number: usize) -> Result<u64, GuestError> {
        let in_table = self.cluster / 8;
        match self.tables.get(number / in_table).map_or(0, |table| table & OFFSET) {
            0 => Ok(0),
            table => Ok(entries(self.file, table + (number % in_table) as u64 * 8, 1)?[0]),
        }
    }

    /// Overwrites `seen` with the clusters that this image has.
    fn apply_to(&self, seen: &mut [u8]) -> Result<(), String> {
        if self.bytes != seen.len() as u64 {
            return Err(format!("its header says {} bytes, but the catalog says {}", self.bytes, seen.len()));
        }
        let in_table = self.cluster / 8;
        if self.tables.len() * in_table * self.cluster < seen.len() {
            return Err("its L1 table is too short".to_owned());
        }
        for (chunks, table) in seen.chunks_mut(self.cluster * in_table).zip(&self.tables) {
            if table & OFFSET == 0 {
                continue;
            }
            let clusters = entries(self.file, table & OFFSET, in_table)?;
            for (chunk, entry) in chunks.chunks_mut(self.cluster).zip(clusters) {
                match entry {
                    entry if entry & COMPRESSED != 0 => return Err("a compressed cluster".to_owned()),
                    entry if entry & ZEROS != 0 => chunk.fill(0),
                    entry if entry & OFFSET != 0 => self.file.read(chunk, entry & OFFSET)?,
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

pub fn entries(file: &dyn ImageFile, offset: u64, count: usize) -> Result<Vec<u64>, GuestError> {
    let mut bytes = vec![0; count * 8];
    file.read(&mut bytes, offset)?;
    Ok(bytes.as_chunks::<8>().0.iter().map(|entry| u64::from_be_bytes(*entry)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An image with 512-byte clusters: header, L1 table, L2 table, and one data cluster filled with 5.
    fn image_of_four_clusters(third: u64) -> Vec<u8> {
        let mut bytes = vec![0; 2048];
        let mut put = |at: usize, number: &[u8]| bytes[at..at + number.len()].copy_from_slice(number);
        put(0, &0x5146_49fb_u32.to_be_bytes());
        put(4, &3_u32.to_be_bytes());
        put(8, &200_u64.to_be_bytes());
        put(16, &4_u32.to_be_bytes());
        put(200, b"base");
        put(20, &9_u32.to_be_bytes());
        put(24, &2048_u64.to_be_bytes());
        put(36, &1_u32.to_be_bytes());
        put(40, &512_u64.to_be_bytes());
        put(512, &(1024 | 1_u64 << 63).to_be_bytes());
        put(1024, &(1536 | 1_u64 << 63).to_be_bytes());
        put(1032, &ZEROS.to_be_bytes());
        put(1040, &third.to_be_bytes());
        put(1536, &[5; 512]);
        bytes
    }

    async fn seen(image: &[u8]) -> Result<Vec<u8>, String> {
        let files = SimulatedStorage::new();
        files.mount(Path::new("/d")).unwrap();
        let dir = files.open_root(Path::new("/d")).await.unwrap();
        let mut chain = Vec::new();
        for (name, format, bytes) in [("base", "raw", &[7; 1536][..]), ("top", "qcow2", image)] {
            let file = dir.open(&EntryPath::parse(name).unwrap(), OpenHow::create(0o600)).await.unwrap();
            file.write_at(bytes, 0).unwrap();
            let (path, format) = (format!("/d/{name}"), format.to_owned());
            let virtual_size = if name == "base" { 1536 } else { 2048 };
            chain.push(v1::Volume { path, format, virtual_size, ..Default::default() });
        }
        read_chain(&files, &chain).await
    }

    #[tokio::test]
    async fn cluster_is_read_from_the_highest_layer_that_has_it() {
        let wanted = [[5; 512], [0; 512], [7; 512], [0; 512]].concat();
        assert_eq!(seen(&image_of_four_clusters(0)).await.unwrap(), wanted);
    }

    #[tokio::test]
    async fn unknown_features_and_truncation_are_errors() {
        assert!(seen(&image_of_four_clusters(COMPRESSED)).await.unwrap_err().contains("compressed"));
        let whole = image_of_four_clusters(0);
        assert!(seen(&whole[..1800]).await.unwrap_err().contains("it ends at byte 1800"));
        let mut other = whole;
        other[200] = b'c';
        assert!(seen(&other).await.unwrap_err().contains("is \"case\", not \"base\""));
    }
}
