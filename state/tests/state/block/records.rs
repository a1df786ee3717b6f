//! The owner records of a block domain: their comparison with the state, and the maps that a restore and an audit make
//! of them.

use crate::world;
use proptest::prelude::*;
use sdm_proto::batches::batches;
use sdm_proto::block::Allocation;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::BlockOptions;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::LayoutResult;
use sdm_proto::block::Lun;
use sdm_proto::block::MappedVolume;
use sdm_proto::block::NO_SLOT;
use sdm_proto::block::PlacementMap;
use sdm_proto::block::RecordPage;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::limits::COMMAND_BYTES_MAX;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::State;
use sdm_state::command::SessionRef;
use sdm_state::encoding::envelope::encode_command;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::records;
use sdm_state::shared_storage::records::Differences;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::catalog::Placement;
use sdm_state::tables::cluster::restore::ReadVolume;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::cluster::restore::VolumePresence;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::shared_storage::extents::Reuse;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::CreateBlockDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::gc_spec::Orphan;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;
use world::World;
use world::name;

const MIB: u64 = 1 << 20;
const EXTENTS: u32 = 32;

fn layout(extents: u32) -> BlockLayout {
    let luns = vec![Lun { path: "/dev/mapper/a".into(), wwid: "a".into(), bytes: u64::from(extents) * MIB }];
    BlockLayout {
        extent_bytes: MIB,
        extents,
        volume_slots: 8,
        mark_slots: 8,
        lockspace_offset: 0,
        leases_offset: 0,
        luns,
        removed: Default::default(),
    }
}

/// A worker `w1` and a block domain with extents of 1 MiB.
struct Fixture {
    world: World,
    worker: SessionRef,
    domain: DomainId,
}

impl Fixture {
    /// The domain has the raw disk `a` on the extents 0 and 1.
    fn new() -> Self {
        let (mut world, domain) = (World::founded(), DomainId::derive("block domain", &[]));
        let worker = world.open_worker("w1", "p1");
        let options = BlockOptions {
            devices: vec!["/dev/mapper/a".into()],
            extent_bytes: MIB,
            volumes: Some(8),
            io_timeout_s: 10,
        };
        let create = CreateBlockDomain { domain, name: name("san"), options, sanlock: false };
        world.begin(Spec::Domain(DomainChange::CreateBlock(Box::new(create))));
        let token = world.assignments("w1")[0].token;
        world.report(
            worker,
            token,
            Report::Layout(LayoutResult { layout: layout(EXTENTS), has_sanlock: false }.into()),
        );
        world.reach(worker, domain, 0);
        let mut fixture = Self { world, worker, domain };
        fixture.add_disk("a");
        fixture
    }

    fn begin_disk(&mut self, disk: &str) -> TxnId {
        let (domain, size, format, description) = (self.domain, 2 * MIB, Format::Raw, String::new());
        self.world.begin(Spec::CreateDisk { name: name(disk), domain, size, format, preallocated: false, description })
    }

    fn add_disk(&mut self, disk: &str) -> Placement {
        let txn = self.begin_disk(disk);
        let volume = self.world.state.txns.get(&txn).unwrap().marker.as_ref().unwrap().volumes[0];
        let size = 2 * MIB;
        let result = VolumeResult {
            volume,
            virtual_size: size,
            file_size: size,
            allocated_bytes: size,
            blake3: None,
            digest: None,
        };
        let token = self.world.assignments("w1").iter().find(|assignment| assignment.txn == txn).unwrap().token;
        self.world.report(self.worker, token, Report::Done { volumes: vec![result], bytes: size });
        self.placement(disk)
    }

    fn placement(&self, disk: &str) -> Placement {
        let state = &self.world.state;
        state.placements.get(&state.disk_named(&name(disk)).unwrap().placement).unwrap().clone()
    }

    fn delete(&mut self, disk: &str) {
        self.world.begin(Spec::DeleteDisk { disk: self.placement(disk).disk });
    }

    /// Deletes the garbage that can be deleted.
    fn collect(&mut self) {
        let garbage = self.world.state.garbage.values().map(|row| row.id).collect();
        self.world.apply(Command::Collect { garbage });
        self.world.work("w1", self.worker);
    }

