//! The nemesis injects faults while the clients work, and undoes each after a while. It runs between simulation steps,
//! outside every host.
//!
//! - `draw`: random faults
//! - `targeted`: faults that are triggered by an event
//! - `in_place`: faults in the middle of in-place work or of work on a LUN, and watchdogs
//! - `disks`: disk failures and power cuts
//! - `vms`: faults of QEMU and libvirtd, and faults at the steps of a live operation

mod disks;
mod draw;
mod in_place;
mod targeted;
mod vms;

use self::in_place::DeadHost;
use self::targeted::TargetedFault;
use self::vms::Strike;
use crate::harness::libc_overrides;
use crate::sim::fault::Fault;
use crate::sim::hypervisor::Libvirtd;
use crate::sim::invariants::log_probe;
use crate::sim::plan::MEMBER_PORT;
use crate::sim::plan::Plan;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use sdm_proto::ids::TxnId;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use turmoil::Sim;

/// The coverage point that counts all faults.
pub const FAULTS: &str = "faults";

/// With more concurrent faults, the cluster would make no progress.
const ACTIVE_MAX: usize = 2;

/// One fault in this many is a targeted one.
const TARGETED_ONE_OF: u32 = 12;

const CAPACITY_BYTES: u64 = 1 << 40;

struct Active {
    fault: Fault,
    until: Duration,
    /// When a flapping link or a rolling restart next changes.
    next_change: Duration,
    /// Whether a flapping link is currently cut.
    on: bool,
    /// Whether it continues after the other faults have healed. It does not count towards `ACTIVE_MAX`.
    is_lasting: bool,
}

pub struct Nemesis {
    shared: Arc<Shared>,
    random: StdRng,
    active: Vec<Active>,
    targeted: Option<TargetedFault>,
    dead_host: Option<DeadHost>,
    /// The transaction and worker of a stalled write.
    writer: Option<(TxnId, String)>,
    strikes: Vec<Strike>,
    next: Duration,
}

fn millis(random: &mut StdRng, from: u64, to: u64) -> Duration {
    Duration::from_millis(random.random_range(from..=to))
}

/// All links between the two sides, in both directions.
fn between(one: &[String], other: &[String]) -> BTreeSet<(String, String)> {
    let pairs = one.iter().flat_map(|a| other.iter().map(move |b| (a.clone(), b.clone())));
    pairs.flat_map(|(a, b)| [(a.clone(), b.clone()), (b, a)]).collect()
}

impl Nemesis {
    pub fn new(shared: Arc<Shared>) -> Self {
        let random = StdRng::seed_from_u64(shared.plan.seed ^ 0x006e_656d_6573_6973);
        Self {
            shared,
            random,
            active: Vec::new(),
            targeted: None,
            dead_host: None,
            writer: None,
            strikes: Vec::new(),
            next: Duration::ZERO,
        }
    }

    fn plan(&self) -> &Plan {
        &self.shared.plan
    }

    fn members(&self) -> Vec<String> {
        self.shared.roster().members.iter().cloned().collect()
    }

    /// All members, workers and client hosts.
    fn all(&self) -> Vec<String> {
        [self.plan().member_names(), self.plan().worker_names(), self.plan().client_names()].concat()
    }

