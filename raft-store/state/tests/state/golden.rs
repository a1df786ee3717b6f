//! Replays one recorded log per feature level, as written by the first build of that level. The bytes must always
//! decode and replay to the recorded state hash, or members running different builds would diverge.
//!
//! `SDM_BLESS=1 cargo test --workspace --test state golden` rewrites the recording of the highest level. Do this only
//! while that level is unreleased. Recordings of lower levels are never rewritten; their hashes are in this file.

use crate::block::handover::attach_luns;
use crate::block::handover::ovirt_disk;
use crate::script::certificate_change;
use crate::world;
use crate::world::block::lun;
use crate::world::block::maps;
use crate::world::block::wanted;
use crate::world::catalog_in;
use sdm_proto::block::ExtentRange;
use sdm_proto::human::hex;
use sdm_proto::ids::DomainId;
use sdm_proto::order::DetachDomain;
use sdm_proto::order::Order;
use sdm_proto::ovirt::DiskType;
use sdm_proto::ovirt::ImagePage;
use sdm_proto::ovirt::OvirtImage;
use sdm_proto::ovirt::OvirtVolume;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::storage::Mount;
use sdm_proto::storage::StorageProbe;
use sdm_proto::text::without_text;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::command::AcquireLocks;
use sdm_state::command::AddMember;
use sdm_state::command::Begin;
use sdm_state::command::BreakLock;
use sdm_state::command::Measurement;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::command::Under;
use sdm_state::command::VerifiedVolume;
use sdm_state::encoding::envelope::decode_entry;
use sdm_state::encoding::envelope::encode_entry;
use sdm_state::feature_level::FEATURE_LEVEL_MIN;
use sdm_state::measurement::leaf_to_measure;
use sdm_state::reply::Reply;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::members::AnnouncedMember;
use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::gc::audits::AuditCounts;
use sdm_state::tables::gc::audits::AuditOutcome;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::gc::garbage::Kind;
use sdm_state::tables::labels::LabelChange;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::throttle::Rate;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::domain_spec::DomainContents;
use sdm_state::tables::txn::domain_spec::MoreSections;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::gc_spec::Orphan;
use sdm_state::tables::work::CatalogSection;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::PathBuf;
use world::World;
use world::name;
use world::request;

/// Frozen recordings: level, BLAKE3 of the log's text, and hash of the replayed state.
const SETTLED: [(u32, &str, &str); 3] = [
    (
        7,
        "2fc8535c2f11a710d658277c400dfae5382dc1bf221708575d401a71318a7001",
        "b042017d8d1febb51631984b91083fb0644de95320293cad9081468e2e555d46",
    ),
    (
        8,
        "f9a18d47b74d1665de5aeaf37efcb4e6d29ded54ba9fcee0b06a5f12e131066b",
        "ff68e83b6ba21515f958e2f1188c45ae4aa4b25bd702e3d49b6f03ccea9578a3",
    ),
    (
        9,
        "18eadd3a995ce3e09878e65325d39c0b798576b2805f4578afb3d594f36d48bc",
        "0863cc45c1f14411dd1d66a98c94ade15764ed897d9c79f798836dfa06844201",
    ),
];

fn file(level: u32, name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("golden/level-{level}")).join(name)
}

fn read(level: u32, name: &str) -> String {
    std::fs::read_to_string(file(level, name)).unwrap_or_else(|error| panic!("level {level}, {name}: {error}"))
}

fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter_map(|c| char::from(c).to_digit(16)).map(|d| d as u8).collect();
    digits.chunks_exact(2).map(|pair| pair[0] * 16 + pair[1]).collect()
}

/// One of every command, and of every phase that a transaction can end in.
fn scenario() -> World {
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
    locks_and_orders(&mut world, s1, d1);
    chains(&mut world, s1, d1);
    care(&mut world, s1, d1);
    garbage_orders(&mut world, s1, d1);
    world.begin(Spec::ChangeSetting { key: "disks_max".into(), value: 500_000 });
    rivals(&mut world, d1);
    sanlock(&mut world, s1, d1);
    throttles(&mut world, s1, d1);
    certificates(&mut world);
    crate::golden_vms::scenario(&mut world, s1, d1);
    crate::golden_vms::thin_guest(&mut world, s1);
    crate::replicas::syncs::golden_scenario(&mut world, s1, d1);
    crate::vm::definitions::golden_scenario(&mut world, s1, d1);
    adopted_and_fenced(&mut world, s1);
    block_domain(&mut world, s1);
    // This comes last because it leaves every kind of unfinished work and a lost worker.
    unfinished(&mut world, s1, d1);
    world
}

