//! Targeted faults: sequences timed to the moment at which a specific bug would show, which random faults would hit
//! once in thousands of runs. They are triggered by log events and storage changes.

use super::Nemesis;
use super::between;
use super::millis;
use crate::sim::fault::Fault;
use crate::sim::fault::WORKER_KILL;
use crate::sim::invariants::log_probe;
use crate::sim::storage::nfs::Nfs;
use rand::RngExt;
use rand::seq::SliceRandom;
use sdm_proto::limits::SESSION_TTL;
use sdm_proto::limits::lease_kept_ms;
use std::time::Duration;
use turmoil::Sim;

/// The downtime of a host that only needs to restart.
const SHORTLY: Duration = Duration::from_millis(40);

/// How long to wait for a vote, or for work on a placement.
const TIMEOUT: Duration = Duration::from_secs(8);

/// How long the candidate is isolated: enough for another member to be elected and commit an entry.
const ALONE: Duration = Duration::from_secs(7);

/// How long to wait for a late report after its worker reconnects.
const REPORTED_WITHIN: Duration = Duration::from_secs(4);

/// The current stage of a targeted fault.
#[derive(Debug)]
pub(super) enum TargetedFault {
    /// `voter` is the only link between two halves of the cluster, and is about to vote.
    Votes { voter: String, halves: [Vec<String>; 2], until: Duration },
    /// The vote reaches the candidate at `at`. The voter then loses power and is cut off from the candidate's half, so
    /// the other half asks for its vote in the same term.
    VoteArrives { voter: String, with: Vec<String>, without: Vec<String>, at: Duration },
    /// Waiting for a worker to start building a placement.
    Builds { until: Duration },
    /// `worker` is partitioned and cannot report. At `at` the other workers hang, so that it returns with a report for
    /// a closed attempt while the next attempt is running.
    Reports { worker: String, at: Duration, back: Duration },
    /// Waiting for `worker` to block on a storage call. It is then killed, and the call takes effect later.
    Dies { worker: String, until: Duration },
    /// Waiting for the number of refused late reports to exceed `before`.
    Refuses { until: Duration, before: u64 },
}

fn late_reports() -> u64 {
    log_probe::counts().get("late-reports-refused").copied().unwrap_or_default()
}

impl Nemesis {
    /// Starts a targeted fault, unless one is in progress or the cluster is unsuitable.
    pub(super) fn start_targeted(&mut self, sim: &mut Sim<'_>, now: Duration) {
        if self.targeted.is_some() {
            return;
        }
        if self.plan().workers > 1 && self.random.random_range(0..2) == 0 {
            self.shared.storage.journal.take_builder();
            self.targeted = Some(TargetedFault::Builds { until: now + TIMEOUT });
            return;
        }
        let mut members = self.members();
        let leader = self.shared.leader().filter(|name| members.contains(name));
        let Some(voter) = leader.filter(|_| members.len() > 2 && self.away().is_empty()) else { return };
        members.retain(|name| *name != voter);
        members.shuffle(&mut self.random);
        let second = members.split_off(members.len() / 2);
        let halves = [members, second];
        self.start(sim, Fault::Cut("bridge", between(&halves[0], &halves[1])), now, TIMEOUT + SHORTLY * 4);
        self.start(sim, Fault::Down("power-cut", vec![voter.clone()]), now, SHORTLY);
        log_probe::take_votes();
        self.targeted = Some(TargetedFault::Votes { voter, halves, until: now + TIMEOUT });
    }

    /// Makes the storage ignore the next namespace call of this worker, or of none.
    pub(super) fn leave_unanswered(&self, worker: Option<&str>) {
        if let Some(nfs) = &self.shared.storage.nfs {
            nfs.answer_all_but(worker);
        }
    }

    /// Advances the targeted fault when its trigger has occurred.
    pub(super) fn advance_targeted(&mut self, sim: &mut Sim<'_>, now: Duration) {
        self.targeted = match self.targeted.take() {
            None => None,
            Some(
                TargetedFault::Votes { until, .. }
                | TargetedFault::Builds { until }
                | TargetedFault::Dies { until, .. }
                | TargetedFault::Refuses { until, .. },
            ) if until <= now => {
                self.leave_unanswered(None);
                None
            }
            Some(TargetedFault::Votes { voter, halves, until }) => {
                let given = log_probe::take_votes().into_iter().find(|vote| vote.voter == voter);
                let got_it = |half: &[String]| given.as_ref().is_some_and(|vote| half.contains(&vote.candidate));
                let at = now + self.plan().latency.1;
                Some(match halves {
                    [with, without] if got_it(&with) => TargetedFault::VoteArrives { voter, with, without, at },
                    [without, with] if got_it(&with) => TargetedFault::VoteArrives { voter, with, without, at },
                    halves => TargetedFault::Votes { voter, halves, until },
                })
            }
            Some(TargetedFault::VoteArrives { voter, with, without, at }) if at <= now => {
                if !self.away().contains(&voter) {
                    self.shared.coverage().count("struck-at-a-vote");
                    let others = [without, vec![voter.clone()]].concat();
                    self.start(sim, Fault::Cut("partition", between(&with, &others)), now, ALONE);
                    self.start(sim, Fault::Down("power-cut", vec![voter]), now, SHORTLY);
                }
                None
            }
            Some(TargetedFault::Builds { until }) => Some(match self.shared.storage.journal.take_builder() {
                None => TargetedFault::Builds { until },
                Some(worker) if self.plan().nfs.is_some() && self.random.random_range(0..4) > 0 => {
                    self.leave_unanswered(Some(&worker));
                    TargetedFault::Dies { worker, until: now + TIMEOUT }
                }
                Some(worker) => {
                    // The leader keeps the session this long, and its clock may be slow.
                    let kept = Duration::from_millis(lease_kept_ms(SESSION_TTL.as_millis() as u64));
                    let back = kept + millis(&mut self.random, 2_000, 5_000);
                    let links = between(std::slice::from_ref(&worker), &self.plan().member_names());
                    self.start(sim, Fault::Cut("worker-cut-off", links), now, back);
                    TargetedFault::Reports { worker, at: now + SESSION_TTL / 2, back: now + back }
                }
            }),
            Some(TargetedFault::Reports { worker, at, back }) if at <= now => {
                let others = self.plan().worker_names().into_iter().filter(|name| *name != worker);
                for other in others.collect::<Vec<_>>() {
                    self.start(sim, Fault::HungStorage(other), now, back.saturating_sub(now) + REPORTED_WITHIN);
                }
                Some(TargetedFault::Refuses { until: back + REPORTED_WITHIN, before: late_reports() })
            }
            Some(TargetedFault::Dies { worker, .. })
                if self.shared.storage.nfs.as_ref().is_some_and(Nfs::has_caller) =>
            {
                if !self.away().contains(&worker) {
                    let hangs = millis(&mut self.random, 500, 20_000);
                    self.start(sim, Fault::HungStorage(worker.clone()), now, hangs);
                    self.start(sim, Fault::Down(WORKER_KILL, vec![worker]), now, SHORTLY);
                }
                self.leave_unanswered(None);
                None
            }
            Some(TargetedFault::Refuses { before, .. }) if late_reports() > before => {
                self.shared.coverage().count("struck-at-a-report");
                None
            }
            waiting => waiting,
        };
    }
}
