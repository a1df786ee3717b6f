//! Tests the detach and the attach of a block domain: its maps leave with it, and arrive with the pages of an adoption.

use crate::block::fixture::BlockFixture;
use crate::live::fixture::assignment_of;
use crate::live::fixture::failure;
use crate::world::World;
use crate::world::block::EXTENT;
use crate::world::catalog_in;
use crate::world::name;
use crate::world::request;
use sdm_proto::block::Allocation;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Order;
use sdm_proto::ovirt::ImagePage;
use sdm_proto::ovirt::OvirtImage;
use sdm_proto::ovirt::OvirtVolume;
use sdm_proto::ovirt::Uuid;
use sdm_proto::ovirt::replacement_id;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::domain_spec::DomainContents;
use sdm_state::tables::txn::domain_spec::MoreSections;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;

const EXTENTS: u32 = 16;

/// The attach of a volume group whose catalog has one section.
pub fn attach_luns(domain: DomainId, label: &str, layout: BlockLayout, contents: DomainContents) -> Spec {
    Spec::Domain(DomainChange::Attach(Box::new(AttachDomain {
        domain,
        name: name(label),
        path: layout.luns[0].path.clone(),
        local: false,
        contents,
        renamed: false,
        catalog: String::new(),
        more: Some(MoreSections { sections: 0, detached_at: 0, prefix: String::new() }),
        adoption: Some(Default::default()),
        block: Some(layout),
    })))
}

/// What a worker finds of the domain's disks.
fn recorded_maps(state: &State, domain: DomainId) -> Vec<RecordedPlacement> {
    let recorded = state.placements.values().filter(|row| row.domain == domain).map(|row| RecordedPlacement {
        map: block::placement_map(state, row.id).expect("a map"),
        token: row.token,
        cluster: state.cluster_id().uuid(),
        is_published: true,
        broken: Vec::new(),
    });
    recorded.collect()
}

/// A page with a raw disk of oVirt. Its number is also its slot.
pub fn ovirt_disk(number: u32, run: ExtentRange) -> ImagePage {
    let ids = [0x100, 0x200].map(|base| Uuid::from_u128(base + u128::from(number)));
    ovirt_disk_with(ids, number, run)
}

fn ovirt_disk_with([owner, id]: [Uuid; 2], slot: u32, run: ExtentRange) -> ImagePage {
    let bytes = u64::from(run.count) * EXTENT;
    let volume = OvirtVolume {
        id,
        owner,
        qcow2: false,
        virtual_size: bytes,
        file_size: bytes,
        allocated_bytes: bytes,
        preallocated: true,
        illegal: false,
        created_unix_s: 0,
    };
    let alias = format!("ovirt{slot}");
    let image = OvirtImage { name: owner.to_string(), chain: vec![volume], alias, ..OvirtImage::default() };
    let allocation = Token::adopted(PlacementId::derive("test allocation", &[id.as_bytes()]));
    let allocation = Allocation { id: allocation, volume: id, slot, runs: vec![run] };
    let map = PlacementMap { placement: owner, slot: Some(slot), volumes: vec![MappedVolume { allocation, users: 1 }] };
    let token = Token::adopted(PlacementId::from_uuid(owner));
    let found = RecordedPlacement { map, token, cluster: Uuid::nil(), is_published: true, broken: Vec::new() };
    ImagePage { images: vec![image], next_after: None, maps: vec![found] }
}

/// A page with a logical volume that is no disk.
fn unfinished_volume(number: u32, run: ExtentRange) -> ImagePage {
    let mut page = ovirt_disk(number, run);
    (page.images[0].chain, page.images[0].problem) = (Vec::new(), Some("unfinished".to_owned()));
    (page.maps[0].map.slot, page.maps[0].is_published) = (None, false);
    page
}

/// A detached domain. It has a disk of two extents with a snapshot, and a linked clone of that snapshot.
struct Group {
    world: World,
    domain: DomainId,
    attach: Spec,
    maps: Vec<RecordedPlacement>,
    /// The state before the detach.
    before: State,
}

