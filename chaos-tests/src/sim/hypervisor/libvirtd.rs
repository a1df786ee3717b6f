//! One host's libvirtd, as the worker sees it. The calls on a VM take effect in turn, sometimes seconds later, and also
//! if their caller has died or timed out.

use super::Host;
use super::Step;
use super::qemu::CallError;
use super::qemu::Caller;
use super::qemu::Qemu;
use crate::history::Guarantee;
use crate::sim::clients::image;
use crate::sim::clients::operator::DOMAINS;
use crate::sim::clients::overlay::GuestError;
use crate::sim::clients::vms::RESUMED_VM;
use crate::sim::shared::Shared;
use futures_util::FutureExt;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::hypervisor::Answer;
use sdm_host_io::hypervisor::BlockJob;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::DiskEvent;
use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::Pause;
use sdm_host_io::hypervisor::QemuBuild;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::lease::HeldLease;
use sdm_host_io::lease::Lease;
use sdm_host_io::lease::Lockspace;
use sdm_host_io::lease::Resource;
use sdm_host_io::mapper::Table;
use sdm_host_io::runs::LinkName;
use sdm_host_io::runs::LinkTarget;
use sdm_host_io::runs::NoteKind;
use sdm_host_io::runs::RunDir;
use sdm_proto::guests::LEASE_SUFFIX;
use sdm_proto::vm::QemuRelease;
use sdm_proto::wire::v1;
use sdm_test_worker::HostConditions;
use sdm_test_worker::SimulatedFile;
use sdm_test_worker::SimulatedRunDir;
use serde_json::json;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::sync::watch;
use tokio::time::sleep;
use uuid::Uuid;

/// How long a caller waits for an answer.
const TIME_LIMIT: Duration = Duration::from_secs(3);

/// During faults, one call in this many is slow. Some of those exceed the time limit.
const SLOW_ONE_OF: u32 = 16;
const SLOW_MS: std::ops::Range<u64> = 200..4_500;

/// The time that a reply takes. The nemesis can strike before the caller has seen it.
const REPLY_TIME: Duration = Duration::from_millis(8);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub struct Libvirtd {
    pub(super) shared: Arc<Shared>,
    pub name: String,
}

impl std::fmt::Debug for Libvirtd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Libvirtd").field(&self.name).finish()
    }
}

fn unavailable(why: &str) -> HypervisorError {
    HypervisorError::Unavailable { message: format!("libvirtd {why}"), hint: "check libvirtd".to_owned() }
}

fn refused(why: impl ToString) -> HypervisorError {
    HypervisorError::Refused { message: why.to_string() }
}

async fn in_time<T>(answer: impl Future<Output = Result<T, HypervisorError>>) -> Result<T, HypervisorError> {
    tokio::time::timeout(TIME_LIMIT, answer).await.unwrap_or_else(|_| Err(unavailable("does not answer")))
}

impl Libvirtd {
    /// `name` must be a worker's.
    pub fn of(shared: &Arc<Shared>, name: &str) -> Self {
        Self { shared: shared.clone(), name: name.to_owned() }
    }

    pub fn all(shared: &Arc<Shared>) -> Vec<Self> {
        shared.hypervisors.hosts.keys().map(|name| Self::of(shared, name)).collect()
    }

    pub(super) fn host(&self) -> MutexGuard<'_, Host> {
        self.shared.hypervisors.hosts[&self.name].0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this host's mirrors miss the writes that a guest makes during their scan.
    pub(super) fn has_faulty_qemu(&self) -> bool {
        self.shared.hypervisors.faulty_hosts.contains(&self.name)
    }

    pub fn run_dir(&self) -> &SimulatedRunDir {
        &self.shared.hypervisors.hosts[&self.name].1
    }

    pub(super) fn say(&self, what: &str, vm: &str, value: serde_json::Value) {
        self.shared.history.event("info", &format!("libvirt-{}", self.name), what, vm, value);
    }

