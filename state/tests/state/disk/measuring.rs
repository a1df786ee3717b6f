//! Tests for aborting a resize after an attempt with an unknown result. The disk is measured first, and any growth is
//! committed.

use crate::work::fencing::confirm;
use crate::work::fencing::died;
use crate::work::fencing::failed;
use crate::work::fencing::growing;
use crate::work::fencing::growing_in;
use crate::work::fencing::open_as;
use crate::world;
use crate::world::done_with;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Order;
use sdm_proto::order::ResizeVolume;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::SessionRef;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::work::Report;
use world::World;
use world::identity;

/// Reports the disk's size from the assigned worker, which ends the aborted transaction.
pub(crate) fn measured(world: &mut World, id: TxnId, bytes: u64) {
    assert_eq!(world.phase(id), &Phase::Running, "the size of the disk is unknown");
    let workers: Vec<_> =
        world.state.workers.values().filter_map(|row| Some((row.identity.name.to_string(), row.session?))).collect();
    for (worker, session) in workers {
        for assignment in world.assignments(&worker) {
            let Order::ResizeVolume(ResizeVolume { leaf, virtual_bytes, .. }) = &assignment.order else { continue };
            assert_eq!(*virtual_bytes, leaf.virtual_size, "nothing is to be changed");
            let Some(Report::Done { mut volumes, bytes: moved }) = done_with(&assignment.order, &assignment.stream)
            else {
                panic!("{assignment:?}")
            };
            volumes[0].virtual_size = bytes;
            let session = SessionRef { id: session, epoch: session };
            world.report(session, assignment.token, Report::Done { volumes, bytes: moved });
        }
    }
}

/// Regression test for simulation seed 232: the worker died after growing the file, and the abort left the old size in
/// the catalog.
#[test]
fn grown_size_is_recorded_however_resize_was_aborted() {
    let (mut world, s1, _, disk, id) = growing();
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    world.apply(Command::ExpireSessions { sessions: vec![s1] });
    confirm(&mut world, "w1", s1.id).unwrap();
    measured(&mut world, id, 20 << 20);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    let leaf = *world.state.disks.get(&disk).unwrap().volumes.last().unwrap();
    assert_eq!(world.state.volumes.get(&leaf).unwrap().virtual_size, 20 << 20);
}

#[test]
fn rebooted_host_reports_size_of_disk_it_was_resizing() {
    let (mut world, s1, s2, _, id) = growing();
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    world.apply(Command::ExpireSessions { sessions: vec![s1, s2] });
    let again = WorkerIdentity { boot_id: "boot 2".into(), ..identity("w1", "p2") };
    let Reply::Session { session, .. } = open_as(&mut world, again) else { panic!("no session") };
    let domain = world.state.domains.values().next().unwrap().id;
    world.reach(session, domain, 1 << 30);
    world.pass(2_000);
    measured(&mut world, id, 20 << 20);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
}

#[test]
fn unreachable_disk_is_not_waited_on_for_size() {
    let (mut world, s1, s2, _, id) = growing();
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    world.apply(Command::ExpireSessions { sessions: vec![s1, s2] });
    confirm(&mut world, "w1", s1.id).unwrap();
    assert_eq!(world.refusal_of(id).reason, "ABORTED");
}

#[test]
fn aborted_resize_ends_even_if_size_is_unreadable() {
    let (mut world, s1, s2, _, id) = growing();
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    world.report(s1, world.assignments("w1")[0].token, failed());
    // Like a real worker, report no lingering writer: an interrupted read leaves nothing to wait for.
    for _ in 0..world.state.meta.settings.attempts_max + 2 {
        assert_eq!(world.phase(id), &Phase::Running);
        let (session, assignment) = match world.assignments("w2").pop() {
            Some(assignment) => (s2, assignment),
            None => (s1, world.assignments("w1").remove(0)),
        };
        world.report(session, assignment.token, died());
        world.pass(60_000);
    }
    assert_eq!(world.refusal_of(id).reason, "ABORTED");
    assert!(world.state.locks.is_empty());
}

#[test]
fn repeated_abort_is_idempotent() {
    let (mut world, s1, _, _, id) = growing();
    let abort = || Command::Abort { txn: id, reason: "no more".into() };
    world.apply(abort());
    world.report(s1, world.assignments("w1")[0].token, failed());
    // A member that does not know whether its proposal was recorded makes it again, at any time.
    assert_eq!(world.apply(abort()), Reply::Txn(id));
    measured(&mut world, id, 20 << 20);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    assert!(world.state.locks.is_empty());
}

/// NFS cannot reserve space past the end of a file, so the file grows by whatever space was free.
#[test]
fn partly_grown_disk_records_measured_size() {
    let (mut world, s1, _, disk, id) = growing();
    world.report(s1, world.assignments("w1")[0].token, failed());
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    measured(&mut world, id, 15 << 20);
    assert_eq!(world.refusal_of(id).reason, "ABORTED");
    let leaf = *world.state.disks.get(&disk).unwrap().volumes.last().unwrap();
    assert_eq!(world.state.volumes.get(&leaf).unwrap().virtual_size, 15 << 20);
}

/// The first attempt used all free space, and the second found none.
fn out_of_room(world: World) -> (World, DiskId, TxnId) {
    let (mut world, s1, _, disk, id) = growing_in(world);
    let longer = Report::Failed { reason: "IO_FAILED".into(), message: "it is longer".into(), hint: String::new() };
    world.report(s1, world.assignments("w1")[0].token, longer);
    world.pass(60_000);
    let full = Refusal::new(Class::Exhausted, Reason::NoSpace, "no space left on device");
    world.report(s1, world.assignments("w1")[0].token, Report::Refused(full));
    (world, disk, id)
}

#[test]
fn size_is_recorded_when_next_attempt_is_refused_for_space() {
    let (mut world, disk, id) = out_of_room(World::founded());
    measured(&mut world, id, 15 << 20);
    assert_eq!(world.refusal_of(id).reason, "NO_SPACE");
    let leaf = *world.state.disks.get(&disk).unwrap().volumes.last().unwrap();
    assert_eq!(world.state.volumes.get(&leaf).unwrap().virtual_size, 15 << 20);
    assert!(world.state.locks.is_empty());
}
