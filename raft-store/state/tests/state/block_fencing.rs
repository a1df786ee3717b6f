//! Fencing by SCSI reservations: who gets a key, when it is revoked, and what waits for that.

use crate::block_scene::BlockScene;
use crate::live_scene::assignment_of;
use crate::live_scene::failure;
use crate::run_scene::HOSTS;
use crate::world::World;
use crate::world::block::EXTENT;
use crate::world::block::lun;
use crate::world::name;
use crate::world::request;
use crate::world::worker_id;
use proptest::prelude::*;
use sdm_proto::block::LunFaultKind;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Assignment;
use sdm_proto::order::KeyChange;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::block;
use sdm_state::leases;
use sdm_state::reservations;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::leases::HostState;
use sdm_state::tables::leases::HostView;
use sdm_state::tables::reservations::KeyState;
use sdm_state::tables::reservations::KeyState::Offered;
use sdm_state::tables::reservations::KeyState::Registered;
use sdm_state::tables::reservations::KeyState::Revoked;
use sdm_state::tables::reservations::KeyState::Revoking;
use sdm_state::tables::runs::BeginKind::Start;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::workers::WorkerChange;
use std::collections::BTreeSet;

impl BlockScene {
    fn with_leases(has_sanlock: bool) -> Self {
        let mut scene = Self::new(96);
        if has_sanlock {
            scene.site.world.with_sanlock(scene.site.domains[0], &HOSTS);
        }
        scene
    }

    fn fenced(has_sanlock: bool) -> Self {
        let mut scene = Self::with_leases(has_sanlock);
        scene.commit(scene.fencing(true));
        scene.settle();
        assert_eq!(scene.fencing_state(), "on");
        scene
    }

    fn fencing(&self, is_on: bool) -> Spec {
        Spec::Domain(DomainChange::SetFencing { domain: self.site.domains[0], is_on })
    }

    fn fencing_state(&self) -> &'static str {
        reservations::of(&self.site.world.state, self.site.domains[0]).map_or("off", |row| row.state())
    }

    #[track_caller]
    fn key(&self, host: &str) -> KeyState {
        reservations::key_state(&self.site.world.state, worker_id(host), self.site.domains[0]).expect("a key")
    }

    /// The orders on keys that the live hosts have.
    fn key_orders(&self) -> Vec<(&'static str, Assignment, KeyChange)> {
        let live = HOSTS.into_iter().filter(|host| self.site.world.worker(host).is_live());
        let all = live.flat_map(|host| self.site.world.assignments(host).into_iter().map(move |at| (host, at)));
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
        let token = self.site.start("w1", 0, &[0], Start);
        self.site.request("w1", RunRequest::ConfirmLeases(token));
        assert_eq!(self.extend("w1", 0, 3), 3);
    }

    fn begin_at_w1(&mut self, spec: Spec) -> TxnId {
        let others = ["w2", "w3"].map(worker_id);
        for worker in others {
            _ = self.site.world.begin(Spec::Worker(WorkerChange::Drain { worker }));
        }
        let txn = self.site.world.begin(spec);
        for worker in others {
            _ = self.site.world.begin(Spec::Worker(WorkerChange::Undrain { worker }));
        }
        assert_eq!(assignment_of(&self.site.world, txn).expect("an attempt").0, "w1");
        txn
    }

    /// `w1` is lost during an import of four extents, which is then aborted. Returns the token of that attempt.
    fn lose_writer(&mut self) -> Token {
        let (name, domain, file_size) = (name("new"), self.site.domains[0], 4 * EXTENT);
        let txn =
            self.begin_at_w1(Spec::ImportDisk { name, domain, format: Format::Raw, file_size, allocated_bytes: 0 });
        let token = assignment_of(&self.site.world, txn).unwrap().1.token;
        self.site.world.lose("w1");
        self.site.world.apply(Command::Abort { txn, reason: String::new() });
        token
    }

    fn probe(&mut self, host: &str, faults: &[LunFaultKind]) {
        let session = self.site.world.session_of(host);
        self.site.world.reach_with_faults(session, self.site.domains[0], 0, faults);
    }

    fn blocked(&self) -> u64 {
        block::blocked_space(&self.site.world.state, self.site.domains[0]).iter().map(|at| at.bytes / EXTENT).sum()
    }

    fn reaches(&self, host: &str) -> bool {
        self.site.world.worker(host).reaches(self.site.domains[0])
    }

    fn may_start(&mut self, host: &str, disk: u8) -> bool {
        matches!(self.site.begin(host, self.site.definition(disk, &[disk.into()], Start)), Reply::Run(_))
    }
}

