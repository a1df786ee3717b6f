//! Finds and verifies the files of an OVF package before anything is imported from it. A descriptor is foreign input, so
//! it can name only files in its archive or beside itself. All functions block.

use super::archive::Archive;
use super::archive::MEMBERS_MAX;
use super::archive::Member;
use super::archive::Role;
use super::descriptor::refers_to;
use super::descriptor::text_of;
use super::entry::Entry;
use super::manifest::Manifest;
use super::manifest::lacks_sum;
use super::manifest::unchecked_signature;
use crate::output::Printer;
use crate::output::Progress;
use crate::transfer::import::compression::Compression;
use crate::transfer::import::download::download;
use crate::transfer::import::known_image::HEAD_BYTES;
use crate::transfer::import::local_file::LocalFile;
use crate::transfer::import::temporary::save_copy;
use crate::transfer::import::url::Url;
use percent_encoding::percent_decode_str;
use sdm_client::Error;
use sdm_client::transfer::read_error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::path::PathBuf;

/// oVirt aligns its disks with members of this name.
const PADDING: &str = "pad";

/// A fingerprint has all of a file of up to 4 MiB, and so of each descriptor and manifest.
const SAMPLES: u64 = 64;
const SAMPLE_BYTES: u64 = 64 << 10;

const SOURCE_HINT: &str = "specify an .ova file, or an .ovf file beside its disks; `sdm disk import` takes one disk";

/// The refusal of a package. The cause refers to the package as "it".
pub fn invalid_package(cause: impl ToString) -> Refusal {
    Refusal::new(Class::Invalid, Reason::OvaInvalid, cause.to_string())
        .hint("get the file again, or export the VM again")
}

/// Where the files are.
enum Store {
    Archive,
    Directory(PathBuf),
    /// Beside this URL.
    Server(Url),
}

pub struct Package {
    pub descriptor: String,
    descriptor_name: String,
    store: Store,
    /// All members of an archive, or the files that have been opened.
    entries: Vec<Entry>,
    /// The names of the entries that the import reads.
    used: BTreeSet<String>,
    printer: Printer,
}

impl Package {
    pub fn open(path: &Path, printer: Printer) -> Result<Self, Error> {
        let unreadable = |error| invalid_package(error).hint(SOURCE_HINT);
        if !std::fs::metadata(path).map_err(unreadable)?.is_file() {
            return Err(invalid_package("it is not a regular file").hint(SOURCE_HINT).into());
        }
        if File::open(path).and_then(|file| file.metadata()).map_err(unreadable)?.len() == 0 {
            return Err(invalid_package("it is empty").into());
        }
        let directory = path.with_file_name(".").canonicalize().map_err(unreadable)?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        Self::of_file(&name, LocalFile::unlocked(path)?, Store::Directory(directory), printer)
    }

    pub fn download(url: &Url, printer: Printer) -> Result<Self, Error> {
        Self::of_file(&url.file_name(), fetch(url, printer)?, Store::Server(url.clone()), printer)
    }

    /// `store` applies if the file is a descriptor.
    fn of_file(name: &str, mut file: LocalFile, store: Store, printer: Printer) -> Result<Self, Error> {
        let head = file.bytes_at(0, HEAD_BYTES)?;
        if text_of(&head).starts_with('<') {
            // A file that is named like an archive must not import the files beside it, such as other downloads.
            if Role::of(name) != Role::Descriptor {
                let hint = "get the archive again; a descriptor needs a name that ends in .ovf, and can then read the \
                            files beside it";
                return Err(invalid_package("it is XML or a web page, not a tar archive").hint(hint).into());
            }
            let descriptor = Entry::whole(name, &file);
            return Self::new(&descriptor, vec![descriptor.clone()], store, printer);
        }
        if let Some(compression) = Compression::of(&head) {
            let reader =
                compression.decompress(name, file.reader(), Some(printer)).map_err(|error| read_error(name, error))?;
            file = save_copy(name, reader)?;
        }
        let mut entries = list(&file)?;
        let descriptors = (0..entries.len()).filter(|index| Role::of(&entries[*index].name) == Role::Descriptor);
        let [index] = descriptors.collect::<Vec<_>>()[..] else {
            return Err(invalid_package("it must have exactly one OVF descriptor").hint(SOURCE_HINT).into());
        };
        let directory = entries[index].name.trim_end_matches(|letter| letter != '/').to_owned();
        let mut names = BTreeSet::new();
        for entry in &mut entries {
            entry.name = entry.name.strip_prefix(&directory).unwrap_or(&entry.name).to_owned();
            if !names.insert(entry.name.clone()) && entry.name != PADDING {
                return Err(invalid_package(format!("it has two entries named {}", quoted(&entry.name))).into());
            }
        }
        Self::new(&entries[index].clone(), entries, Store::Archive, printer)
    }

