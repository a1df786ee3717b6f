//! Tests who gets the extents of a block domain, and when they are free again.

use super::san::EXTENTS;
use super::san::San;
use crate::live::fixture::failure;
use crate::world::World;
use crate::world::block::EXTENT;
use crate::world::block::create_block;
use crate::world::block::lun;
use crate::world::block::maps;
use crate::world::block::wanted;
use crate::world::identity;
use crate::world::name;
use crate::world::request;
use crate::world::worker_id;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;

/// Each makes garbage of four extents that the lost worker w2 was told of.
const LOST_USERS: [fn(&mut San); 4] = [lost_reader, lost_writer, lost_pull_source, lost_collector];

fn lost_reader(san: &mut San) {
    let disk = san.add_disk("a", 4);
    let export = san.at_w2(|san| san.world.begin(Spec::ExportDisk { disk }));
    san.world.lose("w2");
    san.abort(export);
    san.commit(Spec::DeleteDisk { disk });
}

fn lost_writer(san: &mut San) {
    let import = san.at_w2(|san| san.world.begin(san.import(4)));
    san.world.lose("w2");
    san.abort(import);
}

fn lost_pull_source(san: &mut San) {
    let (disk, session) = (san.add_disk("a", 4), san.world.session_of("w1"));
    san.world.unreach(session, san.domain);
    san.world.begin(Spec::MoveDisk { disk, to: san.file });
    san.world.work("w1", session);
    san.world.lose("w2");
    san.world.reach(session, san.domain, 0);
}

fn lost_collector(san: &mut San) {
    let disk = san.add_disk("a", 4);
    san.commit(Spec::DeleteDisk { disk });
    san.at_w2(San::assign_deletions);
    san.world.lose("w2");
}

fn with_lost(user: fn(&mut San)) -> San {
    let mut san = San::new();
    san.start(identity("w2", "p1"));
    user(&mut san);
    san.world.pass(2_000);
    san.collect();
    san
}

#[test]
fn lost_host_blocks_its_extents_until_it_lets_go_or_is_fenced() {
    let ends: [fn(&mut San); 3] = [
        |san| {
            san.start(identity("w2", "p2"));
            san.assign_deletions();
            assert_eq!(san.world.assignments("w2"), san.releases("w2"));
            assert_eq!(san.world.assignments("w1"), [], "a restart alone proves nothing");
        },
        |san| san.start(WorkerIdentity { boot_id: "second".into(), ..identity("w2", "p2") }),
        |san| san.confirm_down("w2"),
    ];
    for (user, end) in LOST_USERS.into_iter().flat_map(|user| ends.map(|end| (user, end))) {
        let mut san = with_lost(user);
        let blocked = block::blocked_space(&san.world.state, san.domain);
        assert_eq!(blocked.iter().map(|at| (at.worker, at.bytes)).collect::<Vec<_>>(), [(worker_id("w2"), 4 * EXTENT)]);
        assert_eq!(san.used(), 4);
        end(&mut san);
        san.collect();
        assert_eq!((san.used(), san.world.state.grants.len()), (0, 0));
    }
}

#[test]
fn refusals_name_the_host_that_blocks_space() {
    let mut san = with_lost(lost_writer);
    san.add_disk("rest", EXTENTS - 4);
    let refusal = san.refusal(san.create("more", Format::Raw, 1));
    assert!(refusal.message.as_str().ends_with("4194304 bytes of garbage are blocked by worker w2"), "{refusal}");
    assert!(refusal.hint.as_str().contains("sdm worker confirm-down w2 --session"), "{refusal}");
    assert_eq!(san.refusal(Spec::Worker(WorkerChange::Remove { worker: worker_id("w2") })).reason, "WORKER_IN_USE");
    let owner = SessionOwner::Worker(WorkerIdentity { machine_id: "another".into(), ..identity("w2", "p2") });
    let moved = san.world.refused(Command::OpenSession(OpenSession { owner, ttl_ms: 10_000, nonce: "moved".into() }));
    assert_eq!(moved.reason, "FENCE_REQUIRED");
    san.change(DomainChange::Maintenance { domain: san.domain });
    let refusal = san.refusal(Spec::Domain(DomainChange::Delete { domain: san.domain }));
    assert!(refusal.blockers[0].description.as_str().contains("sdm worker confirm-down w2"), "{refusal:?}");
}

