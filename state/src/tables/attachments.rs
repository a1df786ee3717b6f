//! Attachments: a host's right to use a disk. While one exists, conflicting operations on the disk's data are refused.
//!
//! ```text
//!                    its session ended, for writing           resumed
//! attach ──▶ Attached ─────────────────────────────▶ Unfenced ───────▶ Attached
//!               │ detach, or the session ended (reading)  │ the host is fenced, confirmed down, or looked at
//!               ▼                                         ▼
//!             gone                                      gone
//! ```

use crate::tables::runs::Uuid;
use crate::tables::sessions::SessionRef;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;

/// How a disk is used: by a host, or by an operation on its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// The data is only read.
    Read,
    /// The data may be modified.
    Write,
}

impl Access {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
        }
    }
}

/// The owner determines how long an attachment lasts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AttachmentOwner {
    /// A client session. A new session with the same nonce resumes the attachment.
    Session {
        id: u64,
        /// The client's nonce.
        nonce: String,
    },
    /// No lease: the attachment lasts until it is detached.
    Durable,
    /// A running VM: the attachment lasts until the VM leaves the host or the disk is unplugged.
    Run { vm: Uuid },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttachmentState {
    /// The host may use the disk.
    Attached,
    /// The owner is gone, and the host may still be writing.
    Unfenced {
        /// Since when, on the cluster's clock.
        since_ms: u64,
    },
}

impl AttachmentState {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Attached => "attached",
            Self::Unfenced { .. } => "unfenced",
        }
    }
}

/// A host's right to use a disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Attachment {
    /// Its id, and the fencing token of its grant.
    pub token: Token,
    pub disk: DiskId,
    /// The host's worker.
    pub worker: WorkerId,
    pub access: Access,
    pub owner: AttachmentOwner,
    pub state: AttachmentState,
    /// When it was granted, on the cluster's clock.
    pub since_ms: u64,
    /// The purpose, for display.
    pub why: String,
    /// Who asked, for display.
    pub by: String,
    /// The transaction that granted it. Nil if the start of a VM did.
    pub txn: TxnId,
}

impl Attachment {
    /// The client session that owns the attachment, if any.
    #[must_use]
    pub fn session(&self) -> Option<u64> {
        match self.owner {
            AttachmentOwner::Session { id, .. } => Some(id),
            AttachmentOwner::Durable | AttachmentOwner::Run { .. } => None,
        }
    }

    /// The transaction that granted it, unless the start of a VM did.
    #[must_use]
    pub fn granted_by(&self) -> Option<TxnId> {
        Some(self.txn).filter(|txn| *txn != TxnId::default())
    }

    /// The VM whose run owns the attachment, if any.
    #[must_use]
    pub fn vm(&self) -> Option<Uuid> {
        match self.owner {
            AttachmentOwner::Run { vm } => Some(vm),
            AttachmentOwner::Session { .. } | AttachmentOwner::Durable => None,
        }
    }

    /// Whether the owner is gone while the host may still be writing.
    #[must_use]
    pub fn is_unfenced(&self) -> bool {
        matches!(self.state, AttachmentState::Unfenced { .. })
    }
}

/// A change of a disk's attachments.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AttachmentChange {
    /// Gives a host the right to use a disk.
    Attach {
        disk: DiskId,
        /// The host's worker.
        worker: WorkerId,
        access: Access,
        /// The owning client session; `None` for a persistent attachment.
        session: Option<SessionRef>,
    },
    /// Removes an attachment.
    Detach {
        disk: DiskId,
        /// The host's worker; may be `None` if the disk has only one attachment.
        worker: Option<WorkerId>,
        /// An operator verified that the host no longer uses the disk. Required for an unfenced attachment.
        stopped: bool,
    },
}

impl AttachmentChange {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Attach { .. } => "disk-attach",
            Self::Detach { .. } => "disk-detach",
        }
    }
}
