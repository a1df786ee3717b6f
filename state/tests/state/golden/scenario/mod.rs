//! The entries from which the golden log of the highest level is recorded.

mod disks;
mod domains;
mod vms;
mod workers;

use crate::world;
use crate::world::World;
use crate::world::name;
use crate::world::request;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::stamp::Stamp;
use sdm_proto::token::Token;
use sdm_proto::values::labels::LabelChange;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::AcquireLocks;
use sdm_state::command::AddMember;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::members::AnnouncedMember;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::later_changes::LaterChange;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;

/// One of every command, and of every phase that a transaction can end in.
pub fn scenario() -> World {
    let mut world = World::founded_with(Settings { state_hash_every: 8, ..Settings::default() });
    world.apply(Command::AddMember(world::member("m2")));
    world.apply(Command::ReportMember { id: 1, version: "0.1.0".into(), feature_level_max: 1 });
    world.apply(Command::RaiseFeatureLevel { level: 2 });
    let (s1, d1) = world.with_domain("w1", "d1");
    let (s2, d2) = world.with_domain("w2", "d2");
    let disk = world.add_disk("w1", s1, "web-01", d1);
    let import = Spec::ImportDisk {
        name: name("db"),
        domain: d2,
        format: Format::Qcow2,
        file_size: 1 << 20,
        allocated_bytes: 9,
    };
    let txn = world.begin(import.clone());
    let token = world.assignments("w2")[0].token;
    world.report(s2, token, Report::Peer { connected: true });
    world.apply(Command::ReportUnreachable { txn, token });
    world.report(
        s2,
        token,
        Report::Checkpoint {
            durable_bytes: 77,
            resume_point: Vec::new(),
            allocated_bytes: Some(4),
            wanted: Vec::new(),
        },
    );
    world.report(
        s2,
        token,
        Report::Refused(Refusal::new(Class::Invalid, Reason::Qcow2Corrupt, "no").hint("x").blocker("a", "b", "c")),
    );
    world.begin(Spec::MoveDisk { disk, to: d2 });
    world.begin_as(request(250), Spec::DeleteDisk { disk }, 60_000);
    world.apply(Command::Abort { txn: request(250), reason: "enough".into() });
    let token = world.assignments("w2")[0].token;
    world.report(s2, token, Report::Failed { reason: "IO".into(), message: "eio".into(), hint: String::new() });
    world.pass(3_000);
    world.work("w2", s2);
    world.begin(Spec::ExportDisk { disk });
    world.work("w2", s2);
    let open = OpenSession { owner: SessionOwner::Client("cli".into()), ttl_ms: 5_000, nonce: "n".into() };
    let Reply::Session { session, .. } = world.apply(Command::OpenSession(open)) else { panic!() };
    let resources =
        vec![(Resource::User("vm".into()), Mode::Shared), (Resource::User("vm".into()), Mode::IntentExclusive)];
    world.apply(Command::AcquireLocks(AcquireLocks { session, sequence: 1, resources, wait_ms: 0, why: "job".into() }));
    let lock = world.index;
    world.apply(Command::ReleaseLocks { session, sequence: 2, lock });
    world.apply(Command::CloseSession(session));
    let garbage = world.state.garbage.values().map(|garbage| garbage.id).collect();
    world.apply(Command::Collect { garbage });
    world.work("w1", s1);
    world.begin(Spec::DeleteDisk { disk });
    world.apply(Command::ExpireSessions { sessions: vec![s2] });
    world.begin(Spec::Noop { resource: "bench/1".into() });
    world.work("w1", s1);
    let open = OpenSession { owner: SessionOwner::Client("cli".into()), ttl_ms: 5_000, nonce: "n2".into() };
    let Reply::Session { session, .. } = world.apply(Command::OpenSession(open)) else { panic!() };
    let resources = vec![(Resource::User("vm".into()), Mode::Exclusive)];
    world.apply(Command::AcquireLocks(AcquireLocks { session, sequence: 1, resources, wait_ms: 9, why: "job".into() }));
    world.apply(Command::ReleaseLocks { session, sequence: 2, lock: 0 });
    let point = world.state.last_hash_point().expect("one every eight entries").clone();
    world.apply(Command::ReportStateHash { member: 1, index: point.index, hash: point.own });
    for (announced, learner) in [("m3", true), ("m4", false)] {
        let (name, address) = (name(announced), "m:7400".to_owned());
        world.apply(Command::AnnounceMember(AnnouncedMember { name, address, learner }));
    }
    world.apply(Command::WithdrawMember { name: name("m4") });
    world.apply(Command::AddMember(AddMember { address: "m:7400".into(), ..world::member("m3") }));
    world.apply(Command::ReportStart { id: world.index, starts: 3, address: "m3:7401".into() });
    world.apply(Command::RemoveMember { id: 2 });
    world.begin(Spec::CreateDisk {
        name: name("new"),
        domain: d1,
        size: 1 << 20,
        format: Format::Raw,
        preallocated: false,
        description: String::new(),
    });
    let token = world.assignments("w1")[0].token;
    world.report(s1, token, Report::Stopped);
    world.refused(Command::Reconcile(Reconcile::Release { without: Vec::new() }));
    world.refused(Command::Reconcile(Reconcile::GrownVolumes { volumes: Vec::new() }));
    disks::locks_and_orders(&mut world, s1, d1);
    disks::chains(&mut world, s1, d1);
    disks::golden_image(&mut world, s1, d1);
    crate::disk::commits::golden_scenario(&mut world, s1, d1);
    domains::maintenance(&mut world, s1, d1);
    disks::garbage_orders(&mut world, s1, d1);
    world.begin(Spec::ChangeSetting { key: "disks_max".into(), value: 500_000 });
    workers::rivals(&mut world, d1);
    workers::sanlock(&mut world, s1, d1);
    workers::throttles(&mut world, s1, d1);
    workers::certificates(&mut world);
    vms::scenario(&mut world, s1, d1);
    vms::thin_guest(&mut world, s1);
    crate::replicas::syncs::golden_scenario(&mut world, s1, d1);
    crate::vm::definitions::golden_scenario(&mut world, s1, d1);
    domains::adopted_and_fenced(&mut world, s1);
    domains::block_domain(&mut world, s1);
    crate::block::relocation::golden_scenario(&mut world, s1, d1);
    crate::tasks::goals::golden_scenario(&mut world, s1);
    // These come last because they leave every kind of unfinished work, a lost worker and a suspended cluster.
    unfinished(&mut world, s1, d1);
    later_history(&mut world, d1);
    world
}

