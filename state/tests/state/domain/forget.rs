//! Tests for forgetting a domain whose storage is permanently lost: what is refused, what is removed, and that the
//! domain is never trusted again.

use crate::crafted::Row;
use crate::crafted::with_rows;
use crate::world;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::FormatDomain;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::forgotten_domains::Forgotten;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::domain_spec::DomainContents;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;
use world::World;
use world::name;
use world::worker_id;

fn change(world: &mut World, change: DomainChange) -> TxnId {
    world.begin(Spec::Domain(change))
}

fn committed(world: &mut World, spec: Spec) {
    let id = world.begin(spec);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
}

fn refused(world: &mut World, domain_change: DomainChange) -> Refusal {
    let id = change(world, domain_change);
    world.refusal_of(id).clone()
}

fn create(disk: &str, domain: DomainId) -> Spec {
    let (name, format) = (name(disk), Format::Raw);
    Spec::CreateDisk { name, domain, size: 1 << 20, format, preallocated: false, description: String::new() }
}

fn attach_again(domain: DomainId) -> DomainChange {
    DomainChange::Attach(Box::new(AttachDomain {
        block: None,
        adoption: None,
        domain,
        name: name("back"),
        path: "/srv/d1".to_owned(),
        local: true,
        contents: DomainContents::default(),
        renamed: false,
        catalog: String::new(),
        more: None,
    }))
}

#[test]
fn forgetting_used_domain_is_refused_with_hint_per_blocker() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "a", domain);
    let refusal = refused(&mut world, DomainChange::Forget { domain });
    assert_eq!(refusal.reason, "DOMAIN_REACHED");
    assert!(refusal.hint.as_str().contains("sdm domain maintenance d1"), "{refusal}");
    let attach = AttachmentChange::Attach { disk, worker: worker_id("w1"), access: Access::Write, session: None };
    committed(&mut world, Spec::Attachment(attach));
    let running = world.begin(create("b", domain));
    committed(&mut world, Spec::Domain(DomainChange::Maintenance { domain }));
    let refusal = refused(&mut world, DomainChange::Forget { domain });
    assert_eq!(refusal.reason, "DOMAIN_IN_USE");
    let words: Vec<&str> = refusal.blockers.iter().map(|at| at.description.as_str()).collect();
    assert!(words.iter().any(|words| words.contains(&format!("sdm txn abort {running}"))), "{words:?}");
    assert!(words.iter().any(|words| words.contains("sdm disk detach a --host w1")), "{words:?}");
    assert_eq!(world.state.disks_in(domain), 1, "nothing was changed");
}

#[test]
fn forget_removes_domain_contents_and_ends_its_transactions() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "a", domain);
    committed(&mut world, Spec::Garbage(GarbageOrder::SetRetention { domain, retention_ms: Some(86_400_000) }));
    let gone = world.add_disk("w1", session, "b", domain);
    committed(&mut world, Spec::DeleteDisk { disk: gone });
    committed(&mut world, Spec::RenameDisk { disk, name: name("c") });
    let other = world.open_worker("w2", "p1");
    world.reach(other, domain, 1 << 30);
    let late =
        world.assignments("w1").into_iter().chain(world.assignments("w2")).map(|at| at.token).collect::<Vec<_>>();
    let attach = AttachmentChange::Attach { disk, worker: worker_id("w2"), access: Access::Write, session: None };
    committed(&mut world, Spec::Attachment(attach));
    // The host and its storage fail together, so the host cannot be confirmed down.
    world.apply(Command::ExpireSessions { sessions: vec![other] });
    world.unreach(session, domain);
    let shown = world.state.dry_run(&Spec::Domain(DomainChange::Forget { domain }), None).expect("allowed");
    let steps = shown.steps.join("; ");
    assert!(
        steps.contains("remove disks from the catalog (1): c") && steps.contains("including the trashed disks b"),
        "{steps}"
    );
    assert!(steps.contains("attached to host w2") && steps.contains("storage is not modified"), "{steps}");
    committed(&mut world, Spec::Domain(DomainChange::Forget { domain }));
    let state = &world.state;
    assert!(state.disks.is_empty() && state.volumes.is_empty() && state.placements.is_empty());
    assert!(state.garbage.is_empty() && state.attachments.is_empty() && state.projections.is_empty());
    assert!(state.domains.is_empty() && state.locks.is_empty());
    assert!(state.workers.values().all(|worker| worker.domains.is_empty()));
    for token in late {
        let reply = world.report(session, token, Report::Done { volumes: Vec::new(), bytes: 0 });
        assert!(matches!(&reply, Reply::Refused(_)), "{reply}");
    }
    // The domain cannot be attached again: its stored catalog may be out of date.
    let refusal = refused(&mut world, attach_again(domain));
    assert_eq!(refusal.reason, "DOMAIN_FORGOTTEN");
    assert!(refusal.hint.as_str().contains("sdm disk import"), "{refusal}");
    // Names are free again.
    let again = world.add_domain("w1", session, "d1");
    assert_ne!(again, domain);
    world.add_disk("w1", session, "c", again);
}

