//! Fencing by SCSI reservations: who gets a key, when it is revoked, and what waits for that.

use crate::block::fixture::BlockFixture;
use crate::live::fixture::assignment_of;
use crate::live::fixture::failure;
use crate::live::fixture::refusal;
use crate::vm::fixture::HOSTS;
use crate::world::World;
use crate::world::block::EXTENT;
use crate::world::block::lun;
use crate::world::name;
use crate::world::request;
use crate::world::worker_id;
use sdm_proto::block::LunFaultKind;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Assignment;
use sdm_proto::order::KeyChange;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::plan::shared_storage::leases;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::reservations;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::runs::BeginKind::Start;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::shared_storage::reservations::KeyState;
use sdm_state::tables::shared_storage::reservations::KeyState::Offered;
use sdm_state::tables::shared_storage::reservations::KeyState::Registered;
use sdm_state::tables::shared_storage::reservations::KeyState::Revoked;
use sdm_state::tables::shared_storage::reservations::KeyState::Revoking;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;
use std::collections::BTreeSet;

impl BlockFixture {
    fn with_leases(has_sanlock: bool) -> Self {
        let mut fixture = Self::new(96);
        if has_sanlock {
            fixture.fixture.world.with_sanlock(fixture.fixture.domains[0], &HOSTS);
        }
        fixture
    }

    pub fn fenced(has_sanlock: bool) -> Self {
        let mut fixture = Self::with_leases(has_sanlock);
        fixture.commit(fixture.fencing(true));
        fixture.settle();
        assert_eq!(fixture.fencing_state(), "on");
        fixture
    }

    pub fn fencing(&self, is_on: bool) -> Spec {
        Spec::Domain(DomainChange::SetFencing { domain: self.fixture.domains[0], is_on })
    }

    pub fn fencing_state(&self) -> &'static str {
        reservations::of(&self.fixture.world.state, self.fixture.domains[0]).map_or("off", |row| row.state())
    }

    #[track_caller]
    fn key(&self, host: &str) -> KeyState {
        reservations::key_state(&self.fixture.world.state, worker_id(host), self.fixture.domains[0]).expect("a key")
    }

    /// The orders on keys that the live hosts have.
    pub fn key_orders(&self) -> Vec<(&'static str, Assignment, KeyChange)> {
        let live = HOSTS.into_iter().filter(|host| self.fixture.world.worker(host).is_live());
        let all = live.flat_map(|host| self.fixture.world.assignments(host).into_iter().map(move |at| (host, at)));
        all.filter_map(|(host, at)| match at.order.clone() {
            Order::ChangeKeys(order) => Some((host, at, order.change)),
            _ => None,
        })
        .collect()
    }

    #[track_caller]
    fn answer_keys(&mut self, host: &str) {
        let (_, assignment, _) = self.key_orders().into_iter().find(|(own, ..)| *own == host).expect("an order");
        self.answer(host, &assignment);
    }

    /// The order that reserves the LUNs, and its host.
    fn reservation(&self) -> Option<(&'static str, Assignment)> {
        let found = self.key_orders().into_iter().find(|(.., change)| matches!(change, KeyChange::Reserve { .. }));
        found.map(|(host, assignment, _)| (host, assignment))
    }

    #[track_caller]
    fn reserve_luns(&mut self) {
        let (host, assignment) = self.reservation().expect("an order to reserve");
        self.answer(host, &assignment);
    }

    /// VM 0 runs on `w1` under its lease, if the domain has leases, and has extended its disk without a report.
    fn start_guest(&mut self) {
        let token = self.fixture.start("w1", 0, &[0], Start);
        self.fixture.request("w1", RunRequest::ConfirmLeases(token));
        assert_eq!(self.extend("w1", 0, 3), 3);
    }

    fn begin_at_w1(&mut self, spec: Spec) -> TxnId {
        let others = ["w2", "w3"].map(worker_id);
        for worker in others {
            _ = self.fixture.world.begin(Spec::Worker(WorkerChange::Drain { worker }));
        }
        let txn = self.fixture.world.begin(spec);
        for worker in others {
            _ = self.fixture.world.begin(Spec::Worker(WorkerChange::Undrain { worker }));
        }
        assert_eq!(assignment_of(&self.fixture.world, txn).expect("an attempt").0, "w1");
        txn
    }

    /// `w1` is lost during an import of four extents, which is then aborted. Returns the token of that attempt.
    fn lose_writer(&mut self) -> Token {
        let (name, domain, file_size) = (name("new"), self.fixture.domains[0], 4 * EXTENT);
        let txn =
            self.begin_at_w1(Spec::ImportDisk { name, domain, format: Format::Raw, file_size, allocated_bytes: 0 });
        let token = assignment_of(&self.fixture.world, txn).unwrap().1.token;
        self.fixture.world.lose("w1");
        self.fixture.world.apply(Command::Abort { txn, reason: String::new() });
        token
    }

    fn probe(&mut self, host: &str, faults: &[LunFaultKind]) {
        let session = self.fixture.world.session_of(host);
        self.fixture.world.reach_with_faults(session, self.fixture.domains[0], 0, faults);
    }

    fn blocked(&self) -> u64 {
        block::blocked_space(&self.fixture.world.state, self.fixture.domains[0])
            .iter()
            .map(|at| at.bytes / EXTENT)
            .sum()
    }

    pub fn reaches(&self, host: &str) -> bool {
        self.fixture.world.worker(host).reaches(self.fixture.domains[0])
    }

    fn may_start(&mut self, host: &str, disk: u8) -> bool {
        matches!(self.fixture.begin(host, self.fixture.definition(disk, &[disk.into()], Start)), Reply::Run(_))
    }
}

