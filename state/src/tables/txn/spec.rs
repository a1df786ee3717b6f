//! The operations that a transaction can carry out.

use crate::immediate_operations;
use crate::tables::attachments::AttachmentChange;
use crate::tables::backups::BackupChange;
use crate::tables::catalog::Format;
use crate::tables::cluster::workers::WorkerChange;
use crate::tables::definitions::DefinitionChange;
use crate::tables::replicas::Point;
use crate::tables::replicas::PointCopy;
use crate::tables::replicas::ReplicaChange;
use crate::tables::runs::VmChange;
use crate::tables::tasks::Goal;
use crate::tables::throttle::ThrottleChange;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::gc_spec::GarbageOrder;
use crate::tables::txn::live::FreezeOptions;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::order::Increment;
use sdm_proto::ovirt::Uuid;
use sdm_proto::ownership::OwnershipRequest;
use sdm_proto::values::labels::LabelChange;
use serde::Deserialize;
use serde::Serialize;

/// What a transaction is to do. A field that names a snapshot holds the snapshot's id until the locks are granted, and
/// then that of its volume.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Spec {
    /// Creates an empty domain.
    CreateDomain {
        name: Name,
        #[serde(default, skip_serializing_if = "OwnershipRequest::is_default")]
        ownership: OwnershipRequest,
        path: String,
        /// Whether the path need not be a mount point.
        local: bool,
    },
    /// Creates an empty disk.
    CreateDisk {
        name: Name,
        domain: DomainId,
        /// Virtual size in bytes.
        size: u64,
        /// The volume's format.
        format: Format,
        /// Whether all blocks of its file are allocated at once.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        preallocated: bool,
        /// The user's description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
    },
    /// Imports a file as a disk.
    ImportDisk {
        name: Name,
        domain: DomainId,
        /// The file's format.
        format: Format,
        /// Length of the file, or 0 for a stream whose length is known only at its end.
        file_size: u64,
        /// The file's size without holes.
        allocated_bytes: u64,
    },
    /// Exports a disk to a file.
    ExportDisk { disk: DiskId },
    /// Exports a disk or snapshot: a single volume unchanged, or its guest data as one image.
    ExportChain {
        disk: DiskId,
        /// The snapshot to read; `None` for the current contents.
        snapshot: Option<VolumeId>,
        /// Allows collapsing a chain into one image.
        collapse: bool,
        /// The image's format, from feature level 8 on. `None` keeps that of a single volume, and is raw for a chain.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        format: Option<Format>,
        /// Set if no whole image is sent, from feature level 9 on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        form: Option<PartialExport>,
    },
    /// Moves a disk to another domain.
    MoveDisk {
        disk: DiskId,
        /// The target domain.
        to: DomainId,
    },
    /// Deletes a disk.
    DeleteDisk { disk: DiskId },
    /// Moves a disk to another domain, or off the draining LUNs of its own, and keeps what it shares with other disks.
    RelocateDisk { disk: DiskId, to: DomainId },
    /// Renames a disk.
    RenameDisk {
        disk: DiskId,
        /// Its new name.
        name: Name,
    },
    /// Changes a disk's description.
    DescribeDisk {
        disk: DiskId,
        /// May be empty.
        description: String,
    },
    /// Sets and removes labels of a disk.
    LabelDisk { disk: DiskId, change: LabelChange },
    /// Grows a disk's leaf in place.
    ResizeDisk {
        disk: DiskId,
        /// Its new virtual size in bytes.
        size: u64,
    },
    /// Copies a disk or snapshot into a new single-volume disk or template.
    CopyDisk {
        disk: DiskId,
        /// The snapshot to copy; `None` for the current contents.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        snapshot: Option<VolumeId>,
        /// The new disk's name.
        name: Name,
        /// The user's description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
        to: DomainId,
        /// The new volume's format; `None` uses the format of the source's leaf.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        format: Option<Format>,
        /// Whether all blocks of its file are allocated at once.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        preallocated: bool,
        /// Allows collapsing a chain into one volume. The copy has no snapshots.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        collapse: bool,
        /// Whether a template is made.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        template: bool,
    },
    /// Creates a disk that shares the frozen volumes of another disk.
    CloneLinked {
        disk: DiskId,
        /// The snapshot to clone; `None` for the current contents.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        snapshot: Option<VolumeId>,
        /// The new disk's name.
        name: Name,
        /// The user's description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
    },
    /// Converts a single-volume disk to another format.
    ConvertDisk {
        disk: DiskId,
        /// The new format.
        format: Format,
        /// Whether all blocks of its file are allocated.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        preallocated: bool,
    },
    /// Ends a disk's sharing, leaving only its own snapshots and its leaf.
    FlattenDisk { disk: DiskId },
    /// Freezes a disk's current contents as a named snapshot.
    CreateSnapshot {
        disk: DiskId,
        /// Unique among its snapshots.
        name: Name,
        /// The user's description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
    },
    /// Freezes all writable disks of a running VM at one instant.
    SnapshotVm {
        vm: Uuid,
        /// The snapshot's name on each disk.
        name: Name,
        /// The user's description.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
        /// Whether to freeze the guest's file systems if its agent answers.
        freeze: bool,
        #[serde(default, skip_serializing_if = "FreezeOptions::is_default")]
        freeze_options: FreezeOptions,
    },
    /// Deletes a snapshot by merging its volume with the one above.
    DeleteSnapshot {
        disk: DiskId,
        /// Its frozen volume.
        volume: VolumeId,
        /// Merges in place instead of writing a new volume, to save space.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        in_place: bool,
    },
    /// Reverts a disk to a snapshot.
    RevertSnapshot {
        disk: DiskId,
        /// The snapshot's frozen volume.
        volume: VolumeId,
        /// Allows discarding newer snapshots.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        discard_newer: bool,
    },
    /// Marks a volume legal or illegal.
    SetVolumeLegality {
        disk: DiskId,
        volume: VolumeId,
        /// The new legality.
        legal: bool,
    },
    /// Records the current hash and size of a volume whose file was changed on purpose outside sdm.
    AcceptVolume {
        /// The disk through which the volume is locked.
        disk: DiskId,
        /// The changed volume.
        volume: VolumeId,
    },
    /// Rewrites the `.meta` files of a disk.
    RepairProjection { disk: DiskId },
    /// A change of a storage domain itself.
    Domain(DomainChange),
    /// A change of a disk's attachments.
    Attachment(AttachmentChange),
    /// Stops a VM, or plugs or unplugs a disk.
    Vm(VmChange),
    /// A change of a worker's status.
    Worker(WorkerChange),
    /// Changes a cluster setting.
    ChangeSetting {
        /// A key of `setting_keys`.
        key: String,
        value: u64,
    },
    /// A trash or garbage collection operation.
    Garbage(GarbageOrder),
    /// Pauses or resumes a job, or sets a rate limit.
    Throttle(ThrottleChange),
    /// Takes a lock and runs an empty step on a worker, to measure the minimum transaction latency.
    Noop {
        /// The resource to lock, under `user/`.
        resource: String,
    },
    /// Forgets a disk's foreign chain.
    ResolveDisk {
        disk: DiskId,
        /// Whether the client has brought that chain's data into the disk.
        committed: bool,
    },
    /// Freezes several disks at one instant. Either one VM writes all of them, or none is attached.
    /// With `vm`, they are the writable disks of that stopped VM.
    SnapshotDisks { disks: Vec<DiskId>, name: Name, description: String, vm: Option<Uuid> },
    /// Reverts the writable disks of a stopped VM together, each to the snapshot with the id at the same position.
    RevertVm { vm: Uuid, disks: Vec<DiskId>, snapshots: Vec<VolumeId>, discard_newer: bool },
    /// Changes the definition of a VM.
    Definition { vm: Uuid, change: DefinitionChange },
    /// Applies an increment to a disk, as a new snapshot. The sizes are as in `ImportDisk`.
    ImportIncrement { disk: DiskId, increment: Box<Increment>, file_size: u64, allocated_bytes: u64 },
    /// Creates, changes or removes a replica, or starts its sync.
    Replica { name: Name, change: ReplicaChange },
    /// Adds one point to all disks of a replica, in one stage for each.
    AddPoint { replica: Name, domain: DomainId, point: Point, copies: Vec<PointCopy> },
    /// Compares a file of a replica with its recorded digest.
    VerifyVolume { disk: DiskId, volume: VolumeId },
    /// Replaces a replica's anchors on the disks of a running VM by the snapshot `name`, with active commits.
    RenewAnchors {
        replica: Name,
        disks: Vec<DiskId>,
        name: Name,
        description: String,
        /// The origins of the newest points, of any replica, whose anchors the commits overwrite. From level 11 on.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        origins: Vec<VolumeId>,
    },
    /// Runs other transactions until it has reached its goal.
    Task(Box<Goal>),
    /// Changes the policy that backs up all VMs, or records a mirror.
    Backups(BackupChange),
}

