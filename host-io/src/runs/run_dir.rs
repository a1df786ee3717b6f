//! The interface to `/run/sdm`. Its contents outlive the worker, but not a reboot. It is in memory, so no call blocks.

use super::HookRequest;
use super::apparmor::VolumeAccess;
use crate::mapper::Device;
use crate::mapper::Request;

use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use tokio::sync::mpsc;
use uuid::Uuid;

/// The link `/run/sdm/<domain>/<disk>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkName {
    pub domain: Uuid,
    pub disk: Uuid,
}

/// The directory `<path>/<domain>/images/<placement>`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkTarget {
    pub path: PathBuf,
    pub placement: Uuid,
    /// If it is not empty, the target is instead a directory with links to these volumes, each in its placement.
    pub volume_placements: BTreeMap<Uuid, Uuid>,
}

impl LinkTarget {
    /// The placement in which the stable path finds the volume.
    pub fn placement_of(&self, volume: Uuid) -> Uuid {
        self.volume_placements.get(&volume).copied().unwrap_or(self.placement)
    }
}

/// A VM has at most one note of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoteKind {
    /// The worker has suspended the guest.
    Pause,
    /// The disks with which the VM has ended while it had a `Pause`.
    LastChains,
    /// The worker has frozen the guest's file systems.
    Freeze,
    /// What the hook has learned about the VM's next start or last end.
    Hook,
    /// The worker must not resume the paused guest, because its writes could be lost.
    Hold,
    /// What the host maps in a block domain, with its unreported extensions. It has the domain's id instead of a VM's.
    Volumes,
    /// The firmware state that the cluster had when the run began, for the hook.
    StoredFirmware,
    /// The firmware state that the hook last read, for the cluster.
    CurrentFirmware,
    /// The parts of the firmware state that neither the cluster nor this host had when the VM started.
    FreshFirmware,
    /// It exists while the firmware files on this host are those of a guest, and it is locked while they are read.
    FirmwareWatch,
    /// The token in the definition of the VM's announced migration to this host.
    Migration,
    /// This host has not released the VM's disks.
    Unreleased,
    /// The disk's block job has missed no write of the guest. It has the disk's id instead of a VM's.
    Scan,
    /// A sync has switched the VM's leaves without a gap, so they can be compared with their anchors.
    Switched,
}

/// Holds a VM's lock until it is dropped or its process dies.
pub type VmLock = Box<dyn Send + Sync>;

/// The part that the supervisor and its I/O processes share.
pub trait RunDir: Send + Sync + std::fmt::Debug + 'static {
    fn link(&self, name: LinkName) -> io::Result<Option<LinkTarget>>;

    /// The VMs that have a note of this kind, in the order of their ids.
    fn noted_vms(&self, kind: NoteKind) -> io::Result<Vec<Uuid>>;

    fn note(&self, kind: NoteKind, vm: Uuid) -> io::Result<Option<Vec<u8>>>;

    /// Creates or replaces a note atomically.
    fn write_note(&self, kind: NoteKind, vm: Uuid, content: &[u8]) -> io::Result<()>;

    /// Succeeds if there is no such note.
    fn remove_note(&self, kind: NoteKind, vm: Uuid) -> io::Result<()>;

    /// Returns `None` while another order or process holds the VM's lock.
    fn try_lock(&self, vm: Uuid) -> io::Result<Option<VmLock>>;

    /// Replaces the VM's AppArmor rules for one disk. It resolves the domains' paths, so only an I/O process may call it.
    fn allow_volumes(&self, vm: Uuid, disk: Uuid, volumes: &[VolumeAccess]) -> io::Result<()>;

    /// Keeps libvirt's own AppArmor rules from denying the next commit its writes. Only an I/O process may call it.
    fn remove_denials(&self, vm: Uuid, volumes: &[VolumeAccess]) -> io::Result<()>;

    /// Asks the host's mapper. It can block, so only an I/O process may call it.
    fn mapper(&self, request: &Request) -> io::Result<Vec<Device>>;

    /// Makes the caller the host's only worker for VMs, until it drops the result. Needs a runtime.
    fn claim(&self) -> Result<Claim, Refusal>;
}

/// What only the supervisor gets. An I/O process therefore cannot move a link, however late it is.
pub struct Claim {
    pub links: Box<dyn Links>,
    pub hook_requests: mpsc::Receiver<HookRequest>,
}

pub trait Links: Send + Sync {
    /// The target is `None` if the link does not lead to a placement.
    fn list(&self) -> io::Result<BTreeMap<LinkName, Option<LinkTarget>>>;

    /// Creates or replaces a link atomically.
    fn set(&self, name: LinkName, target: &LinkTarget) -> io::Result<()>;

    /// Makes the stable path a directory with exactly these symbolic links, for a disk in a block domain.
    fn set_volumes(&self, name: LinkName, entries: &BTreeMap<String, PathBuf>) -> io::Result<()>;

    fn remove(&self, name: LinkName) -> io::Result<()>;
}
