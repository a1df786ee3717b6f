//! Syncs under a running VM, which renew their anchors by active commits and copy the old leaves.

use crate::live::fixture::FAULTY_QEMU;
use crate::live::fixture::LiveFixture;
use crate::live::fixture::answer;
use crate::live::fixture::build;
use crate::live::fixture::end_run;
use crate::live::fixture::refusal;
use crate::live::fixture::report_qemu;
use crate::live::fixture::result;
use crate::replicas::syncs::commit;
use crate::replicas::syncs::replica;
use crate::replicas::syncs::request;
use crate::replicas::syncs::run_task;
use crate::replicas::syncs::sync_at;
use crate::world::World;
use crate::world::name;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::Changes;
use sdm_proto::order::LiveAction;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::report::LeafDifference;
use sdm_state::Command;
use sdm_state::live::volume_placements;
use sdm_state::replicas::lost_writes;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::replicas::Comparison;
use sdm_state::tables::replicas::Method;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::txn::live::LiveOutcome::Applied;
use sdm_state::tables::txn::live::LiveOutcome::Ready;
use sdm_state::tables::txn::live::Operation;
use sdm_state::tables::txn::live::SwitchedLeaves;
use sdm_state::tables::work::Report;

const COMPARED: Method = Method::Comparison(Comparison::AnchorGone);

/// A running VM whose two disks have a replica with one point.
fn synced() -> LiveFixture {
    let mut fixture = LiveFixture::stopped();
    let (disks, domain) = (fixture.disks.to_vec(), fixture.domains[1]);
    let create = ReplicaChange::Create { vm: None, disks, domain, policy: Default::default(), local_s: 0 };
    commit(&mut fixture.world, request(create));
    commit(&mut fixture.world, sync_at(0, false));
    run_task(&mut fixture.world, |_, _| None);
    fixture.start("w1");
    fixture.collect();
    fixture
}

fn disk(fixture: &LiveFixture, id: DiskId) -> Disk {
    fixture.world.state.disks.get(&id).unwrap().clone()
}

fn next_step(world: &mut World) -> Option<TxnId> {
    while replica(world).task.as_ref()?.step.is_none() {
        world.apply(Command::AdvanceReplica { name: name("r"), unix_ms: 0, refusal: None });
    }
    replica(world).task.as_ref()?.step
}

/// Starts a sync, and returns its first transaction after the builds.
fn begin_sync(fixture: &mut LiveFixture) -> TxnId {
    let local_s = fixture.world.index * 60;
    commit(&mut fixture.world, sync_at(local_s, false));
    let txn = next_step(&mut fixture.world).unwrap();
    build(&mut fixture.world, txn);
    txn
}

fn is_renewal(fixture: &LiveFixture, txn: TxnId) -> bool {
    matches!(fixture.txn(txn).spec, Spec::RenewAnchors { .. })
}

pub fn switch(fixture: &mut LiveFixture, txn: TxnId, disks: &[DiskId], has_no_gap: bool) {
    report_switch(fixture, txn, SwitchedLeaves { disks: disks.to_vec(), has_no_gap, differences: Vec::new() });
}

pub fn report_switch(fixture: &mut LiveFixture, txn: TxnId, switched: SwitchedLeaves) {
    let order = fixture.order(txn);
    assert_eq!(order.action, LiveAction::SwitchLeaves);
    let is_whole = switched.disks.len() == order.disks.len();
    let outcome = if is_whole { Applied } else { LiveOutcome::Unchanged(refusal(Reason::BlockJobFailed)) };
    let Report::Live(mut live) = result(&fixture.world.state, &order, outcome) else { unreachable!() };
    live.switched = Some(switched);
    fixture.report(txn, Report::Live(live));
}

/// Lets every further step of the task succeed, and returns what it has copied.
fn finish(fixture: &mut LiveFixture) -> Vec<Changes> {
    let mut copied = Vec::new();
    while let Some(txn) = next_step(&mut fixture.world) {
        let assignment = fixture.assignment(txn);
        match &assignment.order {
            Order::Live(order) if order.action == LiveAction::SwitchLeaves => {
                switch(fixture, txn, &fixture.disks.clone(), true)
            }
            Order::Live(order) => {
                let has_new_leaf =
                    order.disks[0].new.as_ref().is_some_and(|new| new.leaf() != order.disks[0].old.leaf());
                fixture.answer(txn, if order.action.is_block_job() && has_new_leaf { Ready } else { Applied });
            }
            order => {
                if let Order::BuildChain(order) = order {
                    copied.extend(order.changes().cloned());
                }
                let report = fixture.world.answer(&assignment).unwrap();
                fixture.report(txn, report);
            }
        }
    }
    copied
}

