//! Tests for domains whose catalog does not fit in one entry. They are detached and attached in sections, but become
//! visible atomically. Also covers hand-written catalogs.

use crate::world;
use crate::world::catalog_in;
use crate::world::done_with;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::limits::COMMAND_BYTES_MAX;
use sdm_proto::order::DetachDomain;
use sdm_proto::order::Order;
use sdm_proto::order::ReadCatalog;
use sdm_proto::order::WriteCatalog;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::encoding::envelope::encode_entry;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::domain_catalog::DomainCatalog;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::domain_spec::DomainContents;
use sdm_state::tables::txn::domain_spec::MoreSections;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::CatalogSection;
use sdm_state::tables::work::Report;
use world::World;
use world::name;

const DISKS: usize = 7;

fn domain_with_disks(settings: Settings) -> (World, SessionRef, DomainId) {
    let mut world = World::founded_with(settings);
    let (session, domain) = world.with_domain("w1", "d1");
    for number in 0..DISKS {
        world.add_disk("w1", session, &format!("disk-{number}"), domain);
    }
    (world, session, domain)
}

fn two_disks_a_section() -> Settings {
    Settings { domain_rows_max: 6, ..Settings::default() }
}

fn begin_detach(world: &mut World, domain: DomainId) -> TxnId {
    let id = world.begin(Spec::Domain(DomainChange::Maintenance { domain }));
    assert!(matches!(world.phase(id), Phase::Committed(_)));
    world.begin(Spec::Domain(DomainChange::Detach { domain }))
}

/// Completes the worker's orders until the transaction ends. Returns the written catalogs, head first.
fn detach(world: &mut World, session: SessionRef, id: TxnId) -> Vec<DomainCatalog> {
    let mut written: Vec<DomainCatalog> = Vec::new();
    while world.phase(id) == &Phase::Running {
        let Some(assignment) = world.assignments("w1").into_iter().next() else {
            world.apply(Command::Tick);
            continue;
        };
        match &assignment.order {
            Order::WriteCatalog(WriteCatalog { catalog, .. }) => {
                assert_eq!(catalog_in(catalog).section as usize, written.len() + 1);
                written.push(catalog_in(catalog));
            }
            Order::DetachDomain(DetachDomain { catalog, .. }) => {
                assert_eq!(catalog_in(catalog).sections as usize, written.len(), "the head comes last");
                written.insert(0, catalog_in(catalog));
            }
            other => panic!("{other:?}"),
        }
        world.report(session, assignment.token, done_with(&assignment.order, &assignment.stream).expect("a report"));
    }
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    written
}

fn attach(head: &DomainCatalog, prefix: &str) -> Spec {
    let mut contents = head.contents.clone();
    for disk in &mut contents.disks {
        disk.name = name(&format!("{prefix}{}", disk.name));
    }
    let more = MoreSections { sections: head.sections, detached_at: head.detached_at, prefix: prefix.to_owned() };
    Spec::Domain(DomainChange::Attach(Box::new(AttachDomain {
        block: None,
        adoption: None,
        domain: head.domain,
        name: head.name.clone(),
        path: "/srv/d1".to_owned(),
        local: true,
        contents,
        renamed: !prefix.is_empty(),
        catalog: String::new(),
        more: (head.sections > 0).then_some(more),
    })))
}

fn section(catalog: &DomainCatalog) -> Report {
    let contents = Box::new(catalog.contents.clone());
    Report::Catalog(CatalogSection { detached_at: catalog.detached_at, section: catalog.section, contents })
}

fn visible(world: &World) -> usize {
    world.state.disks.values().filter(|disk| !world.state.is_hidden(disk)).count()
}