/// Adopts a volume group, and fences it by reservations. It leaves a registered key, a revoked one and a failed one.
fn adopted_and_fenced(world: &mut World, session: SessionRef) {
    let thin = world.state.domain_named(&name("thin")).expect("a block domain").id;
    let mut layout = sdm_state::shared_storage::block::layout(&world.state, thin).expect("a layout").clone();
    layout.luns[0].path = lun("adopted", layout.extents);
    let domain = DomainId::derive("oVirt volume group", &[]);
    let attach = world.begin(attach_luns(domain, "adopted", layout, DomainContents::default()));
    world.step_of(attach);
    world.end_attempt(attach, Some(Report::Images(Box::new(ovirt_disk(1, ExtentRange::one(2))))));
    world.reach(session, domain, 0);
    let [revoked, failing] = ["revoked", "failing"].map(|worker| world.open_worker(worker, "p1"));
    world.reach(revoked, domain, 0);
    for is_on in [false, true] {
        world.begin(Spec::Domain(DomainChange::SetFencing { domain, is_on }));
    }
    world.work("revoked", revoked);
    world.work("w1", session);
    world.work("revoked", revoked);
    world.work("w1", session);
    world.reach(failing, domain, 0);
    world.report(failing, world.assignments("failing")[0].token, Report::Stopped);
    for worker in ["revoked", "failing"] {
        world.lose(worker);
    }
    world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker: world::worker_id("revoked"), session: revoked.id }));
    world.work("w1", session);
    assert_eq!(world.worker("revoked").keys[&domain].state.as_str(), "revoked");
}

/// Covers creation and growth. It leaves a retired map, and a leased grant with a shortage whose release has failed.
fn block_domain(world: &mut World, session: SessionRef) {
    let domain = world.add_block_domain("w1", "san", 4, 8);
    done_by_w1(world, session, Spec::Domain(DomainChange::Extend { domain, devices: vec![lun("second", 4)] }));
    done_by_w1(world, session, Spec::Domain(DomainChange::Repair { domain }));
    world.reach_with_faults(session, domain, 0, &[sdm_proto::block::LunFaultKind::LabelLost]);
    let [disk, read] = ["on-lun", "read-on-lun"].map(|disk| world.add_disk("w1", session, disk, domain));
    world.with_sanlock(domain, &["w1"]);
    let reader = world.open_worker("reader", "p1");
    world.reach(reader, domain, 0);
    world.unreach(session, domain);
    let export = world.begin(Spec::ExportDisk { disk: read });
    world.apply(Command::Abort { txn: export, reason: words() });
    world.lose("reader");
    world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker: world::worker_id("reader"), session: reader.id }));
    world.reach(session, domain, 0);
    world.begin(Spec::DeleteDisk { disk: read });
    world.apply(Command::Collect { garbage: world.state.garbage_in(domain).map(|row| row.id).collect() });
    world.work("w1", session);
    let resize = world.begin(Spec::ResizeDisk { disk, size: 2 << 20 });
    let step = world.assignments("w1").into_iter().find(|at| at.txn == resize).expect("a step");
    for bytes in [2 << 20, 1 << 30] {
        world.report(session, step.token, wanted(maps(&step.order)[0].volumes[0].allocation.id, bytes));
    }
    world.step_of(resize);
    let release = world.assignments("w1").pop().expect("a release");
    world.report(session, release.token, Report::Stopped);
}

fn certificates(world: &mut World) {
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
    ] {
        let change = certificate_change(&line.split(' ').collect::<Vec<_>>()).expect("a command");
        assert_eq!(world.apply(Command::Certificates(change)), sdm_state::Reply::Done, "{line}");
    }
}

