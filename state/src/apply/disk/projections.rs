//! Commits metadata changes of disks and volumes at once, then writes them to storage (`.meta`) in the background until
//! a worker confirms the write.

use crate::apply::ApplyContext;
use crate::apply::cluster::later_changes;
use crate::apply::replicas;
use crate::apply::stamps;
use crate::apply::vm::foreign_chain;
use crate::chain_plan_operations;
use crate::shared_storage::copies::Barred;
use crate::special_operations;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::IllegalMark;
use crate::tables::catalog::IllegalReason;
use crate::tables::catalog::Volume;
use crate::tables::projections::Projection;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::description::InPlace;
use crate::tables::txn::live::Operation;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;

/// Refusals that mean there is no directory to write `.meta` into.
const TARGET_MISSING: [Reason; 3] = [Reason::DomainMissing, Reason::PlacementMissing, Reason::VolumeMissing];

impl State {
    /// Commits a metadata-only transaction in the entry that begins it.
    pub(in crate::apply) fn commit_metadata_change(&mut self, context: &mut ApplyContext, mut txn: Txn) {
        let mut storage = "a worker updates the metadata on storage in the background";
        let (disk, summary) = match txn.spec.clone() {
            Spec::RenameDisk { disk, name } => {
                let summary = format!("the disk was renamed to {name}");
                // Another disk may get the old name.
                if let Some(row) = self.disks.get(&disk) {
                    stamps::order_kept(self, row.placement, txn.id);
                }
                self.change_disk(context, disk, |row| row.rename(name));
                later_changes::metadata_decided(self, disk);
                (disk, summary)
            }
            Spec::DescribeDisk { disk, description } => {
                self.change_disk(context, disk, |row| row.description = description);
                (disk, "the description was set".to_owned())
            }
            Spec::LabelDisk { disk, change } => {
                if let Some(row) = self.disks.get(&disk).cloned() {
                    self.put_disk(Disk { labels: change.applied_to(&row.labels), ..row });
                }
                storage = "the storage is not changed";
                (disk, "the labels were changed".to_owned())
            }
            Spec::SetVolumeLegality { disk, volume, legal } => {
                self.set_legality(context, volume, legal, &txn);
                (disk, format!("volume {volume} is {}", if legal { "legal" } else { "illegal" }))
            }
            Spec::ResolveDisk { disk, committed } => {
                replicas::require_comparison(self, disk);
                foreign_chain::resolve(self, context, disk);
                (disk, format!("the foreign chain was {}", if committed { "committed" } else { "discarded" }))
            }
            Spec::RepairProjection { disk } => {
                if let Some(row) = self.disks.get(&disk).filter(|_| self.meta.feature_level >= LEVEL_11) {
                    self.retry_projection(row.placement);
                }
                self.change_disk(context, disk, |_| {});
                later_changes::metadata_decided(self, disk);
                (disk, "a metadata rewrite was requested".to_owned())
            }
            Spec::DeleteDisk { .. }
            | Spec::Attachment(_)
            | Spec::Worker(_)
            | Spec::ChangeSetting { .. }
            | Spec::Backups(_)
            | Spec::Garbage(_)
            | Spec::Replica { .. }
            | Spec::Definition { .. }
            | Spec::Throttle(_)
            | Spec::Task(_)
            | chain_plan_operations!()
            | special_operations!() => return,
        };
        let outcome = self.outcome_of_disk(disk);
        self.note(&mut txn, format!("committed: {summary}; {storage}"));
        self.end(context, txn, Phase::Committed(outcome));
    }

    pub(in crate::apply) fn change_disk(
        &mut self,
        context: &mut ApplyContext,
        id: DiskId,
        change: impl FnOnce(&mut Disk),
    ) {
        let Some(mut disk) = self.disks.get(&id).cloned() else { return };
        change(&mut disk);
        let placement = disk.placement;
        self.put_disk(disk);
        self.project(context, placement);
    }

