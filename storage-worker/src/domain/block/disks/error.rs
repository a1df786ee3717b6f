//! What can be wrong with the volumes and marks of a block domain, with the reason code and the hint of each case.

use sdm_proto::block::Shortage;
use sdm_proto::reason::Reason;
use uuid::Uuid;

#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("{}", .0.message)]
    NoExtents(Shortage),
    #[error("the order was stopped")]
    Cancelled,
    /// A projection can rewrite it.
    #[error("{0} is damaged")]
    Damaged(String),
    #[error("{what} belongs to {owner}, so it was not changed")]
    Foreign { what: String, owner: String },
    /// A deletion has met records of these volumes.
    #[error("{first}")]
    InUse { first: String, volumes: Vec<Uuid> },
    /// Too few records are left for a projection to repair the volume.
    #[error("{0}")]
    Lost(String),
    #[error("the order does not fit the domain: {0}")]
    BadOrder(String),
    #[error("{0}")]
    Mapper(String),
}

impl VolumeError {
    pub fn owners(&self) -> &[Uuid] {
        if let Self::InUse { volumes, .. } = self { volumes } else { &[] }
    }

    /// `None` if the order was cancelled.
    pub fn reason_and_hint(&self) -> Option<(Reason, &str)> {
        Some(match self {
            Self::Cancelled => return None,
            Self::NoExtents(shortage) => (Reason::NoSpace, &shortage.hint),
            Self::Damaged(_) => (
                Reason::DomainCorrupt,
                "no data was changed; run `sdm volume repair DISK` if the record belongs to an existing disk, or else \
                 `sdm gc run`, and then retry",
            ),
            Self::Foreign { .. } | Self::InUse { .. } => (
                Reason::EvidenceMismatch,
                "the LUN was restored from a snapshot, or a fenced host, another program or another cluster wrote to it; \
                 `sdm domain accept` reads a restored LUN again, and `sdm volume repair DISK` clears a record that only keeps a disk from growing",
            ),
            Self::Lost(_) => (Reason::VolumeMissing, "restore the disk from a backup, or revert it to a snapshot"),
            Self::Mapper(_) => {
                (Reason::MapperUnavailable, "run `systemctl enable --now sdm-mapper` on that host, and see its log")
            }
            Self::BadOrder(_) => (Reason::InvalidOrder, ""),
        })
    }
}