#[test]
fn resize_of_a_volume_that_blocked_garbage_shares_names_the_host() {
    let mut san = San::new();
    let disk = san.add_disk("a", 1);
    san.start(identity("w2", "p1"));
    let snapshot = Spec::CreateSnapshot { disk, name: name("s"), description: String::new() };
    let snapshot = san.at_w2(|san| san.world.begin(snapshot));
    san.world.lose("w2");
    san.abort(snapshot);
    let resize = san.world.begin(Spec::ResizeDisk { disk, size: 2 * EXTENT });
    assert_eq!(maps(&san.attempt(resize).unwrap().order)[0].volumes[0].users, 2);
    for _ in 0..san.world.state.meta.settings.attempts_max {
        san.report(resize, Report::Refused(Refusal::new(Class::Precondition, Reason::VolumeShared, "two users")));
        san.world.pass(32_000);
    }
    // The abort first reads the size.
    san.work();
    assert!(san.world.refusal_of(resize).hint.as_str().contains("sdm worker confirm-down w2"));
}

#[test]
fn extents_of_a_fenced_host_are_reused_last() {
    let mut san = with_lost(lost_writer);
    san.confirm_down("w2");
    san.collect();
    for (disk, extents, first) in [("a", 4, 4), ("b", 8, 8), ("c", 4, 0)] {
        let txn = san.world.begin(san.create(disk, Format::Raw, extents));
        assert_eq!(san.written(txn).runs[0].first, first, "{disk}");
        san.finish(txn);
    }
}

#[test]
fn extents_of_a_fenced_host_are_reused_last_also_after_a_trim_and_a_snapshot() {
    let mut san = San::new();
    let disk = san.add_disk("a", 1);
    san.start(identity("w2", "p1"));
    let resize = san.at_w2(|san| san.world.begin(Spec::ResizeDisk { disk, size: 2 * EXTENT }));
    san.report(resize, wanted(san.written(resize).id, 4 * EXTENT));
    let granted = san.used() as u32;
    san.world.lose("w2");
    san.confirm_down("w2");
    san.world.pass(2_000);
    san.finish(resize);
    assert_eq!(san.used(), 2);
    san.snapshot(disk, "s");
    san.collect();
    san.commit(Spec::DeleteDisk { disk });
    san.collect();
    assert_eq!(san.used(), 0);
    let txn = san.world.begin(san.create("b", Format::Raw, 1));
    assert!(san.written(txn).runs[0].first >= granted);
}

/// Worker w2 resizes a disk under a lease, and exports another without one.
fn with_leased_work() -> (San, DiskId, TxnId) {
    let mut san = San::new();
    let (resized, read) = (san.add_disk("resized", 1), san.add_disk("read", 1));
    san.start(identity("w2", "p1"));
    san.world.with_sanlock(san.domain, &["w1", "w2"]);
    san.at_w2(|san| san.world.begin(Spec::ExportDisk { disk: read }));
    let resize = san.at_w2(|san| san.world.begin(Spec::ResizeDisk { disk: resized, size: 2 * EXTENT }));
    (san, resized, resize)
}

fn leases_of_closed_grants(san: &San) -> Vec<bool> {
    block::closed_grants(&san.world.state, worker_id("w2")).map(|grant| grant.lease.is_some()).collect()
}

#[test]
fn sanlock_fences_only_the_grants_of_leased_work() {
    let (mut san, _, resize) = with_leased_work();
    let lease = san.attempt(resize).unwrap().lease.unwrap();
    assert_eq!(lease.offset, Some((16 + 100 + u64::from(san.written(resize).slot)) << 20));
    san.world.lose("w2");
    san.world.see("w1", san.domain, "w2", HostView { generation: 1, state: HostState::Dead, dead_at_ms: 0 });
    assert_eq!(leases_of_closed_grants(&san), [false]);
    san.finish(resize);
}

#[test]
fn grants_lose_their_leases_when_sanlock_is_turned_off() {
    let (mut san, _, resize) = with_leased_work();
    san.report(resize, Report::Refused(Refusal::new(Class::Exhausted, Reason::NoSpace, "full")));
    assert_eq!(leases_of_closed_grants(&san), [true]);
    san.change(DomainChange::DisableSanlock { domain: san.domain });
    assert_eq!(leases_of_closed_grants(&san), [false]);
}

#[test]
fn failed_release_is_sent_again_after_a_growing_pause() {
    let mut san = San::new();
    let import = san.world.begin(san.import(4));
    san.abort(import);
    for pause_ms in [1_000, 2_000] {
        let token = san.releases("w1")[0].token;
        san.world.report(san.world.session_of("w1"), token, failure(Reason::ProcessDied));
        san.world.pass(pause_ms - 1);
        san.collect();
        assert_eq!(san.used(), 4);
        san.world.pass(1);
        assert_ne!(san.releases("w1")[0].token, token);
    }
    san.collect();
    assert_eq!(san.used(), 0);
}

