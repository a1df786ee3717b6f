//! Tests for SANLock: host ids, which work holds which lease, and when sanlock's reports fence it.

use crate::world;
use crate::world::catalog_in;
use crate::world::done_with;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::order;
use sdm_proto::order::Assignment;
use sdm_proto::order::DetachDomain;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::command::BreakLock;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::plan::shared_storage::leases;
use sdm_state::shared_storage::forecasts;
use sdm_state::shared_storage::forecasts::Forecast;
use sdm_state::shared_storage::lockspaces;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::events::Kind;
use sdm_state::tables::shared_storage::leases::HOST_ID_MAX;
use sdm_state::tables::shared_storage::leases::HOST_ID_PORTABLE_MAX;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::shared_storage::leases::LockspaceReports;
use sdm_state::tables::shared_storage::leases::Membership;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;
use world::World;
use world::enable_sanlock;
use world::lease_held;
use world::name;
use world::worker_id;

/// A domain with one disk. Only w1 exists at first, so it gets the first attempt of everything.
struct Fixture {
    world: World,
    domain: DomainId,
    disk: DiskId,
}

impl Fixture {
    fn plain() -> Self {
        let world::Fixture { world, domain, disk, .. } = world::Fixture::new();
        Self { world, domain, disk }
    }

    fn new() -> Self {
        let mut fixture = Self::plain();
        fixture.world.with_sanlock(fixture.domain, &["w1"]);
        fixture
    }

    fn add(&mut self, worker: &str) {
        let session = self.world.open_worker(worker, "p1");
        self.world.reach(session, self.domain, 1 << 40);
        self.world.join(worker, self.domain, 1, true);
    }

    fn commit(&mut self, spec: Spec) {
        let txn = self.world.begin(spec);
        while !self.world.phase(txn).is_final() {
            self.world.step_of(txn);
        }
        assert_eq!(self.phase(txn), "committed", "{:?}", self.world.phase(txn));
    }

    fn resize(&mut self) -> TxnId {
        self.world.begin(Spec::ResizeDisk { disk: self.disk, size: 2 << 20 })
    }

    fn merge(&mut self) -> TxnId {
        self.commit(Spec::CreateSnapshot { disk: self.disk, name: name("one"), description: String::new() });
        let volume = self.world.state.disks.get(&self.disk).unwrap().volumes[0];
        self.world.begin(Spec::DeleteSnapshot { disk: self.disk, volume, in_place: true })
    }

    /// w2 reports on the host of w1.
    fn see(&mut self, generation: u64, state: HostState) {
        self.world.see("w2", self.domain, "w1", HostView { generation, state, dead_at_ms: 0 });
    }

    fn phase(&self, txn: TxnId) -> &'static str {
        self.world.state.txns.get(&txn).unwrap().phase_name()
    }

    fn forecast(&self, txn: TxnId) -> Option<Forecast> {
        forecasts::forecast_of(&self.world.state, self.world.state.txns.get(&txn).unwrap())
    }

    fn attempt(&self, worker: &str, txn: TxnId) -> Option<Assignment> {
        self.world.assignments(worker).into_iter().find(|assignment| assignment.txn == txn)
    }

    fn assert_leaf_lease(&self, txn: TxnId) {
        let disk = self.world.state.disks.get(&self.disk).unwrap();
        let lease = self.attempt("w1", txn).and_then(|attempt| attempt.lease).expect("a lease");
        assert_eq!(
            lease.resource,
            order::Resource::Volume { placement: disk.placement.uuid(), volume: disk.volumes.last().unwrap().uuid() }
        );
    }

    fn confirm_down(&mut self) {
        let session = self.world.worker("w1").last_session().unwrap();
        self.world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker: worker_id("w1"), session }));
    }

    fn abort(&mut self, txn: TxnId) {
        self.world.apply(Command::Abort { txn, reason: "enough".into() });
    }

    fn disable(&mut self) -> TxnId {
        self.world.begin(Spec::Domain(DomainChange::DisableSanlock { domain: self.domain }))
    }

    /// Detaches the domain, and returns the spec that attaches it again.
    fn detach(&mut self) -> Spec {
        let domain = self.domain;
        self.commit(Spec::Domain(DomainChange::Maintenance { domain }));
        let txn = self.world.begin(Spec::Domain(DomainChange::Detach { domain }));
        let Assignment { order: Order::DetachDomain(DetachDomain { catalog, .. }), lease, .. } =
            self.attempt("w1", txn).unwrap()
        else {
            panic!("not a detach")
        };
        let catalog = catalog_in(&catalog);
        assert_eq!(lease.map(|lease| lease.resource), Some(order::Resource::Domain), "a detach holds the domain lease");
        self.world.step_of(txn);
        let (name, path, contents) = (catalog.name, "/srv/d1".to_owned(), catalog.contents);
        let attach = AttachDomain {
            block: None,
            domain,
            name,
            path,
            local: true,
            contents,
            renamed: false,
            catalog: String::new(),
            more: None,
            adoption: None,
        };
        Spec::Domain(DomainChange::Attach(Box::new(attach)))
    }
}

