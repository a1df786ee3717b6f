//! A QEMU process: what it does by itself, and the effect of each call.

use super::Guest;
use super::Libvirtd;
use super::Step;
use super::device::Device;
use super::device::DeviceError;
use super::drive::Drive;
use super::drive::Work;
use super::node::Node;
use crate::sim::clients::overlay::GuestError;
use futures_util::FutureExt;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::DiskEvent;
use sdm_host_io::hypervisor::Pause;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::hypervisor::VmDisk;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::lease::HeldLease;
use std::sync::Arc;
use std::time::Duration;

/// How often the stable paths of all open files are checked.
const PATH_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The longest time that a guest takes to shut down or to release a disk.
const REACTION_MS: u64 = 1_000;

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("{0}")]
    Refused(&'static str),
    #[error(transparent)]
    Storage(#[from] GuestError),
}

/// Who makes a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    Worker,
    Operator,
}

pub struct Qemu {
    /// Distinguishes it from later processes of the same VM.
    pub pid: u64,
    /// Its disks count only while there is no guest.
    pub definition: Vm,
    /// Calls take it in turn.
    pub job_lock: Arc<tokio::sync::Mutex<()>>,
    /// `None` before the start is complete, and after a migration has handed the guest over.
    pub guest: Option<Guest>,
    pub drives: Vec<Drive>,
    pub state: VmState,
    /// Who suspended the guest last, and when.
    pub suspended_by: Caller,
    pub suspended_at: Duration,
    /// libvirt releases the leases whenever the guest pauses.
    pub leases: Vec<(StableVolume, Box<dyn HeldLease>)>,
    pub is_migrating: bool,
    /// Whether its host's id has expired since it released its leases. The fencing can follow the storage's return.
    pub has_outlived_host_id: bool,
    /// When its run ended while it was paused without its leases. It must never run again.
    pub fenced_at: Option<Duration>,
    exit_at: Option<Duration>,
    paths_checked: Duration,
}

fn soon(host: &Libvirtd) -> Option<Duration> {
    Some(host.shared.now() + Duration::from_millis(rand::random_range(0..REACTION_MS)))
}

fn lease_of(volume: &StableVolume) -> StableVolume {
    StableVolume { qcow2: false, block: false, ..*volume }
}

fn require(condition: bool, otherwise: &'static str) -> Result<(), CallError> {
    if condition { Ok(()) } else { Err(CallError::Refused(otherwise)) }
}

impl Qemu {
    pub fn new(definition: Vm) -> Self {
        Self {
            pid: rand::random(),
            definition,
            job_lock: Arc::default(),
            guest: None,
            drives: Vec::new(),
            state: VmState::Paused,
            suspended_by: Caller::Worker,
            suspended_at: Duration::ZERO,
            leases: Vec::new(),
            is_migrating: false,
            has_outlived_host_id: false,
            fenced_at: None,
            exit_at: None,
            paths_checked: Duration::ZERO,
        }
    }

    pub fn describe(&self) -> Vm {
        match self.guest {
            Some(_) => Vm { disks: self.drives.iter().map(Drive::describe).collect(), ..self.definition.clone() },
            None => self.definition.clone(),
        }
    }

    pub fn has_device_error(&self) -> bool {
        self.drives.iter().any(|drive| drive.error().is_some())
    }

    /// The open block devices, with their volumes.
    pub fn devices(&mut self) -> impl Iterator<Item = (StableVolume, &Device)> {
        self.drives.iter_mut().flat_map(Drive::nodes).filter_map(|node| Some((node.volume, node.device()?)))
    }

    pub fn take_threshold_events(&mut self) -> impl Iterator<Item = DiskEvent> {
        self.devices()
            .filter_map(|(volume, device)| Some(DiskEvent::Threshold { volume, offset: device.passed.take()? }))
    }

    /// A full file system counts for every drive that has a file.
    pub fn cause_of_pause(&self) -> Option<Pause> {
        let is_full = |drive: &&Drive| {
            if self.has_device_error() { drive.error().is_some() } else { !drive.chain[0].volume.block }
        };
        match self.state {
            VmState::Running | VmState::Paused => None,
            VmState::Suspended => Some(Pause::Suspended),
            VmState::IoError if self.drives.iter().any(|drive| drive.error() == Some(DeviceError::ErrorSegment)) => {
                Some(Pause::IoError)
            }
            VmState::IoError => {
                Some(Pause::NoSpace(self.drives.iter().filter(is_full).map(|drive| drive.device.clone()).collect()))
            }
        }
    }

    pub fn flush(&mut self) -> Result<(), GuestError> {
        self.drives.iter_mut().flat_map(Drive::nodes).try_for_each(Node::flush)
    }

    pub fn pause(&mut self, state: VmState) {
        self.state = state;
        self.leases.clear();
    }

