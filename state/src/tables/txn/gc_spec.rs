//! Specifications of trash and garbage collection transactions. They need no worker and finish in their first entry.

use crate::tables::gc::garbage::Kind;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::names::Name;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;

/// Maximum number of orphans or trash rows in one request, to stay far below the command size limit.
pub const NAMED_MAX: usize = 256;

/// The longest retention. Use `hold` to keep a disk indefinitely.
pub const RETENTION_MAX_MS: u64 = 3_650 * 24 * 3_600_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum GarbageOrder {
    /// Restores a deleted disk.
    RestoreDisk {
        /// The disk's trash row.
        garbage: Token,
        /// A new name; `None` keeps the old one.
        name: Option<Name>,
    },
    /// Deletes trash before its retention ends.
    PurgeTrash {
        /// At most `NAMED_MAX` rows.
        garbage: Vec<Token>,
    },
    /// Prevents deletion until `Unhold`.
    Hold {
        garbage: Token,
        /// The reason for the hold.
        reason: String,
    },
    /// Releases a hold.
    Unhold { garbage: Token },
    /// Records a plan of the rows to delete.
    PlanCollection {
        /// Only in this domain.
        domain: Option<DomainId>,
        /// Only of this kind.
        kind: Option<Kind>,
        /// Whether to include trash within its retention period.
        trash: bool,
    },
    /// Deletes the rows of a plan.
    ApplyPlan {
        plan: u64,
        /// Skips rows that have changed. Without this, any changed row refuses the entire plan.
        skip_changed: bool,
    },
    /// Turns the orphans that an audit found into garbage.
    AdoptOrphans {
        domain: DomainId,
        /// At most `NAMED_MAX` orphans.
        orphans: Vec<Orphan>,
    },
    /// How long deleted disks of a domain can be restored.
    SetRetention {
        domain: DomainId,
        /// In milliseconds; None: what the cluster's settings say.
        retention_ms: Option<u64>,
    },
}

/// Files left by an attempt that did not commit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Orphan {
    /// The attempt's token. The temporary and published names derive from it.
    pub token: Token,
    /// Its transaction, as the mark in the directory says; None where there is no mark yet.
    pub txn: Option<TxnId>,
    /// The estimated size.
    pub bytes: u64,
    /// What the audit found, for display.
    pub evidence: String,
    /// In a block domain: its mark and owner records on space that the state has free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records: Option<Box<RecordedPlacement>>,
}

impl GarbageOrder {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::RestoreDisk { .. } => "trash-restore",
            Self::PurgeTrash { .. } => "trash-purge",
            Self::Hold { .. } => "gc-hold",
            Self::Unhold { .. } => "gc-unhold",
            Self::PlanCollection { .. } => "gc-plan",
            Self::ApplyPlan { .. } => "gc-apply",
            Self::AdoptOrphans { .. } => "gc-audit",
            Self::SetRetention { .. } => "domain-set",
        }
    }
}
