//! Transactions on running VMs: the stages of each operation, and each way in which a stage can be interrupted.

use crate::live_scene::LiveScene;
use crate::live_scene::MEASURED_BYTES;
use crate::live_scene::VM;
use crate::live_scene::assignment_of;
use crate::live_scene::begin_run;
use crate::live_scene::end_run;
use crate::live_scene::failure;
use crate::live_scene::refusal;
use crate::live_scene::snapshot_vm;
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
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::command::BreakLock;
use sdm_state::job_control::SpeedLimit;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::leases::HostState;
use sdm_state::tables::leases::HostView;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::throttle::Rate;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::live::LiveOutcome::Applied;
use sdm_state::tables::txn::live::LiveOutcome::Ready;
use sdm_state::tables::txn::live::LiveOutcome::Unchanged;
use sdm_state::tables::txn::live::LiveOutcome::Unknown;
use sdm_state::tables::txn::live::Stage;
use sdm_state::tables::work::Report;
use sdm_state::tables::workers::WorkerChange;

fn word(scene: &LiveScene, txn: TxnId) -> &'static str {
    scene.txn(txn).phase_name()
}

fn reason(scene: &LiveScene, txn: TxnId) -> &str {
    &scene.world.refusal_of(txn).reason
}

fn break_lock(scene: &mut LiveScene, txn: TxnId) -> Reply {
    let lock = scene.txn(txn).lock.unwrap();
    scene.world.apply(Command::BreakLock(BreakLock { lock, reason: "stuck".into(), by: "test".into() }))
}

fn switching_move(scene: &mut LiveScene) -> TxnId {
    let txn = scene.begin(scene.move_root());
    scene.answer(txn, Ready);
    assert_eq!(scene.order(txn).action, LiveAction::Switch);
    txn
}

#[test]
fn a_snapshot_of_all_disks_changes_the_catalog_at_once_and_waits_for_no_timer() {
    let mut scene = LiveScene::new();
    let (before, index) = (scene.root(), scene.world.index);
    let entries = scene.world.state.dry_run(&snapshot_vm("s"), None).unwrap().log_entries;
    let txn = scene.world.begin(snapshot_vm("s"));
    assert!(matches!(scene.assignment(txn).order, Order::BuildChain(BuildChain { under_guest: true, .. })));
    assert_eq!(scene.links(), [before.placement]);
    crate::live_scene::build(&mut scene.world, txn);
    let order = scene.order(txn);
    assert_eq!((order.action, order.disks.len(), order.freeze, order.repeated), (LiveAction::Snapshot, 2, true, false));
    assert_eq!(scene.root(), before);
    let links = scene.links();
    assert_ne!(links, [before.placement]);

    scene.answer(txn, Applied);
    assert_eq!((word(&scene, txn), scene.world.index - index), ("committed", u64::from(entries)));
    assert_eq!((scene.links(), scene.is_held(before.placement)), (links, Some(false)));
    for disk in scene.disks {
        let state = &scene.world.state;
        let frozen = state.snapshot_named(state.disks.get(&disk).unwrap(), &name("s")).unwrap();
        assert_eq!((frozen.allocated_bytes, frozen.has_checksum()), (MEASURED_BYTES, false));
    }
    assert!(!scene.root_leaf().has_checksum());
    assert!(scene.history(txn).contains("with the guest's file systems frozen"), "{}", scene.history(txn));
}

#[test]
fn a_refused_snapshot_moves_the_links_back_before_its_files_become_garbage() {
    let mut scene = LiveScene::new();
    let before = scene.root();
    let txn = scene.begin(snapshot_vm("s"));
    let built = scene.links()[0];
    scene.answer(txn, Unchanged(refusal(Reason::LibvirtUnavailable)));
    assert_eq!((scene.txn(txn).live().unwrap().stage, scene.links()), (Stage::Rollback, vec![before.placement]));
    assert_eq!(scene.is_held(built), None);
    scene.answer(txn, Applied);
    assert_eq!((reason(&scene, txn), scene.is_held(built), scene.root()), ("LIBVIRT_UNAVAILABLE", Some(false), before));
}

