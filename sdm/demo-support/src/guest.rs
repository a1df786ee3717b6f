//! The host's side of the writing guest in guest.S: its boot disk, its libvirt XML, and the check of its writes.

use quick_xml::escape::escape;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;
use uuid::Uuid;

/// guest.S, assembled.
pub const BOOT_SECTOR: &[u8; 512] = include_bytes!("guest.bin");

/// The BIOS cannot boot from a disk that is smaller than one cylinder.
const BOOT_DISK_BYTES: u64 = 1 << 20;

/// The distance between two of the guest's writes. It writes 25 times a second, so 64 MiB last for ten minutes.
const SLOT_BYTES: u64 = 4096;

/// A guest and its files.
#[derive(Debug, Clone)]
pub struct Guest {
    pub name: String,
    pub id: Uuid,
    boot_disk: PathBuf,
    serial_log: PathBuf,
}

/// A write that all data disks acknowledged. The low half is its slot, and the high half identifies the boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp(pub u32);

impl Stamp {
    /// The offset of its sector.
    pub fn offset(self) -> u64 {
        u64::from(self.0 & 0xffff) * SLOT_BYTES
    }
}

impl Guest {
    /// Creates the boot disk and an empty serial log in an existing directory, whose path must be absolute.
    pub fn create(name: &str, directory: &Path) -> io::Result<Self> {
        let boot_disk = directory.join("boot.raw");
        let serial_log = directory.join("serial.log");
        let file = File::create(&boot_disk)?;
        file.write_all_at(BOOT_SECTOR, 0)?;
        file.set_len(BOOT_DISK_BYTES)?;
        File::create(&serial_log)?;
        let id = uuid::Builder::from_random_bytes(rand::random()).into_uuid();
        Ok(Self { name: name.to_owned(), id, boot_disk, serial_log })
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

    /// The acknowledged writes of all boots, oldest first.
    pub fn acknowledged(&self) -> io::Result<Vec<Stamp>> {
        let output = self.output()?;
        let whole_lines = output.lines().filter(|line| line.len() == 8);
        Ok(whole_lines.filter_map(|line| u32::from_str_radix(line, 16).ok()).map(Stamp).collect())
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

/// The writes that a raw image lacks.
pub fn missing_writes(image: &Path, writes: &[Stamp]) -> io::Result<Vec<Stamp>> {
    let image = File::open(image)?;
    let mut missing = Vec::new();
    for write in writes {
        let mut sector = [0; 512];
        let length = image.read_at(&mut sector, write.offset())?;
        if sector[..length] != write.0.to_le_bytes().repeat(sector.len() / 4) {
            missing.push(*write);
        }
    }
    Ok(missing)
}