/// A real blocker is found even behind more lock holders that end with the domain than a refusal can list.
#[test]
fn forget_finds_blocker_behind_many_abortable_transactions() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let disks: Vec<_> = (0..10).map(|at| world.add_disk("w1", session, &format!("a{at}"), domain)).collect();
    let resizes: Vec<_> =
        disks.iter().map(|disk| world.begin(Spec::ResizeDisk { disk: *disk, size: 40 << 20 })).collect();
    world.apply(Command::ExpireSessions { sessions: vec![session] });
    for id in &resizes {
        world.apply(Command::Abort { txn: *id, reason: "the host is gone".to_owned() });
        assert!(matches!(world.phase(*id), Phase::Running), "it waits for its host: {:?}", world.phase(*id));
    }
    let other = world.open_worker("w2", "p1");
    world.reach(other, domain, 1 << 30);
    let running = world.begin(create("b", domain));
    world.unreach(other, domain);
    committed(&mut world, Spec::Domain(DomainChange::Maintenance { domain }));
    let refusal = refused(&mut world, DomainChange::Forget { domain });
    assert_eq!(refusal.reason, "DOMAIN_IN_USE", "{refusal}");
    let words: Vec<&str> = refusal.blockers.iter().map(|at| at.description.as_str()).collect();
    assert!(words.iter().all(|words| words.contains(&running.to_string())), "{words:?}");
    world.apply(Command::Abort { txn: running, reason: "the storage is gone".to_owned() });
    committed(&mut world, Spec::Domain(DomainChange::Forget { domain }));
    for id in &resizes {
        assert!(matches!(world.phase(*id), Phase::Aborted(_)), "{:?}", world.phase(*id));
    }
    assert!(world.state.locks.is_empty(), "{:?}", world.state.locks);
}

#[test]
fn large_domain_disappears_at_once_and_rows_are_removed_gradually() {
    let mut world = World::founded_with(Settings { domain_rows_max: 6, ..Settings::default() });
    let (session, domain) = world.with_domain("w1", "d1");
    let mut disks = Vec::new();
    for number in 0..7 {
        disks.push(world.add_disk("w1", session, &format!("disk-{number}"), domain));
    }
    committed(&mut world, Spec::Domain(DomainChange::Maintenance { domain }));
    let id = change(&mut world, DomainChange::Forget { domain });
    assert_eq!(world.phase(id), &Phase::Running, "the command waits for the end");
    let left = world.state.disks_in(domain);
    assert!((1..7).contains(&left), "{left} disks are left");
    let visible = disks.iter().filter_map(|id| world.state.disks.get(id)).filter(|disk| !world.state.is_hidden(disk));
    assert_eq!(visible.count(), 0, "users see none of them any more");
    let one = disks.iter().copied().find(|id| world.state.disks.contains(id)).expect("one is left");
    let late = world.begin(Spec::DeleteDisk { disk: one });
    assert_eq!(world.refusal_of(late).reason, "DISK_NOT_FOUND");
    let refusal = world.refused(Command::Abort { txn: id, reason: "no".into() });
    assert_eq!(refusal.reason, "TXN_ENDING", "there is no way back");
    let mut entries = 0;
    while world.state.domains.contains(&domain) {
        assert_eq!(world.state.next_due_ms().map(|at| at <= world.state.meta.clock_ms), Some(true), "a Tick is due");
        let before = world.state.disks_in(domain);
        world.apply(Command::Tick);
        assert!(before - world.state.disks_in(domain) <= 2, "one entry takes no more than it may");
        entries += 1;
        assert!(entries < 10);
    }
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    assert!(world.state.disks.is_empty() && world.state.locks.is_empty());
}