    fn link_of(&self, volume: StableVolume) -> Result<LinkTarget, String> {
        let link = self.run_dir().link(LinkName { domain: volume.domain, disk: volume.disk });
        link.ok().flatten().ok_or_else(|| format!("disk {} has no link in domain {}", volume.disk, volume.domain))
    }

    /// Opens a file through the host's link.
    pub(super) fn open_file(&self, volume: StableVolume) -> Result<SimulatedFile, String> {
        let link = self.link_of(volume)?;
        let (path, placement) = (&link.path, link.placement_of(volume.volume));
        let path = format!("{}/{}/images/{placement}/{}", path.display(), volume.domain, volume.volume);
        let named = v1::Volume { path, ..Default::default() };
        let opened = image::open(&self.shared.storage.files, &named, OpenHow::CHANGE_VOLUME).now_or_never();
        opened.unwrap_or_else(|| Err("the simulated storage blocked".to_owned()))
    }

    /// Opens the device of a volume or of its lease through the host's link, and returns its name and table.
    pub(super) fn open_device(
        &self,
        volume: StableVolume,
        suffix: &str,
    ) -> Result<(String, watch::Receiver<Table>), String> {
        let (link, entry) =
            (LinkName { domain: volume.domain, disk: volume.disk }, format!("{}{suffix}", volume.volume));
        let name = self.run_dir().device_of(link, &entry).ok_or_else(|| format!("{entry} has no link"))?;
        let table = self.run_dir().devices().open(&name).ok_or_else(|| format!("device {name} does not exist"))?;
        Ok((name, table))
    }

    /// The device that the volume's link names, whether or not it exists.
    pub(super) fn linked_device(&self, volume: StableVolume) -> Option<String> {
        self.run_dir().device_of(LinkName { domain: volume.domain, disk: volume.disk }, &volume.volume.to_string())
    }

    /// The domain's path or LUN, the placement, and the offset on the LUN of a volume's lease.
    fn lease_place(&self, volume: StableVolume) -> Result<(PathBuf, Uuid, Option<u64>), String> {
        if let Ok((_, table)) = self.open_device(volume, LEASE_SUFFIX)
            && let Some(segment) = table.borrow().segments.first()
        {
            return Ok((PathBuf::from(&segment.lun), Uuid::nil(), Some(segment.offset)));
        }
        self.link_of(volume).map(|link| (link.path.clone(), link.placement_of(volume.volume), None))
    }

    /// While the storage does not respond, guests, block jobs and calls wait.
    pub(super) fn reaches_storage(&self) -> bool {
        DOMAINS.iter().all(|(_, path)| self.shared.storage.reaches(&self.name, Path::new(path)))
    }

    pub(super) async fn acquire(
        &self,
        volumes: Vec<StableVolume>,
    ) -> Result<Vec<(StableVolume, Box<dyn HeldLease>)>, String> {
        let daemon = self.shared.sanlock.daemon(&self.name);
        let acquire = |volume: StableVolume| {
            let (daemon, place) = (&daemon, self.lease_place(volume));
            async move {
                let (path, placement, offset) = place?;
                // The daemon knows the host's id and generation.
                let lockspace = Lockspace { domain: volume.domain, path, host_id: 0, offset: None };
                let resource = Resource::Volume { placement, volume: volume.volume };
                let held = daemon.acquire(Lease { lockspace, generation: 0, resource, offset }).await;
                Ok::<_, String>((volume, held.map_err(|error| format!("cannot acquire a lease: {error}"))?))
            }
        };
        futures_util::future::try_join_all(volumes.into_iter().map(acquire)).await
    }

    /// Acts on a QEMU process, if it still exists.
    pub(super) fn with_process<T>(&self, vm: Uuid, pid: u64, act: impl FnOnce(&mut Qemu) -> T) -> Option<T> {
        self.host().qemus.get_mut(&vm).filter(|qemu| qemu.pid == pid).map(act)
    }

