//! What befalls the cluster while a disk moves, and what must come of the move: the kinds, and what is common to all.
//! Those of the network are in `network_trouble`, those of processes and their disks in `process_trouble`.

use super::moved_disk::MovedDisk;
use super::stage::DOMAINS;
use super::stage::MEMBERS;
use super::stage::Stage;
use super::stage::worker_name;
use crate::harness::process::Program;
use crate::harness::run_dir::RunFolder;
use crate::history::Promise;
use crate::verify;
use crate::workload::Endpoints;
use crate::workload::follow;
use crate::workload::has_ended;
use crate::workload::look;
use anyhow::Context;
use anyhow::Result;
use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_proto::wire::v1;
use serde_json::json;
use std::fmt;
use std::ops::Range;
use std::time::Duration;
use std::time::Instant;

/// How long after a worker has the copy the trouble begins, in milliseconds.
const INTO_THE_COPY_MS: Range<u64> = 0..150;

/// How long a move may take through all of it: another worker begins once the session of the first is over.
const MOVED_WITHIN: Duration = Duration::from_secs(150);

/// How long it may take until somebody leads, and says so.
const LED_WITHIN: Duration = Duration::from_secs(60);

/// Between two looks at whether a worker has the copy.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The kinds of trouble.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Trouble {
    /// The leader hears no other member, half of the time a worker with it: the others go on without them
    LeaderInMinority,
    /// The leader hears everybody, and nobody hears it
    UnheardLeader,
    /// All hosts hear each other through links of 50 kilobytes a second
    SlowLinks,
    /// One of ten packets between hosts is lost
    LossyLinks,
    /// All that hosts send each other comes up to a quarter of a second late
    LateLinks,
    /// Packets of more than a few hundred bytes are lost, and nobody is told: a tunnel of which the hosts know nothing
    LargePacketsLost,
    /// Each worker reaches one of the domains, and while the disk is pulled the two do not hear each other
    SeparatedWorkers,
    /// The power of all members fails at once
    PowerCutOfAll,
    /// The leader's process is killed, and started again
    KilledLeader,
    /// The leader's process stands still until another leads, and then goes on
    PausedLeader,
    /// The wall clock of each member jumps, by a day back to a day ahead
    ClocksJump,
    /// The leader's disk is full until it has stopped for that
    FullDisk,
    /// The leader's process can open no file and accept no connection any more
    NoDescriptors,
    /// The worker that copies is killed with its I/O processes, and started again
    KilledWorker,
    /// The worker that copies stands still until another has done its work, and then goes on
    PausedWorker,
}

impl Trouble {
    /// All of them.
    pub const ALL: [Self; 15] = [
        Self::LeaderInMinority,
        Self::UnheardLeader,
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
        Self::NoDescriptors,
        Self::KilledWorker,
        Self::PausedWorker,
    ];

    /// All that can befall members that are processes of this program.
    pub fn all_of(program: &Program) -> Vec<Self> {
        Self::ALL.into_iter().filter(|trouble| trouble.suits(program)).collect()
    }

    /// Only processes of this program read their wall clock where it can be made to jump.
    pub fn suits(self, program: &Program) -> bool {
        program.sdm.is_none() || self != Self::ClocksJump
    }

    /// Whether members are started again because of it.
    pub fn restarts_members(self) -> bool {
        matches!(self, Self::PowerCutOfAll | Self::KilledLeader | Self::FullDisk | Self::NoDescriptors)
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LeaderInMinority => "leader in a minority",
            Self::UnheardLeader => "unheard leader",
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
            Self::NoDescriptors => "no descriptors",
            Self::KilledWorker => "killed worker",
            Self::PausedWorker => "paused worker",
        })
    }
}