impl Group {
    fn new() -> Self {
        let mut world = World::founded();
        world.with_domain("w1", "nfs");
        let domain = world.add_block_domain("w1", "san", EXTENTS, 8);
        commit(&mut world, create("a", domain, 2));
        let disk = world.state.disk_named(&name("a")).unwrap().id;
        commit(&mut world, Spec::CloneLinked { disk, snapshot: None, name: name("b"), description: String::new() });
        collect(&mut world);
        let (before, txn) = (world.state.clone(), begin_detach(&mut world, domain));
        let Order::DetachDomain(order) = order_of(&world, txn) else { panic!("no detach") };
        world.step_of(txn);
        assert_eq!(world.phase(txn).as_str(), "committed");
        let layout = block::layout(&before, domain).unwrap().clone();
        let attach = attach_luns(domain, "san", layout, catalog_in(&order.catalog).contents);
        Self { world, domain, attach, maps: recorded_maps(&before, domain), before }
    }

    /// Claims the group, and reports each map of the catalog's disks on a page of its own.
    fn begin_attach(&mut self) -> TxnId {
        let txn = self.world.begin(self.attach.clone());
        assert!(matches!(order_of(&self.world, txn), Order::AttachLuns(_)));
        self.world.step_of(txn);
        for found in self.maps.clone() {
            self.report(txn, ImagePage { maps: vec![found], ..ImagePage::default() });
        }
        txn
    }

    /// Reports a page that is not the last one.
    fn report(&mut self, txn: TxnId, page: ImagePage) {
        let page = ImagePage { next_after: Some(format!("{:08}", self.world.index)), ..page };
        self.world.end_attempt(txn, Some(Report::Images(Box::new(page))));
    }

    fn finish(&mut self, txn: TxnId) {
        self.world.end_attempt(txn, Some(Report::Images(Box::default())));
        assert_eq!(self.world.phase(txn).as_str(), "committed", "{:?}", self.world.state.txns.get(&txn));
        self.world.reach(self.world.session_of("w1"), self.domain, 0);
    }

    fn used(&self) -> u64 {
        let capacity = block::capacity(&self.world.state, self.domain).unwrap();
        (capacity.total_bytes - capacity.free_bytes) / EXTENT
    }

    #[track_caller]
    fn assert_detached(&self) {
        let state = &self.world.state;
        assert!(!state.domains.contains(&self.domain) && state.disks.is_empty() && state.garbage.is_empty());
        assert!(state.extent_maps.is_empty() && state.allocations.is_empty() && state.locks.is_empty());
        assert!(state.grants.is_empty(), "{:?}", state.grants);
    }
}

fn create(disk: &str, domain: DomainId, extents: u64) -> Spec {
    let (name, size) = (name(disk), extents * EXTENT);
    Spec::CreateDisk { name, domain, size, format: Format::Raw, preallocated: false, description: String::new() }
}

fn work(world: &mut World) {
    for _ in 0..4 {
        world.work("w1", world.session_of("w1"));
    }
}

fn commit(world: &mut World, spec: Spec) {
    let txn = world.begin(spec);
    work(world);
    assert_eq!(world.phase(txn).as_str(), "committed", "{:?}", world.state.txns.get(&txn));
}

fn collect(world: &mut World) {
    world.apply(Command::Collect { garbage: world.state.garbage.values().map(|row| row.id).collect() });
    work(world);
}

fn begin_detach(world: &mut World, domain: DomainId) -> TxnId {
    world.begin(Spec::Domain(DomainChange::Maintenance { domain }));
    world.begin(Spec::Domain(DomainChange::Detach { domain }))
}

#[track_caller]
fn order_of(world: &World, txn: TxnId) -> Order {
    assignment_of(world, txn).unwrap_or_else(|| panic!("no attempt: {:?}", world.state.txns.get(&txn))).1.order
}