    /// Whether sanlock kills the process.
    pub fn has_lost_a_lease(&mut self) -> bool {
        self.leases.iter_mut().any(|(_, lease)| lease.lost().now_or_never().is_some())
    }

    /// Whether sanlock would spare the guest when it fences the host.
    pub fn has_released_leases(&self) -> bool {
        self.guest.is_some() && !self.is_migrating && self.leases.is_empty() && !self.definition.leases.is_empty()
    }

    /// Whether the guest has shut down, and QEMU has flushed its disks.
    pub fn has_shut_down(&mut self, now: Duration) -> bool {
        self.state == VmState::Running && self.exit_at.is_some_and(|at| at <= now) && self.flush().is_ok()
    }

    /// Advances the guest and the block jobs. A full storage pauses the guest, as with `error_policy='stop'`.
    pub fn run(&mut self, host: &Libvirtd) -> Result<Option<Step>, GuestError> {
        let (now, mut step) = (host.shared.now(), None);
        for drive in &mut self.drives {
            step = drive.advance_job(host)?.or(step);
        }
        if now >= self.paths_checked + PATH_CHECK_INTERVAL {
            self.paths_checked = now;
            self.drives.iter_mut().flat_map(Drive::nodes).try_for_each(|node| node.check_data_at_path(host))?;
        }
        let Some(guest) = self.guest.as_mut().filter(|_| self.state == VmState::Running) else { return Ok(step) };
        for device in self.drives.iter_mut().filter_map(|drive| drive.leaf().device()) {
            device.error.set(None);
        }
        match guest.run(host, &mut self.drives) {
            Err(GuestError::NoRoom) => {
                host.shared.coverage().count(match self.drives.iter().find_map(Drive::error) {
                    None => "guest-paused-by-full-storage",
                    Some(DeviceError::NoSpace) => "guest-paused-at-device-end",
                    Some(DeviceError::ErrorSegment) => "guest-paused-by-error-segment",
                });
                self.pause(VmState::IoError);
            }
            outcome => outcome?,
        }
        self.drives.retain_mut(|drive| drive.unplug_at.is_none_or(|at| now < at) || drive.leaf().flush().is_err());
        Ok(step)
    }

    pub fn drive(&mut self, device: &str) -> Result<&mut Drive, CallError> {
        self.drives.iter_mut().find(|drive| drive.device == device).ok_or(CallError::Refused("no such disk"))
    }

    fn drive_without_job(&mut self, device: &str) -> Result<&mut Drive, CallError> {
        let drive = self.drive(device)?;
        require(drive.job.is_none(), "the disk has an active block job")?;
        Ok(drive)
    }

    fn agent(&mut self) -> Result<&mut Guest, CallError> {
        require(self.definition.has_agent, "the guest agent is not configured")?;
        let guest = self.guest.as_mut().filter(|_| self.state == VmState::Running);
        guest.ok_or(CallError::Refused("the guest is not running"))
    }

    /// The volumes whose leases libvirt must acquire before this call takes effect.
    pub fn leases_for(&self, call: &Call) -> Vec<StableVolume> {
        match call {
            Call::Resume if self.state != VmState::Running => self.definition.leases.clone(),
            Call::AttachLease(volume) if !self.definition.leases.contains(&lease_of(volume)) => vec![lease_of(volume)],
            _ => Vec::new(),
        }
    }

