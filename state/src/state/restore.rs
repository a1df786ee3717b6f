//! Queries about a restored cluster and about illegal volumes.

use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::ROLLBACK_HINT;
use sdm_proto::refusal::Refusal;

/// Domains that a refused release names at most.
const NAMED_MAX: usize = 16;

impl State {
    /// Whether nothing may touch storage, because the cluster was rolled back, or was restored and not released yet.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.meta.rolled_back.is_some() || self.meta.restored.as_ref().is_some_and(|restored| restored.suspended)
    }

    /// Returns `OLD_COPY` if the storage has shown that the log was rolled back.
    pub fn refuse_rolled_back(&self) -> Result<(), Refusal> {
        let Some(evidence) = &self.meta.rolled_back else { return Ok(()) };
        let message =
            format!("the cluster is suspended, because it runs on old copies of its data directories: {evidence}");
        Err(Refusal::new(Class::Precondition, Reason::OldCopy, message).hint(ROLLBACK_HINT))
    }

    /// Returns `OLD_COPY` or `SUSPENDED` while the cluster is suspended.
    pub fn refuse_suspended(&self) -> Result<(), Refusal> {
        self.refuse_rolled_back()?;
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

    /// The disks whose change since the backup awaits an operator. Those in the trash come last.
    pub fn disks_with_later_change(&self) -> impl Iterator<Item = &Disk> + '_ {
        let disks = self.index.later_changes.iter().filter_map(|id| self.disks.get(id));
        let revived = self.garbage_in_doubt().filter(|row| row.is_revived());
        disks.chain(revived.filter_map(|row| Some(&row.trash.as_ref()?.disk)))
    }

    /// Whether the domain is known to carry this cluster's id and epoch.
    #[must_use]
    pub fn is_adopted(&self, domain: DomainId) -> bool {
        self.domains.get(&domain).is_some_and(|domain| domain.adopted_epoch == Some(self.meta.epoch))
    }

    /// The earlier cluster that created a placement; `None` if this cluster did.
    pub(crate) fn creator_of(&self, placement: &Placement) -> Option<ClusterId> {
        if let Some(cluster) = placement.cluster {
            return (cluster != self.cluster_id()).then_some(cluster);
        }
        let creator = |cluster: &ClusterId| placement.token.placement(*cluster) == placement.id;
        let restored = self.meta.restored.as_ref()?;
        if creator(&self.cluster_id()) {
            return None;
        }
        restored.ancestors.iter().copied().find(creator)
    }

    /// Whether all volumes of the disk may be used.
    #[must_use]
    pub fn is_legal(&self, disk: &Disk) -> bool {
        !disk.has_lost_copy && disk.volumes.iter().all(|id| self.volumes.get(id).is_some_and(|volume| volume.legal))
    }

    /// Describes who marked the volume illegal, when and why, if known.
    #[must_use]
    pub fn why_illegal(&self, volume: &Volume) -> Option<String> {
        let illegal_mark = volume.illegal_mark.as_deref()?;
        let seconds = self.meta.clock_ms.saturating_sub(illegal_mark.since_ms) / 1000;
        let who = if illegal_mark.by.is_empty() { "marked" } else { &format!("marked by {}", illegal_mark.by) };
        Some(format!("{who} {seconds} s ago: {}", illegal_mark.reason))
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
            refusal = refusal.blocker("domain", domain.name.as_str(), format!("at {}", domain.location));
        }
        Some(refusal)
    }
}
