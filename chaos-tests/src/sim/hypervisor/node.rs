//! A raw or qcow2 volume that QEMU has open. Writes bypass the host's cache, but a new qcow2 cluster is found only
//! through QEMU's cached tables until the next flush, so it is lost if QEMU is killed.

use super::Libvirtd;
use crate::sim::clients::image;
use crate::sim::clients::image::Layer;
use crate::sim::clients::image::OFFSET;
use crate::sim::clients::image::ZEROS;
use crate::sim::clients::overlay::GuestError;
use crate::sim::storage::open_images::ImageUser;
use sdm_storage_worker::driver::DomainFile;
use sdm_storage_worker::hypervisor::StableVolume;
use sdm_test_support::worker::SimulatedFile;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The cluster size of every qcow2 image that sdm creates. Disk sizes in the simulation are multiples of it.
pub const CLUSTER: usize = 64 << 10;

/// Offsets in a qcow2 header.
const BACKING_AT: usize = 8;
const SIZE_AT: u64 = 24;
const HEADER_LENGTH_AT: u64 = 100;

const BACKING_FORMAT_EXTENSION: u32 = 0xE279_2ACA;

pub struct Node {
    pub volume: StableVolume,
    /// The size that the guest sees.
    pub bytes: u64,
    file: SimulatedFile,
    user: Arc<ImageUser>,
    /// New qcow2 clusters since the last flush, by number.
    cached: BTreeMap<usize, Vec<u8>>,
}

impl Node {
    /// Opens the volume by its stable path.
    pub fn open(host: &Libvirtd, volume: StableVolume, writes: bool) -> Result<Self, GuestError> {
        let file = host.open_file(volume)?;
        let bytes = if volume.qcow2 { Layer::parse(&file)?.bytes } else { file.stat()?.bytes };
        let user = host.shared.storage.open_images.open(&host.name, &file, writes);
        Ok(Self { volume, bytes, file, user, cached: BTreeMap::new() })
    }

    /// Fails unless the stable path still leads to the open file.
    pub fn check_path(&self, host: &Libvirtd) -> Result<(), GuestError> {
        if host.open_file(self.volume)?.inode() == self.file.inode() {
            return Ok(());
        }
        Err(format!("the stable path of volume {} leads to another file", self.volume.volume).into())
    }

    /// QEMU opens a file again by its path when the file becomes writable.
    pub fn set_writable(&mut self, host: &Libvirtd, writes: bool) -> Result<(), GuestError> {
        if writes && !self.user.writes {
            self.check_path(host)?;
        }
        self.user = host.shared.storage.open_images.open(&host.name, &self.file, writes);
        Ok(())
    }

    pub fn clusters(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or_default().div_ceil(CLUSTER)
    }

    fn entry(&self, number: usize) -> Result<u64, String> {
        Layer::parse(&self.file)?.entry(number)
    }

    /// Whether a read of this cluster ends at this layer.
    pub fn holds(&self, number: usize) -> Result<bool, GuestError> {
        Ok(number < self.clusters()
            && (!self.volume.qcow2 || self.cached.contains_key(&number) || self.entry(number)? != 0))
    }

    /// Reads a cluster that this layer holds.
    pub fn read(&self, number: usize) -> Result<Vec<u8>, GuestError> {
        if let Some(cached) = self.cached.get(&number) {
            return Ok(cached.clone());
        }
        let mut bytes = vec![0; CLUSTER];
        if let Some(offset) = self.offset_of(number)? {
            image::exactly(&self.file, offset, &mut bytes)?;
        }
        Ok(bytes)
    }

    /// Where the file has the data of a cluster.
    fn offset_of(&self, number: usize) -> Result<Option<u64>, String> {
        if !self.volume.qcow2 {
            return Ok(Some((number * CLUSTER) as u64));
        }
        let entry = self.entry(number)?;
        Ok(Some(entry & OFFSET).filter(|offset| *offset != 0 && entry & ZEROS == 0))
    }

    /// Writes within one cluster. The rest of a new cluster is zero.
    pub fn write(&mut self, at: usize, bytes: &[u8]) -> Result<(), GuestError> {
        let (number, within) = (at / CLUSTER, at % CLUSTER);
        if let Some(offset) = self.offset_of(number)? {
            return Ok(self.file.write_at(bytes, offset + within as u64)?);
        }
        // Only checks that the storage has room.
        self.file.allocate(1 << 32..(1 << 32) + CLUSTER as u64)?;
        let cluster = self.cached.entry(number).or_insert_with(|| vec![0; CLUSTER]);
        cluster[within..within + bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    pub fn flush(&mut self) -> Result<(), GuestError> {
        while let Some(cached) = self.cached.first_entry() {
            Layer::parse(&self.file)?.put(*cached.key(), cached.get())?;
            cached.remove();
        }
        Ok(self.file.sync()?)
    }

    /// Grows or shrinks the volume. The simulated storage cannot truncate, so shrinking erases the data instead.
    pub fn resize(&mut self, bytes: u64) -> Result<(), GuestError> {
        for number in usize::try_from(bytes).unwrap_or_default() / CLUSTER..self.clusters() {
            self.write(number * CLUSTER, &vec![0; CLUSTER])?;
        }
        if self.volume.qcow2 {
            self.file.write_at(&bytes.to_be_bytes(), SIZE_AT)?;
            self.file.sync()?;
        } else {
            self.file.extend_to(bytes)?;
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Rewrites the header, and flushes nothing.
    pub fn set_backing(&mut self, backing: Option<StableVolume>) -> Result<(), GuestError> {
        let mut length = [0; 4];
        image::exactly(&self.file, HEADER_LENGTH_AT, &mut length)?;
        let mut header = vec![0; u32::from_be_bytes(length) as usize];
        image::exactly(&self.file, 0, &mut header)?;
        let (mut name_at, mut name) = (0, String::new());
        if let Some(backing) = backing {
            let format = if backing.qcow2 { "qcow2" } else { "raw" };
            header.extend([BACKING_FORMAT_EXTENSION, format.len() as u32].into_iter().flat_map(u32::to_be_bytes));
            header.extend(format.bytes());
            // Eight zeros end the extensions.
            header.resize(header.len().next_multiple_of(8) + 8, 0);
            (name_at, name) = (header.len() as u64, backing.volume.to_string());
        }
        header.extend(name.bytes());
        header.resize(512, 0);
        let fields = [&name_at.to_be_bytes()[..], &(name.len() as u32).to_be_bytes()].concat();
        header[BACKING_AT..BACKING_AT + fields.len()].copy_from_slice(&fields);
        Ok(self.file.write_at(&header, 0)?)
    }
}
