//! Sets libvirt's thresholds on thin volumes, acts on their events, and resumes the guests that have waited for space.

use super::step::Step;
use crate::supervisor::runs::VmHost;
use sdm_host_io::hypervisor::DiskEvent;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::Pause;
use sdm_proto::guests::MapMode;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use uuid::Uuid;

/// The interval while a VM migrates, or does not have one of its volumes yet.
const POLL_MS: u64 = 200;

/// A threshold that was passed fires at the next write, so setting it again makes up for a lost event.
const REPEAT_MS: u64 = 2_000;
const REPEAT_PER_VM_MS: u64 = 20;

/// The least time between two resumes on the same tables. An array can be full although a volume is not.
const RESUME_AGAIN_MS: u64 = 10_000;

/// libvirt does not answer about a VM whose hook runs, and sets no threshold once a migration has begun.
const ANSWER_WAIT_MS: u64 = 3_000;

const QUEUED_EVENTS_MAX: usize = 1024;

/// A device of a VM that grows.
#[derive(Clone, PartialEq)]
struct Watched {
    domain: Uuid,
    volume: Uuid,
    bytes: u64,
    threshold: u64,
    is_incoming: bool,
    is_migrating: bool,
}

/// What the last examination of a VM has found and done.
#[derive(Default)]
struct Memory {
    watched: Vec<Watched>,
    due_ms: u64,
    /// The devices and the time of the last resume.
    watched_at_resume: Vec<Watched>,
    resumed_ms: u64,
}

fn watched(host: &VmHost) -> BTreeMap<Uuid, Vec<Watched>> {
    let mut vms = BTreeMap::<_, Vec<_>>::new();
    for (id, domain) in host.volumes.domains().iter() {
        for loaded in domain.reserve_usage.loaded.values() {
            let (Some(vm), MapMode::Thin { .. } | MapMode::Incoming) = (loaded.vm, loaded.mode) else { continue };
            let count = loaded.allocation.extent_count();
            let headroom = domain.reserve_usage.assigned.headroom_of(loaded);
            let last = if let MapMode::Thin { grant, .. } = loaded.mode { domain.steps.get(&grant) } else { None };
            // libvirt takes a threshold of 0 for none.
            let threshold = Step::threshold(last, headroom, count).max(1);
            let bytes = u64::from(count) * headroom.extent_bytes;
            vms.entry(vm).or_default().push(Watched {
                domain: *id,
                volume: loaded.allocation.volume,
                bytes,
                threshold,
                is_incoming: loaded.mode == MapMode::Incoming,
                is_migrating: loaded.is_migrating,
            });
        }
    }
    vms
}

/// Runs until it is dropped. A host without thin guests makes no call.
pub(super) async fn run(host: Arc<VmHost>) {
    let mut progress = host.volumes.progress.subscribe();
    while !watched(&host).is_empty() || progress.changed().await.is_ok() {
        if watched(&host).is_empty() {
            continue;
        }
        let (sender, events) = mpsc::channel(QUEUED_EVENTS_MAX);
        let subscription = async {
            loop {
                let _ = host.hypervisor.watch_disks(sender.clone()).await;
                host.clock.sleep_until(host.clock.now_ms() + REPEAT_MS).await;
            }
        };
        tokio::select! {
            biased;
            () = subscription => {}
            () = attend_all(&host, events) => {}
        }
    }
}

