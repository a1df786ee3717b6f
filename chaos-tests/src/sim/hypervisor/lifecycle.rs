//! The life of a QEMU process, with the calls of sdm's hook in libvirt's order, and the faults that end it.

use super::Guest;
use super::Libvirtd;
use super::Step;
use super::drive::Drive;
use super::qemu::Caller;
use super::qemu::Qemu;
use crate::history::Guarantee;
use crate::sim::clients::overlay::GuestError;
use sdm_host_io::hypervisor::DiskEvent;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::runs::HookOperation;
use sdm_host_io::runs::LinkName;
use sdm_host_io::runs::NoteKind;
use sdm_host_io::runs::RunDir;
use serde_json::json;
use std::time::Duration;
use tokio::time::sleep;
use uuid::Uuid;

/// How long `sdm hook` waits for a verdict, and for the reply to any other call.
const VERDICT_WAIT: Duration = Duration::from_secs(35);
const NOTICE_WAIT: Duration = Duration::from_secs(3);

/// The longest time that QEMU takes to start or exit, and that a migration copies memory.
const PROCESS_MS: u64 = 200;
const MIGRATION_MS: u64 = 1_200;

/// Long enough for a guest to write past the end of a thin volume.
const BURST: Duration = Duration::from_millis(1_500);

/// One migration in this many fails by itself.
const FAILS_ONE_OF: u32 = 5;

/// When the operator destroys a paused guest that has survived its host's fencing. The host is back by then.
const DESTROYED_AFTER: Duration = Duration::from_secs(20);

const ENDED: &str = "QEMU or libvirtd has ended";

/// What a host's QEMU process shows, whether or not libvirtd runs.
#[derive(Clone, Debug)]
pub struct Process {
    pub vm: Vm,
    pub state: VmState,
    pub is_frozen: bool,
    /// The operator has suspended it, or a full storage has paused it.
    pub awaits_operator: bool,
}

async fn take_up_to(ms: u64) {
    sleep(Duration::from_millis(rand::random_range(0..ms))).await;
}

impl Libvirtd {
    /// The VM's process, if its guest is on this host.
    pub fn process(&self, vm: Uuid) -> Option<Process> {
        let host = self.host();
        let qemu = host.qemus.get(&vm).filter(|qemu| qemu.fenced_at.is_none())?;
        let is_operators = qemu.state == VmState::Suspended && qemu.suspended_by == Caller::Operator;
        // The worker must resume a guest that a block device has paused.
        let is_full = qemu.state == VmState::IoError && !qemu.has_device_error();
        let awaits_operator = is_operators || is_full || qemu.state == VmState::Paused;
        Some(Process {
            vm: qemu.describe(),
            state: qemu.state,
            is_frozen: qemu.guest.as_ref()?.is_frozen,
            awaits_operator,
        })
    }

    pub fn vms(&self) -> Vec<Uuid> {
        self.host().qemus.keys().copied().collect()
    }

    /// A block job, link, device or note that no running guest needs.
    pub fn leftover(&self) -> Option<String> {
        let disks: Vec<_> = self.host().qemus.values().flat_map(|qemu| qemu.describe().disks).collect();
        let has_job = self.has_block_job().then(|| "a block job".to_owned());
        let is_used = |link: &LinkName| {
            disks
                .iter()
                .flat_map(|disk| &disk.chain)
                .any(|layer| (layer.domain, layer.disk) == (link.domain, link.disk))
        };
        let link = self.run_dir().links().into_iter().find(|link| !is_used(link)).map(|link| format!("{link:?}"));
        let noted = [NoteKind::Pause, NoteKind::Freeze].map(|kind| self.run_dir().noted_vms(kind).unwrap_or_default());
        let noted = noted.concat();
        let device = self.run_dir().devices().names().pop().filter(|_| disks.is_empty());
        has_job.or(link).or(device).or(noted.first().map(|vm| format!("a note for VM {vm}")))
    }

    fn has_block_job(&self) -> bool {
        self.host().qemus.values().flat_map(|qemu| &qemu.drives).any(|drive| drive.job.is_some())
    }

