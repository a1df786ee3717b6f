//! Makes an unpacked LUN pass for the recorded one.
//!
//! The WWID of a plain file is its inode number, which no archive keeps, so sdm would refuse the file as a clone. Only the
//! value that depends on the WWID is replaced. The rest of its record stays as the release encoded it.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const LABEL_OFFSET: u64 = 2048;

/// The record here has the offset of the volume group's text.
const TEXT_POINTER_OFFSET: u64 = 4096;

/// A record has a kind and a version, the length of its body, a checksum, and the body in MessagePack.
const LENGTH_OFFSET: usize = 12;
const CHECKSUM_OFFSET: usize = 16;
const BODY_OFFSET: usize = 20;

/// The key of the label's WWID in MessagePack.
const WWID_KEY: &[u8] = b"\xa4wwid";

/// Replaces the WWID in the label of an attached domain's LUN.
pub fn update_label(path: &Path) {
    let lun = Lun::open(path);
    let body = lun.read_body(LABEL_OFFSET);
    let key_offset = body.windows(WWID_KEY.len()).position(|bytes| bytes == WWID_KEY).expect("the label has a WWID");
    let (before, mut rest) = body.split_at(key_offset + WWID_KEY.len());
    let _recorded: String = rmp_serde::from_read(&mut rest).expect("the WWID is a string");
    let wwid = rmp_serde::to_vec(&lun.wwid()).expect("a string is encoded");
    lun.write_body(LABEL_OFFSET, &[before, &wwid, rest].concat());
}

/// Replaces the id of a volume group's physical volume. On a plain file, it is a hash of the WWID.
pub fn update_physical_volume(path: &Path) {
    let lun = Lun::open(path);
    let offset: u64 = rmp_serde::from_slice(&lun.read_body(TEXT_POINTER_OFFSET)).expect("the pointer is a number");
    let text: String = rmp_serde::from_slice(&lun.read_body(offset)).expect("the text is a string");
    let group = text.lines().find_map(|line| line.strip_suffix(" {")).expect("the group has a name");
    let (_, volumes) = text.split_once("physical_volumes {").expect("the group has a physical volume");
    let recorded = volumes.lines().find_map(|line| line.strip_prefix("id = ")).expect("the volume has an id");

    let digits = blake3::hash(format!("{group}/{}", lun.wwid()).as_bytes()).to_hex();
    let id = [0..6, 6..10, 10..14, 14..18, 18..22, 22..26, 26..32].map(|range| &digits[range]).join("-");
    let text = text.replace(recorded, &format!("\"{id}\""));
    lun.write_body(offset, &rmp_serde::to_vec(&text).expect("a string is encoded"));
}

struct Lun(File);

impl Lun {
    fn open(path: &Path) -> Self {
        Self(File::options().read(true).write(true).open(path).expect("the LUN opens"))
    }

    fn wwid(&self) -> String {
        format!("file-{}", self.0.metadata().expect("the LUN has an inode").ino())
    }

    fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.0.read_exact_at(&mut bytes, offset).expect("the LUN is read");
        bytes
    }

    fn read_body(&self, offset: u64) -> Vec<u8> {
        let header = self.read(offset, BODY_OFFSET);
        let length = u32::from_le_bytes(header[LENGTH_OFFSET..CHECKSUM_OFFSET].try_into().expect("four bytes"));
        self.read(offset + BODY_OFFSET as u64, length as usize)
    }

    /// Keeps the record's kind and version.
    fn write_body(&self, offset: u64, body: &[u8]) {
        let mut record = self.read(offset, LENGTH_OFFSET);
        record.extend(u32::try_from(body.len()).expect("the body is short").to_le_bytes());
        let checksum = crc32c(&[&record[..], body].concat());
        record.extend(checksum.to_le_bytes());
        record.extend(body);
        self.0.write_all_at(&record, offset).expect("the LUN is written");
    }
}

fn crc32c(bytes: &[u8]) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { (crc >> 1) ^ POLYNOMIAL } else { crc >> 1 };
        }
    }
    !crc
}
