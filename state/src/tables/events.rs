//! A ring buffer of recent cluster events. Most are emitted when a row is added, changed or removed; commands emit the
//! rest (a broken lock, a lost session).
//!
//! `user/` locks, noops, checkpoints and lease renewals are too frequent and emit no events.

use sdm_proto::ids::TxnId;
use sdm_proto::text::Text;
use serde::Deserialize;
use serde::Serialize;
use strum::IntoStaticStr;
use strum::VariantArray;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Kind {
    /// A transaction began.
    TxnBegun,
    /// A transaction has its outcome.
    TxnFinished,
    /// A worker got an attempt.
    AttemptAssigned,
    /// An attempt failed.
    AttemptFailed,
    /// A domain was added.
    DomainMade,
    /// A domain changed.
    DomainChanged,
    /// A domain was removed.
    DomainGone,
    /// A disk was added.
    DiskMade,
    /// A disk changed.
    DiskChanged,
    /// A disk was removed.
    DiskGone,
    /// A placement was added.
    PlacementMade,
    /// A placement was removed.
    PlacementGone,
    /// A host may use a disk.
    #[strum(serialize = "attachment-made")]
    Attached,
    /// An attachment was removed or became unfenced.
    #[strum(serialize = "attachment-ended")]
    Detached,
    /// Garbage was recorded.
    GarbageMade,
    /// Garbage was held, restored or purged.
    GarbageChanged,
    /// Garbage is gone from the storage.
    GarbageCollected,
    /// A worker has a session.
    WorkerLive,
    /// A worker lost its session.
    WorkerLost,
    /// A worker was drained, confirmed down or removed.
    WorkerChanged,
    /// sanlock proved that a lost worker can no longer write under a lease.
    WorkerFenced,
    /// A client's session ended before its client closed it.
    SessionLost,
    /// An operator broke a lock.
    LockBroken,
    /// An operator changed a cluster setting.
    SettingChanged,
    /// A member was added.
    MemberAdded,
    /// A member was removed.
    MemberRemoved,
    /// The cluster's feature level rose.
    #[strum(serialize = "cluster-feature-level")]
    FeatureLevel,
    /// An audit of a domain completed or failed.
    DomainAudited,
    /// A certificate was issued, or first seen.
    #[strum(serialize = "cert-added")]
    CertificateAdded,
    /// A certificate was revoked.
    #[strum(serialize = "cert-revoked")]
    CertificateRevoked,
    /// A join token was created.
    TokenMade,
    /// A join token was revoked.
    TokenRevoked,
    /// A VM's run began.
    VmStarted,
    /// A migration began or ended.
    VmChanged,
    /// A VM's run ended.
    VmEnded,
    /// A guest is paused, or may be because its worker was lost.
    VmPaused,
    /// A guest's file systems have stayed frozen, or may have because its worker was lost.
    VmFrozen,
    /// A paused or frozen guest runs again.
    VmResumed,
    /// A member has a new address.
    MemberChanged,
}

impl Kind {
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().unwrap();

    /// The user-visible name, in the form `noun-verb`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Index of the entry in which it happened.
    pub index: u64,
    /// Its number within that entry, from 0.
    pub ordinal: u32,
    /// On the cluster's clock.
    pub at_ms: u64,
    /// The leader's wall clock in milliseconds since 1970. 0 below level 8.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub unix_ms: u64,
    pub kind: Kind,
    /// The affected object, in the syntax of `sdm explain` ("disk/web-01", "garbage/1-812-0").
    pub object: String,
    /// The transaction that caused the event, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub txn: Option<TxnId>,
    pub text: Text,
}

/// An event's sort key: entry index and ordinal.
pub type EventKey = (u64, u32);

/// The reason that a requester gave, to follow the description of the request. Empty if there is none.
#[must_use]
pub fn reason_suffix(reason: &str) -> String {
    if reason.is_empty() { String::new() } else { format!(" (reason: {reason})") }
}
