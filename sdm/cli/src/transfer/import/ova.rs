//! Reads the only disk of an OVA: a tar archive whose first file, the OVF descriptor, names the others. The archive is
//! read once from its start, so it can be a stream.

use super::io_error;
use super::is_from_source;
use super::reader_of;
use percent_encoding::percent_decode_str;
use roxmltree::Document;
use roxmltree::Node;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_client::transfer::read_error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::io::Read;

const BLOCK_BYTES: u64 = 512;

/// Limits what is kept in memory: the descriptor, or the extended headers of one file.
const METADATA_BYTES_MAX: u64 = 16 << 20;

const EXTRACT_HINT: &str = "for a whole VM, use `sdm vm import FILE`; or \
                            list the files with `tar -tf FILE`, and import each disk: \
                            tar -xOf FILE DISK_FILE | sdm disk import - --name NAME --domain DOMAIN";

/// A file in the archive.
pub struct Member {
    pub name: String,
    pub size: u64,
    /// False for a directory, a link or a sparse file.
    pub is_plain: bool,
}

/// Returns the disk's file and a reader of it. The reader then reads the archive to its end, so that a checksum is
/// verified and a truncation is noticed.
pub fn open_disk(name: &str, reader: Reader) -> Result<(Member, Reader), Error> {
    let mut archive = Archive { name: name.to_owned(), reader, unread: 0, padding: 0 };
    let disk = archive.find_disk().map_err(|error| read_error(name, error))?;
    let mut is_finished = false;
    let reader = reader_of(move |buffer| {
        if is_finished {
            return Ok(0);
        }
        let read = archive.read(buffer)?;
        if read == 0 {
            while archive.next_member()?.is_some() {}
            io::copy(&mut archive.reader, &mut io::sink())?;
            is_finished = true;
        }
        Ok(read)
    });
    Ok((disk, reader))
}

/// Reads the current member. `tar::Entry` would borrow its archive, so that crate reads only the headers.
struct Archive {
    name: String,
    reader: Reader,
    unread: u64,
    padding: u64,
}

impl Archive {
    fn find_disk(&mut self) -> io::Result<Member> {
        let wanted = self.read_descriptor()?;
        let decoded = percent_decode_str(&wanted).decode_utf8_lossy();
        while let Some(member) = self.next_member()? {
            if member.name == wanted || member.name == decoded {
                if !member.is_plain {
                    return Err(self.unsupported(&format!("stores {wanted:?} as a link or a sparse file")));
                }
                return Ok(member);
            }
        }
        Err(self.damaged(&format!("is truncated or incomplete: it lacks the disk {wanted:?}")))
    }

    /// Returns the name of the disk's file.
    fn read_descriptor(&mut self) -> io::Result<String> {
        loop {
            let Some(member) = self.next_member()? else { return Err(self.unsupported("has no OVF descriptor")) };
            let name = member.name.to_ascii_lowercase();
            // macOS stores the attributes of a file before it, as `._NAME`.
            let is_attributes = name.starts_with("._");
            let is_manifest_or_certificate = name.ends_with(".mf") || name.ends_with(".cert");
            if member.size == 0 || is_attributes || is_manifest_or_certificate {
                continue;
            }
            if name.ends_with(".ovf") {
                break;
            }
            return Err(self.unsupported(&format!("starts with {:?}, not with an OVF descriptor", member.name)));
        }
        let mut bytes = Vec::new();
        self.by_ref().take(METADATA_BYTES_MAX).read_to_end(&mut bytes)?;
        // oVirt pads the descriptor with zeros.
        let files = disk_files(String::from_utf8_lossy(&bytes).trim_end_matches('\0'))
            .map_err(|cause| self.unsupported(&format!("has an OVF descriptor that cannot be used: {cause}")))?;
        match files.as_slice() {
            [file] => Ok(file.clone()),
            [] => Err(self.unsupported("contains no disk")),
            _ => {
                Err(self.unsupported(&format!("contains {} disks, but an import creates one: {files:?}", files.len())))
            }
        }
    }

    /// Skips the rest of the current member, and reads the headers of the next.
    fn next_member(&mut self) -> io::Result<Option<Member>> {
        self.unread = self.unread.saturating_add(self.padding);
        io::copy(self, &mut io::sink())?;
        let member = read_headers(self.reader.by_ref().take(METADATA_BYTES_MAX)).map_err(|error| {
            if is_from_source(&error) { error } else { self.damaged("is truncated or damaged: a header is not valid") }
        })?;
        self.unread = member.as_ref().map_or(0, |member| member.size);
        // A member is padded to a whole number of blocks.
        self.padding = self.unread.wrapping_neg() % BLOCK_BYTES;
        Ok(member)
    }

    fn unsupported(&self, what: &str) -> io::Error {
        let message = format!("the archive {} {what}", self.name);
        let hint = format!("{EXTRACT_HINT}; if this is raw guest data, add --format raw");
        io_error(Refusal::new(Class::Invalid, Reason::ImageUnsupported, message).hint(hint))
    }

    fn damaged(&self, what: &str) -> io::Error {
        let message = format!("the archive {} {what}", self.name);
        io_error(Refusal::new(Class::Aborted, Reason::DecompressionFailed, message).hint("get the file again"))
    }
}

impl Read for Archive {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.reader.by_ref().take(self.unread).read(buffer)?;
        if read == 0 && self.unread > 0 && !buffer.is_empty() {
            return Err(self.damaged(&format!("is truncated: at least {} bytes are missing", self.unread)));
        }
        self.unread -= read as u64;
        Ok(read)
    }
}

/// Leaves `reader` at the member's first byte.
fn read_headers(reader: impl Read) -> io::Result<Option<Member>> {
    let mut archive = tar::Archive::new(reader);
    let Some(mut entry) = archive.entries()?.next().transpose()? else { return Ok(None) };
    member_of(&mut entry).map(Some)
}

pub(super) fn member_of(entry: &mut tar::Entry<'_, impl Read>) -> io::Result<Member> {
    let kind = entry.header().entry_type();
    let is_sparse = |extension: tar::PaxExtension<'_>| extension.key_bytes().starts_with(b"GNU.sparse.");
    let is_plain = kind.is_file() && !entry.pax_extensions()?.into_iter().flatten().flatten().any(is_sparse);
    let size = if kind.is_gnu_sparse() { entry.header().entry_size()? } else { entry.size() };
    let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
    Ok(Member { name, size, is_plain })
}

/// The files of a descriptor's disks. Other files, such as an ISO image, and disks without a file are left out.
fn disk_files(descriptor: &str) -> Result<Vec<String>, String> {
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