/// Covers a failed join, a leased attempt whose host is fenced, a held lease, and disabling.
fn sanlock(world: &mut World, session: SessionRef, domain: DomainId) {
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
fn throttles(world: &mut World, session: SessionRef, domain: DomainId) {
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
    // Not w1, which still has to attach and detach domains.
    let session = world.open_worker("old", "p1");
    world.apply(Command::ReportOldWorker { session });
    world.lose("old");
}

/// Covers a session's disk lock, a transaction under its token, released and broken locks, and a manual retry.
fn locks_and_orders(world: &mut World, worker: SessionRef, domain: DomainId) {
    world.pass(2_000);
    world.work("w1", worker);
    let disk = world.add_disk("w1", worker, "held", domain);
    let open = OpenSession { owner: SessionOwner::Client("op".into()), ttl_ms: 5_000, nonce: "n3".into() };
    let Reply::Session { session, .. } = world.apply(Command::OpenSession(open)) else { panic!() };
    let take = |world: &mut World, sequence, resource| {
        let resources = vec![(resource, Mode::Exclusive)];
        let ask = AcquireLocks { session, sequence, resources, wait_ms: 0, why: "by hand".into() };
        match world.apply(Command::AcquireLocks(ask)) {
            Reply::Lock { id, token: Some(token) } => (id, token),
            other => panic!("{other}"),
        }
    };
    let (lock, token) = take(world, 1, Resource::Disk(disk));
    let spec = Spec::ExportDisk { disk };
    let (request_hash, under) = (*world::blake3_of(&spec), Some(Under { session, token }));
    world.apply(Command::Begin(Begin {
        id: request(251),
        request_hash,
        not_after_ms: world.now_ms + 600_000,
        looked_up_ms: world.now_ms,
        unix_ms: 0,
        initiator: "test".into(),
        reason: String::new(),
        lock_wait_ms: 0,
        spec,
        under,
        limit: None,
        labels: Default::default(),
    }));
    let attempt = world.assignments("w1")[0].token;
    world.report(worker, attempt, Report::Stopped);
    world.apply(Command::RetryTxn { txn: request(251), by: "op".into() });
    world.work("w1", worker);
    world.apply(Command::ReleaseLockOf { session, lock });
    let (lock, _) = take(world, 2, Resource::User("vm".into()));
    world.apply(Command::BreakLock(BreakLock { lock, reason: "stuck".into(), by: "op".into() }));
    let (lock, _) = take(world, 3, Resource::Disk(disk));
    world.apply(Command::BreakLock(BreakLock { lock, reason: "down".into(), by: "op".into() }));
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

/// Runs every chain operation once.
fn chains(world: &mut World, worker: SessionRef, domain: DomainId) {
    let disk_of = |world: &World, disk: &str| world.state.disk_named(&name(disk)).expect("the disk").clone();
    let create = Spec::CreateDisk {
        name: name("full"),
        domain,
        size: 1 << 20,
        format: Format::Raw,
        preallocated: true,
        description: words(),
    };
    done_by_w1(world, worker, create);
    let disk = disk_of(world, "full").id;
    done_by_w1(world, worker, Spec::RenameDisk { disk, name: name("vm") });
    done_by_w1(world, worker, Spec::DescribeDisk { disk, description: "other words".into() });
    done_by_w1(world, worker, Spec::ConvertDisk { disk, format: Format::Raw, preallocated: false });
    for snapshot in ["s1", "s2", "s3"] {
        done_by_w1(world, worker, Spec::CreateSnapshot { disk, name: name(snapshot), description: words() });
    }
    let [_, second, third, ..] = disk_of(world, "vm").volumes[..] else { panic!("a chain") };
    done_by_w1(world, worker, Spec::DeleteSnapshot { disk, volume: second, in_place: false });
    done_by_w1(world, worker, Spec::RevertSnapshot { disk, volume: third, discard_newer: true });
    done_by_w1(world, worker, Spec::ResizeDisk { disk, size: 4 << 20 });
    done_by_w1(world, worker, Spec::SetVolumeLegality { disk, volume: third, legal: false });
    done_by_w1(world, worker, Spec::SetVolumeLegality { disk, volume: third, legal: true });
    done_by_w1(world, worker, Spec::RepairProjection { disk });
    done_by_w1(world, worker, Spec::AcceptVolume { disk, volume: third });
    done_by_w1(
        world,
        worker,
        Spec::ExportChain { disk, snapshot: Some(third), collapse: true, format: None, form: None },
    );
    done_by_w1(
        world,
        worker,
        Spec::ExportChain { disk, snapshot: None, collapse: true, format: Some(Format::Qcow2), form: None },
    );
    world.apply(Command::RecordDigests {
        disk,
        volumes: vec![VerifiedVolume { volume: third, blake3: [9; 32], digest: [8; 32] }],
    });
    let copy = |copy, template| Spec::CopyDisk {
        disk,
        snapshot: Some(third),
        name: name(copy),
        description: words(),
        to: domain,
        format: Some(Format::Raw),
        preallocated: true,
        collapse: true,
        template,
    };
    done_by_w1(world, worker, copy("gold", true));
    done_by_w1(world, worker, copy("silver", false));
    let gold = disk_of(world, "gold").id;
    let clone = |disk, snapshot, clone| Spec::CloneLinked { disk, snapshot, name: name(clone), description: words() };
    done_by_w1(world, worker, clone(gold, None, "child"));
    done_by_w1(world, worker, clone(disk, Some(third), "cousin"));
    done_by_w1(world, worker, clone(disk, None, "twin"));
    let twin = disk_of(world, "twin");
    // A shared snapshot sits above the disk's root volume.
    let back = Spec::RevertSnapshot { disk: twin.id, volume: twin.volumes[0], discard_newer: false };
    done_by_w1(world, worker, back);
    for flat in ["cousin", "vm"] {
        let disk = disk_of(world, flat).id;
        done_by_w1(world, worker, Spec::FlattenDisk { disk });
    }
    done_by_w1(world, worker, Spec::CreateSnapshot { disk, name: name("pulled"), description: words() });
    let [.., volume, _] = disk_of(world, "vm").volumes[..] else { panic!("a chain") };
    done_by_w1(world, worker, Spec::DeleteSnapshot { disk, volume, in_place: true });
}

/// A domain renamed, detached and attached again, attachments of every kind, workers drained, confirmed down and removed.
fn care(world: &mut World, worker: SessionRef, domain: DomainId) {
    world.pass(2_000);
    world.work("w1", worker);
    let moving = world.add_domain("w1", worker, "moving");
    world.add_disk("w1", worker, "carried", moving);
    world.begin(Spec::Domain(DomainChange::Rename { domain: moving, name: name("carrier") }));
    world.work("w1", worker);
    world.begin(Spec::Domain(DomainChange::Maintenance { domain: moving }));
    world.begin(Spec::Domain(DomainChange::Delete { domain: moving }));
    world.begin(Spec::Domain(DomainChange::Detach { domain: moving }));
    let order = world.assignments("w1").into_iter().map(|assignment| assignment.order);
    let catalog = order
        .filter_map(|order| {
            if let Order::DetachDomain(DetachDomain { catalog, .. }) = order {
                Some(catalog_in(&catalog))
            } else {
                None
            }
        })
        .next();
    world.work("w1", worker);
    let attach = AttachDomain {
        block: None,
        adoption: None,
        domain: moving,
        name: name("carrier"),
        path: "/srv/moving".into(),
        local: true,
        contents: catalog.map(|catalog| catalog.contents).unwrap_or_default(),
        renamed: true,
        catalog: String::new(),
        more: None,
    };
    world.begin(Spec::Domain(DomainChange::Attach(Box::new(attach))));
    world.work("w1", worker);
    world.begin(Spec::Domain(DomainChange::Maintenance { domain: moving }));
    world.begin(Spec::Domain(DomainChange::Activate { domain: moving }));
    let burnt = world.add_domain("w1", worker, "burnt");
    world.add_disk("w1", worker, "ashes", burnt);
    world.begin(Spec::Domain(DomainChange::Maintenance { domain: burnt }));
    world.begin(Spec::Domain(DomainChange::Forget { domain: burnt }));

    let disk = world.add_disk("w1", worker, "attached", domain);
    let other = world.add_disk("w1", worker, "read", domain);
    let written = world.add_disk("w1", worker, "written", domain);
    let open = OpenSession { owner: SessionOwner::Client("vm".into()), ttl_ms: 5_000, nonce: "n-vm".into() };
    let Reply::Session { session, .. } = world.apply(Command::OpenSession(open)) else { panic!() };
    let attach = |disk, access, session| {
        let worker = world::worker_id("w1");
        Spec::Attachment(AttachmentChange::Attach { disk, worker, access, session })
    };
    world.begin(attach(disk, Access::Write, Some(session)));
    world.begin(attach(other, Access::Read, None));
    world.begin(attach(written, Access::Write, None));
    let leaf = leaf_to_measure(&world.state, written).expect("it is attached");
    let grown = Measurement { leaf, virtual_size: 2 << 20, file_size: 2 << 20, allocated_bytes: 4096 };
    world.apply(Command::RecordMeasurements { measurements: vec![grown] });
    world.begin(Spec::Attachment(AttachmentChange::Detach { disk: written, worker: None, stopped: false }));
    world.apply(Command::ExpireSessions { sessions: vec![session] });
    let detach = |stopped| Spec::Attachment(AttachmentChange::Detach { disk, worker: None, stopped });
    world.begin(detach(false));
    let spare = world.open_worker("w3", "p1");
    let (worker, session) = (world::worker_id("w3"), spare.id);
    world.begin(Spec::Worker(WorkerChange::Drain { worker }));
    world.begin(Spec::Worker(WorkerChange::Undrain { worker }));
    world.apply(Command::ExpireSessions { sessions: vec![spare] });
    world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker, session }));
    world.begin(Spec::Worker(WorkerChange::Remove { worker }));
}

