//! The procedures of libvirt's remote protocol that sdm calls, with their arguments. libvirt never changes them.

use super::xdr::Arguments;
use crate::hypervisor::Call;
use crate::hypervisor::StableVolume;
use crate::hypervisor::paths;
use crate::hypervisor::xml;
use uuid::Uuid;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Procedure {
    /// The only one of another program, in which it has the number 1.
    QemuCommand = 0,
    Open = 1,
    Create = 10,
    Destroy = 12,
    GetXml = 14,
    LookupByName = 23,
    Reboot = 27,
    Resume = 28,
    Shutdown = 33,
    Suspend = 34,
    GetBlockStats = 64,
    AuthList = 66,
    AuthPolkit = 70,
    GetVersion = 157,
    AttachDevice = 160,
    DetachDevice = 161,
    UpdateDevice = 174,
    CreateSnapshot = 185,
    GetBlockInfo = 194,
    GetState = 212,
    AbortBlockJob = 237,
    GetBlockJob = 238,
    SetBlockJobSpeed = 239,
    BlockResize = 251,
    GetDiskErrors = 263,
    BlockRebase = 266,
    ListDomains = 273,
    BlockCommit = 290,
    RegisterEvents = 316,
    Freeze = 335,
    Thaw = 336,
    GetGuestTime = 337,
    BlockCopy = 345,
    GetInterfaceAddresses = 353,
    SetBlockThreshold = 386,
}

pub(super) const REMOTE_PROGRAM: u32 = 0x2000_8086;
pub(super) const QEMU_PROGRAM: u32 = 0x2000_8087;

impl Procedure {
    /// Its program, and its number in that program.
    pub(super) fn address(self) -> (u32, u32) {
        if self == Self::QemuCommand { (QEMU_PROGRAM, 1) } else { (REMOTE_PROGRAM, self as u32) }
    }
}

/// The flags of the procedures. Without a `BYTES` flag, sizes are in KiB and rates in MiB/s.
pub(super) mod flag {
    pub const START_PAUSED: u32 = 1;
    pub const LIST_ACTIVE: u32 = 1;
    pub const LIST_PAUSED: u32 = 1 << 5;
    pub const DEVICE_LIVE: u32 = 1;
    pub const DEVICE_FORCE: u32 = 1 << 2;
    pub const RESIZE_BYTES: u32 = 1;
    pub const JOB_BYTES: u32 = 1;
    pub const ABORT_PIVOT: u32 = 1 << 1;
    pub const SNAPSHOT_NO_METADATA: u32 = 1 << 2;
    pub const SNAPSHOT_DISK_ONLY: u32 = 1 << 4;
    pub const SNAPSHOT_REUSE_FILES: u32 = 1 << 5;
    pub const SNAPSHOT_ATOMIC: u32 = 1 << 7;
    pub const COPY_SHALLOW: u32 = 1;
    pub const COPY_REUSE_FILES: u32 = 1 << 1;
    pub const COPY_TRANSIENT_JOB: u32 = 1 << 2;
    pub const REBASE_RELATIVE: u32 = 1 << 4;
    pub const REBASE_BYTES: u32 = 1 << 6;
    pub const COMMIT_ACTIVE: u32 = 1 << 2;
    pub const COMMIT_RELATIVE: u32 = 1 << 3;
    pub const COMMIT_BYTES: u32 = 1 << 4;
}

/// The type tag of a named parameter with an unsigned 64-bit value.
const PARAMETER_U64: u32 = 4;