#[test]
fn luns_are_reserved_only_after_every_live_host_has_registered_its_own_key() {
    let mut scene = BlockScene::with_leases(false);
    scene.start_guest();
    scene.commit(scene.fencing(true));
    for host in HOSTS {
        assert!(scene.reservation().is_none() && scene.reaches(host));
        scene.answer_keys(host);
    }
    assert_eq!(scene.fencing_state(), "starting");
    scene.reserve_luns();
    let keys: BTreeSet<_> = scene.array.keys.values().collect();
    assert_eq!((scene.fencing_state(), keys.len(), scene.key_orders().len()), ("on", 3, 0));
}

#[test]
fn lost_host_with_guests_delays_the_reservation_until_it_has_registered() {
    let mut scene = BlockScene::with_leases(false);
    scene.start_guest();
    scene.site.world.lose("w1");
    scene.commit(scene.fencing(true));
    scene.settle();
    assert_eq!((scene.fencing_state(), scene.array.is_reserved), ("starting", false));
    scene.site.connect("w1", "boot");
    scene.settle();
    assert_eq!((scene.fencing_state(), scene.site.hosts(0)), ("on", vec!["w1".to_owned()]));
    scene.check();
}

#[test]
fn host_that_missed_the_reservation_gets_no_work_before_it_registers() {
    for is_offered in [false, true] {
        let mut scene = BlockScene::with_leases(false);
        if is_offered {
            scene.commit(scene.fencing(true));
        }
        scene.site.world.lose("w1");
        scene.commit(scene.fencing(true));
        scene.settle();
        assert_eq!(scene.fencing_state(), "on");
        scene.site.connect("w1", "boot");
        assert!(!scene.reaches("w1") && !scene.may_start("w1", 0), "{is_offered}");
        scene.answer_keys("w1");
        assert!(scene.may_start("w1", 0));
    }
}

#[test]
fn lost_writer_without_guests_is_revoked_and_its_space_is_free_only_then() {
    let mut scene = BlockScene::fenced(false);
    scene.lose_writer();
    assert_eq!((scene.key("w1"), scene.blocked()), (Revoking, 4));
    let (first, order) = scene.reservation().unwrap();
    scene.site.world.report(scene.site.world.session_of(first), order.token, failure(Reason::ReservationFailed));
    assert_eq!((scene.key("w1"), scene.blocked()), (Revoking, 4));
    assert_ne!(scene.reservation().unwrap().0, first, "another host may succeed");
    scene.reserve_luns();
    assert_eq!((scene.key("w1"), scene.blocked(), scene.array.accepts_writes("w1")), (Revoked, 0, false));
    assert!(
        scene.site.world.state.events_after(0).any(|event| event.text.as_str().contains("storage fenced worker w1"))
    );
}

#[test]
fn idle_host_and_exporting_host_keep_their_keys() {
    let mut scene = BlockScene::fenced(false);
    let (disk, txn) = (scene.site.disks[0], scene.begin_at_w1(Spec::ExportDisk { disk: scene.site.disks[0] }));
    for host in ["w1", "w2"] {
        scene.site.world.lose(host);
    }
    scene.site.world.apply(Command::Abort { txn, reason: String::new() });
    scene.commit(Spec::DeleteDisk { disk });
    scene.settle();
    assert_eq!((scene.key("w1"), scene.key("w2"), scene.blocked()), (Registered, Registered, 1));
}

