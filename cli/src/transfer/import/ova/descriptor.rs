//! Finds the files of the disks in an OVF descriptor.

use percent_encoding::percent_decode_str;
use roxmltree::Document;
use roxmltree::Node;

/// The text of a descriptor or a manifest, in UTF-8, UTF-16 or Latin-1. oVirt pads the descriptor with zeros.
pub(super) fn text_of(bytes: &[u8]) -> String {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&Vec::from_iter(bytes.as_chunks().0.iter().copied().map(unit)))
    };
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, 1..=0x7f, 0, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, ..] => String::from_utf8_lossy(bytes).into_owned(),
        _ => String::from_utf8(bytes.to_vec()).unwrap_or_else(|_| bytes.iter().copied().map(char::from).collect()),
    };
    text.trim_start_matches('\u{feff}').trim_end_matches('\0').trim().to_owned()
}

/// Whether a reference names this file. Some writers percent-encode their references, and others do not.
pub(super) fn refers_to(href: &str, name: &str) -> bool {
    name == href || name == percent_decode_str(href).decode_utf8_lossy()
}

/// The files of a descriptor's disks. Other files, such as an ISO image, and disks without a file are left out.
pub(super) fn disk_files(descriptor: &str) -> Result<Vec<String>, String> {
    let document = Document::parse(descriptor).map_err(|error| error.to_string())?;
    document
        .descendants()
        .filter(|node| node.tag_name().name() == "Disk")
        .filter_map(|disk| disk_file(disk).transpose())
        .collect()
}

/// The name of a `<Disk>`'s file, unless the disk is empty.
fn disk_file(disk: Node<'_, '_>) -> Result<Option<String>, String> {
    let Some(id) = attribute(disk, "fileRef").filter(|id| !id.is_empty()) else { return Ok(None) };
    let mut files = disk.document().descendants().filter(|node| node.tag_name().name() == "File");
    let file = files.find(|file| ["id", "href"].iter().any(|key| attribute(*file, key) == Some(id)));
    if file.is_some_and(|file| attribute(file, "chunkSize").is_some()) {
        return Err("a disk is split into chunks".to_owned());
    }
    let href = file.and_then(|file| attribute(file, "href")).ok_or_else(|| format!("it lacks the file {id:?}"))?;
    Ok(Some(href.trim_start_matches("./").to_owned()))
}

/// Writers differ in the namespaces that they use.
fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.attributes().find(|attribute| attribute.name() == name).map(|attribute| attribute.value())
}
