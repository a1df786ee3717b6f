//! Randomly chooses the next fault, its target and its duration.

use super::Nemesis;
use super::between;
use super::millis;
use crate::sim::fault::DiskFault;
use crate::sim::fault::Fault;
use crate::sim::fault::Firewall;
use crate::sim::fault::HOST_POWER_CUT;
use crate::sim::fault::KILL_OF_ALL;
use crate::sim::fault::KILL_OF_MAJORITY;
use crate::sim::fault::POWER_CUT_OF_EVERYTHING;
use crate::sim::fault::STORAGE_POWER_CUT;
use crate::sim::fault::WORKER_KILL;
use crate::sim::plan::pick;
use rand::RngExt;
use rand::seq::SliceRandom;
use rustix::io::Errno;
use sdm_test_member::Crash;
use std::collections::BTreeSet;
use std::time::Duration;

/// In a smaller ring, a member that reaches both neighbours reaches every member.
const RING_MEMBERS: usize = 4;

/// The links to cut so that each member of a ring reaches only its nearest neighbours, which still form a majority.
fn across_ring(ring: &[String]) -> BTreeSet<(String, String)> {
    let (count, near) = (ring.len(), (ring.len() / 2).div_ceil(2));
    let is_near = |a: usize, b: usize| (a + count - b) % count <= near || (b + count - a) % count <= near;
    let pairs = (0..count).flat_map(|a| (0..count).map(move |b| (a, b)));
    pairs.filter(|(a, b)| !is_near(*a, *b)).map(|(a, b)| (ring[a].clone(), ring[b].clone())).collect()
}

impl Nemesis {
    /// Draws a fault and its duration. Returns `None` if it conflicts with an active fault.
    pub(super) fn draw(&mut self) -> Option<(Fault, Duration)> {
        let kinds = match self.plan().workers {
            0 => 96,
            _ if self.plan().uses_sanlock() => 162,
            _ => 152,
        };
        // With block domains, most faults hit the workers and the storage.
        let first = if self.plan().has_luns() && self.random.random() { 96 } else { 0 };
        let choice = self.random.random_range(first..kinds);
        let time = match self.random.random_range(0..4) {
            0 => millis(&mut self.random, 100, 1_500),
            1 | 2 => millis(&mut self.random, 1_500, 8_000),
            _ => millis(&mut self.random, 8_000, 16_000),
        };
        let fault = match choice {
            0..10 => self.leader_in_minority()?,
            10..18 => self.split_members(),
            18..23 => self.one_way()?,
            23..26 => self.blocked_port(),
            26..32 => self.bridge()?,
            32..36 => self.cut_off_client(),
            36..48 => self.crash_member()?,
            48..53 => self.crash_all()?,
            53..60 => self.slow_links(),
            60..65 => self.held_links()?,
            65..68 => self.slow_disk(),
            68..70 => Fault::StalledDisk(self.leader_or_any()),
            70..80 => self.sick_disk()?,
            80..85 => self.flapping(),
            85..91 => self.rolling_restart()?,
            91..96 => self.wall_clock()?,
            96..106 => self.crash_worker(WORKER_KILL)?,
            106..112 => self.cut_off_worker(),
            112..118 => Fault::HungStorage(pick(&mut self.random, &self.shared.plan.worker_names()).clone()),
            118..122 => self.hung_domain()?,
            122..126 => self.failing_storage()?,
            126..129 => self.full_storage()?,
            129..136 => self.crash_storage()?,
            136..140 => self.crash_everything()?,
            140..148 => self.pause_worker(),
            148..152 => self.crash_worker(HOST_POWER_CUT)?,
            _ => Fault::DeadDaemon(pick(&mut self.random, &self.shared.plan.worker_names()).clone()),
        };
        Some((fault, time))
    }

    fn leader_in_minority(&mut self) -> Option<Fault> {
        let leader = self.shared.leader().filter(|leader| !self.away().contains(leader))?;
        let mut others: Vec<String> = self.members().into_iter().filter(|name| *name != leader).collect();
        others.shuffle(&mut self.random);
        let with = (others.len() + 1).div_ceil(2).saturating_sub(2);
        let mut side = vec![leader];
        side.extend(others.drain(..self.random.random_range(0..=with)));
        // Clients and workers land on either side.
        for host in [self.plan().worker_names(), self.plan().client_names()].concat() {
            if self.random.random_range(0..2) == 0 { side.push(host) } else { others.push(host) }
        }
        Some(Fault::Cut("leader-in-minority", between(&side, &others)))
    }

    fn split_members(&mut self) -> Fault {
        let mut hosts = self.all();
        hosts.shuffle(&mut self.random);
        let at = self.random.random_range(1..hosts.len());
        let (one, other) = hosts.split_at(at);
        Fault::Cut("partition", between(one, other))
    }

