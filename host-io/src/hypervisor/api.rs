//! The interface to a host's libvirt. It reports what libvirt says; the callers draw the conclusions.

use futures_util::future::BoxFuture;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;
use std::net::IpAddr;
use uuid::Uuid;

pub use sdm_proto::vm::Mirror;
pub use sdm_proto::vm::QemuBuild;
pub use sdm_proto::vm::StableVolume;
pub use sdm_proto::vm::Vm;
pub use sdm_proto::vm::VmDisk;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmState {
    Running,
    /// Paused by a `suspend`, ours or somebody else's.
    Suspended,
    /// Paused by an I/O error. QEMU repeats the failed requests when the guest resumes.
    IoError,
    /// Paused for any other reason, such as a start or a migration.
    Paused,
}

/// Why a guest is paused until somebody resumes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pause {
    Suspended,
    /// These devices have found no space, and no device has another error.
    NoSpace(Vec<String>),
    IoError,
    /// For example by a watchdog, or after a crash of the guest.
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    Pull,
    Copy,
    Commit,
    ActiveCommit,
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockJob {
    pub kind: JobKind,
    pub done_bytes: u64,
    pub total_bytes: u64,
    /// 0 means no limit.
    pub bytes_per_second: u64,
}

impl BlockJob {
    /// Whether a copy or an active commit has read all of the leaf's tables. Until then, libvirt shows 0 of 1 bytes. It
    /// shows 1 of 1 if the leaf is empty.
    pub fn has_scanned(&self) -> bool {
        self.total_bytes > 1 || (self.total_bytes == 1 && self.done_bytes == 1)
    }
}

/// A call that changes a running VM. It may take effect after its caller has died or timed out. Chains are root first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// Pauses the guest and flushes its disks. It does neither for a guest that is paused already.
    Suspend,
    Resume,
    /// Changes nothing. It is refused if the guest agent does not answer, or has frozen the file systems.
    ProbeAgent,
    Freeze,
    Thaw,
    Shutdown,
    /// Only asks the guest.
    Reboot,
    Destroy,
    /// Makes each existing file the new leaf of its device, atomically.
    Snapshot {
        leaves: Vec<(String, StableVolume)>,
    },
    /// Also shrinks, without a warning.
    Resize {
        device: String,
        bytes: u64,
    },
    /// Mirrors the leaf into the last of the existing files in `target`.
    Copy {
        device: String,
        target: Vec<StableVolume>,
        bytes_per_second: u64,
    },
    /// Pulls everything above `base` into the leaf.
    Pull {
        device: String,
        base: Option<StableVolume>,
        bytes_per_second: u64,
    },
    /// Commits `top` into `base`. If `top` is the leaf, the job becomes ready and waits for `Pivot`.
    Commit {
        device: String,
        top: StableVolume,
        base: StableVolume,
        active: bool,
        bytes_per_second: u64,
    },
    SetJobSpeed {
        device: String,
        bytes_per_second: u64,
    },
    /// Returns when the job has ended.
    CancelJob {
        device: String,
    },
    /// Returns when the job has ended.
    Pivot {
        device: String,
    },
    AttachDisk(VmDisk),
    /// Only asks the guest, which may release the device later or never.
    DetachDisk {
        device: String,
    },
    /// Inserts a chain into a CD-ROM drive, or with an empty chain ejects the medium, even from a locked tray.
    ChangeMedium {
        device: String,
        chain: Vec<StableVolume>,
    },
    AttachLease(StableVolume),
    DetachLease(StableVolume),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HypervisorError {
    /// libvirt is missing, dead, hung or busy, or refuses this process. A call may still take effect.
    #[error("{message}")]
    Unavailable { message: String, hint: String },
    #[error("libvirt {found} is too old; sdm needs {needed} or later")]
    TooOld { found: String, needed: String },
    /// libvirt answered that the VM does not exist or does not run.
    #[error("the VM does not run")]
    NotRunning,
    /// libvirt answered with another error.
    #[error("{message}")]
    Refused { message: String },
}

impl HypervisorError {
    pub fn reason(&self) -> Reason {
        match self {
            Self::Unavailable { .. } => Reason::LibvirtUnavailable,
            Self::TooOld { .. } => Reason::LibvirtTooOld,
            Self::NotRunning => Reason::VmNotRunning,
            Self::Refused { .. } => Reason::LibvirtRefused,
        }
    }

