//! Answers libvirt's hook. libvirt holds the VM's lock meanwhile, so nothing here calls libvirt.

use super::VmHost;
use super::host::Arrival;
use super::host::Note;
use super::host::note_failed;
use super::requests::run_disk;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::runs::HookCall;
use sdm_host_io::runs::HookOperation;
use sdm_host_io::runs::HookRequest;
use sdm_host_io::runs::NoteKind;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1::begin_run::Kind;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// How long a start waits for a transaction on its disks. `virsh list` waits for a running hook.
const PREPARE_WAIT_MS: u64 = 30_000;

/// The first and the longest delay before a start asks again.
const RETRY_MS: std::ops::RangeInclusive<u64> = 100..=1_000;

/// How long `release` waits for the run's end, so that a start elsewhere can follow at once.
const RELEASE_WAIT_MS: u64 = 2_000;

/// Together with `RELEASE_WAIT_MS` it is less than the hook waits.
const LAYOUT_WAIT_MS: u64 = 800;

/// libvirt may probe QEMU's capabilities between `migrate` and `prepare`, which takes seconds. It calls no hook if the
/// migration fails there, so the announcement must expire.
const MIGRATION_ANNOUNCED_MS: u64 = 60_000;

const IN_USE_HINT: &str = "end that process, on whichever host it runs; an NFSv4 server releases the locks of a dead \
                           host after about 90 s, and an NFSv3 server only when that host has rebooted";

pub(super) async fn serve(host: Arc<VmHost>, mut requests: mpsc::Receiver<HookRequest>) {
    // A restored guest may have run and ended while no worker was there.
    for vm in host.run_dir.noted_vms(NoteKind::Hook).unwrap_or_default() {
        let _ = host.change_note(vm, |note| note.restored = false);
    }
    // The socket limits the number of calls.
    let mut calls = JoinSet::new();
    while let Some(HookRequest { call: HookCall { operation, vm }, reply }) = requests.recv().await {
        while calls.try_join_next().is_some() {}
        let host = Arc::clone(&host);
        calls.spawn(async move {
            let answer = host.answer(operation, &vm).await;
            if let Err(refusal) = &answer {
                tracing::warn!(vm = vm.name, id = %vm.id, ?operation, %refusal, "a call of libvirt's hook failed");
            }
            let _ = reply.send(answer);
        });
    }
}

impl VmHost {
    async fn answer(&self, operation: HookOperation, vm: &Vm) -> Result<(), Refusal> {
        let starting = || self.starting.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        match operation {
            HookOperation::Migrate => self.announce(vm, Arrival::Migration),
            HookOperation::Restore => self.announce(vm, Arrival::Restore),
            HookOperation::ManagedRestore => self.announce(vm, Arrival::ManagedRestore),
            HookOperation::Prepare => {
                starting().insert(vm.id);
                self.prepare(vm).await
            }
            HookOperation::Start => self.check_chains(vm).await.inspect(|()| _ = starting().remove(&vm.id)),
            HookOperation::Release { saved } => {
                // Before 10.5, libvirt does not say that a start has failed. Its definition is not an earlier run's chain.
                let has_run = !starting().remove(&vm.id);
                if has_run {
                    self.keep_last_chains(vm);
                    self.report_last_layout(vm).await;
                }
                self.release(vm, saved).await
            }
            HookOperation::FailedStart => self.release(vm, self.note(vm.id).restored).await,
            HookOperation::Reconnect | HookOperation::Attach => {
                self.compare.notify_one();
                Ok(())
            }
        }
    }

    fn change_note_of(&self, vm: &Vm, change: impl FnOnce(&mut Note)) -> Result<Note, Refusal> {
        self.change_note(vm.id, change).map_err(note_failed)
    }

    fn announce(&self, vm: &Vm, arrival: Arrival) -> Result<(), Refusal> {
        self.change_note_of(vm, |note| note.announced = Some((arrival, self.clock.now_ms()))).map(drop)
    }

    async fn prepare(&self, vm: &Vm) -> Result<(), Refusal> {
        let now_ms = self.clock.now_ms();
        let note = self.change_note_of(vm, |note| *note = Note { saved: note.saved, ..Note::default() })?;
        let kind = match note.announced {
            Some((Arrival::Migration, at_ms)) if now_ms < at_ms + MIGRATION_ANNOUNCED_MS => Kind::Incoming,
            Some((Arrival::Restore | Arrival::ManagedRestore, _)) => Kind::Restore,
            Some((Arrival::Migration, _)) | None => Kind::Start,
        };
        let is_managed_save = matches!(note.announced, Some((Arrival::ManagedRestore, _)));
        let deadline_ms = now_ms + PREPARE_WAIT_MS;
        let mut delay_ms = *RETRY_MS.start();
        let mut obstacle =
            Refusal::new(Class::Timeout, Reason::TimedOut, "the cluster did not register the VM in time")
                .hint("check `sdm status`, and start the VM again");
        while let Some(result) = self.until(deadline_ms, self.try_start(vm, kind, is_managed_save, deadline_ms)).await {
            match result {
                // A migration holds the VM's job on its source, which the lock's holder may need to resume the guest.
                Err(refusal) if refusal.reason == Reason::Locked && kind == Kind::Incoming => return Err(refusal),
                Err(refusal) if refusal.is_any(&[Reason::Locked, Reason::SessionExpired]) => {
                    if obstacle.reason != refusal.reason {
                        tracing::info!(vm = vm.name, why = %refusal.message, "the start of a VM waits");
                    }
                    obstacle = refusal;
                }
                result => return result,
            }
            if self.clock.now_ms() + delay_ms >= deadline_ms {
                break;
            }
            self.clock.sleep_until(self.clock.now_ms() + delay_ms).await;
            delay_ms = (2 * delay_ms).min(*RETRY_MS.end());
        }
        Err(obstacle)
    }

