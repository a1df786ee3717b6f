//! Transactions on running VMs: the stages of each operation, and each way in which a stage can be interrupted.

use crate::live::fixture::LiveFixture;
use crate::live::fixture::MEASURED_BYTES;
use crate::live::fixture::VM;
use crate::live::fixture::assignment_of;
use crate::live::fixture::begin_run;
use crate::live::fixture::end_run;
use crate::live::fixture::failure;
use crate::live::fixture::refusal;
use crate::live::fixture::snapshot_vm;
use crate::world;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::BuildChain;
use sdm_proto::order::LayerSource;
use sdm_proto::order::LiveAction;
use sdm_proto::order::Order;
use sdm_proto::order::ResizeVolume;
use sdm_proto::reason::Reason;
use sdm_proto::values::Rate;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::command::BreakLock;
use sdm_state::job_control::SpeedLimit;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::live::LiveOutcome::Applied;
use sdm_state::tables::txn::live::LiveOutcome::Ready;
use sdm_state::tables::txn::live::LiveOutcome::Unchanged;
use sdm_state::tables::txn::live::LiveOutcome::Unknown;
use sdm_state::tables::txn::live::Stage;
use sdm_state::tables::work::Report;

fn word(fixture: &LiveFixture, txn: TxnId) -> &'static str {
    fixture.txn(txn).phase_name()
}

fn reason(fixture: &LiveFixture, txn: TxnId) -> &str {
    &fixture.world.refusal_of(txn).reason
}

fn break_lock(fixture: &mut LiveFixture, txn: TxnId) -> Reply {
    let lock = fixture.txn(txn).lock.unwrap();
    fixture.world.apply(Command::BreakLock(BreakLock { lock, reason: "stuck".into(), by: "test".into() }))
}

fn switching_move(fixture: &mut LiveFixture) -> TxnId {
    let txn = fixture.begin(fixture.move_root());
    fixture.answer(txn, Ready);
    assert_eq!(fixture.order(txn).action, LiveAction::Switch);
    txn
}

#[test]
fn a_snapshot_of_all_disks_changes_the_catalog_at_once_and_waits_for_no_timer() {
    let mut fixture = LiveFixture::new();
    let (before, index) = (fixture.root(), fixture.world.index);
    let entries = fixture.world.state.dry_run(&snapshot_vm("s"), None).unwrap().log_entries;
    let txn = fixture.world.begin(snapshot_vm("s"));
    assert!(matches!(fixture.assignment(txn).order, Order::BuildChain(BuildChain { under_guest: true, .. })));
    assert_eq!(fixture.links(), [before.placement]);
    crate::live::fixture::build(&mut fixture.world, txn);
    let order = fixture.order(txn);
    assert_eq!((order.action, order.disks.len(), order.freeze, order.repeated), (LiveAction::Snapshot, 2, true, false));
    assert_eq!(fixture.root(), before);
    let links = fixture.links();
    assert_ne!(links, [before.placement]);

    fixture.answer(txn, Applied);
    assert_eq!((word(&fixture, txn), fixture.world.index - index), ("committed", u64::from(entries)));
    assert_eq!((fixture.links(), fixture.is_held(before.placement)), (links, Some(false)));
    for disk in fixture.disks {
        let state = &fixture.world.state;
        let frozen = state.snapshot_named(state.disks.get(&disk).unwrap(), &name("s")).unwrap();
        assert_eq!((frozen.allocated_bytes, frozen.has_checksum()), (MEASURED_BYTES, false));
    }
    assert!(!fixture.root_leaf().has_checksum());
    assert!(fixture.history(txn).contains("with the guest's file systems frozen"), "{}", fixture.history(txn));
}

#[test]
fn a_refused_snapshot_moves_the_links_back_before_its_files_become_garbage() {
    let mut fixture = LiveFixture::new();
    let before = fixture.root();
    let txn = fixture.begin(snapshot_vm("s"));
    let built = fixture.links()[0];
    fixture.answer(txn, Unchanged(refusal(Reason::LibvirtUnavailable)));
    assert_eq!((fixture.txn(txn).live().unwrap().stage, fixture.links()), (Stage::Rollback, vec![before.placement]));
    assert_eq!(fixture.is_held(built), None);
    fixture.answer(txn, Applied);
    assert_eq!(
        (reason(&fixture, txn), fixture.is_held(built), fixture.root()),
        ("LIBVIRT_UNAVAILABLE", Some(false), before)
    );
}