#[test]
fn luns_are_reserved_only_after_every_live_host_has_registered_its_own_key() {
    let mut fixture = BlockFixture::with_leases(false);
    fixture.start_guest();
    fixture.commit(fixture.fencing(true));
    for host in HOSTS {
        assert!(fixture.reservation().is_none() && fixture.reaches(host));
        fixture.answer_keys(host);
    }
    assert_eq!(fixture.fencing_state(), "starting");
    fixture.reserve_luns();
    let keys: BTreeSet<_> = fixture.array.keys.values().collect();
    assert_eq!((fixture.fencing_state(), keys.len(), fixture.key_orders().len()), ("on", 3, 0));
}

#[test]
fn lost_host_with_guests_delays_the_reservation_until_it_has_registered() {
    let mut fixture = BlockFixture::with_leases(false);
    fixture.start_guest();
    fixture.fixture.world.lose("w1");
    fixture.commit(fixture.fencing(true));
    fixture.settle();
    assert_eq!((fixture.fencing_state(), fixture.array.is_reserved), ("starting", false));
    fixture.fixture.connect("w1", "boot");
    fixture.settle();
    assert_eq!((fixture.fencing_state(), fixture.fixture.hosts(0)), ("on", vec!["w1".to_owned()]));
    fixture.check();
}

#[test]
fn host_that_missed_the_reservation_gets_no_work_before_it_registers() {
    for is_offered in [false, true] {
        let mut fixture = BlockFixture::with_leases(false);
        if is_offered {
            fixture.commit(fixture.fencing(true));
        }
        fixture.fixture.world.lose("w1");
        fixture.commit(fixture.fencing(true));
        fixture.settle();
        assert_eq!(fixture.fencing_state(), "on");
        fixture.fixture.connect("w1", "boot");
        assert!(!fixture.reaches("w1") && !fixture.may_start("w1", 0), "{is_offered}");
        fixture.answer_keys("w1");
        assert!(fixture.may_start("w1", 0));
    }
}

#[test]
fn lost_writer_without_guests_is_revoked_and_its_space_is_free_only_then() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.lose_writer();
    assert_eq!((fixture.key("w1"), fixture.blocked()), (Revoking, 4));
    let (first, order) = fixture.reservation().unwrap();
    fixture.fixture.world.report(
        fixture.fixture.world.session_of(first),
        order.token,
        failure(Reason::ReservationFailed),
    );
    assert_eq!((fixture.key("w1"), fixture.blocked()), (Revoking, 4));
    assert_ne!(fixture.reservation().unwrap().0, first, "another host may succeed");
    fixture.reserve_luns();
    assert_eq!((fixture.key("w1"), fixture.blocked(), fixture.array.accepts_writes("w1")), (Revoked, 0, false));
    assert!(
        fixture
            .fixture
            .world
            .state
            .events_after(0)
            .any(|event| event.text.as_str().contains("storage fenced worker w1"))
    );
}