#[test]
fn deleted_domain_with_lost_directory_is_forgotten_by_id() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    committed(&mut world, Spec::Domain(DomainChange::Maintenance { domain }));
    committed(&mut world, Spec::Domain(DomainChange::Delete { domain }));
    let garbage = world.state.garbage.values().map(|row| row.id).collect();
    world.apply(Command::Collect { garbage });
    let [deletion] = &world.assignments("w1")[..] else { panic!("one deletion") };
    let missing = Refusal::new(
        sdm_proto::refusal::Class::Precondition,
        Reason::DomainMissing,
        format!("domain {domain} is not at /srv/d1"),
    );
    world.report(session, deletion.token, Report::Refused(missing));
    let row = world.state.garbage.values().next().expect("the row stays");
    assert!(row.work.last_error.as_ref().is_some_and(|error| error.as_str().contains("is not at /srv/d1")), "{row:?}");
    committed(&mut world, Spec::Domain(DomainChange::Forget { domain }));
    assert!(world.state.garbage.is_empty());
    assert_eq!(refused(&mut world, DomainChange::Forget { domain }).reason, "DOMAIN_NOT_FOUND");
}

#[test]
fn domain_directory_is_deleted_in_two_attempts_with_mark_last() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    committed(&mut world, Spec::Domain(DomainChange::Maintenance { domain }));
    committed(&mut world, Spec::Domain(DomainChange::Delete { domain }));
    let id = world.state.garbage.values().next().expect("its directory").id;
    let hash = world.state.garbage.values().next().map(|row| row.content_hash(true));
    world.apply(Command::Collect { garbage: vec![id] });
    let emptied = |world: &World| match &world.assignments("w1")[..] {
        [only] => matches!(&only.order, Order::FormatDomain(FormatDomain { emptied: true, .. })),
        other => panic!("{other:?}"),
    };
    assert!(!emptied(&world));
    world.work("w1", session);
    assert!(emptied(&world), "the rest follows in the same entry");
    assert_eq!(world.state.garbage.values().next().map(|row| row.content_hash(true)), hash);
    // The worker dies before it reports; the next worker knows what was there.
    world.apply(Command::ExpireSessions { sessions: vec![session] });
    let session = world.open_worker("w1", "p2");
    world.pass(120_000);
    world.apply(Command::Collect { garbage: vec![id] });
    assert!(emptied(&world));
    world.work("w1", session);
    assert!(world.state.garbage.is_empty());
}

