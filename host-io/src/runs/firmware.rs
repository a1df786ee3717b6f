//! Moves a VM's firmware state between libvirt's files and the worker's notes. Only root can open those files, so this
//! runs in libvirt's hook (docs/adr/0036).

use super::DiskRunDir;
use super::NoteKind;
use super::RunDir;
use super::adoption;
use super::disk::if_present;
use super::firmware_owners;
use super::firmware_owners::Owner;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::read::ZlibEncoder;
use sdm_proto::vm::UEFI_PART;
use sdm_vm_xml::firmware_files;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs;
use std::fs::File;
use std::io;
use std::io::Read;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;
use uuid::Uuid;

/// The size of the UEFI variables on Arm, which are the largest.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// How often the hook polls the files, and the worker the note.
pub const POLL_INTERVAL_MS: u64 = 500;

/// The content of a `NoteKind::StoredFirmware`.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredFirmware {
    /// An empty text asks for a reset: its files are removed, and libvirt creates new ones.
    pub parts: BTreeMap<String, String>,
    /// This host reported the parts, so its own files are at least as new.
    pub is_own: bool,
    /// The guest migrates here or resumes from saved memory, so it has state even if no host has reported any.
    pub has_run: bool,
    /// The cluster stores the VM's state, so the VM needs no file that another VM has left.
    pub is_defined: bool,
    pub deleted_vms: Vec<Uuid>,
}

impl StoredFirmware {
    /// Reads and removes the note that the worker has written for this start.
    pub fn take(vm: Uuid) -> io::Result<Self> {
        let notes = DiskRunDir::default();
        let Some(note) = notes.note(NoteKind::StoredFirmware, vm)? else { return Ok(Self::default()) };
        notes.remove_note(NoteKind::StoredFirmware, vm)?;
        Ok(serde_json::from_slice(&note)?)
    }

    /// Removes the keys of deleted VMs from this host. The next start repeats a removal that fails.
    pub fn remove_deleted_tpms(&self) {
        for vm in &self.deleted_vms {
            _ = firmware_owners::remove_tpm(*vm);
        }
    }
}

/// The content of a `NoteKind::CurrentFirmware`: the parts, or why they cannot be read.
pub type CurrentFirmware = Result<BTreeMap<String, String>, String>;

/// Changes when a file is written or replaced.
#[derive(PartialEq)]
struct FileVersion {
    inode: u64,
    modified_s: i64,
    modified_ns: i64,
}

pub struct FirmwareFiles {
    vm: Uuid,
    files: Vec<(&'static str, PathBuf)>,
    notes: DiskRunDir,
}

impl FirmwareFiles {
    /// `None` if the VM has no firmware state in libvirt's directories.
    pub fn of(vm: Uuid, xml: &str) -> Option<Self> {
        let files: Vec<_> = firmware_files(xml).into_iter().filter_map(|file| Some((file.part, file.path?))).collect();
        (!files.is_empty()).then(|| Self { vm, files, notes: DiskRunDir::default() })
    }

    /// The file of the VM's variables, and the name of another VM of libvirt that has it, if there is one.
    pub fn shared_variables(&self) -> io::Result<Option<(&Path, String)>> {
        let Some((_, path)) = self.files.iter().find(|(part, _)| *part == UEFI_PART) else { return Ok(None) };
        Ok(firmware_owners::other_user(self.vm, path)?.map(|name| (path.as_path(), name)))
    }

    /// Writes the stored state. Call it when the run has begun, and before QEMU starts.
    pub fn install(&self, stored: &StoredFirmware) -> io::Result<()> {
        if let Some((part, _)) = self.files.iter().find(|(part, _)| *part != UEFI_PART) {
            adoption::set_original_tpm_aside(self.vm, stored.parts.contains_key(*part))?;
        }
        let mut fresh_parts = Vec::new();
        for (part, path) in &self.files {
            // The path of a TPM has the VM's UUID, so it is neither shared nor changed.
            let links = if *part == UEFI_PART { self.links_of_variables(path) } else { Vec::new() };
            let is_outdated = links.iter().any(|(link, target)| fs::read_link(link).is_ok_and(|old| old != *target));
            let is_own = stored.is_own && !is_outdated;
            let is_stored = stored.parts.contains_key(*part);
            match firmware_owners::owner(self.vm, part, path)? {
                Owner::Unrecorded if is_stored && !is_own => firmware_owners::set_aside(self.vm, part, path)?,
                Owner::OtherVm if !is_stored && stored.is_defined && !stored.has_run => keep_as_previous(path)?,
                // Without stored state, an unrecorded file is that of a VM which ran here before it was sdm's.
                Owner::ThisVm | Owner::OtherVm | Owner::Unrecorded => {}
            }
            match stored.parts.get(*part).map(String::as_str) {
                None if !stored.has_run && !path.try_exists()? => fresh_parts.push(*part),
                None => {}
                // This host has done the reset, but could not report the new state.
                Some("") if is_own => {}
                // libvirt sets up a new TPM only if it has no directory, which is named after the part.
                Some("") => match path.parent().filter(|directory| directory.ends_with(part)) {
                    Some(directory) => _ = if_present(fs::remove_dir_all(directory))?,
                    None => _ = if_present(fs::remove_file(path))?,
                },
                // A power cut can leave an empty file.
                Some(_) if is_own && fs::metadata(path).is_ok_and(|file| file.len() > 0) => {}
                Some(text) => {
                    let compressed = BASE64_STANDARD.decode(text).map_err(io::Error::other)?;
                    let content = read_all(ZlibDecoder::new(&compressed[..]))?;
                    replace_file(path, &content)?;
                }
            }
            for (link, target) in &links {
                if_present(set_link(link, target))?;
            }
            if *part != UEFI_PART {
                firmware_owners::record_tpm(self.vm)?;
            }
        }
        if fresh_parts.is_empty() {
            return Ok(());
        }
        self.notes.write_note(NoteKind::FreshFirmware, self.vm, &serde_json::to_vec(&fresh_parts)?)
    }