#[test]
fn revocation_does_not_free_what_a_host_may_still_export() {
    let mut scene = BlockScene::fenced(false);
    let (disk, txn) = (scene.site.disks[0], scene.begin_at_w1(Spec::ExportDisk { disk: scene.site.disks[0] }));
    scene.lose_writer();
    scene.site.world.apply(Command::Abort { txn, reason: String::new() });
    scene.commit(Spec::DeleteDisk { disk });
    scene.settle();
    assert_eq!((scene.key("w1"), scene.blocked()), (Revoked, 1));
}

#[test]
fn host_with_guests_keeps_its_key_unless_its_own_stay_in_the_lockspace_is_silent() {
    let mut scene = BlockScene::fenced(true);
    scene.start_guest();
    let (domain, host_id) = (scene.site.domains[0], scene.site.world.worker("w1").host_id);
    scene.site.see("w2", 0, "w1", HostState::Silent);
    assert_eq!(scene.key("w1"), Registered, "its worker is live");
    scene.site.see("w3", 0, "w1", HostState::Live);
    scene.site.world.lose("w1");
    assert!(leases::watched_hosts(&scene.site.world.state).contains(&(domain, host_id)));
    scene.site.world.pass(120_000);
    assert_eq!(scene.key("w1"), Registered, "one host sees it renew");
    scene.site.world.see("w2", domain, "w1", HostView { generation: 0, state: HostState::Silent, dead_at_ms: 0 });
    scene.site.see("w3", 0, "w1", HostState::Unknown);
    assert_eq!((scene.key("w1"), scene.site.hosts(0).len()), (Registered, 1));
    scene.site.see("w3", 0, "w1", HostState::Silent);
    assert_eq!(scene.key("w1"), Revoking);
}

#[test]
fn guest_of_a_silent_host_starts_elsewhere_after_the_revocation_and_the_seal() {
    for (seen, watchdog) in [(HostState::Silent, false), (HostState::Dead, true)] {
        let mut scene = BlockScene::fenced(true);
        scene.site.world.join("w1", scene.site.domains[0], 1, watchdog);
        scene.start_guest();
        scene.site.world.lose("w1");
        scene.site.see("w2", 0, "w1", seen);
        assert!(!scene.may_start("w2", 0) && HOSTS.iter().all(|host| *host == "w1" || scene.seal_of(host).is_none()));
        let [(.., KeyChange::Reserve { revoked })] = &scene.key_orders()[..] else { panic!("no revocation") };
        assert_eq!((revoked[0].key, revoked[0].volumes.len()), (scene.array.keys["w1"], 1));
        scene.reserve_luns();
        assert!(scene.site.hosts(0).is_empty() && !scene.may_start("w2", 0));
        scene.settle();
        assert!(scene.lengths(0) == [3] && scene.may_start("w2", 0));
    }
}

#[test]
fn without_sanlock_a_host_with_guests_is_revoked_only_by_an_operator() {
    let mut scene = BlockScene::fenced(false);
    scene.start_guest();
    scene.site.world.lose("w1");
    scene.site.world.pass(120_000);
    assert_eq!(scene.key("w1"), Registered);
    scene.site.confirm_down("w1");
    assert!(scene.key("w1") == Revoking && scene.seal_of("w2").or(scene.seal_of("w3")).is_none());
    scene.site.refused("w2", scene.site.definition(0, &[0], Start), "LOCKED");
    let txn = scene.site.world.begin(Spec::ResizeDisk { disk: scene.site.disks[0], size: 32 * EXTENT });
    assert!(assignment_of(&scene.site.world, txn).is_none());
    scene.settle();
    scene.assert_committed(txn);
    assert!(scene.key("w1") == Revoked && scene.may_start("w2", 0));
}

#[test]
fn work_in_place_of_a_confirmed_host_moves_only_after_the_revocation() {
    let mut scene = BlockScene::fenced(false);
    let txn = scene.begin_at_w1(Spec::ResizeDisk { disk: scene.site.disks[0], size: 32 * EXTENT });
    scene.site.world.lose("w1");
    scene.site.confirm_down("w1");
    scene.site.world.pass(5_000);
    assert!(assignment_of(&scene.site.world, txn).is_none());
    scene.settle();
    scene.assert_committed(txn);
}