    fn unhold_and_collect(&mut self) {
        for garbage in self.world.state.garbage.values().map(|row| row.id).collect::<Vec<_>>() {
            self.world.begin(Spec::Garbage(GarbageOrder::Unhold { garbage }));
        }
        self.collect();
    }

    /// What a scan finds if every map has all its records.
    fn scan(&self) -> RecordPage {
        let state = &self.world.state;
        let cluster = state.cluster_id();
        let published = state.placements.values().map(|row| (row.token, true));
        let garbage = state.garbage.values().map(|row| (row.creator, true));
        let running = state.attempts_of(world::worker_id("w1")).map(|(token, _)| (token, false));
        let found = |(token, is_published): (Token, bool)| {
            let map = block::placement_map(state, token.placement(cluster))?;
            Some(RecordedPlacement { map, token, cluster: cluster.uuid(), is_published, broken: Vec::new() })
        };
        let placements = published.chain(garbage).chain(running).filter_map(found).collect();
        RecordPage { layout: layout(EXTENTS), placements, damaged: Vec::new(), next_after: None }
    }

    fn compare(&self, before: &State, page: &RecordPage) -> Differences {
        records::compare(before, &self.world.state, self.domain, std::slice::from_ref(page))
    }

    fn differences(&self, page: &RecordPage) -> Differences {
        self.compare(&self.world.state, page)
    }

    fn restore(&mut self, backup: &State) {
        let (index, cluster_id) = (backup.applied_index(), ClusterId::derive("restored", &[]));
        let restore = RestoreAs { cluster_id, member: world::member("r1"), member_id: index + 1, index };
        (self.world.state, self.world.index) = (backup.clone().restored(restore), index);
        self.worker = self.world.open_worker("w1", "p2");
    }

    fn step(&mut self, step: Reconcile) {
        let command = Command::Reconcile(step);
        assert!(encode_command(&command).len() <= COMMAND_BYTES_MAX);
        assert_eq!(self.world.apply(command), Reply::Done);
    }

    /// The steps of a reconcile, except the last.
    fn record_maps(&mut self, page: &RecordPage) -> Differences {
        let (differences, domain) = (self.differences(page), self.domain);
        if let Some(layout) = differences.layout.clone() {
            self.step(Reconcile::Layout { domain, layout });
        }
        let chunks = differences.unmapped.iter().flat_map(records::chunks);
        for placements in batches(chunks, records::ENTRY_WEIGHT_MAX, records::weight) {
            self.step(Reconcile::Maps { domain, placements });
        }
        differences
    }

    fn release(&mut self) {
        self.step(Reconcile::Mapped { domain: self.domain });
        self.step(Reconcile::Adopted { domain: self.domain, epoch: 2 });
        self.step(Reconcile::Release { without: Vec::new() });
        self.world.reach(self.worker, self.domain, 0);
    }

    /// Restores a backup of the present state, and reconciles it with these records.
    fn restore_with(&mut self, page: &RecordPage) -> Differences {
        self.restore(&self.world.state.clone());
        let differences = self.record_maps(page);
        self.release();
        differences
    }

    /// Returns how many became garbage.
    fn adopt_orphans(&mut self, unmapped: &[RecordedPlacement]) -> u64 {
        let orphan = |found: &RecordedPlacement| {
            let records = Some(Box::new(found.clone()));
            Orphan { token: found.token, txn: None, bytes: 0, evidence: records::describe(found), records }
        };
        let order = GarbageOrder::AdoptOrphans { domain: self.domain, orphans: unmapped.iter().map(orphan).collect() };
        let txn = self.world.begin(Spec::Garbage(order));
        self.world.state.txns.get(&txn).unwrap().orphans_adopted()
    }

    fn free_extents(&self) -> u32 {
        (block::capacity(&self.world.state, self.domain).unwrap().free_bytes / MIB) as u32
    }

    fn garbage_of(&self, found: &RecordedPlacement) -> &Garbage {
        let placement = Some(PlacementId::from_uuid(found.map.placement));
        self.world.state.garbage.values().find(|row| row.placement == placement).expect("a garbage row")
    }

