//! The table's columns for what a disk is: a template, a replica's disk, a clone, or an illegal or damaged one.

use super::cell::Cell;
use super::cell::Cell::*;
use super::cell::Check;
use super::condition::Condition;
use super::usage::Use;
use super::usage::Use::*;

pub(super) fn ovf_store(kind: Use) -> Cell {
    match kind {
        CloneCurrent | CloneSnapshot | Snapshot | Resize | Convert | Flatten | ApplyIncrement | Move | Relocate
        | LeaveLun | AttachRead | AttachWrite | StartRead | StartWrite | PlugRead | PlugWrite | Rename | Verify
        | Delete | DeleteVm | BackUp | Anchor => Refuse(Check::Request),
        Define => Warn("the VM cannot start with it"),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot => Allow("it only reads the disk"),
        DeleteSnapshot | MergeInPlace | Revert | RevertVm => Allow("oVirt expects a single volume"),
        Annotate | Accept | RestoreTrash => Allow("oVirt still finds the definitions"),
        DetachDomain | ForgetDomain => Allow("the disk stays in its domain"),
        CopyPoint | AddPoint | Promote | DeleteReplica => Impossible("no replica has such a disk"),
    }
}

pub(super) fn damaged_replica(kind: Use) -> Cell {
    match kind {
        Serve | CloneCurrent | CloneSnapshot => Refuse(Check::RequestFromLevel11),
        Promote => Refuse(Check::Start),
        ExportCurrent | ExportSnapshot | CopyCurrent | CopySnapshot | Flatten | Relocate | LeaveLun | AttachRead
        | StartRead | PlugRead | Verify => Like(Condition::Damaged),
        AddPoint => Allow("the sync repairs the replica"),
        Snapshot | DeleteSnapshot | MergeInPlace | Revert | RevertVm | Resize | Convert | ApplyIncrement | Move
        | AttachWrite | StartWrite | PlugWrite | Define | Rename | Annotate | Accept | Delete | DeleteVm
        | RestoreTrash | BackUp | Anchor | CopyPoint | DeleteReplica | DetachDomain | ForgetDomain => {
            Like(Condition::Replica)
        }
    }
}

pub(super) fn replica(kind: Use) -> Cell {
    match kind {
        CloneCurrent | Snapshot | DeleteSnapshot | MergeInPlace | Revert | Resize | Convert | ApplyIncrement | Move
        | Delete | DeleteVm | BackUp | Anchor => Refuse(Check::Request),
        Accept => Refuse(Check::RequestFromLevel11),
        RevertVm | AttachWrite | StartWrite | PlugWrite | Define | DetachDomain => Refuse(Check::Start),
        ForgetDomain => Warn("the replica loses them"),
        AttachRead | PlugRead => Warn("no sync runs until it is detached, whereas a clone of a point stops none"),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneSnapshot | StartRead | Verify => {
            Allow("it only reads the points")
        }
        Flatten | Relocate | LeaveLun => Allow("the points stay as they are"),
        Rename | Annotate => Allow("it changes no data"),
        AddPoint | Promote | DeleteReplica => Allow("it is the replica's own work"),
        CopyPoint => Impossible("a replica's disk is no source"),
        RestoreTrash => Impossible("the disk is in the trash"),
    }
}

pub(super) fn template(kind: Use) -> Cell {
    match kind {
        Snapshot | DeleteSnapshot | MergeInPlace | Revert | Resize | Convert | Flatten | ApplyIncrement | Anchor
        | AddPoint => Refuse(Check::Planner),
        RevertVm | AttachWrite | StartWrite | PlugWrite | Define | BackUp => Refuse(Check::Start),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneCurrent | CloneSnapshot
        | AttachRead | StartRead | PlugRead | Verify => Allow("it only reads the disk"),
        Move | Relocate | LeaveLun | RestoreTrash | DetachDomain | ForgetDomain => Allow("the data stays as it is"),
        Rename | Annotate => Allow("it changes no data"),
        Accept => Allow("it only records a checksum"),
        Delete | DeleteVm => Allow("it is refused only while the template has clones"),
        CopyPoint | Promote | DeleteReplica => Impossible("no replica has a template"),
    }
}

pub(super) fn shared(kind: Use) -> Cell {
    match kind {
        Move => Refuse(Check::Start),
        Convert => Impossible("only a disk of one volume can be converted"),
        DeleteSnapshot | MergeInPlace => {
            Allow("the name goes at once, and a shared volume is merged when its last clone is gone")
        }
        Relocate | LeaveLun => Allow("the target gets one copy of the shared volumes"),
        Flatten => Allow("it ends the sharing"),
        Delete | DeleteVm | DeleteReplica | ForgetDomain => Allow("the other disks keep the shared volumes"),
        DetachDomain => Allow("it is refused only if one of those disks is in another domain"),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneCurrent | CloneSnapshot
        | Snapshot | Revert | RevertVm | Resize | ApplyIncrement | AttachRead | AttachWrite | StartRead
        | StartWrite | PlugRead | PlugWrite | Define | Rename | Annotate | Accept | Verify | RestoreTrash | BackUp
        | Anchor | CopyPoint | AddPoint | Promote => Allow("it writes no shared volume"),
    }
}

pub(super) fn illegal(kind: Use) -> Cell {
    match kind {
        Snapshot | Resize | Convert | Flatten | ApplyIncrement | Anchor => Refuse(Check::Planner),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneCurrent | CloneSnapshot
        | DeleteSnapshot | MergeInPlace | Revert | RevertVm | Move | Relocate | LeaveLun | AttachRead | AttachWrite
        | StartRead | StartWrite | PlugRead | PlugWrite | CopyPoint => Refuse(Check::Start),
        Define => Warn("the VM cannot start with it"),
        BackUp => Warn("the replica cannot be synced"),
        AddPoint | Promote => Like(Condition::DamagedReplica),
        Rename | Annotate => Allow("it changes no data"),
        Accept | Verify => Allow("it helps to decide about the disk"),
        Delete | DeleteVm | DeleteReplica | ForgetDomain => Allow("it needs no data"),
        RestoreTrash | DetachDomain => Allow("the disk stays illegal"),
    }
}

pub(super) fn damaged(kind: Use) -> Cell {
    match kind {
        Revert | RevertVm => Refuse(Check::Start),
        Serve | AttachRead | AttachWrite | PlugRead | PlugWrite | Define => Warn("a reader can get wrong data"),
        CloneCurrent | CloneSnapshot => Warn("the clone shares the damage"),
        RestoreTrash => Warn("the restored disk has the damage"),
        BackUp | CopyPoint => Warn("a sync fails at the damage, or copies it"),
        StartRead | StartWrite => Allow("the guest may not need the damaged range, and libvirt shows no warning"),
        ExportCurrent | ExportSnapshot | CopyCurrent | CopySnapshot | DeleteSnapshot | MergeInPlace | Convert
        | Flatten | Move | Relocate | LeaveLun | Verify => Allow("it verifies what it reads, and fails at the damage"),
        Snapshot | Resize | ApplyIncrement | Rename | Annotate | Anchor | DetachDomain => {
            Allow("the damaged volume stays as it is")
        }
        Accept => Allow("the operator takes the contents as they are"),
        Delete | DeleteVm | ForgetDomain => Allow("it needs no data"),
        AddPoint | Promote | DeleteReplica => Like(Condition::DamagedReplica),
    }
}
