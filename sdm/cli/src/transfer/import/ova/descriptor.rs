//! Finds the files of the disks in an OVF descriptor.

use percent_encoding::percent_decode_str;
use roxmltree::Document;
use roxmltree::Node;

/// The text of a descriptor or a manifest. oVirt pads the descriptor with zeros.
pub(super) fn text_of(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned()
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
pub fn disk_file(disk: Node<'_, '_>) -> Result<Option<String>, String> {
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
pub fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.attributes().find(|attribute| attribute.name() == name).map(|attribute| attribute.value())
}