    fn map_of(&self, found: &RecordedPlacement) -> PlacementMap {
        block::placement_map(&self.world.state, PlacementId::from_uuid(found.map.placement)).expect("a map")
    }
}

/// Unpublished work of an early attempt of `cluster`, without a mark.
fn stray(cluster: ClusterId, ordinal: u32, slot: u32, runs: &[(u32, u32)]) -> RecordedPlacement {
    let token = Token { epoch: 1, index: 1, ordinal };
    let volume = VolumeId::derive("stray", &[&ordinal.to_be_bytes()]).uuid();
    let runs = runs.iter().map(|&(first, count)| ExtentRange { first, count }).collect();
    let volumes = vec![MappedVolume { allocation: Allocation { id: token, volume, slot, runs }, users: 1 }];
    let map = PlacementMap { placement: token.placement(cluster).uuid(), slot: None, volumes };
    RecordedPlacement { map, token, cluster: cluster.uuid(), is_published: false, broken: Vec::new() }
}

fn other_cluster() -> ClusterId {
    ClusterId::derive("other", &[])
}

fn first_allocation(page: &mut RecordPage) -> &mut Allocation {
    &mut page.placements[0].map.volumes[0].allocation
}

#[test]
fn maps_come_from_the_records_and_not_from_the_backup() {
    let mut fixture = Fixture::new();
    fixture.add_disk("deleted");
    fixture.delete("deleted");
    let backup = fixture.world.state.clone();
    fixture.collect();
    // It gets the extents that the backup's garbage had.
    let newer = fixture.add_disk("newer");
    fixture.begin_disk("unfinished");
    let page = fixture.scan();
    fixture.restore(&backup);
    assert!(fixture.record_maps(&page).damaged.is_empty());
    assert_eq!(fixture.free_extents(), 0);
    fixture.release();
    for found in &page.placements {
        assert_eq!(fixture.map_of(found), found.map);
    }
    assert_eq!(fixture.differences(&page), Differences::default());

    fixture.collect();
    let unfinished = fixture.garbage_of(&page.placements[2]);
    assert_eq!((unfinished.held.is_some(), unfinished.bytes), (true, 2 * MIB));
    assert_eq!((fixture.world.state.garbage.len(), fixture.free_extents()), (1, EXTENTS - 6));

    let placement = Placement { cluster: Some(backup.cluster_id()), ..newer };
    for _ in 0..2 {
        fixture.step(Reconcile::Discard { placement: placement.clone(), bytes: 0 });
    }
    assert_eq!(fixture.world.state.garbage.values().filter(|row| row.held.is_some()).count(), 2);
    fixture.unhold_and_collect();
    assert_eq!((fixture.world.state.garbage.len(), fixture.free_extents()), (0, EXTENTS - 2));
    let known = Reconcile::Discard { placement: fixture.placement("a"), bytes: 0 };
    assert_eq!(fixture.world.refused(Command::Reconcile(known)).reason, "NOT_ADOPTABLE");
}

#[test]
fn repeated_reconcile_adds_late_records_and_changes_nothing_once_mapped() {
    let mut fixture = Fixture::new();
    let mut page = fixture.scan();
    page.placements.push(stray(other_cluster(), 1, 5, &[(10, 1)]));
    fixture.restore(&fixture.world.state.clone());
    fixture.record_maps(&page);
    page.placements[1] = stray(other_cluster(), 1, 5, &[(10, 2)]);
    for _ in 0..2 {
        fixture.record_maps(&page);
        assert_eq!(fixture.map_of(&page.placements[1]), page.placements[1].map);
        assert_eq!(fixture.world.state.garbage.len(), 1);
    }
    fixture.release();
    let domain = fixture.domain;
    fixture.step(Reconcile::Maps { domain, placements: vec![stray(other_cluster(), 2, 6, &[(20, 1)])] });
    fixture.step(Reconcile::Layout { domain, layout: layout(64) });
    assert_eq!((fixture.world.state.extent_maps.len(), fixture.free_extents()), (2, EXTENTS - 4));
}

