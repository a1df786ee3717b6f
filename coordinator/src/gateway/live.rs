//! Converts live orders to wire messages, and their results to state values.

use super::reports::bounded;
use super::reports::cut;
use sdm_proto::location::Location;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1;
use sdm_proto::wire::internal::v1::live_order::Action;
use sdm_proto::wire::internal::v1::live_result::Outcome;
use sdm_state::assignments::LiveChain;
use sdm_state::assignments::LiveDisk;
use sdm_state::assignments::LiveOrder;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::txn::live::LiveResult;
use sdm_state::tables::txn::live::Stage;
use sdm_state::tables::work::VolumeResult;

pub(super) fn order(order: &LiveOrder) -> v1::LiveOrder {
    let action = match order.stage {
        Stage::Snapshot => Action::Snapshot,
        Stage::Grow => Action::Grow,
        Stage::Mirror => Action::Mirror,
        Stage::Pull => Action::Pull,
        Stage::Commit => Action::Commit,
        Stage::Switch => Action::Switch,
        // A build has no live order, and this action changes nothing.
        Stage::Relink | Stage::Rollback | Stage::Build => Action::Relink,
        Stage::Plug => Action::Plug,
        Stage::Unplug => Action::Unplug,
        Stage::Stop => Action::Stop,
    };
    v1::LiveOrder {
        action: action.into(),
        vm_id: order.vm.to_string(),
        vm_name: order.vm_name.clone(),
        disks: order.disks.iter().map(|each| disk(order, each)).collect(),
        run_ended: order.run_ended,
        cancel: order.cancel,
        repeated: order.repeated,
        volume_id: order.volume.map(|volume| volume.to_string()).unwrap_or_default(),
        size: order.size,
        freeze: order.freeze,
        require_freeze: order.freeze_options.required,
        freeze_timeout_ms: order.freeze_options.timeout_ms,
        force: order.force,
        device: order.device.clone(),
        bus: order.bus.clone(),
        recorded: order.recorded.iter().map(recorded).collect(),
        foreign_volume: (order.disks.iter())
            .any(|disk| disk.old.volumes.iter().any(|row| Some(row.id) == order.volume && row.disk != disk.disk)),
    }
}

fn recorded(row: &Volume) -> v1::RecordedVolume {
    let bytes = |hash: Option<[u8; 32]>| hash.map(Vec::from).unwrap_or_default().into();
    v1::RecordedVolume { volume_id: row.id.to_string(), blake3: bytes(row.blake3), digest: bytes(row.digest) }
}

fn disk(order: &LiveOrder, disk: &LiveDisk) -> v1::LiveDisk {
    // QEMU writes into the leaf, except in a commit.
    let committed = order.volume.filter(|_| order.stage != Stage::Pull);
    let written = disk.old.volumes.iter().find(|row| Some(row.id) == committed).or(disk.old.volumes.last());
    v1::LiveDisk {
        disk_id: disk.disk.to_string(),
        old: Some(chain(&disk.old)),
        new: disk.new.as_ref().map(chain),
        read_only: disk.read_only,
        preallocated: written.is_some_and(|row| row.preallocated),
        leased: disk.leased,
    }
}

fn chain(chain: &LiveChain) -> v1::LiveChain {
    let layer = |row: &Volume| v1::ChainLayer { volume_id: row.id.to_string(), qcow2: row.format == Format::Qcow2 };
    let Location::File { path, local } = chain.target.location.clone();
    v1::LiveChain {
        domain_id: chain.target.domain.to_string(),
        path,
        local,
        placement_id: chain.placement.to_string(),
        layers: chain.volumes.iter().map(layer).collect(),
    }
}

/// An outcome that this member does not know counts as `Unknown`, after which nothing is collected.
pub(super) fn result(result: v1::LiveResult, volumes: Vec<VolumeResult>, bytes: u64) -> LiveResult {
    let cause = |reason, message: &str| match &result.cause {
        Some(cause) => bounded(Refusal::from(cause)),
        None => Refusal::new(Class::Aborted, reason, message),
    };
    let outcome = match result.outcome() {
        Outcome::Applied => LiveOutcome::Applied,
        Outcome::Ready => LiveOutcome::Ready,
        Outcome::Unchanged => LiveOutcome::Unchanged(cause(Reason::Aborted, "the VM was not changed")),
        Outcome::Unknown => LiveOutcome::Unknown(cause(Reason::ChainUnknown, "QEMU uses an unexpected chain")),
    };
    LiveResult {
        outcome,
        untouched: result.untouched,
        volumes,
        bytes,
        frozen: result.frozen,
        note: cut(result.note).into(),
    }
}
