//! The table that says which use of a disk may run under which condition (docs/adr/0047). It has no default, so a new
//! operation, use or condition does not compile until it has all of its answers.
//!
//! - `usage`, `condition`, `cell`: the rows, the columns and the answers.
//! - `by_disk`, `by_user`, `by_domain`: the cells, with one function for each column.
//! - `operations`: the uses that an operation has.
//! - `findings`: whether a condition holds.

mod by_disk;
mod by_domain;
mod by_user;
mod cell;
mod condition;
mod findings;
mod operations;
mod usage;

pub use cell::Cell;
pub use cell::Check;
pub use condition::Condition;
pub(crate) use operations::snapshot_use;
pub(crate) use usage::Usage;
pub use usage::Use;

use self::findings::find;
use super::disk::snapshot_ids::with_snapshot_volume;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::runs::VmChange;
use crate::tables::tasks::Goal;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DiskId;
use sdm_proto::refusal::Refusal;
use strum::VariantArray;

/// An operation on a whole domain can have a warning for each of its disks.
const WARNINGS_MAX: usize = 10;

/// What changes the answer of a cell.
#[derive(Clone, Copy, Debug, Default)]
pub struct Intent {
    /// The operator gives up the saved memory of VMs.
    pub discards_saves: bool,
    pub is_step_of_drain: bool,
}

impl Intent {
    pub(crate) fn of(state: &State, txn: &Txn) -> Self {
        match txn.task_id.and_then(|id| state.txns.get(&id)?.spec.goal()) {
            Some(goal) => Self::of_step(goal, txn.discards_saves),
            None => Self { discards_saves: txn.discards_saves, is_step_of_drain: false },
        }
    }

    pub(crate) fn of_step(goal: &Goal, discards_saves: bool) -> Self {
        Self { discards_saves, is_step_of_drain: matches!(goal, Goal::Drain(_)) }
    }

    fn refuses(self, cell: Cell) -> bool {
        match cell {
            Cell::Refuse(_) => true,
            Cell::RefuseUnlessDiscarded => !self.discards_saves,
            Cell::WarnOrSkip(_) => self.is_step_of_drain,
            Cell::Allow(_) | Cell::Warn(_) | Cell::Like(_) | Cell::Impossible(_) => false,
        }
    }
}

fn check_cells(state: &State, usage: &Usage<'_>, refuses: impl Fn(Cell) -> bool) -> Result<(), Refusal> {
    for &condition in Condition::VARIANTS {
        if refuses(condition.cell(usage.kind))
            && let Some(refusal) = find(state, condition, usage)
        {
            return Err(refusal);
        }
    }
    Ok(())
}

/// Checks the cells that come before the operation's planner.
pub(in crate::plan) fn check_request(state: &State, spec: &Spec) -> Result<(), Refusal> {
    // The released levels refuse this unplug too.
    if let Spec::Vm(VmChange::Unplug { disk, .. }) = spec
        && let Some(disk) = state.disks.get(disk).filter(|_| !is_enforced(state))
    {
        return require_absent(state, Condition::OvfStore, &Usage::new(state, Use::PlugRead, disk));
    }
    operations::named(state, spec).map_or(Ok(()), |usage| check_requested_use(state, &usage))
}

pub(in crate::plan) fn check_requested_use(state: &State, usage: &Usage<'_>) -> Result<(), Refusal> {
    let is_level_11 = state.meta.feature_level >= LEVEL_11;
    let refuses = |cell: Cell| {
        cell == Cell::Refuse(Check::Request) || (is_level_11 && cell == Cell::Refuse(Check::RequestFromLevel11))
    };
    check_cells(state, usage, refuses)
}

/// Checks the cells that have their place in a planner.
pub(in crate::plan) fn check_planned_use(state: &State, usage: &Usage<'_>) -> Result<(), Refusal> {
    check_cells(state, usage, |cell| cell == Cell::Refuse(Check::Planner))
}

/// For a check that a released level has at a place of its own.
pub(in crate::plan) fn require_absent(state: &State, condition: Condition, usage: &Usage<'_>) -> Result<(), Refusal> {
    find(state, condition, usage).map_or(Ok(()), Err)
}

/// Looks a disk up for a planner.
pub(in crate::plan) fn usable_disk(state: &State, id: DiskId, kind: Use) -> Result<(&Disk, &Domain), Refusal> {
    let (disk, domain) = state.known_disk(id)?;
    check_planned_use(state, &Usage::new(state, kind, disk))?;
    Ok((disk, domain))
}

fn is_enforced(state: &State) -> bool {
    state.meta.feature_level >= LEVEL_12
}

/// Checks all cells of a use, so a check that a planner lacks allows nothing.
pub(crate) fn check_use(state: &State, usage: &Usage<'_>, intent: Intent) -> Result<(), Refusal> {
    if !is_enforced(state) {
        return Ok(());
    }
    check_cells(state, usage, |cell| intent.refuses(cell))
}

/// Checks all cells of an operation that has its locks.
pub(crate) fn check(state: &State, spec: &Spec, intent: Intent) -> Result<(), Refusal> {
    operations::all(state, spec).iter().try_for_each(|usage| check_use(state, usage, intent))
}

/// What the operator should know about an operation that may run.
#[must_use]
pub fn warnings(state: &State, spec: &Spec, intent: Intent) -> Vec<String> {
    let resolved = with_snapshot_volume(state, spec).ok().flatten();
    let spec = resolved.as_ref().unwrap_or(spec);
    let mut warnings = Vec::new();
    for usage in operations::all(state, spec).iter().chain(&operations::later(state, spec)) {
        for &condition in Condition::VARIANTS {
            let Some(consequence) = consequence(condition.cell(usage.kind), usage.kind, spec, intent) else { continue };
            let Some(finding) = find(state, condition, usage) else { continue };
            let warning = format!("{}; {consequence}", finding.message);
            if warnings.len() == WARNINGS_MAX {
                warnings.push("further disks have such warnings too".to_owned());
                return warnings;
            }
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
    }
    warnings
}

fn consequence(cell: Cell, kind: Use, spec: &Spec, intent: Intent) -> Option<&'static str> {
    // The removal of a replica does not fail with the deletion of an anchor.
    let is_anchor_deletion = kind == Use::DeleteSnapshot && matches!(spec, Spec::Replica { .. });
    if is_anchor_deletion && intent.refuses(cell) {
        return Some("the replica's anchor stays on that disk, as an ordinary snapshot");
    }
    match cell {
        Cell::Warn(consequence) | Cell::WarnOrSkip(consequence) => Some(consequence),
        Cell::RefuseUnlessDiscarded => Some("the saved memory is discarded"),
        Cell::Allow(_) | Cell::Refuse(_) | Cell::Like(_) | Cell::Impossible(_) => None,
    }
}