#[test]
fn layout_comes_from_the_luns_but_never_shrinks_under_a_map() {
    for extents in [16, 64] {
        let mut fixture = Fixture::new();
        let mut page = RecordPage { layout: layout(extents), ..fixture.scan() };
        page.placements.push(stray(other_cluster(), 1, 5, &[(extents - 1, 1)]));
        fixture.restore(&fixture.world.state.clone());
        fixture.record_maps(&page);
        let smaller = Reconcile::Layout { domain: fixture.domain, layout: layout(8) };
        assert_eq!(fixture.world.refused(Command::Reconcile(smaller)).reason, "LAYOUT_WRONG");
        fixture.release();
        assert_eq!(fixture.free_extents(), extents - 3);
    }
}

#[test]
fn unmapped_domain_gets_no_work_also_after_a_release_without_it() {
    let mut fixture = Fixture::new();
    fixture.add_disk("deleted");
    fixture.delete("deleted");
    let (page, domain) = (fixture.scan(), fixture.domain);
    fixture.restore(&fixture.world.state.clone());
    let early = fixture.world.refused(Command::Reconcile(Reconcile::Adopted { domain, epoch: 2 }));
    assert_eq!(early.hint.as_str(), "sdm backup reconcile");
    fixture.step(Reconcile::Release { without: vec![domain] });
    // The takeover has happened, so a worker's probe would succeed.
    fixture.world.reach(fixture.worker, domain, 0);
    assert_eq!(fixture.world.state.domains_to_probe(world::worker_id("w1")), []);
    let txn = fixture.begin_disk("b");
    assert_eq!(fixture.world.refusal_of(txn).hint.as_str(), "sdm backup reconcile");
    fixture.record_maps(&page);
    fixture.collect();
    assert_eq!((fixture.world.state.garbage.len(), fixture.world.state.grants.len()), (1, 0));

    fixture.release();
    assert_eq!(fixture.free_extents(), EXTENTS - 4);
    fixture.collect();
    assert_eq!((fixture.world.state.garbage.len(), fixture.free_extents()), (0, EXTENTS - 2));
}

#[test]
fn contested_slot_and_extent_stay_with_the_disk_which_is_damaged() {
    for (slot, runs) in [(0, [(10, 2)]), (5, [(1, 3)])] {
        let mut fixture = Fixture::new();
        let (mut page, disk) = (fixture.scan(), fixture.placement("a"));
        page.placements.insert(0, stray(other_cluster(), 1, slot, &runs));
        let differences = fixture.restore_with(&page);
        assert_eq!(fixture.map_of(&page.placements[1]), page.placements[1].map);
        let kept = fixture.map_of(&page.placements[0]).volumes.remove(0).allocation;
        assert_eq!((kept.slot, kept.extent_count()), (if slot == 0 { NO_SLOT } else { slot }, 2));

        let (volume, _) = differences.damaged_in(disk.id).next().expect("a damaged volume");
        let volumes = vec![ReadVolume { placement: disk.id, volume, presence: VolumePresence::Damaged }];
        fixture.step(Reconcile::MarkVolumes { volumes });
        let state = &fixture.world.state;
        assert!(state.why_illegal(state.volumes.get(&volume).unwrap()).unwrap().contains("owner records"));
        fixture.unhold_and_collect();
        let capacity = block::capacity(&fixture.world.state, fixture.domain).unwrap();
        assert_eq!((fixture.free_extents(), capacity.free_volume_slots), (EXTENTS - 2, 7));
    }
}

#[test]
fn mark_of_a_half_deleted_placement_claims_no_slot() {
    let mut fixture = Fixture::new();
    let mut page = fixture.scan();
    let mut leftover = RecordedPlacement { is_published: true, ..stray(other_cluster(), 1, 0, &[]) };
    leftover.map.slot = Some(3);
    page.placements.insert(0, leftover);
    let differences = fixture.restore_with(&page);
    assert_eq!(differences.damaged_in(fixture.placement("a").id).count(), 0);
    let map = fixture.map_of(&page.placements[0]);
    assert_eq!((map.slot, map.volumes), (Some(3), Vec::new()));
}

