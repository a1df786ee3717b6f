//! Reports the guests that are paused or frozen, and resumes those that QEMU paused, once their storage has space or
//! works again.

use super::VmHost;
use super::links::View;
use crate::process::OrderEnd;
use futures_util::StreamExt;
use futures_util::stream;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::Pause;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::order::DomainReport;
use sdm_host_io::order::Done;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::runs::NoteKind;
use sdm_proto::location::FLOOR_PERMILLE;
use sdm_proto::location::floor_bytes;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::GuestState;
use sdm_proto::wire::internal::v1::run_request::Request;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use uuid::Uuid;

/// While no guest is paused, a round is one call to libvirt.
const INTERVAL_MS: u64 = 2_000;

/// Guests that are examined at once, so that one whose QEMU or storage hangs does not hide the others.
const AT_ONCE: usize = 4;

/// The least time between two resumes of a guest. Storage can report free space and still refuse a write.
const RESUME_AGAIN_MS: u64 = 10_000;

/// After an error that the probes do not show, such as a bad sector, the time between resumes doubles up to this.
const RESUME_AGAIN_MAX_MS: u64 = 300_000;

/// After this many resumes in vain, a guest is reported to need a restart (docs/adr/0041). One can fail because the
/// storage has only just returned.
const FUTILE_RESUMES_MAX: u32 = 2;

/// As long as a domain's probe may take.
const PROBE_WAIT_MS: u64 = 6_000;

/// What the previous rounds have learned about a guest.
#[derive(Clone, Copy, Default)]
struct Memory {
    seen: GuestState,
    resume_from_ms: u64,
    /// The wait that followed the last resume after an I/O error. 0 once the guest has run for that long.
    backoff_ms: u64,
    /// The resumes in a row that followed a good probe, and after which the guest was paused at the next round.
    futile_resumes: u32,
    /// Whether the last round has resumed the guest after an I/O error.
    was_resumed: bool,
}

/// Runs until it is dropped.
pub(super) async fn watch(host: Arc<VmHost>) {
    let mut memories = BTreeMap::<Uuid, Memory>::new();
    loop {
        host.clock.sleep_until(host.clock.now_ms() + INTERVAL_MS).await;
        let view = host.view.borrow().clone();
        // Read before the list, so that a guest which the list lacks has left the pause that its note is about.
        let held = host.run_dir.noted_vms(NoteKind::Hold).unwrap_or_default();
        let is_idle = view.set.runs.is_empty() && held.is_empty();
        if view.offline_since_ms.is_some() || is_idle {
            continue;
        }
        // The module `comparison` logs it if libvirt does not answer.
        let Ok(paused) = host.hypervisor.paused_vms().await else { continue };
        for vm in held.into_iter().filter(|vm| !paused.contains(vm)) {
            let _ = host.run_dir.remove_note(NoteKind::Hold, vm);
        }
        let frozen = host.run_dir.noted_vms(NoteKind::Freeze).unwrap_or_default();
        let mut examinations = Vec::new();
        for run in &view.set.runs {
            let Ok(vm) = run.vm_id.parse::<Uuid>() else { continue };
            let guest = Guest { host: &host, run, vm, memory: memories.get(&vm).copied().unwrap_or_default() };
            examinations.push(guest.examine(paused.contains(&vm), frozen.contains(&vm)));
        }
        memories = stream::iter(examinations).buffer_unordered(AT_ONCE).collect().await;
    }
}

struct Guest<'g> {
    host: &'g VmHost,
    run: &'g wire::HostRun,
    vm: Uuid,
    memory: Memory,
}