#[test]
fn host_that_may_share_its_nvme_identifier_registers_only_at_an_operators_request() {
    let mut fixture = BlockFixture::fenced(false);
    let is_ordered = |fixture: &BlockFixture| {
        fixture
            .key_orders()
            .iter()
            .any(|(host, _, change)| *host == "w2" && matches!(change, KeyChange::Register { .. }))
    };
    fixture.commit(fixture.fencing(true));
    let (_, order, _) = fixture.key_orders().into_iter().find(|(host, ..)| *host == "w2").unwrap();
    let taken = Report::Refused(refusal(Reason::ReservationKeyTaken));
    fixture.fixture.world.report(fixture.fixture.world.session_of("w2"), order.token, taken);
    assert!(!is_ordered(&fixture));

    fixture.fixture.world.lose("w2");
    fixture.fixture.connect("w2", "another boot");
    assert!(!is_ordered(&fixture), "a reboot does not show that the identifier has changed");
    fixture.commit(fixture.fencing(true));
    assert!(is_ordered(&fixture));
}

#[test]
fn idle_host_and_exporting_host_keep_their_keys() {
    let mut fixture = BlockFixture::fenced(false);
    let (disk, txn) =
        (fixture.fixture.disks[0], fixture.begin_at_w1(Spec::ExportDisk { disk: fixture.fixture.disks[0] }));
    for host in ["w1", "w2"] {
        fixture.fixture.world.lose(host);
    }
    fixture.fixture.world.apply(Command::Abort { txn, reason: String::new() });
    fixture.commit(Spec::DeleteDisk { disk });
    fixture.settle();
    assert_eq!((fixture.key("w1"), fixture.key("w2"), fixture.blocked()), (Registered, Registered, 1));
}

#[test]
fn revocation_does_not_free_what_a_host_may_still_export() {
    let mut fixture = BlockFixture::fenced(false);
    let (disk, txn) =
        (fixture.fixture.disks[0], fixture.begin_at_w1(Spec::ExportDisk { disk: fixture.fixture.disks[0] }));
    fixture.lose_writer();
    fixture.fixture.world.apply(Command::Abort { txn, reason: String::new() });
    fixture.commit(Spec::DeleteDisk { disk });
    fixture.settle();
    assert_eq!((fixture.key("w1"), fixture.blocked()), (Revoked, 1));
}

#[test]
fn host_with_guests_keeps_its_key_unless_its_own_stay_in_the_lockspace_is_silent() {
    let mut fixture = BlockFixture::fenced(true);
    fixture.start_guest();
    let (domain, host_id) = (fixture.fixture.domains[0], fixture.fixture.world.worker("w1").host_id);
    fixture.fixture.see("w2", 0, "w1", HostState::Silent);
    assert_eq!(fixture.key("w1"), Registered, "its worker is live");
    fixture.fixture.see("w3", 0, "w1", HostState::Live);
    fixture.fixture.world.lose("w1");
    assert!(leases::watched_hosts(&fixture.fixture.world.state).contains(&(domain, host_id)));
    fixture.fixture.world.pass(120_000);
    assert_eq!(fixture.key("w1"), Registered, "one host sees it renew");
    fixture.fixture.world.see("w2", domain, "w1", HostView { generation: 0, state: HostState::Silent, dead_at_ms: 0 });
    fixture.fixture.see("w3", 0, "w1", HostState::Unknown);
    assert_eq!((fixture.key("w1"), fixture.fixture.hosts(0).len()), (Registered, 1));
    fixture.fixture.see("w3", 0, "w1", HostState::Silent);
    assert_eq!(fixture.key("w1"), Revoking);
}

