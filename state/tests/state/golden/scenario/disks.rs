//! The part of the golden scenario that covers locks, chains and garbage.

use super::done_by_w1;
use super::words;
use crate::world;
use crate::world::World;
use crate::world::name;
use crate::world::request;
use sdm_proto::ids::DomainId;
use sdm_proto::storage::Mount;
use sdm_proto::storage::StorageProbe;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::AcquireLocks;
use sdm_state::command::Begin;
use sdm_state::command::BreakLock;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::command::Under;
use sdm_state::command::VerifiedVolume;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::gc::audits::AuditCounts;
use sdm_state::tables::gc::audits::AuditOutcome;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::gc::garbage::Kind;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::gc_spec::Orphan;
use sdm_state::tables::work::Report;

/// Covers a session's disk lock, a transaction under its token, released and broken locks, and a manual retry.
pub fn locks_and_orders(world: &mut World, worker: SessionRef, domain: DomainId) {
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
        discards_saves: false,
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

/// Runs every chain operation once.
pub fn chains(world: &mut World, worker: SessionRef, domain: DomainId) {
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

/// Covers the clone of an unwritten disk, and the merge of a snapshot that was deleted beneath it. That merge gives way to
/// another request.
pub fn golden_image(world: &mut World, worker: SessionRef, domain: DomainId) {
    let disk = world.add_disk("w1", worker, "image", domain);
    for snapshot in ["old", "new"] {
        done_by_w1(world, worker, Spec::CreateSnapshot { disk, name: name(snapshot), description: words() });
    }
    done_by_w1(world, worker, Spec::CloneLinked { disk, snapshot: None, name: name("instance"), description: words() });
    let volume = world.state.chain(disk).next().expect("a base").id;
    done_by_w1(world, worker, Spec::DeleteSnapshot { disk, volume, in_place: false });
    let instance = world.state.disk_named(&name("instance")).expect("the clone").id;
    done_by_w1(world, worker, Spec::FlattenDisk { disk: instance });
    assert!(matches!(world.apply(Command::BeginMerge { volume, unix_ms: 7, refusal: None }), Reply::Txn(_)));
    done_by_w1(world, worker, Spec::DescribeDisk { disk, description: words() });
}

/// Covers every garbage command. Leaves a held disk in the trash, a disk whose deletion is assigned, a previewed plan
/// and an executed plan.
pub fn garbage_orders(world: &mut World, worker: SessionRef, domain: DomainId) {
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
    let counts = AuditCounts { revision: world.index, orphans: 1, lost: 2, unknown: 3, unix_ms: 0 };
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
