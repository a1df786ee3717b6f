//! Compares the assigned runs with libvirt's VMs. It covers what the hook misses: an end while libvirtd, the worker or
//! the quorum was away, and a VM that has outlived its run. It acts only on answers of both libvirt and the cluster.

use super::VmHost;
use super::host::Note;
use super::links::View;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::Pause;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::runs::NoteKind;
use sdm_proto::reason::Reason;
use sdm_proto::wire::internal::v1::begin_run::Kind;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::task::JoinSet;
use uuid::Uuid;

/// While all runs match, a round is one call to libvirt, whatever the number of VMs.
const INTERVAL_MS: u64 = 2_000;

/// How often a VM without a run is looked at if nothing is likely to change. `virsh` can add a disk without a hook.
const RECHECK_MS: u64 = 60_000;

/// VMs that are described or ended at once, of each kind. libvirt serves five calls per connection.
const AT_ONCE: usize = 4;

/// Far longer than libvirt takes from `restore` to `prepare`.
const ANNOUNCEMENT_KEPT_MS: u64 = 600_000;

/// Refusals which show that the guest writes what is no longer its own.
const CONFLICTS: [Reason; 4] = [Reason::VmRunning, Reason::VmMigrating, Reason::Attached, Reason::StaleDefinition];

/// A VM that only one of libvirt and the cluster knows. A run that is over has its token.
type Difference = (Uuid, Option<String>);

#[derive(Default)]
struct Progress {
    is_running: bool,
    due_ms: u64,
    /// The last problem, so that it is logged once.
    problem: Option<String>,
    has_no_disks: bool,
}

/// How long to leave the VM alone, and what went wrong.
type Finding = (u64, Option<String>);

/// The VM has no disk of sdm.
const NO_DISKS: Finding = (RECHECK_MS, None);

pub(super) async fn run(host: Arc<VmHost>) {
    let mut differences = BTreeMap::<Difference, Progress>::new();
    let mut tasks = JoinSet::<(Difference, Finding)>::new();
    let mut round_ms = 0;
    let mut is_libvirt_up = true;
    // Differences are handled only with the assignments that they were found in.
    let mut view = View::default();
    loop {
        tokio::select! {
            biased;
            Some(Ok((difference, finding))) = tasks.join_next() => {
                let has_no_disks = finding == NO_DISKS;
                let (delay_ms, problem) = finding;
                if let Some(progress) = differences.get_mut(&difference) {
                    if problem != progress.problem && let Some(why) = &problem {
                        match difference {
                            (vm, Some(_)) => tracing::warn!(%vm, why, "a VM has stopped, but its run cannot end yet"),
                            (vm, None) => tracing::warn!(%vm, why, "cannot register a running VM"),
                        }
                    }
                    // The next round must confirm the difference first.
                    let due_ms = round_ms.max(host.clock.now_ms() + delay_ms);
                    *progress = Progress { is_running: false, due_ms, problem, has_no_disks };
                }
            }
            _ = host.until(round_ms, host.compare.notified()) => {
                // A run that begins after this line may be missing from libvirt's answer.
                view = host.view.borrow().clone();
                let answer = host.hypervisor.active_vms().await;
                round_ms = host.clock.now_ms() + INTERVAL_MS;
                host.outbox.libvirt_called(answer.as_ref().err().map(ToString::to_string), host.clock.now_ms());
                if std::mem::replace(&mut is_libvirt_up, answer.is_ok()) != answer.is_ok() {
                    match &answer {
                        Ok(_) => tracing::info!("libvirt answers again"),
                        Err(error) => tracing::warn!(%error, "libvirt does not answer; this host's runs continue"),
                    }
                }
                let found = match answer {
                    Ok(active) if view.offline_since_ms.is_none() => host.compare(&view, &BTreeSet::from_iter(active)),
                    _ => BTreeSet::new(),
                };
                host.metrics.libvirt_unavailable.set(u64::from(!is_libvirt_up));
                host.metrics.displaced_vms.set(host.count_displaced());
                differences.retain(|difference, progress| progress.is_running || found.contains(difference));
                for difference in found {
                    differences.entry(difference).or_default();
                }
                let is_compared = is_libvirt_up && view.offline_since_ms.is_none();
                let mut without_run = differences.iter().filter(|((_, token), _)| token.is_none());
                if is_compared && without_run.all(|(_, progress)| progress.has_no_disks) {
                    host.are_guests_known.send_if_modified(|is_known| !std::mem::replace(is_known, true));
                }
            }
        }
        let now_ms = host.clock.now_ms();
        for is_over in [true, false] {
            let is_of_kind = |(_, token): &Difference| token.is_some() == is_over;
            let running = differences.iter().filter(|(of, progress)| is_of_kind(of) && progress.is_running).count();
            let mut due: Vec<_> = (differences.iter_mut())
                .filter(|(of, progress)| is_of_kind(of) && !progress.is_running && progress.due_ms <= now_ms)
                .collect();
            // VMs whose storage hangs must not keep the others waiting forever.
            due.sort_by_key(|(_, progress)| progress.due_ms);
            for (difference, progress) in due.into_iter().take(AT_ONCE.saturating_sub(running)) {
                progress.is_running = true;
                let host = Arc::clone(&host);
                let view = view.clone();
                let difference = difference.clone();
                tasks.spawn(async move {
                    let finding = if is_over {
                        (INTERVAL_MS / 2, host.end(&view, difference.0).await.err().map(|e| e.to_string()))
                    } else {
                        host.examine(difference.0).await
                    };
                    (difference, finding)
                });
            }
        }
    }
}

