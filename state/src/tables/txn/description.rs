//! The facts about each operation, in one exhaustive match. Code that treats some operations differently from others
//! asks [`Spec::describe`] instead of listing them.

use crate::tables::attachments::AttachmentChange;
use crate::tables::backups::BACKUPS_LEVEL;
use crate::tables::runs::Uuid;
use crate::tables::runs::VmChange;
use crate::tables::shared_storage::leases::Sanlock;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::Adoption;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::live::FreezeOptions;
use sdm_proto::feature_level::FEATURE_LEVEL_MIN;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;

/// What holds for an operation, whatever the state. It only borrows, because `apply` asks for it often.
#[derive(Clone, Copy, Debug, Default)]
pub struct Description<'s> {
    /// The user-visible transaction kind.
    pub kind: &'static str,
    /// The lowest feature level that accepts it.
    pub level: u32,
    /// The existing disk that it acts on.
    pub disk: Option<DiskId>,
    /// The disks whose chains it changes together, instead of `disk`.
    pub disks: &'s [DiskId],
    /// The snapshot of `disk` that it names.
    pub snapshot: Option<VolumeId>,
    /// How it uses the current data of `disk`. No unknown guest may write that data meanwhile.
    pub leaf_use: Option<LeafUse>,
    /// The existing files that its attempts modify. Such work needs fencing, and the storage lease.
    pub in_place: Option<InPlace>,
    /// What it does if a VM runs on its disks.
    pub live: Option<LiveForm<'s>>,
    /// What it creates without reading a disk.
    pub creates: Option<Creation<'s>>,
    /// The direction in which a client transfers its data.
    pub transfer: Option<Transfer>,
    pub stages: Stages,
    /// Whether its first stage puts a new leaf on `disk`, unless that is a template.
    pub freezes_leaf: bool,
    /// Whether it derives new volumes from existing ones.
    pub derives_volumes: bool,
    /// Whether it can have a job.
    pub moves_data: bool,
    /// Whether the disk's data changes while its placement stays.
    pub keeps_placement: bool,
    /// Whether it is planned without measuring the leaves that guests have written.
    pub ignores_sizes: bool,
    /// Why the placement that its chain plan replaces is garbage.
    pub supersedes: Option<&'static str>,
    /// The domain whose metadata it rewrites under the storage lease.
    pub leased_domain: Option<DomainId>,
    /// The setting with which it turns SANLock on.
    pub sanlock: Option<Sanlock>,
    /// Set if it adopts oVirt's disks.
    pub adoption: Option<Adoption>,
    /// Whether workers of releases 0.1 and 0.2 cannot run it.
    pub needs_new_worker: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeafUse {
    /// It copies or shares the data.
    Source,
    /// It changes the chain, or gives the disk to a guest.
    Subject,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InPlace {
    Leaf(DiskId),
    /// The child of this volume in the disk's chain.
    ChildOf(DiskId, VolumeId),
    /// The marks of a domain and of its image directories, or the headers of its LUNs.
    DomainMarks,
}

impl InPlace {
    #[must_use]
    pub fn disk(self) -> Option<DiskId> {
        match self {
            Self::Leaf(disk) | Self::ChildOf(disk, _) => Some(disk),
            Self::DomainMarks => None,
        }
    }
}

/// An operation as a running VM takes part in it.
#[derive(Clone, Copy, Debug)]
pub enum LiveForm<'s> {
    /// A snapshot of all writable disks of `vm`, or else of `disks`. `freeze` asks the guest to freeze its file systems.
    Snapshot {
        disks: &'s [DiskId],
        vm: Option<Uuid>,
        name: &'s Name,
        description: &'s str,
        freeze: bool,
        options: FreezeOptions,
    },
    Growth {
        disk: DiskId,
        size: u64,
    },
    Move {
        disk: DiskId,
        to: DomainId,
    },
    Merge {
        disk: DiskId,
        volume: VolumeId,
        in_place: bool,
    },
    /// A snapshot that replaces the one below each leaf.
    SnapshotByCommit {
        disks: &'s [DiskId],
        name: &'s Name,
        description: &'s str,
    },
    Vm(&'s VmChange),
    /// An empty leaf without a snapshot. No request has this form.
    AddLeaf,
}

#[derive(Clone, Copy, Debug)]
pub enum Creation<'s> {
    DomainAt(&'s str),
    DiskIn(DomainId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    Import,
    Export,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stages {
    #[default]
    One,
    /// First the data is merged, which can be aborted. Then the chain is changed, which cannot.
    MergeThenRelink,
    /// The source's leaf is frozen first, so that both disks can use it as their base. A template is frozen already.
    FreezeThenClone,
    /// Each of this many disks has a stage.
    PerDisk(usize),
}

impl Description<'_> {
    /// An operation on no existing disk.
    fn new(kind: &'static str, level: u32) -> Self {
        Self { kind, level, ..Self::default() }
    }

    fn of_disk(kind: &'static str, level: u32, disk: DiskId) -> Self {
        Self { disk: Some(disk), ..Self::new(kind, level) }
    }

    /// An operation that changes a disk's chain, or gives the disk to a guest.
    fn changing(kind: &'static str, level: u32, disk: DiskId) -> Self {
        Self { leaf_use: Some(LeafUse::Subject), ..Self::of_disk(kind, level, disk) }
    }

    /// An operation that copies the data of a snapshot, or the current data.
    fn reading(kind: &'static str, level: u32, disk: DiskId, snapshot: Option<VolumeId>) -> Self {
        let leaf_use = snapshot.is_none().then_some(LeafUse::Source);
        Self { snapshot, leaf_use, moves_data: true, ..Self::of_disk(kind, level, disk) }
    }

    /// Marks an operation that replaces its disk's placement with one that derives from it.
    fn superseding(self, evidence: &'static str) -> Self {
        Self { derives_volumes: true, supersedes: Some(evidence), ..self }
    }
}

impl Spec {
    #[must_use]
    pub fn describe(&self) -> Description<'_> {
        use Description as D;
        const LEVEL_7: u32 = FEATURE_LEVEL_MIN;
        let level_8_if = |is_new| if is_new { LEVEL_8 } else { LEVEL_7 };
        match *self {
            Self::CreateDomain { ref path, ref ownership, .. } => D {
                creates: Some(Creation::DomainAt(path)),
                ..D::new("domain-create", level_8_if(!ownership.is_default()))
            },
            Self::CreateDisk { domain, preallocated, .. } => D {
                creates: Some(Creation::DiskIn(domain)),
                moves_data: preallocated,
                ..D::new("disk-create", LEVEL_7)
            },
            Self::ImportDisk { domain, file_size, .. } => D {
                creates: Some(Creation::DiskIn(domain)),
                transfer: Some(Transfer::Import),
                moves_data: true,
                ..D::new("disk-import", level_8_if(file_size == 0))
            },
            Self::ExportDisk { disk } => {
                D { transfer: Some(Transfer::Export), ..D::reading("disk-export", LEVEL_7, disk, None) }
            }
            Self::ExportChain { disk, snapshot, format, ref form, .. } => D {
                transfer: Some(Transfer::Export),
                needs_new_worker: form.is_some(),
                ..D::reading(
                    "disk-export",
                    if form.is_some() { LEVEL_9 } else { level_8_if(format.is_some()) },
                    disk,
                    snapshot,
                )
            },
            Self::ImportIncrement { disk, .. } => D {
                transfer: Some(Transfer::Import),
                moves_data: true,
                needs_new_worker: true,
                ..D::changing("disk-import", LEVEL_9, disk).superseding("an increment was applied")
            },
            Self::Replica { ref change, .. } => D::new(change.kind(), change.level()),
            Self::Backups(ref change) => D::new(change.kind(), BACKUPS_LEVEL),
            Self::Task(ref goal) => D { moves_data: true, ..D::new(goal.kind(), LEVEL_11) },
            Self::VerifyVolume { disk, .. } => {
                D { moves_data: true, ignores_sizes: true, ..D::of_disk("replica-verify", LEVEL_10, disk) }
            }
            Self::AddPoint { ref copies, .. } => D {
                stages: Stages::PerDisk(copies.len()),
                moves_data: true,
                needs_new_worker: true,
                ignores_sizes: true,
                ..D::new("replica-copy", LEVEL_9).superseding("a restore point was added")
            },
            Self::RenewAnchors { ref disks, ref name, ref description, .. } => D {
                live: Some(LiveForm::SnapshotByCommit { disks, name, description }),
                disks,
                stages: Stages::PerDisk(disks.len()),
                moves_data: true,
                ..D::new("replica-snapshot", LEVEL_10).superseding("a sync committed its leaf into the anchor")
            },
            Self::Definition { ref change, .. } => D::new(change.kind(), change.level()),
            Self::RevertVm { ref disks, .. } => D {
                disks,
                stages: Stages::PerDisk(disks.len()),
                ..D::new("vm-revert", LEVEL_9).superseding("the disk was reverted to a snapshot")
            },
            Self::SnapshotDisks { ref disks, ref name, ref description, vm } => D {
                live: Some(LiveForm::Snapshot {
                    disks,
                    vm: None,
                    name,
                    description,
                    freeze: true,
                    options: FreezeOptions::default(),
                }),
                disks,
                stages: Stages::PerDisk(disks.len()),
                ..D::new(if vm.is_some() { "vm-snapshot" } else { "snapshot-create" }, LEVEL_9)
                    .superseding("a snapshot was created")
            },
            Self::MoveDisk { disk, to } => D {
                live: Some(LiveForm::Move { disk, to }),
                moves_data: true,
                ..D::changing("disk-move", LEVEL_7, disk)
            },
            Self::RelocateDisk { disk, to } => D {
                live: Some(LiveForm::Move { disk, to }),
                moves_data: true,
                ..D::changing("disk-move", LEVEL_10, disk)
            },
            Self::DeleteDisk { disk } => D { ignores_sizes: true, ..D::of_disk("disk-delete", LEVEL_7, disk) },
            Self::RenameDisk { disk, .. } => D::of_disk("disk-rename", LEVEL_7, disk),
            Self::DescribeDisk { disk, .. } => D::of_disk("disk-describe", LEVEL_7, disk),
            Self::LabelDisk { disk, .. } => D::of_disk("disk-label", LEVEL_8, disk),
            Self::ResizeDisk { disk, size } => D {
                in_place: Some(InPlace::Leaf(disk)),
                live: Some(LiveForm::Growth { disk, size }),
                keeps_placement: true,
                ..D::changing("disk-resize", LEVEL_7, disk)
            },
            Self::CopyDisk { disk, snapshot, template, .. } => D {
                derives_volumes: true,
                ..D::reading(if template { "template-make" } else { "disk-copy" }, LEVEL_7, disk, snapshot)
            },
            Self::CloneLinked { disk, snapshot, .. } => D {
                stages: if snapshot.is_none() { Stages::FreezeThenClone } else { Stages::One },
                freezes_leaf: snapshot.is_none(),
                moves_data: false,
                ..D::reading("disk-clone", LEVEL_7, disk, snapshot)
                    .superseding("the disk's contents were frozen for a clone")
            },
            Self::ConvertDisk { disk, .. } => D {
                moves_data: true,
                ..D::changing("disk-convert", LEVEL_7, disk).superseding("the disk was converted")
            },
            Self::FlattenDisk { disk } => D {
                moves_data: true,
                ..D::changing("disk-flatten", LEVEL_7, disk).superseding("the disk was flattened")
            },
            Self::CreateSnapshot { ref disk, ref name, ref description } => D {
                live: Some(LiveForm::Snapshot {
                    disks: std::slice::from_ref(disk),
                    vm: None,
                    name,
                    description,
                    freeze: true,
                    options: FreezeOptions::default(),
                }),
                freezes_leaf: true,
                ..D::changing("snapshot-create", LEVEL_7, *disk).superseding("a snapshot was created")
            },
            Self::SnapshotVm { vm, ref name, ref description, freeze, freeze_options: options } => D {
                live: Some(LiveForm::Snapshot { disks: &[], vm: Some(vm), name, description, freeze, options }),
                ..D::new("vm-snapshot", if options.is_default() { LEVEL_8 } else { LEVEL_9 })
                    .superseding("a snapshot was created")
            },
            Self::DeleteSnapshot { disk, volume, in_place } => D {
                snapshot: Some(volume),
                in_place: in_place.then_some(InPlace::ChildOf(disk, volume)),
                live: Some(LiveForm::Merge { disk, volume, in_place }),
                stages: if in_place { Stages::MergeThenRelink } else { Stages::One },
                moves_data: true,
                ..D::changing("snapshot-delete", LEVEL_7, disk).superseding("a snapshot was deleted")
            },
            Self::RevertSnapshot { disk, volume, .. } => D {
                snapshot: Some(volume),
                ..D::changing("snapshot-revert", LEVEL_7, disk).superseding("the disk was reverted to a snapshot")
            },
            Self::SetVolumeLegality { disk, .. } => D::of_disk("volume-legality", LEVEL_7, disk),
            Self::AcceptVolume { disk, .. } => {
                D { moves_data: true, keeps_placement: true, ..D::of_disk("volume-accept", LEVEL_8, disk) }
            }
            Self::RepairProjection { disk } => D::of_disk("projection-repair", LEVEL_7, disk),
            Self::ResolveDisk { disk, .. } => D::of_disk("disk-resolve", LEVEL_9, disk),
            Self::Domain(ref change) => describe_domain_change(change),
            Self::Attachment(ref change) => match *change {
                AttachmentChange::Attach { disk, .. } => {
                    D { ignores_sizes: true, ..D::changing(change.kind(), LEVEL_7, disk) }
                }
                AttachmentChange::Detach { disk, .. } => {
                    D { ignores_sizes: true, ..D::of_disk(change.kind(), LEVEL_7, disk) }
                }
            },
            Self::Vm(ref change) => {
                let base = match *change {
                    VmChange::Plug { disk, cdrom, persistent, .. } => D {
                        needs_new_worker: cdrom,
                        ..D::changing(change.kind(), if cdrom || persistent { LEVEL_9 } else { LEVEL_8 }, disk)
                    },
                    VmChange::Resume { .. } => D { needs_new_worker: true, ..D::new(change.kind(), LEVEL_9) },
                    VmChange::Reboot { .. } => D::new(change.kind(), LEVEL_11),
                    VmChange::Unplug { persistent: true, .. } => D::new(change.kind(), LEVEL_9),
                    VmChange::Stop { .. } | VmChange::Unplug { .. } => D::new(change.kind(), LEVEL_8),
                };
                D { live: Some(LiveForm::Vm(change)), ignores_sizes: true, ..base }
            }
            Self::Worker(ref change) => D::new(change.kind(), LEVEL_7),
            Self::ChangeSetting { ref key, .. } if key.starts_with("thin_") => D::new("setting-change", LEVEL_9),
            Self::ChangeSetting { ref key, .. }
                if ["commit_size_min", "lun_check_interval"].contains(&key.as_str()) =>
            {
                D::new("setting-change", LEVEL_10)
            }
            Self::ChangeSetting { .. } => D::new("setting-change", LEVEL_8),
            Self::Garbage(ref order) => D::new(order.kind(), LEVEL_7),
            Self::Throttle(ref change) => D::new(change.kind(), LEVEL_8),
            Self::Noop { .. } => D::new("noop", LEVEL_7),
        }
    }
}

fn describe_domain_change(change: &DomainChange) -> Description<'_> {
    let base = Description::new(change.kind(), FEATURE_LEVEL_MIN);
    let in_place = Some(InPlace::DomainMarks);
    match *change {
        DomainChange::Maintenance { .. }
        | DomainChange::Activate { .. }
        | DomainChange::Delete { .. }
        | DomainChange::Forget { .. } => base,
        DomainChange::Rename { domain, .. } => Description { leased_domain: Some(domain), ..base },
        DomainChange::Detach { domain } => Description { in_place, leased_domain: Some(domain), ..base },
        DomainChange::Attach(ref attach) => {
            let sanlock = attach.contents.sanlock;
            let adoption = attach.adoption;
            let level = if attach.block.is_some() {
                LEVEL_9
            } else if sanlock.is_some() || adoption.is_some() {
                LEVEL_8
            } else {
                FEATURE_LEVEL_MIN
            };
            Description { level, in_place, sanlock, adoption, ..base }
        }
        DomainChange::EnableSanlock { sanlock, .. } => Description { level: LEVEL_8, sanlock: Some(sanlock), ..base },
        DomainChange::DisableSanlock { .. } => Description { level: LEVEL_8, ..base },
        DomainChange::SetFencing { .. } => Description { level: LEVEL_9, ..base },
        DomainChange::SetDisposal { .. } | DomainChange::Discard { .. } => Description { level: LEVEL_10, ..base },
        DomainChange::CreateBlock(_) => Description { level: LEVEL_9, in_place, ..base },
        DomainChange::Extend { domain, .. } => {
            Description { level: LEVEL_9, in_place, leased_domain: Some(domain), ..base }
        }
        DomainChange::Drain { .. } => Description { level: LEVEL_10, ..base },
        DomainChange::Accept(ref accept) => {
            Description { level: if accept.found.renaming.is_some() { LEVEL_11 } else { LEVEL_10 }, in_place, ..base }
        }
        DomainChange::Repair { domain, trusts_catalog: true } => {
            Description { level: LEVEL_11, in_place, leased_domain: Some(domain), ..base }
        }
        DomainChange::Repair { domain, trusts_catalog: false } | DomainChange::Reduce { domain, .. } => {
            Description { level: LEVEL_10, in_place, leased_domain: Some(domain), ..base }
        }
    }
}