#[test]
fn neither_failures_nor_time_nor_an_abort_end_a_snapshot_that_qemu_may_have_taken() {
    let mut fixture = LiveFixture::new();
    let txn = fixture.begin(snapshot_vm("s"));
    fixture.world.pass(3_600_000);
    assert_eq!(fixture.assignment(txn).attempt, 1);
    for _ in 0..10 {
        fixture.report(txn, failure(Reason::LibvirtUnavailable));
        fixture.world.pass(60_000);
    }
    assert!(fixture.order(txn).cancel && fixture.order(txn).repeated, "the attempts are used up");
    fixture.report(txn, Report::Refused(refusal(Reason::BlockJobActive)));
    fixture.abort(txn);
    fixture.world.lose("w1");
    fixture.world.pass(3_600_000);
    let Reply::Refused(refused) = break_lock(&mut fixture, txn) else { panic!("the lock was broken") };
    assert!(refused.hint.as_str().contains("sdm worker confirm-down w1"), "{refused}");
    assert!(fixture.world.state.garbage.is_empty());
    assert!(fixture.txn(txn).built.iter().all(|built| fixture.world.state.is_orphan(built.token, Some(txn)).is_err()));
    fixture.connect("w1");
    fixture.answer(txn, Applied);
    assert_eq!(word(&fixture, txn), "committed");
    assert!(fixture.history(txn).contains("the abort came too late"), "{}", fixture.history(txn));
}

#[test]
fn a_refusal_before_any_call_ends_a_stage_at_once_unless_an_earlier_process_ran_it() {
    let mut fixture = LiveFixture::new();
    let grow = Spec::ResizeDisk { disk: fixture.disks[0], size: 2 << 20 };
    let txn = fixture.begin(grow.clone());
    fixture.report(txn, Report::Refused(refusal(Reason::LibvirtTooOld)));
    assert_eq!(reason(&fixture, txn), "LIBVIRT_TOO_OLD");

    let txn = fixture.begin(grow);
    fixture.world.lose("w1");
    assert_eq!(word(&fixture, txn), "fencing");
    fixture.connect("w1");
    assert!(fixture.order(txn).repeated);
    fixture.report(txn, Report::Refused(refusal(Reason::LibvirtTooOld)));
    assert!(fixture.order(txn).cancel);
    fixture.answer(txn, Applied);
    assert_eq!((word(&fixture, txn), fixture.root_leaf().virtual_size), ("committed", 2 << 20));
    assert!(fixture.world.state.projections.contains(&fixture.root().placement));
}

#[test]
fn the_end_of_the_run_aborts_a_build_and_commits_a_built_snapshot() {
    let mut fixture = LiveFixture::new();
    let txn = fixture.world.begin(snapshot_vm("early"));
    fixture.world.step_of(txn);
    end_run(&mut fixture.world, false);
    assert_eq!((reason(&fixture, txn), fixture.world.state.garbage.len()), ("VM_NOT_RUNNING", 2));

    fixture.start("w1");
    let txn = fixture.begin(snapshot_vm("late"));
    fixture.world.lose("w1");
    fixture.confirm_down("w1");
    assert!(fixture.order(txn).run_ended);
    assert!(matches!(fixture.start("w2"), Reply::Refused(_)), "a start waits for the transaction");
    fixture.answer(txn, Applied);
    assert!(fixture.history(txn).contains("the state at which it stopped or crashed"), "{}", fixture.history(txn));
    assert!(matches!(fixture.start("w2"), Reply::Run(_)));
}

