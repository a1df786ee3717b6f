//! The state of a cluster restored from a backup. The backup lacks later changes, so nothing is started, assigned or
//! deleted until every domain has been read and adopted.
//!
//! ```text
//!            restored()             epoch above all that was found,
//!  backup ─────────────▶ suspended ──── each domain adopted ────▶ released
//! ```

use crate::remedies::remedies;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;

/// Disks that one command marks at most: it stays far below the largest command.
pub const MARKED_DISKS_MAX: usize = 2048;

/// Domains that a refused release names at most.
const NAMED_MAX: usize = 16;

/// Where a restored cluster comes from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Restored {
    /// Earlier clusters, oldest first; the last made the backup. Their domains may be adopted without confirmation, and
    /// names on storage may derive from any of them.
    pub ancestors: Vec<ClusterId>,
    /// The epoch of the backup.
    pub epoch: u64,
    /// The last entry in the backup.
    pub index: u64,
    /// Until the operator releases the cluster, it only reads and adopts domains.
    pub suspended: bool,
}

/// A volume's sizes as measured on storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrownVolume {
    pub volume: VolumeId,
    /// Bytes that a guest sees.
    pub virtual_size: u64,
    /// Length of the file.
    pub file_size: u64,
    pub allocated_bytes: u64,
}

/// What a reconcile found for a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumePresence {
    /// The file exists in some disk's directory.
    There,
    /// The file was not found.
    Missing,
    /// The disk has a directory that was created after the backup.
    Superseded,
}

/// The scan result for one volume of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadVolume {
    /// The disk's placement during the scan. The result is ignored if the placement has changed.
    pub placement: PlacementId,
    pub volume: VolumeId,
    pub sight: VolumePresence,
}

/// A disk as the storage has it after a restore: changed or created since the backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DiskAdoption {
    /// The disk's new row.
    pub disk: Disk,
    /// The placement that the disk gets. It may be the one that the disk has already.
    pub placement: Placement,
    /// The chain, base first. Volumes that other disks use keep their rows.
    pub volumes: Vec<Volume>,
    /// The placement that the catalog had for the disk when the storage was read.
    pub replaces: Option<PlacementId>,
    /// The disk's other placements on the storage. They become held garbage, so nothing deletes them. Each comes with
    /// the bytes that it occupies.
    pub rejected: Vec<(Placement, u64)>,
}

/// A step of the reconciliation of a restored cluster with its storage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reconcile {
    /// Raises the epoch above any found on a domain. Workers must register again.
    RaiseEpoch {
        /// The new epoch.
        epoch: u64,
    },
    /// A domain carries this cluster's id and epoch now, durably.
    Adopted {
        domain: DomainId,
        /// The epoch that was written.
        epoch: u64,
    },
    /// Records scan results for at most `MARKED_DISKS_MAX` disks in total.
    MarkDisks {
        /// Disks with a missing placement or volume, which become illegal.
        missing: Vec<DiskId>,
        /// Disks that were found, which become legal again.
        found: Vec<DiskId>,
    },
    /// Records scan results for at most `MARKED_DISKS_MAX` volumes. Disks can share volumes, and one of the disks may
    /// be missing.
    MarkVolumes {
        /// The scan results.
        volumes: Vec<ReadVolume>,
    },
    /// Records at most `MARKED_DISKS_MAX` leaves that were grown after the backup; a guest may have used the new space.
    /// Only leaves grow.
    GrownVolumes {
        /// The measured sizes.
        volumes: Vec<GrownVolume>,
    },
    /// Puts a disk into the catalog as the storage has it.
    AdoptDisk(Box<DiskAdoption>),
    /// Ends the suspension.
    Release {
        /// Domains to skip. They stay unreachable until they are adopted.
        without: Vec<DomainId>,
    },
}