#[test]
fn neither_failures_nor_time_nor_an_abort_end_a_snapshot_that_qemu_may_have_taken() {
    let mut scene = LiveScene::new();
    let txn = scene.begin(snapshot_vm("s"));
    scene.world.pass(3_600_000);
    assert_eq!(scene.assignment(txn).attempt, 1);
    for _ in 0..10 {
        scene.report(txn, failure(Reason::LibvirtUnavailable));
        scene.world.pass(60_000);
    }
    assert!(scene.order(txn).cancel && scene.order(txn).repeated, "the attempts are used up");
    scene.report(txn, Report::Refused(refusal(Reason::BlockJobActive)));
    scene.abort(txn);
    scene.world.lose("w1");
    scene.world.pass(3_600_000);
    let Reply::Refused(refused) = break_lock(&mut scene, txn) else { panic!("the lock was broken") };
    assert!(refused.hint.as_str().contains("sdm worker confirm-down w1"), "{refused}");
    assert!(scene.world.state.garbage.is_empty());
    assert!(scene.txn(txn).built.iter().all(|built| scene.world.state.is_orphan(built.token, Some(txn)).is_err()));
    scene.connect("w1");
    scene.answer(txn, Applied);
    assert_eq!(word(&scene, txn), "committed");
    assert!(scene.history(txn).contains("the abort came too late"), "{}", scene.history(txn));
}

#[test]
fn a_refusal_before_any_call_ends_a_stage_at_once_unless_an_earlier_process_ran_it() {
    let mut scene = LiveScene::new();
    let grow = Spec::ResizeDisk { disk: scene.disks[0], size: 2 << 20 };
    let txn = scene.begin(grow.clone());
    scene.report(txn, Report::Refused(refusal(Reason::LibvirtTooOld)));
    assert_eq!(reason(&scene, txn), "LIBVIRT_TOO_OLD");

    let txn = scene.begin(grow);
    scene.world.lose("w1");
    assert_eq!(word(&scene, txn), "fencing");
    scene.connect("w1");
    assert!(scene.order(txn).repeated);
    scene.report(txn, Report::Refused(refusal(Reason::LibvirtTooOld)));
    assert!(scene.order(txn).cancel);
    scene.answer(txn, Applied);
    assert_eq!((word(&scene, txn), scene.root_leaf().virtual_size), ("committed", 2 << 20));
    assert!(scene.world.state.projections.contains(&scene.root().placement));
}

#[test]
fn the_end_of_the_run_aborts_a_build_and_commits_a_built_snapshot() {
    let mut scene = LiveScene::new();
    let txn = scene.world.begin(snapshot_vm("early"));
    scene.world.step_of(txn);
    end_run(&mut scene.world, false);
    assert_eq!((reason(&scene, txn), scene.world.state.garbage.len()), ("VM_NOT_RUNNING", 2));

    scene.start("w1");
    let txn = scene.begin(snapshot_vm("late"));
    scene.world.lose("w1");
    scene.confirm_down("w1");
    assert!(scene.order(txn).run_ended);
    assert!(matches!(scene.start("w2"), Reply::Refused(_)), "a start waits for the transaction");
    scene.answer(txn, Applied);
    assert!(scene.history(txn).contains("the state at which it stopped or crashed"), "{}", scene.history(txn));
    assert!(matches!(scene.start("w2"), Reply::Run(_)));
}