/// Covers every garbage command. Leaves a held disk in the trash, a disk whose deletion is assigned, a previewed plan
/// and an executed plan.
fn garbage_orders(world: &mut World, worker: SessionRef, domain: DomainId) {
    world.pass(2_000);
    world.work("w1", worker);
    let order = |world: &mut World, order| {
        let id = world.begin(Spec::Garbage(order));
        assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    };
    order(world, GarbageOrder::SetRetention { domain, retention_ms: Some(3_600_000) });
    let to_trash = |world: &mut World, disk: &str| {
        let disk = world.add_disk("w1", worker, disk, domain);
        world.begin(Spec::DeleteDisk { disk });
        let is_it = |row: &&Garbage| row.trash.as_ref().is_some_and(|trash| trash.disk.id == disk);
        world.state.garbage.values().find(is_it).expect("its trash").id
    };
    let [back, held, purged, planned] = ["back", "held-trash", "purged", "planned"].map(|disk| to_trash(world, disk));
    order(world, GarbageOrder::RestoreDisk { garbage: back, name: Some(name("again")) });
    for reason in ["looked at", "looked at again"] {
        order(world, GarbageOrder::Hold { garbage: held, reason: reason.into() });
    }
    order(world, GarbageOrder::Hold { garbage: planned, reason: "a mistake".into() });
    order(world, GarbageOrder::Unhold { garbage: planned });
    order(world, GarbageOrder::PurgeTrash { garbage: vec![purged] });
    world.work("w1", worker);
    let (epoch, kind) = (world.state.meta.epoch, Some(Kind::Deleted));
    order(world, GarbageOrder::PlanCollection { domain: Some(domain), kind, trash: true });
    order(world, GarbageOrder::ApplyPlan { plan: world.index, skip_changed: true });
    assert!(world.state.garbage.get(&planned).is_some_and(Garbage::is_deletion_assigned), "the plan names it");
    let counts = AuditCounts { revision: world.index, orphans: 1, lost: 2, unknown: 3 };
    for outcome in [AuditOutcome::Completed(counts), AuditOutcome::Failed("no answer".into())] {
        assert_eq!(world.apply(Command::RecordAudit { domain, outcome }), Reply::Done);
    }
    let mount = Mount { file_system: "nfs".into(), options: vec!["vers=3".into()], ..Mount::default() };
    let probe = Box::new(StorageProbe { mount, hole_map: Some(false), ..StorageProbe::default() });
    assert_eq!(world.apply(Command::RecordProbe { domain, worker: world::worker_id("w1"), probe }), Reply::Done);
    let orphan =
        Orphan { token: Token { epoch, index: 2, ordinal: 7 }, txn: None, bytes: 9, evidence: words(), records: None };
    order(world, GarbageOrder::AdoptOrphans { domain, orphans: vec![orphan] });
    assert!(world.state.garbage.values().any(|row| row.kind == Kind::Orphan), "it has no owner");
    order(world, GarbageOrder::PlanCollection { domain: None, kind: None, trash: false });
}

