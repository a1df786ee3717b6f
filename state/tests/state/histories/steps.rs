//! The steps that histories share: time, lost workers, reports, collection, aborts and snapshots.

use super::History;
use super::Rng;
use crate::world::World;
use crate::world::done_with;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Assignment;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::command::SessionRef;
use sdm_state::tables::work::Report;

#[derive(Clone, Copy, Debug)]
pub enum Step<Action> {
    /// This many milliseconds pass.
    Pass(u64),
    /// A random time passes that is shorter than this many milliseconds.
    PassUpTo(u64),
    /// A worker's session expires.
    LoseWorker,
    /// A worker closes its session.
    StopWorker,
    /// A worker reports on one of its assignments.
    Report(Outcome),
    /// An assignment that had a report before succeeds, whatever has happened since.
    LateReport,
    Collect(Garbage),
    Abort(Target),
    Retry(Target),
    /// The member restarts from a snapshot.
    Reload,
    /// An action of the subject.
    Own(Action),
}

#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    Done,
    Failed,
    Refused,
    Stopped,
    Checkpoint,
    ResumableCheckpoint,
    Peer,
}

/// The garbage that a collection names.
#[derive(Clone, Copy, Debug)]
pub enum Garbage {
    All,
    /// Up to six rows.
    Oldest,
    /// All but up to three rows.
    Newest,
}

/// The transaction that an operator names.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    Open,
    /// It may have ended, or be forgotten.
    Requested,
    Unknown,
}

impl<Action> Step<Action> {
    /// The same step for a subject that extends another one.
    pub fn map<Outer>(self, convert: impl Fn(Action) -> Outer) -> Step<Outer> {
        match self {
            Self::Pass(ms) => Step::Pass(ms),
            Self::PassUpTo(ms) => Step::PassUpTo(ms),
            Self::LoseWorker => Step::LoseWorker,
            Self::StopWorker => Step::StopWorker,
            Self::Report(outcome) => Step::Report(outcome),
            Self::LateReport => Step::LateReport,
            Self::Collect(garbage) => Step::Collect(garbage),
            Self::Abort(target) => Step::Abort(target),
            Self::Retry(target) => Step::Retry(target),
            Self::Reload => Step::Reload,
            Self::Own(action) => Step::Own(convert(action)),
        }
    }
}

/// Takes the steps of one history.
pub struct Player<H> {
    pub history: H,
    /// The assignments that had a report, for late reports.
    reported: Vec<(SessionRef, Assignment)>,
}

impl<H: History> Player<H> {
    pub fn new(history: H) -> Self {
        Self { history, reported: Vec::new() }
    }

    pub fn take(&mut self, step: Step<H::Action>, rng: &mut Rng) {
        let history = &mut self.history;
        match step {
            Step::Pass(ms) => history.pass(ms),
            Step::PassUpTo(ms) => history.pass(rng.below(ms)),
            Step::LoseWorker => {
                if let Some(session) = history.world().live_session(rng.one_of(H::WORKERS)) {
                    history.apply(Command::ExpireSessions { sessions: vec![session] });
                }
            }
            Step::StopWorker => {
                if let Some(session) = history.world().live_session(rng.one_of(H::WORKERS)) {
                    history.apply(Command::CloseSession(session));
                }
            }
            Step::Report(outcome) => {
                let worker = rng.one_of(H::WORKERS);
                let Some(session) = history.world().live_session(worker) else { return };
                let Some(assignment) = rng.pick(&history.world().assignments(worker)) else { return };
                self.report(session, &assignment, outcome, rng);
                self.reported.push((session, assignment));
            }
            Step::LateReport => {
                if let Some((session, assignment)) = rng.pick(&self.reported) {
                    self.report(session, &assignment, Outcome::Done, rng);
                }
            }
            Step::Collect(garbage) => {
                let garbage = garbage.pick(&history.world().state, rng);
                history.apply(Command::Collect { garbage });
            }
            Step::Abort(target) => {
                let txn = target.pick(history.world(), rng);
                history.apply(Command::Abort { txn, reason: "changed my mind".into() });
            }
            Step::Retry(target) => {
                let txn = target.pick(history.world(), rng);
                history.apply(Command::RetryTxn { txn, by: "test".into() });
            }
            Step::Reload => {
                let world = history.world();
                world.state = State::from_rows(world.state.to_rows()).expect("rows decode");
            }
            Step::Own(action) => history.act(action, rng),
        }
    }

    fn report(&mut self, session: SessionRef, assignment: &Assignment, outcome: Outcome, rng: &mut Rng) {
        let report = match outcome {
            Outcome::Done => match done_with(&assignment.order, &assignment.stream) {
                Some(report) => report,
                None => return,
            },
            Outcome::Failed => Report::Failed { reason: "IO".into(), message: "no".into(), hint: String::new() },
            Outcome::Refused => Report::Refused(Refusal::new(Class::Invalid, Reason::InvalidOrder, "no")),
            Outcome::Stopped => Report::Stopped,
            Outcome::Checkpoint => checkpoint(Vec::new()),
            Outcome::ResumableCheckpoint => checkpoint(vec![7]),
            Outcome::Peer => Report::Peer { connected: rng.chance(50) },
        };
        self.history.apply(Command::ReportAttempt { session, token: assignment.token, report });
    }
}

fn checkpoint(resume_point: Vec<u8>) -> Report {
    Report::Checkpoint { durable_bytes: 4096, resume_point, allocated_bytes: None, wanted: Vec::new() }
}

impl Garbage {
    fn pick(self, state: &State, rng: &mut Rng) -> Vec<Token> {
        let ids = state.garbage.values().map(|row| row.id);
        match self {
            Self::All => ids.collect(),
            Self::Oldest => ids.take(1 + rng.index(6)).collect(),
            Self::Newest => ids.skip(rng.index(4)).collect(),
        }
    }
}

impl Target {
    /// Returns an unknown id if there is no such transaction.
    fn pick(self, world: &World, rng: &mut Rng) -> TxnId {
        let mut ids = Vec::new();
        match self {
            Self::Open => ids.extend(world.state.open_txns_from(0).map(|txn| txn.id)),
            Self::Requested => {
                for entry in &world.entries {
                    if let Command::Begin(begin) = &entry.command {
                        ids.push(begin.id);
                    }
                }
            }
            Self::Unknown => {}
        }
        rng.pick(&ids).unwrap_or_default()
    }
}