impl VmHost {
    /// Also removes the notes that no longer apply.
    fn compare(&self, view: &View, active: &BTreeSet<Uuid>) -> BTreeSet<Difference> {
        let runs: BTreeMap<Uuid, _> =
            view.set.runs.iter().filter_map(|run| Some((run.vm_id.parse().ok()?, run))).collect();
        for vm in self.run_dir.noted_vms(NoteKind::Hook).unwrap_or_default() {
            // The VM may have started and ended since `view`.
            let has_run = self.view.borrow().run_of(vm).is_some();
            // A run from a backup may be older than the fencing that has displaced the guest.
            let has_current_run = {
                let view = self.view.borrow();
                !view.set.keep_links && view.run_of(vm).is_some_and(|run| !run.needs_registration)
            };
            let _ = self.change_note(vm, |note| {
                *note = Note {
                    announced: note.announced.filter(|(_, at_ms)| self.clock.now_ms() < at_ms + ANNOUNCEMENT_KEPT_MS),
                    saved: note.saved && has_run,
                    displaced: note.displaced && !has_current_run && active.contains(&vm),
                    restored: note.restored && has_run,
                };
            });
        }
        let over = runs.iter().filter(|(vm, _)| !active.contains(vm)).map(|(vm, run)| (*vm, Some(run.token.clone())));
        let is_registered = |vm: &Uuid| runs.get(vm).is_some_and(|run| !run.needs_registration);
        over.chain(active.iter().filter(|vm| !is_registered(vm)).map(|vm| (*vm, None))).collect()
    }

    fn count_displaced(&self) -> u64 {
        let noted = self.run_dir.noted_vms(NoteKind::Hook).unwrap_or_default();
        noted.into_iter().map(|vm| u64::from(self.note(vm).displaced)).sum()
    }

    async fn examine(&self, vm: Uuid) -> Finding {
        match self.adopt(vm).await {
            Ok(finding) => finding,
            Err(HypervisorError::NotRunning) => (0, None),
            Err(error) => (0, Some(error.to_string())),
        }
    }

    async fn adopt(&self, id: Uuid) -> Result<Finding, HypervisorError> {
        let vm = self.hypervisor.describe(id).await?;
        if vm.disks.is_empty() {
            return Ok(NO_DISKS);
        }
        // Another guest may have written the disks of a displaced VM, so only an operator's resume asks again.
        let Some(state) = self.state_without_run(id).await? else { return Ok((0, None)) };
        if state != VmState::Running && self.note(id).displaced {
            return Ok((0, None));
        }
        if state == VmState::IoError && !self.waits_for_extents(&vm).await? {
            let why = format!(
                "it is paused after an I/O error; if another host may have written its disks since, run \
                 `virsh destroy {id}`, and otherwise `virsh resume {id}`"
            );
            return Ok((0, Some(why)));
        }
        // A paused guest holds no lease, so it survives its host's fencing. The catalog does not show what was written since.
        let has_outlived_run = |view: &View| view.run_of(id).is_none() && !view.set.keep_links;
        if state == VmState::Suspended && !vm.leases.is_empty() && has_outlived_run(&self.view.borrow()) {
            self.displace(&vm, "its run has ended while it was paused and held no lease").await?;
            return Ok((0, None));
        }
        match self.begin(&vm, Kind::Found, false).await {
            Ok(_) => Ok((0, None)),
            Err(refusal) if refusal.is_any(&CONFLICTS) && vm.disks.iter().any(|disk| !disk.read_only) => {
                self.displace(&vm, &refusal.message.to_string()).await?;
                Ok((0, None))
            }
            Err(refusal) if refusal.is_any(&[Reason::Locked, Reason::NoQuorum, Reason::Suspended]) => {
                Ok((0, Some(refusal.to_string())))
            }
            Err(refusal) => Ok((RECHECK_MS, Some(refusal.to_string()))),
        }
    }

    /// A guest that gets a run is resumed after an I/O error, so the cluster must be able to tell whether the guest has
    /// outlived its run. It can tell that for a disk on a LUN, and a thin volume grows only in a run.
    async fn waits_for_extents(&self, vm: &Vm) -> Result<bool, HypervisorError> {
        let Some(Pause::NoSpace(devices)) = self.hypervisor.pause(vm.id).await? else { return Ok(false) };
        let mut full = vm.disks.iter().filter(|disk| devices.contains(&disk.device));
        Ok(full.any(|disk| disk.chain.last().is_some_and(|leaf| leaf.block)))
    }

    /// Returns `None` if the VM has a run, or may be starting. A guest runs only after `prepare` has seen its run in the
    /// assignments, so the state must be read first.
    async fn state_without_run(&self, vm: Uuid) -> Result<Option<VmState>, HypervisorError> {
        let state = self.hypervisor.state(vm).await?;
        let is_unregistered = self.view.borrow().run_of(vm).is_none_or(|run| run.needs_registration);
        Ok((state != VmState::Paused && is_unregistered).then_some(state))
    }

    async fn displace(&self, vm: &Vm, why: &str) -> Result<(), HypervisorError> {
        let Some(state) = self.state_without_run(vm.id).await? else { return Ok(()) };
        tracing::error!(
            vm = vm.name,
            id = %vm.id,
            why,
            hint = format!("do not resume it; end it with `virsh destroy {}`", vm.id),
            "suspending a VM that has no run, because its disks may have another user or may have changed"
        );
        // With its pause note, an interrupted order would resume the guest.
        let noted = self.change_note(vm.id, |note| note.displaced = true);
        if let Err(error) = noted.and(self.run_dir.remove_note(NoteKind::Pause, vm.id)) {
            tracing::warn!(%error, "cannot write to /run/sdm/notes");
        }
        if state == VmState::Running { self.hypervisor.call(vm.id, Call::Suspend).await } else { Ok(()) }
    }
}
