//! Garbage: directories on the storage that the catalog no longer references, with the evidence. Garbage cannot be
//! restored once its deletion has been assigned.

use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::gc::proof::Doubt;
use crate::tables::gc::proof::Proof;
use crate::tables::later_changes::LaterChange;
use crate::tables::work::Work;
use sdm_proto::block::PlacementMap;
use sdm_proto::failpoint;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::location::Location;
use sdm_proto::names::Name;
use sdm_proto::report::LeafDifference;
use sdm_proto::stamp::Stamps;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;
use strum::IntoStaticStr;
use strum::VariantArray;

/// Why something is garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Kind {
    /// Left by an attempt that did not commit.
    ClosedAttempt,
    /// A placement that a newer one replaced.
    Superseded,
    /// The placement of a deleted disk.
    Deleted,
    /// Left by an attempt that did not commit, and found by an audit. In a block domain, a reconcile finds them too.
    Orphan,
}

impl Kind {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.first_chunk().unwrap();
}

/// The location of garbage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Place {
    /// With `whole_domain`, a domain that is not in the catalog.
    pub domain: DomainId,
    #[serde(flatten)]
    pub location: Location,
    /// Whether the garbage is the domain's own directory.
    pub whole_domain: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Garbage {
    pub id: Token,
    pub kind: Kind,
    pub place: Place,
    /// Published name, if it can have one.
    pub placement: Option<PlacementId>,
    /// The attempt that created the files. The temporary name derives from this token, and the published directory must
    /// carry it.
    #[serde(rename = "made_by")]
    pub creator: Token,
    /// The cluster that created the files; `None` for this cluster. Set by a restore from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    pub txn: TxnId,
    pub evidence: Text,
    /// Bytes it frees, as far as known.
    pub bytes: u64,
    /// When it became garbage, on the cluster's clock.
    pub since_ms: u64,
    /// From when it may be deleted.
    pub due_ms: u64,
    /// The deletion attempts. Once one is assigned, the garbage cannot be restored.
    pub work: Work,
    /// The rows that a restore puts back, if the garbage is restorable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<Box<Trashed>>,
    /// Nothing deletes it while this is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<Hold>,
    /// The first assigned deletion, after which a restore is impossible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "doomed")]
    pub deletion_start: Option<DeletionStart>,
    /// Set once a deleted domain's directory has been verified and emptied. An empty directory named after the deletion
    /// remains, so that a retry recognizes it; the next attempt removes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub emptied: bool,
    /// The volumes that the collector may delete. Empty for a placement that was never in the catalog, and for rows
    /// from before feature level 8: the collector then takes the list from the placement's mark.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeId>,
    /// A deletion found another disk's records in its space on a LUN, so it was held. A deletion after the hold's end
    /// erases them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_foreign_records: bool,
    /// The replica whose sync copies a leaf from here. Nothing deletes the garbage while that sync needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reader: Option<Name>,
    /// The disk whose old leaf it has, if other replicas of that disk have yet to copy the leaf. From level 11 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaf_of: Option<DiskId>,
    /// That leaf is no longer kept, because its space or its links are in the way. From level 12 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_given_up: bool,
    /// Set while it is held because its leaf may have writes that the disk lacks. From level 11 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_writes: Option<Box<LostWrites>>,
    /// The map from before an acceptance. The garbage has those of its extents that no record on the LUNs claims. From
    /// level 11 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_map: Option<Box<PlacementMap>>,
    /// Those of its placement. Any other stamp stops the deletion.
    #[serde(default, skip_serializing_if = "Stamps::is_empty")]
    pub stamps: Stamps,
    /// Set from level 12 on. It is private, so that no other module can build a row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) proof: Option<Proof>,
}

/// What becomes garbage. The fields are those of [`Garbage`].
pub(crate) struct Files {
    pub id: Token,
    pub kind: Kind,
    pub place: Place,
    pub placement: Option<PlacementId>,
    pub creator: Token,
    pub cluster: Option<ClusterId>,
    pub txn: TxnId,
    pub evidence: Text,
    pub bytes: u64,
}

/// What a sync has found when it compared an anchor with the leaf that QEMU had committed into it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LostWrites {
    pub difference: LeafDifference,
    /// The restore point that was made from the leaf, and so has all of its writes.
    pub point: Option<Name>,
}