fn method(fixture: &LiveFixture) -> Method {
    replica(&fixture.world).points.last().unwrap().method
}

/// The volumes from which each copy takes its changes.
fn changed_volumes(copied: &[Changes]) -> Vec<Vec<VolumeId>> {
    let above = |changes: &Changes| {
        changes.source.volumes[changes.base_layers..].iter().map(|known| VolumeId::from_uuid(known.volume)).collect()
    };
    copied.iter().map(above).collect()
}

fn leaves(fixture: &LiveFixture) -> Vec<Vec<VolumeId>> {
    fixture.disks.iter().map(|id| vec![*disk(fixture, *id).volumes.last().unwrap()]).collect()
}

/// The second disk has only its anchor and its leaf.
fn assert_clean(fixture: &LiveFixture) {
    let chain: Vec<_> = fixture.world.state.chain(fixture.disks[1]).collect();
    let point = &replica(&fixture.world).points.last().unwrap().name;
    assert_eq!((chain.len(), chain[0].snapshot.as_ref().unwrap().name.to_string()), (2, format!("r.{point}")));
    assert_eq!(replica(&fixture.world).last_task.as_ref().unwrap().cleanup_error, None);
}

#[test]
fn the_old_leaves_are_the_increment_and_stay_until_they_are_copied() {
    let mut fixture = synced();
    for _ in 0..3 {
        let (old, old_leaves, disks) = (fixture.root(), leaves(&fixture), fixture.disks);
        let txn = begin_sync(&mut fixture);
        assert_eq!((fixture.order(txn).action, fixture.links()), (LiveAction::CommitLeaves, vec![old.placement]));
        fixture.answer(txn, Ready);
        let combined = volume_placements(&fixture.world.state, &old);
        assert_eq!(combined.len(), old.volumes.len() + 1, "QEMU needs the old leaf and the new one");
        switch(&mut fixture, txn, &disks, true);
        assert!(volume_placements(&fixture.world.state, &old).is_empty() && fixture.links() != [old.placement]);
        fixture.answer(txn, Applied);
        fixture.collect();
        assert_eq!(fixture.is_held(old.placement), Some(false), "the collector has deleted the increment");

        let copied = finish(&mut fixture);
        assert_eq!((method(&fixture), changed_volumes(&copied)), (Method::Increment, old_leaves));
        assert_eq!(copied[0].source.at.placement, old.placement.uuid());
        fixture.collect();
        assert_eq!(fixture.is_held(old.placement), None);
        assert_clean(&fixture);
    }
}

#[test]
fn a_gap_between_the_pivots_and_the_snapshot_makes_the_sync_compare() {
    let mut fixture = synced();
    let (txn, disks) = (begin_sync(&mut fixture), fixture.disks);
    fixture.answer(txn, Ready);
    switch(&mut fixture, txn, &disks, false);
    assert!(finish(&mut fixture).iter().all(|changes| changes.compares && changes.base_layers == 0));
    assert_eq!(method(&fixture), COMPARED);
    assert_clean(&fixture);
}

#[test]
fn after_a_failed_commit_the_sync_takes_a_snapshot_and_still_copies_only_the_leaves() {
    let mut fixture = synced();
    let (old_leaves, txn) = (leaves(&fixture), begin_sync(&mut fixture));
    fixture.answer(txn, LiveOutcome::Unchanged(refusal(Reason::BlockJobFailed)));
    let next = next_step(&mut fixture.world).unwrap();
    assert_eq!(fixture.txn(next).live().unwrap().operation, Operation::Snapshot);
    assert_eq!(changed_volumes(&finish(&mut fixture)), old_leaves);
    assert_eq!(method(&fixture), Method::Increment);
    assert_clean(&fixture);
}