/// What an export sends instead of a whole image. `since` is the id of an earlier snapshot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PartialExport {
    /// A qcow2 overlay for the file `backing`.
    Increment { since: VolumeId, backing: String, backing_format: Format },
    /// The ranges that the reader requests.
    Ranges { since: Option<VolumeId> },
}

impl Spec {
    /// All user-visible transaction kinds.
    pub const KINDS: [&str; 89] = [
        "domain-create",
        "domain-maintenance",
        "domain-activate",
        "domain-rename",
        "domain-detach",
        "domain-delete",
        "domain-forget",
        "domain-attach",
        "domain-extend",
        "domain-repair",
        "domain-drain",
        "domain-reduce",
        "domain-accept",
        "domain-discard",
        "domain-set",
        "domain-sanlock-enable",
        "domain-sanlock-disable",
        "domain-fencing-enable",
        "domain-fencing-disable",
        "disk-create",
        "disk-import",
        "disk-export",
        "disk-move",
        "disk-delete",
        "disk-rename",
        "disk-describe",
        "disk-label",
        "disk-resize",
        "disk-copy",
        "disk-clone",
        "disk-convert",
        "disk-flatten",
        "disk-resolve",
        "disk-attach",
        "disk-detach",
        "vm-define",
        "vm-undefine",
        "vm-edit",
        "vm-rename",
        "vm-delete",
        "vm-acknowledge",
        "vm-resume",
        "vm-reboot",
        "vm-create",
        "vm-revert",
        "vm-stop",
        "vm-attach",
        "vm-detach",
        "vm-clone",
        "vm-import",
        "vm-move",
        "vm-delete-snapshot",
        "template-make",
        "snapshot-create",
        "snapshot-delete",
        "snapshot-revert",
        "vm-snapshot",
        "replica-create",
        "replica-set",
        "replica-sync",
        "replica-snapshot",
        "replica-copy",
        "replica-verify",
        "replica-restore",
        "replica-promote",
        "replica-mirror",
        "backup-policy",
        "replica-delete",
        "volume-legality",
        "volume-accept",
        "projection-repair",
        "worker-drain",
        "worker-undrain",
        "worker-remove",
        "worker-confirm-down",
        "setting-change",
        "trash-restore",
        "trash-purge",
        "gc-hold",
        "gc-unhold",
        "gc-plan",
        "gc-apply",
        "gc-audit",
        "job-pause",
        "job-resume",
        "job-limit",
        "worker-limit",
        "domain-limit",
        "noop",
    ];

    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        self.describe().kind
    }

    /// Set for a task.
    #[must_use]
    pub fn goal(&self) -> Option<&Goal> {
        if let Self::Task(goal) = self { Some(goal) } else { None }
    }

    /// The field that `Description::snapshot` reads.
    pub(crate) fn snapshot_mut(&mut self) -> Option<&mut VolumeId> {
        match self {
            Self::DeleteSnapshot { volume, .. } | Self::RevertSnapshot { volume, .. } => Some(volume),
            Self::ExportChain { snapshot, .. }
            | Self::CopyDisk { snapshot, .. }
            | Self::CloneLinked { snapshot, .. } => snapshot.as_mut(),
            Self::CreateDisk { .. }
            | Self::ConvertDisk { .. }
            | Self::FlattenDisk { .. }
            | Self::CreateSnapshot { .. }
            | Self::SnapshotVm { .. }
            | Self::SnapshotDisks { .. }
            | Self::RenewAnchors { .. }
            | Self::RevertVm { .. }
            | Self::ImportIncrement { .. }
            | Self::AddPoint { .. }
            | Self::CreateDomain { .. }
            | Self::ImportDisk { .. }
            | Self::ExportDisk { .. }
            | Self::MoveDisk { .. }
            | Self::RelocateDisk { .. }
            | Self::ResizeDisk { .. }
            | Self::AcceptVolume { .. }
            | Self::VerifyVolume { .. }
            | Self::Domain(_)
            | Self::Vm(_)
            | Self::Noop { .. }
            | immediate_operations!() => None,
        }
    }
}
