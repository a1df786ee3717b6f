//! Script commands that pause and limit jobs. A job is named by its disk, and each command prints the speed limit of all jobs.

use super::Script;
use super::size_of;
use crate::world::worker_id;
use sdm_proto::ids::TxnId;
use sdm_proto::values::Rate;
use sdm_state::Command;
use sdm_state::job_control::Scope;
use sdm_state::job_control::SpeedLimit;
use sdm_state::job_control::SpeedLimits;
use sdm_state::job_control::has_open_job;
use sdm_state::job_control::job_work;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;
use std::fmt::Write as _;

fn rate(word: &str) -> Option<Rate> {
    (word != "none").then(|| Rate(size_of(word)))
}

impl Script {
    /// Returns `None` for other commands.
    pub(super) fn control_job(&mut self, words: &[&str]) -> Option<String> {
        let mut out = String::new();
        let change = |change| Some((Spec::Throttle(change), None));
        let request = match *words {
            ["pause", disk] => change(ThrottleChange::PauseJob { txn: self.job_of(disk) }),
            ["resume", disk] => change(ThrottleChange::ResumeJob { txn: self.job_of(disk) }),
            ["limit", disk, to] => change(ThrottleChange::LimitJob { txn: self.job_of(disk), limit: rate(to) }),
            ["limit", "worker", name, to] => {
                change(ThrottleChange::LimitWorker { worker: worker_id(name), limit: rate(to) })
            }
            ["limit", "domain", name, to] => {
                change(ThrottleChange::LimitDomain { domain: self.domain(name), limit: rate(to) })
            }
            ["begin-at", limit, ..] => Some((self.spec(&words[2..]), rate(limit))),
            ["cancel", disk] => {
                self.world.apply(Command::Abort { txn: self.job_of(disk), reason: "cancelled".into() });
                None
            }
            ["old", worker] => {
                self.world.apply(Command::ReportOldWorker { session: self.operators.workers[worker] });
                None
            }
            ["jobs"] => None,
            _ => return None,
        };
        if let Some((spec, limit)) = request {
            self.last = Some(self.world.begin_limited(spec, limit));
            self.outcome(&mut out);
        }
        self.list_jobs(&mut out);
        Some(out)
    }

    /// The newest transaction on this disk.
    fn job_of(&self, disk: &str) -> TxnId {
        let mut txns = self.world.state.txns_from(0).filter(|txn| txn.objects.contains(&format!("disk/{disk}")));
        txns.next_back().expect("a transaction").id
    }

    fn list_jobs(&self, out: &mut String) {
        let (state, speed_limits) = (&self.world.state, SpeedLimits::new(&self.world.state));
        for txn in state.open_txns_from(0).filter(|txn| has_open_job(state, txn)) {
            let speed_limit = match speed_limits.of(txn) {
                SpeedLimit::Full => "full speed".to_owned(),
                SpeedLimit::Paused => "paused".to_owned(),
                SpeedLimit::Limited(share) => match share.scope {
                    Scope::Job(_) => share.rate.to_string(),
                    Scope::Worker(id) => format!("{} of {}", share.rate, state.worker_label(id)),
                    Scope::Domain(id) => {
                        format!("{} of {}", share.rate, state.domains.get(&id).expect("a domain").name)
                    }
                },
                SpeedLimit::IgnoredBy(id) => format!("ignored by {}", state.worker_label(id)),
            };
            let mut place = "no worker".to_owned();
            if let Some(attempt) = job_work(state, txn).and_then(|work| work.attempt.as_ref()) {
                let workers: Vec<_> = attempt.workers().map(|id| state.worker_label(id)).collect();
                place = format!("attempt {} on {}", attempt.number, workers.join(" from "));
                for worker in workers {
                    let sent = self.world.assignments(&worker).into_iter().find(|sent| sent.txn == txn.id);
                    assert_eq!(
                        sent.map(|sent| sent.speed_limit),
                        Some(speed_limits.of(txn).into()),
                        "what {worker} is sent"
                    );
                }
            }
            _ = writeln!(out, "    {}: {speed_limit}, {place}", txn.summary);
        }
    }
}
