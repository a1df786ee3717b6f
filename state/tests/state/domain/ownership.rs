//! Tests for the choice of a worker when ownership matters: old workers, and workers that are denied access.

use crate::world::World;
use crate::world::name;
use sdm_proto::order::Order;
use sdm_proto::ownership::OwnershipRequest;
use sdm_state::Command;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;

#[test]
fn only_an_upgraded_worker_creates_a_domain_with_an_owner() {
    let ownership = OwnershipRequest::parse(Some("36:36"), None).unwrap();
    let create = Spec::CreateDomain { name: name("d"), ownership, path: "/srv/d".into(), local: true };
    for (old, new) in [("w1", "w2"), ("w2", "w1")] {
        let mut world = World::founded();
        let session = world.open_worker(old, "p1");
        world.apply(Command::ReportOldWorker { session });
        let refused = world.begin(create.clone());
        assert_eq!(world.refusal_of(refused).reason, "WORKER_TOO_OLD");
        world.open_worker(new, "p2");
        world.begin(create.clone());
        assert_eq!((world.assignments(old).len(), world.assignments(new).len()), (0, 1));
    }
}

#[test]
fn denied_work_is_tried_once_on_each_worker() {
    let mut world = World::founded();
    let (first, domain) = world.with_domain("w1", "d1");
    let second = world.open_worker("w2", "p2");
    world.reach(second, domain, 1 << 40);
    let (format, description) = (Format::Raw, String::new());
    let txn = world.begin(Spec::CreateDisk {
        name: name("a"),
        domain,
        size: 1 << 20,
        format,
        preallocated: false,
        description,
    });
    let mut denied = Vec::new();
    while !world.phase(txn).is_final() {
        assert!(denied.len() < 2, "{denied:?}");
        world.pass(world.state.meta.settings.retry_first_ms);
        let building =
            |worker| world.assignments(worker).into_iter().find(|at| matches!(at.order, Order::CreateDisk(_)));
        let mut assigned = [("w1", first), ("w2", second)]
            .into_iter()
            .filter_map(|(worker, session)| Some((worker, session, building(worker)?.token)));
        let (worker, session, token) = assigned.next().expect("an attempt");
        let (reason, message, hint) = ("STORAGE_ACCESS_DENIED".into(), "denied".into(), "chmod".into());
        world.report(session, token, Report::Failed { reason, message, hint });
        denied.push(worker);
    }
    denied.sort_unstable();
    assert_eq!((denied, world.refusal_of(txn).reason.as_str()), (vec!["w1", "w2"], "STORAGE_ACCESS_DENIED"));
}
