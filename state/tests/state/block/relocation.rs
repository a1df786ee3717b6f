//! Tests moves that keep sharing, between domains and off a draining LUN.

use super::fixture::BlockFixture;
use super::san::San;
use crate::live::fixture::assignment_of;
use crate::replicas::syncs::commit;
use crate::world::World;
use crate::world::block::lun;
use crate::world::identity;
use crate::world::name;
use sdm_proto::block::LunExtents;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::LayerSource;
use sdm_proto::order::Order;
use sdm_proto::token::Token;
use sdm_state::shared_storage::block;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::sessions::SessionRef;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;

fn clone_of(world: &mut World, disk: DiskId, clone: &str) -> DiskId {
    commit(world, Spec::CloneLinked { disk, snapshot: None, name: name(clone), description: String::new() });
    world.state.disk_named(&name(clone)).unwrap().id
}

fn allocations(world: &World, disk: DiskId) -> Vec<Token> {
    world.state.extent_maps.get(&world.state.disks.get(&disk).unwrap().placement).unwrap().allocations.clone()
}

fn add_lun(world: &mut World, domain: DomainId) {
    commit(world, Spec::Domain(DomainChange::Extend { domain, devices: vec![lun("second", 1)] }));
}

/// The requests that mark and unmark the second LUN, as if it held exactly the base of this disk.
fn marks_of_base(world: &World, disk: DiskId) -> Option<[Spec; 2]> {
    let disk = world.state.disks.get(&disk)?;
    let domain = world.state.domain_of(disk)?.id;
    let wwid = block::layout(&world.state, domain)?.luns.get(1)?.wwid.clone();
    let extents = block::allocation_of(&world.state, disk.placement, disk.volumes[0])?.runs.iter().copied().collect();
    let lun = LunExtents { wwid, extents };
    Some([true, false].map(|is_on| Spec::Domain(DomainChange::Drain { domain, lun: lun.clone(), is_on })))
}

/// For random histories: begins to move the disk's base, or adds the LUN that this needs.
pub fn drain_base(world: &mut World, disk: DiskId) {
    let domain = world.state.domain_of(world.state.disks.get(&disk).unwrap()).unwrap().id;
    let Some([mark, unmark]) = marks_of_base(world, disk) else {
        world.begin(Spec::Domain(DomainChange::Extend { domain, devices: vec![lun("second", 1)] }));
        return;
    };
    for spec in [mark, Spec::RelocateDisk { disk, to: domain }, unmark] {
        world.begin(spec);
    }
}

fn layers(world: &World, txn: TxnId) -> Vec<LayerSource> {
    let Order::BuildChain(order) = assignment_of(world, txn).expect("an attempt").1.order else { panic!("no build") };
    order.layers
}

pub fn golden_scenario(world: &mut World, session: SessionRef, domain: DomainId) {
    let to = world.add_domain("w1", session, "successor");
    let disk = world.add_disk("w1", session, "relocated", domain);
    let clone = clone_of(world, disk, "relocated-clone");
    for disk in [disk, clone] {
        commit(world, Spec::RelocateDisk { disk, to });
    }
}

/// A disk of four extents and its linked clone, in a domain with two LUNs.
fn with_clone() -> (San, [DiskId; 2]) {
    let mut san = San::new();
    add_lun(&mut san.world, san.domain);
    let disk = san.add_disk("a", 4);
    let clone = clone_of(&mut san.world, disk, "b");
    san.collect();
    (san, [disk, clone])
}

#[track_caller]
fn assert_waits(san: &mut San, spec: Spec) {
    let txn = san.world.begin(spec);
    assert_eq!(san.world.phase(txn).as_str(), "waiting");
    san.abort(txn);
}

#[test]
fn the_second_user_waits_for_the_first_and_links_its_copy_under_a_lock() {
    let (mut san, [a, b]) = with_clone();
    for to in [san.file, san.domain] {
        let first = san.world.begin(Spec::RelocateDisk { disk: a, to });
        assert_waits(&mut san, Spec::RelocateDisk { disk: b, to });
        san.finish(first);
        san.collect();
        let second = san.world.begin(Spec::RelocateDisk { disk: b, to });
        assert!(matches!(layers(&san.world, second)[..], [LayerSource::LinkCopy(_), LayerSource::Bytes { .. }]));
        assert!(san.world.state.chain(b).next().unwrap().has_equal_copies, "no comparison is needed");
        assert_waits(&mut san, Spec::DeleteDisk { disk: a });
        san.finish(second);
        san.collect();
    }
    assert_eq!(allocations(&san.world, a)[0], allocations(&san.world, b)[0]);
}

