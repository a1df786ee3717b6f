//! Tests for the domain lifecycle: maintenance, activation, rename, detach, attach and delete, with every refusal.

use crate::world;
use crate::world::catalog_in;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PoolId;
use sdm_proto::limits::COMMAND_BYTES_MAX;
use sdm_proto::order::DetachDomain;
use sdm_proto::order::Order;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::Found;
use sdm_state::encoding::envelope::encode_entry;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::domain_catalog::DomainCatalog;
use sdm_state::tables::gc::garbage::Kind;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::domain_spec::DomainContents;
use sdm_state::tables::work::Report;
use world::World;
use world::member;
use world::name;
use world::worker_id;

fn change(world: &mut World, change: DomainChange) -> sdm_proto::ids::TxnId {
    world.begin(Spec::Domain(change))
}

fn committed(world: &mut World, domain_change: DomainChange) {
    let id = change(world, domain_change);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
}

fn maintain(world: &mut World, domain: DomainId) {
    committed(world, DomainChange::Maintenance { domain });
}

fn refused(world: &mut World, domain_change: DomainChange) -> Refusal {
    let id = change(world, domain_change);
    world.refusal_of(id).clone()
}

fn create(disk: &str, domain: DomainId) -> Spec {
    let (name, format) = (name(disk), Format::Raw);
    Spec::CreateDisk { name, domain, size: 1 << 20, format, preallocated: false, description: String::new() }
}

#[test]
fn maintenance_refuses_new_work_and_lets_running_work_finish() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let running = world.begin(create("a", domain));
    maintain(&mut world, domain);
    let late = world.begin(create("b", domain));
    let refusal = world.refusal_of(late).clone();
    assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Precondition, "DOMAIN_IN_MAINTENANCE"));
    assert!(refusal.message.as_str().contains("by test"), "who: {}", refusal.message);
    assert_eq!(refusal.hint.to_string(), "sdm domain activate d1");
    world.work("w1", session);
    assert!(matches!(world.phase(running), Phase::Committed(_)), "{:?}", world.phase(running));
    committed(&mut world, DomainChange::Activate { domain });
    let again = world.begin(create("b", domain));
    assert_eq!(world.phase(again), &Phase::Running);
}

#[test]
fn waiter_is_refused_at_grant_after_maintenance_begins() {
    let mut world = World::founded();
    let (session, from) = world.with_domain("w1", "d1");
    let to = world.add_domain("w1", session, "d2");
    let disk = world.add_disk("w1", session, "a", from);
    let mover = world.begin(Spec::MoveDisk { disk, to });
    let waiting = world.begin(Spec::DeleteDisk { disk });
    assert!(matches!(world.phase(waiting), Phase::Waiting { .. }));
    maintain(&mut world, to);
    maintain(&mut world, from);
    world.work("w1", session);
    assert!(matches!(world.phase(mover), Phase::Committed(_)), "it ran already: {:?}", world.phase(mover));
    let refusal = world.refusal_of(waiting);
    assert_eq!(refusal.reason, "CHANGED_WHILE_WAITING");
    assert!(
        refusal.message.as_str().contains("needs different locks")
            || refusal.message.as_str().contains("maintenance")
            || refusal.message.as_str().contains("different locks"),
        "{}",
        refusal.message
    );
}

#[test]
fn reads_continue_in_maintenance() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "a", domain);
    maintain(&mut world, domain);
    let export = world.begin(Spec::ExportDisk { disk });
    assert_eq!(world.phase(export), &Phase::Running);
}

#[test]
fn maintenance_and_activation_are_idempotent() {
    let mut world = World::founded();
    let (_, domain) = world.with_domain("w1", "d1");
    committed(&mut world, DomainChange::Activate { domain });
    maintain(&mut world, domain);
    let first = world.state.domains.get(&domain).cloned();
    world.pass(5_000);
    maintain(&mut world, domain);
    assert_eq!(world.state.domains.get(&domain).cloned(), first, "since when and who stay those of the first");
}

