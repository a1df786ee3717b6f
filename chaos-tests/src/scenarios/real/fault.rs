//! The kinds of faults in the `real` scenario, and one round: start a move, inject a fault, and wait for the commit.

use super::moved_disk::MovedDisk;
use super::testbed::DOMAINS;
use super::testbed::MEMBERS;
use super::testbed::Testbed;
use super::testbed::worker_name;
use crate::harness::program::Program;
use crate::history::Guarantee;
use crate::verify;
use crate::workload::Endpoints;
use crate::workload::follow;
use crate::workload::has_ended;
use crate::workload::read_transaction;
use anyhow::Context;
use anyhow::Result;
use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_proto::wire::v1;
use sdm_test_processes::Scratch;
use serde_json::json;
use std::fmt;
use std::ops::Range;
use std::time::Duration;
use std::time::Instant;

/// The delay between the start of the copy and the fault.
const INTO_THE_COPY_MS: Range<u64> = 0..150;

/// Includes the expiry of a worker's session, after which another worker takes over.
const MOVED_WITHIN: Duration = Duration::from_secs(150);

const LED_WITHIN: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// Partition the leader from the other members, half of the time together with a worker
    LeaderInMinority,
    /// Drop all packets that the leader sends
    UnheardLeader,
    /// Drop the packets for the leader's port, while its own connections still work
    BlockedPort,
    /// Limit all links to 50 kilobytes per second
    SlowLinks,
    /// Drop one packet in ten
    LossyLinks,
    /// Delay all traffic by up to 250 ms
    LateLinks,
    /// Silently drop packets of more than a few hundred bytes
    LargePacketsLost,
    /// Give each worker one domain, and partition the workers during the copy
    SeparatedWorkers,
    /// Cut the power of all members at once
    PowerCutOfAll,
    /// Kill the leader and restart it
    KilledLeader,
    /// Pause the leader until another member leads
    PausedLeader,
    /// Move each member's wall clock by up to a day in either direction
    ClocksJump,
    /// Fill the leader's disk until it exits
    FullDisk,
    /// Freeze the file system of the leader or of a follower
    FrozenDisk,
    /// Exhaust the leader's file descriptors
    NoDescriptors,
    /// Kill the copying worker with its I/O processes, and restart it
    KilledWorker,
    /// Pause the copying worker until another has done its work
    PausedWorker,
}

impl Fault {
    pub const ALL: [Self; 17] = [
        Self::LeaderInMinority,
        Self::UnheardLeader,
        Self::BlockedPort,
        Self::SlowLinks,
        Self::LossyLinks,
        Self::LateLinks,
        Self::LargePacketsLost,
        Self::SeparatedWorkers,
        Self::PowerCutOfAll,
        Self::KilledLeader,
        Self::PausedLeader,
        Self::ClocksJump,
        Self::FullDisk,
        Self::FrozenDisk,
        Self::NoDescriptors,
        Self::KilledWorker,
        Self::PausedWorker,
    ];

    /// The faults that work with this program.
    pub fn all_of(program: &Program) -> Vec<Self> {
        Self::ALL.into_iter().filter(|fault| fault.suits(program)).collect()
    }

    /// Only this program's own member processes have an adjustable wall clock.
    pub fn suits(self, program: &Program) -> bool {
        program.sdm.is_none() || self != Self::ClocksJump
    }

    pub fn restarts_members(self) -> bool {
        matches!(self, Self::PowerCutOfAll | Self::KilledLeader | Self::FullDisk | Self::NoDescriptors)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LeaderInMinority => "leader in a minority",
            Self::UnheardLeader => "unheard leader",
            Self::BlockedPort => "blocked port",
            Self::SlowLinks => "slow links",
            Self::LossyLinks => "lossy links",
            Self::LateLinks => "late links",
            Self::LargePacketsLost => "lost large packets",
            Self::SeparatedWorkers => "separated workers",
            Self::PowerCutOfAll => "power cut of all members",
            Self::KilledLeader => "killed leader",
            Self::PausedLeader => "paused leader",
            Self::ClocksJump => "clocks that jump",
            Self::FullDisk => "full disk",
            Self::FrozenDisk => "frozen disk",
            Self::NoDescriptors => "no descriptors",
            Self::KilledWorker => "killed worker",
            Self::PausedWorker => "paused worker",
        })
    }
}