#[test]
fn guest_of_a_silent_host_starts_elsewhere_after_the_revocation_and_the_seal() {
    for (seen, watchdog) in [(HostState::Silent, false), (HostState::Dead, true)] {
        let mut fixture = BlockFixture::fenced(true);
        fixture.fixture.world.join("w1", fixture.fixture.domains[0], 1, watchdog);
        fixture.start_guest();
        fixture.fixture.world.lose("w1");
        fixture.fixture.see("w2", 0, "w1", seen);
        assert!(
            !fixture.may_start("w2", 0) && HOSTS.iter().all(|host| *host == "w1" || fixture.seal_of(host).is_none())
        );
        let [(.., KeyChange::Reserve { revoked })] = &fixture.key_orders()[..] else { panic!("no revocation") };
        assert_eq!((revoked[0].key, revoked[0].volumes.len()), (fixture.array.keys["w1"], 1));
        fixture.reserve_luns();
        assert!(fixture.fixture.hosts(0).is_empty() && !fixture.may_start("w2", 0));
        fixture.settle();
        assert!(fixture.lengths(0) == [3] && fixture.may_start("w2", 0));
    }
}

#[test]
fn without_sanlock_a_host_with_guests_is_revoked_only_by_an_operator() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.start_guest();
    fixture.fixture.world.lose("w1");
    fixture.fixture.world.pass(120_000);
    assert_eq!(fixture.key("w1"), Registered);
    fixture.fixture.confirm_down("w1");
    assert!(fixture.key("w1") == Revoking && fixture.seal_of("w2").or(fixture.seal_of("w3")).is_none());
    fixture.fixture.refused("w2", fixture.fixture.definition(0, &[0], Start), "LOCKED");
    let txn = fixture.fixture.world.begin(Spec::ResizeDisk { disk: fixture.fixture.disks[0], size: 32 * EXTENT });
    assert!(assignment_of(&fixture.fixture.world, txn).is_none());
    fixture.settle();
    fixture.assert_committed(txn);
    assert!(fixture.key("w1") == Revoked && fixture.may_start("w2", 0));
}

#[test]
fn work_in_place_of_a_confirmed_host_moves_only_after_the_revocation() {
    let mut fixture = BlockFixture::fenced(false);
    let txn = fixture.begin_at_w1(Spec::ResizeDisk { disk: fixture.fixture.disks[0], size: 32 * EXTENT });
    fixture.fixture.world.lose("w1");
    fixture.fixture.confirm_down("w1");
    fixture.fixture.world.pass(5_000);
    assert!(assignment_of(&fixture.fixture.world, txn).is_none());
    fixture.settle();
    fixture.assert_committed(txn);
}

#[test]
fn leased_work_in_place_moves_without_an_operator() {
    let mut fixture = BlockFixture::fenced(true);
    let txn = fixture.begin_at_w1(Spec::ResizeDisk { disk: fixture.fixture.disks[0], size: 32 * EXTENT });
    fixture.fixture.world.lose("w1");
    fixture.settle();
    fixture.assert_committed(txn);
}

#[test]
fn revoked_host_gets_a_new_key_and_no_work_until_it_has_registered_that() {
    for returns_early in [false, true] {
        let mut fixture = BlockFixture::fenced(false);
        let (old, attempt) = (fixture.array.keys["w1"], fixture.lose_writer());
        if returns_early {
            fixture.fixture.connect("w1", "boot");
            assert!(fixture.key("w1") == Revoking && !fixture.may_start("w1", 0));
        }
        fixture.reserve_luns();
        fixture.fixture.connect("w1", "boot");
        assert!(fixture.key("w1") == Offered && !fixture.may_start("w1", 0));
        let changes: Vec<_> = fixture.key_orders().into_iter().map(|(host, _, change)| (host, change)).collect();
        assert_eq!(changes, [("w1", KeyChange::Register { fenced_attempts: Some(vec![attempt]) })]);
        fixture.answer_keys("w1");
        assert!(fixture.array.keys["w1"] != old && fixture.may_start("w1", 0));
    }
}