impl Guest<'_> {
    async fn examine(mut self, is_paused: bool, is_frozen: bool) -> (Uuid, Memory) {
        let pause = if is_paused { self.host.hypervisor.pause(self.vm).await } else { Ok(None) };
        let Ok(pause) = pause else { return (self.vm, self.memory) };
        self.count_futile_resumes(pause == Some(Pause::IoError));
        let needs_restart = self.memory.futile_resumes >= FUTILE_RESUMES_MAX && self.run.is_level_11;
        let state = match pause {
            Some(Pause::Suspended) => GuestState::Suspended,
            Some(Pause::NoSpace(_)) => GuestState::NoSpace,
            Some(Pause::IoError) if needs_restart => GuestState::NeedsRestart,
            Some(Pause::IoError) => GuestState::IoError,
            Some(Pause::Other) => GuestState::Paused,
            None if is_frozen => GuestState::Frozen,
            None => GuestState::Running,
        };
        // Every switch suspends a guest, and every snapshot freezes it, so these count only if they last for a round.
        let is_lasting = state == self.memory.seen || !matches!(state, GuestState::Suspended | GuestState::Frozen);
        self.memory.seen = state;
        let recorded = self.run.guest_state();
        let is_outdated = recorded != state && recorded != GuestState::Unrecorded;
        if is_lasting && is_outdated {
            // The next round repeats a request that failed.
            let report = wire::ReportGuest { token: self.run.token.clone(), state: state.into() };
            let _ = self.host.ask(Request::ReportGuest(report)).await;
        }
        if self.host.clock.now_ms() < self.memory.resume_from_ms {
            return (self.vm, self.memory);
        }
        let resumed = match pause {
            Some(Pause::NoSpace(devices)) => self.resume_if_room(&devices).await,
            Some(Pause::IoError) => self.resume_if_reachable().await,
            Some(Pause::Suspended | Pause::Other) | None => {
                self.memory.backoff_ms = 0;
                Ok(())
            }
        };
        if let Err(error) = resumed {
            tracing::warn!(vm = self.run.vm_name, %error, "cannot resume a guest that was paused after an I/O error");
        }
        (self.vm, self.memory)
    }

    /// A probe opens new files, so it cannot tell that those of QEMU have failed for good.
    fn count_futile_resumes(&mut self, has_io_error: bool) {
        let was_resumed = std::mem::take(&mut self.memory.was_resumed);
        if !has_io_error {
            self.memory.futile_resumes = 0;
        } else if was_resumed {
            self.memory.futile_resumes = self.memory.futile_resumes.saturating_add(1);
            if self.memory.futile_resumes == FUTILE_RESUMES_MAX {
                let vm = &self.run.vm_name;
                tracing::warn!(
                    vm,
                    "the guest's I/O fails although this host reaches its storage; it may need a restart"
                );
            }
        }
    }

    /// Resumes the guest if this host reaches all domains of its disks.
    async fn resume_if_reachable(&mut self) -> Result<(), HypervisorError> {
        let host = self.host;
        let view = self.host.view.borrow().clone();
        // On the target of a migration, the error lasts until the volume's last extension is mapped.
        if !self.owns_disks() || host.volumes.has_incoming(self.vm) {
            return Ok(());
        }
        let domains: BTreeSet<Uuid> = self.run.disks.iter().filter_map(|disk| disk.domain_id.parse().ok()).collect();
        for domain in domains {
            if self.probe(&view, domain).await.is_none() {
                self.memory.futile_resumes = 0;
                return Ok(());
            }
        }
        let resumed = host.resume_after_error(self.vm, || self.owns_disks()).await;
        self.memory.was_resumed = resumed == Ok(true);
        if resumed != Ok(false) {
            self.memory.backoff_ms = (2 * self.memory.backoff_ms).clamp(RESUME_AGAIN_MS, RESUME_AGAIN_MAX_MS);
            self.memory.resume_from_ms = host.clock.now_ms() + self.memory.backoff_ms;
        }
        resumed.map(drop)
    }

    async fn resume_if_room(&mut self, devices: &[String]) -> Result<(), HypervisorError> {
        let host = self.host;
        let described = host.hypervisor.describe(self.vm).await?;
        let view = host.view.borrow().clone();
        let mut are_all_thin = true;
        for device in devices {
            // The space is known only for a leaf in a domain.
            let disk = described.disks.iter().find(|disk| disk.device == *device && !disk.has_foreign_layer);
            let Some(leaf) = disk.and_then(|disk| disk.chain.last()) else { return Ok(()) };
            if host.volumes.is_thin(leaf) {
                continue;
            }
            are_all_thin = false;
            if !leaf.block && !self.has_room(&view, leaf.domain).await {
                return Ok(());
            }
        }
        // `volumes::growth` resumes such a guest, because only it knows when thin volumes have room.
        if are_all_thin {
            return Ok(());
        }
        let resumed = host.resume_after_error(self.vm, || self.owns_disks()).await;
        if resumed != Ok(false) {
            self.memory.resume_from_ms = host.clock.now_ms() + RESUME_AGAIN_MS;
        }
        resumed.map(drop)
    }

    /// Without current assignments, the run may have ended, and another guest may write the disks.
    fn owns_disks(&self) -> bool {
        let view = self.host.view.borrow();
        let is_settled = |run: &wire::HostRun| run.token == self.run.token && !run.migrating && !run.needs_registration;
        view.offline_since_ms.is_none() && view.run_of(self.vm).is_some_and(is_settled)
    }

    async fn has_room(&self, view: &View, domain: Uuid) -> bool {
        self.probe(view, domain)
            .await
            .is_some_and(|report| report.free_bytes > floor_bytes(report.total_bytes, FLOOR_PERMILLE))
    }

    /// `None` unless the domain answers now.
    async fn probe(&self, view: &View, domain: Uuid) -> Option<DomainReport> {
        let (root, process) = view.domains.get(&domain).or(view.block_domains.get(&domain))?;
        let probe = async {
            let _slot = process.slot().await;
            let mut running = process.run(Order::ProbeDomain(root.clone())).await.ok()?;
            Some(running.ended().await)
        };
        let end = self.host.until(self.host.clock.now_ms() + PROBE_WAIT_MS, probe).await.flatten();
        if let Some(OrderEnd::Outcome(Outcome::Done(Done::DomainProbed(report)))) = end { Some(*report) } else { None }
    }
}

impl VmHost {
    /// Resumes a guest that an I/O error has paused, and returns whether it has.
    pub(in crate::supervisor) async fn resume_after_error(
        &self,
        vm: Uuid,
        is_allowed: impl Fn() -> bool,
    ) -> Result<bool, HypervisorError> {
        // A switch keeps its lock or its note until the guest may write again.
        let Ok(Some(_lock)) = self.run_dir.try_lock(vm) else { return Ok(false) };
        let has_note = |kind| !matches!(self.run_dir.note(kind, vm), Ok(None));
        if has_note(NoteKind::Pause) || has_note(NoteKind::Hold) {
            return Ok(false);
        }
        if self.hypervisor.state(vm).await? != VmState::IoError || !is_allowed() {
            return Ok(false);
        }
        tracing::info!(%vm, "resuming a guest that was paused after an I/O error or for lack of space");
        self.hypervisor.call(vm, Call::Resume).await.map(|()| true)
    }
}
