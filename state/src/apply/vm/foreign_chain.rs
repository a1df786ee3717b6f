//! Records and forgets a chain that another program gave a running VM.

use crate::apply::ApplyContext;
use crate::live;
use crate::runs;
use crate::runs::foreign_chain;
use crate::state::State;
use crate::state::runs::forget_saves;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Volume;
use crate::tables::events::Kind;
use crate::tables::reply::Reply;
use crate::tables::runs::ChainReport;
use crate::tables::runs::ForeignChain;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::storage::stable_path;

/// LOCKED means that the difference may be sdm's own, and that the worker must compare again.
pub(super) fn report(state: &mut State, worker: WorkerId, report: &ChainReport) -> Result<Reply, Refusal> {
    let own = runs::runs_at(state, worker).find(|(_, side)| side.token == report.token);
    let run = own.map(|(run, _)| run).filter(|run| run.disks.get(&report.disk) == Some(&Access::Write));
    let (Some(run), Some(disk)) = (run, state.disks.get(&report.disk).cloned()) else { return Ok(Reply::Done) };
    let is_changing = live::txn_of_disk(state, disk.id).is_some() || report.expected != disk.volumes;
    // An overlay is never sdm's own, and neither is its removal.
    let is_certain = !report.overlays.is_empty() || !is_changing || report.volumes == disk.volumes;
    if !is_certain || run.is_migrating() || runs::is_from_backup(state, report.token) {
        let message = format!("the chain of disk {} cannot be compared now", disk.name);
        return Err(Refusal::new(Class::Precondition, Reason::Locked, message));
    }
    let is_foreign = report.volumes != disk.volumes || !report.overlays.is_empty();
    let found = is_foreign.then(|| ForeignChain {
        vm_name: run.name.clone(),
        worker,
        volumes: report.volumes.clone(),
        overlays: report.overlays.iter().map(|path| lasting_path(state, &disk, path)).collect(),
        at_end: report.at_end,
    });
    let text = match (disk.foreign_chain.as_deref(), &found) {
        (Some(old), Some(new)) if (&old.volumes, &old.overlays) == (&new.volumes, &new.overlays) => None,
        (_, Some(new)) => Some(foreign_chain::message(state, &disk, new)),
        (Some(_), None) => Some(format!("VM {} uses the catalog's chain again", runs::vm_label(&run.name))),
        (None, None) => return Ok(Reply::Done),
    };
    state.put_disk(Disk { foreign_chain: found.map(Box::new), ..disk });
    if let Some(text) = text {
        state.emit_event(Kind::DiskChanged, state.disk_label(report.disk), None, text);
    }
    Ok(Reply::Done)
}

/// libvirt puts an overlay beside the leaf by default, and the stable path ends with the run.
fn lasting_path(state: &State, disk: &Disk, path: &str) -> String {
    let placed = live::linked_placements(state, disk).into_iter().find_map(|(domain, placement)| {
        let name = path.strip_prefix(&stable_path(domain.uuid(), disk.id.uuid()))?.strip_prefix('/')?;
        let directory = state.domains.get(&domain)?.location.placement_path(domain, placement)?;
        Some(format!("{directory}/{name}"))
    });
    placed.unwrap_or_else(|| path.to_owned())
}

/// Forgets the disk's foreign chain, if it has one, and what the catalog knew about the volumes that were written.
pub(in crate::apply) fn resolve(state: &mut State, context: &mut ApplyContext, id: DiskId) {
    let Some(disk) = state.disks.get(&id).filter(|disk| disk.foreign_chain.is_some()).cloned() else { return };
    let top = foreign_chain::overwritten_volume(state, &disk).filter(|row| row.disk == id);
    let written: Vec<Volume> = foreign_chain::merged_into(state, &disk).chain(top).cloned().collect();
    for row in written {
        state.put_volume(Volume { snapshot: None, overwritten: true, ..row.without_checksums() });
    }
    if let Some(leaf) = state.chain(id).last().cloned() {
        state.put_volume(leaf.without_checksums());
    }
    forget_saves(state, id);
    state.project(context, disk.placement);
    state.put_disk(Disk { foreign_chain: None, unmeasured_since: Some(state.meta.applied_index), ..disk });
    state.emit_event(Kind::DiskChanged, state.disk_label(id), None, "its foreign chain was resolved".to_owned());
}
