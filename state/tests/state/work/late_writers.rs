//! Tests for metadata that an abandoned attempt may still overwrite with old values. Another worker writes it at once,
//! and it is written again when the abandoned attempt can no longer write.

use crate::world;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::order::Order;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;
use world::World;
use world::name;
use world::worker_id;

struct Fixture {
    world: World,
    s1: SessionRef,
    s2: SessionRef,
    domain: DomainId,
    placement: PlacementId,
}

/// Worker w1 is to write the new name of a disk; w2 reaches the domain, too.
fn fixture() -> Fixture {
    let mut world = World::founded();
    let (s1, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", s1, "a", domain);
    world.begin(Spec::RenameDisk { disk, name: name("b") });
    let placement = world.state.disks.get(&disk).unwrap().placement;
    let s2 = world.open_worker("w2", "p1");
    world.reach(s2, domain, 1 << 30);
    let fixture = Fixture { world, s1, s2, domain, placement };
    assert!(fixture.assigned_token("w1").is_some());
    fixture
}

fn done() -> Report {
    Report::Done { volumes: Vec::new(), bytes: 0 }
}

impl Fixture {
    /// Returns the token of the worker's metadata write, if it has one.
    fn assigned_token(&self, worker: &str) -> Option<Token> {
        let words = |order: &Order| matches!(order, Order::ProjectPlacement(_) | Order::RenameDomain(_));
        self.world.assignments(worker).iter().find(|item| words(&item.order)).map(|item| item.token)
    }

    fn lose_w1(&mut self) {
        self.world.apply(Command::ExpireSessions { sessions: vec![self.s1] });
        self.world.pass(2_000);
    }

    #[track_caller]
    fn w2_writes(&mut self) {
        let token = self.assigned_token("w2").expect("w2 is to write it");
        self.world.report(self.s2, token, done());
    }

    fn is_pending(&self) -> bool {
        self.world.state.projections.contains(&self.placement)
    }

    fn confirm_down(&mut self) {
        let (worker, session) = (worker_id("w1"), self.s1.id);
        let id = self.world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker, session }));
        assert!(matches!(self.world.phase(id), Phase::Committed(_)));
        self.world.pass(10);
    }
}

#[test]
fn projection_is_rewritten_when_lost_writer_returns() {
    let mut fixture = fixture();
    fixture.lose_w1();
    fixture.w2_writes();
    assert!(fixture.is_pending(), "w1 may still rename an older one over it");
    assert_eq!((fixture.assigned_token("w1"), fixture.assigned_token("w2")), (None, None));
    let s1 = fixture.world.open_worker("w1", "p2");
    fixture.world.reach(s1, fixture.domain, 1 << 30);
    let token = fixture.assigned_token("w1").expect("its own word settles it");
    fixture.world.report(s1, token, done());
    assert!(!fixture.is_pending());
}

#[test]
fn fenced_workers_write_is_overwritten_by_later_attempt() {
    for (w2_is_done, removed) in [(true, false), (false, false), (true, true)] {
        let mut fixture = fixture();
        fixture.lose_w1();
        if w2_is_done {
            fixture.w2_writes();
            assert_eq!(fixture.assigned_token("w2"), None);
        }
        if removed {
            let id = fixture.world.begin(Spec::Worker(WorkerChange::Remove { worker: worker_id("w1") }));
            assert!(matches!(fixture.world.phase(id), Phase::Committed(_)), "{:?}", fixture.world.phase(id));
            fixture.world.pass(10);
        } else {
            fixture.confirm_down();
        }
        if !w2_is_done {
            // It began while w1 could still write.
            fixture.w2_writes();
            assert!(fixture.is_pending());
        }
        fixture.w2_writes();
        assert!(!fixture.is_pending());
    }
}