    fn one_way(&mut self) -> Option<Fault> {
        let members = self.members();
        let victim = match self.random.random_range(0..2) {
            0 => self.shared.leader()?,
            _ => pick(&mut self.random, &members).clone(),
        };
        let others = members.into_iter().filter(|name| *name != victim);
        let out = self.random.random_range(0..2) == 0;
        let links = others.map(|other| if out { (victim.clone(), other) } else { (other, victim.clone()) });
        Some(Fault::Cut("one-way", links.collect()))
    }

    fn leader_or_any(&mut self) -> String {
        let members = self.members();
        match self.shared.leader() {
            Some(leader) if self.random.random() => leader,
            _ => pick(&mut self.random, &members).clone(),
        }
    }

    fn blocked_port(&mut self) -> Fault {
        Fault::BlockedPort(self.leader_or_any(), *pick(&mut self.random, &[Firewall::Drops, Firewall::Rejects]))
    }

    /// Either two halves joined by one member, or a ring in which every member reaches a different majority.
    fn bridge(&mut self) -> Option<Fault> {
        let mut members = self.members();
        members.shuffle(&mut self.random);
        if members.len() >= RING_MEMBERS && self.random.random() {
            return Some(Fault::Cut("majorities-ring", across_ring(&members)));
        }
        members.pop()?;
        let (one, other) = members.split_at(members.len() / 2);
        Some(Fault::Cut("bridge", between(one, other)))
    }

    /// Partitions a client from all members, or only from the leader.
    fn cut_off_client(&mut self) -> Fault {
        let client = pick(&mut self.random, &self.shared.plan.client_names()).clone();
        match self.shared.leader() {
            Some(leader) if self.random.random() => Fault::Cut("client-without-leader", between(&[client], &[leader])),
            _ => Fault::Cut("client-cut-off", between(&[client], &self.plan().member_names())),
        }
    }

    fn cut_off_worker(&mut self) -> Fault {
        let worker = pick(&mut self.random, &self.shared.plan.worker_names()).clone();
        Fault::Cut("worker-cut-off", between(&[worker], &self.plan().member_names()))
    }

    fn pause_worker(&mut self) -> Fault {
        let worker = pick(&mut self.random, &self.shared.plan.worker_names()).clone();
        let others: Vec<String> = self.all().into_iter().filter(|name| *name != worker).collect();
        Fault::Paused(worker.clone(), between(&[worker], &others))
    }

    fn flapping(&mut self) -> Fault {
        let mut hosts = self.all();
        hosts.shuffle(&mut self.random);
        let at = self.random.random_range(1..hosts.len());
        let (one, other) = hosts.split_at(at);
        Fault::Flapping(between(one, other))
    }

    /// Fails one disk at a time, on a running machine, so that a quorum remains.
    fn sick_disk(&mut self) -> Option<Fault> {
        let away = self.away();
        let runs = self.shared.roster().running.clone();
        let up: Vec<String> = runs.into_keys().filter(|name| !away.contains(name)).collect();
        if up.is_empty() || self.active.iter().any(|active| matches!(active.fault, Fault::FailingDisk(..))) {
            return None;
        }
        let room = self.random.random_range(0..60_000);
        let torn = Crash::Tear(self.random.random_range(0..6));
        let crash = *pick(&mut self.random, &[Crash::LoseUnsynced, Crash::LoseUnsynced, torn]);
        let power = DiskFault::Power(self.random.random_range(0..200), crash);
        let kinds = [DiskFault::Syncs, DiskFault::Writes, DiskFault::Full(room), DiskFault::Files, power, power];
        let how = *pick(&mut self.random, &kinds);
        Some(Fault::FailingDisk(how, pick(&mut self.random, &up).clone()))
    }

    fn rolling_restart(&mut self) -> Option<Fault> {
        let mut hosts = self.plan().member_names();
        hosts.shuffle(&mut self.random);
        self.away().is_empty().then_some(Fault::RollingRestart(None, hosts))
    }

    fn wall_clock(&mut self) -> Option<Fault> {
        if self.active.iter().any(|active| matches!(active.fault, Fault::WallClock(_))) {
            return None;
        }
        Some(Fault::WallClock(*pick(&mut self.random, &[-86_400_000, -3_600_000, -5_000, 5_000, 60_000, 3_600_000])))
    }

    fn hung_domain(&mut self) -> Option<Fault> {
        let (_, path) = *pick(&mut self.random, &self.shared.plan.domains());
        let is_free = !self.active.iter().any(|active| active.fault == Fault::HungDomain(path));
        is_free.then_some(Fault::HungDomain(path))
    }