/// Encodes a call. A snapshot leaves the VM's other `devices` as they are. `vm_xml` is needed for calls that name files.
pub(super) fn encode(vm: Uuid, call: &Call, devices: &[String], vm_xml: &str) -> (Procedure, Arguments) {
    let of = Arguments::of(vm);
    let path = |volume: &StableVolume| Some(paths::volume(volume));
    let fit = |text: String| xml::fit_labels(text, xml::relabels(vm_xml));
    let device_xml = |xml: String| Arguments::of(vm).string(&fit(xml)).u32(flag::DEVICE_LIVE);
    match call {
        Call::Suspend => (Procedure::Suspend, of),
        Call::Resume => (Procedure::Resume, of),
        // An agent that has frozen the file systems refuses this command.
        Call::ProbeAgent => (Procedure::GetGuestTime, of.u32(0)),
        // An empty list of mount points means all.
        Call::Freeze => (Procedure::Freeze, of.u32(0).u32(0)),
        Call::Thaw => (Procedure::Thaw, of.u32(0).u32(0)),
        Call::Shutdown => (Procedure::Shutdown, of),
        Call::Reboot => (Procedure::Reboot, of.u32(0)),
        Call::Destroy => (Procedure::Destroy, of),
        Call::Snapshot { leaves } => {
            let flags = flag::SNAPSHOT_NO_METADATA
                | flag::SNAPSHOT_DISK_ONLY
                | flag::SNAPSHOT_REUSE_FILES
                | flag::SNAPSHOT_ATOMIC;
            (Procedure::CreateSnapshot, of.string(&fit(xml::snapshot(devices, leaves))).u32(flags))
        }
        Call::Resize { device, bytes } => {
            (Procedure::BlockResize, of.string(device).u64(*bytes).u32(flag::RESIZE_BYTES))
        }
        Call::Copy { device, target, bytes_per_second } => {
            let of = of.string(device).string(&fit(xml::copy_target(target)));
            let of = of.u32(1).string("bandwidth").u32(PARAMETER_U64).u64(*bytes_per_second);
            let shallow = if target.len() > 1 { flag::COPY_SHALLOW } else { 0 };
            (Procedure::BlockCopy, of.u32(shallow | flag::COPY_REUSE_FILES | flag::COPY_TRANSIENT_JOB))
        }
        // Without the flags for relative names, QEMU would write a stable path into a volume's header.
        Call::Pull { device, base, bytes_per_second } => {
            let relative = if base.is_some() { flag::REBASE_RELATIVE } else { 0 };
            let of = of.string(device).optional_string(base.as_ref().and_then(path).as_deref());
            (Procedure::BlockRebase, of.u64(*bytes_per_second).u32(relative | flag::REBASE_BYTES))
        }
        Call::Commit { device, top, base, active, bytes_per_second } => {
            let kind = if *active { flag::COMMIT_ACTIVE } else { flag::COMMIT_RELATIVE };
            let of = of.string(device).optional_string(path(base).as_deref()).optional_string(path(top).as_deref());
            (Procedure::BlockCommit, of.u64(*bytes_per_second).u32(kind | flag::COMMIT_BYTES))
        }
        Call::SetJobSpeed { device, bytes_per_second } => {
            (Procedure::SetBlockJobSpeed, of.string(device).u64(*bytes_per_second).u32(flag::JOB_BYTES))
        }
        // libvirt replies when QEMU's event tells it that the job has ended, so neither call needs polling.
        Call::CancelJob { device } => (Procedure::AbortBlockJob, of.string(device).u32(0)),
        Call::Pivot { device } => (Procedure::AbortBlockJob, of.string(device).u32(flag::ABORT_PIVOT)),
        Call::AttachDisk(disk) => {
            let address = if disk.bus == "virtio" { xml::next_disk_address(vm_xml, &disk.device) } else { None };
            let end = format!("{}</disk>", address.unwrap_or_default());
            let has_serial = disk.chain.last().is_some_and(|leaf| !xml::has_serial_of(vm_xml, leaf.disk));
            (Procedure::AttachDevice, device_xml(xml::disk_element(disk, has_serial).replace("</disk>", &end)))
        }
        Call::ChangeMedium { device, chain } => {
            let element = xml::medium_element(vm_xml, device, chain).unwrap_or_else(|| xml::device_reference(device));
            (Procedure::UpdateDevice, of.string(&fit(element)).u32(flag::DEVICE_LIVE | flag::DEVICE_FORCE))
        }
        Call::DetachDisk { device } => (Procedure::DetachDevice, device_xml(xml::device_reference(device))),
        Call::AttachLease(volume) => (Procedure::AttachDevice, device_xml(xml::lease_element(volume))),
        Call::DetachLease(volume) => (Procedure::DetachDevice, device_xml(xml::lease_element(volume))),
    }
}
