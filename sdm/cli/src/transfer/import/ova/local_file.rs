//! Lists and checks a local OVA before anything is imported from it. Its files are read in place, and never extracted.

use super::archive::Archive;
use super::archive::Member;
use super::archive::Role;
use super::descriptor::refers_to;
use super::descriptor::text_of;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_client::transfer::read_error;
use sdm_proto::text::quoted;
use std::fs::File;
use std::io;
use std::io::Read;
use std::io::Seek;
use std::io::SeekFrom;
use std::path::Path;
use std::path::PathBuf;

/// An export has a few files for each disk.
const ENTRIES_MAX: usize = 1_000;

/// For the descriptor and the manifest. Descriptors with a licence in many languages reach 1 MiB.
const TEXT_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Debug)]
pub struct Entry {
    pub archive: PathBuf,
    pub name: String,
    pub size: u64,
    offset: u64,
    /// From the archive's manifest.
    pub sha256: Option<String>,
}

impl Entry {
    pub fn reader(&self) -> Result<Reader, Error> {
        Ok(Box::new(self.open().map_err(|error| read_error(&self.name, error))?))
    }

    fn open(&self) -> io::Result<io::Take<File>> {
        let mut file = File::open(&self.archive)?;
        file.seek(SeekFrom::Start(self.offset))?;
        Ok(file.take(self.size))
    }

    fn text(&self) -> io::Result<String> {
        if self.size > TEXT_BYTES_MAX {
            return Err(io::Error::other(format!("{:?} is larger than {} MiB", self.name, TEXT_BYTES_MAX >> 20)));
        }
        let mut bytes = Vec::new();
        self.open()?.read_to_end(&mut bytes)?;
        Ok(text_of(&bytes))
    }
}

pub struct OvaFile {
    pub descriptor: String,
    pub has_manifest: bool,
    entries: Vec<Entry>,
}

impl OvaFile {
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut entries = list(path)?;
        let with_role = |role| entries.iter().filter(move |entry| Role::of(&entry.name) == role);
        let [descriptor] = with_role(Role::Descriptor).collect::<Vec<_>>()[..] else {
            return Err(io::Error::other("it must have exactly one OVF descriptor"));
        };
        let directory = descriptor.name.trim_end_matches(|letter| letter != '/').to_owned();
        let descriptor = descriptor.text()?;
        let manifest = with_role(Role::Manifest).next().map(Entry::text).transpose()?;
        for entry in &mut entries {
            entry.name = entry.name.strip_prefix(&directory).unwrap_or(&entry.name).to_owned();
            entry.sha256 = manifest.as_deref().and_then(|manifest| sha256_in(manifest, &entry.name));
        }
        Ok(Self { descriptor, has_manifest: manifest.is_some(), entries })
    }

    pub fn entry(&self, href: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| refers_to(href, &entry.name))
    }
}

/// Finds a file's checksum in a manifest, whose lines have the form `SHA256(NAME)= HEX`.
fn sha256_in(manifest: &str, file_name: &str) -> Option<String> {
    let name = format!("({file_name})");
    let sum = manifest.lines().find_map(|line| line.strip_prefix("SHA256")?.trim_start().strip_prefix(&name))?;
    Some(format!("sha256:{}", sum.trim_matches([' ', '='])))
}

fn list(path: &Path) -> io::Result<Vec<Entry>> {
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut archive = Archive::new(&path.to_string_lossy(), File::open(path)?);
    let mut entries = Vec::new();
    let unreadable = |_| io::Error::other("it is damaged, or is not an uncompressed tar archive");
    while let Some(Member { name, size, is_plain, is_directory }) = archive.next_member().map_err(unreadable)? {
        let offset = archive.offset()?;
        let bad_entry = |fault: &str| io::Error::other(format!("its entry {} {fault}", quoted(&name)));
        if name.starts_with('/') || name.split(['/', '\\']).any(|part| part == "..") {
            return Err(bad_entry("leaves the archive's directory"));
        }
        if !is_plain && !is_directory {
            return Err(bad_entry("is a link, a device or a sparse file"));
        }
        if offset.saturating_add(size) > metadata.len() {
            return Err(bad_entry("is truncated"));
        }
        if entries.len() == ENTRIES_MAX {
            return Err(bad_entry(&format!("exceeds the limit of {ENTRIES_MAX} entries")));
        }
        entries.push(Entry { archive: path.to_owned(), name, size, offset, sha256: None });
        archive.skip_member()?;
    }
    Ok(entries)
}
