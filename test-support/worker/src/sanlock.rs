//! The sanlock daemons of several simulated hosts, with their watchdogs.
//!
//! The model has sanlock's timing rules, but keeps host records and lease owners in memory. It only checks that their
//! files, or their records on a LUN, exist. It has no clock: the caller advances it one second at a time, and so decides
//! how long a second is.

use crate::SimulatedStorage;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::LunAccess;
use sdm_host_io::driver::Storage;
use sdm_host_io::lease::FAIL_IO_TIMEOUTS;
use sdm_host_io::lease::HeldLease;
use sdm_host_io::lease::HostView;
use sdm_host_io::lease::Lease;
use sdm_host_io::lease::LeaseDaemon;
use sdm_host_io::lease::LeaseError;
use sdm_host_io::lease::Lockspace;
use sdm_host_io::lease::LockspaceView;
use sdm_host_io::lease::Membership;
use sdm_host_io::lease::Resource;
use sdm_host_io::lease::WATCHDOG_S;
use sdm_host_io::lease::format::resource_name;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use tokio::sync::watch;
use uuid::Uuid;

/// A host renews its id every this many I/O timeouts.
const RENEWAL_IO_TIMEOUTS: u64 = 2;

/// What the daemons need to know about their hosts.
pub trait HostConditions {
    /// Whether the host's I/O under this path succeeds.
    fn reaches(&self, host: &str, path: &Path) -> bool;

    /// Whether a write of the host to this volume is still in flight. Its process cannot exit until the write ends.
    fn is_writing(&self, host: &str, volume: Uuid) -> bool;
}

/// A domain, and one of its volumes or none for the domain lease.
type LeaseName = (Uuid, Option<Uuid>);

/// A host id's record in a lockspace.
#[derive(Debug, Clone, PartialEq, Eq)]
struct HostRecord {
    host: String,
    generation: u64,
    io_timeout_s: u64,
    /// `None` after the host has left.
    renewed_s: Option<u64>,
}

impl HostRecord {
    fn dead_after_s(&self) -> u64 {
        FAIL_IO_TIMEOUTS * self.io_timeout_s + WATCHDOG_S
    }
}

/// A record as one daemon last read it.
#[derive(Debug)]
struct Observation {
    record: HostRecord,
    since_s: u64,
    has_changed: bool,
}

/// A daemon's membership in a lockspace. It has joined once it has read the other hosts.
#[derive(Debug)]
struct Space {
    lockspace: Lockspace,
    generation: u64,
    io_timeout_s: u64,
    renewed_s: u64,
    is_reachable: bool,
    /// Renewals failed for too long. The daemon drops the lockspace when its holders have exited.
    has_failed: bool,
    hosts: BTreeMap<u32, Observation>,
    /// The leases of this host. Each channel closes when its process gives up the lease, and `true` kills the process.
    holders: BTreeMap<Option<Uuid>, watch::Sender<bool>>,
}

impl Space {
    fn is_joined(&self) -> bool {
        !self.has_failed && !self.hosts.is_empty()
    }

    /// The last second before other hosts may consider this one dead.
    fn reset_s(&self) -> u64 {
        self.renewed_s + FAIL_IO_TIMEOUTS * self.io_timeout_s + WATCHDOG_S - 1
    }

    fn renew(&mut self, records: &mut BTreeMap<(Uuid, u32), HostRecord>, now_s: u64) {
        let Lockspace { domain, host_id, .. } = self.lockspace;
        let Some(own) = records.get_mut(&(domain, host_id)).filter(|own| own.generation == self.generation) else {
            return;
        };
        (own.renewed_s, self.renewed_s) = (Some(now_s), now_s);
        for ((_, id), record) in records.range((domain, 0)..=(domain, u32::MAX)) {
            let known = self.hosts.get(id);
            if known.is_none_or(|known| known.record != *record) {
                let has_changed = known.is_some();
                self.hosts.insert(*id, Observation { record: record.clone(), since_s: now_s, has_changed });
            }
        }
    }
}

#[derive(Debug, Default)]
struct Host {
    has_watchdog: bool,
    is_daemon_dead: bool,
    /// When the watchdog fires, because the daemon died while it was in a lockspace.
    reset_s: Option<u64>,
    spaces: BTreeMap<Uuid, Space>,
}

#[derive(Debug, Default)]
struct State {
    now_s: u64,
    hosts: BTreeMap<String, Host>,
    records: BTreeMap<(Uuid, u32), HostRecord>,
    /// The host id and generation that each lease file names.
    owners: BTreeMap<LeaseName, (u32, u64)>,
    counts: BTreeMap<&'static str, u64>,
}