/// Adopts an ISO disk whose alias is not a valid name, and skips an entry.
fn adoption(world: &mut World, worker: SessionRef) {
    let domain = DomainId::derive("oVirt domain", &[]);
    let id = world.begin(Spec::Domain(DomainChange::Attach(Box::new(AttachDomain {
        block: None,
        adoption: Some(Default::default()),
        domain,
        name: name("from-ovirt"),
        path: "/srv/from-ovirt".into(),
        local: true,
        contents: DomainContents::default(),
        renamed: false,
        catalog: String::new(),
        more: Some(MoreSections { sections: 0, detached_at: 0, prefix: String::new() }),
    }))));
    let (image, bytes) = (Uuid::from_u128(1), 6144);
    let volume = OvirtVolume {
        id: Uuid::from_u128(2),
        owner: image,
        qcow2: false,
        virtual_size: bytes,
        file_size: bytes,
        allocated_bytes: bytes,
        preallocated: true,
        illegal: false,
        created_unix_s: 1_600_000_000,
    };
    let disk = OvirtImage {
        name: image.to_string(),
        chain: vec![volume],
        disk_type: DiskType::Iso,
        alias: "an installer".into(),
        ..OvirtImage::default()
    };
    let skipped = OvirtImage { name: "notes".into(), problem: Some("a regular file".into()), ..OvirtImage::default() };
    let page = ImagePage { images: vec![disk, skipped], next_after: None, maps: Vec::new() };
    for report in [Report::Done { volumes: Vec::new(), bytes: 0 }, Report::Images(Box::new(page))] {
        let token = world.assignments("w1").into_iter().find(|at| at.txn == id).expect("a step").token;
        world.report(worker, token, report);
    }
    assert!(world.state.disk_named(&name("an-installer")).is_some());
}