    pub(super) fn written_disks(&self) -> Vec<Uuid> {
        let host = self.host();
        let unfenced = host.qemus.values().filter(|qemu| qemu.fenced_at.is_none());
        unfenced.flat_map(|qemu| &qemu.drives).filter(|drive| !drive.read_only).map(Drive::disk).collect()
    }

    /// The caller has put the VM into `in_hook`.
    async fn finish_hook(&self, operation: HookOperation, vm: Vm) -> Result<(), String> {
        let (id, name, hook) = (vm.id, vm.name.clone(), self.run_dir().hook());
        let wait = if operation.may_refuse() { VERDICT_WAIT } else { NOTICE_WAIT };
        let outcome = match tokio::time::timeout(wait, hook.call(operation, vm)).await {
            Ok(verdict) => verdict.map_err(|refusal| format!("{}: {}", refusal.reason, refusal.message)),
            Err(_) if operation.may_refuse() => Err("the hook timed out".to_owned()),
            Err(_) => Ok(()),
        };
        self.say("hook", &name, json!(format!("{operation:?}: {outcome:?}")));
        self.host().in_hook.retain(|hooked| *hooked != id);
        outcome
    }

    /// Lists the VM as active, and asks the hook. A refused start is followed by `release`. Returns the process id.
    async fn prepare(&self, definition: Vm, is_incoming: bool) -> Result<u64, String> {
        let (vm, qemu) = (definition.id, Qemu::new(definition.clone()));
        let pid = qemu.pid;
        {
            let mut host = self.host();
            let is_ending = host.in_hook.contains(&vm) || host.ended.iter().any(|ended| ended.id == vm);
            if host.is_libvirtd_down || is_ending || host.qemus.contains_key(&vm) {
                return Err("libvirtd is not running, or has the VM already".to_owned());
            }
            host.qemus.insert(vm, qemu);
        }
        let first = is_incoming.then_some(HookOperation::Migrate);
        for operation in first.into_iter().chain([HookOperation::Prepare, HookOperation::Start]) {
            self.with_process(vm, pid, |_| ()).ok_or(ENDED)?;
            self.host().in_hook.push(vm);
            if let Err(why) = self.finish_hook(operation, definition.clone()).await {
                self.exit(vm, pid, "refused");
                return Err(why);
            }
        }
        self.reached(Some(Step::Prepared), vm);
        take_up_to(PROCESS_MS).await;
        Ok(pid)
    }

    /// Acquires the leases, opens the disks by their paths and runs the guest. Otherwise the process exits.
    async fn activate(&self, vm: Uuid, pid: u64, guest: Guest) -> Result<(), String> {
        let definition = self.with_process(vm, pid, |qemu| qemu.definition.clone()).ok_or(ENDED)?;
        let leases = self.acquire(definition.leases.clone()).await.inspect_err(|_| self.exit(vm, pid, "no lease"))?;
        let open = |qemu: &mut Qemu| {
            qemu.drives = definition.disks.iter().map(|disk| Drive::open(self, disk)).collect::<Result<_, _>>()?;
            (qemu.guest, qemu.state, qemu.leases, qemu.is_migrating) = (Some(guest), VmState::Running, leases, false);
            Ok(())
        };
        self.with_process(vm, pid, open).ok_or(ENDED)?.map_err(|why: GuestError| {
            let what =
                format!("the hook on {} allowed {}, but QEMU cannot open a disk: {why}", self.name, definition.name);
            self.shared.violated(Guarantee::Kept, what.clone());
            self.exit(vm, pid, "broken");
            what
        })
    }

    pub async fn start(&self, definition: Vm, guest: Guest) -> Result<(), String> {
        let vm = definition.id;
        let pid = self.prepare(definition, false).await?;
        self.activate(vm, pid, guest).await
    }