/// Returns when no VM has a thin volume.
async fn attend_all(host: &Arc<VmHost>, mut events: mpsc::Receiver<DiskEvent>) {
    let mut progress = host.volumes.progress.subscribe();
    let mut tasks = JoinSet::new();
    let mut memories = BTreeMap::<Uuid, Memory>::new();
    // The VMs that a task is examining.
    let mut busy = BTreeSet::<Uuid>::new();
    // The VMs that have had an I/O error since their last examination began.
    let mut failed = BTreeSet::<Uuid>::new();
    let mut vms = watched(host);
    let mut poll_ms = 0;
    while !vms.is_empty() {
        tokio::select! {
            biased;
            Some(event) = events.recv() => match event {
                DiskEvent::Threshold { volume, offset } => host.volumes.reached(&volume, offset, host.clock.now_ms()),
                DiskEvent::IoError { vm } => _ = failed.insert(vm),
            },
            Some(Ok((vm, memory))) = tasks.join_next() => {
                busy.remove(&vm);
                memories.insert(vm, memory);
            }
            _ = progress.changed() => vms = watched(host),
            () = host.clock.sleep_until(poll_ms) => poll_ms = host.clock.now_ms() + POLL_MS,
        }
        memories.retain(|vm, _| vms.contains_key(vm));
        failed.retain(|vm| vms.contains_key(vm));
        let now_ms = host.clock.now_ms();
        let repeat_ms = REPEAT_MS.max(vms.len() as u64 * REPEAT_PER_VM_MS);
        for (&vm, watched) in &vms {
            let is_current =
                memories.get(&vm).is_some_and(|memory| memory.watched == *watched && now_ms < memory.due_ms);
            let is_due = !is_current || failed.contains(&vm);
            if !is_due || busy.contains(&vm) {
                continue;
            }
            busy.insert(vm);
            let mut memory = Memory { watched: watched.clone(), ..memories.remove(&vm).unwrap_or_default() };
            let host = Arc::clone(host);
            let has_failed = failed.remove(&vm);
            tasks.spawn(async move {
                let is_armed =
                    host.until(now_ms + ANSWER_WAIT_MS, arm(&host, vm, &memory.watched)).await == Some(Ok(true));
                if let Err(error) = resume(&host, vm, &mut memory).await
                    && error != HypervisorError::NotRunning
                {
                    tracing::debug!(%vm, %error, "cannot examine a guest with thin disks");
                }
                // The event of an error comes before the pause.
                let delay_ms = if is_armed && !has_failed { repeat_ms } else { POLL_MS };
                memory.due_ms = host.clock.now_ms() + delay_ms;
                (vm, memory)
            });
        }
    }
}

/// Returns whether events now cover all volumes.
async fn arm(host: &VmHost, vm: Uuid, watched: &[Watched]) -> Result<bool, HypervisorError> {
    if watched.iter().any(|it| it.is_migrating || it.is_incoming) {
        return check_room(host, vm, watched, |_| true).await.map(|_| false);
    }
    host.hypervisor.set_thresholds(vm, watched.iter().map(|it| (it.domain, it.volume, it.threshold)).collect()).await
}

/// Extends the leaves of the selected devices if they need it. Returns how many of them are thin and have room.
async fn check_room(
    host: &VmHost,
    vm: Uuid,
    watched: &[Watched],
    is_selected: impl Fn(&String) -> bool,
) -> Result<usize, HypervisorError> {
    let mut with_room = 0;
    for disk in host.hypervisor.describe(vm).await?.disks.into_iter().filter(|disk| is_selected(&disk.device)) {
        let Some(leaf) = disk.chain.last() else { continue };
        let is_leaf = |it: &&Watched| it.domain == leaf.domain && it.volume == leaf.volume && !it.is_incoming;
        let Some(known) = watched.iter().find(is_leaf) else { continue };
        let offset = host.hypervisor.highest_write(vm, disk.device).await?;
        host.volumes.reached(leaf, offset, host.clock.now_ms());
        if offset <= known.bytes {
            with_room += 1;
        }
    }
    Ok(with_room)
}

async fn resume(host: &VmHost, vm: Uuid, memory: &mut Memory) -> Result<(), HypervisorError> {
    let Memory { watched, watched_at_resume, resumed_ms, .. } = memory;
    let is_incoming = watched.iter().any(|it| it.is_incoming);
    let has_changed = *watched_at_resume != *watched;
    let may_resume = match host.hypervisor.pause(vm).await? {
        Some(Pause::NoSpace(devices)) => {
            let with_room = check_room(host, vm, watched, |device| devices.contains(device)).await?;
            let all_have_room = with_room == devices.len();
            all_have_room && (has_changed || host.clock.now_ms() >= *resumed_ms + RESUME_AGAIN_MS)
        }
        // The last segment on a migration's target causes these. `runs::guests` handles all other causes.
        Some(Pause::IoError) => !is_incoming && has_changed,
        Some(Pause::Suspended | Pause::Other) | None => false,
    };
    if may_resume && host.resume_after_error(vm, || true).await? {
        watched_at_resume.clone_from(watched);
        *resumed_ms = host.clock.now_ms();
    }
    Ok(())
}
