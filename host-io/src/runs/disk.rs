//! The real `/run/sdm`.
//!
//! ```text
//! <domain>/<disk>       a link to the disk's placement; QEMU's user must be able to follow it
//! combined/<disk>       links to the files of two placements; the disk's link leads here while QEMU needs both
//! worker.lock           held by the worker that owns the directory
//! worker.sock           the socket for libvirt's hook
//! notes/<vm>.<kind>     notes, and each VM's lock
//! apparmor/<vm>/<disk>  the rules that the VM's AppArmor profile includes
//! ```

use super::Claim;
use super::LinkName;
use super::LinkTarget;
use super::Links;
use super::NoteKind;
use super::RunDir;
use super::VmLock;
use super::apparmor;
use super::apparmor::VolumeAccess;
use super::hook::QUEUED_CALLS_MAX;
use super::socket;
use crate::hypervisor::paths;
use crate::mapper::Device;
use crate::mapper::FORMER_NODES;
use crate::mapper::Request;
use sdm_proto::guests::LEASE_SUFFIX;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::fs;
use std::fs::File;
use std::fs::Permissions;
use std::fs::TryLockError;
use std::io;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;
use tokio::sync::mpsc;
use uuid::Uuid;

const COMBINED: &str = "combined";

#[derive(Debug, Clone)]
pub struct DiskRunDir {
    root: PathBuf,
}

impl Default for DiskRunDir {
    fn default() -> Self {
        Self { root: paths::ROOT.into() }
    }
}

impl DiskRunDir {
    fn link_path(&self, name: LinkName) -> PathBuf {
        self.root.join(format!("{}/{}", name.domain, name.disk))
    }

    fn combined_path(&self, name: LinkName) -> PathBuf {
        self.root.join(format!("{COMBINED}/{}", name.disk))
    }

    fn notes(&self) -> PathBuf {
        self.root.join("notes")
    }

    pub(super) fn note_path(&self, kind: NoteKind, vm: Uuid) -> PathBuf {
        self.notes().join(format!("{vm}{}", suffix(kind)))
    }

    /// Returns `None` if another worker owns the directory.
    fn try_claim(&self) -> io::Result<Option<Claim>> {
        create_directory(&self.root, 0o755)?;
        let Some(lock) = try_lock_file(&self.root.join("worker.lock"))? else { return Ok(None) };
        create_directory(&self.notes(), 0o700)?;
        let path = self.root.join(socket::SOCKET_NAME);
        if_present(fs::remove_file(&path))?;
        let listener = tokio::net::UnixListener::bind(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        let (requests, hook_requests) = mpsc::channel(QUEUED_CALLS_MAX);
        tokio::spawn(socket::serve(listener, requests));
        Ok(Some(Claim { links: Box::new(DiskLinks { directory: self.clone(), _lock: lock }), hook_requests }))
    }
}

impl RunDir for DiskRunDir {
    fn link(&self, name: LinkName) -> io::Result<Option<LinkTarget>> {
        Ok(if_present(fs::read_link(self.link_path(name)))?.and_then(|directory| {
            let placement = directory.file_name()?.to_str()?.parse().ok()?;
            let path = directory.ancestors().nth(3)?.to_owned();
            let target = LinkTarget { path, placement, volume_placements: BTreeMap::new() };
            (directory_of(name, &target.path, placement) == directory).then_some(target)
        }))
    }

    fn noted_vms(&self, kind: NoteKind) -> io::Result<Vec<Uuid>> {
        ids_in(&self.notes(), suffix(kind))
    }

    fn note(&self, kind: NoteKind, vm: Uuid) -> io::Result<Option<Vec<u8>>> {
        if_present(fs::read(self.note_path(kind, vm)))
    }

    fn write_note(&self, kind: NoteKind, vm: Uuid, content: &[u8]) -> io::Result<()> {
        let path = self.note_path(kind, vm);
        let temporary = path.with_added_extension("new");
        if_present(fs::remove_file(&temporary))?;
        let mut file = File::create_new(&temporary)?;
        // The directory is private. The worker must be able to read what the hook writes as root.
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(content)?;
        fs::rename(temporary, path)
    }

