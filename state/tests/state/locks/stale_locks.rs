//! Tests for in-place work that finds the image locks of a dead host, which an NFS server keeps for a while.

use crate::work::fencing::confirm;
use crate::work::fencing::growing;
use crate::world::World;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::work::Report;

/// w1 died while it grew a disk, and is fenced. Returns the session of w2.
fn taken_over() -> (World, SessionRef, TxnId) {
    let (mut world, s1, s2, _, id) = growing();
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    confirm(&mut world, "w1", s1.id).unwrap();
    (world, s2, id)
}

/// Refuses every resize of this worker for this long.
fn stay_locked(world: &mut World, worker: &str, session: SessionRef, seconds: u64) {
    for _ in 0..seconds {
        for assignment in world.assignments(worker) {
            if matches!(assignment.order, Order::ResizeVolume(_)) {
                let refusal = Refusal::new(Class::Precondition, Reason::VolumeInUse, "the image is locked");
                world.report(session, assignment.token, Report::Refused(refusal));
            }
        }
        world.pass(1_000);
    }
}

#[test]
fn takeover_outlasts_the_lease_of_an_nfs_server() {
    let (mut world, s2, id) = taken_over();
    stay_locked(&mut world, "w2", s2, 120);
    world.pass(3_000);
    world.work("w2", s2);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
}

#[test]
fn takeover_ends_if_the_locks_stay() {
    let (mut world, s2, id) = taken_over();
    stay_locked(&mut world, "w2", s2, 600);
    assert_eq!(world.refusal_of(id).reason, "VOLUME_IN_USE");
}

#[test]
fn first_attempt_does_not_wait_for_locks() {
    let (mut world, s1, _, _, id) = growing();
    stay_locked(&mut world, "w1", s1, 1);
    assert_eq!(world.refusal_of(id).reason, "VOLUME_IN_USE");
}
