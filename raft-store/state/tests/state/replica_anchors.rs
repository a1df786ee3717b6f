//! Syncs under a running VM, which renew their anchors by active commits and copy the old leaves.

use crate::live_scene::LiveScene;
use crate::live_scene::build;
use crate::live_scene::end_run;
use crate::live_scene::refusal;
use crate::live_scene::result;
use crate::replicas::commit;
use crate::replicas::replica;
use crate::replicas::request;
use crate::replicas::run_task;
use crate::replicas::sync_at;
use crate::world::World;
use crate::world::name;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::Changes;
use sdm_proto::order::LiveAction;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::live::volume_placements;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::replicas::Comparison;
use sdm_state::tables::replicas::Method;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::txn::live::LiveOutcome::Applied;
use sdm_state::tables::txn::live::LiveOutcome::Ready;
use sdm_state::tables::txn::live::Operation;
use sdm_state::tables::txn::live::SwitchedLeaves;
use sdm_state::tables::work::Report;

const COMPARED: Method = Method::Comparison(Comparison::AnchorGone);

/// A running VM whose two disks have a replica with one point.
fn synced() -> LiveScene {
    let mut scene = LiveScene::stopped();
    let (disks, domain) = (scene.disks.to_vec(), scene.domains[1]);
    let create = ReplicaChange::Create { vm: None, disks, domain, policy: Default::default(), local_s: 0 };
    commit(&mut scene.world, request(create));
    commit(&mut scene.world, sync_at(0, false));
    run_task(&mut scene.world, |_, _| None);
    scene.start("w1");
    scene.collect();
    scene
}

fn disk(scene: &LiveScene, id: DiskId) -> Disk {
    scene.world.state.disks.get(&id).unwrap().clone()
}

fn next_step(world: &mut World) -> Option<TxnId> {
    while replica(world).task.as_ref()?.step.is_none() {
        world.apply(Command::AdvanceReplica { name: name("r"), unix_ms: 0, refusal: None });
    }
    replica(world).task.as_ref()?.step
}

/// Starts a sync, and returns its first transaction after the builds.
fn begin_sync(scene: &mut LiveScene) -> TxnId {
    let local_s = scene.world.index * 60;
    commit(&mut scene.world, sync_at(local_s, false));
    let txn = next_step(&mut scene.world).unwrap();
    build(&mut scene.world, txn);
    txn
}

fn is_renewal(scene: &LiveScene, txn: TxnId) -> bool {
    matches!(scene.txn(txn).spec, Spec::RenewAnchors { .. })
}

fn switch(scene: &mut LiveScene, txn: TxnId, disks: &[DiskId], has_no_gap: bool) {
    let order = scene.order(txn);
    assert_eq!(order.action, LiveAction::SwitchLeaves);
    let is_whole = disks.len() == order.disks.len();
    let outcome = if is_whole { Applied } else { LiveOutcome::Unchanged(refusal(Reason::BlockJobFailed)) };
    let Report::Live(mut live) = result(&scene.world.state, &order, outcome) else { unreachable!() };
    live.switched = Some(SwitchedLeaves { disks: disks.to_vec(), has_no_gap });
    scene.report(txn, Report::Live(live));
}

/// Lets every further step of the task succeed, and returns what it has copied.
fn finish(scene: &mut LiveScene) -> Vec<Changes> {
    let mut copied = Vec::new();
    while let Some(txn) = next_step(&mut scene.world) {
        let assignment = scene.assignment(txn);
        match &assignment.order {
            Order::Live(order) if order.action == LiveAction::SwitchLeaves => {
                switch(scene, txn, &scene.disks.clone(), true)
            }
            Order::Live(order) => {
                let has_new_leaf =
                    order.disks[0].new.as_ref().is_some_and(|new| new.leaf() != order.disks[0].old.leaf());
                scene.answer(txn, if order.action.is_block_job() && has_new_leaf { Ready } else { Applied });
            }
            order => {
                if let Order::BuildChain(order) = order {
                    copied.extend(order.changes().cloned());
                }
                let report = scene.world.answer(&assignment).unwrap();
                scene.report(txn, report);
            }
        }
    }
    copied
}