#[test]
fn leased_work_in_place_moves_without_an_operator() {
    let mut scene = BlockScene::fenced(true);
    let txn = scene.begin_at_w1(Spec::ResizeDisk { disk: scene.site.disks[0], size: 32 * EXTENT });
    scene.site.world.lose("w1");
    scene.settle();
    scene.assert_committed(txn);
}

#[test]
fn revoked_host_gets_a_new_key_and_no_work_until_it_has_registered_that() {
    for returns_early in [false, true] {
        let mut scene = BlockScene::fenced(false);
        let (old, attempt) = (scene.array.keys["w1"], scene.lose_writer());
        if returns_early {
            scene.site.connect("w1", "boot");
            assert!(scene.key("w1") == Revoking && !scene.may_start("w1", 0));
        }
        scene.reserve_luns();
        scene.site.connect("w1", "boot");
        assert!(scene.key("w1") == Offered && !scene.may_start("w1", 0));
        let changes: Vec<_> = scene.key_orders().into_iter().map(|(host, _, change)| (host, change)).collect();
        assert_eq!(changes, [("w1", KeyChange::Register { fenced_attempts: Some(vec![attempt]) })]);
        scene.answer_keys("w1");
        assert!(scene.array.keys["w1"] != old && scene.may_start("w1", 0));
    }
}

#[test]
fn revoked_host_gets_no_key_while_it_has_a_guest() {
    let mut scene = BlockScene::fenced(true);
    scene.start_guest();
    scene.site.world.lose("w1");
    scene.site.see("w2", 0, "w1", HostState::Silent);
    scene.site.connect("w1", "boot");
    scene.settle();
    assert_eq!((scene.key("w1"), scene.site.hosts(0).len()), (Revoked, 1));
    scene.site.fails(scene.fencing(false), "FENCE_REQUIRED");
    scene.site.end("w1", 0, false);
    scene.settle();
    assert_eq!((scene.key("w1"), scene.lengths(0)), (Registered, vec![3]));
}

#[test]
fn rebooted_host_registers_again_and_a_restarted_worker_does_not() {
    let mut scene = BlockScene::fenced(false);
    scene.site.connect("w1", "boot");
    assert!(scene.reaches("w1") && scene.key_orders().is_empty());
    scene.reboot("w1");
    assert!(!scene.reaches("w1"));
    scene.answer_keys("w1");
    assert!(scene.reaches("w1") && scene.fencing_state() == "on");
}

#[test]
fn revocation_passes_to_another_host_if_the_first_one_is_lost() {
    let mut scene = BlockScene::fenced(false);
    scene.lose_writer();
    let (first, late) = scene.reservation().unwrap();
    scene.site.world.lose(first);
    scene.site.connect(first, "boot");
    scene.answer(first, &late);
    assert_eq!(scene.key("w1"), Revoking, "that order is closed");
    scene.reserve_luns();
    assert_eq!(scene.key("w1"), Revoked);
}

#[test]
fn revocation_passes_to_another_host_if_the_luns_of_the_first_one_hang() {
    let mut scene = BlockScene::fenced(false);
    scene.lose_writer();
    let (first, _) = scene.reservation().unwrap();
    scene.site.world.unreach(scene.site.world.session_of(first), scene.site.domains[0]);
    assert_ne!(scene.reservation().unwrap().0, first);
}

#[test]
fn revocation_also_ends_a_run_without_leases() {
    let mut scene = BlockScene::fenced(true);
    scene.site.start("w1", 0, &[0], Start);
    scene.site.world.lose("w1");
    scene.site.see("w2", 0, "w1", HostState::Silent);
    assert_eq!(scene.site.hosts(0), ["w1"]);
    scene.settle();
    assert!(scene.may_start("w2", 0));
}

#[test]
fn key_that_may_still_be_registered_later_is_not_revoked() {
    let mut scene = BlockScene::fenced(false);
    scene.reboot("w1");
    scene.site.world.lose("w1");
    scene.site.confirm_down("w1");
    assert!(scene.key("w1") == Offered && scene.key_orders().is_empty());
}

