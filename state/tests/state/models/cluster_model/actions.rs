//! The actions of the contents model, and how often each is chosen.

use crate::histories::Garbage;
use crate::histories::Step;
use crate::histories::Step::Own;
use crate::histories::Target;
use crate::models::actions::DiskOperation;
use crate::models::actions::GarbageOperation;

#[derive(Clone, Copy, Debug)]
pub enum Action {
    ChangeDisk,
    /// An operator changes an attachment, a domain, a worker or garbage.
    Maintain,
    Work,
    GuestWrites,
    StartWorker,
    /// The session of a worker or a client ends.
    LoseSession,
    LateExecution,
    RepeatReport,
    RepeatRequest,
    Audit,
    OpenClient,
    /// A disk gets two snapshots and a clone, and loses the older snapshot.
    DeleteBeneathClone,
    /// The leader proposes the merge of a deleted snapshot.
    BeginMerge,
}

pub const WEIGHTS: &[(u64, Step<Action>)] = &[
    (60, Own(Action::ChangeDisk)),
    (24, Own(Action::Maintain)),
    (34, Own(Action::Work)),
    (18, Own(Action::GuestWrites)),
    (10, Own(Action::StartWorker)),
    (8, Own(Action::LoseSession)),
    (6, Own(Action::LateExecution)),
    (6, Own(Action::RepeatReport)),
    (6, Own(Action::RepeatRequest)),
    (2, Own(Action::Audit)),
    (6, Own(Action::OpenClient)),
    (4, Own(Action::DeleteBeneathClone)),
    (10, Own(Action::BeginMerge)),
    (14, Step::Collect(Garbage::Oldest)),
    (2, Step::Abort(Target::Open)),
    (1, Step::Abort(Target::Requested)),
    (2, Step::Retry(Target::Open)),
    (1, Step::Retry(Target::Requested)),
    (10, Step::PassUpTo(50)),
    (10, Step::PassUpTo(900)),
    (10, Step::PassUpTo(4_000)),
    (10, Step::PassUpTo(30_000)),
    (10, Step::PassUpTo(110_000)),
];

pub const DISK_OPERATIONS: &[(u64, DiskOperation)] = &[
    (8, DiskOperation::Create),
    (2, DiskOperation::Import),
    (2, DiskOperation::Export),
    (4, DiskOperation::Move),
    (4, DiskOperation::Delete),
    (2, DiskOperation::Rename),
    (2, DiskOperation::Describe),
    (4, DiskOperation::Resize),
    (4, DiskOperation::Copy),
    (6, DiskOperation::Clone),
    (2, DiskOperation::Convert),
    (8, DiskOperation::CreateSnapshot),
    (4, DiskOperation::DeleteSnapshot),
    (2, DiskOperation::Flatten),
    (2, DiskOperation::RevertSnapshot),
    (2, DiskOperation::SetLegality),
    (1, DiskOperation::AcceptVolume),
    (1, DiskOperation::RepairProjection),
];

#[derive(Clone, Copy)]
pub enum Maintenance {
    Attach,
    Detach,
    Domain,
    Worker,
    Garbage,
}

pub const MAINTENANCE: &[(u64, Maintenance)] = &[
    (9, Maintenance::Attach),
    (10, Maintenance::Detach),
    (10, Maintenance::Domain),
    (5, Maintenance::Worker),
    (6, Maintenance::Garbage),
];

#[derive(Clone, Copy)]
pub enum DomainOperation {
    Create,
    Deactivate,
    Activate,
    Rename,
    Detach,
    Delete,
    Attach,
}

pub const DOMAIN_OPERATIONS: &[(u64, DomainOperation)] = &[
    (2, DomainOperation::Create),
    (2, DomainOperation::Deactivate),
    (3, DomainOperation::Activate),
    (1, DomainOperation::Rename),
    (3, DomainOperation::Detach),
    (1, DomainOperation::Delete),
    (4, DomainOperation::Attach),
];

#[derive(Clone, Copy)]
pub enum WorkerOperation {
    Drain,
    Undrain,
    Remove,
    ConfirmDown,
}

pub const WORKER_OPERATIONS: &[(u64, WorkerOperation)] = &[
    (1, WorkerOperation::Drain),
    (3, WorkerOperation::Undrain),
    (1, WorkerOperation::Remove),
    (5, WorkerOperation::ConfirmDown),
];

pub const GARBAGE_OPERATIONS: &[(u64, GarbageOperation)] = &[
    (5, GarbageOperation::Restore),
    (1, GarbageOperation::Purge),
    (1, GarbageOperation::Hold),
    (2, GarbageOperation::Unhold),
    (2, GarbageOperation::Plan),
    (2, GarbageOperation::ApplyPlan),
    (1, GarbageOperation::SetRetention),
];

/// What a worker does with an order.
#[derive(Clone, Copy)]
pub enum Execution {
    BreakOff,
    LoseReport,
    Stop,
    Refuse,
    Checkpoint,
    Hang,
    Complete,
}

pub const EXECUTIONS: &[(u64, Execution)] = &[
    (1, Execution::BreakOff),
    (1, Execution::LoseReport),
    (1, Execution::Stop),
    (1, Execution::Refuse),
    (1, Execution::Checkpoint),
    (2, Execution::Hang),
    (17, Execution::Complete),
];