    /// Waits until no hook runs for this VM, or for any VM. Returns the life of libvirtd that answers.
    async fn connect(&self, vm: Option<Uuid>) -> Result<u64, HypervisorError> {
        let life = self.host().deaths;
        loop {
            self.require_life(life)?;
            if !self.host().in_hook.iter().any(|hooked| vm.is_none_or(|vm| vm == *hooked)) {
                return Ok(life);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn require_life(&self, life: u64) -> Result<(), HypervisorError> {
        let host = self.host();
        if host.is_libvirtd_down || host.deaths != life { Err(unavailable("is not running")) } else { Ok(()) }
    }

    /// Answers from libvirt's memory, without waiting for calls.
    async fn look<T>(&self, vm: Uuid, read: impl FnOnce(&mut Qemu) -> T) -> Result<T, HypervisorError> {
        self.connect(Some(vm)).await?;
        let answer = self.host().qemus.get_mut(&vm).map(read);
        sleep(REPLY_TIME).await;
        answer.ok_or(HypervisorError::NotRunning)
    }

    /// Answers after all earlier calls on the VM.
    async fn look_between_jobs<T>(
        &self,
        vm: Uuid,
        read: impl FnOnce(&mut Qemu) -> Result<T, CallError>,
    ) -> Result<T, HypervisorError> {
        let job_lock = loop {
            // A start holds up every call.
            if let Some(job_lock) = self.look(vm, |qemu| qemu.guest.is_some().then(|| qemu.job_lock.clone())).await? {
                break job_lock;
            }
        };
        drop(job_lock.lock().await);
        self.look(vm, read).await?.map_err(refused)
    }

    /// Sends a call, which then no longer depends on its caller.
    async fn send(&self, vm: Uuid, caller: Caller, call: Call) -> Result<(), HypervisorError> {
        let sent = self.shared.now();
        let life = self.connect(Some(vm)).await?;
        let process = self.host().qemus.get(&vm).map(|qemu| (qemu.pid, qemu.job_lock.clone()));
        let ((pid, job_lock), runtime) =
            process.zip(self.shared.hypervisors.runtime.get()).ok_or(HypervisorError::NotRunning)?;
        let (this, (reply, replied)) = (self.clone(), tokio::sync::oneshot::channel());
        runtime.spawn(async move {
            let _job_lock = job_lock.lock().await;
            // A call that has reached QEMU also outlives libvirtd.
            let outcome = match this.require_life(life) {
                Ok(()) => this.execute(vm, pid, caller, &call, sent).await,
                lost => lost,
            };
            this.say("call", &vm.to_string(), json!(format!("{caller:?} {call:?}: {outcome:?}")));
            if reply.send(outcome) == Err(Ok(())) {
                this.shared.coverage().count("call-outlived-its-caller");
            }
        });
        let outcome = replied.await.unwrap_or_else(|_| Err(unavailable("has dropped the call")));
        sleep(REPLY_TIME).await;
        self.require_life(life).and(outcome)
    }

    async fn execute(
        &self,
        vm: Uuid,
        pid: u64,
        caller: Caller,
        call: &Call,
        sent: Duration,
    ) -> Result<(), HypervisorError> {
        if self.shared.works() && rand::random_ratio(1, SLOW_ONE_OF) {
            self.host().step = Some((Step::SlowCall, vm));
            sleep(Duration::from_millis(rand::random_range(SLOW_MS))).await;
        }
        let wanted = self.with_process(vm, pid, |qemu| qemu.leases_for(call)).ok_or(HypervisorError::NotRunning)?;
        let mut leases = self.acquire(wanted).await.map_err(refused)?;
        self.check_call(vm, pid, caller, call, sent)?;
        if *call == Call::Destroy {
            self.exit(vm, pid, "destroyed");
            return Ok(());
        }
        loop {
            let perform = |qemu: &mut Qemu| {
                if !self.reaches_storage() || qemu.guest.is_none() || qemu.is_migrating {
                    return None;
                }
                // The guest has paused while this call waited, and libvirt never resumes a guest without its leases.
                if qemu.leases_for(call).len() > leases.len() {
                    return Some(Err(CallError::Refused("the guest is already running")));
                }
                let outcome = qemu.perform(self, caller, call);
                // A lease that is attached to a paused guest is held too, and makes the next resume fail.
                if outcome.is_ok() {
                    qemu.leases.append(&mut leases);
                }
                Some(outcome)
            };
            match self.with_process(vm, pid, perform).ok_or(HypervisorError::NotRunning)? {
                None | Some(Err(CallError::Storage(GuestError::NoRoom))) => sleep(POLL_INTERVAL).await,
                Some(Ok(step)) => {
                    self.reached(step.filter(|_| caller == Caller::Worker), vm);
                    return Ok(());
                }
                Some(Err(CallError::Refused(why))) => return Err(refused(why)),
                Some(Err(CallError::Storage(why))) => {
                    self.shared.violated(Guarantee::Kept, format!("QEMU on {} failed at {call:?}: {why}", self.name));
                    return Err(refused(why));
                }
            }
        }
    }

    pub(super) fn reached(&self, step: Option<Step>, vm: Uuid) {
        if let Some(step) = step {
            self.say("step", &vm.to_string(), json!(format!("{step:?}")));
            self.host().step = Some((step, vm));
        }
    }

    /// Reports a worker that stops or resumes a guest against the operator's will, or resumes a fenced one.
    fn check_call(
        &self,
        vm: Uuid,
        pid: u64,
        caller: Caller,
        call: &Call,
        sent: Duration,
    ) -> Result<(), HypervisorError> {
        // libvirt has no conditional resume, so a call that is on its way also ends a later pause.
        let is_operators = |qemu: &mut Qemu| {
            qemu.state == VmState::Suspended
                && qemu.suspended_by == Caller::Operator
                && qemu.suspended_at + REPLY_TIME * 2 < sent
        };
        let is_fenced = self.with_process(vm, pid, |qemu| qemu.fenced_at.is_some()) == Some(true);
        let is_wrong = match (caller, call) {
            (Caller::Worker, Call::Resume) if is_fenced => true,
            (Caller::Worker, Call::Shutdown | Call::Destroy) => !self.shared.hypervisors.stopping().contains(&vm),
            (Caller::Worker, Call::Resume) if vm != RESUMED_VM => {
                self.with_process(vm, pid, is_operators) == Some(true)
            }
            // sdm does not promise to survive a resume by hand between a pivot and its mark. While its note exists,
            // it also cannot tell an operator's suspend from its own.
            (Caller::Operator, Call::Resume | Call::Suspend) if self.has_pause_note(vm) => {
                return Err(refused("sdm is switching"));
            }
            _ => false,
        };
        if is_wrong {
            self.shared.violated(Guarantee::Kept, format!("{} called {call:?} on VM {vm} unasked", self.name));
        }
        Ok(())
    }

    fn has_pause_note(&self, vm: Uuid) -> bool {
        self.run_dir().note(NoteKind::Pause, vm).is_ok_and(|note| note.is_some())
    }

    /// A call through `virsh`.
    pub async fn call_by_hand(&self, vm: Uuid, call: Call) -> Result<(), HypervisorError> {
        self.send(vm, Caller::Operator, call).await
    }
}

impl Hypervisor for Libvirtd {
    fn active_vms(&self) -> Answer<'_, Vec<Uuid>> {
        in_time(async move {
            self.connect(None).await?;
            let active = self.host().qemus.keys().copied().collect();
            sleep(REPLY_TIME).await;
            Ok(active)
        })
        .boxed()
    }

    /// A simulated VM has no network interface.
    fn addresses(&self, _: Uuid) -> Answer<'_, Option<Vec<std::net::IpAddr>>> {
        std::future::ready(Ok(None)).boxed()
    }

    fn paused_vms(&self) -> Answer<'_, Vec<Uuid>> {
        in_time(async move {
            self.connect(None).await?;
            let is_paused = |(vm, qemu): (&Uuid, &Qemu)| (qemu.state != VmState::Running).then_some(*vm);
            let paused = self.host().qemus.iter().filter_map(is_paused).collect();
            sleep(REPLY_TIME).await;
            Ok(paused)
        })
        .boxed()
    }