    fn new(descriptor: &Entry, entries: Vec<Entry>, store: Store, printer: Printer) -> Result<Self, Error> {
        Ok(Self {
            descriptor: descriptor.text().map_err(invalid_package)?,
            descriptor_name: descriptor.name.clone(),
            store,
            entries,
            used: BTreeSet::from([descriptor.name.clone()]),
            printer,
        })
    }

    /// A file that the import reads if the package has it.
    pub fn optional_file(&mut self, name: &str) -> Result<Option<Entry>, Error> {
        let entry = self.find(name)?;
        self.used.extend(entry.iter().map(|entry| entry.name.clone()));
        Ok(entry)
    }

    /// Whether this is an archive that has no data for a file, whole or in chunks.
    pub fn is_archive_without(&self, href: &str) -> bool {
        let name = file_name(href);
        let has_data = |name: &str| self.entries.iter().any(|entry| refers_to(name, &entry.name) && entry.size() > 0);
        matches!(self.store, Store::Archive) && !has_data(&name) && !has_data(&format!("{name}.{:09}", 0))
    }

    /// A file that the descriptor names.
    pub fn file(&mut self, href: &str, chunk_size: Option<u64>) -> Result<Entry, Error> {
        let name = file_name(href);
        if let Some(chunk_size) = chunk_size
            && let Some(joined) = self.join_chunks(&name, chunk_size)?
        {
            return Ok(joined);
        }
        let hint = "put the file beside the descriptor; sdm reads no hidden file, and none in another directory or on \
                    another server";
        let missing = || invalid_package(format!("it lacks the file {}", quoted(href))).hint(hint).into();
        self.optional_file(&name)?.ok_or_else(missing)
    }

    fn join_chunks(&mut self, name: &str, chunk_size: u64) -> Result<Option<Entry>, Error> {
        let mut chunks = Vec::new();
        while let Some(chunk) = self.optional_file(&format!("{name}.{:09}", chunks.len()))? {
            let is_last = chunk.size() < chunk_size;
            chunks.push(chunk);
            if is_last {
                break;
            }
        }
        for number in [chunks.len(), chunks.len() + 1] {
            if let Some(later) = self.find(&format!("{name}.{number:09}"))? {
                let cause = format!("the chunk before {} is missing or truncated", quoted(&later.name));
                return Err(invalid_package(cause).into());
            }
        }
        if chunks.is_empty() {
            return Ok(None);
        }
        // A manifest may also have a sum of the whole file.
        let joined = Entry::joined(name, chunks);
        self.entries.insert(0, joined.clone());
        Ok(Some(joined))
    }

    fn find(&mut self, href: &str) -> Result<Option<Entry>, Error> {
        if let Some(entry) = self.entries.iter().find(|entry| refers_to(href, &entry.name)) {
            return Ok(Some(entry.clone()));
        }
        for name in BTreeSet::from([href, &percent_decode_str(href).decode_utf8_lossy()]) {
            let Some(file) = self.open_sibling(name)? else { continue };
            if self.entries.len() >= MEMBERS_MAX {
                return Err(invalid_package(format!("it has more than {MEMBERS_MAX} files")).into());
            }
            self.entries.push(Entry::whole(name, &file));
            return Ok(self.entries.last().cloned());
        }
        Ok(None)
    }

    fn open_sibling(&self, name: &str) -> Result<Option<LocalFile>, Error> {
        if name.is_empty() || name.starts_with('.') || name.contains(['/', '\\']) {
            return Ok(None);
        }
        match &self.store {
            Store::Archive => Ok(None),
            Store::Directory(directory) => {
                let path = directory.join(name);
                let Ok(metadata) = path.symlink_metadata() else { return Ok(None) };
                if metadata.is_file() {
                    if metadata.len() == 0 {
                        return Err(invalid_package(format!("its file {} is empty", quoted(name))).into());
                    }
                    let file = LocalFile::open(&path, false, self.printer)?;
                    // The name may have become a link since it was checked.
                    if std::fs::read_link(file.descriptor_path()).is_ok_and(|opened| opened == path) {
                        return Ok(Some(file));
                    }
                }
                let cause = format!("its file {} is a link, a directory or a device", quoted(name));
                Err(invalid_package(cause).hint("put the file itself beside the descriptor").into())
            }
            Store::Server(base) => match base.sibling(name).map(|url| fetch(&url, self.printer)) {
                // Object stores answer 403 for a missing file.
                Some(Err(error)) if matches!(error.refusal.class, Class::NotFound | Class::Denied) => Ok(None),
                fetched => fetched.transpose(),
            },
        }
    }