#[test]
fn a_growth_continues_as_an_ordinary_resize_after_the_run() {
    for aborts in [false, true] {
        let mut fixture = LiveFixture::new();
        let txn = fixture.begin(Spec::ResizeDisk { disk: fixture.disks[0], size: 2 << 20 });
        if aborts {
            fixture.abort(txn);
        }
        end_run(&mut fixture.world, false);
        assert!(!fixture.order(txn).run_ended, "the order of an open attempt does not change");
        fixture.report(txn, failure(Reason::VmNotRunning));
        let Order::ResizeVolume(ResizeVolume { virtual_bytes: new_size, .. }) = fixture.assignment(txn).order else {
            panic!("no resize")
        };
        assert_eq!(new_size, if aborts { 1 << 20 } else { 2 << 20 }, "an abort only reads the size");
        fixture.report(txn, world::done(&fixture.assignment(txn).order).unwrap());
        assert_eq!(word(&fixture, txn), if aborts { "aborted" } else { "committed" });
    }
}

#[test]
fn a_move_is_one_job_that_reserves_space_and_obeys_limits() {
    let mut fixture = LiveFixture::new();
    let (before, [from, to]) = (fixture.root(), fixture.domains);
    let txn = fixture.world.begin_limited(fixture.move_root(), Some(Rate(5 << 20)));
    let Order::BuildChain(BuildChain { placement, layers, .. }) = fixture.assignment(txn).order else {
        panic!("no build")
    };
    let sources: Vec<_> = placement.volumes.iter().map(|spec| spec.volume).zip(layers).collect();
    assert_eq!(
        sources,
        [
            (before.volumes[0].uuid(), LayerSource::Bytes { volume: before.volumes[0].uuid() }),
            (before.volumes[1].uuid(), LayerSource::Fresh)
        ]
    );
    let copy = fixture.world.state.jobs.values().next().unwrap().clone();
    assert_eq!(copy.reserved_bytes, (1 << 19) + 4096);

    crate::live::fixture::build(&mut fixture.world, txn);
    let mirror = fixture.world.state.jobs.get(&copy.id).unwrap();
    assert_eq!((mirror.total_bytes, mirror.reserved_bytes), (copy.total_bytes, 4096));
    assert_eq!((fixture.order(txn).action, fixture.links().len()), (LiveAction::Mirror, 2));
    assert_eq!(fixture.assignment(txn).speed_limit.bytes_per_second, 5 << 20);
    fixture.world.begin(Spec::Throttle(ThrottleChange::PauseJob { txn }));
    assert_eq!(fixture.assignment(txn).speed_limit, SpeedLimit::Paused.into());
    fixture.world.begin(Spec::Throttle(ThrottleChange::ResumeJob { txn }));
    for _ in 0..10 {
        fixture.report(txn, failure(Reason::LibvirtUnavailable));
        fixture.world.pass(2_000);
    }
    assert!(!fixture.order(txn).cancel, "a block job outlives libvirtd");

    fixture.answer(txn, Ready);
    fixture.abort(txn);
    assert!(!fixture.assignment(txn).stop && !fixture.order(txn).cancel && fixture.root() == before);
    fixture.answer(txn, Applied);
    let state = &fixture.world.state;
    assert_eq!((state.domain_of(&fixture.root()).unwrap().id, fixture.root().volumes), (to, before.volumes.clone()));
    assert_eq!((state.attachments_in(from).count(), state.attachments_in(to).count()), (1, 1));
    assert_eq!((fixture.links(), fixture.is_held(before.placement)), (vec![fixture.root().placement], Some(false)));
    assert_eq!((fixture.root_leaf().has_checksum(), fixture.root_leaf().allocated_bytes), (false, MEASURED_BYTES));
    assert!(state.volumes.get(&before.volumes[0]).unwrap().has_checksum());
}

#[test]
fn an_abort_cancels_a_paused_mirror_even_if_it_has_just_become_ready() {
    for report_is_ready in [false, true] {
        let mut fixture = LiveFixture::new();
        let txn = fixture.begin(fixture.move_root());
        let target = fixture.links()[1];
        fixture.world.begin(Spec::Throttle(ThrottleChange::PauseJob { txn }));
        fixture.world.unreach(fixture.world.session_of("w1"), fixture.domains[1]);
        fixture.abort(txn);
        assert!(fixture.assignment(txn).stop);
        if report_is_ready {
            fixture.answer(txn, Ready);
        } else {
            fixture.report(txn, Report::Stopped);
        }
        let (assignment, order) = (fixture.assignment(txn), fixture.order(txn));
        assert_eq!(
            (order.action, order.cancel, assignment.stop, assignment.speed_limit),
            (LiveAction::Mirror, true, false, SpeedLimit::Full.into())
        );
        assert_eq!(fixture.is_held(target), None);
        fixture.answer(txn, Unchanged(refusal(Reason::Aborted)));
        assert_eq!((reason(&fixture, txn), fixture.is_held(target)), ("ABORTED", Some(false)));
    }
}