#[test]
fn a_growth_continues_as_an_ordinary_resize_after_the_run() {
    for aborts in [false, true] {
        let mut scene = LiveScene::new();
        let txn = scene.begin(Spec::ResizeDisk { disk: scene.disks[0], size: 2 << 20 });
        if aborts {
            scene.abort(txn);
        }
        end_run(&mut scene.world, false);
        assert!(!scene.order(txn).run_ended, "the order of an open attempt does not change");
        scene.report(txn, failure(Reason::VmNotRunning));
        let Order::ResizeVolume(ResizeVolume { virtual_bytes: new_size, .. }) = scene.assignment(txn).order else {
            panic!("no resize")
        };
        assert_eq!(new_size, if aborts { 1 << 20 } else { 2 << 20 }, "an abort only reads the size");
        scene.report(txn, world::done(&scene.assignment(txn).order).unwrap());
        assert_eq!(word(&scene, txn), if aborts { "aborted" } else { "committed" });
    }
}

#[test]
fn a_move_is_one_job_that_reserves_space_and_obeys_limits() {
    let mut scene = LiveScene::new();
    let (before, [from, to]) = (scene.root(), scene.domains);
    let txn = scene.world.begin_limited(scene.move_root(), Some(Rate(5 << 20)));
    let Order::BuildChain(BuildChain { placement, layers, .. }) = scene.assignment(txn).order else {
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
    let copy = scene.world.state.jobs.values().next().unwrap().clone();
    assert_eq!(copy.reserved_bytes, (1 << 19) + 4096);

    crate::live_scene::build(&mut scene.world, txn);
    let mirror = scene.world.state.jobs.get(&copy.id).unwrap();
    assert_eq!((mirror.total_bytes, mirror.reserved_bytes), (copy.total_bytes, 4096));
    assert_eq!((scene.order(txn).action, scene.links().len()), (LiveAction::Mirror, 2));
    assert_eq!(scene.assignment(txn).speed_limit.bytes_per_second, 5 << 20);
    scene.world.begin(Spec::Throttle(ThrottleChange::PauseJob { txn }));
    assert_eq!(scene.assignment(txn).speed_limit, SpeedLimit::Paused.into());
    scene.world.begin(Spec::Throttle(ThrottleChange::ResumeJob { txn }));
    for _ in 0..10 {
        scene.report(txn, failure(Reason::LibvirtUnavailable));
        scene.world.pass(2_000);
    }
    assert!(!scene.order(txn).cancel, "a block job outlives libvirtd");

    scene.answer(txn, Ready);
    scene.abort(txn);
    assert!(!scene.assignment(txn).stop && !scene.order(txn).cancel && scene.root() == before);
    scene.answer(txn, Applied);
    let state = &scene.world.state;
    assert_eq!((state.domain_of(&scene.root()).unwrap().id, scene.root().volumes), (to, before.volumes.clone()));
    assert_eq!((state.attachments_in(from).count(), state.attachments_in(to).count()), (1, 1));
    assert_eq!((scene.links(), scene.is_held(before.placement)), (vec![scene.root().placement], Some(false)));
    assert_eq!((scene.root_leaf().has_checksum(), scene.root_leaf().allocated_bytes), (false, MEASURED_BYTES));
    assert!(state.volumes.get(&before.volumes[0]).unwrap().has_checksum());
}

#[test]
fn an_abort_cancels_a_paused_mirror_even_if_it_has_just_become_ready() {
    for report_is_ready in [false, true] {
        let mut scene = LiveScene::new();
        let txn = scene.begin(scene.move_root());
        let target = scene.links()[1];
        scene.world.begin(Spec::Throttle(ThrottleChange::PauseJob { txn }));
        scene.world.unreach(scene.world.session_of("w1"), scene.domains[1]);
        scene.abort(txn);
        assert!(scene.assignment(txn).stop);
        if report_is_ready {
            scene.answer(txn, Ready);
        } else {
            scene.report(txn, Report::Stopped);
        }
        let (assignment, order) = (scene.assignment(txn), scene.order(txn));
        assert_eq!(
            (order.action, order.cancel, assignment.stop, assignment.speed_limit),
            (LiveAction::Mirror, true, false, SpeedLimit::Full.into())
        );
        assert_eq!(scene.is_held(target), None);
        scene.answer(txn, Unchanged(refusal(Reason::Aborted)));
        assert_eq!((reason(&scene, txn), scene.is_held(target)), ("ABORTED", Some(false)));
    }
}

#[test]
fn the_chain_that_loses_without_a_living_qemu_is_held() {
    for is_marked in [false, true] {
        let mut scene = LiveScene::new();
        let txn = switching_move(&mut scene);
        let links = scene.links();
        scene.report(txn, failure(Reason::VmNotRunning));
        end_run(&mut scene.world, false);
        assert!(scene.order(txn).run_ended);
        scene.answer(txn, if is_marked { Applied } else { Unchanged(refusal(Reason::VmNotRunning)) });
        let (winner, loser) = (links[usize::from(is_marked)], links[usize::from(!is_marked)]);
        scene.collect();
        assert_eq!((scene.root().placement, scene.is_held(loser)), (winner, Some(true)));
        assert!(scene.history(txn).contains("sdm gc unhold"), "{}", scene.history(txn));
    }
}

#[test]
fn an_unknown_chain_waits_for_an_operator_who_has_an_exit_at_each_point() {
    let mut scene = LiveScene::new();
    let txn = switching_move(&mut scene);
    let target = scene.links()[1];
    scene.answer(txn, Unknown(refusal(Reason::ChainUnknown)));
    let Reply::Refused(refused) = break_lock(&mut scene, txn) else { panic!("the lock was broken") };
    assert!(refused.hint.as_str().contains("sdm vm stop web"), "{refused}");
    scene.world.apply(Command::RetryTxn { txn, by: "test".into() });
    scene.answer(txn, Unknown(refusal(Reason::ChainUnknown)));
    end_run(&mut scene.world, false);
    scene.answer(txn, Unknown(refusal(Reason::ChainUnknown)));
    assert_eq!(break_lock(&mut scene, txn), Reply::Done);
    assert_eq!((reason(&scene, txn), scene.is_held(target)), ("LOCK_BROKEN", Some(true)));
    assert!(!scene.root_leaf().legal && matches!(scene.start("w1"), Reply::Refused(_)));
}

#[test]
fn a_lost_target_can_be_forgotten_once_the_run_has_ended() {
    let mut scene = LiveScene::new();
    let (txn, domain) = (switching_move(&mut scene), scene.domains[1]);
    scene.report(txn, failure(Reason::IoFailed));
    for worker in ["w1", "w2"] {
        scene.world.unreach(scene.world.session_of(worker), domain);
    }
    let forget = Spec::Domain(DomainChange::Forget { domain });
    assert_eq!(scene.world.state.dry_run(&forget, None).unwrap_err().reason, "DOMAIN_IN_USE");
    end_run(&mut scene.world, false);
    scene.world.pass(3_600_000);
    assert!(assignment_of(&scene.world, txn).is_none() && word(&scene, txn) == "running");
    let forgetting = scene.world.begin(forget);
    assert_eq!((word(&scene, forgetting), reason(&scene, txn)), ("committed", "DOMAIN_FORGOTTEN"));
    assert!(!scene.root_leaf().legal, "the guest may have written to the lost domain");
}

#[test]
fn a_restored_cluster_collects_nothing_that_a_live_transaction_built() {
    let mut scene = LiveScene::new();
    let txn = switching_move(&mut scene);
    let (token, index) = (scene.txn(txn).built[0].token, scene.world.index);
    let cluster_id = ClusterId::derive("restored", &[]);
    let state =
        scene.world.state.restored(RestoreAs { cluster_id, member: world::member("r"), member_id: index + 1, index });
    sdm_state::invariants::check(&state).unwrap();
    assert!(state.garbage.is_empty() && state.is_orphan(token, Some(txn)).is_err());
}

#[test]
fn sanlock_ends_the_attempt_of_a_dead_host_with_its_run() {
    let mut scene = LiveScene::stopped();
    scene.world.with_sanlock(scene.domains[0], &["w1", "w2"]);
    scene.start("w1");
    let txn = scene.begin(Spec::MoveDisk { disk: scene.disks[1], to: scene.domains[1] });
    assert!(!scene.order(txn).disks[0].leased, "the target has no lease files");
    scene.answer(txn, Unchanged(refusal(Reason::BlockJobFailed)));

    let txn = scene.begin(snapshot_vm("s"));
    assert!(scene.assignment(txn).lease.is_none() && scene.order(txn).disks.iter().all(|disk| disk.leased));
    scene.world.lose("w1");
    scene.world.see("w2", scene.domains[0], "w1", HostView { generation: 1, state: HostState::Dead, dead_at_ms: 0 });
    assert!(!scene.world.state.runs.contains(&VM) && scene.order(txn).run_ended);
    scene.answer(txn, Applied);
    assert!(matches!(scene.start("w2"), Reply::Run(_)));
}

#[test]
fn a_drained_host_finishes_its_stages_but_starts_none() {
    let mut scene = LiveScene::new();
    let txn = scene.begin(scene.move_root());
    scene.world.begin(Spec::Worker(WorkerChange::Drain { worker: worker_id("w1") }));
    scene.answer(txn, Ready);
    scene.answer(txn, Applied);
    assert_eq!(word(&scene, txn), "committed");
    let refused = scene.world.state.dry_run(&snapshot_vm("s"), None).unwrap_err();
    assert!(refused.hint.as_str().starts_with("sdm worker undrain w1"), "{refused}");
}

#[test]
fn what_cannot_be_done_live_is_refused_before_anything_changes() {
    let mut scene = LiveScene::new();
    let (disk, volume, w1) = (scene.disks[0], scene.root().volumes[0], scene.world.session_of("w1"));
    let refused = |scene: &LiveScene, spec: Spec| scene.world.state.dry_run(&spec, None).unwrap_err();
    for spec in [
        Spec::RevertSnapshot { disk, volume, discard_newer: false },
        Spec::ConvertDisk { disk: scene.disks[1], format: Format::Qcow2, preallocated: false },
        Spec::FlattenDisk { disk },
        Spec::DeleteDisk { disk },
        Spec::ExportDisk { disk },
    ] {
        let refusal = refused(&scene, spec);
        assert!(refusal.reason == "ATTACHED" && refusal.hint.as_str().contains("sdm vm stop web"), "{refusal}");
    }
    assert_eq!(refused(&scene, snapshot_vm("base")).reason, "SNAPSHOT_EXISTS");
    for host in [w1, scene.world.session_of("w2")] {
        scene.world.reach(host, scene.domains[1], 1);
    }
    assert_eq!(refused(&scene, scene.move_root()).reason, "NO_SPACE");
    scene.world.unreach(w1, scene.domains[1]);
    let refusal = refused(&scene, scene.move_root());
    assert!(refusal.message.as_str().contains("host w1, which does not reach domain d2"), "{refusal}");

    assert!(matches!(begin_run(&mut scene.world, "w2", &scene.disks, BeginKind::Incoming), Reply::Run(_)));
    for spec in [snapshot_vm("s"), scene.move_root(), Spec::ResizeDisk { disk, size: 2 << 20 }] {
        assert_eq!(refused(&scene, spec).reason, "VM_MIGRATING");
    }

    let mut scene = LiveScene::stopped();
    assert_eq!(refused(&scene, snapshot_vm("s")).reason, "VM_NOT_RUNNING");
    let attach = AttachmentChange::Attach { disk, worker: worker_id("w1"), access: Access::Write, session: None };
    scene.world.begin(Spec::Attachment(attach));
    let snapshot = Spec::CreateSnapshot { disk, name: name("s"), description: String::new() };
    for spec in [snapshot, scene.move_root(), Spec::ResizeDisk { disk, size: 2 << 20 }] {
        assert_eq!(refused(&scene, spec).reason, "ATTACHED");
    }
}
