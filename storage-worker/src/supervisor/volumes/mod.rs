//! Keeps this host's devices in step with its assignments, and extends thin volumes without a member (docs/adr/0031).
//!
//! ```text
//!  assignments ──► Volumes ◄── growth ◄──► libvirt
//!                     └──────► rounds ──► I/O process ──► LUN and mapper
//! ```
//!
//! - `reserve_usage`: the extensions that the cluster does not know yet.
//! - `rounds`: loads and removes the devices of one domain, and reports its extensions.
//! - `step`: the size of an extension.
//! - `growth`: sets libvirt's thresholds, and resumes the guests that have waited for space.

mod growth;
mod reserve_usage;
mod rounds;
mod step;

use super::attempt::AttemptContext;
use super::runs::VmHost;
use reserve_usage::ReserveUsage;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::mapper::Device;
use sdm_host_io::runs::NoteKind;
use sdm_host_io::runs::RunDir;
use sdm_proto::block::ExtentSet;
use sdm_proto::guests::HostVolume;
use sdm_proto::guests::HostVolumes;
use sdm_proto::guests::MapMode;
use sdm_proto::guests::device_name;
use sdm_proto::order::wire;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use step::Step;
use tokio::sync::Notify;
use tokio::sync::watch;
use tokio::task::JoinSet;
use uuid::Uuid;

pub(super) struct Volumes {
    run_dir: Arc<dyn RunDir>,
    domains: Mutex<BTreeMap<Uuid, DomainVolumes>>,
    /// Changes when a domain is added or has finished a round.
    progress: watch::Sender<()>,
}

struct DomainVolumes {
    reserve_usage: ReserveUsage,
    /// Whether `reserve_usage.assigned` is current, and whether devices that it omits may be removed.
    is_online: bool,
    may_remove: bool,
    /// By grant: the extents that a guest needs, and its last extension.
    wanted: BTreeMap<Token, u32>,
    steps: BTreeMap<Token, Step>,
    /// The allocations for which a guest waits, and when that was first and last seen.
    urgent: BTreeMap<Token, (u64, u64)>,
    /// Counts the requests for a round that lists the devices, and those that are done.
    requested: u64,
    answered: u64,
    /// The results of the last rounds.
    failures: BTreeMap<Token, String>,
    devices: Result<Vec<Device>, String>,
    wake: Arc<Notify>,
}

impl DomainVolumes {
    fn new(usage: ReserveUsage) -> Self {
        Self {
            reserve_usage: usage,
            is_online: false,
            may_remove: false,
            wanted: BTreeMap::new(),
            steps: BTreeMap::new(),
            urgent: BTreeMap::new(),
            requested: 0,
            answered: 0,
            failures: BTreeMap::new(),
            devices: Ok(Vec::new()),
            wake: Arc::default(),
        }
    }

    fn request_round(&mut self) -> u64 {
        self.requested += 1;
        self.wake.notify_one();
        self.requested
    }

    /// Whether a device of the allocation or of its lease is left, although the assignments no longer have it.
    fn has_leftover(&self, allocation: Token) -> bool {
        let name = device_name(self.reserve_usage.assigned.domain.domain, allocation);
        let is_own =
            |device: &Device| device.name.strip_suffix(sdm_proto::guests::LEASE_SUFFIX).unwrap_or(&device.name) == name;
        let is_assigned = self.reserve_usage.assigned.volumes.iter().any(|volume| volume.allocation.id == allocation);
        if is_assigned {
            return false;
        }
        match &self.devices {
            Ok(devices) => devices.iter().any(is_own),
            // Without a list, the device may still exist.
            Err(_) => true,
        }
    }

    fn thin(&self, volume: Uuid) -> Option<(&HostVolume, Token)> {
        for known in &self.reserve_usage.assigned.volumes {
            if known.allocation.volume == volume
                && let MapMode::Thin { grant, .. } = known.mode
            {
                return Some((known, grant));
            }
        }
        None
    }
}

fn unmapped(cause: &str) -> Refusal {
    Refusal::new(
        Class::Precondition,
        Reason::MapperUnavailable,
        format!("cannot map a volume of a block domain: {cause}"),
    )
    .hint("on the VM's host, run `systemctl enable --now sdm-mapper`, and check the LUN")
}