#[test]
fn revoked_host_gets_no_key_while_it_has_a_guest() {
    let mut fixture = BlockFixture::fenced(true);
    fixture.start_guest();
    fixture.fixture.world.lose("w1");
    fixture.fixture.see("w2", 0, "w1", HostState::Silent);
    fixture.fixture.connect("w1", "boot");
    fixture.settle();
    assert_eq!((fixture.key("w1"), fixture.fixture.hosts(0).len()), (Revoked, 1));
    fixture.fixture.fails(fixture.fencing(false), "FENCE_REQUIRED");
    fixture.fixture.end("w1", 0, false);
    fixture.settle();
    assert_eq!((fixture.key("w1"), fixture.lengths(0)), (Registered, vec![3]));
}

#[test]
fn rebooted_host_registers_again_and_a_restarted_worker_does_not() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.fixture.connect("w1", "boot");
    assert!(fixture.reaches("w1") && fixture.key_orders().is_empty());
    fixture.reboot("w1");
    assert!(!fixture.reaches("w1"));
    fixture.answer_keys("w1");
    assert!(fixture.reaches("w1") && fixture.fencing_state() == "on");
}

#[test]
fn revocation_passes_to_another_host_if_the_first_one_is_lost() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.lose_writer();
    let (first, late) = fixture.reservation().unwrap();
    fixture.fixture.world.lose(first);
    fixture.fixture.connect(first, "boot");
    fixture.answer(first, &late);
    assert_eq!(fixture.key("w1"), Revoking, "that order is closed");
    fixture.reserve_luns();
    assert_eq!(fixture.key("w1"), Revoked);
}

#[test]
fn revocation_passes_to_another_host_if_the_luns_of_the_first_one_hang() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.lose_writer();
    let (first, _) = fixture.reservation().unwrap();
    fixture.fixture.world.unreach(fixture.fixture.world.session_of(first), fixture.fixture.domains[0]);
    assert_ne!(fixture.reservation().unwrap().0, first);
}

#[test]
fn revocation_also_ends_a_run_without_leases() {
    let mut fixture = BlockFixture::fenced(true);
    fixture.fixture.start("w1", 0, &[0], Start);
    fixture.fixture.world.lose("w1");
    fixture.fixture.see("w2", 0, "w1", HostState::Silent);
    assert_eq!(fixture.fixture.hosts(0), ["w1"]);
    fixture.settle();
    assert!(fixture.may_start("w2", 0));
}

#[test]
fn key_that_may_still_be_registered_later_is_not_revoked() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.reboot("w1");
    fixture.fixture.world.lose("w1");
    fixture.fixture.confirm_down("w1");
    assert!(fixture.key("w1") == Offered && fixture.key_orders().is_empty());
}

#[test]
fn lost_host_registers_on_a_new_lun_when_it_returns() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.start_guest();
    fixture.fixture.world.lose("w1");
    fixture.commit(Spec::Domain(DomainChange::Extend {
        domain: fixture.fixture.domains[0],
        devices: vec![lun("more", 4)],
    }));
    fixture.settle();
    assert_eq!((fixture.fencing_state(), fixture.key("w1")), ("on", Registered));
    fixture.fixture.connect("w1", "boot");
    let [("w1", Assignment { order: Order::ChangeKeys(order), .. }, _)] = &fixture.key_orders()[..] else {
        panic!("no registration")
    };
    assert_eq!(order.registered_luns, 1);
}

#[test]
fn domain_recovers_after_all_hosts_were_to_be_revoked() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.start_guest();
    for host in HOSTS {
        fixture.fixture.world.lose(host);
    }
    for host in HOSTS {
        fixture.fixture.confirm_down(host);
    }
    for host in HOSTS {
        fixture.reboot(host);
    }
    fixture.settle();
    assert_eq!(HOSTS.map(|host| fixture.key(host)), [Registered; 3]);
    assert!(fixture.lengths(0) == [3] && fixture.may_start("w2", 0));
}

#[test]
fn a_probe_repairs_a_path_without_a_key_and_a_lost_reservation() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.probe("w2", &[LunFaultKind::PathNotRegistered]);
    assert!(matches!(fixture.key_orders()[..], [("w2", ..)]), "only that host registers");
    fixture.settle();

    (fixture.array.keys, fixture.array.is_reserved) = Default::default();
    fixture.probe("w2", &[LunFaultKind::NotReserved]);
    fixture.settle();
    assert!(fixture.array.is_reserved && HOSTS.iter().all(|host| fixture.array.accepts_writes(host)));
}