/// Creating a domain at a forgotten domain's path is refused with the cause and a hint.
#[test]
fn path_of_forgotten_domain_is_refused_with_hint() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    world.unreach(session, domain);
    committed(&mut world, Spec::Domain(DomainChange::Forget { domain }));
    let create = |name: sdm_proto::names::Name| Spec::CreateDomain {
        name,
        path: "/srv/d1".into(),
        local: true,
        ownership: Default::default(),
    };
    let refused_with = |text: String| {
        let class = sdm_proto::refusal::Class::Conflict;
        Report::Refused(Refusal::new(class, Reason::DomainPathInUse, text).hint("give each domain a path of its own"))
    };
    let id = world.begin(create(name("again")));
    let [order] = &world.assignments("w1")[..] else { panic!("one step") };
    let token = order.token;
    world.report(
        session,
        token,
        refused_with(format!("the path `/srv/d1` already holds the domain {domain} of this pool")),
    );
    let refusal = world.refusal_of(id);
    assert!(refusal.hint.as_str().contains("was forgotten") && refusal.hint.as_str().contains("manually"), "{refusal}");
    assert_eq!(refusal.blockers.len(), 1, "{refusal}");
    // This does not apply to a different domain at that path.
    let id = world.begin(create(name("once-more")));
    let token = world.assignments("w1")[0].token;
    world.report(session, token, refused_with("the path `/srv/d1` already holds the domain of somebody".into()));
    assert_eq!(world.refusal_of(id).hint.to_string(), "give each domain a path of its own");
}

#[test]
fn detach_of_missing_storage_is_refused_unless_another_worker_may_reach_it() {
    for other_reaches in [false, true] {
        let mut world = World::founded();
        let (session, domain) = world.with_domain("w1", "d1");
        committed(&mut world, Spec::Domain(DomainChange::Maintenance { domain }));
        let id = change(&mut world, DomainChange::Detach { domain });
        let other = world.open_worker("w2", "p1");
        if other_reaches {
            world.reach(other, domain, 1 << 30);
        }
        let token = world.assignments("w1")[0].token;
        let (reason, message) = ("DOMAIN_MISSING".into(), format!("domain {domain} is not at /srv/d1"));
        world.report(session, token, Report::Failed { reason, message, hint: String::new() });
        if other_reaches {
            assert_eq!(world.phase(id), &Phase::Running, "another one may do it");
            continue;
        }
        let refusal = world.refusal_of(id);
        assert_eq!(refusal.reason, "DOMAIN_MISSING");
        assert!(refusal.hint.as_str().contains("sdm domain forget d1 --confirm d1"), "{refusal}");
        assert!(world.state.locks.is_empty());
    }
}

#[test]
fn maintenance_refusal_has_hint_for_lost_storage() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    committed(&mut world, Spec::Domain(DomainChange::Maintenance { domain }));
    let hint = |world: &mut World| {
        let id = world.begin(create("a", domain));
        world.refusal_of(id).hint.clone()
    };
    assert_eq!(hint(&mut world).to_string(), "sdm domain activate d1");
    world.unreach(session, domain);
    let lost = hint(&mut world);
    assert!(
        lost.as_str().contains("sdm domain activate d1") && lost.as_str().contains("sdm domain forget d1 --confirm d1"),
        "{lost}"
    );
}

/// Rows of domains that were forgotten long ago.
fn forgotten(count: u32) -> Vec<Row> {
    let row = |number: u32| {
        Row::Forgotten(Forgotten {
            domain: DomainId::derive("forgotten", &[&number.to_be_bytes()]),
            name: name("gone"),
            path: "/srv/gone".to_owned(),
            at_ms: 0,
            by: "ann".to_owned(),
            reason: "its storage is lost".to_owned(),
            txn: TxnId::default(),
        })
    };
    (0..count).map(row).collect()
}

#[test]
fn forget_is_refused_when_forgotten_table_is_full() {
    // More than a script could make one by one.
    const MOST: u32 = 10_000;
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    world.unreach(session, domain);
    let room_for_one = with_rows(&world.state, &forgotten(MOST - 1));
    world.state = with_rows(&world.state, &forgotten(MOST));
    let refusal = refused(&mut world, DomainChange::Forget { domain });
    assert_eq!(refusal.reason, "TOO_MANY_FORGOTTEN");
    assert!(
        refusal.message.as_str().contains("10000") && refusal.hint.as_str().contains("sdm domain maintenance"),
        "{refusal}"
    );
    assert!(world.state.domains.contains(&domain), "it stays");
    world.state = room_for_one;
    committed(&mut world, Spec::Domain(DomainChange::Forget { domain }));
}