impl State {
    fn running(&mut self, host: &str) -> Result<&mut Host, LeaseError> {
        self.hosts.get_mut(host).filter(|host| !host.is_daemon_dead).ok_or_else(|| LeaseError::Daemon {
            message: "the sanlock daemon is not running".to_owned(),
            hint: "start it".to_owned(),
        })
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }
}

fn storage_error(what: &str, file: &Path) -> LeaseError {
    LeaseError::Storage { message: format!("{} {what}", file.display()), hint: "check the storage".to_owned() }
}

/// All hosts that share a storage. Clones are the same hosts.
#[derive(Debug, Clone)]
pub struct SimulatedSanlock {
    state: Arc<Mutex<State>>,
    files: SimulatedStorage,
    seconds: watch::Sender<()>,
}

impl SimulatedSanlock {
    pub fn new(files: SimulatedStorage) -> Self {
        Self { state: Arc::default(), files, seconds: watch::Sender::new(()) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add_host(&self, host: &str, has_watchdog: bool) {
        self.state().hosts.insert(host.to_owned(), Host { has_watchdog, ..Host::default() });
    }

    pub fn daemon(&self, host: &str) -> Arc<dyn LeaseDaemon> {
        Arc::new(SimulatedDaemon { sanlock: self.clone(), host: host.to_owned() })
    }

    pub fn now_s(&self) -> u64 {
        self.state().now_s
    }

    /// How often each notable event occurred.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.state().counts.clone()
    }

    /// Whether a watchdog is about to reset a host whose daemon died.
    pub fn awaits_reset(&self) -> bool {
        self.state().hosts.values().any(|host| host.reset_s.is_some())
    }

    /// Whether the host has not renewed one of its host ids for so long that others may consider it dead.
    pub fn has_expired(&self, host: &str) -> bool {
        let state = self.state();
        let mut records = state.records.values().filter(|record| record.host == host);
        records.any(|record| record.renewed_s.is_some_and(|at| at + record.dead_after_s() <= state.now_s))
    }

    /// The host loses power. Its daemon runs again after the boot, without lockspaces.
    pub fn reset(&self, host: &str) {
        if let Some(host) = self.state().hosts.get_mut(host) {
            *host = Host { has_watchdog: host.has_watchdog, ..Host::default() };
        }
    }

    pub fn kill_daemon(&self, host: &str) {
        if let Ok(host) = self.state().running(host) {
            host.is_daemon_dead = true;
            host.reset_s = host.spaces.values().map(Space::reset_s).min().filter(|_| host.has_watchdog);
            host.spaces.clear();
        }
    }

    /// Does nothing while the watchdog is about to fire.
    pub fn restart_daemon(&self, host: &str) {
        if let Some(host) = self.state().hosts.get_mut(host).filter(|host| host.reset_s.is_none()) {
            host.is_daemon_dead = false;
        }
    }

    /// Lets one second pass. Returns the hosts whose watchdog fires, which the caller must stop and `reset`.
    pub fn advance(&self, conditions: &impl HostConditions) -> Vec<String> {
        let mut state = self.state();
        state.now_s += 1;
        let State { now_s, hosts, records, owners, counts } = &mut *state;
        let (now_s, mut fired) = (*now_s, Vec::new());
        for (name, host) in hosts {
            for (domain, space) in &mut host.spaces {
                space.is_reachable = conditions.reaches(name, &space.lockspace.file());
                let age_s = now_s - space.renewed_s;
                if age_s >= FAIL_IO_TIMEOUTS * space.io_timeout_s && !space.has_failed {
                    space.has_failed = true;
                    *counts.entry("lockspace-lost").or_default() += 1;
                    for holder in space.holders.values() {
                        *counts.entry("lease-holder-killed").or_default() += 1;
                        holder.send_replace(true);
                    }
                }
                let can_write = space.is_reachable && !space.has_failed;
                if can_write && age_s >= RENEWAL_IO_TIMEOUTS * space.io_timeout_s {
                    space.renew(records, now_s);
                }
                space.holders.retain(|volume, holder| {
                    let has_exited = holder.is_closed() && !volume.is_some_and(|id| conditions.is_writing(name, id));
                    if has_exited && can_write {
                        owners.remove(&(*domain, *volume));
                    }
                    !(has_exited && (can_write || space.has_failed))
                });
            }
            host.spaces.retain(|_, space| !space.has_failed || !space.holders.is_empty());
            let mut resets = host.spaces.values().map(Space::reset_s).chain(host.reset_s);
            if host.has_watchdog && resets.any(|reset_s| reset_s <= now_s) {
                fired.push(name.clone());
            }
        }
        self.seconds.send_replace(());
        fired
    }

    /// Calls `step` after each second until it has a result.
    async fn until<T>(
        &self,
        mut step: impl FnMut(&mut State) -> Result<Option<T>, LeaseError>,
    ) -> Result<T, LeaseError> {
        let mut seconds = self.seconds.subscribe();
        loop {
            // The sender lives in `self`.
            let _ = seconds.changed().await;
            if let Some(result) = step(&mut self.state())? {
                return Ok(result);
            }
        }
    }

    async fn require_initialized(&self, lockspace: &Lockspace, file: &str) -> Result<(), LeaseError> {
        let root = lockspace.path.join(lockspace.domain.to_string());
        let stat = async { self.files.open_root(&root).await.ok()?.stat(&EntryPath::parse(file).ok()?).await.ok()? };
        match stat.await {
            Some(stat) if stat.bytes > 0 => Ok(()),
            _ => Err(storage_error("is missing or not initialized", &root.join(file))),
        }
    }

    /// Checks that the record at this offset of the LUN names the lockspace and the resource.
    async fn require_record(&self, lockspace: &Lockspace, offset: u64, resource: &str) -> Result<(), LeaseError> {
        let (lun, mut sector) = (&lockspace.path, [0; 4096]);
        let opened = self.files.open_lun(lun, LunAccess::Read).await;
        let is_read = opened.and_then(|opened| opened.read_at(&mut sector, offset)).is_ok();
        let record = String::from_utf8_lossy(&sector[..512]);
        if is_read && record.contains(&lockspace.domain.to_string()) && record.contains(resource) {
            return Ok(());
        }
        Err(storage_error(&format!("has no valid lease record at offset {offset}"), lun))
    }
}

#[derive(Debug)]
struct SimulatedDaemon {
    sanlock: SimulatedSanlock,
    host: String,
}

impl SimulatedDaemon {
    /// Writes the host's record, unless another host may still use the id. `first` is the first reading of the record.
    fn claim_id(
        &self,
        state: &mut State,
        lockspace: &Lockspace,
        io_timeout_s: u64,
        first: &mut Option<(HostRecord, u64)>,
    ) -> Result<Option<()>, LeaseError> {
        if state.running(&self.host)?.spaces.contains_key(&lockspace.domain) {
            return Ok(Some(()));
        }
        let (id, now_s) = ((lockspace.domain, lockspace.host_id), state.now_s);
        let old = state.records.get(&id);
        if let Some(old) = old.filter(|old| old.host != self.host && old.renewed_s.is_some()) {
            let (read, since_s) = first.get_or_insert_with(|| (old.clone(), now_s));
            if read != old {
                return Err(LeaseError::HostIdInUse);
            }
            if now_s - *since_s <= old.dead_after_s() {
                return Ok(None);
            }
        }
        let generation = old.map_or(0, |old| old.generation) + 1;
        let record = HostRecord { host: self.host.clone(), generation, io_timeout_s, renewed_s: Some(now_s) };
        state.records.insert(id, record);
        let space = Space {
            lockspace: lockspace.clone(),
            generation,
            io_timeout_s,
            renewed_s: now_s,
            is_reachable: true,
            has_failed: false,
            hosts: BTreeMap::new(),
            holders: BTreeMap::new(),
        };
        state.running(&self.host)?.spaces.insert(lockspace.domain, space);
        Ok(Some(()))
    }