#[test]
fn a_probe_never_undoes_a_fence() {
    let mut fixture = BlockFixture::fenced(false);
    for fault in [LunFaultKind::KeyRemoved, LunFaultKind::ForeignReservation] {
        fixture.probe("w2", &[fault, LunFaultKind::PathNotRegistered]);
        assert!(fixture.key_orders().is_empty(), "{fault:?}");
    }
    fixture.probe("w2", &[]);
    fixture.start_guest();
    fixture.fixture.world.lose("w1");
    fixture.fixture.confirm_down("w1");
    fixture.settle();
    fixture.probe("w2", &[LunFaultKind::NotReserved]);
    fixture.settle();
    assert!(!fixture.array.accepts_writes("w1"));
}

#[test]
fn all_hosts_register_again_for_a_new_lun_and_after_the_array_has_lost_its_keys() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.commit(Spec::Domain(DomainChange::Extend {
        domain: fixture.fixture.domains[0],
        devices: vec![lun("more", 4)],
    }));
    assert_eq!(
        (fixture.fencing_state(), fixture.key_orders().len(), fixture.reservation().is_none()),
        ("starting", 3, true)
    );
    fixture.settle();

    (fixture.array.keys, fixture.array.is_reserved) = Default::default();
    fixture.lose_writer();
    fixture.reserve_luns();
    assert_eq!((fixture.key("w1"), fixture.key_orders().len(), fixture.reservation().is_none()), (Revoking, 2, true));
    fixture.settle();
    assert_eq!(
        (fixture.key("w1"), HOSTS.map(|host| fixture.array.accepts_writes(host))),
        (Revoked, [false, true, true])
    );
}

#[test]
fn fencing_stays_on_while_only_the_reservation_stops_a_host() {
    let mut fixture = BlockFixture::fenced(false);
    fixture.lose_writer();
    fixture.settle();
    fixture.fixture.fails(fixture.fencing(false), "FENCE_REQUIRED");
    fixture.fixture.fails(Spec::Worker(WorkerChange::Remove { worker: worker_id("w1") }), "WORKER_IN_USE");
    fixture.fixture.confirm_down("w1");
    fixture.commit(fixture.fencing(false));
    assert_eq!(fixture.fencing_state(), "stopping");
    fixture.fixture.fails(fixture.fencing(true), "DOMAIN_IN_USE");
    fixture.settle();
    assert!(fixture.fencing_state() == "off" && !fixture.array.is_reserved);
    assert!(fixture.fixture.world.state.workers.values().all(|worker| worker.keys.is_empty()));
}

#[test]
fn space_of_a_host_that_is_not_revoked_yet_stays_blocked_when_fencing_ends() {
    for is_down in [false, true] {
        let mut fixture = BlockFixture::fenced(false);
        fixture.lose_writer();
        if is_down {
            fixture.fixture.confirm_down("w1");
        }
        fixture.commit(fixture.fencing(false));
        fixture.settle();
        assert_eq!((fixture.fencing_state(), fixture.blocked()), ("off", if is_down { 0 } else { 4 }));
    }
}

#[test]
fn fencing_needs_a_block_domain_and_level_9_and_prevents_a_detach() {
    let mut fixture = BlockFixture::fenced(false);
    let [domain, file] = fixture.fixture.domains;
    fixture.fixture.fails(Spec::Domain(DomainChange::SetFencing { domain: file, is_on: true }), "STORAGE_UNSUPPORTED");
    let reply = World::founded_at(8).begin_as(request(99), fixture.fencing(true), 0);
    assert!(matches!(reply, Reply::Refused(refusal) if refusal.reason == "FEATURE_LEVEL"));
    fixture.commit(Spec::Domain(DomainChange::Maintenance { domain }));
    for change in [DomainChange::Detach { domain }, DomainChange::Delete { domain }] {
        let txn = fixture.fixture.world.begin(Spec::Domain(change));
        assert!(fixture.fixture.world.refusal_of(txn).hint.as_str().contains("fencing disable"));
    }
    fixture.commit(fixture.fencing(false));
    fixture.settle();
    fixture.commit(Spec::Domain(DomainChange::Detach { domain }));
}