fn words() -> String {
    "some words".to_owned()
}

/// Begins the transaction and lets w1 complete all resulting work.
fn done_by_w1(world: &mut World, worker: SessionRef, spec: Spec) {
    let id = world.begin(spec);
    while !world.assignments("w1").is_empty() {
        world.work("w1", worker);
    }
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
}

/// Leaves a clone after its first stage, a domain being released, an unwritten projection, and an aborting resize whose
/// worker is lost.
fn unfinished(world: &mut World, worker: SessionRef, domain: DomainId) {
    let first = world.add_disk("w1", worker, "first", domain);
    let second = world.add_disk("w1", worker, "second", domain);
    let third = world.add_disk("w1", worker, "third", domain);
    let crashed = world.add_disk("w1", worker, "crashed", domain);
    let freeze = world.begin(Spec::CreateSnapshot { disk: crashed, name: name("repaired"), description: words() });
    let token = world.assignments("w1").into_iter().find(|at| at.txn == freeze).expect("a step").token;
    world.report(worker, token, Report::Refused(Refusal::new(Class::Invalid, Reason::Qcow2Dirty, "not closed")));
    world.work("w1", worker);
    let snapshot = None;
    world.begin(Spec::CloneLinked { disk: first, snapshot, name: name("half"), description: words() });
    world.work("w1", worker);
    domains::adoption(world, worker);
    domains::arriving(world, worker);
    let change = LabelChange { set: [("env".into(), "prod".into())].into(), remove: ["old".into()].into() };
    let labelled = Spec::CloneLinked { disk: crashed, snapshot: None, name: name("labelled"), description: words() };
    world.begin_labelled(labelled, change.set.clone());
    world.begin(Spec::LabelDisk { disk: second, change });
    world.begin(Spec::RenameDisk { disk: second, name: name("renamed") });
    let bad = world.state.disks.get(&second).expect("the disk").volumes[0];
    world.begin_as(request(252), Spec::SetVolumeLegality { disk: second, volume: bad, legal: false }, 0);
    let resize = world.begin(Spec::ResizeDisk { disk: third, size: 4 << 20 });
    world.apply(Command::ExpireSessions { sessions: vec![worker] });
    world.apply(Command::Abort { txn: resize, reason: "enough".into() });
    assert_eq!(world.state.txns.get(&resize).expect("the resize").phase_name(), "fencing");
}

/// What the storage says about entries that the log lacks.
fn later_history(world: &mut World, domain: DomainId) {
    let placement = world.state.disk_named(&name("first")).expect("the disk").placement;
    let changes = [
        LaterChange::Deleted,
        LaterChange::Moved(domain),
        LaterChange::Renamed(words()),
        LaterChange::Revived,
        LaterChange::OfReplica { replica: name("nightly"), source: name("db") },
    ];
    let steps = [
        Reconcile::RecordChanges { changes: changes.map(|change| (placement, change)).into() },
        Reconcile::DropGarbage { garbage: Vec::new() },
        Reconcile::HoldUnfinished { domain, directories: Vec::new() },
    ];
    for step in steps {
        world.apply(Command::Reconcile(step));
    }
    let (cluster, index) = (world.state.cluster_id(), world.index);
    let stamp = Stamp { cluster, index, transaction: request(253), destination: Some(domain) };
    world.apply(Command::ReportStamp { placement, stamp });
    assert!(world.state.meta.rolled_back.is_some());
    world.refused(Command::ReportMark { token: Token { epoch: 1, index, ordinal: 0 }, txn: request(253) });
}