#[test]
fn lost_host_registers_on_a_new_lun_when_it_returns() {
    let mut scene = BlockScene::fenced(false);
    scene.start_guest();
    scene.site.world.lose("w1");
    scene.commit(Spec::Domain(DomainChange::Extend { domain: scene.site.domains[0], devices: vec![lun("more", 4)] }));
    scene.settle();
    assert_eq!((scene.fencing_state(), scene.key("w1")), ("on", Registered));
    scene.site.connect("w1", "boot");
    let [("w1", Assignment { order: Order::ChangeKeys(order), .. }, _)] = &scene.key_orders()[..] else {
        panic!("no registration")
    };
    assert_eq!(order.registered_luns, 1);
}

#[test]
fn domain_recovers_after_all_hosts_were_to_be_revoked() {
    let mut scene = BlockScene::fenced(false);
    scene.start_guest();
    for host in HOSTS {
        scene.site.world.lose(host);
    }
    for host in HOSTS {
        scene.site.confirm_down(host);
    }
    for host in HOSTS {
        scene.reboot(host);
    }
    scene.settle();
    assert_eq!(HOSTS.map(|host| scene.key(host)), [Registered; 3]);
    assert!(scene.lengths(0) == [3] && scene.may_start("w2", 0));
}

#[test]
fn a_probe_repairs_a_path_without_a_key_and_a_lost_reservation() {
    let mut scene = BlockScene::fenced(false);
    scene.probe("w2", &[LunFaultKind::PathNotRegistered]);
    assert!(matches!(scene.key_orders()[..], [("w2", ..)]), "only that host registers");
    scene.settle();

    (scene.array.keys, scene.array.is_reserved) = Default::default();
    scene.probe("w2", &[LunFaultKind::NotReserved]);
    scene.settle();
    assert!(scene.array.is_reserved && HOSTS.iter().all(|host| scene.array.accepts_writes(host)));
}

#[test]
fn a_probe_never_undoes_a_fence() {
    let mut scene = BlockScene::fenced(false);
    for fault in [LunFaultKind::KeyRemoved, LunFaultKind::ForeignReservation] {
        scene.probe("w2", &[fault, LunFaultKind::PathNotRegistered]);
        assert!(scene.key_orders().is_empty(), "{fault:?}");
    }
    scene.probe("w2", &[]);
    scene.start_guest();
    scene.site.world.lose("w1");
    scene.site.confirm_down("w1");
    scene.settle();
    scene.probe("w2", &[LunFaultKind::NotReserved]);
    scene.settle();
    assert!(!scene.array.accepts_writes("w1"));
}

#[test]
fn all_hosts_register_again_for_a_new_lun_and_after_the_array_has_lost_its_keys() {
    let mut scene = BlockScene::fenced(false);
    scene.commit(Spec::Domain(DomainChange::Extend { domain: scene.site.domains[0], devices: vec![lun("more", 4)] }));
    assert_eq!((scene.fencing_state(), scene.key_orders().len(), scene.reservation().is_none()), ("starting", 3, true));
    scene.settle();

    (scene.array.keys, scene.array.is_reserved) = Default::default();
    scene.lose_writer();
    scene.reserve_luns();
    assert_eq!((scene.key("w1"), scene.key_orders().len(), scene.reservation().is_none()), (Revoking, 2, true));
    scene.settle();
    assert_eq!((scene.key("w1"), HOSTS.map(|host| scene.array.accepts_writes(host))), (Revoked, [false, true, true]));
}

#[test]
fn fencing_stays_on_while_only_the_reservation_stops_a_host() {
    let mut scene = BlockScene::fenced(false);
    scene.lose_writer();
    scene.settle();
    scene.site.fails(scene.fencing(false), "FENCE_REQUIRED");
    scene.site.fails(Spec::Worker(WorkerChange::Remove { worker: worker_id("w1") }), "WORKER_IN_USE");
    scene.site.confirm_down("w1");
    scene.commit(scene.fencing(false));
    assert_eq!(scene.fencing_state(), "stopping");
    scene.site.fails(scene.fencing(true), "DOMAIN_IN_USE");
    scene.settle();
    assert!(scene.fencing_state() == "off" && !scene.array.is_reserved);
    assert!(scene.site.world.state.workers.values().all(|worker| worker.keys.is_empty()));
}