/// Aborts an attach after its first section was read, so the domain must be released.
fn arriving(world: &mut World, worker: SessionRef) {
    let domain = DomainId::derive("large domain", &[]);
    let id = world.begin(Spec::Domain(DomainChange::Attach(Box::new(AttachDomain {
        block: None,
        adoption: None,
        domain,
        name: name("large"),
        path: "/srv/large".into(),
        local: true,
        contents: DomainContents::default(),
        renamed: true,
        catalog: String::new(),
        more: Some(MoreSections { sections: 2, detached_at: 7, prefix: "old-".into() }),
    }))));
    let token_of = |world: &World| world.assignments("w1").into_iter().find(|at| at.txn == id).expect("a step").token;
    let token = token_of(world);
    world.report(worker, token, Report::Done { volumes: Vec::new(), bytes: 0 });
    let token = token_of(world);
    let contents = Box::default();
    world.report(worker, token, Report::Catalog(CatalogSection { detached_at: 7, section: 1, contents }));
    world.apply(Command::Abort { txn: id, reason: "another time".into() });
    assert!(world.state.txns.get(&id).is_some_and(sdm_state::tables::txn::Txn::gives_back));
}

/// Covers work that several workers could do. The choice depends on their load, failures and order, so a build that
/// chooses differently diverges here.
fn rivals(world: &mut World, domain: DomainId) {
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
    adoption(world, worker);
    arriving(world, worker);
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

/// Returns the serde names of an enum's variants, which may appear in an entry.
fn variants<'de, T: serde::Deserialize<'de>>() -> &'static [&'static str] {
    #[derive(Default)]
    struct Listing<'a>(Option<&'a mut &'static [&'static str]>);
    impl<'de> serde::Deserializer<'de> for Listing<'_> {
        type Error = serde::de::value::Error;
        fn deserialize_enum<V: serde::de::Visitor<'de>>(
            self,
            _name: &'static str,
            variants: &'static [&'static str],
            _visitor: V,
        ) -> Result<V::Value, Self::Error> {
            *self.0.expect("a place for them") = variants;
            Err(serde::de::Error::custom("listed"))
        }
        fn deserialize_any<V: serde::de::Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Self::Error> {
            Err(serde::de::Error::custom("no enum"))
        }
        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
            newtype_struct seq tuple tuple_struct map struct identifier ignored_any
        }
    }
    let mut found: &'static [&'static str] = &[];
    assert!(T::deserialize(Listing(Some(&mut found))).is_err());
    found
}

/// The name of a value's variant.
fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(|c| c.is_alphanumeric()).collect()
}

/// The state's tables by name, each as text.
fn tables(state: &State) -> BTreeMap<String, String> {
    let names = format!("{:#?}", State::default());
    let tables = names.lines().filter_map(|line| line.strip_prefix("    ")?.strip_suffix(": {},"));
    let tables: Vec<String> = tables.filter(|name| !name.starts_with(' ')).map(str::to_owned).collect();
    assert!(tables.len() >= 12, "{tables:?}");
    let text = format!("{state:#?}");
    let mut found = BTreeMap::new();
    let mut current = String::new();
    for line in text.lines() {
        if let Some((name, _)) =
            line.strip_prefix("    ").filter(|l| !l.starts_with(' ')).and_then(|l| l.split_once(':'))
        {
            name.clone_into(&mut current);
        }
        if tables.contains(&current) {
            let table: &mut String = found.entry(current.clone()).or_default();
            table.push_str(line);
        }
    }
    found
}