#[test]
fn within_a_domain_only_draining_volumes_are_copied_and_a_cancel_changes_no_order() {
    let (mut san, [a, b]) = with_clone();
    let to = san.domain;
    assert_eq!(san.refusal(Spec::RelocateDisk { disk: a, to }).reason, "ALREADY_THERE");
    let [mark, unmark] = marks_of_base(&san.world, a).unwrap();
    san.commit(mark);
    let txn = san.world.begin(Spec::RelocateDisk { disk: a, to });
    commit(&mut san.world, unmark);
    assert!(matches!(layers(&san.world, txn)[..], [LayerSource::Bytes { .. }, LayerSource::Link]));
    san.finish(txn);
    san.collect();
    assert_eq!(san.used(), 10);
    san.commit(Spec::RelocateDisk { disk: b, to });
    san.collect();
    assert_eq!(allocations(&san.world, a)[0], allocations(&san.world, b)[0]);
    assert_eq!(san.used(), 6);
}

/// Gives the base of the first disk a second copy, in the file domain or in its own.
fn with_two_copies(is_within: bool) -> (San, DiskId) {
    let (mut san, [disk, _]) = with_clone();
    if is_within {
        drain_base(&mut san.world, disk);
    } else {
        san.world.begin(Spec::RelocateDisk { disk, to: san.file });
    }
    san.collect();
    (san, disk)
}

#[test]
fn a_volume_with_two_copies_is_not_accepted() {
    for is_within in [true, false] {
        let (mut san, disk) = with_two_copies(is_within);
        let volume = san.world.state.chain(disk).next().unwrap().id;
        assert_eq!(san.refusal(Spec::AcceptVolume { disk, volume }).reason, "SHARED_VOLUME");
    }
}

#[test]
fn a_domain_with_one_of_two_copies_is_not_detached() {
    for is_within in [true, false] {
        let (mut san, _) = with_two_copies(is_within);
        let domain = san.domain;
        san.change(DomainChange::Maintenance { domain });
        let refusal = san.refusal(Spec::Domain(DomainChange::Detach { domain }));
        assert!(refusal.to_string().contains("--keep-sharing"), "{refusal}");
    }
}

#[test]
fn a_worker_of_release_0_3_gets_no_relocation() {
    let (mut san, [disk, _]) = with_clone();
    san.start(WorkerIdentity { version: "0.3.0".into(), ..identity("w2", "p1") });
    let [mark, _] = marks_of_base(&san.world, disk).unwrap();
    san.commit(mark);
    let spec = Spec::RelocateDisk { disk, to: san.domain };
    assert_eq!(san.at_w2(|san| san.refusal(spec.clone())).reason, "WORKER_TOO_OLD");
    let txn = san.world.begin(spec);
    san.world.lose("w1");
    san.world.pass(5_000);
    assert_eq!(san.attempt(txn), None);
}

#[test]
fn under_a_guest_the_leaf_gets_a_new_id_and_a_frozen_volume_has_one_stable_path() {
    let mut block = BlockFixture::new(64);
    let disk = block.fixture.disks[0];
    let to = block.fixture.domains[0];
    add_lun(&mut block.fixture.world, to);
    block.commit(Spec::CreateSnapshot { disk, name: name("first"), description: String::new() });
    block.fixture.start("w1", 0, &[0], BeginKind::Start);
    let [mark, _] = marks_of_base(&block.fixture.world, disk).unwrap();
    block.commit(mark);
    let before = allocations(&block.fixture.world, disk);
    let old_chain = block.fixture.world.state.disks.get(&disk).unwrap().volumes.clone();

    let txn = block.fixture.world.begin(Spec::RelocateDisk { disk, to });
    assert!(matches!(layers(&block.fixture.world, txn)[..], [LayerSource::Bytes { .. }, LayerSource::Mirror]));
    block.fixture.world.step_of(txn);
    assert_eq!(block.assigned("w1").unwrap().volumes.len(), 4, "the old base keeps its device");
    let linked: Vec<Token> = block.volumes("w1", 0).iter().map(|volume| volume.allocation.id).collect();
    assert_eq!(block.extend("w1", 0, 1), 2, "both leaves grow");
    block.report("w1");
    block.settle();
    block.assert_committed(txn);

    let after = allocations(&block.fixture.world, disk);
    assert_eq!(linked, [before[1], after[0], after[1]]);
    let state = &block.fixture.world.state;
    assert_eq!(state.disks.get(&disk).unwrap().volumes[0], old_chain[0]);
    assert!(!state.volumes.contains(&old_chain[1]));
    block.heal();
}

#[test]
fn the_disk_of_a_saved_vm_moves_only_within_its_domain() {
    let mut block = BlockFixture::new(64);
    let disk = block.fixture.disks[0];
    let [domain, to] = block.fixture.domains;
    add_lun(&mut block.fixture.world, domain);
    block.fixture.start("w1", 0, &[0], BeginKind::Start);
    block.fixture.end("w1", 0, true);
    block.settle();
    let txn = block.fixture.world.begin(Spec::RelocateDisk { disk, to });
    assert_eq!(block.fixture.world.refusal_of(txn).reason, "SAVED_STATE_STALE");
    let [mark, _] = marks_of_base(&block.fixture.world, disk).unwrap();
    block.commit(mark);
    block.commit(Spec::RelocateDisk { disk, to: domain });
    block.fixture.start("w1", 0, &[0], BeginKind::Restore);
}
