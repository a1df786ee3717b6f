//! Tests how the checkpoint of a failed copy reaches the next attempt, and when its files are collected.

use crate::work::fencing::died;
use crate::world::World;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Assignment;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;

/// Worker w1 moves a disk. Worker w2 could do that too.
struct Move {
    world: World,
    session: SessionRef,
    domains: [DomainId; 2],
    txn: TxnId,
}

impl Move {
    fn new(mut world: World) -> Self {
        let (session, from) = world.with_domain("w1", "d1");
        let to = world.add_domain("w1", session, "d2");
        let disk = world.add_disk("w1", session, "a", from);
        let txn = world.begin(Spec::MoveDisk { disk, to });
        let mut this = Self { world, session, domains: [from, to], txn };
        this.start("w2", "p1");
        this
    }

    fn start(&mut self, worker: &str, process: &str) -> SessionRef {
        let session = self.world.open_worker(worker, process);
        for domain in self.domains {
            self.world.reach(session, domain, 1 << 39);
        }
        session
    }

    fn assigned(&self, worker: &str) -> Option<Assignment> {
        self.world.assignments(worker).into_iter().find(|assignment| assignment.txn == self.txn)
    }

    fn report(&mut self, report: Report) {
        let token = self.assigned("w1").expect("w1 has the job").token;
        self.world.report(self.session, token, report);
    }

    fn checkpoint(&mut self, number: u8) {
        self.report(Report::Checkpoint {
            durable_bytes: u64::from(number) << 12,
            resume_point: vec![number],
            allocated_bytes: None,
            wanted: Vec::new(),
        });
    }

    /// The number of failed attempts whose files are not collectable.
    fn kept(&self) -> usize {
        let state = &self.world.state;
        state.garbage.values().filter(|row| row.txn == self.txn && !state.is_collectable(row)).count()
    }
}

#[test]
fn job_waits_for_its_restarted_worker_and_hands_it_the_checkpoint() {
    let mut job = Move::new(World::founded());
    job.checkpoint(1);
    job.world.apply(Command::CloseSession(job.session));
    job.world.pass(9_000);
    assert_eq!((job.assigned("w2"), job.kept()), (None, 1));
    job.session = job.start("w1", "p2");
    assert_eq!((job.assigned("w1").unwrap().resume_point, job.kept()), (vec![1], 1));
    job.checkpoint(1);
    assert_eq!((job.assigned("w1").unwrap().resume_point, job.kept()), (vec![], 0));
}

#[test]
fn another_worker_starts_over_when_the_wait_ends() {
    let mut job = Move::new(World::founded());
    job.world.pass(40_000);
    job.checkpoint(1);
    job.world.apply(Command::CloseSession(job.session));
    job.world.pass(39_000);
    assert_eq!(job.assigned("w2"), None);
    job.world.pass(2_000);
    assert_eq!((job.assigned("w2").unwrap().resume_point, job.kept()), (vec![], 0));
}

#[test]
fn paused_job_waits_for_its_worker_without_a_limit() {
    let mut job = Move::new(World::founded());
    job.checkpoint(1);
    job.world.begin(Spec::Throttle(ThrottleChange::PauseJob { txn: job.txn }));
    job.world.apply(Command::CloseSession(job.session));
    for _ in 0..5 {
        job.world.pass(400_000);
    }
    job.start("w1", "p2");
    assert_eq!(job.assigned("w1").unwrap().resume_point, [1]);
}

#[test]
fn only_attempts_without_progress_count_towards_the_limit() {
    let mut job = Move::new(World::founded());
    for number in (1..=20).chain([20; 2]) {
        job.checkpoint(number);
        job.report(died());
        job.world.pass(4_000);
        assert_eq!(job.assigned("w1").unwrap().resume_point, [number]);
    }
    job.report(died());
    job.world.pass(8_000);
    assert_eq!((job.assigned("w2").unwrap().resume_point, job.kept()), (vec![], 0));
}

#[test]
fn checkpoint_is_dropped_when_it_cannot_be_resumed_or_the_job_ends() {
    for is_aborted in [false, true] {
        let mut job = Move::new(World::founded());
        job.checkpoint(1);
        job.report(died());
        job.world.pass(1_000);
        assert_eq!(job.kept(), 1);
        if is_aborted {
            job.world.apply(Command::Abort { txn: job.txn, reason: String::new() });
        } else {
            let (message, hint) = Default::default();
            job.report(Report::Failed { reason: Reason::ResumeFailed.to_string(), message, hint });
        }
        assert_eq!(job.kept(), 0);
    }
}

#[test]
fn released_level_keeps_no_checkpoint() {
    let mut job = Move::new(World::founded_at(7));
    job.checkpoint(1);
    job.report(died());
    job.world.pass(1_000);
    assert_eq!((job.assigned("w2").unwrap().resume_point, job.kept()), (vec![], 0));
}

#[test]
fn reservation_shrinks_by_what_is_allocated_also_between_attempts() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let (name, format) = (crate::world::name("a"), sdm_state::tables::catalog::Format::Raw);
    world.begin(Spec::ImportDisk { name, domain, format, file_size: 1000, allocated_bytes: 100 });
    let token = world.assignments("w1")[0].token;
    // A hole is durable but takes no space, and preallocated space is not durable.
    for (durable_bytes, allocated, left) in [(500, 10, 90), (500, 70, 30)] {
        let allocated_bytes = Some(allocated);
        world.report(
            session,
            token,
            Report::Checkpoint { durable_bytes, resume_point: vec![1], allocated_bytes, wanted: Vec::new() },
        );
        assert_eq!(world.state.promised_bytes(domain), left);
    }
    world.report(session, token, died());
    assert_eq!(world.state.promised_bytes(domain), 30, "the files are kept for the next attempt");
}

#[test]
fn unreachable_transfer_goes_to_each_other_worker_once() {
    let mut world = World::founded();
    let (_, domain) = world.with_domain("w1", "d1");
    let (name, format) = (crate::world::name("a"), sdm_state::tables::catalog::Format::Raw);
    let txn = world.begin(Spec::ImportDisk { name, domain, format, file_size: 1000, allocated_bytes: 100 });
    let token = world.assignments("w1")[0].token;
    world.apply(Command::ReportUnreachable { txn, token });
    assert_eq!(world.assignments("w1")[0].token, token, "there is no other worker");
    let session = world.open_worker("w2", "p1");
    world.reach(session, domain, 1 << 39);
    world.apply(Command::ReportUnreachable { txn, token });
    world.apply(Command::RetryTxn { txn, by: String::new() });
    let second = world.assignments("w2").into_iter().find(|row| row.txn == txn).expect("w2 has it").token;
    assert!(!world.state.can_try_another_worker(txn, token) && !world.state.can_try_another_worker(txn, second));
}
