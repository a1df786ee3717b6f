//! Derives the order for the current stage of a transaction on a running VM.

use super::Order;
use super::Target;
use crate::leases;
use crate::plan;
use crate::plan::live_merge::Merge;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Volume;
use crate::tables::runs::VmChange;
use crate::tables::txn::Txn;
use crate::tables::txn::description::LiveForm;
use crate::tables::txn::live::FreezeOptions;
use crate::tables::txn::live::Stage;
use crate::tables::work::Attempt;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ovirt::Uuid;

/// The fields are those of `LiveOrder` in live.proto.
#[derive(Clone, Debug, PartialEq)]
pub struct LiveOrder {
    /// Never `Stage::Build`, which has an ordinary build order.
    pub stage: Stage,
    pub vm: Uuid,
    pub vm_name: String,
    pub disks: Vec<LiveDisk>,
    pub run_ended: bool,
    pub cancel: bool,
    pub repeated: bool,
    pub volume: Option<VolumeId>,
    pub recorded: Vec<Volume>,
    pub size: u64,
    pub freeze: bool,
    pub freeze_options: FreezeOptions,
    pub force: bool,
    pub device: String,
    pub bus: String,
}

#[derive(Clone, Debug, PartialEq)]
pub struct LiveDisk {
    pub disk: DiskId,
    /// Where the catalog has the disk.
    pub old: LiveChain,
    /// What the transaction has built.
    pub new: Option<LiveChain>,
    pub read_only: bool,
    /// Whether QEMU holds the lease of the leaf, and the domain of a new leaf has leases too.
    pub leased: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct LiveChain {
    pub target: Target,
    pub placement: PlacementId,
    /// Root first.
    pub volumes: Vec<Volume>,
}

impl State {
    pub(super) fn live_order(&self, txn: &Txn, attempt: &Attempt) -> Option<Order> {
        let live = txn.live()?;
        if live.stage == Stage::Build {
            return self.build_order(attempt.worker, txn, attempt);
        }
        let mut order = LiveOrder {
            stage: live.stage,
            vm: live.vm,
            vm_name: live.vm_name.clone(),
            disks: live.disks.iter().map(|disk| self.live_disk(txn, *disk)).collect::<Option<_>>()?,
            run_ended: live.is_after_run(attempt),
            cancel: attempt.settles,
            repeated: self.work_of(Self::work_owner(txn))?.is_repeated(),
            volume: None,
            recorded: Vec::new(),
            size: 0,
            freeze: false,
            freeze_options: FreezeOptions::default(),
            force: false,
            device: String::new(),
            bus: String::new(),
        };
        match txn.spec.describe().live? {
            LiveForm::Snapshot { freeze, options, .. } => (order.freeze, order.freeze_options) = (freeze, options),
            LiveForm::Growth { size, .. } => order.size = size,
            LiveForm::Merge { volume, .. } => {
                order.volume = Some(volume);
                // An earlier attempt's job may have changed all but the source.
                let written = live.before_job.iter().filter(|_| !order.repeated);
                let source = Merge::of(self, txn).map(|merge| merge.source_and_target().0);
                order.recorded = written.chain(source).filter(|row| row.has_checksum()).cloned().collect();
            }
            LiveForm::Vm(VmChange::Stop { force, .. }) => order.force = *force,
            LiveForm::Vm(VmChange::Plug { device, bus, .. }) => {
                (order.device, order.bus) = (device.clone(), bus.clone())
            }
            LiveForm::Move { .. } | LiveForm::Vm(VmChange::Unplug { .. }) => {}
        }
        Some(Order::Live(Box::new(order)))
    }

    fn live_disk(&self, txn: &Txn, id: DiskId) -> Option<LiveDisk> {
        let disk = self.disks.get(&id)?;
        let target = self.target(self.domain_of(disk)?.id)?;
        let old = LiveChain { target, placement: disk.placement, volumes: self.whole_chain(disk)? };
        let new = txn.built.iter().find(|built| built.marker.disk == Some(id)).and_then(|built| {
            let layers = plan::live::blueprint(self, txn, &built.marker)?.layers;
            let volumes = layers.into_iter().map(|layer| layer.volume).collect();
            Some(LiveChain { target: self.target(built.domain)?, placement: built.placement, volumes })
        });
        let run = self.runs.get(&txn.live()?.vm);
        let read_only = run.is_some_and(|run| run.disks.get(&id) == Some(&Access::Read));
        let has_leases = leases::enabled(self, new.as_ref().unwrap_or(&old).target.domain).is_some();
        let leased = has_leases && run.is_some_and(|run| run.is_leased(id));
        Some(LiveDisk { disk: id, old, new, read_only, leased })
    }
}