/// The kinds and ids of what refuses a detach.
#[track_caller]
fn blockers(world: &mut World, domain: DomainId) -> Vec<String> {
    let txn = begin_detach(world, domain);
    assert_eq!(world.refusal_of(txn).reason, "DOMAIN_IN_USE");
    world.refusal_of(txn).blockers.iter().map(|blocker| format!("{} {}", blocker.kind, blocker.id)).collect()
}

#[test]
fn disks_return_with_their_extents_and_are_hidden_until_the_last_page() {
    let mut group = Group::new();
    group.assert_detached();
    let txn = group.begin_attach();
    let state = &group.world.state;
    assert!(state.disks.len() == 2 && state.disks.values().all(|disk| state.is_hidden(disk)));
    group.finish(txn);
    let state = &group.world.state;
    assert!(state.disks.values().eq(group.before.disks.values()) && state.garbage.is_empty());
    assert_eq!((recorded_maps(state, group.domain), group.used()), (group.maps.clone(), 4));

    commit(&mut group.world, create("rest", group.domain, u64::from(EXTENTS) - 4));
    let disks: Vec<DiskId> = group.world.state.disks.values().map(|disk| disk.id).collect();
    for disk in disks {
        commit(&mut group.world, Spec::DeleteDisk { disk });
    }
    collect(&mut group.world);
    assert_eq!(group.used(), 0);
}

#[test]
fn volumes_that_are_no_disk_become_held_garbage_once() {
    let mut group = Group::new();
    let txn = group.begin_attach();
    let mut invalid = ovirt_disk(6, ExtentRange::one(12));
    invalid.images[0].chain[0].virtual_size = 0;
    let (disk, unfinished) =
        (ovirt_disk(4, ExtentRange { first: 8, count: 2 }), unfinished_volume(5, ExtentRange::one(10)));
    for page in [disk.clone(), unfinished.clone(), invalid, disk, unfinished] {
        group.report(txn, page);
    }
    group.finish(txn);
    collect(&mut group.world);
    let state = &group.world.state;
    assert!(state.txns.get(&txn).unwrap().summary.as_str().contains("with 3 disks; skipped, and held as garbage"));
    let garbage: Vec<_> = state.garbage.values().map(|row| (row.bytes, row.held.is_some())).collect();
    assert_eq!((garbage, group.used()), (vec![(EXTENT, true); 2], 8));

    assert!(blockers(&mut group.world, group.domain).iter().all(|blocker| blocker.starts_with("garbage")));
    group.world.begin(Spec::Domain(DomainChange::Activate { domain: group.domain }));
    for garbage in group.world.state.garbage.values().map(|row| row.id).collect::<Vec<_>>() {
        commit(&mut group.world, Spec::Garbage(GarbageOrder::Unhold { garbage }));
    }
    collect(&mut group.world);
    assert_eq!(group.used(), 6);
    let txn = begin_detach(&mut group.world, group.domain);
    group.world.step_of(txn);
    group.assert_detached();
}

#[test]
fn page_that_names_taken_extents_gives_none_a_second_owner() {
    let mut group = Group::new();
    let txn = group.begin_attach();
    group.report(txn, unfinished_volume(0, ExtentRange { first: 0, count: 2 * EXTENTS }));
    group.finish(txn);
    assert_eq!((recorded_maps(&group.world.state, group.domain), group.used()), (group.maps.clone(), EXTENTS.into()));
}

#[test]
fn maps_of_a_page_with_taken_ids_arrive_only_with_the_new_ids() {
    let mut group = Group::new();
    let other = group.world.add_block_domain("w1", "other", 4, 8);
    commit(&mut group.world, create("c", other, 1));
    let known = group.world.state.disk_named(&name("c")).unwrap().clone();
    let (ids, maps) = ([known.placement.uuid(), known.volumes[0].uuid()], recorded_maps(&group.world.state, other));
    let txn = group.begin_attach();
    group.report(txn, ovirt_disk_with(ids, 4, ExtentRange::one(8)));
    let Order::AdoptImages(order) = order_of(&group.world, txn) else { panic!("no page") };
    assert!(ids.iter().all(|id| order.replaced_ids.contains(id)) && group.used() == 4);

    group.report(txn, ovirt_disk_with(ids.map(|id| replacement_id(group.domain, id)), 4, ExtentRange::one(8)));
    group.finish(txn);
    let state = &group.world.state;
    assert!(state.garbage.is_empty() && state.disk_named(&name("ovirt4")).is_some());
    assert_eq!((recorded_maps(state, other), group.used()), (maps, 5));
}