impl Testbed<'_> {
    /// Moves the disk to the other domain under this fault. Returns whether the fault affected the move.
    pub fn move_through(&mut self, fault: Fault, run: &Scratch, random: &mut StdRng) -> Result<bool> {
        if fault != Fault::SeparatedWorkers {
            return self.move_once(fault, run, random);
        }
        self.restrict_domains(true)?;
        let hit = self.move_once(fault, run, random)?;
        self.restrict_domains(false)?;
        Ok(hit)
    }

    fn move_once(&mut self, fault: Fault, run: &Scratch, random: &mut StdRng) -> Result<bool> {
        let to = if self.disk.domain == DOMAINS[0] { DOMAINS[1] } else { DOMAINS[0] };
        let mut members = self.members(random.random_range(0..MEMBERS))?;
        let begun = self.runtime.block_on(async {
            let id = self.disk.begin_move(&mut members, &self.history, to).await?;
            let copying = until_copying(&mut members, &id).await?;
            Ok::<_, String>((id, copying))
        });
        let (id, copying) = match begun {
            Ok((id, Some(copying))) => (id, copying),
            Ok((_, None)) => {
                MovedDisk::moved(&self.history, Some(true));
                self.disk.domain = to.to_owned();
                return Ok(false);
            }
            Err(why) => {
                MovedDisk::moved(&self.history, None);
                self.history.violated(Guarantee::Serves, format!("the move did not start: {why}"));
                return Ok(false);
            }
        };
        std::thread::sleep(Duration::from_millis(random.random_range(INTO_THE_COPY_MS)));
        self.history.event("info", "nemesis", &fault.to_string(), "", json!({ "transaction": id }));
        let hit = match fault {
            Fault::LeaderInMinority => self.leader_alone(&id, &copying, random)?,
            Fault::UnheardLeader => self.leader_unheard(&id)?,
            Fault::BlockedPort => self.leader_is_blocked(&id)?,
            Fault::SlowLinks => self.links_are_slow(&mut members, &id)?,
            Fault::LossyLinks => self.links_are_lossy(&mut members, &id)?,
            Fault::LateLinks => self.links_are_late(&mut members, &id)?,
            Fault::LargePacketsLost => self.large_packets_are_lost(&mut members, &id, random)?,
            Fault::SeparatedWorkers => self.workers_are_separated(&mut members, &id, &copying)?,
            Fault::PowerCutOfAll => self.power_fails(&mut members, &id, run, random)?,
            Fault::KilledLeader => self.leader_is_killed(&mut members, &id)?,
            Fault::PausedLeader => self.leader_stands_still(&id)?,
            Fault::ClocksJump => self.clocks_jump(&mut members, &id, random)?,
            Fault::FullDisk => self.leader_has_no_space(&mut members, &id)?,
            Fault::FrozenDisk => self.disk_is_frozen(&id, random)?,
            Fault::NoDescriptors => self.leader_has_no_descriptors(&mut members, &id)?,
            Fault::KilledWorker => self.worker_is_killed(&mut members, &id, &copying)?,
            Fault::PausedWorker => self.worker_stands_still(&mut members, &id, &copying)?,
        };
        self.history.event("info", "nemesis", "healed", "", json!(null));
        self.disk.domain = to.to_owned();
        Ok(hit)
    }

    pub(super) fn is_open(&self, members: &mut Endpoints, id: &str) -> bool {
        self.runtime.block_on(read_transaction(members, id)).is_ok_and(|now| !has_ended(&now))
    }

    /// Waits for the move to commit, and records a violation if it does not.
    pub(super) fn is_moved(&self, members: &mut Endpoints, id: &str) -> Option<v1::Transaction> {
        let ended = self.runtime.block_on(follow(members, id, MOVED_WITHIN));
        MovedDisk::moved(&self.history, ended.as_ref().ok().map(|ended| ended.phase == "committed"));
        let why = match ended {
            Ok(ended) if ended.phase == "committed" => return Some(ended),
            Ok(ended) => format!("the move failed: {} {:?}", ended.phase, ended.refusal),
            Err(why) => format!("the move did not finish: {why}"),
        };
        self.history.violated(Guarantee::Serves, why);
        None
    }

    /// Waits for this attempt to end, and returns whether it failed.
    pub(super) fn fails(&self, members: &mut Endpoints, id: &str, copying: &v1::Attempt) -> Result<bool> {
        let begun = Instant::now();
        loop {
            match self.runtime.block_on(read_transaction(members, id)) {
                Ok(now) if has_ended(&now) => return Ok(false),
                Ok(now) if now.attempt.as_ref().is_none_or(|attempt| attempt.number > copying.number) => {
                    return Ok(true);
                }
                _ => {}
            }
            anyhow::ensure!(begun.elapsed() < MOVED_WITHIN, "an attempt with an unreachable source did not end");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub(super) fn worker(&self, copying: &v1::Attempt) -> Result<usize> {
        let number = (0..self.cluster.workers.len()).find(|number| worker_name(*number) == copying.worker);
        number.with_context(|| format!("there is no worker {:?}", copying.worker))
    }

    /// Records a violation unless the other members stop counting this one, and have another leader.
    pub(super) fn await_not_counted(&self, number: usize, state: &str) -> Result<()> {
        let name = self.cluster.nodes.get(number).context("no such member")?.name();
        let (_, others) = self.without(number)?;
        let begun = Instant::now();
        loop {
            let answer = self.runtime.block_on(verify::status(&others));
            if let Ok(status) = &answer
                && status.tolerated_failures == Some(0)
                && status.leader != name
                && status.members.iter().any(|member| member.name == name && member.state == state)
            {
                return Ok(());
            }
            if begun.elapsed() >= LED_WITHIN {
                self.history.violated(Guarantee::Serves, format!("{name} is not reported as {state}: {answer:?}"));
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The number of the leader, according to the first of these members that has a quorum.
    pub(super) fn leader(&self, members: &Endpoints) -> Result<usize> {
        let begun = Instant::now();
        loop {
            for member in members.each() {
                let response = self.runtime.block_on(verify::status(&member));
                let named = response.ok().filter(|status| status.has_quorum).map(|status| status.leader);
                if let Some(number) = self.cluster.nodes.iter().position(|node| Some(node.name()) == named.as_deref()) {
                    return Ok(number);
                }
            }
            anyhow::ensure!(begun.elapsed() < LED_WITHIN, "no member reports a leader");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Waits until a worker has started the copy. Returns `None` if the move has already committed.
async fn until_copying(members: &mut Endpoints, id: &str) -> Result<Option<v1::Attempt>, String> {
    let begun = Instant::now();
    loop {
        let now = read_transaction(members, id).await?;
        match now.attempt {
            Some(attempt) => return Ok(Some(attempt)),
            None if now.phase == "committed" => return Ok(None),
            None if has_ended(&now) => return Err(format!("it ended as {}: {:?}", now.phase, now.refusal)),
            None if begun.elapsed() >= MOVED_WITHIN => {
                return Err(format!("it was not assigned to a worker: {} {}", now.phase_reason, now.last_error));
            }
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