/// Writes the recording of the highest level, when asked to, once in the life of this process.
fn bless() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    if std::env::var_os("SDM_BLESS").is_none() {
        return;
    }
    ONCE.call_once(|| {
        assert!(
            SETTLED.iter().all(|(level, ..)| *level < FEATURE_LEVEL_MAX),
            "a settled recording is not written again"
        );
        let world = scenario();
        let log: Vec<String> = world.entries.iter().map(|entry| hex(&encode_entry(entry))).collect();
        let rows: Vec<String> = world.state.to_rows().map(|row| hex(&row)).collect();
        std::fs::create_dir_all(file(FEATURE_LEVEL_MAX, "")).unwrap();
        std::fs::write(file(FEATURE_LEVEL_MAX, "log.hex"), log.join("\n") + "\n").unwrap();
        std::fs::write(file(FEATURE_LEVEL_MAX, "rows.hex"), rows.join("\n") + "\n").unwrap();
        std::fs::write(file(FEATURE_LEVEL_MAX, "log.hash"), hex(&world.state.hash()) + "\n").unwrap();
    });
}

fn replay(level: u32) -> State {
    let mut state = State::default();
    for (at, line) in read(level, "log.hex").lines().enumerate() {
        let recorded = unhex(line);
        let entry = decode_entry(&recorded).expect("a recorded entry decodes");
        let written = encode_entry(&entry);
        // Skip the first three bytes: they say which builds can read the entry, and a later build may change them.
        assert_eq!(hex(&written[3..]), hex(&recorded[3..]), "entry {} is written differently now", at + 1);
        state.apply(at as u64 + 1, &entry);
    }
    state
}

/// The entries of the highest level's log, which has every command, operation and report.
pub fn recorded_entries() -> Vec<sdm_state::Entry> {
    bless();
    let log = read(FEATURE_LEVEL_MAX, "log.hex");
    log.lines().map(|line| decode_entry(&unhex(line)).expect("a recorded entry decodes")).collect()
}

fn recorded(level: u32) -> State {
    State::from_rows(read(level, "rows.hex").lines().map(unhex)).expect("recorded rows decode")
}

fn apply_next(state: &mut State, command: Command) {
    let entry = sdm_state::Entry { stamp_ms: state.meta.clock_ms, unix_ms: 0, entropy: [0; 16], command };
    state.apply(state.applied_index() + 1, &entry);
}

fn raise_level(state: &mut State) {
    let level = FEATURE_LEVEL_MAX;
    for id in state.members.values().map(|member| member.id).collect::<Vec<_>>() {
        apply_next(state, Command::ReportMember { id, version: "new".into(), feature_level_max: level });
    }
    apply_next(state, Command::RaiseFeatureLevel { level });
    assert_eq!(state.meta.feature_level, level);
}

/// One member has the recorded rows and their wording, and the other has replayed the log with this build. The level is
/// raised first, because at level 7 the hash points and the collection plans contain hashes of text.
#[test]
fn every_recorded_log_replays_to_its_recorded_rows_apart_from_text() {
    bless();
    for level in FEATURE_LEVEL_MIN..=FEATURE_LEVEL_MAX {
        let mut states = [replay(level), recorded(level)];
        for state in &mut states {
            assert_eq!(state.meta.feature_level, level);
            raise_level(state);
            assert!(state.txns.values().any(|txn| txn.earlier_placement.is_some()), "level {level}");
            assert!(state.txns.values().any(|txn| txn.adopted_orphans.is_some()), "level {level}");
        }
        let [replayed, recorded] = states.each_ref().map(|state| without_text(|| state.to_rows().collect::<Vec<_>>()));
        assert_eq!(replayed.len(), recorded.len(), "level {level}");
        for (now, then) in replayed.iter().zip(&recorded) {
            assert!(now == then, "level {level}:\n{}\n{}", now.escape_ascii(), then.escape_ascii());
        }
        assert_eq!(states[0].hash(), states[1].hash(), "level {level}");
        assert!(level > 7 || !states[0].to_rows().eq(states[1].to_rows()), "the release's wording differs");
    }
}

#[test]
fn every_recorded_snapshot_reads_back_to_the_hash_of_its_log() {
    bless();
    for level in FEATURE_LEVEL_MIN..=FEATURE_LEVEL_MAX {
        let rows = read(level, "rows.hex");
        let state = State::from_rows(rows.lines().map(unhex)).expect("recorded rows decode");
        assert_eq!(hex(&state.stored_hash()), read(level, "log.hash").trim(), "level {level}");
        let written: Vec<String> = state.to_rows().map(|row| hex(&row)).collect();
        assert_eq!(written, rows.lines().collect::<Vec<_>>(), "rows of level {level} are written differently now");
    }
}

