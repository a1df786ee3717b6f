//! Runs: the VMs that use disks of the catalog. A run owns its attachments and has no lease, so a guest never stops
//! because members are unreachable.
//!
//! ```text
//!        begin               incoming migration
//! none ─────────▶ one side ─────────────────────▶ two sides
//!   ▲                │  ▲                             │
//!   └────────────────┘  └─────────────────────────────┘
//!       a side ends when its worker reports that, or when its host is fenced
//! ```

use crate::tables::attachments::Access;
use crate::tables::catalog::Format;
use crate::tables::definitions::DefinitionChange;
use crate::tables::shared_storage::leases::Host;
use sdm_proto::guests::ReserveReport;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
pub use sdm_proto::ovirt::Uuid;
use sdm_proto::text::quoted;
use sdm_proto::text::shell_word;
use sdm_proto::token::Token;
use sdm_proto::vm::Drive;
use sdm_proto::vm::Firmware;
use sdm_proto::vm::MachineLayout;
use sdm_proto::vm::QemuBuild;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The limit for a host's runs, and for their disks in total. All of them must fit into one message to the worker.
pub const HOST_RUN_DISKS_MAX: usize = 2000;

/// libvirt uses a VM's name as a file name, so a longer one cannot occur.
pub const VM_NAME_BYTES_MAX: usize = 255;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// libvirt's UUID of the VM.
    pub id: Uuid,
    /// Any text. Two hosts can run different VMs of the same name.
    pub name: String,
    /// When it began, on the cluster's clock.
    pub since_ms: u64,
    /// Each side has an attachment of each of these disks.
    pub disks: BTreeMap<DiskId, Access>,
    /// The VM's host, and after it the target of a migration. Never empty.
    pub sides: Vec<RunSide>,
    /// The device name of each disk. Set from level 9 on.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<DiskId, String>,
    /// The device names of the disks that the guest writes and that are not in the catalog. `None` until a worker has
    /// reported them, from level 11 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub foreign_devices: Option<Vec<String>>,
    /// A restored cluster has found it running, and its backup did not have it. From level 12 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_newer_than_backup: bool,
    /// The disks that libvirt has stopped showing without a transaction. From level 12 on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub missing_disks: BTreeSet<DiskId>,
}

/// One host's part in a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunSide {
    pub token: Token,
    pub worker: WorkerId,
    pub boot_id: String,
    /// The disks for whose leaf the VM has a lease device.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub leased: BTreeSet<DiskId>,
    /// The host's sanlock daemon has shown that QEMU holds those leases. libvirt ignores them without a lock manager.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leases_confirmed: bool,
    /// The host in the lockspaces of those leases, as it was when its worker was last lost.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub leases: BTreeMap<DomainId, Host>,
    /// Why the guest does not run, as its worker last reported. Set from level 9 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub halt: Option<Halt>,
    /// Its QEMU process, as its worker last reported. Set from level 11 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub qemu: Option<Box<QemuBuild>>,
}

/// Why a guest does not run, or cannot write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Halt {
    /// Paused by a request to libvirt.
    Suspended,
    /// Paused by a write that found no space.
    NoSpace,
    /// Paused by another I/O error.
    IoError,
    /// Paused for any other reason.
    Paused,
    /// Its file systems were frozen for a snapshot, and are not thawed yet.
    Frozen,
    /// Paused by an I/O error after each resume, although its host reaches the storage. From level 11 on.
    NeedsRestart,
}

impl Run {
    /// The VM's host. During a migration it is the source.
    #[must_use]
    pub fn worker(&self) -> WorkerId {
        self.sides.first().map(|side| side.worker).unwrap_or_default()
    }

    #[must_use]
    pub fn is_migrating(&self) -> bool {
        self.sides.len() > 1
    }

    #[must_use]
    pub fn side_at(&self, worker: WorkerId) -> Option<&RunSide> {
        self.sides.iter().find(|side| side.worker == worker)
    }

    /// The disks that the VM can write, by rising id.
    pub fn writable_disks(&self) -> impl Iterator<Item = DiskId> + '_ {
        self.disks.iter().filter(|(_, access)| **access == Access::Write).map(|(disk, _)| *disk)
    }

    /// Whether the side's QEMU holds a lease for each disk that it writes.
    #[must_use]
    pub fn is_covered_by_leases(&self, side: &RunSide) -> bool {
        let has_all = self.writable_disks().all(|disk| side.leased.contains(&disk));
        side.leases_confirmed && !side.leased.is_empty() && has_all
    }

    /// Whether the VM has a lease device for the disk's leaf.
    #[must_use]
    pub fn is_leased(&self, disk: DiskId) -> bool {
        self.sides.iter().any(|side| side.leased.contains(&disk))
    }
}

/// A disk that is unchanged since libvirt saved the memory of a VM that used it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SavedDisk {
    pub disk: DiskId,
    pub vm: Uuid,
    /// Every change of the chain replaces the placement.
    pub placement: PlacementId,
    /// The entry in which the run ended.
    pub index: u64,
    /// Where the VM was saved. Set from level 11 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<WorkerId>,
}

