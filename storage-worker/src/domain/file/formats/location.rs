//! TYPE and REMOTE_PATH in a domain's metadata, which tell oVirt what storage holds the domain.

use std::path::Path;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::Mount;

use crate::domain::DomainError;
use crate::domain::file::open::FileDomain;

pub(crate) const LOCAL: &str = "LOCALFS";
const NFS: &str = "NFS";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// TYPE: sdm writes LOCALFS or NFS. oVirt also has POSIXFS and GLUSTERFS.
    pub storage_type: String,
    /// REMOTE_PATH: `server:/export` on NFS, and otherwise the parent of the domain's directory.
    pub remote_path: String,
}

impl Location {
    /// The location of a new domain. `mount` describes `path`.
    pub(crate) fn of(mount: &Mount, path: &Path) -> Self {
        match &mount.remote_path {
            Some(remote_path) => Self { storage_type: NFS.to_owned(), remote_path: remote_path.clone() },
            None => Self { storage_type: LOCAL.to_owned(), remote_path: path.display().to_string() },
        }
    }

    /// Whether oVirt locks the domain with sanlock, and so needs its lease files.
    pub(crate) fn is_shared(&self) -> bool {
        self.storage_type != LOCAL
    }

    /// The recorded location, corrected if this host sees that the storage has moved.
    pub(crate) async fn corrected<D: DomainDriver>(&self, domain: &FileDomain<D>) -> Result<Self, DomainError> {
        let mut mount = domain.driver().mount().await?;
        // The driver's root is the domain's own directory.
        mount.remote_path = mount.remote_path.and_then(|own| {
            let (export, _) = own.rsplit_once('/')?;
            Some(if export.ends_with(':') { format!("{export}/") } else { export.to_owned() })
        });
        Ok(self.or_moved_to(Self::of(&mount, domain.root().path())))
    }

    /// A local path does not show that shared storage has moved: an NFS server reaches its own export that way, and so
    /// does every client of GlusterFS or CephFS.
    fn or_moved_to(&self, found: Self) -> Self {
        let is_same = self.remote_path.trim_end_matches('/') == found.remote_path.trim_end_matches('/');
        if self.is_shared() && (is_same || !found.is_shared()) { self.clone() } else { found }
    }

    pub(crate) fn keys(&self) -> [(&'static str, String); 2] {
        [("TYPE", self.storage_type.clone()), ("REMOTE_PATH", self.remote_path.clone())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_location_stays_unless_the_storage_has_moved() {
        let at = |(storage_type, remote_path): (&str, &str)| Location {
            storage_type: storage_type.to_owned(),
            remote_path: remote_path.to_owned(),
        };
        for (recorded, found, expected) in [
            (("LOCALFS", "/mnt/a"), ("NFS", "nas:/a"), ("NFS", "nas:/a")),
            (("LOCALFS", "/srv/a"), ("LOCALFS", "/srv/b"), ("LOCALFS", "/srv/b")),
            (("NFS", "nas:/a"), ("NFS", "other:/b"), ("NFS", "other:/b")),
            (("NFS", "nas:/a"), ("LOCALFS", "/a"), ("NFS", "nas:/a")),
            (("POSIXFS", "nas:/a/"), ("NFS", "nas:/a"), ("POSIXFS", "nas:/a/")),
            (("GLUSTERFS", "g:/a"), ("LOCALFS", "/mnt/g"), ("GLUSTERFS", "g:/a")),
        ] {
            assert_eq!(at(recorded).or_moved_to(at(found)), at(expected));
        }
    }
}