    /// Tells this package from another export of the same VM. It hashes samples of the disks, whose sums a manifest has.
    fn fingerprint(&self) -> Result<String, Error> {
        let mut hash = blake3::Hasher::new();
        for entry in &self.entries {
            let size = entry.size();
            hash.update(&size.to_be_bytes());
            let step = (size / SAMPLES).max(SAMPLE_BYTES);
            for offset in (0..size).step_by(step as usize) {
                let mut sample = vec![0; SAMPLE_BYTES.min(size - offset) as usize];
                entry.read_at(&mut sample, offset).map_err(|error| read_error(&entry.name, error))?;
                hash.update(&sample);
            }
        }
        Ok(hash.finalize().to_string())
    }

    /// Verifies every sum of the manifest. Returns the package's fingerprint, and notes on the files that are not verified
    /// or not used.
    pub fn verify(mut self) -> Result<(String, Vec<String>), Error> {
        for extension in ["mf", "cert"] {
            self.find(&Path::new(&self.descriptor_name).with_extension(extension).to_string_lossy())?;
        }
        let fingerprint = self.fingerprint()?;
        let mut notes = Vec::new();
        let mut manifests = Vec::new();
        for entry in &self.entries {
            let name = &entry.name;
            let is_used = self.used.contains(name) || self.used.contains(&format!("{name}.{:09}", 0));
            match Role::of(name) {
                Role::Manifest => manifests.push(entry.text().map_err(invalid_package)?),
                Role::Certificate => notes.push(unchecked_signature(name)),
                Role::Data if !is_used && name != PADDING => {
                    notes.push(format!("the file {} is left out", quoted(name)))
                }
                Role::Data | Role::Descriptor | Role::Attributes => {}
            }
        }
        if manifests.is_empty() {
            notes.push("the files are not verified, because there is no manifest".to_owned());
            return Ok((fingerprint, notes));
        }
        let mut manifest = Manifest::parse(&manifests.join("\n"));
        notes.extend(self.used.iter().filter(|name| !manifest.has_sum_of(name)).map(|name| lacks_sum(name)));
        let files = manifest.files();
        if files.len() > MEMBERS_MAX {
            return Err(invalid_package(format!("its manifest has more than {MEMBERS_MAX} sums")).into());
        }
        let mut progress = Progress::begin("verify", self.printer.format);
        for file in files {
            let Some(entry) = self.find(&file)?.filter(|entry| manifest.has_sum_of(&entry.name)) else { continue };
            progress.state(&quoted(&entry.name));
            let mut hashes = manifest.hashes_for(&entry.name);
            io::copy(&mut entry.reader(), &mut hashes).map_err(|error| read_error(&entry.name, error))?;
            manifest.verify(&entry.name, hashes)?;
        }
        notes.extend(manifest.notes());
        Ok((fingerprint, notes))
    }
}

/// A URL stands for the package's file of that name, and is never requested.
fn file_name(href: &str) -> String {
    match Url::parse(href) {
        Some(Ok(url)) => url.file_name(),
        Some(Err(_)) | None => href.trim_start_matches("./").to_owned(),
    }
}

fn fetch(url: &Url, printer: Printer) -> Result<LocalFile, Error> {
    let (reader, _) = download(url)?;
    let mut progress = Progress::begin("download", printer.format);
    progress.state(&url.shown);
    save_copy(&url.shown, reader)
}

fn list(file: &LocalFile) -> Result<Vec<Entry>, Refusal> {
    let mut archive = Archive::new("", File::open(file.descriptor_path()).map_err(invalid_package)?);
    let mut entries = Vec::new();
    let unreadable =
        |_| invalid_package("it is damaged, or is neither a tar archive nor a descriptor").hint(SOURCE_HINT);
    while let Some(Member { name, size, is_plain, is_directory }) = archive.next_member().map_err(unreadable)? {
        let offset = archive.offset().map_err(invalid_package)?;
        let bad_entry = |fault: &str| invalid_package(format!("its entry {} {fault}", quoted(&name)));
        if name.starts_with('/') || name.split(['/', '\\']).any(|part| part == "..") {
            return Err(bad_entry("leaves the archive's directory"));
        }
        if !is_plain && !is_directory {
            let hint = "if the file is sparse, extract the archive with tar and import its .ovf file";
            return Err(bad_entry("is a link, a device or a sparse file").hint(hint));
        }
        if offset.saturating_add(size) > file.size {
            return Err(bad_entry("is truncated"));
        }
        if entries.len() == MEMBERS_MAX {
            return Err(bad_entry(&format!("exceeds the limit of {MEMBERS_MAX} entries")));
        }
        if is_plain {
            entries.push(Entry::within(&name, file, offset, size));
        }
        archive.skip_member().map_err(invalid_package)?;
    }
    Ok(entries)
}