    /// Takes the lease, unless its owner may be alive. `first` is the first reading of the owner's record.
    fn claim_lease(
        &self,
        state: &mut State,
        name: LeaseName,
        first: &mut Option<HostRecord>,
    ) -> Result<Option<watch::Receiver<bool>>, LeaseError> {
        let (domain, volume) = name;
        let (now_s, owner) = (state.now_s, state.owners.get(&name).copied());
        // An owner that has left the lockspace, or has joined it again, holds nothing.
        let owner = owner.and_then(|(id, generation)| {
            let record = state.records.get(&(domain, id))?;
            (record.generation == generation && record.renewed_s.is_some()).then(|| (id, record.clone()))
        });
        let space = state.running(&self.host)?.spaces.get_mut(&domain);
        let space = space.filter(|space| space.is_joined()).ok_or(LeaseError::NotJoined)?;
        if !space.is_reachable {
            return Err(storage_error("does not respond", &space.lockspace.path));
        }
        if space.holders.contains_key(&volume) {
            return Err(LeaseError::Held { host_id: Some(space.lockspace.host_id) });
        }
        if let Some((id, record)) = &owner {
            if first.get_or_insert_with(|| record.clone()) != record {
                state.count("lease-refused");
                return Err(LeaseError::Held { host_id: Some(*id) });
            }
            let is_dead = |seen: &Observation| seen.record == *record && now_s - seen.since_s > record.dead_after_s();
            if !space.hosts.get(id).is_some_and(is_dead) {
                return Ok(None);
            }
        }
        let (holder, killed) = watch::channel(false);
        space.holders.insert(volume, holder);
        let own = (space.lockspace.host_id, space.generation);
        state.owners.insert(name, own);
        state.count(if owner.is_some() { "lease-taken-from-dead-host" } else { "lease-acquired" });
        Ok(Some(killed))
    }
}

impl LeaseDaemon for SimulatedDaemon {
    fn membership(&self, domain: Uuid) -> BoxFuture<'_, Result<Membership, LeaseError>> {
        async move {
            let mut state = self.sanlock.state();
            let now_s = state.now_s;
            let host = state.running(&self.host)?;
            let Some(space) = host.spaces.get(&domain) else { return Ok(Membership::Absent) };
            if !space.is_joined() {
                return Ok(Membership::Changing);
            }
            let hosts = space.hosts.iter().map(|(id, seen)| HostView {
                host_id: *id,
                generation: seen.record.generation,
                io_timeout_s: seen.record.io_timeout_s,
                free: seen.record.renewed_s.is_none(),
                seen_renewing: seen.has_changed,
                silent_s: now_s - seen.since_s,
            });
            Ok(Membership::Joined(LockspaceView {
                host_id: space.lockspace.host_id,
                generation: space.generation,
                io_timeout_s: space.io_timeout_s,
                watchdog: host.has_watchdog,
                late_watchdog_s: 0,
                alignment_bytes: 0,
                age_s: now_s - space.renewed_s,
                hosts: hosts.collect(),
            }))
        }
        .boxed()
    }