#[test]
fn large_domain_is_detached_and_attached_atomically_in_sections() {
    let (mut world, session, domain) = domain_with_disks(two_disks_a_section());
    let before: Vec<_> = world.state.disks.values().cloned().collect();
    let id = begin_detach(&mut world, domain);
    assert_eq!(visible(&world), DISKS, "until the storage has all of it");
    let written = detach(&mut world, session, id);
    assert_eq!(written.len(), 4);
    assert!(
        written.iter().all(|section| section.contents.rows() <= 6 && section.detached_at == written[0].detached_at)
    );
    assert!(world.state.domains.is_empty() && world.state.disks.is_empty() && world.state.volumes.is_empty());

    let id = world.begin(attach(&written[0], ""));
    world.work("w1", session);
    let mut read = Vec::new();
    while world.phase(id) == &Phase::Running {
        assert_eq!(visible(&world), 0, "nothing half-made is seen");
        let assignment = world.assignments("w1").remove(0);
        let Order::ReadCatalog(ReadCatalog { section: number, .. }) = assignment.order else {
            panic!("{assignment:?}")
        };
        read.push(number);
        world.report(session, assignment.token, section(&written[number as usize]));
    }
    assert_eq!(read, [1, 2, 3]);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    assert_eq!(visible(&world), DISKS);
    let after: Vec<_> = world.state.disks.values().cloned().collect();
    assert_eq!(after, before);
    assert!(world.state.domains.get(&domain).expect("it is back").state.is_active());
}

#[test]
fn worker_death_between_sections_loses_nothing() {
    let (mut world, session, domain) = domain_with_disks(two_disks_a_section());
    let id = begin_detach(&mut world, domain);
    let first = world.assignments("w1").remove(0);
    world.report(session, first.token, done_with(&first.order, &first.stream).expect("a report"));
    world.apply(Command::ExpireSessions { sessions: vec![session] });
    assert_eq!(world.state.txns.get(&id).expect("the transaction").phase_name(), "fencing");
    let session = world.open_worker("w1", "p2");
    let second = world.assignments("w1").remove(0);
    let Order::WriteCatalog(WriteCatalog { catalog, .. }) = &second.order else { panic!("{second:?}") };
    assert_eq!(catalog_in(catalog).section, 2, "it goes on where it was");
    let mut numbers = Vec::new();
    while world.phase(id) == &Phase::Running {
        match world.assignments("w1").into_iter().next() {
            Some(assignment) => {
                if let Order::WriteCatalog(WriteCatalog { catalog, .. }) = &assignment.order {
                    numbers.push(catalog_in(catalog).section);
                }
                world.report(
                    session,
                    assignment.token,
                    done_with(&assignment.order, &assignment.stream).expect("a report"),
                );
            }
            None => _ = world.apply(Command::Tick),
        }
    }
    assert_eq!(numbers, [2, 3]);
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
}

#[test]
fn detach_aborted_during_section_keeps_domain() {
    let (mut world, session, domain) = domain_with_disks(two_disks_a_section());
    let id = begin_detach(&mut world, domain);
    let first = world.assignments("w1").remove(0);
    abort(&mut world, id);
    assert_eq!(world.phase(id), &Phase::Running, "its worker still writes");
    world.report(session, first.token, done_with(&first.order, &first.stream).expect("a report"));
    assert_eq!(world.refusal_of(id).reason, "ABORTED");
    assert!(world.assignments("w1").is_empty() && world.state.locks.is_empty());
    assert_eq!(visible(&world), DISKS);
    // A later attach starts at the first section.
    let id = world.begin(Spec::Domain(DomainChange::Detach { domain }));
    assert_eq!(detach(&mut world, session, id).len(), 4);
}

#[test]
fn detach_aborted_during_head_write_still_commits() {
    let (mut world, session, domain) = domain_with_disks(two_disks_a_section());
    let id = begin_detach(&mut world, domain);
    while !matches!(world.assignments("w1")[0].order, Order::DetachDomain(_)) {
        world.work("w1", session);
    }
    abort(&mut world, id);
    world.work("w1", session);
    while world.state.domains.contains(&domain) {
        world.apply(Command::Tick);
    }
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
}

fn abort(world: &mut World, txn: TxnId) {
    world.apply(Command::Abort { txn, reason: "another time".into() });
}

/// A domain of which one section has arrived, the attach, and the catalog.
fn half_attached(prefix: &str) -> (World, SessionRef, TxnId, Vec<DomainCatalog>) {
    let (mut world, session, domain) = domain_with_disks(two_disks_a_section());
    let id = begin_detach(&mut world, domain);
    let written = detach(&mut world, session, id);
    let id = world.begin(attach(&written[0], prefix));
    world.work("w1", session);
    let orders = world.assignments("w1");
    let reading = orders.iter().find(|at| matches!(at.order, Order::ReadCatalog(_))).expect("a piece to read");
    world.report(session, reading.token, section(&written[1]));
    assert!(world.state.disks.len() > 2 && visible(&world) == 0);
    (world, session, id, written)
}