#[test]
fn extent_with_a_damaged_record_is_held_and_its_disk_is_damaged() {
    let mut fixture = Fixture::new();
    let mut page = RecordPage { damaged: vec![ExtentRange::one(1)], ..fixture.scan() };
    first_allocation(&mut page).truncate(1);
    let differences = fixture.restore_with(&page);
    assert_eq!(differences.damaged.values().collect::<Vec<_>>(), ["it uses 2 extents, but has owner records for 1"]);
    fixture.collect();
    assert!(fixture.garbage_of(&differences.unmapped[1]).held.is_some());
    assert_eq!(fixture.free_extents(), EXTENTS - 2);
}

#[test]
fn volume_of_a_damaged_mark_is_not_freed_with_the_placement_that_created_it() {
    for (has_old_mark, has_copy) in [(false, false), (true, false), (true, true)] {
        let mut fixture = Fixture::new();
        let disk = fixture.placement("a").disk;
        fixture.world.begin(Spec::CreateSnapshot { disk, name: name("s"), description: String::new() });
        fixture.world.work("w1", fixture.worker);
        let mut page = fixture.scan();
        let whole = page.placements[0].map.clone();
        let base = page.placements[0].map.volumes.remove(0).allocation;
        page.placements[1].map.slot.take_if(|_| !has_old_mark);
        if has_copy {
            page.placements.push(stray(other_cluster(), 1, 5, &[(10, 2)]));
            page.placements[2].map.volumes[0].allocation.volume = base.volume;
        }
        fixture.restore_with(&page);
        assert!(fixture.world.state.extent_maps.values().all(|map| map.reuse == Reuse::Last));
        assert_eq!(fixture.garbage_of(&page.placements[1]).held.is_some(), !has_old_mark || has_copy);
        assert_eq!(fixture.map_of(&page.placements[0]) == whole, !has_copy);
        fixture.collect();
        assert_eq!(fixture.world.state.allocations.get(&base.id).unwrap().allocation, base);
    }
}

#[test]
fn scattered_placement_is_mapped_in_entries_that_fit() {
    let mut fixture = Fixture::new();
    let runs: Vec<_> = (1..5_000).map(|index| (2 * index, 1)).collect();
    let mut page = RecordPage { layout: layout(10_000), ..fixture.scan() };
    page.placements.push(stray(other_cluster(), 1, 5, &runs));
    assert!(records::chunks(&page.placements[1]).len() > 1);
    fixture.world.checks_each_entry = false;
    fixture.restore(&fixture.world.state.clone());
    fixture.record_maps(&page);
    assert_eq!(fixture.map_of(&page.placements[1]), page.placements[1].map);
}

#[test]
fn comparison_names_what_is_wrong_with_a_volume() {
    let fixture = Fixture::new();
    let damage = |change: &dyn Fn(&mut RecordPage)| {
        let mut page = fixture.scan();
        change(&mut page);
        fixture.differences(&page).damaged.into_values().collect::<String>()
    };
    assert_eq!(damage(&|_| {}), "");
    assert_eq!(damage(&|page| page.placements.clear()), "its owner records are missing");
    assert_eq!(damage(&|page| page.damaged.push(ExtentRange::one(1))), "the owner record of extent 1 is damaged");
    assert!(damage(&|page| first_allocation(page).truncate(1)).starts_with("it uses 2 extents"));
    assert!(
        damage(&|page| first_allocation(page).runs = vec![ExtentRange::one(1), ExtentRange::one(0)])
            .contains("other extents")
    );
    assert!(damage(&|page| first_allocation(page).slot = 4).contains("metadata slot 4"));
    let broken = |page: &mut RecordPage| page.placements[0].broken = vec![first_allocation(page).id];
    assert!(damage(&broken).contains("lack a position"));
    let overwritten = |page: &mut RecordPage| {
        first_allocation(page).truncate(1);
        page.placements.push(stray(other_cluster(), 1, 5, &[(1, 1)]));
    };
    assert_eq!(damage(&overwritten), "the owner record of extent 1 names another volume");
}