    fn failing_storage(&mut self) -> Option<Fault> {
        if self.active.iter().any(|active| matches!(active.fault, Fault::FailingStorage(..))) {
            return None;
        }
        let worker = pick(&mut self.random, &self.shared.plan.worker_names()).clone();
        let (of, errno) =
            *pick(&mut self.random, &[(3, Errno::IO), (20, Errno::IO), (10, Errno::STALE), (8, Errno::NOSPC)]);
        Some(Fault::FailingStorage(worker, of, errno))
    }

    pub(super) fn full_storage(&self) -> Option<Fault> {
        (!self.active.iter().any(|active| active.fault == Fault::FullStorage)).then_some(Fault::FullStorage)
    }

    fn crash_member(&mut self) -> Option<Fault> {
        let down = self.away();
        let up: Vec<String> = self.plan().member_names().into_iter().filter(|name| !down.contains(name)).collect();
        let leader = self.shared.leader().filter(|name| up.contains(name));
        let victim = match leader {
            Some(leader) if self.random.random_range(0..2) == 0 => leader,
            _ if up.is_empty() => return None,
            _ => pick(&mut self.random, &up).clone(),
        };
        let how = *pick(&mut self.random, &["kill", "power-cut", "power-cut", "torn-power-cut"]);
        Some(Fault::Down(how, vec![victim]))
    }

    /// Kills all members or a majority, or cuts the power of all.
    fn crash_all(&mut self) -> Option<Fault> {
        if !self.away().is_empty() {
            return None;
        }
        let mut members = self.members();
        Some(match self.random.random_range(0..4) {
            0 => Fault::Down(KILL_OF_ALL, self.plan().member_names()),
            1 => {
                members.shuffle(&mut self.random);
                members.truncate(members.len() / 2 + 1);
                Fault::Down(KILL_OF_MAJORITY, members)
            }
            _ => Fault::Down("power-cut-of-all", self.plan().member_names()),
        })
    }

    fn crash_worker(&mut self, how: &'static str) -> Option<Fault> {
        let down = self.away();
        let up: Vec<String> = self.plan().worker_names().into_iter().filter(|name| !down.contains(name)).collect();
        if up.is_empty() {
            return None;
        }
        Some(Fault::Down(how, vec![pick(&mut self.random, &up).clone()]))
    }

    fn crash_storage(&self) -> Option<Fault> {
        let (workers, away) = (self.plan().worker_names(), self.away());
        let all_up = workers.iter().all(|name| !away.contains(name));
        // A reboot of every host would end a stalled write before any takeover.
        (all_up && !self.has_lasting_fault()).then_some(Fault::Down(STORAGE_POWER_CUT, workers))
    }

    fn crash_everything(&self) -> Option<Fault> {
        let hosts = [self.plan().member_names(), self.plan().worker_names()].concat();
        self.away().is_empty().then_some(Fault::Down(POWER_CUT_OF_EVERYTHING, hosts))
    }

    fn slow_links(&mut self) -> Fault {
        let mut hosts = self.all();
        hosts.shuffle(&mut self.random);
        let slow = hosts.pop().unwrap_or_default();
        let latency = millis(&mut self.random, 100, 900);
        Fault::Slow(hosts.into_iter().map(|other| (slow.clone(), other)).collect(), latency)
    }

    fn held_links(&mut self) -> Option<Fault> {
        // A link cannot be held and cut at the same time.
        if !self.shared.cuts.links().is_empty()
            || self.active.iter().any(|active| matches!(active.fault, Fault::Held(_)))
        {
            return None;
        }
        let mut hosts = self.all();
        hosts.shuffle(&mut self.random);
        let held = hosts.pop()?;
        let count = self.random.random_range(1..=hosts.len());
        Some(Fault::Held(hosts.into_iter().take(count).map(|other| (held.clone(), other)).collect()))
    }

    fn slow_disk(&mut self) -> Fault {
        let member = pick(&mut self.random, &self.shared.plan.member_names()).clone();
        // Sometimes a sync takes longer than an election.
        let most = if self.random.random_range(0..4) == 0 { 5_000 } else { 700 };
        Fault::SlowDisk(member, millis(&mut self.random, 50, most))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_gives_each_member_a_distinct_majority() {
        for count in RING_MEMBERS..=7 {
            let ring: Vec<String> = (0..count).map(|number| number.to_string()).collect();
            let cut = across_ring(&ring);
            let heard = |by: &String| -> BTreeSet<&String> {
                ring.iter().filter(|from| !cut.contains(&((*from).clone(), by.clone()))).collect()
            };
            let all: BTreeSet<_> = ring.iter().map(heard).collect();
            assert!(all.iter().all(|heard| heard.len() > count / 2 && heard.len() < count), "{count}: {all:?}");
            assert_eq!(all.len(), count, "{count}: two hear the same");
        }
    }
}