    fn remove_note(&self, kind: NoteKind, vm: Uuid) -> io::Result<()> {
        if_present(fs::remove_file(self.note_path(kind, vm))).map(drop)
    }

    fn try_lock(&self, vm: Uuid) -> io::Result<Option<VmLock>> {
        let path = self.notes().join(format!("{vm}.lock"));
        match try_lock_file(&path)? {
            // Without a name, it is the file that the previous holder has just removed.
            Some(file) if file.metadata()?.nlink() > 0 => Ok(Some(Box::new(LockFile { path, _file: file }))),
            _ => Ok(None),
        }
    }

    fn allow_volumes(&self, vm: Uuid, disk: Uuid, volumes: &[VolumeAccess]) -> io::Result<()> {
        apparmor::write_rules(&self.root, vm, disk, volumes, apparmor::has_priorities())
    }

    fn remove_denials(&self, vm: Uuid, volumes: &[VolumeAccess]) -> io::Result<()> {
        if apparmor::has_priorities() {
            return Ok(());
        }
        apparmor::remove_denials(&apparmor::libvirt_rules(vm), volumes)
    }

    fn mapper(&self, request: &Request) -> io::Result<Vec<Device>> {
        crate::mapper::ask(request)
    }

    fn claim(&self) -> Result<Claim, Refusal> {
        let root = self.root.display();
        let refused = |message: String| Refusal::new(Class::Precondition, Reason::FolderUnusable, message);
        match self.try_claim() {
            Ok(Some(claim)) => Ok(claim),
            Ok(None) => Err(refused(format!("another worker on this host already uses {root} for VMs"))
                .hint("set the option `vms` for only one worker of a host")),
            Err(error) => Err(refused(format!("cannot use {root} for the disks of VMs: {error}")).hint(format!(
                "give the directory to the worker's user, as root: mkdir -p {root} && chown -hR {} {root}",
                rustix::process::geteuid().as_raw()
            ))),
        }
    }
}

/// Removes its file before it unlocks it, so that the files of past VMs do not accumulate.
struct LockFile {
    path: PathBuf,
    _file: File,
}

impl Drop for LockFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

struct DiskLinks {
    directory: DiskRunDir,
    _lock: File,
}

impl Links for DiskLinks {
    fn list(&self) -> io::Result<BTreeMap<LinkName, Option<LinkTarget>>> {
        let mut links = BTreeMap::new();
        for domain in ids_in(&self.directory.root, "")? {
            for disk in ids_in(&self.directory.root.join(domain.to_string()), "").unwrap_or_default() {
                let name = LinkName { domain, disk };
                links.insert(name, self.directory.link(name).unwrap_or_default());
            }
        }
        Ok(links)
    }

    fn set(&self, name: LinkName, target: &LinkTarget) -> io::Result<()> {
        let combined = self.directory.combined_path(name);
        if target.volume_placements.is_empty() {
            self.replace_link(name, &directory_of(name, &target.path, target.placement))?;
            return remove_directory_of_links(&combined);
        }
        let mut entries = BTreeMap::new();
        for (volume, placement) in &target.volume_placements {
            for file in [volume.to_string(), format!("{volume}{LEASE_SUFFIX}")] {
                entries.insert(file.clone(), directory_of(name, &target.path, *placement).join(file));
            }
        }
        create_directory(&self.directory.root.join(COMBINED), 0o755)?;
        set_entries(&combined, &entries)?;
        self.replace_link(name, &combined)
    }

    fn set_volumes(&self, name: LinkName, entries: &BTreeMap<String, PathBuf>) -> io::Result<()> {
        create_directory(&self.directory.root.join(name.domain.to_string()), 0o755)?;
        set_entries(&self.directory.link_path(name), entries)
    }