impl Volumes {
    /// Continues from the notes of an earlier worker, so that guests also grow after a restart without members.
    pub fn new(run_dir: Arc<dyn RunDir>) -> Self {
        let mut domains = BTreeMap::new();
        for domain in run_dir.noted_vms(NoteKind::Volumes).unwrap_or_default() {
            let Ok(Some(note)) = run_dir.note(NoteKind::Volumes, domain) else { continue };
            match wire::decoded(&note) {
                Ok(usage) => {
                    domains.insert(domain, DomainVolumes::new(usage));
                }
                Err(error) => tracing::error!(%domain, %error, "cannot read the note of a domain's volumes"),
            }
        }
        Self { domains: Mutex::new(domains), run_dir, progress: watch::Sender::default() }
    }

    fn domains(&self) -> MutexGuard<'_, BTreeMap<Uuid, DomainVolumes>> {
        self.domains.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn store(&self, usage: &ReserveUsage) -> Result<(), String> {
        let written = self.run_dir.write_note(NoteKind::Volumes, usage.assigned.domain.domain, &wire::encoded(usage));
        written.map_err(|error| format!("cannot write to /run/sdm/notes: {error}"))
    }

    /// Takes new assignments. Call it before any of their attempts starts.
    pub fn follow(&self, assignments: &[HostVolumes], may_remove: bool) {
        let mut domains = self.domains();
        for assigned in assignments {
            domains
                .entry(assigned.domain.domain)
                .or_insert_with(|| DomainVolumes::new(ReserveUsage::new(assigned.clone())));
        }
        for (id, domain) in domains.iter_mut() {
            let old = &domain.reserve_usage.assigned;
            let empty = || HostVolumes {
                volumes: Vec::new(),
                growths: Vec::new(),
                reserve: ExtentSet::default(),
                surplus: 0,
                ..old.clone()
            };
            let assigned =
                assignments.iter().find(|assigned| assigned.domain.domain == *id).cloned().unwrap_or_else(empty);
            let is_unchanged = assigned == *old && domain.is_online && domain.may_remove == may_remove;
            if is_unchanged {
                continue;
            }
            domain.wanted.retain(|grant, _| assigned.growths.contains(grant));
            domain.steps.retain(|grant, _| assigned.growths.contains(grant));
            domain.reserve_usage.follow(assigned);
            domain.is_online = true;
            domain.may_remove = may_remove;
            // The round fails with the same error.
            _ = self.store(&domain.reserve_usage);
            domain.request_round();
        }
        self.progress.send_replace(());
    }

    pub fn go_offline(&self) {
        for domain in self.domains().values_mut() {
            domain.is_online = false;
        }
    }

    pub fn is_thin(&self, volume: &StableVolume) -> bool {
        self.domains().get(&volume.domain).is_some_and(|domain| domain.thin(volume.volume).is_some())
    }

    /// Whether the source of the VM's migration may still have extents that this host has not mapped.
    pub fn has_incoming(&self, vm: Uuid) -> bool {
        let is_incoming = |volume: &HostVolume| volume.vm == Some(vm) && volume.mode == MapMode::Incoming;
        self.domains().values().any(|domain| domain.reserve_usage.loaded.values().any(is_incoming))
    }

    /// Extends a thin volume if QEMU has written it up to an offset within its headroom.
    fn reached(&self, volume: &StableVolume, offset: u64, now_ms: u64) {
        let mut domains = self.domains();
        let Some(domain) = domains.get_mut(&volume.domain) else { return };
        let Some((known, grant)) = domain.thin(volume.volume) else { return };
        let allocation = domain.reserve_usage.extended(known).allocation;
        let headroom = domain.reserve_usage.assigned.headroom_of(known);
        let last = domain.steps.get(&grant).copied();
        let is_near = |count: u32| offset >= Step::threshold(last.as_ref(), headroom, count);
        let count = allocation.extent_count();
        let is_extension_pending = domain.wanted.get(&grant).is_some_and(|wanted| *wanted > count);
        if is_near(count) && !is_extension_pending {
            let step = Step::after(last.as_ref(), headroom, offset, now_ms);
            domain.wanted.insert(grant, step.extended_count(headroom, count));
            domain.steps.insert(grant, step);
        }
        let loaded = domain.reserve_usage.loaded.get(&allocation.id);
        let is_urgent = loaded.is_none_or(|loaded| is_near(loaded.allocation.extent_count()));
        if is_urgent {
            let (_, last_seen_ms) = domain.urgent.entry(allocation.id).or_insert((now_ms, now_ms));
            *last_seen_ms = now_ms;
            domain.wake.notify_one();
        }
    }