impl State {
    /// Whether nothing may touch storage, because the cluster was restored and not released yet.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.meta.restored.as_ref().is_some_and(|restored| restored.suspended)
    }

    /// Returns `SUSPENDED` while the cluster is suspended.
    pub fn refuse_suspended(&self) -> Result<(), Refusal> {
        let Some(restored) = self.meta.restored.as_ref().filter(|restored| restored.suspended) else { return Ok(()) };
        let message = format!(
            "the cluster was restored from a backup of cluster {} (entry {}) and is suspended: the backup \
                 does not include later changes",
            restored.ancestors.last().copied().unwrap_or_default(),
            restored.index
        );
        Err(Refusal::new(Class::Precondition, Reason::Suspended, message).hint(
            "run `sdm backup reconcile` to read and adopt the domains, then `sdm backup reconcile --release` \
                 to end the suspension",
        ))
    }

    /// Whether the domain is known to carry this cluster's id and epoch.
    #[must_use]
    pub fn is_adopted(&self, domain: DomainId) -> bool {
        self.domains.get(&domain).is_some_and(|domain| domain.adopted_epoch == Some(self.meta.epoch))
    }

    /// The earlier cluster that created a placement; `None` if this cluster did.
    pub(crate) fn maker_of(&self, placement: &Placement) -> Option<ClusterId> {
        if let Some(cluster) = placement.cluster {
            return (cluster != self.cluster_id()).then_some(cluster);
        }
        let made_by = |cluster: &ClusterId| placement.token.placement(*cluster) == placement.id;
        let restored = self.meta.restored.as_ref().filter(|_| !made_by(&self.cluster_id()))?;
        restored.ancestors.iter().copied().find(made_by)
    }

    /// Whether all volumes of the disk may be used.
    #[must_use]
    pub fn is_legal(&self, disk: &Disk) -> bool {
        disk.volumes.iter().all(|id| self.volumes.get(id).is_some_and(|volume| volume.legal))
    }

    /// Describes who marked the volume illegal, when and why, if known.
    #[must_use]
    pub fn why_illegal(&self, volume: &Volume) -> Option<String> {
        let barred = volume.barred.as_deref()?;
        let seconds = self.meta.clock_ms.saturating_sub(barred.since_ms) / 1000;
        let who = if barred.by.is_empty() { "marked" } else { &format!("marked by {}", barred.by) };
        Some(format!("{who} {seconds} s ago: {}", barred.reason))
    }

    /// Refuses to read a disk that has an illegal volume.
    pub(crate) fn refuse_illegal(&self, disk: &Disk) -> Result<(), Refusal> {
        crate::runs::foreign_chain::refuse_use(self, disk)?;
        let Some(row) = self.chain(disk.id).find(|row| !row.legal) else { return Ok(()) };
        let why = self.why_illegal(row).unwrap_or_else(|| "no reason is recorded".to_owned());
        let message = format!("disk {} is illegal: its volume {} must not be used ({why})", disk.name, row.id);
        let steps = remedies(self, Some(disk), row).into_iter().map(|(when, command)| format!("{when}: {command}"));
        Err(Refusal::new(Class::Precondition, Reason::DiskIllegal, message).hint(steps.collect::<Vec<_>>().join("; ")))
    }

    pub(crate) fn not_adopted(&self, without: &[DomainId]) -> Option<Refusal> {
        // Hidden domains are not adopted: the first `Tick` after the release removes them.
        let known = || self.domains.values().filter(|row| !row.state.is_hidden());
        let mut open: Vec<_> = known().filter(|row| !without.contains(&row.id) && !self.is_adopted(row.id)).collect();
        if open.is_empty() {
            return None;
        }
        let message =
            format!("not all domains have been read and adopted: {} of {} remaining", open.len(), known().count());
        let mut refusal = Refusal::new(Class::Precondition, Reason::NotReconciled, message).hint(
            "make the domains reachable from a worker and run `sdm backup reconcile`, or exclude a domain: \
                 --release --without DOMAIN",
        );
        open.truncate(NAMED_MAX);
        for domain in open {
            refusal = refusal.blocker("domain", domain.name.as_str(), format!("at {}", domain.path));
        }
        Some(refusal)
    }
}
