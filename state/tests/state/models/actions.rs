//! What clients, operators and workers do in a history of operations. The reference models use the same names.

use crate::histories::Weights;

#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// An operation, which may be invalid, on one of this many first disks.
    Disk(DiskOperation, u64),
    Maintenance(Maintenance),
    Throttle(Throttle),
    Member(MemberChange),
    ChangeSetting,
    Noop,
    /// A client sends an earlier request again.
    Repeat,
    /// A worker completes all its assignments.
    Work,
    RestartWorker,
    RebootHost,
    Lock,
    Unlock,
    EndClient,
}

#[derive(Clone, Copy, Debug)]
pub enum DiskOperation {
    Create,
    Import,
    Export,
    Move,
    Delete,
    Rename,
    Describe,
    Resize,
    Copy,
    Clone,
    Convert,
    Flatten,
    CreateSnapshot,
    DeleteSnapshot,
    RevertSnapshot,
    SetLegality,
    AcceptVolume,
    RepairProjection,
}

#[derive(Clone, Copy)]
pub enum GarbageOperation {
    Restore,
    Purge,
    Hold,
    Unhold,
    Plan,
    ApplyPlan,
    SetRetention,
}

/// What operators do to hosts, domains and attachments.
#[derive(Clone, Copy, Debug)]
pub enum Maintenance {
    AttachInSession,
    Attach,
    Detach,
    DeactivateDomain,
    ActivateDomain,
    RenameDomain,
    DetachDomain,
    Drain,
    Undrain,
    ConfirmDown,
    RemoveWorker,
}

#[derive(Clone, Copy, Debug)]
pub enum Throttle {
    PauseJob,
    ResumeJob,
    LimitJob,
    LimitWorker,
    LimitDomain,
    /// A worker turns out to be too old for rate limits.
    ReportOldWorker,
    ReportJobSlots,
}

#[derive(Clone, Copy, Debug)]
pub enum MemberChange {
    Add,
    Remove,
    Announce,
    Withdraw,
    ReportVersion,
    ReportStart,
    ReportHash,
    ReportWrongHash,
}

/// The operations on the chains of this many disks.
pub fn chain_operations(disks: u64) -> Weights<Action> {
    let operations = Weights::of(&[
        (2, DiskOperation::Rename),
        (2, DiskOperation::Describe),
        (2, DiskOperation::Resize),
        (2, DiskOperation::Copy),
        (4, DiskOperation::Clone),
        (2, DiskOperation::Convert),
        (6, DiskOperation::CreateSnapshot),
        (2, DiskOperation::DeleteSnapshot),
        (2, DiskOperation::RevertSnapshot),
        (2, DiskOperation::SetLegality),
        (1, DiskOperation::AcceptVolume),
        (1, DiskOperation::RepairProjection),
    ]);
    operations.map(|operation| Action::Disk(operation, disks))
}

/// The same with more copies, and with flattening.
pub fn chain_operations_with_copies(disks: u64) -> Weights<Action> {
    Weights::of(&[(2, Action::Disk(DiskOperation::Copy, disks)), (1, Action::Disk(DiskOperation::Flatten, disks))])
        .with(14, chain_operations(disks))
}

/// Unblocking actions are more likely, so that histories make progress.
pub fn maintenance() -> Weights<Action> {
    let actions = Weights::of(&[
        (6, Maintenance::AttachInSession),
        (6, Maintenance::Attach),
        (24, Maintenance::Detach),
        (4, Maintenance::DeactivateDomain),
        (12, Maintenance::ActivateDomain),
        (4, Maintenance::RenameDomain),
        (2, Maintenance::DetachDomain),
        (1, Maintenance::Drain),
        (1, Maintenance::Undrain),
        (2, Maintenance::ConfirmDown),
        (2, Maintenance::RemoveWorker),
    ]);
    actions.map(Action::Maintenance)
}

pub fn throttles() -> Weights<Action> {
    let actions = Weights::of(&[
        (2, Throttle::PauseJob),
        (1, Throttle::ResumeJob),
        (1, Throttle::LimitJob),
        (1, Throttle::LimitWorker),
        (2, Throttle::LimitDomain),
        (1, Throttle::ReportOldWorker),
        (4, Throttle::ReportJobSlots),
    ]);
    actions.map(Action::Throttle)
}

pub fn member_changes() -> Weights<Action> {
    let actions = Weights::of(&[
        (1, MemberChange::Add),
        (1, MemberChange::Remove),
        (1, MemberChange::Announce),
        (1, MemberChange::Withdraw),
        (1, MemberChange::ReportVersion),
        (1, MemberChange::ReportStart),
        (1, MemberChange::ReportHash),
        (1, MemberChange::ReportWrongHash),
    ]);
    actions.map(Action::Member)
}