impl Stage<'_> {
    /// Moves the disk to the other domain through this trouble. Says whether the trouble was one for the move: else the
    /// round shows nothing.
    ///
    /// # Errors
    /// A tool fails, or the cluster says nothing of who leads.
    pub fn move_through(&mut self, trouble: Trouble, run: &RunFolder, random: &mut StdRng) -> Result<bool> {
        if trouble != Trouble::SeparatedWorkers {
            return self.move_once(trouble, run, random);
        }
        self.share_out_domains(true)?;
        let hit = self.move_once(trouble, run, random)?;
        self.share_out_domains(false)?;
        Ok(hit)
    }

    fn move_once(&mut self, trouble: Trouble, run: &RunFolder, random: &mut StdRng) -> Result<bool> {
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
                self.history.violated(Promise::Serves, format!("no move begins: {why}"));
                return Ok(false);
            }
        };
        std::thread::sleep(Duration::from_millis(random.random_range(INTO_THE_COPY_MS)));
        self.history.event("info", "nemesis", &trouble.to_string(), "", json!({ "transaction": id }));
        let hit = match trouble {
            Trouble::LeaderInMinority => self.leader_alone(&id, &copying, random)?,
            Trouble::UnheardLeader => self.leader_unheard(&id)?,
            Trouble::SlowLinks => self.links_are_slow(&mut members, &id)?,
            Trouble::LossyLinks => self.links_are_lossy(&mut members, &id)?,
            Trouble::LateLinks => self.links_are_late(&mut members, &id)?,
            Trouble::LargePacketsLost => self.large_packets_are_lost(&mut members, &id, random)?,
            Trouble::SeparatedWorkers => self.workers_are_separated(&mut members, &id, &copying)?,
            Trouble::PowerCutOfAll => self.power_fails(&mut members, &id, run, random)?,
            Trouble::KilledLeader => self.leader_is_killed(&mut members, &id)?,
            Trouble::PausedLeader => self.leader_stands_still(&id)?,
            Trouble::ClocksJump => self.clocks_jump(&mut members, &id, random)?,
            Trouble::FullDisk => self.leader_has_no_space(&mut members, &id)?,
            Trouble::NoDescriptors => self.leader_has_no_descriptors(&mut members, &id)?,
            Trouble::KilledWorker => self.worker_is_killed(&mut members, &id, &copying)?,
            Trouble::PausedWorker => self.worker_stands_still(&mut members, &id, &copying)?,
        };
        self.history.event("info", "nemesis", "healed", "", json!(null));
        self.disk.domain = to.to_owned();
        Ok(hit)
    }

    /// Whether the move has not ended.
    pub(super) fn is_open(&self, members: &mut Endpoints, id: &str) -> bool {
        self.runtime.block_on(look(members, id)).is_ok_and(|now| !has_ended(&now))
    }

    /// Waits until the move has committed, which it must.
    pub(super) fn is_moved(&self, members: &mut Endpoints, id: &str) -> Option<v1::Transaction> {
        let ended = self.runtime.block_on(follow(members, id, MOVED_WITHIN));
        MovedDisk::moved(&self.history, ended.as_ref().ok().map(|ended| ended.phase == "committed"));
        let why = match ended {
            Ok(ended) if ended.phase == "committed" => return Some(ended),
            Ok(ended) => format!("a move was given up: {} {:?}", ended.phase, ended.refusal),
            Err(why) => format!("a move does not end: {why}"),
        };
        self.history.violated(Promise::Serves, why);
        None
    }

    /// Waits until this attempt of the move is over; whether it failed.
    pub(super) fn fails(&self, members: &mut Endpoints, id: &str, copying: &v1::Attempt) -> Result<bool> {
        let begun = Instant::now();
        loop {
            match self.runtime.block_on(look(members, id)) {
                Ok(now) if has_ended(&now) => return Ok(false),
                Ok(now) if now.attempt.as_ref().is_none_or(|attempt| attempt.number > copying.number) => {
                    return Ok(true);
                }
                _ => {}
            }
            anyhow::ensure!(begun.elapsed() < MOVED_WITHIN, "an attempt whose source is out of reach does not end");
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// The number of the worker that has this attempt.
    pub(super) fn worker(&self, copying: &v1::Attempt) -> Result<usize> {
        let number = (0..self.cluster.workers.len()).find(|number| worker_name(*number) == copying.worker);
        number.with_context(|| format!("there is no worker {:?}", copying.worker))
    }

    /// The number of the leader that one of these members names.
    pub(super) fn leader(&self, members: &Endpoints) -> Result<usize> {
        let begun = Instant::now();
        loop {
            for member in members.each() {
                let told = self.runtime.block_on(verify::status(&member));
                let named = told.ok().filter(|status| status.has_quorum).map(|status| status.leader);
                if let Some(number) = self.cluster.nodes.iter().position(|node| Some(node.name()) == named.as_deref()) {
                    return Ok(number);
                }
            }
            anyhow::ensure!(begun.elapsed() < LED_WITHIN, "nobody says who leads");
            std::thread::sleep(LOOK_EVERY);
        }
    }
}

/// Waits until a worker has the copy; None when it is done already.
async fn until_copying(members: &mut Endpoints, id: &str) -> Result<Option<v1::Attempt>, String> {
    let begun = Instant::now();
    loop {
        let now = look(members, id).await?;
        match now.attempt {
            Some(attempt) => return Ok(Some(attempt)),
            None if now.phase == "committed" => return Ok(None),
            None if has_ended(&now) => return Err(format!("it ended as {}: {:?}", now.phase, now.refusal)),
            None if begun.elapsed() >= MOVED_WITHIN => {
                return Err(format!("no worker got it: {} {}", now.phase_reason, now.last_error));
            }
            None => tokio::time::sleep(LOOK_EVERY).await,
        }
    }
}
