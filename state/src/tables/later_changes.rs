//! What the storage says has happened to a disk since the backup from which the cluster was restored. A reconcile records
//! it in the disk's row, where it stays until an operator decides.

use sdm_proto::ids::DomainId;
use sdm_proto::names::Name;
use serde::Deserialize;
use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LaterChange {
    /// Its metadata says `ILLEGAL`.
    Deleted,
    /// Its stamp names a domain that was not read.
    Moved(DomainId),
    /// Its metadata has this name.
    Renamed(String),
    /// It is in the trash, and has left the trash of the old cluster.
    Revived,
    /// It holds the points of this source for a replica that does not know it.
    OfReplica { replica: Name, source: Name },
}

impl LaterChange {
    /// Why the disk is illegal, if no guest may get it. These texts are stored, so never reword them.
    #[must_use]
    pub fn illegal_reason(&self) -> Option<&'static str> {
        match self {
            Self::Deleted => Some("its metadata says ILLEGAL: the disk was in the trash or out of use"),
            Self::Moved(_) => Some("its stamp says that the disk was moving to a domain that was not read"),
            Self::Renamed(_) | Self::Revived | Self::OfReplica { .. } => None,
        }
    }
}