#[test]
fn exactly_one_deletion_clears_a_shared_volume() {
    let mut san = San::new();
    let disk = san.add_disk("a", 4);
    san.snapshot(disk, "s1");
    san.snapshot(disk, "s2");
    assert_eq!(san.used(), 6, "a snapshot takes one extent");
    san.commit(Spec::DeleteDisk { disk });
    san.assign_deletions();
    let deletions = san.world.assignments("w1");
    let cleared: Vec<usize> = deletions.iter().map(|at| maps(&at.order)[0].volumes.len()).collect();
    assert_eq!(cleared, [0, 0, 3]);
    san.work();
    assert_eq!((san.used(), san.world.state.allocations.len()), (0, 0));
}

#[test]
fn volume_grows_on_request_and_its_surplus_is_freed_at_the_commit() {
    let mut san = San::new();
    let import = san.world.begin(san.import(2));
    let first = san.written(import);
    san.report(import, wanted(first.id, 5 * EXTENT));
    let grown = san.written(import);
    assert_eq!((grown.runs.len(), grown.runs[0].first, grown.extent_count()), (1, 0, 6), "with one of headroom");
    san.finish(import);
    assert_eq!(san.used(), 2);
}

#[test]
fn request_that_does_not_fit_gets_a_shortage_and_takes_nothing() {
    let mut san = San::new();
    let other = san.add_disk("a", 1);
    let foreign = san.world.state.allocations.values().next().unwrap().allocation.id;
    let import = san.world.begin(san.import(2));
    let export = san.world.begin(Spec::ExportDisk { disk: other });
    san.report(import, wanted(foreign, 4 * EXTENT));
    san.report(export, wanted(foreign, 4 * EXTENT));
    san.report(import, wanted(san.written(import).id, EXTENTS * EXTENT));
    assert_eq!(san.used(), 3);
    san.collect();
    assert!(san.world.refusal_of(import).message.as_str().starts_with("domain san lacks 1048576 bytes"));
    assert_eq!(san.used(), 1);
}

#[test]
fn surplus_stays_while_another_attempt_may_write_it() {
    let mut san = San::new();
    let disk = san.add_disk("a", 1);
    let resize = san.world.begin(Spec::ResizeDisk { disk, size: 2 * EXTENT });
    san.report(resize, wanted(san.written(resize).id, 4 * EXTENT));
    let granted = san.used();
    san.report(resize, failure(Reason::IoFailed));
    san.world.pass(1_000);
    san.world.step_of(resize);
    assert_eq!((san.world.phase(resize).as_str(), san.used()), ("committed", granted));
    san.work();
    san.snapshot(disk, "s");
    assert_eq!(san.used(), 3, "the next result frees it");
}

#[test]
fn wrong_result_does_not_shorten_a_linked_volume() {
    let mut san = San::new();
    let disk = san.add_disk("a", 4);
    let txn = san.world.begin(Spec::CreateSnapshot { disk, name: name("s"), description: String::new() });
    let Some(Report::Done { mut volumes, bytes }) = san.world.answer(&san.attempt(txn).unwrap()) else { panic!() };
    (volumes[0].file_size, volumes[0].allocated_bytes) = (0, 0);
    san.report(txn, Report::Done { volumes, bytes });
    assert_eq!(san.used(), 5);
}

#[test]
fn retry_takes_over_the_extents_of_a_checkpoint_only_after_their_release() {
    let mut san = San::new();
    let import = san.world.begin(san.import(12));
    let first = san.written(import);
    san.checkpoint(import);
    // The second attempt fails before a checkpoint of its own, and must be released too.
    for _ in 0..2 {
        san.report(import, failure(Reason::ProcessDied));
        san.world.pass(5_000);
        assert_eq!(san.attempt(import), None);
        assert!(san.world.state.next_due_ms().is_some_and(|at| at > san.world.now_ms));
        san.world.work("w1", san.world.session_of("w1"));
        assert_eq!((san.written(import), san.attempt(import).unwrap().resume_point), (first.clone(), vec![1]));
    }
    san.finish(import);
    san.collect();
    assert_eq!((san.used(), san.world.state.extent_maps.len()), (12, 1));
}