    fn set_legality(&mut self, context: &mut ApplyContext, id: VolumeId, legal: bool, request: &Txn) {
        let Some(row) = self.volumes.get(&id).cloned() else { return };
        let by = if request.initiator.is_empty() { "an operator" } else { &request.initiator };
        self.put_legality(row, legal, by, IllegalReason::from(request.reason.clone()));
        let users = self.users_of(id).filter_map(|disk| self.disks.get(&disk));
        for (disk, placement) in users.map(|disk| (disk.id, disk.placement)).collect::<Vec<_>>() {
            if legal {
                self.set_lost_copy(disk, false);
                later_changes::made_legal(self, disk);
            }
            self.project(context, placement);
        }
    }

    /// Records a volume's legality and, if it is illegal, why and by whom (`by` is empty if read from storage).
    pub(in crate::apply) fn put_legality(&mut self, row: Volume, legal: bool, by: &str, reason: IllegalReason) {
        let since_ms = self.meta.clock_ms;
        let by = by.to_owned();
        replicas::require_comparison_of_users(self, row.id);
        let illegal_mark = (!legal).then(|| Box::new(IllegalMark { since_ms, by, reason }));
        self.put_volume(Volume { legal, illegal_mark, ..row });
    }

    /// Makes a disk illegal without an operator's request.
    pub(in crate::apply) fn bar(&mut self, barred: Barred, reason: &str) {
        match barred {
            Barred::Volume(id) => {
                if let Some(row) = self.volumes.get(&id).cloned() {
                    self.put_legality(row, false, "", IllegalReason::Other(reason.into()));
                }
            }
            Barred::Template(id) => self.set_lost_copy(id, true),
        }
    }

    pub(in crate::apply) fn set_lost_copy(&mut self, id: DiskId, has_lost_copy: bool) {
        if let Some(disk) = self.disks.get(&id).filter(|disk| disk.has_lost_copy != has_lost_copy).cloned() {
            self.put_disk(Disk { has_lost_copy, ..disk });
        }
    }

    /// Requests and assigns a rewrite of the placement's metadata.
    pub(crate) fn project(&mut self, context: &mut ApplyContext, placement: PlacementId) {
        self.want_projection(placement);
        self.assign(context, Owner::Projection(placement));
    }

    /// Rewrites the metadata after an aborted in-place change: an attempt may have updated `.meta` before it failed.
    pub(in crate::apply) fn project_after_abort(&mut self, context: &mut ApplyContext, txn: &Txn, refusal: &Refusal) {
        // There is no `.meta` to rewrite, so the order would fail forever.
        if refusal.is_any(&TARGET_MISSING) {
            return;
        }
        // A commit under a guest records itself in the `.meta` of its base.
        if self.meta.feature_level >= LEVEL_12
            && let Some(live) = txn.live()
            && matches!(live.operation, Operation::MergeByCommit | Operation::SnapshotByCommit)
        {
            let placements: Vec<_> = live.disks.iter().filter_map(|id| Some(self.disks.get(id)?.placement)).collect();
            for placement in placements {
                self.want_projection(placement);
            }
        }
        let Some(disk) = txn.spec.describe().in_place.and_then(InPlace::disk) else { return };
        let began = self.work_of(Owner::Step(txn.id)).is_some_and(|work| work.attempts > 0);
        if began && let Some(placement) = self.disks.get(&disk).map(|row| row.placement) {
            self.project(context, placement);
        }
    }

    /// Requests a rewrite of the placement's metadata, which a later entry assigns.
    pub(crate) fn want_projection(&mut self, placement: PlacementId) {
        let now = self.meta.clock_ms;
        if self.domain_of_placement(placement).is_none() {
            return;
        }
        let fresh = Projection {
            placement,
            wanted_index: self.meta.applied_index,
            since_ms: now,
            work: Work { unassigned_since_ms: now, retry_at_ms: now, ..Work::default() },
            is_only_stamp: false,
        };
        let projection = match self.projections.get(&placement) {
            Some(known) => Projection { wanted_index: fresh.wanted_index, is_only_stamp: false, ..known.clone() },
            None => fresh,
        };
        self.put_projection(projection);
    }