fn method(scene: &LiveScene) -> Method {
    replica(&scene.world).points.last().unwrap().method
}

/// The volumes from which each copy takes its changes.
fn changed_volumes(copied: &[Changes]) -> Vec<Vec<VolumeId>> {
    let above = |changes: &Changes| {
        changes.source.volumes[changes.base_layers..].iter().map(|known| VolumeId::from_uuid(known.volume)).collect()
    };
    copied.iter().map(above).collect()
}

fn leaves(scene: &LiveScene) -> Vec<Vec<VolumeId>> {
    scene.disks.iter().map(|id| vec![*disk(scene, *id).volumes.last().unwrap()]).collect()
}

/// The second disk has only its anchor and its leaf.
fn assert_clean(scene: &LiveScene) {
    let chain: Vec<_> = scene.world.state.chain(scene.disks[1]).collect();
    let point = &replica(&scene.world).points.last().unwrap().name;
    assert_eq!((chain.len(), chain[0].snapshot.as_ref().unwrap().name.to_string()), (2, format!("r.{point}")));
    assert_eq!(replica(&scene.world).last_task.as_ref().unwrap().cleanup_error, None);
}

#[test]
fn the_old_leaves_are_the_increment_and_stay_until_they_are_copied() {
    let mut scene = synced();
    for _ in 0..3 {
        let (old, old_leaves, disks) = (scene.root(), leaves(&scene), scene.disks);
        let txn = begin_sync(&mut scene);
        assert_eq!((scene.order(txn).action, scene.links()), (LiveAction::CommitLeaves, vec![old.placement]));
        scene.answer(txn, Ready);
        let combined = volume_placements(&scene.world.state, &old);
        assert_eq!(combined.len(), old.volumes.len() + 1, "QEMU needs the old leaf and the new one");
        switch(&mut scene, txn, &disks, true);
        assert!(volume_placements(&scene.world.state, &old).is_empty() && scene.links() != [old.placement]);
        scene.answer(txn, Applied);
        scene.collect();
        assert_eq!(scene.is_held(old.placement), Some(false), "the collector has deleted the increment");

        let copied = finish(&mut scene);
        assert_eq!((method(&scene), changed_volumes(&copied)), (Method::Increment, old_leaves));
        assert_eq!(copied[0].source.at.placement, old.placement.uuid());
        scene.collect();
        assert_eq!(scene.is_held(old.placement), None);
        assert_clean(&scene);
    }
}

#[test]
fn a_gap_between_the_pivots_and_the_snapshot_makes_the_sync_compare() {
    let mut scene = synced();
    let (txn, disks) = (begin_sync(&mut scene), scene.disks);
    scene.answer(txn, Ready);
    switch(&mut scene, txn, &disks, false);
    assert!(finish(&mut scene).iter().all(|changes| changes.compares && changes.base_layers == 0));
    assert_eq!(method(&scene), COMPARED);
    assert_clean(&scene);
}

#[test]
fn after_a_failed_commit_the_sync_takes_a_snapshot_and_still_copies_only_the_leaves() {
    let mut scene = synced();
    let (old_leaves, txn) = (leaves(&scene), begin_sync(&mut scene));
    scene.answer(txn, LiveOutcome::Unchanged(refusal(Reason::BlockJobFailed)));
    let next = next_step(&mut scene.world).unwrap();
    assert_eq!(scene.txn(next).live().unwrap().operation, Operation::Snapshot);
    assert_eq!(changed_volumes(&finish(&mut scene)), old_leaves);
    assert_eq!(method(&scene), Method::Increment);
    assert_clean(&scene);
}

#[test]
fn an_abort_ends_the_sync_and_the_next_one_is_an_increment() {
    let mut scene = synced();
    let (old_leaves, txn) = (leaves(&scene), begin_sync(&mut scene));
    scene.abort(txn);
    scene.answer(txn, LiveOutcome::Unchanged(refusal(Reason::Aborted)));
    assert!(finish(&mut scene).is_empty());
    assert_eq!(replica(&scene.world).points.len(), 1);
    begin_sync(&mut scene);
    assert_eq!(changed_volumes(&finish(&mut scene)), old_leaves);
    assert_clean(&scene);
}

