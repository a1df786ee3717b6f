//! The table's columns for the hosts and the VMs that have a disk.

use super::cell::Cell;
use super::cell::Cell::*;
use super::cell::Check;
use super::condition::Condition;
use super::usage::Use;
use super::usage::Use::*;

pub(super) fn migrating(kind: Use) -> Cell {
    match kind {
        Snapshot | DeleteSnapshot | MergeInPlace | Resize | Move | Relocate | LeaveLun | Anchor => {
            Refuse(Check::Planner)
        }
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneCurrent | CloneSnapshot | Revert
        | RevertVm | Convert | Flatten | ApplyIncrement | AttachRead | AttachWrite | StartRead | StartWrite
        | PlugRead | PlugWrite | Define | Rename | Annotate | Accept | Verify | Delete | DeleteVm | RestoreTrash
        | BackUp | CopyPoint | AddPoint | Promote | DeleteReplica | DetachDomain | ForgetDomain => {
            Like(Condition::Running)
        }
    }
}

pub(super) fn paused(kind: Use) -> Cell {
    match kind {
        Move | Relocate | LeaveLun => WarnOrSkip("the move ends only when the guest runs again or has stopped"),
        DeleteSnapshot | MergeInPlace => Warn("the merge ends only when the guest runs again or has stopped"),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneCurrent | CloneSnapshot
        | Snapshot | Revert | RevertVm | Resize | Convert | Flatten | ApplyIncrement | AttachRead | AttachWrite
        | StartRead | StartWrite | PlugRead | PlugWrite | Define | Rename | Annotate | Accept | Verify | Delete
        | DeleteVm | RestoreTrash | BackUp | Anchor | CopyPoint | AddPoint | Promote | DeleteReplica | DetachDomain
        | ForgetDomain => Like(Condition::Running),
    }
}

pub(super) fn running(kind: Use) -> Cell {
    match kind {
        Revert | Convert | Flatten | ApplyIncrement | Delete | DeleteVm | AddPoint => Refuse(Check::Planner),
        ExportCurrent | CopyCurrent | CloneCurrent | RevertVm | AttachRead | AttachWrite | StartRead | StartWrite
        | PlugRead | PlugWrite | Accept | DetachDomain | ForgetDomain => Refuse(Check::Start),
        Snapshot | DeleteSnapshot | MergeInPlace | Resize | Move | Relocate | LeaveLun | Anchor => {
            Allow("QEMU takes part")
        }
        ExportSnapshot | Serve | CopySnapshot | CloneSnapshot | Verify | CopyPoint => {
            Allow("the guest does not write a snapshot")
        }
        Define | Rename | Annotate | BackUp => Allow("it changes no data"),
        Promote | DeleteReplica => Impossible("no guest writes a replica's disk"),
        RestoreTrash => Impossible("the disk is in the trash"),
    }
}

pub(super) fn written(kind: Use) -> Cell {
    match kind {
        Snapshot | DeleteSnapshot | MergeInPlace | Revert | Resize | Convert | Flatten | ApplyIncrement | Move
        | Relocate | LeaveLun | Delete | DeleteVm | Anchor | AddPoint => Refuse(Check::Planner),
        ExportCurrent | CopyCurrent | CloneCurrent | RevertVm | AttachRead | AttachWrite | StartRead | StartWrite
        | PlugRead | PlugWrite | Accept | DetachDomain | ForgetDomain => Refuse(Check::Start),
        ExportSnapshot | Serve | CopySnapshot | CloneSnapshot | Verify | CopyPoint => {
            Allow("the host does not write a snapshot")
        }
        Define | Rename | Annotate => Allow("it changes no data"),
        BackUp => Warn("the replica cannot be synced until the disk is detached"),
        Promote | DeleteReplica => Impossible("no host writes a replica's disk"),
        RestoreTrash => Impossible("the disk is in the trash"),
    }
}

pub(super) fn read(kind: Use) -> Cell {
    match kind {
        Snapshot | DeleteSnapshot | MergeInPlace | Revert | Resize | Convert | Flatten | ApplyIncrement | Move
        | Relocate | LeaveLun | Delete | DeleteVm | Anchor | AddPoint => Refuse(Check::Planner),
        CloneCurrent | RevertVm | AttachWrite | StartWrite | PlugWrite | DeleteReplica | DetachDomain
        | ForgetDomain => Refuse(Check::Start),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneSnapshot | AttachRead
        | StartRead | PlugRead | Accept | Verify | CopyPoint => Allow("it only reads the disk too"),
        Define | Rename | Annotate | Promote => Allow("it changes no data"),
        BackUp => Warn("the replica cannot be synced until the disk is detached"),
        RestoreTrash => Impossible("the disk is in the trash"),
    }
}