/// Returns the order that releases a domain whose attach did not complete.
fn giving_back(world: &World) -> (Token, DomainCatalog) {
    let found = world.assignments("w1").into_iter().find_map(|at| match at.order {
        Order::DetachDomain(DetachDomain { catalog, .. }) => Some((at.token, catalog_in(&catalog))),
        _ => None,
    });
    found.expect("its mark is to be released")
}

#[test]
fn attach_aborted_between_sections_is_rolled_back() {
    let (mut world, session, id, mut written) = half_attached("old-");
    let domain = written[0].domain;
    abort(&mut world, id);
    let (token, head) = giving_back(&world);
    assert_eq!((&head.contents, head.detached_at), (&written[0].contents, written[0].detached_at));
    assert_eq!((head.section, head.sections), (0, written[0].sections));
    assert!(world.state.domains.contains(&domain) && visible(&world) == 0, "it is this cluster's until then");
    // One failed call does not cancel the release.
    let failed = Report::Failed { reason: "BUSY".into(), message: "not now".into(), hint: String::new() };
    world.report(session, token, failed);
    assert_eq!(world.phase(id), &Phase::Running);
    world.pass(60_000);
    let (token, head) = giving_back(&world);
    world.report(session, token, Report::Done { volumes: Vec::new(), bytes: 0 });
    while world.state.domains.contains(&domain) {
        world.apply(Command::Tick);
    }
    assert_eq!(world.refusal_of(id).reason, "ABORTED");
    assert!(!world.refusal_of(id).message.as_str().contains("mark"), "{}", world.refusal_of(id));
    assert!(world.state.disks.is_empty() && world.state.volumes.is_empty() && world.state.locks.is_empty());
    assert!(world.assignments("w1").is_empty() && world.state.projections.is_empty());
    assert!(world.state.forgotten.is_empty(), "it may be attached again");

    written[0] = head;
    let id = world.begin(attach(&written[0], ""));
    world.work("w1", session);
    for catalog in &written[1..] {
        let token = world.assignments("w1").remove(0).token;
        world.report(session, token, section(catalog));
    }
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    assert_eq!(visible(&world), DISKS);
}

#[test]
fn attach_reports_when_domain_cannot_be_released() {
    let says = |world: &World, id: TxnId| {
        let refusal = world.refusal_of(id);
        assert!(refusal.message.as_str().contains("may still name this cluster"), "{refusal}");
        assert!(refusal.hint.as_str().contains("sdm domain attach /srv/d1/"), "{refusal}");
        assert_eq!((refusal.reason.as_str(), world.state.disks.len()), ("ABORTED", 0));
    };
    // A worker reports a permanent failure.
    let (mut world, session, id, written) = half_attached("");
    abort(&mut world, id);
    let (token, _) = giving_back(&world);
    let never = Refusal::new(Class::Denied, Reason::OtherClustersDomain, "it is another's");
    world.report(session, token, Report::Refused(never));
    while world.state.domains.contains(&written[0].domain) {
        world.apply(Command::Tick);
    }
    says(&world, id);
    // No worker reaches the domain, so there is nothing to wait for.
    let (mut world, session, id, written) = half_attached("");
    world.unreach(session, written[0].domain);
    abort(&mut world, id);
    while world.state.domains.contains(&written[0].domain) {
        world.apply(Command::Tick);
    }
    says(&world, id);
}

#[test]
fn foreign_section_or_taken_name_aborts_attach() {
    type Spoil = fn(&mut DomainCatalog);
    let spoils: [(Spoil, &str); 4] = [
        (|section| section.detached_at += 1, "BAD_DOMAIN_CATALOG"),
        (|section| section.section += 1, "BAD_DOMAIN_CATALOG"),
        (|section| section.contents.disks[0].name = name("disk-taken"), "DISK_EXISTS"),
        (|section| section.contents.volumes[0].virtual_size = 0, "BAD_DOMAIN_CATALOG"),
    ];
    for (spoil, reason) in spoils {
        let (mut world, session, domain) = domain_with_disks(two_disks_a_section());
        let other = world.add_domain("w1", session, "d2");
        world.add_disk("w1", session, "disk-taken", other);
        let id = begin_detach(&mut world, domain);
        let mut written = detach(&mut world, session, id);
        let id = world.begin(attach(&written[0], ""));
        world.work("w1", session);
        let reading = world.assignments("w1").remove(0);
        spoil(&mut written[1]);
        world.report(session, reading.token, section(&written[1]));
        let (token, _) = giving_back(&world);
        world.report(session, token, Report::Done { volumes: Vec::new(), bytes: 0 });
        while world.state.domains.contains(&domain) {
            world.apply(Command::Tick);
        }
        assert_eq!(world.refusal_of(id).reason, reason);
        assert_eq!((world.state.disks.len(), visible(&world)), (1, 1), "only what was here stays");
    }
}