    /// Requests a rewrite for a repair, which neither waits for the pause after earlier failures nor counts them.
    pub(in crate::apply) fn retry_projection(&mut self, placement: PlacementId) {
        self.want_projection(placement);
        let Some(mut row) = self.projections.get(&placement).cloned() else { return };
        row.work.retry_at_ms = self.meta.clock_ms;
        row.work.advances = row.work.attempts.into();
        row.work.failed_at.clear();
        self.put_projection(row);
    }

    /// Handles a finished metadata write.
    pub(in crate::apply) fn projected(&mut self, context: &mut ApplyContext, id: PlacementId, attempt: &Attempt) {
        let Some(wanted_index) = self.projections.get(&id).map(|row| row.wanted_index) else { return };
        let owner = Owner::Projection(id);
        let domain = self.domain_of_placement(id);
        if self.finish_metadata_write(owner, attempt, wanted_index) {
            self.remove_projection(id);
        } else if self.work_of(owner).is_some_and(|work| work.retry_at_ms <= self.meta.clock_ms) {
            // The metadata changed again, or a stale writer must rewrite it.
            self.assign(context, owner);
            return;
        }
        self.assign_next_projection(context, domain);
    }

    fn assign_next_projection(&mut self, context: &mut ApplyContext, domain: Option<DomainId>) {
        let Some(domain) = domain else { return };
        let next = self.waiting_projections(domain).next();
        if let Some(next) = next {
            self.assign(context, Owner::Projection(next));
        }
    }

    /// Placements of a domain whose projection has no worker and is not in a pause, by rising id.
    fn waiting_projections(&self, domain: DomainId) -> impl Iterator<Item = PlacementId> + '_ {
        let now = self.meta.clock_ms;
        let from = self.index.waiting_projections.range((domain, PlacementId::default())..);
        let own = from.take_while(move |(of, _)| *of == domain).map(|(_, id)| *id);
        own.filter(move |id| self.projections.get(id).is_some_and(|row| row.work.retry_at_ms <= now))
    }

    /// Assigns at most `most` projections. Each finished projection assigns the next one of its domain.
    pub(crate) fn assign_projections(&mut self, context: &mut ApplyContext, most: usize) {
        let mut left = most;
        if self.index.waiting_projections.is_empty() {
            return;
        }
        let domains: Vec<DomainId> = self.domains.values().map(|domain| domain.id).collect();
        for domain in domains {
            let waiting: Vec<PlacementId> = self.waiting_projections(domain).take(left).collect();
            if waiting.is_empty() || self.check_reachable(domain).is_err() {
                continue;
            }
            for id in waiting {
                left -= usize::from(self.assign(context, Owner::Projection(id)));
            }
        }
    }
}

/// The value of [`Grant::projected_disk`] for an attempt of this work.
pub(in crate::apply) fn projected_disk(state: &State, owner: Owner) -> Option<DiskId> {
    let Owner::Projection(placement) = owner else { return None };
    state.placements.get(&placement).map(|row| row.disk).filter(|_| state.meta.feature_level >= LEVEL_12)
}

/// Rewrites the metadata of a disk that got another placement while an abandoned projection could still write. On a LUN,
/// the placements share the `.meta` of a linked volume.
pub(in crate::apply) fn follow_late_write(state: &mut State, ended: &Grant) {
    let Some(placement) = ended.projected_disk.and_then(|id| Some(state.disks.get(&id)?.placement)) else { return };
    if !ended.placements.contains(&placement) && state.domain_of_placement(placement) == Some(ended.domain) {
        state.want_projection(placement);
    }
}