#[test]
fn the_leaf_of_an_aborted_commit_is_not_trusted_after_its_qemu_has_ended() {
    for ends_in_commit in [true, false] {
        let mut scene = synced();
        let txn = begin_sync(&mut scene);
        scene.abort(txn);
        if ends_in_commit {
            end_run(&mut scene.world, false);
        }
        scene.answer(txn, LiveOutcome::Unchanged(refusal(Reason::Aborted)));
        if !ends_in_commit {
            finish(&mut scene);
            end_run(&mut scene.world, false);
        }
        scene.start("w1");
        finish(&mut scene);
        begin_sync(&mut scene);
        finish(&mut scene);
        assert_eq!(method(&scene), COMPARED);
    }
}

#[test]
fn a_disk_that_was_switched_alone_keeps_its_new_chain_and_is_compared() {
    let mut scene = synced();
    let [root, data] = scene.disks.map(|id| disk(&scene, id));
    let txn = begin_sync(&mut scene);
    scene.answer(txn, Ready);
    switch(&mut scene, txn, &[root.id], false);
    let links = scene.links();
    scene.answer(txn, Applied);
    assert_eq!(scene.world.phase(txn).as_str(), "aborted");
    assert_eq!((links, disk(&scene, data.id).placement), (vec![scene.root().placement], data.placement));
    assert_ne!(scene.root().volumes.last(), root.volumes.last());
    assert_eq!(finish(&mut scene)[0].base_layers, 0);
    assert_eq!(method(&scene), COMPARED);
    assert_clean(&scene);
}

#[test]
fn a_switch_that_was_decided_without_qemu_makes_the_sync_compare() {
    for is_marked in [false, true] {
        let mut scene = synced();
        let (txn, disks) = (begin_sync(&mut scene), scene.disks);
        scene.answer(txn, Ready);
        end_run(&mut scene.world, false);
        scene.report(txn, crate::live_scene::failure(Reason::VmNotRunning));
        assert!(scene.order(txn).run_ended);
        switch(&mut scene, txn, if is_marked { &disks } else { &[] }, false);
        assert_eq!(scene.world.phase(txn).as_str(), if is_marked { "committed" } else { "aborted" });
        finish(&mut scene);
        assert_eq!(method(&scene), COMPARED);
    }
}

#[test]
fn no_commit_overwrites_a_snapshot_of_a_user_or_a_volume_that_a_clone_shares() {
    let own = |scene: &LiveScene| Spec::CreateSnapshot {
        disk: scene.disks[1],
        name: name("own"),
        description: String::new(),
    };
    let mut scene = synced();
    let snapshot = scene.begin(own(&scene));
    // The sync is planned while the anchor is still beneath the leaf.
    let waiting = begin_sync(&mut scene);
    assert!(is_renewal(&scene, waiting));
    scene.answer(snapshot, Applied);
    assert_eq!(scene.world.phase(waiting).as_str(), "refused");
    finish(&mut scene);
    assert_eq!(method(&scene), Method::Increment);
    assert!(scene.world.state.snapshot_named(&disk(&scene, scene.disks[1]), &name("own")).is_some());

    let mut scene = synced();
    let (source, description) = (scene.disks[1], String::new());
    let snapshot = Some(disk(&scene, source).volumes[0]);
    commit(&mut scene.world, Spec::CloneLinked { disk: source, snapshot, name: name("clone"), description });
    let txn = begin_sync(&mut scene);
    assert!(!is_renewal(&scene, txn));
}

#[test]
fn a_failed_copy_releases_the_old_leaves_and_the_next_sync_compares() {
    let mut scene = synced();
    let (old, txn, disks) = (scene.root(), begin_sync(&mut scene), scene.disks);
    scene.answer(txn, Ready);
    switch(&mut scene, txn, &disks, true);
    scene.answer(txn, Applied);
    let copy = next_step(&mut scene.world).unwrap();
    scene.report(copy, Report::Refused(refusal(Reason::StorageAccessDenied)));
    finish(&mut scene);
    scene.collect();
    assert_eq!((replica(&scene.world).points.len(), scene.is_held(old.placement)), (1, None));
    begin_sync(&mut scene);
    finish(&mut scene);
    assert_eq!(method(&scene), COMPARED);
}