    /// Migrates a running guest. After a failure it runs on here, unless its process has ended.
    pub async fn migrate(&self, vm: Uuid, target: &Libvirtd) -> Result<(), String> {
        let life = self.host().deaths;
        self.require_life(life).map_err(|error| error.to_string())?;
        let (pid, job_lock) = self.host().qemus.get(&vm).map(|qemu| (qemu.pid, qemu.job_lock.clone())).ok_or(ENDED)?;
        drop(job_lock.lock().await);
        let begin = |qemu: &mut Qemu| {
            qemu.is_migrating = qemu.state == VmState::Running && qemu.drives.iter().all(|drive| drive.job.is_none());
            qemu.is_migrating.then(|| qemu.describe())
        };
        let definition = self.with_process(vm, pid, begin).flatten().ok_or("the VM is paused or has a block job")?;
        let outcome = self.hand_over(pid, life, definition, target).await;
        self.with_process(vm, pid, |qemu| qemu.is_migrating = false);
        outcome
    }

    async fn hand_over(&self, pid: u64, life: u64, definition: Vm, target: &Libvirtd) -> Result<(), String> {
        let vm = definition.id;
        let is_thin = definition.disks.iter().filter_map(|disk| disk.chain.last()).any(|leaf| leaf.block && leaf.qcow2);
        let incoming = target.prepare(definition, true).await?;
        if is_thin && rand::random_ratio(2, 3) {
            let until = self.shared.now() + BURST;
            self.with_process(vm, pid, |qemu| {
                if let Some(guest) = &mut qemu.guest {
                    guest.burst_until = until;
                }
            });
            (if rand::random() { self } else { target }).reached(Some(Step::Burst), vm);
            sleep(BURST).await;
        }
        take_up_to(MIGRATION_MS).await;
        let stop = |qemu: &mut Qemu| {
            (qemu.state == VmState::Running && qemu.flush().is_ok()).then_some(())?;
            qemu.definition = qemu.describe();
            qemu.pause(VmState::Paused);
            qemu.drives.clear();
            qemu.guest.take()
        };
        let can_finish =
            self.require_life(life).is_ok() && self.reaches_storage() && !rand::random_ratio(1, FAILS_ONE_OF);
        let Some(mut guest) = can_finish.then(|| self.with_process(vm, pid, stop)).flatten().flatten() else {
            self.shared.coverage().count("migration-failed");
            target.exit(vm, incoming, "migration failed");
            return Err("the migration failed".to_owned());
        };
        guest.must_reread = true;
        if let Err(why) = target.activate(vm, incoming, guest.clone()).await {
            self.activate(vm, pid, guest).await?;
            return Err(why);
        }
        (if rand::random() { self } else { target }).reached(Some(Step::HandedOver), vm);
        take_up_to(PROCESS_MS).await;
        self.exit(vm, pid, "migrated");
        Ok(())
    }

    /// Ends a process without a flush. libvirtd calls `release` as soon as it runs.
    pub(super) fn exit(&self, vm: Uuid, pid: u64, why: &str) {
        let Some(ended) = self.with_process(vm, pid, |qemu| qemu.describe()) else { return };
        self.say("exit", &ended.name, json!(why));
        let mut host = self.host();
        host.qemus.remove(&vm);
        host.ended.push(ended);
    }

