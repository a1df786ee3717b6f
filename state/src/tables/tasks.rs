//! Tasks: the transactions that run other transactions, one at a time (docs/adr/0044).

use crate::tables::catalog::Format;
use crate::tables::sessions::Under;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::AcceptDomain;
use crate::tables::txn::domain_spec::DomainChange;
use sdm_proto::block::LunExtents;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::Text;
use sdm_proto::values::labels::Labels;
use sdm_proto::vm::Firmware;
use sdm_proto::vm::SEED_SUFFIX;
use sdm_proto::vm::Seed;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A drain gives up after this many disks could not move, because the task's row has a refusal for each.
pub const FAILURES_MAX: usize = 1_000;
/// With their refusals, this many leftovers fit into one log entry.
pub const LEFTOVERS_MAX: usize = 200;
/// The names of this many clones leave room for a definition in the log entry.
pub const CLONES_MAX: usize = 1_000;
/// The refusals of a move after which no other disk of a drain could move either.
pub(crate) const FATAL_TO_DRAIN: [Reason; 6] = [
    Reason::DomainInMaintenance,
    Reason::DomainNotFound,
    Reason::DomainDraining,
    Reason::DomainUnreachable,
    Reason::NoWorker,
    Reason::TokenStale,
];

/// What a task is to achieve. It does not change while the task is open.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Goal {
    Build(Build),
    MoveVm {
        vm: Uuid,
        disks: Vec<DiskId>,
        to: DomainId,
        keep_sharing: bool,
    },
    /// `snapshots` has the id of the snapshot on each disk.
    DeleteVmSnapshot {
        vm: Uuid,
        name: Name,
        snapshots: Vec<(DiskId, VolumeId)>,
    },
    /// Powers the VM off first. The fields are those of `Spec::RevertVm`.
    RevertVm {
        vm: Uuid,
        disks: Vec<DiskId>,
        snapshots: Vec<VolumeId>,
        discard_newer: bool,
    },
    Drain(Drain),
    Accept(Box<AcceptDomain>),
    Repair(Repair),
}

/// What a worker rewrites from the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Repair {
    /// The disk's metadata.
    Disk(DiskId),
    /// The labels of a block domain, and the records of all of its disks.
    Domain(DomainId),
}

impl Repair {
    /// The transaction that requests the rewrites.
    #[must_use]
    pub fn step(self) -> Spec {
        match self {
            Self::Disk(disk) => Spec::RepairProjection { disk },
            Self::Domain(domain) => Spec::Domain(DomainChange::Repair { domain, trusts_catalog: true }),
        }
    }
}

impl Goal {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Build(build) => match build.origin {
                Origin::Clone { .. } => "vm-clone",
                Origin::Create => "vm-create",
                Origin::Import => "vm-import",
                Origin::Restore { .. } => "replica-restore",
            },
            Self::MoveVm { .. } => "vm-move",
            Self::DeleteVmSnapshot { .. } => "vm-delete-snapshot",
            Self::RevertVm { .. } => "vm-revert",
            Self::Drain(_) => "domain-drain",
            Self::Accept(_) => "domain-accept",
            Self::Repair(Repair::Disk(_)) => "projection-repair",
            Self::Repair(Repair::Domain(_)) => "domain-repair",
        }
    }

    #[must_use]
    pub fn build(&self) -> Option<&Build> {
        if let Self::Build(build) = self { Some(build) } else { None }
    }

    /// Whether a second task with this goal would only do what the first one leaves.
    #[must_use]
    pub fn is_repeatable(&self) -> bool {
        matches!(self, Self::MoveVm { .. } | Self::DeleteVmSnapshot { .. } | Self::Drain(_))
    }
}

/// Creates disks, and defines a VM on them. A clone does that in one round for each of its VMs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Build {
    pub origin: Origin,
    /// The names of the VMs. Empty if only disks are created.
    pub vms: Vec<String>,
    /// The model's definition for a clone or a creation, and otherwise the new one. It is dropped when the task ends.
    pub xml: Arc<str>,
    /// The MAC addresses of the model that the request has given, and that a copy therefore keeps.
    pub kept_macs: Vec<String>,
    pub firmware: Firmware,
    pub disks: Vec<NewDisk>,
    /// If it is set, one of the disks is the seed.
    pub seed: Option<Box<Seed>>,
    pub notes: Vec<Text>,
}

impl Build {
    #[must_use]
    pub fn rounds(&self) -> usize {
        self.vms.len().max(1)
    }

    /// The name of the round's VM, if that VM and its disks are made from a model.
    #[must_use]
    pub fn copy_named(&self, round: usize) -> Option<&str> {
        match self.origin {
            Origin::Clone { .. } | Origin::Create => self.vms.get(round).map(String::as_str),
            Origin::Import | Origin::Restore { .. } => None,
        }
    }

    #[must_use]
    pub fn is_seed(&self, disk: &NewDisk) -> bool {
        self.seed.is_some() && disk.name.ends_with(SEED_SUFFIX)
    }

    /// # Errors
    /// BAD_NAME, if the name of a clone is too long for those of its disks.
    pub fn disk_name(&self, round: usize, disk: &NewDisk) -> Result<Name, Refusal> {
        let prefix = self.copy_named(round).unwrap_or_default();
        format!("{prefix}{}", disk.name).parse::<Name>().map_err(|error| {
            Refusal::new(Class::Invalid, Reason::BadName, error.to_string()).hint("choose a shorter name")
        })
    }

    /// Whether a new disk gets the current content of this one.
    pub(crate) fn reads_leaf_of(&self, id: DiskId) -> bool {
        self.disks.iter().any(|new| match new.source {
            DiskSource::Link { disk, snapshot } | DiskSource::Copy { disk, snapshot, .. } => {
                disk == id && snapshot.is_none()
            }
            DiskSource::Empty { .. } | DiskSource::Seed | DiskSource::Upload(_) => false,
        })
    }