#[test]
fn checkpoint_outlasts_the_absence_of_the_only_worker() {
    let mut san = San::new();
    let import = san.world.begin(san.import(4));
    san.checkpoint(import);
    san.world.lose("w1");
    san.world.pass(120_000);
    san.start(identity("w1", "p2"));
    san.world.work("w1", san.world.session_of("w1"));
    assert_eq!((san.attempt(import).unwrap().resume_point, san.used()), (vec![1], 4));
}

#[test]
fn copy_starts_over_in_other_extents_if_the_release_does_not_come() {
    let mut san = San::new();
    let import = san.world.begin(san.import(4));
    san.checkpoint(import);
    san.report(import, failure(Reason::ProcessDied));
    san.world.pass(10_000);
    assert_eq!((san.attempt(import).unwrap().resume_point, san.written(import).runs[0].first), (vec![], 4));
}

#[test]
fn retry_in_a_nearly_full_domain_waits_for_the_release_and_deletion_of_its_garbage() {
    for is_step in [false, true] {
        let mut san = San::new();
        san.add_disk("a", EXTENTS - if is_step { 1 } else { 6 });
        let txn = san.world.begin(if is_step { san.create("b", Format::Qcow2, 100) } else { san.import(4) });
        san.report(txn, Report::Stopped);
        for _ in 0..2 {
            san.world.pass(1_000);
            assert!(san.attempt(txn).is_none_or(|at| matches!(at.order, Order::DeletePlacement(_))));
            san.work();
        }
        san.world.pass(1_000);
        san.finish(txn);
    }
}

#[test]
fn retry_whose_garbage_stays_blocked_fails_and_names_the_host() {
    let mut san = San::new();
    san.start(identity("w2", "p1"));
    let import = san.at_w2(|san| san.world.begin(san.import(12)));
    san.world.lose("w2");
    san.world.pass(29_000);
    assert_eq!(san.attempt(import), None);
    san.world.pass(1_000);
    san.work();
    assert!(san.world.refusal_of(import).message.as_str().ends_with("blocked by worker w2"));
}

#[test]
fn merge_that_is_repeated_as_qcow2_waits_for_the_space_of_the_raw_attempt() {
    let mut san = San::new();
    let disk = san.add_disk("a", 6);
    san.snapshot(disk, "s");
    let volume = san.world.state.chain(disk).next().unwrap().id;
    let merge = san.world.begin(Spec::DeleteSnapshot { disk, volume, in_place: false });
    san.report(merge, Report::Refused(Refusal::new(Class::Invalid, Reason::Qcow2Unsupported, "bitmaps")));
    for _ in 0..2 {
        san.work();
        san.world.pass(1_000);
    }
    san.finish(merge);
}

#[test]
fn early_refusal_and_dry_run_count_the_holes_of_a_source() {
    let mut san = San::new();
    let disk = san.add_disk("a", 2);
    let reserved = |san: &San, spec| san.world.state.dry_run(&spec, None).map(|plan| plan.placements[0].reserved_bytes);
    assert_eq!(reserved(&san, san.import(14)), Ok(14 * EXTENT));
    assert_eq!(reserved(&san, san.create("b", Format::Qcow2, 1_000)), Ok(EXTENT));
    for spec in [san.import(15), san.create("b", Format::Raw, 15), Spec::ResizeDisk { disk, size: 17 * EXTENT }] {
        let shown = san.world.state.dry_run(&spec, None).unwrap_err();
        assert_eq!(shown.message.as_str(), "domain san lacks 1048576 bytes: 15728640 are needed and 14680064 are free");
        assert_eq!(san.refusal(spec), shown);
    }
    san.commit(Spec::ResizeDisk { disk, size: EXTENTS * EXTENT });
    assert!(san.world.state.garbage.is_empty());
}

#[test]
fn domain_without_a_free_slot_refuses_another_volume() {
    let mut san = San::new();
    let disks: Vec<DiskId> = (0..8).map(|number| san.add_disk(&format!("d{number}"), 1)).collect();
    assert!(san.refusal(san.import(1)).message.as_str().contains("it holds at most 8 volumes"));
    san.commit(Spec::DeleteDisk { disk: disks[3] });
    san.collect();
    let import = san.world.begin(san.import(1));
    assert_eq!(san.written(import).slot, 3);
}