#[test]
fn unreachable_domain_is_not_activated() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    maintain(&mut world, domain);
    world.unreach(session, domain);
    assert_eq!(refused(&mut world, DomainChange::Activate { domain }).reason, "DOMAIN_UNREACHABLE");
    assert!(!world.state.domains.get(&domain).unwrap().state.is_active());
}

#[test]
fn rename_commits_at_once_and_is_projected_until_confirmed() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    committed(&mut world, DomainChange::Rename { domain, name: name("fast") });
    assert!(world.state.domain_named(&name("d1")).is_none());
    assert_eq!(world.state.domain_named(&name("fast")).map(|row| row.id), Some(domain));
    let first = world.assignments("w1").remove(0);
    assert!(matches!(&first.order, Order::RenameDomain(order) if order.description == "fast"), "{first:?}");
    let failed = Report::Failed { reason: "IO".into(), message: "input/output error".into(), hint: String::new() };
    world.report(session, first.token, failed);
    world.pass(120_000);
    let second = world.assignments("w1").remove(0);
    assert!(second.token > first.token, "it is tried until it is done");
    // Another rename meanwhile: only its own attempt confirms it.
    committed(&mut world, DomainChange::Rename { domain, name: name("slow") });
    let done = Report::Done { volumes: Vec::new(), bytes: 0 };
    assert!(matches!(world.report(session, second.token, done), Reply::Refused(_)));
    world.work("w1", session);
    assert!(world.state.domains.get(&domain).unwrap().describing.is_none());
    assert!(world.assignments("w1").is_empty());
}

#[test]
fn rename_projection_waits_for_worker() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    world.apply(Command::ExpireSessions { sessions: vec![session] });
    committed(&mut world, DomainChange::Rename { domain, name: name("fast") });
    world.pass(3_600_000);
    assert!(world.state.domains.get(&domain).unwrap().describing.is_some());
    let session = world.open_worker("w1", "p2");
    world.reach(session, domain, 1 << 30);
    world.work("w1", session);
    assert!(world.state.domains.get(&domain).unwrap().describing.is_none());
}

#[test]
fn domain_names_and_paths_are_unique() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    world.add_domain("w1", session, "d2");
    let taken = DomainChange::Rename { domain, name: name("d2") };
    assert_eq!(refused(&mut world, taken).reason, "DOMAIN_EXISTS");
    for path in ["/srv/d1".to_owned(), format!("/srv/d1/{domain}/images")] {
        let id = world.begin(Spec::CreateDomain { name: name("d3"), path, local: true, ownership: Default::default() });
        assert_eq!(world.refusal_of(id).reason, "DOMAIN_PATH_TAKEN");
    }
}