/// A deleted disk as it was.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Trashed {
    pub disk: Disk,
    /// The full chain, root first. Other disks may share some volumes.
    pub volumes: Vec<Volume>,
    /// The disk's directory, which stays in place.
    pub placement: Placement,
}

/// A hold, which prevents deletion.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Hold {
    pub reason: String,
    /// The operator, for display.
    pub by: String,
    /// The transaction that set the hold.
    pub txn: TxnId,
    /// When, on the cluster's clock.
    pub since_ms: u64,
    /// Set from level 12 on, unless an operator holds it. It is private, so that no other module can build a hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    doubt: Option<Doubt>,
}

impl Hold {
    pub(crate) fn of_operator(reason: String, by: String, txn: TxnId, since_ms: u64) -> Self {
        Self { reason, by, txn, since_ms, doubt: None }
    }

    /// Only `apply::retirement` calls it.
    pub(crate) fn of_doubt(doubt: &Doubt, row: &Garbage, since_ms: u64, stores_doubt: bool) -> Self {
        let (by, reason) = doubt.holder_and_reason();
        let txn = if let Doubt::Audit { txn, .. } = doubt { *txn } else { row.txn };
        Self { reason: reason.to_owned(), by: by.to_owned(), txn, since_ms, doubt: stores_doubt.then(|| doubt.clone()) }
    }
}

/// The first assignment of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionStart {
    /// When, on the cluster's clock.
    pub at_ms: u64,
    pub worker: WorkerId,
}

impl Place {
    /// A directory within the domain.
    pub(crate) fn within(domain: &Domain) -> Self {
        Self { domain: domain.id, location: domain.location.clone(), whole_domain: false }
    }
}

impl Garbage {
    /// Whether an earlier cluster has restored this disk from the trash after the backup.
    #[must_use]
    pub fn is_revived(&self) -> bool {
        self.trash.as_ref().is_some_and(|trash| trash.disk.later_change.as_deref() == Some(&LaterChange::Revived))
    }

    /// Garbage that is due at once. Only `apply::retirement` calls it.
    pub(crate) fn new(files: Files, now_ms: u64) -> Self {
        let Files { id, kind, place, placement, creator, cluster, txn, evidence, bytes } = files;
        Self {
            id,
            kind,
            place,
            placement,
            creator,
            cluster,
            txn,
            evidence,
            bytes,
            since_ms: now_ms,
            due_ms: now_ms,
            work: Work::default(),
            trash: None,
            held: None,
            deletion_start: None,
            emptied: false,
            volumes: Vec::new(),
            has_foreign_records: false,
            reader: None,
            leaf_of: None,
            is_given_up: false,
            lost_writes: None,
            former_map: None,
            stamps: Stamps::default(),
            proof: None,
        }
    }

    #[must_use]
    pub fn proof(&self) -> Option<&Proof> {
        self.proof.as_ref()
    }

    /// Only `apply::retirement` calls it.
    pub(crate) fn set_proof(&mut self, proof: Proof) {
        self.proof = Some(proof);
    }

    /// Why sdm holds it.
    #[must_use]
    pub fn doubt(&self) -> Option<&Doubt> {
        self.held.as_ref()?.doubt.as_ref()
    }

    /// Whether it has a hold that only an operator can end.
    #[must_use]
    pub fn awaits_operator(&self) -> bool {
        self.held.is_some() && !self.doubt().is_some_and(Doubt::is_renewable)
    }

    /// Whether this is a deleted domain's directory, which is removed in two attempts.
    #[must_use]
    pub fn is_deleted_domain(&self) -> bool {
        self.place.whole_domain && self.kind == Kind::Deleted
    }

    /// The earliest time to assign a deletion, on the cluster's clock: after the due time and any retry backoff.
    pub(crate) fn collectable_from_ms(&self) -> u64 {
        let due_ms = if failpoint::skips("plant.trash-early") { self.since_ms } else { self.due_ms };
        due_ms.max(self.work.retry_at_ms)
    }

    /// Whether a deletion was assigned, now or before.
    #[must_use]
    pub fn is_deletion_assigned(&self) -> bool {
        self.deletion_start.is_some() || self.work.attempts > 0
    }
}