#[test]
fn level_7_refuses_sanlock_and_its_domains_can_use_it_after_the_upgrade() {
    let attach = Fixture::new().detach();
    let world::Fixture { mut world, worker, domain, .. } = world::Fixture::at_level(7);
    for spec in [enable_sanlock(domain), Spec::Domain(DomainChange::DisableSanlock { domain }), attach] {
        let Reply::Refused(refusal) = world.begin_as(world::request(200), spec, 0) else { panic!("accepted") };
        assert_eq!(refusal.reason, "FEATURE_LEVEL");
    }
    let report = Command::ReportLockspaces { session: worker, reports: LockspaceReports::default() };
    assert_eq!(world.refused(report).reason, "FEATURE_LEVEL");
    crate::cluster::levels::raise(&mut world);
    assert_eq!(world.worker("w1").host_id, 0, "a cluster without a lockspace gives out no host ids");
    world.with_sanlock(domain, &["w1"]);
    assert_eq!(world.worker("w1").host_id, 1);
}

#[test]
fn a_host_id_stays_with_its_machine_and_is_reused_last() {
    let Fixture { mut world, .. } = Fixture::new();
    world.open_worker("w1", "p2");
    world.open_worker("w2", "p1");
    world.lose("w2");
    assert_eq!((world.worker("w1").host_id, world.worker("w2").host_id), (1, 2));
    world.begin(Spec::Worker(WorkerChange::Remove { worker: worker_id("w2") }));
    world.open_worker("w3", "p1");
    assert_eq!(world.worker("w3").host_id, 3);

    world.lose("w3");
    let moved = WorkerIdentity { machine_id: "another".into(), ..world::identity("w3", "p2") };
    world.apply(Command::OpenSession(OpenSession {
        owner: SessionOwner::Worker(moved),
        ttl_ms: 10_000,
        nonce: "m".into(),
    }));
    assert_eq!(world.worker("w3").host_id, 4, "the old machine's daemon may still use id 3");

    let (index, member) = (world.index, world::member("r1"));
    let restore = RestoreAs { cluster_id: ClusterId::derive("restored", &[]), member, member_id: index + 1, index };
    world.state = world.state.clone().restored(restore);
    world.open_worker("w1", "p3");
    world.open_worker("w4", "p1");
    assert_eq!((world.worker("w1").host_id, world.worker("w4").host_id), (1, 37));

    world.state.meta.last_host_id = HOST_ID_PORTABLE_MAX - 1;
    world.open_worker("w5", "p1");
    world.open_worker("w6", "p1");
    assert_eq!((world.worker("w5").host_id, world.worker("w6").host_id), (HOST_ID_PORTABLE_MAX, 2));

    // Level 8 cycled through all ids, and can have left the counter beyond the smallest lockspace.
    world.state.meta.last_host_id = HOST_ID_MAX - 1;
    world.open_worker("w7", "p1");
    assert!((1..=HOST_ID_PORTABLE_MAX).contains(&world.worker("w7").host_id));
}

#[test]
fn a_worker_of_the_first_release_cannot_enable_sanlock() {
    let mut fixture = Fixture::plain();
    fixture.world.apply(Command::ReportOldWorker { session: fixture.world.session_of("w1") });
    let txn = fixture.world.begin(enable_sanlock(fixture.domain));
    assert_eq!(fixture.world.refusal_of(txn).reason, "WORKER_TOO_OLD");
}

