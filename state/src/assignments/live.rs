//! Derives the order for the current stage of a transaction on a running VM.

use super::OrderWithStream;
use crate::pending_merges::is_background_merge;
use crate::plan;
use crate::plan::conditions::Intent;
use crate::plan::shared_storage::block_guests;
use crate::plan::vm::live_merge::Merge;
use crate::shared_storage::block;
use crate::shared_storage::lockspaces;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::runs::VmChange;
use crate::tables::txn::Txn;
use crate::tables::txn::description::LiveForm;
use crate::tables::txn::live::Operation;
use crate::tables::txn::live::Stage;
use crate::tables::work::Attempt;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::order::CatalogVolume;
use sdm_proto::order::Checksums;
use sdm_proto::order::LiveAction;
use sdm_proto::order::LiveChain;
use sdm_proto::order::LiveDisk;
use sdm_proto::order::LiveOrder;
use sdm_proto::order::Order;
use sdm_proto::ovirt::Uuid;
use sdm_proto::vm::StableVolume;

/// The checksums that the volumes of the merges must have before a job starts.
fn recorded_checksums(state: &State, txn: &Txn, is_repeated: bool) -> Vec<(Uuid, Checksums)> {
    let mut rows: Vec<&Volume> = Vec::new();
    // An earlier attempt's job may have changed all but the sources.
    if !is_repeated && let Some(live) = txn.live() {
        rows.extend(&live.before_job);
    }
    rows.extend(Merge::all(state, txn).iter().map(|merge| merge.source_and_target().0));
    let known = rows.into_iter().filter(|row| row.has_checksum()).map(CatalogVolume::from);
    known.map(|known| (known.volume, known.recorded)).collect()
}

impl State {
    pub(super) fn live_order(&self, txn: &Txn, attempt: &Attempt) -> Option<OrderWithStream> {
        let live = txn.live()?;
        let action = match live.stage {
            Stage::Build => return self.build_order(attempt.worker, txn, attempt),
            Stage::Snapshot => LiveAction::Snapshot,
            Stage::Grow => LiveAction::Grow,
            Stage::Mirror => LiveAction::Mirror,
            Stage::Pull => LiveAction::Pull,
            Stage::Commit if live.operation == Operation::SnapshotByCommit => LiveAction::CommitLeaves,
            Stage::Switch if live.operation == Operation::SnapshotByCommit => LiveAction::SwitchLeaves,
            Stage::Commit => LiveAction::Commit,
            Stage::Switch => LiveAction::Switch,
            Stage::Relink | Stage::Rollback => LiveAction::Relink,
            Stage::Plug => LiveAction::Plug,
            Stage::Unplug => LiveAction::Unplug,
            Stage::Stop => LiveAction::Stop,
            Stage::Resume => LiveAction::Resume,
            Stage::Reboot => LiveAction::Reboot,
        };
        let mut order = LiveOrder {
            action,
            vm: live.vm,
            vm_name: live.vm_name.clone(),
            run_ended: live.is_after_run(attempt),
            cancel: attempt.settles,
            repeated: self.work_of(Self::work_owner(txn))?.is_repeated(),
            distrusts_qemu: live.distrusts_qemu,
            attempt: attempt.token.to_string(),
            ..LiveOrder::default()
        };
        match txn.live_form()? {
            LiveForm::Snapshot { freeze, options, .. } => {
                (order.freeze, order.require_freeze, order.freeze_timeout_ms) =
                    (freeze, options.required, options.timeout_ms)
            }
            LiveForm::Growth { size, .. } => order.size = size,
            LiveForm::Merge { volume, .. } => {
                order.volume = Some(volume.uuid());
                // A later sync can delete the anchor, but no sync follows a removal.
                let replica = self.index.replica_steps.get(&txn.id).and_then(|name| self.replicas.get(name));
                let is_of_sync = replica.is_some_and(|replica| !replica.is_removed);
                order.refuses_paused = is_of_sync || is_background_merge(self, txn.id);
                let is_foreign_in = |disk: &DiskId| self.chain(*disk).any(|row| row.id == volume && row.disk != *disk);
                order.foreign_volume = live.disks.iter().any(is_foreign_in);
                order.recorded = recorded_checksums(self, txn, order.repeated);
            }
            LiveForm::SnapshotByCommit { .. } => {
                order.freeze = true;
                order.holds_leaves = self.meta.feature_level >= LEVEL_11;
                order.refuses_paused = true;
                order.recorded = recorded_checksums(self, txn, order.repeated);
            }
            LiveForm::Vm(VmChange::Stop { force, .. }) => order.force = *force,
            LiveForm::Vm(VmChange::Plug { device, bus, cdrom, .. }) => {
                if *cdrom {
                    order.action = LiveAction::Insert;
                }
                (order.device, order.bus) = (device.clone(), bus.clone())
            }
            LiveForm::Move { .. } => order.refuses_paused = Intent::of(self, txn).is_step_of_drain,
            LiveForm::Vm(VmChange::Unplug { vm, disk, .. }) => {
                order.only_confirms = self.runs.get(vm).is_some_and(|run| run.missing_disks.contains(disk));
            }
            LiveForm::AddLeaf | LiveForm::Vm(VmChange::Resume { .. } | VmChange::Reboot { .. }) => {}
        }
        order.disks = live.disks.iter().map(|disk| self.live_disk(txn, &order, *disk)).collect::<Option<_>>()?;
        Some((Order::Live(order), None))
    }