    async fn try_start(&self, vm: &Vm, kind: Kind, is_managed_save: bool, deadline_ms: u64) -> Result<(), Refusal> {
        // libvirt starts a VM only if it does not run, so a run that this host still has is over.
        self.end(&self.current_view().await?, vm.id).await?;
        self.change_note_of(vm, |note| note.saved = false)?;
        // The VM may have run elsewhere since these notes were written.
        for note in [NoteKind::CurrentFirmware, NoteKind::StoredFirmware, NoteKind::FreshFirmware] {
            self.run_dir.remove_note(note, vm.id).map_err(note_failed)?;
        }
        let view = self.begin(vm, kind, is_managed_save).await?;
        self.change_note_of(vm, |note| note.restored = kind == Kind::Restore)?;
        let Some(run) = view.run_of(vm.id) else { return Ok(()) };
        if let Some(failure) = run.disks.iter().find_map(|disk| view.link_failures.get(&disk.disk_id)) {
            return Err(failure.clone());
        }
        if let Err(refusal) = self.require_devices(run, false).await {
            self.report_end(run, true, kind == Kind::Restore).await?;
            return Err(refusal);
        }
        // QEMU would fail on another process's lock, and that lock would then keep this run from ending.
        if kind != Kind::Incoming
            && let Err(refusal) = self.require_no_writer(&view, run).await
        {
            let is_in_use = refusal.reason == Reason::VolumeInUse;
            // No QEMU of this run exists yet.
            self.report_end(run, true, kind == Kind::Restore && !is_in_use).await?;
            return Err(if is_in_use { refusal.hint(IN_USE_HINT) } else { refusal });
        }
        self.prepare_leases(&view, vm.id, deadline_ms).await
    }

    /// The definition may name only the leaves. By now libvirt has read the other layers from the images' headers.
    async fn check_chains(&self, vm: &Vm) -> Result<(), Refusal> {
        let known = self.view.borrow().run_of(vm.id).cloned();
        let run = match known {
            Some(run) => run,
            // The worker may have restarted since `prepare`.
            None => self.current_view().await?.run_of(vm.id).cloned().ok_or_else(|| {
                let message = format!("the run of VM {} ended while the VM was starting", vm.name);
                Refusal::new(Class::Precondition, Reason::VmNotRunning, message).hint("start the VM again")
            })?,
        };
        for disk in &vm.disks {
            let Some(found) = run_disk(vm, disk) else { continue };
            let is_current =
                run.disks.iter().any(|listed| listed.disk_id == found.disk_id && listed.chain == found.chain);
            let is_in_one_directory = disk.chain.is_sorted_by(|a, b| (a.domain, a.disk) == (b.domain, b.disk));
            if !is_current || !is_in_one_directory || disk.has_foreign_layer {
                let message = format!(
                    "the chain that libvirt found for {} of VM {} is not the chain that the catalog has for disk {}",
                    disk.device, vm.name, found.disk_id
                );
                return Err(Refusal::new(Class::Precondition, Reason::StaleDefinition, message)
                    .hint(format!("replace the disk's element with the output of `sdm disk xml {}`", found.disk_id)));
            }
        }
        Ok(())
    }

    /// A disk may have been plugged since the last periodic report.
    async fn report_last_layout(&self, vm: &Vm) {
        let view = self.view.borrow().clone();
        if let Some(run) = view.run_of(vm.id)
            && run.is_defined
            && view.offline_since_ms.is_none()
        {
            self.until(self.clock.now_ms() + LAYOUT_WAIT_MS, self.report_devices(run, vm)).await;
        }
    }

    /// libvirt also calls it after a refused start. This host then has no part in the VM's run, and nothing ends.
    async fn release(&self, vm: &Vm, saved: bool) -> Result<(), Refusal> {
        self.change_note_of(vm, |note| *note = Note { saved: note.saved || saved, ..Note::default() })?;
        let view = self.view.borrow().clone();
        if view.offline_since_ms.is_some() {
            return Ok(());
        }
        let ended = self.until(self.clock.now_ms() + RELEASE_WAIT_MS, self.end(&view, vm.id)).await;
        if !matches!(ended, Some(Ok(()))) {
            self.compare.notify_one();
        }
        ended.unwrap_or(Ok(()))
    }
}