    /// The symlinks that record which VM has last used the file, and which file this VM has last used, with their
    /// targets. A copied definition can name this VM's file, and an edited one can name an old file.
    fn links_of_variables(&self, path: &Path) -> Vec<(PathBuf, PathBuf)> {
        let last_user = (firmware_owners::last_user_link(path), self.vm.to_string().into());
        let last_file = (path.with_file_name(self.vm.to_string()).with_extension("last"), path.to_owned());
        vec![last_user, last_file]
    }

    /// Records that the VM starts, so that its files are the current state. The new note replaces the file of an earlier
    /// `watch`, which then has no link and ends.
    pub fn begin_watch(&self) -> io::Result<()> {
        self.notes.write_note(NoteKind::FirmwareWatch, self.vm, &[])
    }

    /// Passes each change to the worker, until `end_watch` or the next `begin_watch`.
    pub fn watch(&self) -> io::Result<()> {
        let mark = File::open(self.notes.note_path(NoteKind::FirmwareWatch, self.vm))?;
        let mut passed = None;
        loop {
            let versions = Some(self.versions());
            // File times are coarse. After this pause, a later write has a later time.
            std::thread::sleep(Duration::from_millis(POLL_INTERVAL_MS));
            // The lock keeps an older state from overwriting the final one, which `end_watch` passes.
            mark.lock()?;
            if mark.metadata()?.nlink() == 0 {
                return Ok(());
            }
            if versions != passed && self.pass_to_worker().is_ok() {
                passed = versions;
            }
            mark.unlock()?;
        }
    }

    /// Passes the final state to the worker. After a refused start it passes nothing, because the files may be outdated.
    pub fn end_watch(&self) -> io::Result<()> {
        let Some(mark) = if_present(File::open(self.notes.note_path(NoteKind::FirmwareWatch, self.vm)))? else {
            return Ok(());
        };
        mark.lock()?;
        self.notes.remove_note(NoteKind::FirmwareWatch, self.vm)?;
        self.pass_to_worker()
    }

    fn versions(&self) -> Vec<Option<FileVersion>> {
        let version = |file: fs::Metadata| FileVersion {
            inode: file.ino(),
            modified_s: file.mtime(),
            modified_ns: file.mtime_nsec(),
        };
        self.files.iter().map(|(_, path)| fs::metadata(path).ok().map(version)).collect()
    }

    fn pass_to_worker(&self) -> io::Result<()> {
        let parts = self.read();
        // A read during a write can see a state that the flash memory never had.
        if parts != self.read() {
            return Err(io::Error::other("the firmware state is being written"));
        }
        self.notes.write_note(NoteKind::CurrentFirmware, self.vm, &serde_json::to_vec(&parts)?)
    }

    fn read(&self) -> CurrentFirmware {
        let mut parts = BTreeMap::new();
        for (part, path) in &self.files {
            // QEMU's user owns the directory, and must not make root read another file.
            let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path);
            let failed = |error| format!("cannot read {}: {error}", path.display());
            let Some(bytes) = if_present(file.and_then(read_all)).map_err(failed)? else { continue };
            if bytes.is_empty() {
                continue;
            }
            let compressed = read_all(ZlibEncoder::new(&bytes[..], Compression::default())).map_err(failed)?;
            parts.insert((*part).to_owned(), BASE64_STANDARD.encode(compressed));
        }
        Ok(parts)
    }
}

fn set_link(link: &Path, target: &Path) -> io::Result<()> {
    if fs::read_link(link).is_ok_and(|old| old == target) {
        return Ok(());
    }
    let temporary = link.with_added_extension("sdm");
    if_present(fs::remove_file(&temporary))?;
    std::os::unix::fs::symlink(target, &temporary)?;
    fs::rename(temporary, link)?;
    File::open(link.parent().unwrap_or(link))?.sync_all()
}

fn read_all(reader: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if reader.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(bytes)
}

/// The file gets the owner of its directory. libvirt gives a TPM's directory and files to swtpm's user afterwards.
fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    let temporary = path.with_added_extension("sdm");
    fs::DirBuilder::new().recursive(true).mode(0o711).create(directory)?;
    if_present(fs::remove_file(&temporary))?;
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let owner = fs::metadata(directory)?;
    std::os::unix::fs::fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    file.write_all(content)?;
    file.sync_all()?;
    keep_as_previous(path)?;
    fs::rename(temporary, path)?;
    File::open(directory)?.sync_all()
}

/// The old file may be the only one with changes that never reached the cluster.
fn keep_as_previous(path: &Path) -> io::Result<()> {
    if_present(fs::rename(path, path.with_added_extension("previous"))).map(drop)
}