#[test]
fn disks_of_all_sections_get_prefix_and_new_projections() {
    let (mut world, session, domain) = domain_with_disks(two_disks_a_section());
    let id = begin_detach(&mut world, domain);
    let written = detach(&mut world, session, id);
    let id = world.begin(attach(&written[0], "old-"));
    world.work("w1", session);
    for catalog in &written[1..] {
        let orders = world.assignments("w1");
        let reading = orders.iter().find(|at| matches!(at.order, Order::ReadCatalog(_))).expect("a piece to read");
        let token = reading.token;
        world.report(session, token, section(catalog));
    }
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    assert!(world.state.disks.values().all(|disk| disk.name.as_str().starts_with("old-disk-")));
    assert_eq!(world.state.projections.len(), DISKS);
}

/// A shared volume is stored with the first disk that uses it; later disks refer to it.
#[test]
fn linked_clone_and_base_may_be_in_different_sections() {
    let mut world = World::founded_with(two_disks_a_section());
    let (session, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", session, "base", domain);
    let make = Spec::CreateSnapshot { disk, name: name("s1"), description: String::new() };
    world.begin(make);
    world.work("w1", session);
    let base = world.state.disks.get(&disk).expect("the disk").volumes[0];
    for number in 0..4 {
        let (name, description) = (name(&format!("clone-{number}")), String::new());
        world.begin(Spec::CloneLinked { disk, snapshot: Some(base), name, description });
        world.work("w1", session);
    }
    assert_eq!(world.state.users_of(base).count(), 5);
    for row in world.state.garbage.values().map(|row| row.id).collect::<Vec<_>>() {
        world.apply(Command::Collect { garbage: vec![row] });
        world.work("w1", session);
    }
    world.work("w1", session);
    let id = begin_detach(&mut world, domain);
    let written = detach(&mut world, session, id);
    assert!(written.len() > 1);
    assert_eq!(written.iter().flat_map(|section| &section.contents.volumes).filter(|row| row.id == base).count(), 1);
    let id = world.begin(attach(&written[0], ""));
    world.work("w1", session);
    for catalog in &written[1..] {
        let token = world.assignments("w1").remove(0).token;
        world.report(session, token, section(catalog));
    }
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    assert_eq!(world.state.users_of(base).count(), 5);
}

/// Each section travels in one command, and in one frame to an I/O process.
#[test]
fn largest_sections_fit_one_command_and_one_frame() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    // A check of this large state after each entry of the setup would take most of the test's time.
    world.checks_each_entry = false;
    for number in 0..120 {
        let disk = world.add_disk("w1", session, &format!("{}{number:03}", "n".repeat(125)), domain);
        let description = "\"".repeat(200);
        world.begin(Spec::DescribeDisk { disk, description });
        world.work("w1", session);
    }
    world.checks_each_entry = true;
    let id = begin_detach(&mut world, domain);
    let written = detach(&mut world, session, id);
    assert!(written.len() > 1, "they are more than one piece");
    for catalog in &written {
        let text = serde_json::to_string(catalog).expect("it encodes").len();
        assert!(text < 200 << 10, "{text} bytes of text");
        let token = Token::default();
        world.report(session, token, section(catalog));
        let entry = encode_entry(world.entries.last().expect("that one")).len();
        assert!(entry < COMMAND_BYTES_MAX, "{entry} bytes in an entry");
    }
}

fn hostile(wanted: &str, spoil: impl FnOnce(&mut DomainContents)) {
    hostile_to(wanted, |contents, _| spoil(contents));
}