    #[must_use]
    pub fn replacement(&self) -> Option<&Replacement> {
        if let Origin::Restore { replacement, .. } = &self.origin { replacement.as_ref() } else { None }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Origin {
    Clone {
        /// The source's name, for display.
        source: String,
        /// The VM that must not run, because the current content of its disks is cloned.
        stopped: Option<Uuid>,
    },
    /// A clone of a definition that the member has written.
    Create,
    Import,
    Restore {
        replica: Name,
        point: Name,
        replacement: Option<Replacement>,
    },
}

/// The stopped VM that a restore gives the new disks and the definition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Replacement {
    pub vm: Uuid,
    /// The disks that are replaced, with the names that they get.
    pub old_disks: Vec<(DiskId, Name)>,
    /// The final name of each new disk.
    pub new_names: Vec<Name>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewDisk {
    /// In a clone, it follows the VM's name.
    pub name: String,
    /// In a clone: how the definition names the source.
    pub reference: String,
    pub domain: DomainId,
    pub source: DiskSource,
    /// The disk grows to this size once it has its data.
    pub size_min: u64,
    pub description: String,
    pub labels: Labels,
}

impl NewDisk {
    #[must_use]
    pub fn new(name: String, domain: DomainId, source: DiskSource) -> Self {
        Self {
            name,
            reference: String::new(),
            domain,
            source,
            size_min: 0,
            description: String::new(),
            labels: Labels::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DiskSource {
    Link {
        disk: DiskId,
        snapshot: Option<VolumeId>,
    },
    Copy {
        disk: DiskId,
        snapshot: Option<VolumeId>,
        format: Option<Format>,
        preallocated: bool,
    },
    Empty {
        size: u64,
    },
    /// A worker writes the VM's seed.
    Seed,
    Upload(Upload),
}

/// A disk whose data a client sends.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Upload {
    /// Estimates, as in `Spec::ImportDisk`.
    pub file_size: u64,
    pub allocated_bytes: u64,
    /// The disk is then converted to this format.
    pub format: Option<Format>,
    pub preallocated: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Drain {
    pub domain: DomainId,
    /// The domain itself if `lun` is set.
    pub to: DomainId,
    pub lun: Option<LunExtents>,
    /// Ends a drain whose disks keep returning.
    pub steps_max: u64,
    /// Whether sparse raw disks become qcow2 before they move.
    pub makes_thin: bool,
    /// The retention that an empty target gets, so that the moved disks keep their trash.
    pub retention_ms: Option<u64>,
    pub notes: Vec<Text>,
}

/// How far a task has come.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Task {
    /// Rises with each change, so that an action that was derived from an older row is ignored.
    pub sequence: u64,
    /// Each step inherits these two from the request.
    pub lock_wait_ms: u64,
    pub under: Option<Under>,
    pub step: Option<OpenStep>,
    pub wait: Option<Wait>,
    /// The committed steps, and the estimate for the others.
    pub done: Amount,
    pub remaining: Amount,
    /// The sum of the bytes in the steps' outcomes.
    pub copied_bytes: u64,
    /// The VMs that a build has defined.
    pub defined: usize,
    /// The disks that a build has created for its next VM. The task holds their locks, and deletes them if it fails.
    pub disks: Vec<DiskId>,
    /// The disks that a drain could not move.
    pub failures: BTreeMap<DiskId, Failure>,
    /// Whether the task has marked the LUN, and may still take that back.
    pub owns_mark: bool,
    pub left: Vec<Leftover>,
    /// What the steps have found.
    pub notes: Vec<Text>,
    /// The report of an acceptance, as members encode it. No decision reads it.
    pub report: Vec<u8>,
    /// The domain in which the last step lacked space. That step is repeated once, after its garbage is gone. From
    /// level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacks_space: Option<DomainId>,
}

impl Task {
    /// Whether the task has waited for this until its deadline.
    pub(crate) fn has_waited(&self, awaited: Awaited) -> bool {
        self.wait.as_ref().is_some_and(|wait| wait.awaited == awaited && wait.until_ms.is_none())
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Amount {
    pub steps: u64,
    pub bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct OpenStep {
    pub id: TxnId,
    /// Its part of `Task::remaining`.
    pub bytes: u64,
    /// The task commits with it.
    pub is_last: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Wait {
    pub awaited: Awaited,
    /// On the cluster's clock. `None` once that time has passed.
    pub until_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Awaited {
    /// The import of a build's next disk.
    Client,
    /// The return of a worker that the next step needs.
    Worker,
    /// The deletion of the domain's garbage, and the extents that hosts return.
    Garbage(DomainId),
    /// The rewrites that a repair has requested.
    Metadata,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    pub tries: u32,
    pub refusal: Refusal,
}

/// An object that is still in the drained domain, or on the LUN.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Leftover {
    pub kind: String,
    pub name: String,
    pub cause: Refusal,
}

/// What the leader has derived for a task that has no open step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Action {
    Begin(Box<NextStep>),
    Wait {
        awaited: Awaited,
        remaining: Option<Amount>,
    },
    /// The task commits unless something is left.
    End {
        left: Vec<Leftover>,
        report: Vec<u8>,
    },
    Fail(Refusal),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NextStep {
    pub spec: Spec,
    pub labels: Labels,
    /// The estimate for this step, and that for all steps from this one on.
    pub bytes: u64,
    pub remaining: Amount,
    pub is_last: bool,
    /// What a member has found on the storage. It refuses the step.
    pub refusal: Option<Refusal>,
}