#[test]
fn the_chain_that_loses_without_a_living_qemu_is_held() {
    for is_marked in [false, true] {
        let mut fixture = LiveFixture::new();
        let txn = switching_move(&mut fixture);
        let links = fixture.links();
        fixture.report(txn, failure(Reason::VmNotRunning));
        end_run(&mut fixture.world, false);
        assert!(fixture.order(txn).run_ended);
        fixture.answer(txn, if is_marked { Applied } else { Unchanged(refusal(Reason::VmNotRunning)) });
        let (winner, loser) = (links[usize::from(is_marked)], links[usize::from(!is_marked)]);
        fixture.collect();
        assert_eq!((fixture.root().placement, fixture.is_held(loser)), (winner, Some(true)));
        assert!(fixture.history(txn).contains("sdm gc unhold"), "{}", fixture.history(txn));
    }
}

#[test]
fn an_unknown_chain_waits_for_an_operator_who_has_an_exit_at_each_point() {
    let mut fixture = LiveFixture::new();
    let txn = switching_move(&mut fixture);
    let target = fixture.links()[1];
    fixture.answer(txn, Unknown(refusal(Reason::ChainUnknown)));
    let Reply::Refused(refused) = break_lock(&mut fixture, txn) else { panic!("the lock was broken") };
    assert!(refused.hint.as_str().contains("sdm vm stop web"), "{refused}");
    fixture.world.apply(Command::RetryTxn { txn, by: "test".into() });
    fixture.answer(txn, Unknown(refusal(Reason::ChainUnknown)));
    end_run(&mut fixture.world, false);
    fixture.answer(txn, Unknown(refusal(Reason::ChainUnknown)));
    assert_eq!(break_lock(&mut fixture, txn), Reply::Done);
    assert_eq!((reason(&fixture, txn), fixture.is_held(target)), ("LOCK_BROKEN", Some(true)));
    assert!(!fixture.root_leaf().legal && matches!(fixture.start("w1"), Reply::Refused(_)));
}

#[test]
fn a_lost_target_can_be_forgotten_once_the_run_has_ended() {
    let mut fixture = LiveFixture::new();
    let (txn, domain) = (switching_move(&mut fixture), fixture.domains[1]);
    fixture.report(txn, failure(Reason::IoFailed));
    for worker in ["w1", "w2"] {
        fixture.world.unreach(fixture.world.session_of(worker), domain);
    }
    let forget = Spec::Domain(DomainChange::Forget { domain });
    assert_eq!(fixture.world.state.dry_run(&forget, None).unwrap_err().reason, "DOMAIN_IN_USE");
    end_run(&mut fixture.world, false);
    fixture.world.pass(3_600_000);
    assert!(assignment_of(&fixture.world, txn).is_none() && word(&fixture, txn) == "running");
    let forgetting = fixture.world.begin(forget);
    assert_eq!((word(&fixture, forgetting), reason(&fixture, txn)), ("committed", "DOMAIN_FORGOTTEN"));
    assert!(!fixture.root_leaf().legal, "the guest may have written to the lost domain");
}

#[test]
fn a_restored_cluster_collects_nothing_that_a_live_transaction_built() {
    let mut fixture = LiveFixture::new();
    let txn = switching_move(&mut fixture);
    let (token, index) = (fixture.txn(txn).built[0].token, fixture.world.index);
    let cluster_id = ClusterId::derive("restored", &[]);
    let state =
        fixture.world.state.restored(RestoreAs { cluster_id, member: world::member("r"), member_id: index + 1, index });
    sdm_state::invariants::check(&state).unwrap();
    assert!(state.garbage.is_empty() && state.is_orphan(token, Some(txn)).is_err());
}