    fn live_disk(&self, txn: &Txn, order: &LiveOrder, id: DiskId) -> Option<LiveDisk> {
        let disk = self.disks.get(&id)?;
        let rows = self.whole_chain(disk)?;
        let old = self.live_chain(self.domain_of(disk)?.id, id, disk.placement, rows.iter())?;
        let new = txn.built.iter().find(|built| built.marker.disk == Some(id)).and_then(|built| {
            let layers = plan::vm::live::chain_plan(self, txn, &built.marker)?.layers;
            self.live_chain(built.domain, id, built.placement, layers.iter().map(|layer| &layer.volume))
        });
        // QEMU writes into the leaf, except in a commit.
        let commit = Merge::on_disk(self, txn, id).filter(|merge| merge.method.is_commit());
        let written = commit.map(|merge| merge.lower).or(rows.last());
        let run = self.runs.get(&order.vm);
        let leaf_domain = DomainId::from_uuid(new.as_ref().unwrap_or(&old).domain.domain);
        // Only its host extends a volume that grows.
        let is_extended_by_host = |row: &Volume| {
            matches!(order.action, LiveAction::Grow | LiveAction::Commit | LiveAction::CommitLeaves)
                && self.domain_of(disk).is_some_and(|domain| domain.block.is_some())
                && block_guests::grows(self, row)
        };
        Some(LiveDisk {
            disk: id.uuid(),
            old,
            new,
            read_only: run.is_some_and(|run| run.disks.get(&id) == Some(&Access::Read)),
            preallocated: written.is_some_and(|row| row.preallocated && !is_extended_by_host(row)),
            leased: lockspaces::enabled(self, leaf_domain).is_some() && run.is_some_and(|run| run.is_leased(id)),
        })
    }

    fn live_chain<'a>(
        &self,
        domain: DomainId,
        disk: DiskId,
        placement: PlacementId,
        rows: impl Iterator<Item = &'a Volume>,
    ) -> Option<LiveChain> {
        let layer = |row: &Volume| StableVolume {
            domain: domain.uuid(),
            disk: disk.uuid(),
            volume: row.id.uuid(),
            qcow2: row.format == Format::Qcow2,
            block: block::layout(self, domain).is_some(),
        };
        Some(LiveChain { domain: self.root(domain)?, placement: placement.uuid(), layers: rows.map(layer).collect() })
    }
}
