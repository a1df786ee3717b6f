//! Ambushes: faults that follow each other, each begun at the instant in which a certain mistake would show. Drawn by
//! chance they would meet once in thousands of runs. What is waited for is heard in the product's log, or seen at the
//! storage.

use super::Nemesis;
use super::between;
use super::millis;
use crate::sim::fault::Fault;
use crate::sim::invariants::log_probe;
use crate::sim::storage::nfs::Nfs;
use rand::RngExt;
use rand::seq::SliceRandom;
use sdm_proto::limits::SESSION_TTL;
use sdm_proto::limits::lease_kept_ms;
use std::time::Duration;
use turmoil::Sim;

/// How long a member that is to forget or to restart is down.
const SHORTLY: Duration = Duration::from_millis(40);

/// How long a vote, or work on a placement, is waited for.
const PATIENCE: Duration = Duration::from_secs(8);

/// How long the member that got the vote is alone: time for another one to lead, and to commit something.
const ALONE: Duration = Duration::from_secs(7);

/// How long after its return a worker's late report is waited for.
const REPORTED_WITHIN: Duration = Duration::from_secs(4);

/// What comes next, and when.
#[derive(Debug)]
pub(super) enum Ambush {
    /// Two halves of the members reach each other over this one alone; it is about to give somebody its vote.
    Votes { voter: String, halves: [Vec<String>; 2], until: Duration },
    /// The vote has arrived at this time. Whoever gave it loses its power, and the way to the half with the one that got
    /// it: it is asked for the same vote by the half that knows of no election.
    VoteArrives { voter: String, with: Vec<String>, without: Vec<String>, at: Duration },
    /// Some worker is about to make a placement.
    Builds { until: Duration },
    /// This worker has finished what it does and cannot say so. From this time on nobody else's work comes to an end, so
    /// that it is back, with a report of an attempt that was closed, while the next attempt runs.
    Reports { worker: String, at: Duration, back: Duration },
    /// This worker is to get no answer from the storage; once it waits for one it is killed, and the call is done all the
    /// same, later.
    Dies { worker: String, until: Duration },
    /// Until this time more late reports are to be refused than these.
    Refuses { until: Duration, before: u64 },
}

fn late_reports() -> u64 {
    log_probe::counts().get("late-reports-refused").copied().unwrap_or_default()
}

impl Nemesis {
    /// Begins one, where there is none and the members are well.
    pub(super) fn lay_ambush(&mut self, sim: &mut Sim<'_>, now: Duration) {
        if self.ambush.is_some() {
            return;
        }
        if self.plan().workers > 1 && self.random.random_range(0..2) == 0 {
            self.shared.storage.journal.take_builder();
            self.ambush = Some(Ambush::Builds { until: now + PATIENCE });
            return;
        }
        let mut members = self.members();
        let leader = self.shared.leader().filter(|name| members.contains(name));
        let Some(voter) = leader.filter(|_| members.len() > 2 && self.away().is_empty()) else { return };
        members.retain(|name| *name != voter);
        members.shuffle(&mut self.random);
        let second = members.split_off(members.len() / 2);
        let halves = [members, second];
        self.start(sim, Fault::Cut("bridge", between(&halves[0], &halves[1])), now, PATIENCE + SHORTLY * 4);
        self.start(sim, Fault::Down("power-cut", vec![voter.clone()]), now, SHORTLY);
        log_probe::take_votes();
        self.ambush = Some(Ambush::Votes { voter, halves, until: now + PATIENCE });
    }

    /// The storage answers all calls, but for one of this worker.
    pub(super) fn leave_unanswered(&self, worker: Option<&str>) {
        if let Some(nfs) = &self.shared.storage.nfs {
            nfs.answer_all_but(worker);
        }
    }

    /// Strikes when what was waited for is there.
    pub(super) fn spring(&mut self, sim: &mut Sim<'_>, now: Duration) {
        self.ambush = match self.ambush.take() {
            None => None,
            Some(
                Ambush::Votes { until, .. }
                | Ambush::Builds { until }
                | Ambush::Dies { until, .. }
                | Ambush::Refuses { until, .. },
            ) if until <= now => {
                self.leave_unanswered(None);
                None
            }
            Some(Ambush::Votes { voter, halves, until }) => {
                let given = log_probe::take_votes().into_iter().find(|vote| vote.voter == voter);
                let got_it = |half: &[String]| given.as_ref().is_some_and(|vote| half.contains(&vote.candidate));
                let at = now + self.plan().latency.1;
                Some(match halves {
                    [with, without] if got_it(&with) => Ambush::VoteArrives { voter, with, without, at },
                    [without, with] if got_it(&with) => Ambush::VoteArrives { voter, with, without, at },
                    halves => Ambush::Votes { voter, halves, until },
                })
            }
            Some(Ambush::VoteArrives { voter, with, without, at }) if at <= now => {
                if !self.away().contains(&voter) {
                    self.shared.coverage().count("struck-at-a-vote");
                    let others = [without, vec![voter.clone()]].concat();
                    self.start(sim, Fault::Cut("partition", between(&with, &others)), now, ALONE);
                    self.start(sim, Fault::Down("power-cut", vec![voter]), now, SHORTLY);
                }
                None
            }
            Some(Ambush::Builds { until }) => Some(match self.shared.storage.journal.take_builder() {
                None => Ambush::Builds { until },
                Some(worker) if self.plan().nfs && self.random.random_range(0..4) > 0 => {
                    self.leave_unanswered(Some(&worker));
                    Ambush::Dies { worker, until: now + PATIENCE }
                }
                Some(worker) => {
                    // So long a leader keeps its session, whose clock may be slow.
                    let kept = Duration::from_millis(lease_kept_ms(SESSION_TTL.as_millis() as u64));
                    let back = kept + millis(&mut self.random, 2_000, 5_000);
                    let links = between(std::slice::from_ref(&worker), &self.plan().member_names());
                    self.start(sim, Fault::Cut("worker-cut-off", links), now, back);
                    Ambush::Reports { worker, at: now + SESSION_TTL / 2, back: now + back }
                }
            }),
            Some(Ambush::Reports { worker, at, back }) if at <= now => {
                let others = self.plan().worker_names().into_iter().filter(|name| *name != worker);
                for other in others.collect::<Vec<_>>() {
                    self.start(sim, Fault::HungStorage(other), now, back.saturating_sub(now) + REPORTED_WITHIN);
                }
                Some(Ambush::Refuses { until: back + REPORTED_WITHIN, before: late_reports() })
            }
            Some(Ambush::Dies { worker, .. }) if self.shared.storage.nfs.as_ref().is_some_and(Nfs::has_caller) => {
                if !self.away().contains(&worker) {
                    let hangs = millis(&mut self.random, 500, 20_000);
                    self.start(sim, Fault::HungStorage(worker.clone()), now, hangs);
                    self.start(sim, Fault::Down("worker-kill", vec![worker]), now, SHORTLY);
                }
                self.leave_unanswered(None);
                None
            }
            Some(Ambush::Refuses { before, .. }) if late_reports() > before => {
                self.shared.coverage().count("struck-at-a-report");
                None
            }
            waiting => waiting,
        };
    }
}
