//! Gives new files and directories the ownership of their domain, and explains why the storage denied an access.

use std::os::fd::BorrowedFd;

use rustix::fs::Gid;
use rustix::fs::Mode;
use rustix::fs::Stat;
use rustix::fs::Uid;
use sdm_proto::ownership::ALL;
use sdm_proto::ownership::Ownership;
use sdm_proto::text::shell_word;

use super::EntryPath;
use super::Mount;
use super::StorageError;
use super::StorageErrorKind;
use super::file::call;
use super::user::User;
use super::user::is_in_group;
use super::user::user_name;

const SET_GROUP_ID: u32 = 0o2000;

/// Where an operator can change the owners and modes in a directory. On NFS that is the server, because the export may
/// squash root.
#[derive(Debug)]
pub struct RepairSite {
    /// The directory on this host.
    root: String,
    /// The NFS server, and its path for the directory.
    remote: Option<(String, String)>,
}

impl RepairSite {
    pub fn new(root: &str, mount: Option<Mount>) -> Self {
        let remote = mount.and_then(|mount| {
            let (server, path) = mount.remote_path.as_deref()?.split_once(":/")?;
            Some((server.to_owned(), format!("/{path}")))
        });
        Self { root: root.to_owned(), remote }
    }

    /// The start of a hint that ends with a command.
    fn instruction(&self) -> String {
        self.remote
            .as_ref()
            .map_or("run as root".to_owned(), |(server, _)| format!("run as root on the NFS server {server}"))
    }

    /// The entry's path in that command.
    fn shell_path(&self, entry: &EntryPath) -> String {
        shell_word(&join_path(self.remote.as_ref().map_or(&self.root, |(_, path)| path), entry))
    }

    /// The entry's path on this host.
    pub fn name(&self, entry: &EntryPath) -> String {
        join_path(&self.root, entry)
    }
}

fn join_path(root: &str, entry: &EntryPath) -> String {
    if entry.as_str().is_empty() { root.to_owned() } else { format!("{}/{entry}", root.trim_end_matches('/')) }
}

/// What new entries of a domain get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DomainOwnership {
    pub files: Ownership,
    pub directory_mode: u32,
}

impl DomainOwnership {
    /// For a new domain. Whoever may write its files may write its directories. Everyone may enter them, because libvirt
    /// can give a volume to a QEMU user outside the group.
    pub fn of_files(files: Ownership) -> Self {
        Self { files, directory_mode: 0o755 | files.mode & 0o022 }
    }

    pub fn directories(self) -> Ownership {
        Ownership { mode: self.directory_mode, ..self.files }
    }

    /// A hint with the command that gives this ownership to an entry and everything in it.
    pub fn repair_hint(self, site: &RepairSite, entry: &EntryPath) -> String {
        let (Ownership { uid, gid, mode }, path) = (self.files, site.shell_path(entry));
        format!(
            "{}: chown -R {uid}:{gid} {path} && find {path} -type d -exec chmod {:04o} {{}} + -o -type f -exec \
             chmod {mode:04o} {{}} +",
            site.instruction(),
            self.directory_mode
        )
    }
}

/// Why the worker may not do something, and what the operator can do about it.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Denial {
    pub message: String,
    pub hint: String,
}

pub(super) fn ownership_of(stat: &Stat) -> Ownership {
    Ownership { uid: stat.st_uid, gid: stat.st_gid, mode: stat.st_mode & 0o777 }
}

/// Gives a new entry the wanted ownership, as far as the worker may. It checks the result, because an NFS server may
/// map the worker to any user.
///
/// # Errors
/// `AccessDenied` if the wanted owner or group could not use the entry.
pub(super) fn apply(entry: BorrowedFd<'_>, name: &str, wanted: Ownership) -> Result<(), StorageError> {
    let stat = call("storage.stat", name, || rustix::fs::fstat(entry))?;
    let mut given = Ownership { mode: wanted.mode, ..ownership_of(&stat) };
    let chown = |uid: Option<u32>, gid: Option<u32>| {
        let change = || rustix::fs::fchown(entry, uid.map(Uid::from_raw), gid.map(Gid::from_raw));
        match call("storage.chown", name, change) {
            // `Other` covers ids that the file system cannot store.
            Err(error) if error.is(StorageErrorKind::AccessDenied) || error.is(StorageErrorKind::Other) => Ok(false),
            changed => changed.map(|()| true),
        }
    };
    if given.gid != wanted.gid && chown(None, Some(wanted.gid))? {
        given.gid = wanted.gid;
    }
    if given.uid != wanted.uid && User::process().uid == 0 && chown(Some(wanted.uid), None)? {
        given.uid = wanted.uid;
    }
    // The owner now has only the group's rights. A mode that excludes the group is not widened.
    if given.uid != wanted.uid && wanted.uid != 0 && given.mode & 0o040 != 0 {
        given.mode |= (wanted.mode >> 3) & 0o070;
    }
    if !wanted.is_met_by(given, ALL) {
        return Err(StorageError::denied("create", name, unusable(given, wanted)));
    }
    let mode = given.mode | stat.st_mode & SET_GROUP_ID;
    // A needless chmod costs an NFS request, and clears the set-group-ID bit if the worker is not in the group.
    let is_right = stat.st_mode & 0o777 == given.mode;
    call("storage.chmod", name, || if is_right { Ok(()) } else { rustix::fs::fchmod(entry, Mode::from_raw_mode(mode)) })
}