#[test]
fn work_during_a_scan_is_no_difference() {
    let mut fixture = Fixture::new();
    let before = fixture.world.state.clone();
    let mut pages = vec![fixture.scan()];
    fixture.add_disk("b");
    pages.push(fixture.scan());
    fixture.delete("a");
    fixture.delete("b");
    fixture.collect();
    fixture.begin_disk("c");
    pages.push(fixture.scan());
    for page in &pages {
        assert_eq!(fixture.compare(&before, page), Differences::default());
    }
    // The running attempt has written no record yet, and an extension has written its layout.
    let page = RecordPage { layout: layout(64), placements: Vec::new(), ..fixture.scan() };
    assert_eq!(fixture.differences(&page), Differences { layout: Some(layout(64)), ..Differences::default() });
    fixture.world.begin(Spec::Domain(DomainChange::Extend { domain: fixture.domain, devices: Vec::new() }));
    assert_eq!(fixture.differences(&page), Differences::default());
}

#[test]
fn records_on_free_extents_become_garbage_that_is_held_without_proof() {
    let mut fixture = Fixture::new();
    let mut page = RecordPage { damaged: vec![ExtentRange::one(20)], ..fixture.scan() };
    let own = fixture.world.state.cluster_id();
    let published = RecordedPlacement { is_published: true, ..stray(own, 3, 7, &[(14, 1)]) };
    page.placements.extend([stray(own, 1, 0, &[(10, 1)]), stray(other_cluster(), 2, 6, &[(12, 1)]), published]);
    let unmapped = fixture.differences(&page).unmapped;
    assert_eq!(fixture.adopt_orphans(&unmapped), 4);
    assert_eq!(fixture.adopt_orphans(&unmapped), 0);
    let held = page.placements[1..].iter().chain(unmapped.last()).map(|found| fixture.garbage_of(found).held.is_some());
    assert_eq!(held.collect::<Vec<_>>(), [false, true, true, true]);
    // Its deletion must not clear the metadata of disk `a`.
    assert_eq!(fixture.map_of(&page.placements[1]).volumes[0].allocation.slot, NO_SLOT);
    assert_eq!((fixture.differences(&page), fixture.free_extents()), (Differences::default(), EXTENTS - 6));
    fixture.unhold_and_collect();
    assert_eq!(fixture.free_extents(), EXTENTS - 2);

    // The space is retired now, and a late write has put a record there again.
    assert!(fixture.world.state.extent_maps.values().any(|map| map.reuse == Reuse::Retired));
    assert_eq!(fixture.differences(&page).unmapped, unmapped);
    assert_eq!((fixture.adopt_orphans(&unmapped), fixture.free_extents()), (4, EXTENTS - 6));
}

#[test]
fn orphan_gets_no_extent_that_was_granted_after_the_scan() {
    let mut fixture = Fixture::new();
    let mut page = fixture.scan();
    page.placements.push(stray(other_cluster(), 1, 5, &[(2, 2)]));
    let unmapped = fixture.differences(&page).unmapped;
    fixture.begin_disk("b");
    assert_eq!((unmapped.len(), fixture.adopt_orphans(&unmapped)), (1, 0));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, ..ProptestConfig::default() })]

    /// `World` checks after each entry that no extent or slot has two owners, or is beyond the layout.
    #[test]
    fn any_records_give_each_extent_one_owner(
        claims in prop::collection::vec((1..5_u32, 0..10_u32, 0..10_u32, 0..40_u32, 0..6_u32, any::<bool>()), 1..12),
    ) {
        let mut fixture = Fixture::new();
        let mut page = fixture.scan();
        for &(ordinal, slot, mark, first, count, is_published) in &claims {
            let mut found = RecordedPlacement { is_published, ..stray(other_cluster(), ordinal, slot, &[(first, count)]) };
            found.map.slot = Some(mark);
            page.placements.push(found);
        }
        fixture.restore_with(&page);
        let is_claimed = |extent: &u32| *extent < 2 || claims.iter().any(|claim| (claim.3..claim.3 + claim.4).contains(extent));
        prop_assert_eq!(fixture.free_extents(), EXTENTS - (0..EXTENTS).filter(is_claimed).count() as u32);
    }
}
