//! Parses and writes VMDK descriptors. qemu-img opens the extents of a descriptor as soon as it reads it, so it only
//! gets descriptors that were written here.

use std::fmt::Write;

/// QEMU's limit.
pub const DESCRIPTOR_BYTES_MAX: usize = 1 << 20;

/// Whether a file with these first bytes holds its own data. A sparse header without a capacity stands for the extents
/// of an embedded descriptor.
pub fn is_sparse_extent(head: &[u8]) -> bool {
    head.starts_with(b"COWD") || (head.starts_with(b"KDMV") && head.get(12..20).is_some_and(|size| size != [0; 8]))
}

/// Whether a sparse extent without compression may end within a grain, as a truncated one does.
pub fn may_end_within_grain(head: &[u8], file_bytes: u64) -> bool {
    // The grains of this older kind are not aligned to their size.
    if head.starts_with(b"COWD") {
        return true;
    }
    let grain_sectors = head.get(20..28).and_then(|field| field.try_into().ok()).map_or(0, u64::from_le_bytes);
    let is_uncompressed = is_sparse_extent(head) && head.get(77..79) == Some(&[0, 0]);
    is_uncompressed && !file_bytes.is_multiple_of(grain_sectors.saturating_mul(512))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    pub file: String,
    sectors: u64,
    kind: &'static str,
    offset: u64,
}

impl Extent {
    /// Parses a line such as `RW 8192 FLAT "disk-flat.vmdk" 0`.
    fn parse(line: &str) -> Option<Self> {
        let [before, file, after] = line.split('"').collect::<Vec<_>>()[..] else { return None };
        let ["RW" | "RDONLY", sectors, kind] = before.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let kind = ["FLAT", "VMFS", "SPARSE", "VMFSSPARSE", "SESPARSE"].into_iter().find(|known| *known == kind)?;
        let offset = after.split_whitespace().next().map_or(Ok(0), str::parse).ok()?;
        Some(Self { file: file.to_owned(), sectors: sectors.parse().ok()?, kind, offset })
    }

    /// A flat extent has the guest's data, which may look like any header.
    pub fn is_sparse(&self) -> bool {
        !matches!(self.kind, "FLAT" | "VMFS")
    }

    /// Whether the file can be this extent.
    pub fn accepts(&self, head: &[u8], file_bytes: u64) -> bool {
        match self.kind {
            "FLAT" | "VMFS" => self.offset.saturating_add(self.sectors) <= file_bytes / 512,
            "SESPARSE" => true,
            _ => is_sparse_extent(head),
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Descriptor {
    pub extents: Vec<Extent>,
    pub parent: Option<String>,
    /// The content ids of the image and its parent, by which QEMU detects a parent that has changed.
    ids: [u32; 2],
}

impl Descriptor {
    pub fn of_extent(extent: Extent) -> Self {
        Self { extents: vec![extent], parent: None, ids: [u32::MAX; 2] }
    }

    /// The error is a cause for a message.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut descriptor = Self { ids: [u32::MAX; 2], ..Self::default() };
        for line in text.split(['\n', '\0']).map(str::trim) {
            let (key, value) = line.split_once('=').map_or((line, ""), |(key, value)| (key.trim(), value.trim()));
            let id = || u32::from_str_radix(value, 16).map_err(|_| format!("its {key} is not valid"));
            match key.split_whitespace().next() {
                Some("CID") => descriptor.ids[0] = id()?,
                Some("parentCID") => descriptor.ids[1] = id()?,
                Some("parentFileNameHint") => descriptor.parent = Some(value.trim_matches('"').to_owned()),
                Some("RW" | "RDONLY" | "NOACCESS") => {
                    let extent = Extent::parse(line).ok_or_else(|| format!("the extent {line:?} is not supported"))?;
                    descriptor.extents.push(extent);
                }
                _ => {}
            }
        }
        if descriptor.extents.is_empty() {
            return Err("it is neither a sparse extent nor a descriptor with extents".to_owned());
        }
        Ok(descriptor)
    }

    /// Writes the descriptor without its parent.
    pub fn text(&self) -> String {
        let [id, parent_id] = self.ids;
        // The type only has to be one that QEMU knows.
        let mut text = format!("version=1\nCID={id:08x}\nparentCID={parent_id:08x}\ncreateType=\"vmfs\"\n");
        for Extent { file, sectors, kind, offset } in &self.extents {
            let offset = if *kind == "FLAT" { format!(" {offset}") } else { String::new() };
            _ = writeln!(text, "RW {sectors} {kind} \"{file}\"{offset}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_keeps_only_ids_and_extents() {
        let text = "# Disk DescriptorFile\r\nCID=1f\r\nparentCID = 2e\r\nparentFileNameHint=\"a b.vmdk\"\r\n\
                    RDONLY 8 FLAT \"x=1.vmdk\" 4\r\nRW 16 SPARSE \"y.vmdk\"\r\nddb.uuid = \"1\"\r\n\0\0";
        let descriptor = Descriptor::parse(text).unwrap();
        assert_eq!(descriptor.parent.as_deref(), Some("a b.vmdk"));
        let written = "version=1\nCID=0000001f\nparentCID=0000002e\ncreateType=\"vmfs\"\n\
                       RW 8 FLAT \"x=1.vmdk\" 4\nRW 16 SPARSE \"y.vmdk\"\n";
        assert_eq!(descriptor.text(), written);
        // QEMU would skip such extents, and shift the data behind them.
        for text in ["", "RW 8 ZERO", "NOACCESS 8 FLAT \"a\" 0", "RW 8 VMFSRDM \"a\"", "RW 8 FLAT \"a\" -1"] {
            assert!(Descriptor::parse(text).is_err(), "{text}");
        }
    }
}