    fn pause(&self, vm: Uuid) -> Answer<'_, Option<Pause>> {
        in_time(self.look(vm, |qemu| qemu.cause_of_pause())).boxed()
    }

    fn describe(&self, vm: Uuid) -> Answer<'_, Vm> {
        in_time(self.look(vm, |qemu| qemu.describe())).boxed()
    }

    fn state(&self, vm: Uuid) -> Answer<'_, VmState> {
        in_time(self.look(vm, |qemu| qemu.state)).boxed()
    }

    fn block_job(&self, vm: Uuid, device: String) -> Answer<'_, Option<BlockJob>> {
        let read =
            move |qemu: &mut Qemu| Ok(qemu.drive(&device)?.job.as_ref().map(|job| job.describe(self.shared.now())));
        in_time(self.look_between_jobs(vm, read)).boxed()
    }

    fn qemu(&self, vm: Uuid) -> Answer<'_, QemuBuild> {
        let release = if self.has_faulty_qemu() { QemuRelease(10, 0, 2) } else { QemuRelease(10, 0, 13) };
        in_time(self.look_between_jobs(vm, move |_| Ok(QemuBuild::new(release, "", &[])))).boxed()
    }

    fn write_count(&self, vm: Uuid, device: String) -> Answer<'_, u64> {
        in_time(self.look_between_jobs(vm, move |qemu| Ok(qemu.drive(&device)?.write_count))).boxed()
    }

    fn capacity(&self, vm: Uuid, device: String) -> Answer<'_, u64> {
        in_time(self.look_between_jobs(vm, move |qemu| Ok(qemu.drive(&device)?.leaf().bytes))).boxed()
    }

    fn set_thresholds(&self, vm: Uuid, thresholds: Vec<(Uuid, Uuid, u64)>) -> Answer<'_, bool> {
        let set = move |qemu: &mut Qemu| {
            if qemu.is_migrating {
                return Err(CallError::Refused("the VM is migrating"));
            }
            let mut are_found = true;
            for (domain, volume, offset) in thresholds {
                let found = qemu.devices().find(|(open, _)| (open.domain, open.volume) == (domain, volume));
                are_found &= found.inspect(|(_, device)| device.threshold.set(Some(offset))).is_some();
            }
            Ok(are_found)
        };
        in_time(self.look_between_jobs(vm, set)).boxed()
    }

    fn highest_write(&self, vm: Uuid, device: String) -> Answer<'_, u64> {
        let read =
            move |qemu: &mut Qemu| Ok(qemu.drive(&device)?.leaf().device().map_or(0, |open| open.highest_write.get()));
        in_time(self.look_between_jobs(vm, read)).boxed()
    }

    fn watch_disks(&self, events: mpsc::Sender<DiskEvent>) -> Answer<'_, ()> {
        async move {
            let life = self.host().deaths;
            self.require_life(life)?;
            self.host().watcher = Some(events);
            loop {
                sleep(POLL_INTERVAL).await;
                self.require_life(life)?;
            }
        }
        .boxed()
    }

    fn call(&self, vm: Uuid, call: Call) -> Answer<'_, ()> {
        in_time(self.send(vm, Caller::Worker, call)).boxed()
    }
}