    fn remove(&self, name: LinkName) -> io::Result<()> {
        let path = self.directory.link_path(name);
        remove_directory_of_links(&path)?;
        if_present(fs::remove_file(path))?;
        remove_directory_of_links(&self.directory.combined_path(name))?;
        // This fails while the domain has other links.
        let _ = fs::remove_dir(self.directory.root.join(name.domain.to_string()));
        Ok(())
    }
}

impl DiskLinks {
    fn replace_link(&self, name: LinkName, directory: &Path) -> io::Result<()> {
        create_directory(&self.directory.root.join(name.domain.to_string()), 0o755)?;
        let temporary = self.directory.notes().join("link.new");
        if_present(fs::remove_file(&temporary))?;
        std::os::unix::fs::symlink(directory, &temporary)?;
        fs::rename(temporary, self.directory.link_path(name))
    }
}

/// Makes the directory have exactly these symbolic links.
fn set_entries(directory: &Path, entries: &BTreeMap<String, PathBuf>) -> io::Result<()> {
    create_directory(directory, 0o755)?;
    let mut missing = entries.clone();
    for entry in fs::read_dir(directory)? {
        let (entry, path) = entry.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))?;
        match fs::read_link(&path) {
            Ok(target) if entries.get(&entry).is_some_and(|wanted| is_same_device(&target, wanted)) => {
                _ = missing.remove(&entry)
            }
            Ok(_) => fs::remove_file(path)?,
            // Another program's file, such as an overlay.
            Err(_) => {}
        }
    }
    missing.into_iter().try_for_each(|(entry, target)| std::os::unix::fs::symlink(target, directory.join(entry)))
}

/// Does nothing unless the path itself is a directory.
fn remove_directory_of_links(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|found| found.is_dir()) {
        set_entries(path, &BTreeMap::new())?;
        fs::remove_dir(path)?;
    }
    Ok(())
}

/// A link to a node of release 0.3 stays, because libvirt derives a running VM's AppArmor rules from it.
fn is_same_device(target: &Path, wanted: &Path) -> bool {
    let is_former = target.parent() == Some(FORMER_NODES.as_ref()) && target.file_name() == wanted.file_name();
    target == wanted || (is_former && target.exists())
}

fn suffix(kind: NoteKind) -> &'static str {
    match kind {
        NoteKind::Pause => ".pause",
        NoteKind::LastChains => ".chains",
        NoteKind::Freeze => ".freeze",
        NoteKind::Hook => ".hook",
        NoteKind::Hold => ".hold",
        NoteKind::Volumes => ".volumes",
        NoteKind::StoredFirmware => ".stored",
        NoteKind::CurrentFirmware => ".firmware",
        NoteKind::FreshFirmware => ".fresh",
        NoteKind::FirmwareWatch => ".watch",
        NoteKind::Migration => ".migration",
        NoteKind::Unreleased => ".unreleased",
        NoteKind::Scan => ".scan",
        NoteKind::Switched => ".switched",
    }
}

fn directory_of(name: LinkName, path: &Path, placement: Uuid) -> PathBuf {
    path.join(format!("{}/images/{placement}", name.domain))
}

/// The sorted ids of the entries that are named `<id><suffix>`.
fn ids_in(directory: &Path, suffix: &str) -> io::Result<Vec<Uuid>> {
    let mut ids = Vec::new();
    for entry in if_present(fs::read_dir(directory))?.into_iter().flatten() {
        ids.extend(entry?.file_name().to_str().and_then(|name| Uuid::try_parse(name.strip_suffix(suffix)?).ok()));
    }
    ids.sort();
    Ok(ids)
}

fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    match fs::DirBuilder::new().mode(mode).create(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        // The service's umask would keep QEMU out.
        _ if fs::metadata(path)?.mode() & mode != mode => fs::set_permissions(path, Permissions::from_mode(mode)),
        _ => Ok(()),
    }
}

fn try_lock_file(path: &Path) -> io::Result<Option<File>> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

pub(super) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