#[test]
fn every_kind_of_work_in_place_holds_the_lease_of_its_volume() {
    let mut fixture = Fixture::new();
    let merge = fixture.merge();
    while !fixture.world.phase(merge).is_final() {
        if !matches!(fixture.attempt("w1", merge).unwrap().order, Order::HashVolume(_)) {
            fixture.assert_leaf_lease(merge);
        }
        fixture.world.step_of(merge);
    }
    let resize = fixture.resize();
    fixture.assert_leaf_lease(resize);
    fixture.world.step_of(resize);

    let snapshot =
        fixture.world.begin(Spec::CreateSnapshot { disk: fixture.disk, name: name("two"), description: String::new() });
    assert_eq!(fixture.attempt("w1", snapshot).unwrap().lease, None);
    let dirty = Refusal::new(Class::Invalid, Reason::Qcow2Dirty, "not closed");
    fixture.world.end_attempt(snapshot, Some(Report::Refused(dirty)));
    fixture.assert_leaf_lease(snapshot);
}

#[test]
fn leased_work_waits_for_a_worker_that_is_joining() {
    let mut fixture = Fixture::new();
    let session = fixture.world.open_worker("w1", "p2");
    fixture.world.reach(session, fixture.domain, 1 << 40);
    let resize = fixture.resize();
    assert_eq!((fixture.phase(resize), fixture.attempt("w1", resize)), ("running", None));
    fixture.world.join("w1", fixture.domain, 2, true);
    assert_eq!(fixture.attempt("w1", resize).and_then(|attempt| attempt.lease).unwrap().generation, 2);
}

#[test]
fn only_the_end_of_the_recorded_generation_fences() {
    use HostState::{Dead, Free, Live, Silent, Unknown};
    for (generation, state) in [4, 5, 6].into_iter().flat_map(|at| [Unknown, Live, Silent, Dead, Free].map(|s| (at, s)))
    {
        let mut fixture = Fixture::new();
        fixture.world.join("w1", fixture.domain, 5, true);
        let resize = fixture.resize();
        fixture.add("w2");
        fixture.see(generation, state);
        assert!(fixture.attempt("w1", resize).is_some(), "a live worker is never fenced");
        fixture.see(5, Live);
        fixture.world.lose("w1");
        assert_eq!(leases::watched_hosts(&fixture.world.state), [(fixture.domain, 1)].into());
        fixture.see(generation, state);
        let fences = generation == 6 || (generation == 5 && matches!(state, Dead | Free));
        assert_eq!(fixture.attempt("w2", resize).is_some(), fences, "generation {generation}, {state:?}");
        let mut events = fixture.world.state.events.values().filter(|event| event.kind == Kind::WorkerFenced);
        assert_eq!(events.any(|event| event.text.as_str().contains("worker w2 sees host 1 generation 5")), fences);
    }
}

#[test]
fn a_late_report_is_ignored() {
    let mut fixture = Fixture::new();
    let resize = fixture.resize();
    fixture.add("w2");
    fixture.see(1, HostState::Dead);
    let late = fixture.world.worker("w2").lockspaces.clone();
    fixture.see(1, HostState::Live);
    fixture.world.lose("w1");
    fixture.world.apply(Command::ReportLockspaces { session: fixture.world.session_of("w2"), reports: late });
    assert_eq!((fixture.phase(resize), fixture.forecast(resize)), ("fencing", Some(Forecast::Renews)));
}

#[test]
fn a_dead_host_keeps_its_attachments_and_its_work_in_other_domains() {
    let mut fixture = Fixture::new();
    let session = fixture.world.session_of("w1");
    let other = fixture.world.add_domain("w1", session, "d2");
    fixture.world.with_sanlock(other, &["w1"]);
    let (far, guest) = (
        fixture.world.add_disk("w1", session, "far", other),
        fixture.world.add_disk("w1", session, "g", fixture.domain),
    );
    let attach =
        AttachmentChange::Attach { disk: guest, worker: worker_id("w1"), access: Access::Write, session: None };
    fixture.commit(Spec::Attachment(attach));
    let (resize, elsewhere) = (fixture.resize(), fixture.world.begin(Spec::ResizeDisk { disk: far, size: 2 << 20 }));
    fixture.add("w2");
    fixture.world.lose("w1");
    let attachments: Vec<_> = fixture.world.state.attachments.values().cloned().collect();
    fixture.see(1, HostState::Dead);
    assert_eq!((fixture.phase(resize), fixture.phase(elsewhere)), ("running", "fencing"));
    assert_eq!(fixture.forecast(elsewhere), Some(Forecast::NoObserver));
    assert!(fixture.world.state.attachments.values().eq(&attachments) && attachments.len() == 1);
}