#[test]
fn sanlock_ends_the_attempt_of_a_dead_host_with_its_run() {
    let mut fixture = LiveFixture::stopped();
    fixture.world.with_sanlock(fixture.domains[0], &["w1", "w2"]);
    fixture.start("w1");
    let txn = fixture.begin(Spec::MoveDisk { disk: fixture.disks[1], to: fixture.domains[1] });
    assert!(!fixture.order(txn).disks[0].leased, "the target has no lease files");
    fixture.answer(txn, Unchanged(refusal(Reason::BlockJobFailed)));

    let txn = fixture.begin(snapshot_vm("s"));
    assert!(fixture.assignment(txn).lease.is_none() && fixture.order(txn).disks.iter().all(|disk| disk.leased));
    fixture.world.lose("w1");
    fixture.world.see(
        "w2",
        fixture.domains[0],
        "w1",
        HostView { generation: 1, state: HostState::Dead, dead_at_ms: 0 },
    );
    assert!(!fixture.world.state.runs.contains(&VM) && fixture.order(txn).run_ended);
    fixture.answer(txn, Applied);
    assert!(matches!(fixture.start("w2"), Reply::Run(_)));
}

#[test]
fn a_drained_host_finishes_its_stages_but_starts_none() {
    let mut fixture = LiveFixture::new();
    let txn = fixture.begin(fixture.move_root());
    fixture.world.begin(Spec::Worker(WorkerChange::Drain { worker: worker_id("w1") }));
    fixture.answer(txn, Ready);
    fixture.answer(txn, Applied);
    assert_eq!(word(&fixture, txn), "committed");
    let refused = fixture.world.state.dry_run(&snapshot_vm("s"), None).unwrap_err();
    assert!(refused.hint.as_str().starts_with("sdm worker undrain w1"), "{refused}");
}

#[test]
fn what_cannot_be_done_live_is_refused_before_anything_changes() {
    let mut fixture = LiveFixture::new();
    let (disk, volume, w1) = (fixture.disks[0], fixture.root().volumes[0], fixture.world.session_of("w1"));
    let refused = |fixture: &LiveFixture, spec: Spec| fixture.world.state.dry_run(&spec, None).unwrap_err();
    for spec in [
        Spec::RevertSnapshot { disk, volume, discard_newer: false },
        Spec::ConvertDisk { disk: fixture.disks[1], format: Format::Qcow2, preallocated: false },
        Spec::FlattenDisk { disk },
        Spec::DeleteDisk { disk },
        Spec::ExportDisk { disk },
    ] {
        let refusal = refused(&fixture, spec);
        assert!(refusal.reason == "ATTACHED" && refusal.hint.as_str().contains("sdm vm stop web"), "{refusal}");
    }
    assert_eq!(refused(&fixture, snapshot_vm("base")).reason, "SNAPSHOT_EXISTS");
    for host in [w1, fixture.world.session_of("w2")] {
        fixture.world.reach(host, fixture.domains[1], 1);
    }
    assert_eq!(refused(&fixture, fixture.move_root()).reason, "NO_SPACE");
    fixture.world.unreach(w1, fixture.domains[1]);
    let refusal = refused(&fixture, fixture.move_root());
    assert!(refusal.message.as_str().contains("host w1, which does not reach domain d2"), "{refusal}");

    assert!(matches!(begin_run(&mut fixture.world, "w2", &fixture.disks, BeginKind::Incoming), Reply::Run(_)));
    for spec in [snapshot_vm("s"), fixture.move_root(), Spec::ResizeDisk { disk, size: 2 << 20 }] {
        assert_eq!(refused(&fixture, spec).reason, "VM_MIGRATING");
    }

    let mut fixture = LiveFixture::stopped();
    assert_eq!(refused(&fixture, snapshot_vm("s")).reason, "VM_NOT_RUNNING");
    let attach = AttachmentChange::Attach { disk, worker: worker_id("w1"), access: Access::Write, session: None };
    fixture.world.begin(Spec::Attachment(attach));
    let snapshot = Spec::CreateSnapshot { disk, name: name("s"), description: String::new() };
    for spec in [snapshot, fixture.move_root(), Spec::ResizeDisk { disk, size: 2 << 20 }] {
        assert_eq!(refused(&fixture, spec).reason, "ATTACHED");
    }
}