#[test]
fn deleting_referenced_domain_is_refused_with_hint_per_blocker() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let to = world.add_domain("w1", session, "d2");
    let disk = world.add_disk("w1", session, "a", domain);
    assert_eq!(refused(&mut world, DomainChange::Delete { domain }).reason, "DOMAIN_ACTIVE");
    let access = Access::Read;
    let attach = AttachmentChange::Attach { disk, worker: worker_id("w1"), access, session: None };
    world.begin(Spec::Attachment(attach));
    maintain(&mut world, domain);
    let before = world.state.domains.get(&domain).cloned();
    let refusal = refused(&mut world, DomainChange::Delete { domain });
    assert_eq!(refusal.reason, "DOMAIN_IN_USE");
    let of = |kind: &str| refusal.blockers.iter().find(|at| at.kind == kind).map(|at| at.description.clone());
    assert!(of("disk").unwrap().as_str().contains("sdm disk move a"), "{refusal}");
    assert!(of("attachment").unwrap().as_str().contains("sdm disk detach a --host w1"), "{refusal}");
    assert_eq!(world.state.domains.get(&domain).cloned(), before, "nothing was changed");

    committed(&mut world, DomainChange::Activate { domain });
    world.begin(Spec::Attachment(AttachmentChange::Detach { disk, worker: None, stopped: false }));
    let mover = world.begin(Spec::MoveDisk { disk, to });
    maintain(&mut world, domain);
    let refusal = refused(&mut world, DomainChange::Delete { domain });
    assert!(
        refusal
            .blockers
            .iter()
            .any(|at| at.kind == "lock" && at.description.as_str().contains(&format!("sdm txn abort {mover}"))),
        "{refusal}"
    );
    world.work("w1", session);
    let refusal = refused(&mut world, DomainChange::Delete { domain });
    let kinds: Vec<_> =
        refusal.blockers.iter().map(|at| (at.kind.as_str(), at.description.as_str().ends_with("sdm gc run"))).collect();
    assert_eq!(kinds, [("garbage", true)], "{refusal}");
    let garbage = world.state.garbage.values().map(|row| row.id).collect();
    world.apply(Command::Collect { garbage });
    world.work("w1", session);
    committed(&mut world, DomainChange::Delete { domain });
    assert!(world.state.domains.get(&domain).is_none());
    let [garbage] = &world.state.garbage.values().cloned().collect::<Vec<_>>()[..] else { panic!("its directory") };
    assert_eq!((garbage.kind, garbage.place.whole_domain), (Kind::Deleted, true));
    world.apply(Command::Collect { garbage: vec![garbage.id] });
    assert!(
        matches!(&world.assignments("w1")[0].order, Order::FormatDomain(order) if order.domain.domain == domain.uuid())
    );
    world.work("w1", session);
    world.work("w1", session);
    assert!(world.state.garbage.is_empty());
}

/// A move is running: its target cannot be deleted and its source cannot be detached.
#[test]
fn source_and_target_of_running_move_cannot_be_deleted_or_detached() {
    let mut world = World::founded();
    let (session, from) = world.with_domain("w1", "d1");
    let to = world.add_domain("w1", session, "d2");
    let disk = world.add_disk("w1", session, "a", from);
    let mover = world.begin(Spec::MoveDisk { disk, to });
    maintain(&mut world, from);
    maintain(&mut world, to);
    assert_eq!(refused(&mut world, DomainChange::Delete { domain: to }).reason, "DOMAIN_IN_USE");
    assert_eq!(refused(&mut world, DomainChange::Detach { domain: from }).reason, "DOMAIN_IN_USE");
    world.work("w1", session);
    assert!(matches!(world.phase(mover), Phase::Committed(_)));
    assert_eq!(world.state.domain_of(world.state.disks.get(&disk).unwrap()).unwrap().id, to);
}

fn detached(world: &mut World, session: sdm_state::command::SessionRef, domain: DomainId) -> DomainCatalog {
    maintain(world, domain);
    let id = change(world, DomainChange::Detach { domain });
    let assignment = world.assignments("w1").remove(0);
    let Order::DetachDomain(DetachDomain { catalog, .. }) = assignment.order else { panic!("{assignment:?}") };
    assert!(world.state.domains.contains(&domain), "the rows stay until the storage holds them");
    world.work("w1", session);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    assert!(!world.state.domains.contains(&domain));
    catalog_in(&catalog)
}

fn attach(catalog: &DomainCatalog, contents: DomainContents) -> DomainChange {
    let (name, path) = (catalog.name.clone(), format!("/srv/{}", catalog.name));
    DomainChange::Attach(Box::new(AttachDomain {
        block: None,
        adoption: None,
        domain: catalog.domain,
        name,
        path,
        local: true,
        contents,
        renamed: true,
        catalog: String::new(),
        more: None,
    }))
}

#[test]
fn detached_domain_reattaches_with_its_disks() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "a", domain);
    let before = world.state.disks.get(&disk).cloned().unwrap();
    let catalog = detached(&mut world, session, domain);
    assert!(world.state.disks.is_empty() && world.state.volumes.is_empty() && world.state.placements.is_empty());
    assert!(world.state.garbage.is_empty(), "nothing of it is garbage");
    let id = change(&mut world, attach(&catalog, catalog.contents.clone()));
    assert!(world.state.disks.is_empty(), "nothing is visible before its worker took it over");
    world.work("w1", session);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    assert_eq!(world.state.disks.get(&disk), Some(&before));
    assert_eq!(world.state.domain_of(&before).map(|row| row.id), Some(domain));
}