#[test]
fn a_host_without_a_watchdog_is_not_fenced() {
    let mut fixture = Fixture::new();
    fixture.world.join("w1", fixture.domain, 2, false);
    let resize = fixture.resize();
    fixture.add("w2");
    fixture.world.lose("w1");
    fixture.see(2, HostState::Dead);
    assert_eq!((fixture.phase(resize), fixture.forecast(resize)), ("fencing", Some(Forecast::NoWatchdog)));
}

#[test]
fn work_that_began_without_a_lease_is_never_fenced_through_one() {
    for is_retried in [false, true] {
        let mut fixture = Fixture::plain();
        let resize = fixture.resize();
        fixture.world.with_sanlock(fixture.domain, &["w1"]);
        if is_retried {
            // The second attempt has a lease, but the first one's writes may still be in the host's cache.
            fixture.world.end_attempt(resize, Some(Report::Stopped));
            fixture.world.pass(1_000);
            fixture.assert_leaf_lease(resize);
        }
        fixture.add("w2");
        fixture.world.lose("w1");
        fixture.see(1, HostState::Dead);
        assert_eq!((fixture.phase(resize), fixture.forecast(resize)), ("fencing", None));
    }
}

#[test]
fn pinned_work_is_fenced_by_the_end_of_the_hosts_latest_generation() {
    let mut fixture = Fixture::new();
    let resize = fixture.resize();
    fixture.add("w2");
    fixture.world.end_attempt(resize, Some(Report::Stopped));
    fixture.world.join("w1", fixture.domain, 2, true);
    fixture.world.lose("w1");
    fixture.see(2, HostState::Live);
    fixture.world.pass(5_000);
    assert_eq!(fixture.attempt("w2", resize), None, "the host rejoined without a reboot");
    fixture.see(2, HostState::Dead);
    assert!(fixture.attempt("w2", resize).is_some());
}

#[test]
fn a_worker_that_returns_after_the_fence_has_lost_its_attempt() {
    let mut fixture = Fixture::new();
    let resize = fixture.resize();
    let old = fixture.attempt("w1", resize).unwrap();
    fixture.add("w2");
    fixture.world.lose("w1");
    fixture.see(1, HostState::Dead);
    let session = fixture.world.open_worker("w1", "p2");
    let reply = fixture.world.report(session, old.token, done_with(&old.order, &old.stream).unwrap());
    assert!(matches!(reply, Reply::Refused(refusal) if refusal.reason == "ATTEMPT_CLOSED"));
    assert!(fixture.attempt("w1", resize).is_none() && fixture.attempt("w2", resize).is_some());
}

#[test]
fn after_a_mistaken_confirm_down_nothing_ends_the_work_until_the_lease_is_taken() {
    for is_merge in [false, true] {
        let mut fixture = Fixture::new();
        let txn = if is_merge { fixture.merge() } else { fixture.resize() };
        if matches!(fixture.attempt("w1", txn).unwrap().order, Order::HashVolume(_)) {
            fixture.world.step_of(txn);
        }
        fixture.add("w2");
        fixture.world.lose("w1");
        fixture.abort(txn);
        fixture.confirm_down();
        fixture.world.checks_each_entry = false;
        // More failures than any limit allows, for longer than any timeout.
        for _ in 0..220 {
            fixture.world.pass(60_000);
            assert!(fixture.attempt("w2", txn).unwrap().lease.is_some());
            fixture.world.end_attempt(txn, Some(lease_held()));
        }
        fixture.world.checks_each_entry = true;
        let lock = fixture.world.state.txns.get(&txn).unwrap().lock.expect("the locks are still held");
        let order = BreakLock { lock, reason: "hurry".into(), by: String::new() };
        assert_eq!(fixture.world.refused(Command::BreakLock(order)).reason, "FENCE_REQUIRED");
        let disable = fixture.disable();
        assert_eq!(fixture.world.refusal_of(disable).reason, "DOMAIN_IN_USE");
        fixture.world.pass(60_000);
        fixture.world.step_of(txn);
        assert_eq!(fixture.world.refusal_of(txn).reason, "ABORTED");
    }
}

#[test]
fn a_foreign_holder_delays_a_first_attempt_for_a_limited_time() {
    let mut fixture = Fixture::new();
    let resize = fixture.resize();
    fixture.world.end_attempt(resize, Some(lease_held()));
    fixture.abort(resize);
    fixture.world.step_of(resize);
    assert_eq!(fixture.phase(resize), "aborted");

    let resize = fixture.resize();
    fixture.world.checks_each_entry = false;
    for _ in 0..250 {
        if let Some(attempt) = fixture.attempt("w1", resize) {
            fixture.world.end_attempt(resize, attempt.lease.map(|_| lease_held()));
        }
        fixture.world.pass(60_000);
    }
    assert_eq!(fixture.world.refusal_of(resize).reason, "ATTEMPTS_USED_UP");
}