    /// Looks at a domain after a round that began after this call. `None` if the host has no devices there.
    async fn after_round<T>(&self, id: Uuid, look: impl FnOnce(&DomainVolumes) -> T) -> Option<T> {
        let mut progress = self.progress.subscribe();
        let round = self.domains().get_mut(&id)?.request_round();
        loop {
            {
                let domains = self.domains();
                let domain = domains.get(&id)?;
                if domain.answered >= round {
                    return Some(look(domain));
                }
            }
            progress.changed().await.ok()?;
        }
    }

    /// Waits until the disks have their devices. With `unused`, no device that they write may be open.
    pub async fn require_devices(&self, disks: &[Uuid], unused: bool) -> Result<(), Refusal> {
        let is_named = |volume: &&HostVolume| volume.disks.iter().any(|disk| disks.contains(disk));
        let has_disk =
            |domain: &DomainVolumes| domain.reserve_usage.assigned.volumes.iter().any(|volume| is_named(&volume));
        let ids: Vec<Uuid> = self.domains().iter().filter(|(_, domain)| has_disk(domain)).map(|(id, _)| *id).collect();
        for id in ids {
            let check = |domain: &DomainVolumes| {
                let devices = domain.devices.as_ref().map_err(|cause| unmapped(cause))?;
                for volume in domain.reserve_usage.assigned.volumes.iter().filter(is_named) {
                    let name = device_name(id, volume.allocation.id);
                    if !unused && let Some(cause) = domain.failures.get(&volume.allocation.id) {
                        return Err(unmapped(cause));
                    }
                    let must_be_closed = unused && volume.mode != MapMode::ReadOnly;
                    if must_be_closed && devices.iter().any(|it| it.name == name && it.is_open) {
                        let message =
                            format!("a process has the device {}/{name} open", sdm_host_io::mapper::nodes_directory());
                        return Err(Refusal::new(Class::Precondition, Reason::VolumeInUse, message)
                            .hint("find it with fuser, and end it"));
                    }
                }
                Ok(())
            };
            self.after_round(id, check).await.transpose()?;
        }
        Ok(())
    }

    /// Waits until the thin volumes of the disks have the size that the cluster has planned. Without a reserve, it never ends.
    pub async fn await_planned_sizes(&self, disks: &[Uuid]) {
        let is_short = |domain: &DomainVolumes| {
            let usage = &domain.reserve_usage;
            let volumes = usage.assigned.volumes.iter();
            let mut named = volumes.filter(|volume| volume.disks.iter().any(|disk| disks.contains(disk)));
            named.any(|volume| usage.is_below_minimum(volume))
        };
        let mut progress = self.progress.subscribe();
        loop {
            let must_wait = self.domains().values().any(is_short);
            if !must_wait || progress.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until this host no longer extends the allocations, and has removed their devices unless it still needs them.
    pub async fn await_release(&self, id: Uuid, allocations: &[Token]) {
        let is_left = |domain: &DomainVolumes| allocations.iter().any(|allocation| domain.has_leftover(*allocation));
        let mut progress = self.progress.subscribe();
        let mut must_wait = !allocations.is_empty() && self.after_round(id, is_left).await == Some(true);
        // A domain with leftovers repeats its rounds by itself.
        while must_wait && progress.changed().await.is_ok() {
            must_wait = self.domains().get(&id).is_some_and(is_left);
        }
    }
}

/// Runs until it is dropped.
pub(super) async fn run(host: Arc<VmHost>, context: AttemptContext) {
    let domains = async {
        let mut progress = host.volumes.progress.subscribe();
        let mut tasks = JoinSet::new();
        let mut running = BTreeSet::new();
        loop {
            for id in host.volumes.domains().keys() {
                let is_new = running.insert(*id);
                if is_new {
                    tasks.spawn(rounds::run(Arc::clone(&host), context.clone(), *id));
                }
            }
            tokio::select! {
                biased;
                Some(Ok(id)) = tasks.join_next() => { running.remove(&id); }
                _ = progress.changed() => {}
            }
        }
    };
    futures_util::future::join(domains, growth::run(Arc::clone(&host))).await;
}
