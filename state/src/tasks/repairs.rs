//! Derives the next action of a repair. It succeeds only when workers have confirmed every rewrite.

use super::Need;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::projections::Projection;
use crate::tables::tasks::Amount;
use crate::tables::tasks::Repair;
use crate::tables::tasks::Task;
use sdm_proto::human::plural;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The first failure may be that of an attempt from before the repair, or of a worker that restarts.
const FAILURES_MAX: usize = 2;

/// `has_waited` says whether workers have had their time to take the rewrites.
pub(super) fn need(state: &State, repair: Repair, task: &Task, has_waited: bool) -> Result<Need, Refusal> {
    if task.done.steps == 0 {
        return Ok(Need::step(state, repair.step(), Amount { steps: 1, bytes: 0 }, false));
    }
    let (domain, pending): (_, Vec<&Projection>) = match repair {
        Repair::Disk(disk) => {
            let (disk, domain) = state.known_disk(disk)?;
            block::refuse_outdated(state, domain.id)?;
            (domain, state.projections.get(&disk.placement).into_iter().collect())
        }
        Repair::Domain(id) => {
            let rows = state.projections.values().filter(|row| state.domain_of_placement(row.placement) == Some(id));
            (state.known_domain(id)?, rows.collect())
        }
    };
    let mut pending: Vec<&Projection> = pending.into_iter().filter(|row| !state.rests(&row.work)).collect();
    if !pending.is_empty() {
        state.check_reachable(domain.id)?;
    }
    let is_stalled = has_waited && pending.iter().all(|row| row.work.attempt.is_none());
    if !is_stalled && pending.iter().any(|row| row.work.failed_at.len() < FAILURES_MAX) {
        return Ok(Need::Metadata);
    }
    pending.retain(|row| matches!(repair, Repair::Disk(_)) || !is_given_up(state, row));
    let Some(first) = pending.first() else { return Ok(Need::End(Vec::new())) };
    let mut message = format!("the metadata of {} was not rewritten: {}", disk_word(state, first), cause(first));
    if pending.len() > 1 {
        message += &format!("; {} failed too", plural(pending.len() as u64 - 1, "further disk"));
    }
    let hint = match repair {
        Repair::Disk(_) if domain.block.is_some() => format!(
            "stop a VM that uses the disk, and repeat; if another program has overwritten the LUN: sdm domain repair {} \
             --trust-catalog",
            domain.name
        ),
        Repair::Disk(_) => format!("sdm domain check {}", domain.name),
        Repair::Domain(_) => {
            "stop the VMs of these disks, and repeat; give up a disk that cannot be repaired with `sdm \
             disk delete`"
                .to_owned()
        }
    };
    let mut refusal = Refusal::new(Class::Precondition, Reason::RepairFailed, message).hint(hint);
    for row in pending.iter().skip(1).take(BLOCKERS_SHOWN) {
        refusal = refusal.blocker(
            "placement",
            row.placement.to_string(),
            format!("{}: {}", disk_word(state, row), cause(row)),
        );
    }
    Err(refusal)
}

/// Whether an operator has deleted the disk, or has marked it illegal.
fn is_given_up(state: &State, row: &Projection) -> bool {
    let mut volumes = state.placements.get(&row.placement).map(|placement| state.chain(placement.disk));
    volumes
        .as_mut()
        .is_none_or(|chain| chain.any(|row| row.illegal_mark.as_ref().is_some_and(|mark| !mark.by.is_empty())))
}

fn disk_word(state: &State, row: &Projection) -> String {
    let disk = state.placements.get(&row.placement).and_then(|placement| state.disks.get(&placement.disk));
    disk.map_or_else(|| format!("placement {}", row.placement), |disk| format!("disk {}", disk.name))
}

fn cause(row: &Projection) -> String {
    row.work.last_error.as_ref().map_or_else(|| "no worker has taken the work".to_owned(), ToString::to_string)
}