/// What a worker asks for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RunRequest {
    Begin(BeginRun),
    End(EndRun),
    /// QEMU holds the leases of the side with this token.
    ConfirmLeases(Token),
    /// The guest of the side with this token has halted, or runs again.
    ReportGuest {
        token: Token,
        halt: Option<Halt>,
    },
    ReportChain(ChainReport),
    ReportReserve(ReserveReport),
    /// libvirt does not show the disk of the attachment with this token.
    ReportMissingDisk {
        attachment: Token,
        unix_ms: u64,
    },
    /// The firmware state on the host of the side with this token.
    ReportFirmware {
        token: Token,
        firmware: Firmware,
        /// The parts that neither the cluster nor the host had at the start. Set from level 11 on.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        fresh_parts: Vec<String>,
        /// The host has a state that it cannot send. Set from level 11 on.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_withheld: bool,
    },
    /// The QEMU process of the side with this token.
    ReportQemu {
        token: Token,
        qemu: QemuBuild,
    },
    /// The [`Run::foreign_devices`] and the layout that the side with this token has.
    ReportDevices {
        token: Token,
        foreign_devices: Vec<String>,
        #[serde(default, skip_serializing_if = "MachineLayout::is_empty")]
        layout: MachineLayout,
    },
}

/// The chain that libvirt shows for a writable disk of a run. live.proto describes the fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChainReport {
    pub token: Token,
    pub disk: DiskId,
    pub expected: Vec<VolumeId>,
    pub volumes: Vec<VolumeId>,
    pub overlays: Vec<String>,
    pub at_end: bool,
}

/// A chain that another program gave a running VM. It outlives the run, and then blocks the disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ForeignChain {
    pub vm_name: String,
    pub worker: WorkerId,
    /// The disk's volumes that the VM used, root first. Empty if it left the disk for another file.
    pub volumes: Vec<VolumeId>,
    /// The paths of other files above them, lowest first. Workers never open them.
    pub overlays: Vec<String>,
    /// Whether the VM is known to have ended with this chain.
    pub at_end: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BeginRun {
    pub vm: Uuid,
    pub name: String,
    pub kind: BeginKind,
    pub disks: Vec<RunDisk>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<DiskId, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BeginKind {
    Start,
    /// The VM migrates to this host.
    Incoming,
    /// The VM resumes from saved memory.
    Restore,
    /// The VM already runs on this host.
    Found,
    /// A restore from the file that libvirt keeps on this host after a managed save. From level 11 on.
    ManagedRestore,
}

/// A disk as a VM's definition names it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunDisk {
    pub domain: DomainId,
    pub disk: DiskId,
    /// Root first. A definition may omit layers at the root's side.
    pub chain: Vec<(VolumeId, Format)>,
    pub access: Access,
    /// The definition has a lease device for the leaf.
    pub leased: bool,
}

/// libvirt has answered that the VM does not run on the worker's host.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct EndRun {
    /// The side's token.
    pub token: Token,
    /// No process holds QEMU's lock on a writable leaf. The last side ends only then.
    pub locks_free: bool,
    /// libvirt saved the VM's memory.
    pub saved: bool,
}

/// A change of a running VM.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum VmChange {
    /// Asks the guest to shut down, or with `force` ends QEMU.
    Stop { vm: Uuid, force: bool },
    /// Hot-plugs a disk. The worker chooses an empty `device` or `bus`.
    Plug {
        vm: Uuid,
        disk: DiskId,
        read_only: bool,
        device: String,
        bus: String,
        /// Inserts it into a CD-ROM drive instead.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        cdrom: bool,
        /// Also changes the definition, which needs `device` and `bus`.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        persistent: bool,
    },
    /// Hot-unplugs a disk.
    Unplug {
        vm: Uuid,
        disk: DiskId,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        persistent: bool,
    },
    /// Resumes a paused guest.
    Resume { vm: Uuid },
    /// Asks the guest to reboot.
    Reboot { vm: Uuid },
}

impl VmChange {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Stop { .. } => "vm-stop",
            Self::Plug { .. } => "vm-attach",
            Self::Unplug { .. } => "vm-detach",
            Self::Resume { .. } => "vm-resume",
            Self::Reboot { .. } => "vm-reboot",
        }
    }

    #[must_use]
    pub fn vm(&self) -> Uuid {
        match self {
            Self::Stop { vm, .. }
            | Self::Resume { vm }
            | Self::Reboot { vm }
            | Self::Plug { vm, .. }
            | Self::Unplug { vm, .. } => *vm,
        }
    }

    /// What a persistent change does to the definition when it commits.
    #[must_use]
    pub fn definition_change(&self) -> Option<DefinitionChange> {
        match self.clone() {
            Self::Plug { disk, read_only, device, bus, cdrom, persistent: true, .. } => {
                Some(DefinitionChange::Attach(Drive {
                    device,
                    disk: Some(disk),
                    read_only,
                    is_cdrom: cdrom,
                    added_on: (!cdrom).then_some(bus),
                }))
            }
            Self::Unplug { disk, persistent: true, .. } => Some(DefinitionChange::Detach(disk)),
            Self::Plug { .. } | Self::Unplug { .. } | Self::Stop { .. } | Self::Resume { .. } | Self::Reboot { .. } => {
                None
            }
        }
    }

    /// The disk that is plugged or unplugged.
    #[must_use]
    pub fn disk(&self) -> Option<DiskId> {
        match self {
            Self::Stop { .. } | Self::Resume { .. } | Self::Reboot { .. } => None,
            Self::Plug { disk, .. } | Self::Unplug { disk, .. } => Some(*disk),
        }
    }
}

/// Whether the name is safe in a shell and cannot be mistaken for an option.
pub(crate) fn is_plain(name: &str) -> bool {
    shell_word(name) == name && !name.starts_with('-')
}

/// A VM's name within a sentence. It is quoted unless it is a plain word.
#[must_use]
pub fn vm_label(name: &str) -> String {
    if is_plain(name) { name.to_owned() } else { quoted(name) }
}