#[test]
fn disabling_ends_the_wait_for_a_lease_that_no_worker_can_take() {
    let mut fixture = Fixture::new();
    let resize = fixture.resize();
    fixture.add("w2");
    fixture.world.lose("w1");
    fixture.confirm_down();
    fixture.world.fail_to_join("w2", fixture.domain);
    fixture.world.pass(700_000);
    assert_eq!((fixture.phase(resize), fixture.attempt("w2", resize)), ("running", None));
    fixture.disable();
    assert_eq!(fixture.attempt("w2", resize).unwrap().lease, None);
}

#[test]
fn breaking_the_lock_ends_a_detach_whose_lease_no_worker_can_take() {
    for is_drained in [false, true] {
        let mut fixture = Fixture::new();
        let domain = fixture.domain;
        fixture.commit(Spec::Domain(DomainChange::Maintenance { domain }));
        let detach = fixture.world.begin(Spec::Domain(DomainChange::Detach { domain }));
        fixture.add("w2");
        fixture.world.lose("w1");
        fixture.confirm_down();
        let lock = fixture.world.state.txns.get(&detach).unwrap().lock.expect("the locks are still held");
        let order = || Command::BreakLock(BreakLock { lock, reason: "stuck".into(), by: String::new() });
        assert_eq!(fixture.world.refused(order()).reason, "FENCE_REQUIRED");
        if is_drained {
            fixture.commit(Spec::Worker(WorkerChange::Drain { worker: worker_id("w2") }));
        } else {
            fixture.world.fail_to_join("w2", domain);
        }
        fixture.world.pass(700_000);
        assert_eq!(fixture.phase(detach), "running");
        fixture.world.apply(order());
        assert_eq!(fixture.world.refusal_of(detach).reason, "LOCK_BROKEN");
    }
}

#[test]
fn a_lost_writer_of_the_domains_name_is_fenced() {
    let mut fixture = Fixture::new();
    fixture.commit(Spec::Domain(DomainChange::Rename { domain: fixture.domain, name: name("d9") }));
    assert_eq!(
        fixture.attempt("w1", TxnId::default()).and_then(|attempt| attempt.lease).unwrap().resource,
        order::Resource::Domain
    );
    fixture.add("w2");
    fixture.world.lose("w1");
    let is_written = |fixture: &mut Fixture| {
        fixture.world.pass(2_000);
        fixture.world.work("w2", fixture.world.session_of("w2"));
        fixture.world.state.domains.get(&fixture.domain).unwrap().describing.is_none()
    };
    assert!(!is_written(&mut fixture));
    fixture.see(1, HostState::Dead);
    assert!(is_written(&mut fixture));
}

#[test]
fn a_detached_domain_returns_with_sanlock_and_is_claimed_under_the_domain_lease() {
    let mut fixture = Fixture::new();
    let attach = fixture.detach();
    assert_eq!(lockspaces::lockspaces(&fixture.world.state), []);
    fixture.world.report_lockspace("w1", fixture.domain, Membership::Joining);

    let failed = fixture.world.begin(attach.clone());
    assert!(matches!(fixture.attempt("w1", failed).unwrap().order, Order::InitLeases(_)));
    fixture.world.step_of(failed);
    fixture.world.fail_to_join("w1", fixture.domain);
    let refusal = fixture.world.refusal_of(failed);
    assert!(refusal.reason == "SANLOCK_UNAVAILABLE" && refusal.hint.as_str().contains("--no-sanlock"), "{refusal:?}");

    fixture.world.report_lockspace("w1", fixture.domain, Membership::Joining);
    let txn = fixture.world.begin(attach);
    fixture.world.step_of(txn);
    assert_eq!(fixture.attempt("w1", txn), None);
    fixture.world.join("w1", fixture.domain, 2, true);
    assert_eq!(fixture.attempt("w1", txn).and_then(|attempt| attempt.lease).unwrap().resource, order::Resource::Domain);
    fixture.world.step_of(txn);
    assert!(lockspaces::enabled(&fixture.world.state, fixture.domain).is_some());
}