#[test]
fn frozen_recordings_match_their_release() {
    for level in FEATURE_LEVEL_MIN..FEATURE_LEVEL_MAX {
        assert!(SETTLED.iter().any(|(settled, ..)| *settled == level), "level {level} is not frozen");
    }
    for (level, log, hash) in SETTLED {
        let text = read(level, "log.hex");
        assert_eq!(blake3::hash(text.as_bytes()).to_hex().as_str(), log, "the log of level {level} was changed");
        assert_eq!(read(level, "log.hash").trim(), hash, "the hash of level {level} was changed");
    }
}

#[test]
fn every_kind_of_event_is_listed() {
    let listed: Vec<String> = sdm_state::tables::events::Kind::ALL.iter().map(variant).collect();
    assert_eq!(listed, variants::<sdm_state::tables::events::Kind>());
}

#[test]
fn recording_covers_every_command_spec_and_report() {
    let entries = scenario().entries;
    let (mut covered, mut kinds) = (BTreeSet::new(), BTreeSet::new());
    for entry in &entries {
        covered.insert(variant(&entry.command));
        match &entry.command {
            Command::Begin(begin) => {
                kinds.insert(begin.spec.kind());
                covered.insert(variant(&begin.spec))
            }
            Command::ReportAttempt { report, .. } => covered.insert(variant(report)),
            _ => false,
        };
    }
    for name in [variants::<Command>(), variants::<Spec>(), variants::<Report>()].concat() {
        assert!(covered.contains(name), "{name} is in no entry of the scenario: add one at its end");
    }
    assert_eq!(kinds, Spec::KINDS.into(), "kinds that users may ask for");
}

#[test]
fn state_round_trips_through_rows_and_each_row_affects_hash() {
    let entries = scenario().entries;
    let mut state = State::default();
    let mut seen = BTreeSet::new();
    // Check each row only once: its effect on the hash does not depend on other rows.
    let mut counted = BTreeSet::new();
    for (at, entry) in entries.iter().enumerate() {
        state.apply(at as u64 + 1, entry);
        let whole = tables(&state);
        let rows: Vec<Vec<u8>> = state.to_rows().collect();
        let back = State::from_rows(rows.iter().cloned()).expect("rows decode");
        assert_eq!(tables(&back), whole, "after {entry}");
        seen.extend(whole.into_iter().filter(|(_, text)| !text.ends_with("{},")).map(|(name, _)| name));
        for missing in (1..rows.len()).filter(|at| counted.insert(rows[*at].clone())) {
            let without = rows.iter().enumerate().filter(|(at, _)| *at != missing).map(|(_, row)| row.clone());
            let less = State::from_rows(without).expect("rows decode");
            let is_event = less.events.len() < state.events.len();
            assert_eq!(less.hash() == state.hash(), is_event, "row {missing} after {entry}");
        }
    }
    let all: BTreeSet<String> = tables(&State::default()).into_keys().collect();
    assert_eq!(seen, all, "a table stays empty in the scenario: add what fills it");
}

#[test]
fn each_kind_of_progress_keeps_its_stored_field() {
    use sdm_state::tables::txn::Preparation;
    use sdm_state::tables::txn::Progress;
    use sdm_state::tables::txn::Txn;
    bless();
    let state = recorded(FEATURE_LEVEL_MAX);
    let live = state.txns.values().find(|txn| txn.live().is_some()).expect("a live transaction");
    let kinds = [
        ("stage", Progress::Stage(1)),
        ("measures", Progress::Measuring),
        ("handover", Progress::Handover(Default::default())),
        ("preparation", Progress::Preparing(Preparation::VerifyHash)),
        ("live", live.progress.clone()),
    ];
    for (field, progress) in kinds.clone() {
        let txn = Txn { progress, ..live.clone() };
        let bytes = rmp_serde::to_vec_named(&txn).unwrap();
        assert_eq!(rmp_serde::from_slice::<Txn>(&bytes).unwrap(), txn);
        let mut stored = serde_json::to_value(&txn).unwrap();
        assert!(kinds.iter().all(|(name, _)| stored.get(name).is_some() == (*name == field)), "{stored}");
        stored["stage"] = 1.into();
        assert_eq!(serde_json::from_value::<Txn>(stored).is_ok(), field == "stage", "{field} in a later stage");
    }
}