pub(super) fn defined(kind: Use) -> Cell {
    match kind {
        Delete | DeleteVm => Refuse(Check::Planner),
        Define | DeleteReplica => Refuse(Check::Start),
        ForgetDomain => Warn("the VM cannot start until that drive is removed"),
        DetachDomain => Allow("the drive is absent until the domain is attached again"),
        RestoreTrash => Impossible("the disk is in the trash"),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneCurrent | CloneSnapshot
        | Snapshot | DeleteSnapshot | MergeInPlace | Revert | RevertVm | Resize | Convert | Flatten
        | ApplyIncrement | Move | Relocate | LeaveLun | AttachRead | AttachWrite | StartRead | StartWrite
        | PlugRead | PlugWrite | Rename | Annotate | Accept | Verify | BackUp | Anchor | CopyPoint | AddPoint
        | Promote => Allow("the VM finds the disk's present chain at each start"),
    }
}

pub(super) fn saved(kind: Use) -> Cell {
    match kind {
        CloneCurrent | Snapshot | DeleteSnapshot | MergeInPlace | Revert | Resize | Convert | Flatten
        | ApplyIncrement | Move | Relocate | AttachWrite | PlugWrite | Accept | Delete | Anchor | AddPoint
        | DeleteReplica | DetachDomain => RefuseUnlessDiscarded,
        RevertVm | DeleteVm | ForgetDomain => Warn("the saved memory is discarded"),
        BackUp => Warn("no sync runs until the VM is restored"),
        StartWrite => Allow("a start has no flag to go on, so it discards the saved memory, also that of another VM"),
        LeaveLun => Allow("the data and its paths stay the same"),
        RestoreTrash => Impossible("the disk is in the trash"),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneSnapshot | AttachRead
        | StartRead | PlugRead | Define | Rename | Annotate | Verify | CopyPoint | Promote => {
            Allow("the disk keeps its chain and its data")
        }
    }
}

pub(super) fn long_chain(kind: Use) -> Cell {
    match kind {
        CloneCurrent | Snapshot | ApplyIncrement => {
            Warn("delete some, because the running VM takes no further snapshot")
        }
        Anchor => Allow("the last volumes are kept for syncs"),
        Convert => Impossible("only a disk of one volume can be converted"),
        RestoreTrash => Impossible("the disk is in the trash"),
        Delete | DeleteVm | DeleteReplica | ForgetDomain => Like(Condition::Defined),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneSnapshot | DeleteSnapshot
        | MergeInPlace | Revert | RevertVm | Resize | Flatten | Move | Relocate | LeaveLun | AttachRead
        | AttachWrite | StartRead | StartWrite | PlugRead | PlugWrite | Define | Rename | Annotate | Accept
        | Verify | BackUp | CopyPoint | AddPoint | Promote | DetachDomain => Allow("the VM can still start"),
    }
}

pub(super) fn full_chain(kind: Use) -> Cell {
    match kind {
        CloneCurrent | Snapshot | ApplyIncrement | Anchor => Refuse(Check::Start),
        PlugRead | PlugWrite | Define => Warn("delete some, because libvirt can fail to start or to manage the VM"),
        StartRead | StartWrite => Allow("the real limit depends on the release of libvirt"),
        Convert => Impossible("only a disk of one volume can be converted"),
        RestoreTrash => Impossible("the disk is in the trash"),
        AddPoint => Allow("a backup matters more than a VM that reads its disk"),
        Delete | DeleteVm | DeleteReplica | ForgetDomain => Like(Condition::Defined),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneSnapshot | DeleteSnapshot
        | MergeInPlace | Revert | RevertVm | Resize | Flatten | Move | Relocate | LeaveLun | AttachRead
        | AttachWrite | Rename | Annotate | Accept | Verify | BackUp | CopyPoint | Promote | DetachDomain => {
            Allow("the chain does not grow")
        }
    }
}