    /// Ends expired faults, and starts a new one when it is due while the clients work.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        let now = sim.elapsed();
        while let Some(at) = self.active.iter().position(|active| active.until <= now) {
            let over = self.active.remove(at);
            self.undo(sim, &over.fault);
        }
        self.run_watchdogs(sim, now);
        self.strike_in_place(sim, now);
        self.shared.storage.deliver();
        if *self.shared.phase.borrow() == Phase::Drilling {
            self.follow_drill(sim, now);
        }
        if !self.shared.works() {
            return;
        }
        self.advance_alternating(sim, now);
        self.strike_at_snapshots(sim, now);
        self.advance_targeted(sim, now);
        let has_vms = self.plan().workload.has_vms();
        if has_vms {
            self.strike_at_steps(sim, now);
        }
        if self.next.is_zero() {
            self.next = now + millis(&mut self.random, 500, 3_000);
            // SANLock needs the current feature level, so these runs upgrade first.
            if self.plan().switches_sanlock && self.plan().levels_behind > 0 {
                self.start(sim, Fault::RollingRestart(None, self.plan().member_names()), now, Duration::MAX);
            }
        }
        if now < self.next {
            return;
        }
        let pause = u64::try_from(self.plan().fault_pause.as_millis()).unwrap_or(1_000);
        self.next = now + millis(&mut self.random, pause / 4, pause * 2);
        if self.active.iter().filter(|active| !active.is_lasting).count() >= ACTIVE_MAX {
            return;
        }
        if has_vms && self.random.random_ratio(1, 3) {
            self.strike_a_vm(sim, now);
        } else if self.random.random_range(0..TARGETED_ONE_OF) == 0 {
            self.start_targeted(sim, now);
        } else if let Some((fault, time)) = self.draw() {
            self.start(sim, fault, now, time);
        }
    }

    /// Keeps exactly the faults active that the drill has ordered.
    fn follow_drill(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let ordered = self.shared.drill_faults.borrow().clone();
        for over in self.active.extract_if(.., |active| !ordered.contains(&active.fault)).collect::<Vec<_>>() {
            self.undo(sim, &over.fault);
        }
        for fault in ordered {
            if !self.active.iter().any(|active| active.fault == fault) {
                self.start(sim, fault, now, Duration::MAX);
            }
        }
    }

    fn start(&mut self, sim: &mut Sim<'_>, fault: Fault, now: Duration, time: Duration) {
        self.begin(sim, &fault);
        self.active.push(Active {
            fault,
            until: now.saturating_add(time),
            next_change: now,
            on: true,
            is_lasting: false,
        });
    }

    fn start_lasting(&mut self, sim: &mut Sim<'_>, fault: Fault, now: Duration, time: Duration) {
        self.begin(sim, &fault);
        self.active.push(Active {
            fault,
            until: now.saturating_add(time),
            next_change: now,
            on: true,
            is_lasting: true,
        });
    }

    /// Whether all faults have ended, and no watchdog is about to fire.
    pub fn is_idle(&self) -> bool {
        self.active.is_empty() && !self.shared.sanlock.awaits_reset()
    }

    /// Advances flapping links and rolling restarts.
    fn advance_alternating(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let mut flapped = false;
        let (mut up, mut down) = (None, None);
        for active in self.active.iter_mut().filter(|active| active.next_change <= now) {
            match &mut active.fault {
                Fault::Flapping(_) => {
                    active.on = !active.on;
                    active.next_change = now + millis(&mut self.random, 50, 500);
                    flapped = true;
                }
                Fault::RollingRestart(host, left) => {
                    up = host.take();
                    *host = left.pop();
                    down.clone_from(host);
                    active.next_change = now + millis(&mut self.random, 300, 3_000);
                    active.until = if down.is_none() { now } else { Duration::MAX };
                }
                _ => active.next_change = Duration::MAX,
            }
        }
        if flapped {
            self.apply_cuts(sim, None);
        }
        if let Some(up) = up {
            sim.bounce(up.as_str());
        }
        if let Some(down) = down {
            self.kill(sim, "kill", &down);
        }
    }

    /// Sometimes interrupts a snapshot transfer by crashing its receiver or sender, or by cutting their link.
    fn strike_at_snapshots(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let Some(peer) = log_probe::take_receiver() else { return };
        let members = self.plan().member_names();
        let Some(receiver) = members.iter().find(|name| peer.contains(&format!("{name}:{MEMBER_PORT}"))).cloned()
        else {
            return;
        };
        let sender = self.shared.leader().filter(|name| *name != receiver);
        let away = self.away();
        let (choice, time) = (self.random.random_range(0..8), millis(&mut self.random, 300, 4_000));
        let fault = match (choice, sender) {
            (0, _) if !away.contains(&receiver) => Fault::Down("kill", vec![receiver]),
            (1, _) if !away.contains(&receiver) => Fault::Down("power-cut", vec![receiver]),
            (2, Some(sender)) if !away.contains(&sender) => Fault::Down("kill", vec![sender]),
            (3, Some(sender)) => Fault::Cut("partition", between(&[receiver], &[sender])),
            _ => return,
        };
        self.shared.coverage().count("struck-at-a-snapshot");
        self.start(sim, fault, now, time);
    }

    /// Ends all faults but the lasting ones, and completes the upgrade.
    pub fn heal(&mut self, sim: &mut Sim<'_>) {
        self.targeted = None;
        self.leave_unanswered(None);
        if let Some(nfs) = &self.shared.storage.nfs {
            nfs.end_outages();
        }
        for over in self.active.extract_if(.., |active| !active.is_lasting).collect::<Vec<_>>() {
            self.undo(sim, &over.fault);
        }
        self.upgrade(sim);
    }

    /// Restarts the members that still simulate an older release.
    fn upgrade(&mut self, sim: &mut Sim<'_>) {
        let outdated = std::mem::take(&mut self.shared.roster().outdated);
        if self.plan().levels_behind == 0 {
            return;
        }
        for host in &outdated {
            self.kill(sim, "kill", host);
            sim.bounce(host.as_str());
        }
    }

    /// Machines that are down, or that an active fault will restart.
    fn away(&self) -> BTreeSet<String> {
        let down = self.active.iter().filter_map(|active| match &active.fault {
            Fault::Down(_, hosts) => Some(hosts.clone()),
            Fault::FailingDisk(_, host) => Some(vec![host.clone()]),
            Fault::RollingRestart(..) => Some(self.plan().member_names()),
            _ => None,
        });
        down.flatten().collect()
    }

    fn say(&self, what: &str, fault: &Fault) {
        let value = json!({ "fault": format!("{fault:?}") });
        self.shared.history.event("info", "nemesis", what, fault.name(), value);
    }

    fn begin(&mut self, sim: &mut Sim<'_>, fault: &Fault) {
        self.say("begin", fault);
        self.shared.coverage().count(fault.name());
        self.shared.coverage().count(FAULTS);
        match fault {
            Fault::Cut(..) | Fault::Flapping(_) => self.apply_cuts(sim, Some(fault)),
            Fault::Paused(worker, _) => {
                self.shared.storage.hold(worker, true);
                self.apply_cuts(sim, Some(fault));
            }
            Fault::HungStorage(worker) => {
                self.shared.storage.hang(worker, true);
                self.shared.storage.hold(worker, true);
            }
            Fault::HungDomain(path) => {
                self.shared.storage.hang(path, true);
                self.shared.storage.hold_domain(path, true);
            }
            Fault::FailingStorage(worker, of, errno) => self.shared.storage.fail(worker, Some((*of, *errno))),
            Fault::FullStorage => self.shared.storage.files.set_capacity(0),
            Fault::WallClock(by_ms) => libc_overrides::jump_wall_clock(*by_ms),
            Fault::FailingDisk(how, host) => self.fail_disk(*how, host),
            // `advance_alternating` drives the first, the storage has begun the second.
            Fault::RollingRestart(..) | Fault::Stalled(_) => {}
            Fault::DeadDaemon(worker) => self.shared.sanlock.kill_daemon(worker),
            Fault::DeadQemu(host, vm) => Libvirtd::of(&self.shared, host).kill_qemu(*vm),
            Fault::DeadLibvirtd(host) => Libvirtd::of(&self.shared, host).kill(),
            Fault::MistakenForDown(worker) | Fault::ConfirmedDown(worker) => {
                _ = self.shared.to_confirm_down.send_replace(Some(worker.clone()))
            }
            Fault::Down(how, hosts) => {
                for host in hosts {
                    self.kill(sim, how, host);
                }
                if fault.cuts_storage() {
                    self.cut_storage();
                }
            }
            Fault::Slow(links, latency) => {
                for (a, b) in links {
                    sim.set_link_max_message_latency(a.as_str(), b.as_str(), *latency);
                }
            }
            Fault::Held(links) => {
                for (a, b) in links {
                    sim.hold(a.as_str(), b.as_str());
                }
            }
            Fault::BlockedPort(member, how) => self.shared.cuts.firewalls.block(member, *how),
            Fault::StalledDisk(member) => {
                if let Some(disk) = self.shared.disks.get(member) {
                    disk.hold_syncs();
                }
            }
            Fault::SlowDisk(member, time) => {
                if let Some(disk) = self.shared.disks.get(member) {
                    disk.slow_syncs(*time);
                }
            }
        }
    }

    fn undo(&mut self, sim: &mut Sim<'_>, fault: &Fault) {
        self.say("end", fault);
        match fault {
            Fault::Cut(..) | Fault::Flapping(_) => self.apply_cuts(sim, None),
            Fault::Paused(worker, _) => {
                self.apply_cuts(sim, None);
                self.release_hold(worker);
            }
            Fault::HungStorage(worker) => self.release_hold(worker),
            Fault::Stalled(_) => self.shared.storage.stalls.release(),
            Fault::DeadDaemon(worker) => self.shared.sanlock.restart_daemon(worker),
            // The VM's manager starts it again.
            Fault::DeadQemu(..) => {}
            Fault::DeadLibvirtd(host) => self.restart_libvirtd(host),
            Fault::MistakenForDown(_) | Fault::ConfirmedDown(_) => _ = self.shared.to_confirm_down.send_replace(None),
            Fault::HungDomain(path) => {
                self.shared.storage.hang(path, false);
                self.shared.storage.hold_domain(path, false);
            }
            Fault::FailingStorage(worker, ..) => self.shared.storage.fail(worker, None),
            Fault::FullStorage => self.shared.storage.files.set_capacity(CAPACITY_BYTES),
            Fault::WallClock(by_ms) => libc_overrides::jump_wall_clock(-by_ms),
            Fault::FailingDisk(how, host) => self.repair_disk(sim, *how, host),
            Fault::RollingRestart(down, _) => {
                if let Some(host) = down {
                    sim.bounce(host.as_str());
                }
            }
            Fault::Down(_, hosts) => {
                let mut hosts = hosts.clone();
                hosts.shuffle(&mut self.random);
                // A watchdog can reset a host whose worker is already down.
                hosts.retain(|host| !self.shared.dirs.contains_key(host) || !self.away().contains(host));
                for host in hosts {
                    self.shared.cuts.set_powered_off(&host, false);
                    self.restart_libvirtd(&host);
                    sim.bounce(host.as_str());
                }
            }
            Fault::Slow(links, _) => {
                for (a, b) in links {
                    sim.set_link_max_message_latency(a.as_str(), b.as_str(), self.plan().latency.1);
                }
            }
            Fault::Held(links) => {
                let cut = self.shared.cuts.links();
                for (a, b) in links {
                    sim.release(a.as_str(), b.as_str());
                    // Releasing a link also repairs it, so active cuts must be reapplied.
                    for (from, to) in [(a, b), (b, a)] {
                        if cut.contains(&(from.clone(), to.clone())) {
                            sim.partition_oneway(from.as_str(), to.as_str());
                        }
                    }
                }
            }
            Fault::BlockedPort(member, _) => self.shared.cuts.firewalls.unblock(member),
            Fault::StalledDisk(member) => {
                if let Some(disk) = self.shared.disks.get(member) {
                    disk.release_syncs();
                }
            }
            Fault::SlowDisk(member, _) => {
                if let Some(disk) = self.shared.disks.get(member) {
                    disk.slow_syncs(self.plan().sync_time);
                }
            }
        }
    }

    /// Resumes this worker's storage calls, unless another fault holds them.
    fn release_hold(&self, worker: &str) {
        let hangs = self.active.iter().any(|active| active.fault == Fault::HungStorage(worker.to_owned()));
        let is_paused =
            self.active.iter().any(|active| matches!(&active.fault, Fault::Paused(name, _) if name == worker));
        self.shared.storage.hang(worker, hangs);
        self.shared.storage.hold(worker, hangs || is_paused);
    }

    /// Sets the links to the union of all active cuts and `more`.
    fn apply_cuts(&self, sim: &mut Sim<'_>, more: Option<&Fault>) {
        let faults = self.active.iter().filter(|active| active.on).map(|active| &active.fault).chain(more);
        let wanted: BTreeSet<(String, String)> = faults
            .filter_map(|fault| match fault {
                Fault::Cut(_, links) | Fault::Paused(_, links) | Fault::Flapping(links) => Some(links.clone()),
                _ => None,
            })
            .flatten()
            .collect();
        let now = self.shared.cuts.links();
        for (from, to) in now.difference(&wanted) {
            sim.repair_oneway(from.as_str(), to.as_str());
        }
        for (from, to) in wanted.difference(&now) {
            sim.partition_oneway(from.as_str(), to.as_str());
        }
        self.shared.cuts.set_links(wanted);
    }
}