    /// May be empty.
    pub fn hint(&self) -> &str {
        match self {
            Self::Unavailable { hint, .. } => hint,
            Self::TooOld { .. } => "upgrade libvirt on this host, and restart its daemon",
            Self::Refused { message }
                if message.contains(super::paths::ROOT) && message.contains("Permission denied")
                    || message.contains("Operation not permitted") && message.contains("pivot") =>
            {
                "QEMU's user must be able to enter the domain's path, and must be in the group of its files, which `sdm \
                 domain show DOMAIN` shows; AppArmor or SELinux can also deny access, so run `sdm host check` on the \
                 VM's host"
            }
            Self::Refused { message } if message.contains("PCI slots") => {
                "each virtio disk of a q35 machine needs a port; add <controller type='pci' model='pcie-root-port'/> \
                 elements to the definition, and start the VM again"
            }
            Self::Refused { message } if message.contains("network '") || message.contains("Network not found") => {
                "`virsh net-list --all` lists this host's networks; start one with `virsh net-start NAME` and `virsh \
                 net-autostart NAME`, or choose another: sdm vm set VM --network NAME"
            }
            Self::Refused { message }
                if message.contains("support machine type") || message.contains("supported machine type") =>
            {
                "the VM keeps the machine type with which it last ran; upgrade this host's QEMU, or name another \
                 version with `sdm vm edit VM`"
            }
            Self::Refused { message } if message.contains(" with uuid ") => {
                "libvirt on this host has another VM with this name or UUID; `virsh list --all --uuid --name` lists its \
                 VMs; rename or undefine that one, or start this VM on another host"
            }
            Self::NotRunning | Self::Refused { .. } => "",
        }
    }
}

impl From<HypervisorError> for Refusal {
    fn from(error: HypervisorError) -> Self {
        let class = match error {
            HypervisorError::Unavailable { .. } => Class::Unavailable,
            HypervisorError::NotRunning => Class::NotFound,
            HypervisorError::TooOld { .. } | HypervisorError::Refused { .. } => Class::Precondition,
        };
        Self::new(class, error.reason(), error.to_string()).hint(error.hint())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskEvent {
    /// QEMU has written a volume up to this offset, which is beyond its threshold.
    Threshold {
        volume: StableVolume,
        offset: u64,
    },
    IoError {
        vm: Uuid,
    },
}

pub type Answer<'a, T> = BoxFuture<'a, Result<T, HypervisorError>>;

/// One host's libvirt. It and its VMs outlive the worker. No call blocks its thread, and each has a time limit.
pub trait Hypervisor: Send + Sync + std::fmt::Debug + 'static {
    /// The VMs that have a QEMU process or are starting one.
    fn active_vms(&self) -> Answer<'_, Vec<Uuid>>;

    fn paused_vms(&self) -> Answer<'_, Vec<Uuid>>;

    /// `None` if the guest runs, or if libvirt ends the pause by itself, as after a start or a migration.
    fn pause(&self, vm: Uuid) -> Answer<'_, Option<Pause>>;

    /// libvirt's version, if it is known to be too old to tell the hook of a save. It makes no call.
    fn version_without_saves(&self) -> Option<String> {
        None
    }

    /// May be out of date while a call is in progress; `block_job` waits for such a call.
    fn describe(&self, vm: Uuid) -> Answer<'_, Vm>;

    fn state(&self, vm: Uuid) -> Answer<'_, VmState>;

    /// Waits for earlier calls on the VM, so it serves as a barrier. `None` follows success and failure alike.
    fn block_job(&self, vm: Uuid, device: String) -> Answer<'_, Option<BlockJob>>;

    /// The build of the VM's own process, which an upgrade of the package does not change.
    fn qemu(&self, vm: Uuid) -> Answer<'_, QemuBuild>;

    /// The guest's addresses, IPv4 first. `None` if the VM has no network interface.
    fn addresses(&self, vm: Uuid) -> Answer<'_, Option<Vec<IpAddr>>>;

    /// The writes that the device has completed for the guest.
    fn write_count(&self, vm: Uuid, device: String) -> Answer<'_, u64>;

    /// The size that the guest sees.
    fn capacity(&self, vm: Uuid, device: String) -> Answer<'_, u64>;

    fn call(&self, vm: Uuid, call: Call) -> Answer<'_, ()>;

    /// Sets the threshold of each volume, named by its domain and id. It fires once, at the next write beyond it. Returns
    /// whether the VM has all of the volumes. It waits for the end of a migration.
    fn set_thresholds(&self, vm: Uuid, thresholds: Vec<(Uuid, Uuid, u64)>) -> Answer<'_, bool>;

    /// The end of the highest write to the device's leaf, even if that write has failed.
    fn highest_write(&self, vm: Uuid, device: String) -> Answer<'_, u64>;

    /// Sends the events of all VMs, until the connection fails.
    fn watch_disks(&self, events: tokio::sync::mpsc::Sender<DiskEvent>) -> Answer<'_, ()>;
}