fn hostile_to(wanted: &str, spoil: impl FnOnce(&mut DomainContents, DiskId)) {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let kept = world.add_domain("w1", session, "d2");
    let disk = world.add_disk("w1", session, "a", domain);
    world.begin(Spec::CreateSnapshot { disk, name: name("s1"), description: String::new() });
    world.work("w1", session);
    world.add_disk("w1", session, "b", domain);
    let garbage = world.state.garbage.values().map(|row| row.id).collect();
    world.apply(Command::Collect { garbage });
    world.work("w1", session);
    // Trash and garbage also reserve their ids.
    world.begin(Spec::Garbage(GarbageOrder::SetRetention { domain: kept, retention_ms: Some(86_400_000) }));
    let trashed = world.add_disk("w1", session, "t", kept);
    world.begin(Spec::DeleteDisk { disk: trashed });
    world.work("w1", session);
    let id = begin_detach(&mut world, domain);
    let mut head = detach(&mut world, session, id).remove(0);
    head.contents.disks.sort_by(|a, b| a.name.cmp(&b.name));
    spoil(&mut head.contents, trashed);
    let id = world.begin(attach(&head, ""));
    let refusal = world.refusal_of(id);
    assert_eq!(refusal.reason, "BAD_DOMAIN_CATALOG", "{wanted}: {refusal}");
    assert!(refusal.message.as_str().contains(wanted), "{wanted}: {refusal}");
    assert!(world.state.disks.is_empty(), "nothing of it is believed");
}

fn leaf(contents: &mut DomainContents) -> &mut sdm_state::tables::catalog::Volume {
    let id = *contents.disks[0].volumes.last().expect("a leaf");
    contents.volumes.iter_mut().find(|row| row.id == id).expect("its row")
}

fn base(contents: &mut DomainContents) -> &mut sdm_state::tables::catalog::Volume {
    let id = contents.disks[0].volumes[0];
    contents.volumes.iter_mut().find(|row| row.id == id).expect("its row")
}

#[test]
fn handwritten_catalog_violating_chain_rules_is_refused() {
    hostile("is broken", |contents| leaf(contents).parent = None);
    hostile("only qcow2 supports that", |contents| leaf(contents).format = Format::Raw);
    hostile("smaller than its backing volume", |contents| leaf(contents).virtual_size = 4096);
    hostile("is missing volume", |contents| {
        let base = contents.disks[0].volumes[0];
        contents.disks[0].volumes[0] = VolumeId::derive("nowhere", &[]);
        contents.volumes.retain(|row| row.id != base);
    });
    hostile("chain of 0 volumes", |contents| {
        contents.disks[1].volumes.clear();
        contents.volumes.retain(|row| row.format == Format::Qcow2 || row.snapshot.is_some());
    });
    hostile("chain of 40 volumes", |contents| {
        let id = contents.disks[1].volumes[0];
        contents.disks[1].volumes = vec![id; 40];
    });
    hostile("other disks use", |contents| {
        let own = contents.disks[1].volumes[0];
        contents.disks[1].volumes = contents.disks[0].volumes.clone();
        contents.volumes.retain(|row| row.id != own);
    });
}

#[test]
fn handwritten_catalog_exceeding_limits_is_refused() {
    hostile("has 0 bytes", |contents| base(contents).virtual_size = 0);
    hostile("the allowed range is", |contents| leaf(contents).virtual_size = u64::MAX);
    hostile("allocated", |contents| leaf(contents).allocated_bytes = u64::MAX);
    hostile("bytes; the limit is", |contents| contents.disks[0].description = "x".repeat(100_000));
    hostile("one line", |contents| contents.disks[0].description = "a\nb".to_owned());
    hostile("retention", |contents| contents.retention_ms = Some(u64::MAX));
    hostile("have the same id or name", |contents| contents.disks[1].name = contents.disks[0].name.clone());
    hostile("have the same id or name", |contents| {
        let twice = contents.volumes[0].clone();
        contents.volumes.push(twice);
    });
}

#[test]
fn handwritten_catalog_colliding_with_existing_or_pending_rows_is_refused() {
    hostile("does not match the name", |contents| contents.placements[0].token.index += 1);
    hostile_to("already in the catalog or in the trash", |contents, trashed| {
        let placement = contents.disks[1].placement;
        contents.disks[1].id = trashed;
        for row in contents.placements.iter_mut().filter(|row| row.id == placement) {
            row.disk = trashed;
        }
    });
}