#[test]
fn absent_worker_is_rechecked_only_periodically() {
    let mut fixture = fixture();
    fixture.lose_w1();
    for _ in 0..3 {
        fixture.w2_writes();
        assert_eq!(fixture.assigned_token("w2"), None);
        let pause = fixture.world.state.meta.settings.late_writers_look_ms;
        fixture.world.pass(pause - 10);
        assert_eq!(fixture.assigned_token("w2"), None, "it is looked at no more often");
        fixture.world.pass(20);
    }
    assert!(fixture.is_pending());
}

#[test]
fn newer_name_is_written_at_once_despite_late_writer() {
    let mut fixture = fixture();
    fixture.lose_w1();
    fixture.w2_writes();
    let disk = fixture.world.state.disk_named(&name("b")).unwrap().id;
    fixture.world.begin(Spec::RenameDisk { disk, name: name("c") });
    fixture.w2_writes();
    assert!(fixture.is_pending());
}

#[test]
fn hung_step_is_settled_by_next_attempt_on_same_worker() {
    let mut fixture = fixture();
    let hung = fixture.assigned_token("w1").unwrap();
    fixture.world.pass(fixture.world.state.meta.settings.step_max_ms);
    fixture.world.pass(2_000);
    fixture.w2_writes();
    let again = fixture.assigned_token("w1").expect("attempts on one host take turns, so its word is the last");
    assert_ne!(again, hung);
    // The write may fail and be assigned to other workers.
    let failed = Report::Failed { reason: "IO".into(), message: "eio".into(), hint: String::new() };
    fixture.world.report(fixture.s1, again, failed);
    fixture.world.pass(60_000);
    fixture.w2_writes();
    let again = fixture.assigned_token("w1").expect("and w1 once more");
    fixture.world.report(fixture.s1, again, done());
    assert!(!fixture.is_pending());
}

#[test]
fn domain_name_is_projected_like_disk_name() {
    let mut fixture = fixture();
    fixture.world.work("w1", fixture.s1);
    let pending = |fixture: &Fixture| fixture.world.state.domains.get(&fixture.domain).unwrap().describing.is_some();
    let rename = |fixture: &mut Fixture, to: &str| {
        let domain = fixture.domain;
        fixture.world.begin(Spec::Domain(DomainChange::Rename { domain, name: name(to) }));
    };
    rename(&mut fixture, "d2");
    let first = if fixture.assigned_token("w1").is_some() { "w1" } else { "w2" };
    let (other, session) = if first == "w1" { ("w2", fixture.s2) } else { ("w1", fixture.s1) };
    // A second rename abandons the attempt that writes the first name.
    rename(&mut fixture, "d3");
    for _ in 0..4 {
        if let Some(token) = fixture.assigned_token(other) {
            fixture.world.report(session, token, done());
        }
    }
    assert!(pending(&fixture), "{first} may still write the older name");
    let token = fixture.assigned_token(first).expect("its word settles it");
    let session = if first == "w1" { fixture.s1 } else { fixture.s2 };
    fixture.world.report(session, token, done());
    assert!(!pending(&fixture));
}

#[test]
fn detach_is_refused_with_hint_while_late_writer_is_possible() {
    let mut fixture = fixture();
    fixture.lose_w1();
    fixture.w2_writes();
    let domain = fixture.domain;
    fixture.world.begin(Spec::Domain(DomainChange::Maintenance { domain }));
    let detach = fixture.world.begin(Spec::Domain(DomainChange::Detach { domain }));
    let refusal = fixture.world.refusal_of(detach).clone();
    let way = format!("sdm worker confirm-down w1 --session {} --reason WHY", fixture.s1.id);
    assert!(refusal.blockers.iter().any(|blocker| blocker.description.as_str().contains(&way)), "{refusal}");
    fixture.confirm_down();
    fixture.w2_writes();
    let detach = fixture.world.begin(Spec::Domain(DomainChange::Detach { domain }));
    assert_eq!(fixture.world.phase(detach), &Phase::Running);
}