    /// Performs any call but `Destroy`. After `GuestError::NoRoom` it can be repeated.
    pub fn perform(&mut self, host: &Libvirtd, caller: Caller, call: &Call) -> Result<Option<Step>, CallError> {
        let mut step = None;
        match call {
            Call::Suspend => {
                if self.state == VmState::Running {
                    self.flush()?;
                    self.pause(VmState::Suspended);
                    step = Some(Step::Suspended);
                }
                // A worker cannot tell that the operator suspended the guest just before its own call.
                if step.is_some() || caller == Caller::Worker {
                    (self.suspended_by, self.suspended_at) = (caller, host.shared.now());
                }
            }
            Call::Resume => {
                require(self.state != VmState::Running, "the guest is already running")?;
                self.state = VmState::Running;
            }
            Call::ProbeAgent => require(!self.agent()?.is_frozen, "the file systems are frozen")?,
            Call::Freeze => {
                require(!self.agent()?.is_frozen, "the file systems are frozen already")?;
                if let Some(guest) = &mut self.guest {
                    guest.flush(host, &mut self.drives)?;
                    guest.is_frozen = true;
                }
                step = Some(Step::Frozen);
            }
            Call::Thaw => self.agent()?.is_frozen = false,
            // QEMU and its disks stay as they are.
            Call::Reboot => require(self.state == VmState::Running, "the guest is not running")?,
            Call::Shutdown | Call::Destroy => self.exit_at = self.exit_at.or_else(|| soon(host)),
            Call::Snapshot { leaves } => {
                let mut opened = Vec::new();
                for (device, volume) in leaves {
                    let drive = self.drive_without_job(device)?;
                    require(drive.position(*volume).is_none(), "the file is already in the chain")?;
                    drive.leaf().flush()?;
                    opened.push((device, Node::open(host, *volume, true)?));
                }
                for (device, node) in opened {
                    let drive = self.drive(device)?;
                    drive.leaf().set_writable(host, false)?;
                    drive.chain.push(node);
                }
                if self.state == VmState::Suspended && self.suspended_by == Caller::Worker {
                    host.shared.coverage().count("anchors-renewed");
                }
                step = Some(Step::Snapshot);
            }
            Call::Resize { device, bytes } => {
                self.drive_without_job(device)?.leaf().resize(*bytes)?;
                step = Some(Step::Resized);
            }
            Call::Copy { device, bytes_per_second, .. }
            | Call::Pull { device, bytes_per_second, .. }
            | Call::Commit { device, bytes_per_second, .. } => {
                let drive = self.drive_without_job(device)?;
                let work = work_of(host, drive, call)?;
                match drive.start_job(host, work, *bytes_per_second) {
                    Err(GuestError::NoRoom) => return Err(CallError::Refused("no space left on the device")),
                    outcome => outcome?,
                }
                step = Some(Step::JobStarted);
            }
            Call::SetJobSpeed { device, bytes_per_second } => {
                let job = self.drive(device)?.job.as_mut().ok_or(CallError::Refused("no active block job"))?;
                job.set_speed(*bytes_per_second);
            }
            Call::CancelJob { device } => {
                let drive = self.drive(device)?;
                require(drive.job.is_some(), "no active block job")?;
                drive.cancel_job(host)?;
                host.shared.coverage().count("block-job-cancelled");
            }
            Call::Pivot { device } => {
                let drive = self.drive(device)?;
                require(drive.is_ready(), "the block job is not ready for a pivot")?;
                drive.pivot(host)?;
                step = Some(Step::Pivoted);
            }
            Call::AttachDisk(disk) => {
                require(self.drive(&disk.device).is_err(), "the device exists already")?;
                self.drives.push(Drive::open(host, disk)?);
                step = Some(Step::Plugged);
            }
            Call::ChangeMedium { device, chain } => {
                self.drives.retain(|drive| drive.device != *device);
                if !chain.is_empty() {
                    let disk = VmDisk {
                        device: device.clone(),
                        bus: "sata".to_owned(),
                        read_only: true,
                        discards: false,
                        chain: chain.clone(),
                        has_foreign_layer: false,
                        overlays: Vec::new(),
                        mirror: None,
                    };
                    self.drives.push(Drive::open(host, &disk)?);
                }
                self.definition.cdroms.insert(device.clone(), !chain.is_empty());
                step = Some(Step::Plugged);
            }
            Call::DetachDisk { device } => {
                let drive = self.drive_without_job(device)?;
                drive.unplug_at = drive.unplug_at.or_else(|| soon(host));
                step = Some(Step::Plugged);
            }
            Call::AttachLease(volume) => {
                require(!self.definition.leases.contains(&lease_of(volume)), "the lease exists already")?;
                self.definition.leases.push(lease_of(volume));
            }
            Call::DetachLease(volume) => {
                let volume = &lease_of(volume);
                require(self.leases.iter().any(|(held, _)| held == volume), "QEMU does not hold the lease")?;
                self.definition.leases.retain(|known| known != volume);
                self.leases.retain(|(known, _)| known != volume);
            }
        }
        Ok(step)
    }
}

/// The block job that a call asks for.
fn work_of(host: &Libvirtd, drive: &Drive, call: &Call) -> Result<Work, CallError> {
    let position = |volume| drive.position(volume).ok_or(CallError::Refused("the volume is not in the chain"));
    let leaf = drive.chain.len() - 1;
    match call {
        Call::Pull { base, .. } => {
            let from = base.map(position).transpose()?.map_or(0, |base| base + 1);
            require(from <= leaf, "the base is the leaf")?;
            Ok(Work::Pull { from })
        }
        Call::Commit { top, base, active, .. } => {
            let (top, base) = (position(*top)?, position(*base)?);
            require(base < top, "the base is not beneath the top")?;
            require(*active == (top == leaf), "the active flag does not match the top")?;
            Ok(Work::Commit { base, top })
        }
        Call::Copy { target, .. } => {
            let (target, backing) = target.split_last().ok_or(CallError::Refused("the copy has no target"))?;
            Ok(Work::Copy { target: Node::open(host, *target, true)?, backing: backing.to_vec() })
        }
        _ => Err(CallError::Refused("the call starts no block job")),
    }
}