#[test]
fn domain_grows_only_by_appending_extents() {
    let mut san = San::new();
    san.add_disk("a", EXTENTS);
    let extend = san.change(DomainChange::Extend { domain: san.domain, devices: vec![lun("second", 4)] });
    let Some(Report::Layout(mut other)) = san.world.answer(&san.attempt(extend).unwrap()) else { panic!() };
    other.layout.extent_bytes *= 2;
    san.report(extend, Report::Layout(other));
    san.world.pass(1_000);
    san.finish(extend);
    assert!(san.world.state.events_after(0).any(|event| event.text.as_str() == "extended to 20971520 bytes"));
    san.add_disk("b", 4);
    assert_eq!(san.refusal(create_block("other", vec![lun("second", 4)], 8)).reason, "DOMAIN_PATH_TAKEN");
}

#[test]
fn creation_waits_until_a_live_host_has_let_go_of_other_luns() {
    for lets_go in [true, false] {
        let mut san = San::new();
        let [first, second] = ["x", "y"].map(|domain| san.world.begin(create_block(domain, vec![lun(domain, 4)], 8)));
        san.report(first, Report::Refused(Refusal::new(Class::Precondition, Reason::DomainPathInUse, "a signature")));
        san.world.pass(29_000);
        assert_eq!((san.world.phase(second).as_str(), san.attempt(second)), ("running", None));
        if lets_go {
            san.work();
            san.world.pass(1_000);
            san.finish(second);
        } else {
            san.world.pass(1_000);
            assert_eq!(san.world.refusal_of(second).reason, "FENCE_REQUIRED");
        }
    }
}

#[test]
fn creation_that_keeps_failing_ends_once_its_host_has_let_go() {
    let mut san = San::new();
    let create = san.world.begin(create_block("x", vec![lun("x", 4)], 8));
    for _ in 0..san.world.state.meta.settings.attempts_max {
        san.report(create, failure(Reason::IoFailed));
        san.world.pass(60_000);
    }
    assert_eq!(san.world.phase(create).as_str(), "running", "a write may be on its way");
    san.report(create, failure(Reason::IoFailed));
    san.work();
    san.world.pass(60_000);
    assert!(san.world.refusal_of(create).message.as_str().contains("may hold the unfinished volume group"));
}

#[test]
fn forgetting_a_domain_ends_its_growth_and_keeps_its_grants() {
    let mut san = with_lost(lost_writer);
    let (domain, session) = (san.domain, san.world.session_of("w1"));
    let extend = san.change(DomainChange::Extend { domain, devices: Vec::new() });
    san.report(extend, failure(Reason::IoFailed));
    san.world.unreach(session, domain);
    san.abort(extend);
    let waiting = san.releases("w1")[0].token;
    san.change(DomainChange::Forget { domain });
    assert_eq!(san.world.refusal_of(extend).reason, "DOMAIN_FORGOTTEN");
    assert!(san.world.state.extent_maps.is_empty() && san.world.state.allocations.is_empty());
    let release = san.releases("w1").remove(0);
    assert!(release.token != waiting && matches!(release.order, Order::ReleaseExtents(order) if !order.probe));
    let create = create_block("again", vec![lun("san", 16)], 8);
    assert_eq!(san.refusal(create.clone()).reason, "FENCE_REQUIRED");
    san.confirm_down("w2");
    san.commit(create);
}

#[test]
fn workers_of_earlier_releases_get_no_grant() {
    for version in ["0.1.0", "0.2.1"] {
        let mut san = San::new();
        let domain = san.domain;
        let create = san.world.begin(create_block("x", vec![lun("x", 4)], 8));
        san.report(create, Report::Refused(Refusal::new(Class::Precondition, Reason::DomainPathInUse, "in use")));
        san.work();
        san.world.lose("w1");
        san.start(WorkerIdentity { version: version.into(), ..identity("w2", "p1") });
        assert_eq!(san.refusal(create_block("y", vec![lun("y", 4)], 8)).reason, "WORKER_TOO_OLD");
        assert!(san.refusal(san.import(1)).blockers[0].description.as_str().contains("upgrade the worker"));
        san.change(DomainChange::Maintenance { domain });
        san.change(DomainChange::Delete { domain });
        san.assign_deletions();
        assert_eq!((san.world.state.garbage.len(), san.world.state.grants.len()), (1, 0));
    }
}

#[test]
fn level_8_has_no_block_domains() {
    let mut world = World::founded_at(8);
    let (_, domain) = world.with_domain("w1", "nfs");
    let extend = Spec::Domain(DomainChange::Extend { domain, devices: Vec::new() });
    for spec in [create_block("san", vec![lun("san", 4)], 8), extend] {
        assert!(
            matches!(world.begin_as(request(99), spec, 0), Reply::Refused(refusal) if refusal.reason == "FEATURE_LEVEL")
        );
    }
}
