//! Converts the orders that change a running VM, and their results.

use super::assignment::AssignmentReader;
use super::assignment::InvalidAssignment;
use super::assignment::id;
use super::assignment::missing;
use super::report::refusal_by_storage;
use crate::hypervisor::StableVolume;
use crate::order::Checksums;
use crate::order::LiveAction;
use crate::order::LiveChain;
use crate::order::LiveDisk;
use crate::order::LiveOrder;
use crate::order::LiveOutcome;
use crate::order::LiveReport;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::live_order::Action;
use sdm_proto::wire::internal::v1::live_result::Outcome;
use uuid::Uuid;

impl AssignmentReader<'_> {
    pub(crate) fn live(
        &self,
        assignment: &wire::Assignment,
        order: &wire::LiveOrder,
    ) -> Result<LiveOrder, InvalidAssignment> {
        let action = match Action::try_from(order.action) {
            Ok(Action::Snapshot) => LiveAction::Snapshot,
            Ok(Action::Grow) => LiveAction::Grow,
            Ok(Action::Mirror) => LiveAction::Mirror,
            Ok(Action::Pull) => LiveAction::Pull,
            Ok(Action::Commit) => LiveAction::Commit,
            Ok(Action::Switch) => LiveAction::Switch,
            Ok(Action::Relink) => LiveAction::Relink,
            Ok(Action::Plug) => LiveAction::Plug,
            Ok(Action::Unplug) => LiveAction::Unplug,
            Ok(Action::Stop) => LiveAction::Stop,
            Err(_) => return Err(InvalidAssignment(format!("live action {} is unknown", order.action))),
        };
        Ok(LiveOrder {
            action,
            vm: id(&order.vm_id, "VM")?,
            vm_name: order.vm_name.clone(),
            disks: order.disks.iter().map(|disk| self.live_disk(disk)).collect::<Result<_, _>>()?,
            run_ended: order.run_ended,
            cancel: order.cancel,
            repeated: order.repeated,
            volume: (!order.volume_id.is_empty()).then(|| id(&order.volume_id, "volume")).transpose()?,
            recorded: order.recorded.iter().map(recorded).collect::<Result<_, _>>()?,
            foreign_volume: order.foreign_volume,
            size: order.size,
            freeze: order.freeze,
            require_freeze: order.require_freeze,
            freeze_timeout_ms: order.freeze_timeout_ms,
            force: order.force,
            device: order.device.clone(),
            bus: order.bus.clone(),
            attempt: assignment.token.clone(),
        })
    }

    fn live_disk(&self, wire: &wire::LiveDisk) -> Result<LiveDisk, InvalidAssignment> {
        let disk = id(&wire.disk_id, "disk")?;
        Ok(LiveDisk {
            disk,
            old: self.live_chain(disk, wire.old.as_ref().ok_or_else(|| missing("the disk's chain"))?)?,
            new: wire.new.as_ref().map(|chain| self.live_chain(disk, chain)).transpose()?,
            read_only: wire.read_only,
            preallocated: wire.preallocated,
            leased: wire.leased,
        })
    }

    fn live_chain(&self, disk: Uuid, chain: &wire::LiveChain) -> Result<LiveChain, InvalidAssignment> {
        let target =
            wire::DomainTarget { domain_id: chain.domain_id.clone(), path: chain.path.clone(), local: chain.local };
        let root = self.root(&target)?;
        let mut layers = Vec::new();
        for layer in &chain.layers {
            let volume = id(&layer.volume_id, "volume")?;
            layers.push(StableVolume { domain: root.domain, disk, volume, qcow2: layer.qcow2 });
        }
        if layers.is_empty() {
            return Err(missing("the leaf of a chain"));
        }
        Ok(LiveChain { domain: root, placement: id(&chain.placement_id, "placement")?, layers })
    }
}

fn recorded(volume: &wire::RecordedVolume) -> Result<(Uuid, Checksums), InvalidAssignment> {
    let checksums = Checksums::from_wire(&volume.blake3, &volume.digest).ok_or_else(|| missing("a valid checksum"))?;
    Ok((id(&volume.volume_id, "volume")?, checksums))
}

pub(super) fn live_result(report: LiveReport) -> wire::LiveResult {
    let (outcome, cause) = match report.outcome {
        LiveOutcome::Applied => (Outcome::Applied, None),
        LiveOutcome::Ready => (Outcome::Ready, None),
        LiveOutcome::Unchanged(cause) => (Outcome::Unchanged, Some(cause)),
        LiveOutcome::Unknown(cause) => (Outcome::Unknown, Some(cause)),
    };
    let cause = cause.map(|cause| (&refusal_by_storage(cause)).into());
    wire::LiveResult {
        outcome: outcome.into(),
        untouched: report.untouched,
        cause,
        frozen: report.frozen,
        note: report.note,
    }
}