#[test]
fn aborted_attach_restores_the_group_and_leaves_no_row() {
    let mut group = Group::new();
    let txn = group.begin_attach();
    group.report(txn, unfinished_volume(5, ExtentRange::one(10)));
    group.world.apply(Command::Abort { txn, reason: String::new() });
    assert!(matches!(order_of(&group.world, txn), Order::AdoptImages(_)), "that attempt may still write");
    group.report(txn, ovirt_disk(4, ExtentRange::one(8)));
    assert!(matches!(order_of(&group.world, txn), Order::RestoreGroup(_)));
    group.world.end_attempt(txn, Some(failure(Reason::IoFailed)));
    group.world.pass(5_000);
    assert!(group.world.state.domains.contains(&group.domain), "the group is still claimed");
    work(&mut group.world);
    group.world.pass(1_000);
    let refusal = group.world.refusal_of(txn);
    assert!(refusal.reason == "ABORTED" && !refusal.message.as_str().contains("may still name"), "{refusal}");
    group.assert_detached();

    let txn = group.begin_attach();
    group.finish(txn);
    assert_eq!(group.used(), 4);
}

#[test]
fn detach_waits_for_a_lost_reader() {
    let mut fixture = BlockFixture::new(16);
    let (domain, disk) = (fixture.fixture.domains[0], fixture.fixture.disks[0]);
    let export = fixture.fixture.world.begin(Spec::ExportDisk { disk });
    let (reader, _) = assignment_of(&fixture.fixture.world, export).unwrap();
    fixture.fixture.world.lose(&reader);
    fixture.fixture.world.apply(Command::Abort { txn: export, reason: String::new() });
    assert_eq!(blockers(&mut fixture.fixture.world, domain), [format!("worker {reader}")]);
    fixture.fixture.confirm_down(&reader);
    fixture.commit(Spec::Domain(DomainChange::Detach { domain }));
}

#[test]
fn detach_waits_for_the_seal_of_a_thin_volume() {
    let mut fixture = BlockFixture::new(32);
    let domain = fixture.fixture.domains[0];
    fixture.fixture.start("w1", 0, &[0], BeginKind::Start);
    fixture.extend("w1", 0, 2);
    fixture.fixture.end("w1", 0, false);
    assert_eq!(blockers(&mut fixture.fixture.world, domain), ["worker w1"]);
    fixture.settle();
    fixture.commit(Spec::Domain(DomainChange::Detach { domain }));
    let state = &fixture.fixture.world.state;
    assert!(state.reserves.is_empty() && state.grants.is_empty() && state.allocations.is_empty());
}

#[test]
fn attach_refuses_a_lun_of_another_domain_and_needs_level_9() {
    let mut group = Group::new();
    let mut old = World::founded_at(8);
    let reply = old.begin_as(request(99), group.attach.clone(), 0);
    assert!(matches!(reply, Reply::Refused(refusal) if refusal.reason == "FEATURE_LEVEL"));

    let other = group.world.add_block_domain("w1", "other", 4, 8);
    let mut layout = block::layout(&group.before, group.domain).unwrap().clone();
    layout.luns.extend(block::layout(&group.world.state, other).unwrap().luns.clone());
    let txn = group.world.begin(attach_luns(group.domain, "san", layout, DomainContents::default()));
    assert_eq!(group.world.refusal_of(txn).reason, "DOMAIN_PATH_TAKEN");
}