/// Sets up an attach that is assigned to a worker.
fn attaching() -> (World, sdm_state::command::SessionRef, DomainId, sdm_proto::ids::TxnId) {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let catalog = detached(&mut world, session, domain);
    let id = change(&mut world, attach(&catalog, catalog.contents.clone()));
    (world, session, domain, id)
}

#[test]
fn abandoned_attach_warns_that_mark_may_name_this_cluster() {
    let (mut world, session, domain, id) = attaching();
    let token = world.assignments("w1")[0].token;
    let broke_off = Report::Failed { reason: "IO_FAILED".into(), message: "eio".into(), hint: String::new() };
    world.report(session, token, broke_off);
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    assert_eq!(world.phase(id), &Phase::Running, "it may still be written");
    world.apply(Command::ExpireSessions { sessions: vec![session] });
    let down = WorkerChange::ConfirmDown { worker: worker_id("w1"), session: session.id };
    world.begin(Spec::Worker(down));
    let refusal = world.refusal_of(id);
    assert_eq!(refusal.reason, "ABORTED");
    assert!(refusal.message.as_str().contains("may still name this cluster"), "{refusal}");
    let again = format!("sdm domain attach /srv/d1/{domain} --local");
    assert!(refusal.hint.as_str().contains(&again), "{refusal}");
}

#[test]
fn mark_warning_is_given_for_attach_without_room_but_not_for_foreign_domain() {
    for (class, reason, says) in [
        (Class::Exhausted, "NO_SPACE", true),
        (Class::Conflict, "DOMAIN_TAKEN", false),
        (Class::NotFound, "PATH_MISSING", false),
    ] {
        let (mut world, session, _, id) = attaching();
        let token = world.assignments("w1")[0].token;
        let refused = Refusal::new(class, reason.parse().unwrap(), "it cannot be").hint("look there first");
        world.report(session, token, Report::Refused(refused));
        let refusal = world.refusal_of(id);
        assert_eq!(refusal.message.as_str().contains("may still name this cluster"), says, "{refusal}");
        assert!(refusal.hint.as_str().starts_with("look there first"), "{refusal}");
    }
}

#[test]
fn attaching_cluster_deletes_placements_under_creators_names() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    world.add_disk("w1", session, "a", domain);
    let catalog = detached(&mut world, session, domain);
    let mut other = World::empty();
    other.apply(Command::Found(Found {
        cluster_id: ClusterId::derive("another cluster", &[]),
        pool_id: PoolId::derive("another pool", &[]),
        epoch: 1,
        member: member("m9"),
        settings: Settings::default(),
    }));
    let session = other.open_worker("w1", "p1");
    let id = change(&mut other, attach(&catalog, catalog.contents.clone()));
    other.work("w1", session);
    assert!(matches!(other.phase(id), Phase::Committed(_)), "{:?}", other.phase(id));
    other.reach(session, domain, 1 << 30);
    let disk = other.state.disk_named(&name("a")).unwrap().id;
    other.begin(Spec::DeleteDisk { disk });
    let [garbage] = &other.state.garbage.values().cloned().collect::<Vec<_>>()[..] else { panic!("one garbage") };
    assert_eq!(garbage.cluster, Some(catalog.cluster));
}

#[test]
fn conflicting_or_inconsistent_catalog_is_not_attached() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let kept = world.add_domain("w1", session, "d2");
    world.add_disk("w1", session, "a", domain);
    let catalog = detached(&mut world, session, domain);
    world.add_disk("w1", session, "a", kept);
    let refusal = refused(&mut world, attach(&catalog, catalog.contents.clone()));
    assert_eq!(refusal.reason, "DISK_EXISTS");
    assert!(refusal.hint.as_str().contains("--rename-prefix"), "{refusal}");
    assert_eq!(refusal.blockers.len(), 1);
    let mut renamed = catalog.contents.clone();
    renamed.disks[0].name = name("old-a");
    let mut torn = renamed.clone();
    torn.volumes.clear();
    assert_eq!(refused(&mut world, attach(&catalog, torn)).reason, "BAD_DOMAIN_CATALOG");
    let mut elsewhere = renamed.clone();
    elsewhere.placements[0].domain = kept;
    assert_eq!(refused(&mut world, attach(&catalog, elsewhere)).reason, "BAD_DOMAIN_CATALOG");
    committed_by_work(&mut world, session, attach(&catalog, renamed));
    let again = attach(&catalog, DomainContents::default());
    assert_eq!(refused(&mut world, again).reason, "DOMAIN_EXISTS");
}

