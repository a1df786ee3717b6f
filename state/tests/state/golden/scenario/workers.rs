//! The part of the golden scenario that covers certificates, fencing, throttles and the choice of a worker.

use crate::script::certificate_change;
use crate::world;
use crate::world::World;
use crate::world::name;
use sdm_proto::ids::DomainId;
use sdm_proto::values::Rate;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;

pub fn certificates(world: &mut World) {
    for line in [
        "cert observe a1 member/m2",
        "cert issue a2 viewer/vic",
        "cert renew a2 a3 viewer/vic",
        "cert revoke a2 viewer/vic",
        "token create 1 worker w1",
        "token use 1 key 1 a4 worker/w1",
        "token revoke 1",
        "cert revoke worker/w1",
        "cert observe a1@ca member/m2",
        "cert revoke operator/ci until 1700000000",
    ] {
        let change = certificate_change(&line.split(' ').collect::<Vec<_>>()).expect("a command");
        assert_eq!(world.apply(Command::Certificates(change)), sdm_state::Reply::Done, "{line}");
    }
}

/// Covers a failed join, a leased attempt whose host is fenced, a held lease, and disabling.
pub fn sanlock(world: &mut World, session: SessionRef, domain: DomainId) {
    let disk = world.add_disk("w1", session, "leased", domain);
    world.with_sanlock(domain, &["w1"]);
    world.fail_to_join("w1", domain);
    let deletion_start = world.open_worker("doomed", "p1");
    world.reach(deletion_start, domain, 1 << 40);
    world.join("doomed", domain, 3, true);
    let resize = world.begin(Spec::ResizeDisk { disk, size: 2 << 20 });
    world.join("w1", domain, 2, true);
    world.lose("doomed");
    for (state, dead_at_ms) in [(HostState::Silent, 90_000), (HostState::Dead, 0)] {
        world.see("w1", domain, "doomed", HostView { generation: 3, state, dead_at_ms });
    }
    world.end_attempt(resize, Some(world::lease_held()));
    world.pass(3_000);
    world.step_of(resize);
    world.work("w1", session);
    world.begin(Spec::Domain(DomainChange::DisableSanlock { domain }));
}

/// Covers pauses, rate limits and an old worker.
pub fn throttles(world: &mut World, session: SessionRef, domain: DomainId) {
    let (worker, limit) = (world::worker_id("w1"), Some(Rate(1 << 20)));
    let disk = world.add_disk("w1", session, "slow", domain);
    let txn = world.begin_limited(Spec::ExportDisk { disk }, limit);
    for change in [
        ThrottleChange::PauseJob { txn },
        ThrottleChange::LimitJob { txn, limit: Some(Rate::MIN) },
        ThrottleChange::LimitWorker { worker, limit },
        ThrottleChange::LimitDomain { domain, limit },
        ThrottleChange::ResumeJob { txn },
    ] {
        let id = world.begin(Spec::Throttle(change));
        assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    }
    world.work("w1", session);
    world.apply(Command::ReportJobSlots { session, max_jobs: 1 });
    for disk in ["started", "queued"].map(|disk| world.add_disk("w1", session, disk, domain)) {
        world.begin(Spec::ExportDisk { disk });
    }
    world.work("w1", session);
    world.work("w1", session);
    world.apply(Command::ReportJobSlots { session, max_jobs: 8 });
    // Not w1, which still has to attach and detach domains.
    let session = world.open_worker("old", "p1");
    world.apply(Command::ReportOldWorker { session });
    world.lose("old");
}

/// Covers work that several workers could do. The choice depends on their load, failures and order, so a build that
/// chooses differently diverges here.
pub fn rivals(world: &mut World, domain: DomainId) {
    let rivals = ["r1", "r2", "r3"].map(|rival| (rival, world.open_worker(rival, "p1")));
    for (_, session) in rivals {
        world.reach(session, domain, 1 << 40);
    }
    for number in 0..7 {
        let name = name(&format!("contested-{number}"));
        let (size, format, description) = (1 << 20, Format::Raw, String::new());
        world.begin(Spec::CreateDisk { name, domain, size, format, preallocated: false, description });
    }
    let busy = rivals.iter().filter(|(rival, _)| !world.assignments(rival).is_empty()).count();
    assert!(busy > 1, "it goes to one alone");
    for (rival, session) in rivals {
        let Some(assignment) = world.assignments(rival).into_iter().next() else { continue };
        let failed = Report::Failed { reason: "IO".into(), message: "eio".into(), hint: String::new() };
        world.report(session, assignment.token, failed);
    }
    while world.state.disk_named(&name("contested-6")).is_none() || !world.assignments("r1").is_empty() {
        world.pass(3_000);
        for (rival, session) in rivals {
            world.reach(session, domain, 1 << 40);
            world.work(rival, session);
        }
    }
    world.apply(Command::ExpireSessions { sessions: rivals.map(|(_, session)| session).into() });
}
