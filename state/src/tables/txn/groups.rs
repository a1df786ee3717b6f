//! Patterns that divide the operations by how they are carried out. Each operation is in exactly one. A `match` that
//! has an arm for each operation of one group names the other groups instead of a wildcard, so the compiler asks for a
//! new operation only where its group needs code.

/// The operations that have no work for a worker. Except for a task, they commit in the entry that grants their locks.
#[macro_export]
macro_rules! immediate_operations {
    () => {
        $crate::tables::txn::Spec::DeleteDisk { .. }
            | $crate::tables::txn::Spec::RenameDisk { .. }
            | $crate::tables::txn::Spec::DescribeDisk { .. }
            | $crate::tables::txn::Spec::LabelDisk { .. }
            | $crate::tables::txn::Spec::SetVolumeLegality { .. }
            | $crate::tables::txn::Spec::ResolveDisk { .. }
            | $crate::tables::txn::Spec::RepairProjection { .. }
            | $crate::tables::txn::Spec::Attachment(_)
            | $crate::tables::txn::Spec::Worker(_)
            | $crate::tables::txn::Spec::ChangeSetting { .. }
            | $crate::tables::txn::Spec::Garbage(_)
            | $crate::tables::txn::Spec::Replica { .. }
            | $crate::tables::txn::Spec::Backups(_)
            | $crate::tables::txn::Spec::Definition { .. }
            | $crate::tables::txn::Spec::Throttle(_)
            | $crate::tables::txn::Spec::Task(_)
    };
}

/// The operations that build a placement from a chain plan.
#[macro_export]
macro_rules! chain_plan_operations {
    () => {
        $crate::tables::txn::Spec::CreateDisk { .. }
            | $crate::tables::txn::Spec::CopyDisk { .. }
            | $crate::tables::txn::Spec::CloneLinked { .. }
            | $crate::tables::txn::Spec::ConvertDisk { .. }
            | $crate::tables::txn::Spec::FlattenDisk { .. }
            | $crate::tables::txn::Spec::CreateSnapshot { .. }
            | $crate::tables::txn::Spec::SnapshotVm { .. }
            | $crate::tables::txn::Spec::SnapshotDisks { .. }
            | $crate::tables::txn::Spec::RenewAnchors { .. }
            | $crate::tables::txn::Spec::ImportIncrement { .. }
            | $crate::tables::txn::Spec::AddPoint { .. }
            | $crate::tables::txn::Spec::DeleteSnapshot { .. }
            | $crate::tables::txn::Spec::RevertSnapshot { .. }
            | $crate::tables::txn::Spec::RevertVm { .. }
    };
}

/// The operations that have their own kind of work and their own commit.
#[macro_export]
macro_rules! special_operations {
    () => {
        $crate::tables::txn::Spec::CreateDomain { .. }
            | $crate::tables::txn::Spec::ImportDisk { .. }
            | $crate::tables::txn::Spec::ExportDisk { .. }
            | $crate::tables::txn::Spec::ExportChain { .. }
            | $crate::tables::txn::Spec::MoveDisk { .. }
            | $crate::tables::txn::Spec::RelocateDisk { .. }
            | $crate::tables::txn::Spec::ResizeDisk { .. }
            | $crate::tables::txn::Spec::AcceptVolume { .. }
            | $crate::tables::txn::Spec::VerifyVolume { .. }
            | $crate::tables::txn::Spec::Domain(_)
            | $crate::tables::txn::Spec::Vm(_)
            | $crate::tables::txn::Spec::Noop { .. }
    };
}