fn unusable(given: Ownership, wanted: Ownership) -> Denial {
    let (worker, Ownership { uid, gid, .. }) = (User::process(), wanted);
    let result = format!("its files would have {given}, but the domain needs {wanted}");
    if given.uid != worker.uid && given.uid != uid {
        return Denial {
            message: format!("the storage squashes {} to uid {}, so {result}", worker_text(), given.uid),
            hint: format!("on the NFS server, remove all_squash from the export, or add anonuid={uid},anongid={gid}"),
        };
    }
    let hint = if given.gid == gid || is_in_group(gid) { run_as_hint(uid) } else { join_hint(wanted) };
    Denial { message: format!("{} cannot give files away: {result}", worker_text()), hint }
}

/// Explains a denied access. `entry` is the denied entry or the nearest visible directory above it. `domain` is set if
/// the site is a domain's directory, and `requested` if a domain is being created in it.
pub(super) fn explain(
    error: StorageError,
    site: &RepairSite,
    entry: &EntryPath,
    found: &Stat,
    domain: Option<DomainOwnership>,
    requested: Option<Ownership>,
) -> StorageError {
    let is_directory = rustix::fs::FileType::from_raw_mode(found.st_mode).is_dir();
    let worker = User::process();
    let found = ownership_of(found);
    let path = site.shell_path(entry);
    let as_root = site.instruction();
    let squash = if worker.uid == 0 { ", which has no rights on an NFS export with root_squash" } else { "" };
    let subject = if site.name(entry) == error.entry { "it".to_owned() } else { format!("`{}`", site.name(entry)) };
    let message = format!("permission was denied to {}{squash}; {subject} has {found}", worker_text());
    let deviates = |domain: &DomainOwnership| {
        let wanted = if is_directory { domain.directories() } else { domain.files };
        (found.uid, found.gid) != (wanted.uid, wanted.gid) && !wanted.is_met_by(found, ALL)
            || wanted.mode & !found.mode != 0
    };
    let group_write = match domain {
        Some(_) => format!("{as_root}: chmod -R g+w {}", site.shell_path(&EntryPath::root())),
        None => format!("{as_root}: chmod g+rwx {path}"),
    };
    let hint = if let Some(domain) = domain.filter(deviates) {
        domain.repair_hint(site, entry)
    } else if worker.uid == 0 {
        format!(
            "export the storage with no_root_squash, or give the directory to the user that should own the domain; for \
             oVirt's user, {as_root}: chown 36:36 {path}"
        )
    } else if found.uid == worker.uid {
        format!("{as_root}: chmod u+rwX {path}")
    } else if found.gid == 0 && domain.is_none() {
        let chown = format!("{as_root}: chown {}:{} {path}", worker.uid, worker.gid);
        match requested.filter(|requested| requested.gid != 0 && !is_in_group(requested.gid)) {
            Some(requested) => format!("omit --owner, or {}; in both cases, {chown}", join_hint(requested)),
            None => chown,
        }
    } else if found.gid == 0 {
        run_as_hint(found.uid)
    } else if found.mode & 0o020 != 0 && !is_in_group(found.gid) {
        join_hint(found)
    } else if found.mode & 0o020 != 0 && site.remote.is_some() {
        format!(
            "the NFS server may ignore this host's groups (rpc.mountd --manage-gids), so add uid {} to group {} there too",
            worker.uid, found.gid
        )
    } else if is_in_group(found.gid) {
        group_write
    } else {
        format!("{}; and {group_write}", join_hint(found))
    };
    StorageError::denied(error.operation, error.entry, Denial { message, hint })
}

fn worker_text() -> String {
    let uid = User::process().uid;
    let user = user_name(uid).map_or_else(|| format!("uid {uid}"), |name| format!("{name}, uid {uid}"));
    format!("the worker's user ({user})")
}

fn run_as_hint(uid: u32) -> String {
    format!("run the worker as root or as uid {uid}")
}

fn join_hint(owner: Ownership) -> String {
    let gid = owner.gid;
    match user_name(User::process().uid) {
        Some(name) => {
            let name = shell_word(&name);
            format!("add the worker's user to group {gid}, then restart the worker: usermod -aG {gid} {name}")
        }
        None => format!("{}, with group {gid}", run_as_hint(owner.uid)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repair_on_nfs_uses_the_path_of_the_server() {
        let mount = Mount { remote_path: Some("nas:/my export/d".to_owned()), ..Mount::default() };
        let ownership = DomainOwnership::of_files(Ownership { uid: 36, gid: 36, mode: 0o660 });
        let entry = EntryPath::parse("images").expect("a name");
        let hint = ownership.repair_hint(&RepairSite::new("/mnt/d", Some(mount)), &entry);
        assert!(
            hint.starts_with("run as root on the NFS server nas: chown -R 36:36 '/my export/d/images' &&"),
            "{hint}"
        );
    }
}