    /// Advances each process, and starts the hooks that are due.
    pub(super) fn tick(&self) {
        let (mut exits, mut steps, reaches_storage) = (Vec::new(), Vec::new(), self.reaches_storage());
        let has_expired = self.shared.sanlock.has_expired(&self.name);
        let mut events = Vec::new();
        for (vm, qemu) in &mut self.host().qemus {
            let had_error = qemu.state == VmState::IoError;
            let has_no_run = || self.shared.applied.newest().is_some_and(|view| !view.state.runs.contains(vm));
            qemu.has_outlived_host_id = qemu.has_released_leases() && (qemu.has_outlived_host_id || has_expired);
            let may_be_fenced = !reaches_storage || qemu.has_outlived_host_id;
            if qemu.fenced_at.is_none() && may_be_fenced && qemu.has_released_leases() && has_no_run() {
                self.shared.coverage().count("paused-guest-survived-fencing");
                qemu.fenced_at = Some(self.shared.now());
            }
            if let Some(at) = qemu.fenced_at {
                exits.extend((at + DESTROYED_AFTER <= self.shared.now()).then_some((
                    *vm,
                    qemu.pid,
                    "destroyed by hand",
                )));
            } else if qemu.has_lost_a_lease() {
                exits.push((*vm, qemu.pid, "killed by sanlock"));
            } else if reaches_storage && qemu.has_shut_down(self.shared.now()) {
                exits.push((*vm, qemu.pid, "shut down"));
            } else if reaches_storage {
                match qemu.run(self) {
                    Ok(step) => steps.push((step, *vm)),
                    Err(why) => {
                        let what = format!("{} on {} has lost a disk: {why}", qemu.definition.name, self.name);
                        self.shared.violated(Guarantee::Kept, what);
                        exits.push((*vm, qemu.pid, "broken"));
                    }
                }
            }
            events.extend(qemu.take_threshold_events());
            events.extend((qemu.state == VmState::IoError && !had_error).then_some(DiskEvent::IoError { vm: *vm }));
        }
        for event in events {
            self.shared.coverage().add("thresholds-passed", matches!(event, DiskEvent::Threshold { .. }).into());
            // An event without a listener is lost.
            _ = self.host().watcher.as_ref().map(|watcher| watcher.try_send(event));
        }
        for (step, vm) in steps {
            self.reached(step, vm);
        }
        for (vm, pid, why) in exits {
            self.exit(vm, pid, why);
        }
        let mut host = self.host();
        if host.is_libvirtd_down {
            return;
        }
        let mut due: Vec<_> = host.ended.drain(..).map(|vm| (HookOperation::Release { saved: false }, vm)).collect();
        if std::mem::take(&mut host.must_reconnect) {
            due.extend(host.qemus.values().map(|qemu| (HookOperation::Reconnect, qemu.describe())));
        }
        for (operation, vm) in due {
            host.in_hook.push(vm.id);
            let this = self.clone();
            tokio::spawn(async move { this.finish_hook(operation, vm).await });
        }
    }

    /// The latest step since the last call, and its VM.
    pub fn take_step(&self) -> Option<(Step, Uuid)> {
        self.host().step.take()
    }

    /// The guest gives up this disk. Returns whether the VM has it as a disk, and not as a medium.
    pub fn eject(&self, vm: Uuid, disk: &str) -> bool {
        let mut host = self.host();
        let Some(qemu) = host.qemus.get_mut(&vm) else { return false };
        let cdroms = &qemu.definition.cdroms;
        let mut drives = qemu.drives.iter_mut().filter(|drive| !cdroms.contains_key(&drive.device));
        let Some(drive) = drives.find(|drive| drive.disk().to_string() == disk) else { return false };
        drive.unplug_at = Some(Duration::ZERO);
        true
    }

    pub fn kill_qemu(&self, vm: Uuid) {
        let pid = self.host().qemus.get(&vm).map(|qemu| qemu.pid);
        if let Some(pid) = pid {
            self.exit(vm, pid, "killed");
        }
    }

    /// Guests and block jobs run on. A start that is not complete is lost, and no `release` follows.
    pub fn kill(&self) {
        let has_block_job = self.has_block_job();
        self.shared.coverage().add("job-outlived-libvirtd", has_block_job.into());
        let mut host = self.host();
        host.is_libvirtd_down = true;
        host.deaths += 1;
        host.watcher = None;
        host.qemus.retain(|_, qemu| qemu.guest.is_some() || qemu.is_migrating);
    }

    pub fn restart(&self) {
        let mut host = self.host();
        host.powerless.clear();
        host.must_reconnect |= std::mem::take(&mut host.is_libvirtd_down);
    }

    /// Whether the host has been without power since this VM ran on it.
    pub fn has_lost_power_under(&self, vm: Uuid) -> bool {
        self.host().powerless.contains(&vm)
    }

    pub fn cut_power(&self) {
        let mut host = self.host();
        let lost = std::mem::take(&mut host.qemus);
        host.powerless.extend(lost.into_keys());
        host.ended.clear();
        drop(host);
        self.kill();
        self.run_dir().reboot();
    }
}
