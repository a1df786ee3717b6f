//! Stable paths: `/run/sdm/<domain>/<disk>/<volume>`, where `<disk>` is a symbolic link to the disk's placement.

use crate::guests::LEASE_SUFFIX;
pub use crate::storage::STABLE_ROOT as ROOT;
pub use crate::storage::stable_path as disk;
use crate::vm::StableVolume;
use uuid::Uuid;

pub fn volume(volume: &StableVolume) -> String {
    format!("{}/{}", disk(volume.domain, volume.disk), volume.volume)
}

/// The file of a volume's sanlock lease.
pub fn lease(of: &StableVolume) -> String {
    volume(of) + LEASE_SUFFIX
}

/// Reads a volume's path. A path does not tell the format, so the caller does.
pub fn parse_volume(path: &str, qcow2: bool) -> Option<StableVolume> {
    let [domain, disk, volume] = below_root(path)?[..] else { return None };
    Some(StableVolume { block: false, domain: id(domain)?, disk: id(disk)?, volume: id(volume)?, qcow2 })
}

/// Reads a lease's path. `qcow2` is not set.
pub fn parse_lease(path: &str) -> Option<StableVolume> {
    parse_volume(path.strip_suffix(LEASE_SUFFIX)?, false)
}

/// Whether the path begins with [`ROOT`], even if it names no volume.
pub fn is_under_root(path: &str) -> bool {
    below_root(path).is_some()
}

/// The components after the root. `/var/run` is a link to `/run`. `..` stays, because it may follow a symbolic link.
fn below_root(path: &str) -> Option<Vec<&str>> {
    let mut parts = path.strip_prefix('/')?.split('/').filter(|part| !["", "."].contains(part)).peekable();
    parts.next_if_eq(&"var");
    (parts.next() == Some("run") && parts.next() == Some("sdm")).then(|| parts.collect())
}

/// Accepts only the spelling that the files have.
fn id(name: &str) -> Option<Uuid> {
    Uuid::try_parse(name).ok().filter(|id| id.to_string() == name)
}