    fn held_volumes(&self) -> BoxFuture<'_, Result<Vec<Uuid>, LeaseError>> {
        async move {
            let mut state = self.sanlock.state();
            let holders = state.running(&self.host)?.spaces.values().flat_map(|space| &space.holders);
            Ok(holders.filter(|(_, holder)| !holder.is_closed()).filter_map(|(volume, _)| *volume).collect())
        }
        .boxed()
    }

    fn join(&self, lockspace: Lockspace, io_timeout_s: u32) -> BoxFuture<'_, Result<(), LeaseError>> {
        async move {
            match lockspace.offset {
                Some(offset) => self.sanlock.require_record(&lockspace, offset, "").await?,
                None => self.sanlock.require_initialized(&lockspace, "dom_md/ids").await?,
            }
            let mut first = None;
            self.sanlock.until(|state| self.claim_id(state, &lockspace, io_timeout_s.into(), &mut first)).await?;
            let joined = |state: &mut State| match state.running(&self.host)?.spaces.get(&lockspace.domain) {
                Some(space) => Ok(space.is_joined().then_some(())),
                None => Err(storage_error("does not respond", &lockspace.file())),
            };
            self.sanlock.until(joined).await
        }
        .boxed()
    }

    fn leave(&self, lockspace: Lockspace) -> BoxFuture<'_, Result<(), LeaseError>> {
        let leave = move |state: &mut State| {
            let spaces = &mut state.running(&self.host)?.spaces;
            if spaces.get(&lockspace.domain).is_some_and(|space| space.holders.is_empty())
                && let Some(space) = spaces.remove(&lockspace.domain).filter(|space| space.is_reachable)
                && let Some(record) = state.records.get_mut(&(lockspace.domain, space.lockspace.host_id))
                && record.generation == space.generation
            {
                record.renewed_s = None;
            }
            Ok(Some(()))
        };
        self.sanlock.until(leave).boxed()
    }

    fn acquire(&self, lease: Lease) -> BoxFuture<'_, Result<Box<dyn HeldLease>, LeaseError>> {
        async move {
            let (file, volume) = match lease.resource {
                Resource::Domain => ("dom_md/leases".to_owned(), None),
                Resource::Volume { placement, volume } => (format!("images/{placement}/{volume}.lease"), Some(volume)),
            };
            match lease.offset {
                Some(at) => self.sanlock.require_record(&lease.lockspace, at, &resource_name(lease.resource)).await?,
                None => self.sanlock.require_initialized(&lease.lockspace, &file).await?,
            }
            let (name, mut first) = ((lease.lockspace.domain, volume), None);
            let killed = self.sanlock.until(|state| self.claim_lease(state, name, &mut first)).await?;
            Ok(Box::new(SimulatedLease { sanlock: self.sanlock.clone(), killed }) as Box<dyn HeldLease>)
        }
        .boxed()
    }
}

struct SimulatedLease {
    sanlock: SimulatedSanlock,
    killed: watch::Receiver<bool>,
}

impl HeldLease for SimulatedLease {
    fn lost(&mut self) -> BoxFuture<'_, ()> {
        // The channel closes when the daemon dies.
        self.killed.wait_for(|killed| *killed).map(drop).boxed()
    }

    fn release(self: Box<Self>) -> BoxFuture<'static, Result<(), LeaseError>> {
        let Self { sanlock, killed } = *self;
        drop(killed);
        async move { sanlock.until(|_| Ok(Some(()))).await }.boxed()
    }
}
