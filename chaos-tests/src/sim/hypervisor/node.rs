//! A raw or qcow2 volume that QEMU has open. Writes bypass the host's cache, but a new qcow2 cluster is found only
//! through QEMU's cached tables until the next flush, so it is lost if QEMU is killed.

use super::Libvirtd;
use super::device::Device;
use crate::sim::clients::image::ImageFile;
use crate::sim::clients::image::Layer;
use crate::sim::clients::image::OFFSET;
use crate::sim::clients::image::ZEROS;
use crate::sim::clients::overlay::GuestError;
use crate::sim::storage::open_images::ImageUser;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::hypervisor::StableVolume;
use sdm_proto::guests::device_name;
use sdm_test_worker::SimulatedFile;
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
    medium: Medium,
    /// New qcow2 clusters since the last flush, by number.
    cached: BTreeMap<usize, Vec<u8>>,
}

enum Medium {
    File(SimulatedFile, Arc<ImageUser>),
    Device(Device),
}

impl Node {
    /// Opens the volume by its stable path.
    pub fn open(host: &Libvirtd, volume: StableVolume, writes: bool) -> Result<Self, GuestError> {
        let (medium, bytes) = if volume.block {
            let device = Device::open(host, volume)?;
            if writes {
                device.require_writable()?;
            }
            let bytes = device.bytes();
            (Medium::Device(device), bytes)
        } else {
            let file = host.open_file(volume)?;
            let (user, bytes) = (host.shared.storage.open_images.open(&host.name, &file, writes), file.end()?);
            (Medium::File(file, user), bytes)
        };
        let mut node = Self { volume, bytes, medium, cached: BTreeMap::new() };
        if volume.qcow2 {
            node.bytes = Layer::parse(node.file())?.bytes;
        }
        Ok(node)
    }

    fn file(&self) -> &dyn ImageFile {
        match &self.medium {
            Medium::File(file, _) => file,
            Medium::Device(device) => device,
        }
    }

    pub fn device(&self) -> Option<&Device> {
        match &self.medium {
            Medium::File(..) => None,
            Medium::Device(device) => Some(device),
        }
    }

    fn sync(&self) -> Result<(), GuestError> {
        match &self.medium {
            Medium::File(file, _) => Ok(file.sync()?),
            Medium::Device(device) => device.flush(),
        }
    }

    /// Fails unless the stable path still leads to the open file.
    pub fn check_path(&self, host: &Libvirtd) -> Result<(), GuestError> {
        let is_same = match &self.medium {
            Medium::File(file, _) => host.open_file(self.volume)?.inode() == file.inode(),
            Medium::Device(device) => host.open_device(self.volume, "")?.0 == device.name,
        };
        if is_same {
            return Ok(());
        }
        Err(format!("the stable path of volume {} leads to another file", self.volume.volume).into())
    }

    /// Like `check_path`, but accepts the copy that a move within a block domain has made of a frozen volume.
    pub fn check_data_at_path(&self, host: &Libvirtd) -> Result<(), GuestError> {
        let Err(error) = self.check_path(host) else { return Ok(()) };
        let Some(device) = self.device() else { return Err(error) };
        let is_frozen = device.require_writable().is_err();
        if !is_frozen || !host.shared.plan.drains() {
            return Err(error);
        }
        let is_copy = match Device::open(host, self.volume) {
            Ok(copy) => copy.is_read_only_copy_of(device)?,
            // The link can be ahead of the copy's device. The mirror waits for that device.
            Err(_) => {
                host.linked_device(self.volume).is_some_and(|name| name != device.name && self.has_device(host, &name))
            }
        };
        if is_copy { Ok(()) } else { Err(error) }
    }

    /// Whether an allocation of this volume has a device of this name.
    fn has_device(&self, host: &Libvirtd, name: &str) -> bool {
        let Some(view) = host.shared.applied.newest() else { return false };
        let mut allocations = view.state.allocations.values().map(|row| &row.allocation);
        allocations.any(|own| own.volume == self.volume.volume && device_name(self.volume.domain, own.id) == name)
    }

    /// QEMU opens a file again by its path when the file becomes writable.
    pub fn set_writable(&mut self, host: &Libvirtd, writes: bool) -> Result<(), GuestError> {
        if writes && !matches!(&self.medium, Medium::File(_, user) if user.writes) {
            self.check_path(host)?;
        }
        match &mut self.medium {
            Medium::File(file, user) => *user = host.shared.storage.open_images.open(&host.name, file, writes),
            Medium::Device(device) if writes => device.require_writable()?,
            Medium::Device(_) => {}
        }
        Ok(())
    }

    pub fn clusters(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or_default().div_ceil(CLUSTER)
    }

    fn entry(&self, number: usize) -> Result<u64, GuestError> {
        Layer::parse(self.file())?.entry(number)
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
            self.file().read(&mut bytes, offset)?;
        }
        Ok(bytes)
    }

    /// Where the file has the data of a cluster.
    fn offset_of(&self, number: usize) -> Result<Option<u64>, GuestError> {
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
            return self.file().write(bytes, offset + within as u64);
        }
        match &self.medium {
            // Only checks that the storage has room.
            Medium::File(file, _) => file.allocate(1 << 32..(1 << 32) + CLUSTER as u64)?,
            Medium::Device(_) if self.cached.contains_key(&number) => {}
            // The data reaches the device now, after the cached clusters and an L2 table that may be missing.
            Medium::Device(device) => {
                let skipped = self.cached.len() + usize::from(Layer::parse(device)?.tables.first() == Some(&0));
                let mut cluster = vec![0; CLUSTER];
                cluster[within..within + bytes.len()].copy_from_slice(bytes);
                device.write(&cluster, device.end()? + (skipped * CLUSTER) as u64)?;
            }
        }
        let cluster = self.cached.entry(number).or_insert_with(|| vec![0; CLUSTER]);
        cluster[within..within + bytes.len()].copy_from_slice(bytes);
        Ok(())
    }

    pub fn forget_cached(&mut self) {
        self.cached.clear();
    }

    pub fn flush(&mut self) -> Result<(), GuestError> {
        while let Some((number, cluster)) = self.cached.first_key_value() {
            Layer::parse(self.file())?.put(*number, cluster)?;
            self.cached.pop_first();
        }
        self.sync()
    }

    /// Grows or shrinks the volume. The simulated storage cannot truncate, so shrinking erases the data instead.
    pub fn resize(&mut self, bytes: u64) -> Result<(), GuestError> {
        for number in usize::try_from(bytes).unwrap_or_default() / CLUSTER..self.clusters() {
            self.write(number * CLUSTER, &vec![0; CLUSTER])?;
        }
        match &self.medium {
            _ if self.volume.qcow2 => {
                self.file().write(&bytes.to_be_bytes(), SIZE_AT)?;
                self.sync()?;
            }
            Medium::File(file, _) => file.extend_to(bytes)?,
            Medium::Device(device) if device.bytes() >= bytes => {}
            Medium::Device(device) => return Err(format!("device {} is too short to grow", device.name).into()),
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Rewrites the header, and flushes nothing.
    pub fn set_backing(&mut self, backing: Option<StableVolume>) -> Result<(), GuestError> {
        let mut length = [0; 4];
        self.file().read(&mut length, HEADER_LENGTH_AT)?;
        let mut header = vec![0; u32::from_be_bytes(length) as usize];
        self.file().read(&mut header, 0)?;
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
        self.file().write(&header, 0)
    }
}