#[test]
fn an_abort_ends_the_sync_and_the_next_one_is_an_increment() {
    let mut fixture = synced();
    let (old_leaves, txn) = (leaves(&fixture), begin_sync(&mut fixture));
    fixture.abort(txn);
    fixture.answer(txn, LiveOutcome::Unchanged(refusal(Reason::Aborted)));
    assert!(finish(&mut fixture).is_empty());
    assert_eq!(replica(&fixture.world).points.len(), 1);
    begin_sync(&mut fixture);
    assert_eq!(changed_volumes(&finish(&mut fixture)), old_leaves);
    assert_clean(&fixture);
}

#[test]
fn the_leaf_of_an_aborted_commit_is_not_trusted_after_its_qemu_has_ended() {
    for ends_in_commit in [true, false] {
        let mut fixture = synced();
        let txn = begin_sync(&mut fixture);
        fixture.abort(txn);
        if ends_in_commit {
            end_run(&mut fixture.world, false);
        }
        fixture.answer(txn, LiveOutcome::Unchanged(refusal(Reason::Aborted)));
        if !ends_in_commit {
            finish(&mut fixture);
            end_run(&mut fixture.world, false);
        }
        fixture.start("w1");
        finish(&mut fixture);
        begin_sync(&mut fixture);
        finish(&mut fixture);
        assert_eq!(method(&fixture), COMPARED);
    }
}

#[test]
fn a_disk_that_was_switched_alone_keeps_its_new_chain_and_is_compared() {
    let mut fixture = synced();
    let [root, data] = fixture.disks.map(|id| disk(&fixture, id));
    let txn = begin_sync(&mut fixture);
    fixture.answer(txn, Ready);
    switch(&mut fixture, txn, &[root.id], false);
    let links = fixture.links();
    fixture.answer(txn, Applied);
    assert_eq!(fixture.world.phase(txn).as_str(), "aborted");
    assert_eq!((links, disk(&fixture, data.id).placement), (vec![fixture.root().placement], data.placement));
    assert_ne!(fixture.root().volumes.last(), root.volumes.last());
    assert_eq!(finish(&mut fixture)[0].base_layers, 0);
    assert_eq!(method(&fixture), COMPARED);
    assert_clean(&fixture);
}

#[test]
fn a_switch_that_was_decided_without_qemu_makes_the_sync_compare() {
    for is_marked in [false, true] {
        let mut fixture = synced();
        let (txn, disks) = (begin_sync(&mut fixture), fixture.disks);
        fixture.answer(txn, Ready);
        end_run(&mut fixture.world, false);
        fixture.report(txn, crate::live::fixture::failure(Reason::VmNotRunning));
        assert!(fixture.order(txn).run_ended);
        switch(&mut fixture, txn, if is_marked { &disks } else { &[] }, false);
        assert_eq!(fixture.world.phase(txn).as_str(), if is_marked { "committed" } else { "aborted" });
        finish(&mut fixture);
        assert_eq!(method(&fixture), COMPARED);
    }
}

#[test]
fn no_commit_overwrites_a_snapshot_of_a_user_or_a_volume_that_a_clone_shares() {
    let own = |fixture: &LiveFixture| Spec::CreateSnapshot {
        disk: fixture.disks[1],
        name: name("own"),
        description: String::new(),
    };
    let mut fixture = synced();
    let snapshot = fixture.begin(own(&fixture));
    // The sync is planned while the anchor is still below the leaf.
    let waiting = begin_sync(&mut fixture);
    assert!(is_renewal(&fixture, waiting));
    fixture.answer(snapshot, Applied);
    assert_eq!(fixture.world.phase(waiting).as_str(), "refused");
    finish(&mut fixture);
    assert_eq!(method(&fixture), Method::Increment);
    assert!(fixture.world.state.snapshot_named(&disk(&fixture, fixture.disks[1]), &name("own")).is_some());

    let mut fixture = synced();
    let (source, description) = (fixture.disks[1], String::new());
    let snapshot = Some(disk(&fixture, source).volumes[0]);
    commit(&mut fixture.world, Spec::CloneLinked { disk: source, snapshot, name: name("clone"), description });
    let txn = begin_sync(&mut fixture);
    assert!(!is_renewal(&fixture, txn));
}