#[test]
fn space_of_a_host_that_is_not_revoked_yet_stays_blocked_when_fencing_ends() {
    for is_down in [false, true] {
        let mut scene = BlockScene::fenced(false);
        scene.lose_writer();
        if is_down {
            scene.site.confirm_down("w1");
        }
        scene.commit(scene.fencing(false));
        scene.settle();
        assert_eq!((scene.fencing_state(), scene.blocked()), ("off", if is_down { 0 } else { 4 }));
    }
}

#[test]
fn fencing_needs_a_block_domain_and_level_9_and_prevents_a_detach() {
    let mut scene = BlockScene::fenced(false);
    let [domain, file] = scene.site.domains;
    scene.site.fails(Spec::Domain(DomainChange::SetFencing { domain: file, is_on: true }), "STORAGE_UNSUPPORTED");
    let reply = World::founded_at(8).begin_as(request(99), scene.fencing(true), 0);
    assert!(matches!(reply, Reply::Refused(refusal) if refusal.reason == "FEATURE_LEVEL"));
    scene.commit(Spec::Domain(DomainChange::Maintenance { domain }));
    for change in [DomainChange::Detach { domain }, DomainChange::Delete { domain }] {
        let txn = scene.site.world.begin(Spec::Domain(change));
        assert!(scene.site.world.refusal_of(txn).hint.as_str().contains("fencing disable"));
    }
    scene.commit(scene.fencing(false));
    scene.settle();
    scene.commit(Spec::Domain(DomainChange::Detach { domain }));
}

/// Adds the steps of fencing to those of thin guests.
fn take(scene: &mut BlockScene, step @ (action, host, disk, which): (u8, usize, usize, usize)) {
    let (host, orders) = (HOSTS[host], scene.key_orders());
    let lost = HOSTS.into_iter().find(|host| !scene.site.world.worker(host).is_live());
    let is_observer = scene.site.world.worker(host).joined(scene.site.domains[0]).is_some();
    match (action, which.checked_rem(orders.len()).map(|at| &orders[at])) {
        (..36, _) => crate::block_guests::take(scene, step),
        (36, _) => _ = scene.site.world.begin(scene.fencing(which % 3 > 0)),
        (37..39, _) if scene.site.world.worker(host).is_live() => scene.site.world.lose(host),
        (39..42, _) if is_observer => {
            let seen = [HostState::Live, HostState::Silent, HostState::Silent][which % 3];
            if let Some(lost) = lost {
                scene.site.see(host, 0, lost, seen);
            }
        }
        // The order fails, before or after it has changed the array.
        (42, Some((host, assignment, _))) => {
            if let (Order::ChangeKeys(order), 0) = (&assignment.order, disk) {
                scene.array.execute(host, order);
            }
            let session = scene.site.world.session_of(host);
            scene.site.world.report(session, assignment.token, failure(Reason::ReservationFailed));
        }
        (_, Some((host, assignment, _))) => scene.answer(host, assignment),
        (_, None) => {}
    }
}

proptest! {
    #![proptest_config(crate::histories::config(crate::histories::count(6, 200)))]

    #[test]
    fn no_fenced_host_can_write_and_no_other_guest_is_cut_off(
        has_sanlock in any::<bool>(),
        steps in prop::collection::vec((0u8..52, 0usize..3, 0usize..2, 0usize..60), 80..160),
    ) {
        let mut scene = BlockScene::fenced(has_sanlock);
        for step in steps {
            take(&mut scene, step);
            scene.check();
        }
        scene.heal();
        prop_assert!(["on", "off"].contains(&scene.fencing_state()), "{:?}", scene.site.world.state.workers);
        prop_assert!(HOSTS.iter().all(|host| scene.reaches(host) && scene.array.accepts_writes(host)));
        prop_assert_eq!(scene.array.is_reserved, scene.fencing_state() == "on");
    }
}
