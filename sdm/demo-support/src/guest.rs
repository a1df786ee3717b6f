//! The host's side of the writing guest in guest.S: its boot disk, its libvirt XML, and the check of its writes.

use crate::batches::Batch;
use crate::batches::SECTOR_BYTES;
use crate::model;
use quick_xml::escape::escape;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

pub use crate::batches::Stamp;

/// guest.S, assembled.
pub const PROGRAM: &[u8] = include_bytes!("guest.bin");

/// The BIOS cannot boot from a disk that is smaller than one cylinder.
const BOOT_DISK_BYTES: u64 = 1 << 20;

/// Where the program has `sectors_max`.
const SECTORS_MAX_OFFSET: u64 = 4;

/// On a disk of at least this size, each batch goes to new clusters, so that later ones do not hide its loss.
pub const LARGE_DISK_BYTES: u64 = 32 << 30;

/// A guest and its files.
#[derive(Debug, Clone)]
pub struct Guest {
    pub name: String,
    pub id: Uuid,
    boot_disk: PathBuf,
    serial_log: PathBuf,
}

impl Guest {
    /// Creates the boot disk and an empty serial log in an existing directory, whose path must be absolute.
    pub fn create(name: &str, directory: &Path) -> io::Result<Self> {
        let guest = Self::in_directory(name, directory);
        let file = File::create(&guest.boot_disk)?;
        file.write_all_at(PROGRAM, 0)?;
        file.set_len(BOOT_DISK_BYTES)?;
        File::create(&guest.serial_log)?;
        Ok(guest)
    }

    /// A guest with a new id, whose files `create` has made in this directory.
    pub fn in_directory(name: &str, directory: &Path) -> Self {
        Self {
            name: name.to_owned(),
            id: uuid::Builder::from_random_bytes(rand::random()).into_uuid(),
            boot_disk: directory.join("boot.raw"),
            serial_log: directory.join("serial.log"),
        }
    }

    /// From its next boot on, the guest touches only the first `bytes` of its disks. Each MiB lasts for 20 s.
    pub fn confine(&self, bytes: u64) -> io::Result<()> {
        let sectors = u32::try_from(bytes / SECTOR_BYTES).unwrap_or(u32::MAX);
        let file = File::options().write(true).open(&self.boot_disk)?;
        file.write_all_at(&sectors.to_le_bytes(), SECTORS_MAX_OFFSET)
    }

    /// The XML for `sdm vm start`. The guest writes to all of these sdm disks, which become vda, vdb and so on.
    pub fn xml(&self, disks: &[&str]) -> String {
        let element = |(index, disk): (usize, &&str)| {
            let disk = escape(*disk);
            let device = device(index);
            data_disk(index, &format!("<disk><source sdm='{disk}'/><target dev='{device}' bus='virtio'/></disk>"))
        };
        self.xml_with(&disks.iter().enumerate().map(element).collect::<Vec<_>>().join("\n    "))
    }

    /// The XML with these device elements. The guest needs at least one disk that went through [`data_disk`].
    pub fn xml_with(&self, devices: &str) -> String {
        let name = escape(&self.name);
        let id = self.id;
        let [boot_disk, serial_log] = [&self.boot_disk, &self.serial_log].map(|path| escape(path.to_string_lossy()));
        format!(
            "<domain type='qemu'>
  <name>{name}</name>
  <uuid>{id}</uuid>
  <memory unit='MiB'>16</memory>
  <os><type arch='x86_64' machine='pc'>hvm</type></os>
  <features><acpi/><smm state='off'/></features>
  <devices>
    <disk type='file'>
      <driver type='raw'/><source file='{boot_disk}'/><target dev='vdz' bus='virtio'/><readonly/><boot order='1'/>
    </disk>
    {devices}
    <serial type='file'><source path='{serial_log}' append='on'/></serial>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
</domain>
"
        )
    }

    /// Everything that the guest has printed, in all of its boots.
    pub fn output(&self) -> io::Result<String> {
        std::fs::read_to_string(&self.serial_log)
    }

    /// All batches of all boots, oldest first.
    pub fn batches(&self) -> io::Result<Vec<Batch>> {
        Ok(self.output()?.lines().filter_map(Batch::parse).collect())
    }

    /// The acknowledged writes of all boots, oldest first. Each is a batch of four requests to every data disk.
    pub fn acknowledged(&self) -> io::Result<Vec<Stamp>> {
        let batches = self.batches()?;
        Ok(batches.iter().filter(|batch| batch.is_acknowledged).map(|batch| batch.stamp).collect())
    }

    /// Those of `writes` that a raw image lacks. The image must equal the disk at some instant, so the result also has
    /// any other write from before that instant that is damaged. Only the sectors that the guest has touched are read.
    pub fn missing_writes(&self, image: &Path, writes: &[Stamp]) -> io::Result<Vec<Stamp>> {
        model::missing(&File::open(image)?, &self.batches()?, writes)
    }
}

/// The device name of a data disk. There are names for 25.
pub fn device(index: usize) -> String {
    format!("vd{}", ('a'..='y').nth(index).unwrap_or('z'))
}

/// Makes the guest write to the disk of this element: the BIOS shows it only the disks that have a boot order.
pub fn data_disk(index: usize, element: &str) -> String {
    element.replace("</disk>", &format!("<boot order='{}'/></disk>", index + 2))
}
