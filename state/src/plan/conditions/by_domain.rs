//! The table's columns for the domain of a disk, and for the target of an operation.

use super::cell::Cell;
use super::cell::Cell::*;
use super::cell::Check;
use super::usage::Use;
use super::usage::Use::*;

pub(super) fn beside_backup(kind: Use) -> Cell {
    match kind {
        Relocate | BackUp => Refuse(Check::Start),
        Move | CopyPoint | AddPoint => Warn("one failure of its storage loses both"),
        CopyCurrent | CopySnapshot | CloneCurrent | CloneSnapshot => Allow("the new disk has no backup"),
        RestoreTrash => Impossible("the disk is in the trash"),
        ExportCurrent | ExportSnapshot | Serve | Snapshot | DeleteSnapshot | MergeInPlace | Revert | RevertVm
        | Resize | Convert | Flatten | ApplyIncrement | LeaveLun | AttachRead | AttachWrite | StartRead
        | StartWrite | PlugRead | PlugWrite | Define | Rename | Annotate | Accept | Verify | Delete | DeleteVm
        | Anchor | Promote | DeleteReplica | DetachDomain | ForgetDomain => Allow("it brings no disk into that domain"),
    }
}

pub(super) fn maintenance(kind: Use) -> Cell {
    match kind {
        ExportCurrent | ExportSnapshot | Serve | Verify | CopyPoint => Allow("it only reads the domain"),
        Define | BackUp | Promote => Allow("it does not change the storage"),
        DetachDomain | ForgetDomain => Allow("maintenance prepares it"),
        CopyCurrent | CopySnapshot | CloneCurrent | CloneSnapshot | Snapshot | DeleteSnapshot | MergeInPlace
        | Revert | RevertVm | Resize | Convert | Flatten | ApplyIncrement | Move | Relocate | LeaveLun | AttachRead
        | AttachWrite | StartRead | StartWrite | PlugRead | PlugWrite | Rename | Annotate | Accept | Delete
        | DeleteVm | RestoreTrash | Anchor | AddPoint | DeleteReplica => Refuse(Check::Start),
    }
}

pub(super) fn draining(kind: Use) -> Cell {
    match kind {
        CopyCurrent | CopySnapshot | CloneCurrent | CloneSnapshot | Move | Relocate | BackUp => Refuse(Check::Start),
        RestoreTrash | AddPoint => Allow("a drain must neither strand the trash nor stop backups"),
        ExportCurrent | ExportSnapshot | Serve | Snapshot | DeleteSnapshot | MergeInPlace | Revert | RevertVm
        | Resize | Convert | Flatten | ApplyIncrement | LeaveLun | AttachRead | AttachWrite | StartRead
        | StartWrite | PlugRead | PlugWrite | Define | Rename | Annotate | Accept | Verify | Delete | DeleteVm
        | Anchor | CopyPoint | Promote | DeleteReplica | DetachDomain | ForgetDomain => Allow("it adds no disk"),
    }
}

pub(super) fn unconfirmed(kind: Use) -> Cell {
    match kind {
        CloneCurrent | CloneSnapshot | MergeInPlace | Revert | RevertVm | ApplyIncrement => Refuse(Check::Start),
        Promote => Warn("the promoted disk may have wrong data"),
        AddPoint => Allow("the sync verifies the volume first"),
        ExportCurrent | ExportSnapshot | CopyCurrent | CopySnapshot | Convert | Flatten | Move | Relocate
        | LeaveLun | Accept | Verify | CopyPoint => Allow("it checks what it reads"),
        DeleteSnapshot => Allow("a copy verifies both volumes; under a running VM it is refused"),
        Serve | AttachRead | AttachWrite | StartRead | StartWrite | PlugRead | PlugWrite | Define => {
            Allow("the operator has accepted the LUNs for use")
        }
        Snapshot | Resize | Rename | Annotate | Delete | DeleteVm | RestoreTrash | BackUp | Anchor | DeleteReplica
        | DetachDomain | ForgetDomain => Allow("it neither replaces nor shares the volume"),
    }
}

pub(super) fn restored_luns(kind: Use) -> Cell {
    match kind {
        AttachRead | AttachWrite | StartRead | StartWrite | PlugRead | PlugWrite | DetachDomain => Refuse(Check::Start),
        CloneCurrent | CloneSnapshot | Snapshot | DeleteSnapshot | MergeInPlace | Revert | RevertVm | Resize
        | Convert | Flatten | ApplyIncrement | LeaveLun | Anchor | AddPoint => Refuse(Check::Start),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | Move | Relocate | Accept | Verify
        | CopyPoint => Allow("the worker checks the records of what it reads"),
        Define | Rename | Annotate | Delete | DeleteVm | RestoreTrash | BackUp | Promote | DeleteReplica
        | ForgetDomain => Allow("it only changes the catalog"),
    }
}

pub(super) fn missing_lun(kind: Use) -> Cell {
    match kind {
        Define | Rename | Annotate | Delete | DeleteVm | RestoreTrash | BackUp | Promote | DeleteReplica
        | ForgetDomain => Allow("it only changes the catalog"),
        ExportCurrent | ExportSnapshot | Serve | CopyCurrent | CopySnapshot | CloneCurrent | CloneSnapshot
        | Snapshot | DeleteSnapshot | MergeInPlace | Revert | RevertVm | Resize | Convert | Flatten
        | ApplyIncrement | Move | Relocate | LeaveLun | AttachRead | AttachWrite | StartRead | StartWrite
        | PlugRead | PlugWrite | Accept | Verify | Anchor | CopyPoint | AddPoint | DetachDomain => Refuse(Check::Start),
    }
}
