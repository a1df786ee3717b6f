//! The rows of the table: the ways in which an operation uses a disk.

use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Volume;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ovirt::Uuid;
use strum::VariantArray;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Use {
    ExportCurrent,
    ExportSnapshot,
    Serve,
    CopyCurrent,
    CopySnapshot,
    CloneCurrent,
    CloneSnapshot,
    Snapshot,
    DeleteSnapshot,
    MergeInPlace,
    Revert,
    RevertVm,
    Resize,
    Convert,
    Flatten,
    ApplyIncrement,
    Move,
    Relocate,
    LeaveLun,
    AttachRead,
    AttachWrite,
    StartRead,
    StartWrite,
    PlugRead,
    PlugWrite,
    Define,
    Rename,
    Annotate,
    Accept,
    Verify,
    Delete,
    DeleteVm,
    RestoreTrash,
    BackUp,
    Anchor,
    CopyPoint,
    AddPoint,
    Promote,
    DeleteReplica,
    DetachDomain,
    ForgetDomain,
}

impl Use {
    /// The words before "disk NAME" in a message, and before "it" in the manual.
    #[must_use]
    pub fn verb(self) -> &'static str {
        match self {
            Self::ExportCurrent => "export",
            Self::ExportSnapshot => "export a snapshot of",
            Self::Serve => "give NBD access to a snapshot of",
            Self::CopyCurrent => "copy",
            Self::CopySnapshot => "copy a snapshot of",
            Self::CloneCurrent => "clone",
            Self::CloneSnapshot => "clone a snapshot of",
            Self::Snapshot => "make a snapshot of",
            Self::DeleteSnapshot => "merge volumes of",
            Self::MergeInPlace => "merge volumes in place on",
            Self::Revert => "revert",
            Self::RevertVm => "revert the VM of",
            Self::Resize => "resize",
            Self::Convert => "convert",
            Self::Flatten => "flatten",
            Self::ApplyIncrement => "apply an increment to",
            Self::Move => "move",
            Self::Relocate => "drain, or move with --keep-sharing,",
            Self::LeaveLun => "drain a LUN of",
            Self::AttachRead => "let a host read",
            Self::AttachWrite => "let a host write",
            Self::StartRead => "start or migrate a VM that reads",
            Self::StartWrite => "start or migrate a VM that writes",
            Self::PlugRead => "let a running VM read",
            Self::PlugWrite => "let a running VM write",
            Self::Define => "define a VM that writes",
            Self::Rename => "rename or describe",
            Self::Annotate => "label, mark or repair",
            Self::Accept => "accept a volume of",
            Self::Verify => "let a sync verify",
            Self::Delete => "delete",
            Self::DeleteVm => "delete the VM with",
            Self::RestoreTrash => "undelete",
            Self::BackUp => "create a replica of",
            Self::Anchor => "let a sync make a snapshot of",
            Self::CopyPoint => "let a sync copy",
            Self::AddPoint => "add a restore point to",
            Self::Promote => "promote the replica on",
            Self::DeleteReplica => "delete the replica on",
            Self::DetachDomain => "detach the domain of",
            Self::ForgetDomain => "forget the domain of",
        }
    }
}

/// One use of one disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage<'s> {
    pub kind: Use,
    /// It can be in the trash.
    pub disk: &'s Disk,
    pub domain: DomainId,
    /// The volume that the operation names, if any.
    pub volume: Option<VolumeId>,
    /// The domain that gets the disk, its copy or its replica.
    pub target: Option<DomainId>,
    /// The VM for which the operation uses the disk.
    pub vm: Option<Uuid>,
    /// Whether it removes only what the disk's replica no longer needs.
    pub is_expiry: bool,
}

impl<'s> Usage<'s> {
    pub fn new(state: &State, kind: Use, disk: &'s Disk) -> Self {
        let domain = state.domain_of_disk(disk.id).unwrap_or_default();
        Self { kind, disk, domain, volume: None, target: None, vm: None, is_expiry: false }
    }

    /// The volumes whose data the operation reads or keeps.
    pub(super) fn volumes<'v>(&self, state: &'v State) -> Vec<&'v Volume> {
        let mut ids = &self.disk.volumes[..];
        if let Some(position) = ids.iter().position(|id| Some(*id) == self.volume) {
            let is_merge = matches!(self.kind, Use::DeleteSnapshot | Use::MergeInPlace);
            let own = if is_merge { ids.get(position..position + 2) } else { ids.get(..=position) };
            ids = own.unwrap_or_default();
        }
        ids.iter().filter_map(|id| state.volumes.get(id)).collect()
    }
}