#[test]
fn a_failed_copy_releases_the_old_leaves_and_the_next_sync_compares() {
    let mut fixture = synced();
    let (old, txn, disks) = (fixture.root(), begin_sync(&mut fixture), fixture.disks);
    fixture.answer(txn, Ready);
    switch(&mut fixture, txn, &disks, true);
    fixture.answer(txn, Applied);
    let copy = next_step(&mut fixture.world).unwrap();
    fixture.report(copy, Report::Refused(refusal(Reason::StorageAccessDenied)));
    finish(&mut fixture);
    fixture.collect();
    assert_eq!((replica(&fixture.world).points.len(), fixture.is_held(old.placement)), (1, None));
    begin_sync(&mut fixture);
    finish(&mut fixture);
    assert_eq!(method(&fixture), COMPARED);
}

#[test]
fn a_sync_under_a_faulty_qemu_takes_an_ordinary_snapshot() {
    let mut fixture = synced();
    report_qemu(&mut fixture.world, FAULTY_QEMU);
    let txn = begin_sync(&mut fixture);
    assert!(!is_renewal(&fixture, txn));
    finish(&mut fixture);
    assert_eq!(method(&fixture), Method::Increment);
    assert_clean(&fixture);
}

#[test]
fn a_leaf_that_differs_from_its_anchor_is_held_with_its_point_until_an_operator_releases_it() {
    let mut fixture = synced();
    let (old, disks) = (fixture.root(), fixture.disks.to_vec());
    let txn = begin_sync(&mut fixture);
    fixture.answer(txn, Ready);
    assert!(fixture.order(txn).holds_leaves);
    let differences = vec![LeafDifference { disk: old.id, bytes: Some(4096) }];
    report_switch(&mut fixture, txn, SwitchedLeaves { disks, has_no_gap: true, differences });
    finish(&mut fixture);
    fixture.collect();
    let point = replica(&fixture.world).points.last().unwrap().name.clone();
    assert_eq!(fixture.is_held(old.placement), Some(true));
    assert_eq!(replica(&fixture.world).policy.held, std::slice::from_ref(&point));
    assert_eq!(replica(&fixture.world).last_task.as_ref().unwrap().error.as_ref().unwrap().reason, Reason::WritesLost);
    let errors = lost_writes::errors(&fixture.world.state);
    assert!(errors.len() == 1 && errors[0].1.contains(&format!("--point {point}")), "{errors:?}");

    let txn = begin_sync(&mut fixture);
    assert!(!is_renewal(&fixture, txn) && fixture.order(txn).distrusts_qemu, "no QEMU is trusted again");
    finish(&mut fixture);
    assert_eq!(method(&fixture), Method::Comparison(Comparison::ChangedOutside));
    assert_eq!(lost_writes::errors(&fixture.world.state), errors);

    let garbage = fixture.world.state.garbage.values().find(|row| row.placement == Some(old.placement)).unwrap().id;
    commit(&mut fixture.world, Spec::Garbage(GarbageOrder::Unhold { garbage }));
    assert_eq!(lost_writes::errors(&fixture.world.state), []);
}

#[test]
fn a_sync_does_not_make_saved_memory_useless() {
    let mut fixture = synced();
    end_run(&mut fixture.world, true);
    let placement = disk(&fixture, fixture.disks[0]).placement;
    commit(&mut fixture.world, sync_at(60, false));
    run_task(&mut fixture.world, |_, _| None);
    assert_eq!(replica(&fixture.world).sync_error.as_ref().unwrap().reason, "SAVED_STATE_STALE");
    assert_eq!(disk(&fixture, fixture.disks[0]).placement, placement);
}

#[test]
fn the_chain_of_a_running_vm_stays_short_enough_for_libvirt_and_leaves_room_for_a_sync() {
    let mut fixture = synced();
    let id = fixture.disks[0];
    let snapshot =
        |number| Spec::CreateSnapshot { disk: id, name: name(&format!("s{number}")), description: String::new() };
    for number in disk(&fixture, id).volumes.len()..22 {
        let txn = fixture.world.begin(snapshot(number));
        build(&mut fixture.world, txn);
        answer(&mut fixture.world, txn, Applied);
    }
    let refused = fixture.world.begin(snapshot(22));
    assert_eq!(fixture.world.refusal_of(refused).reason, "CHAIN_TOO_LONG");
    let step = begin_sync(&mut fixture);
    assert!(!fixture.world.phase(step).is_final());
}