fn committed_by_work(world: &mut World, session: sdm_state::command::SessionRef, domain_change: DomainChange) {
    let id = change(world, domain_change);
    world.work("w1", session);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
}

#[test]
fn detach_waits_until_lost_worker_is_fenced() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let other = world.open_worker("w2", "p1");
    world.reach(other, domain, 1 << 30);
    maintain(&mut world, domain);
    let id = change(&mut world, DomainChange::Detach { domain });
    let (holder, holder_session) = if world.assignments("w1").is_empty() { ("w2", other) } else { ("w1", session) };
    world.apply(Command::ExpireSessions { sessions: vec![holder_session] });
    world.pass(3_600_000);
    assert_eq!(world.state.txns.get(&id).unwrap().phase_name(), "fencing");
    world.apply(Command::Abort { txn: id, reason: "no more".into() });
    assert_eq!(world.state.txns.get(&id).unwrap().phase_name(), "fencing", "an abort does not release it");
    let down = WorkerChange::ConfirmDown { worker: worker_id(holder), session: holder_session.id };
    world.begin(Spec::Worker(down));
    assert_eq!(world.refusal_of(id).reason, "ABORTED");
    assert!(world.state.domains.contains(&domain));
    assert!(world.state.locks.is_empty());
}

/// A domain that may be detached must be attachable: its disks travel in one command.
#[test]
fn largest_detachable_domain_fits_one_command() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "a", domain);
    let mut row = world.state.disks.get(&disk).cloned().unwrap();
    row.name = name(&"n".repeat(128));
    row.description = "d".repeat(200);
    let mut volume = world.state.volumes.get(&row.volumes[0]).cloned().unwrap();
    (volume.virtual_size, volume.file_size, volume.allocated_bytes) = (u64::MAX, u64::MAX, u64::MAX);
    volume.blake3 = Some([0xff; 32]);
    let mut placement = world.state.placements.get(&row.placement).cloned().unwrap();
    placement.cluster = Some(world.state.cluster_id());
    let most = usize::try_from(Settings::default().domain_rows_max / 3).unwrap();
    let contents = DomainContents {
        disks: vec![row; most],
        volumes: vec![volume; most],
        placements: vec![placement; most],
        retention_ms: None,
        sanlock: None,
    };
    let spec = Spec::Domain(DomainChange::Attach(Box::new(AttachDomain {
        block: None,
        adoption: None,
        domain,
        name: name(&"n".repeat(128)),
        path: format!("/{}", "p".repeat(1000)),
        local: true,
        contents,
        renamed: true,
        catalog: String::new(),
        more: None,
    })));
    world.begin(spec);
    let bytes = encode_entry(world.entries.last().unwrap()).len();
    assert!(bytes < COMMAND_BYTES_MAX, "{bytes} bytes");
}

#[test]
fn a_worker_of_the_first_release_gets_no_detach() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    maintain(&mut world, domain);
    world.apply(Command::ReportOldWorker { session });
    assert_eq!(refused(&mut world, DomainChange::Detach { domain }).reason, "WORKER_TOO_OLD");
    world.open_worker("w2", "p2");
    change(&mut world, DomainChange::Detach { domain });
    assert!(world.assignments("w1").is_empty());
    assert!(
        matches!(&world.assignments("w2")[0].order, Order::DetachDomain(DetachDomain { catalog, .. }) if catalog_in(catalog).version == 2)
    );
}
