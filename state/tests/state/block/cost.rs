//! Checks that the operations on one disk of a block domain cost no more beside 10,000 volumes than beside 100.

use crate::cpu_time::cpu_time;
use crate::world::World;
use crate::world::member;
use crate::world::name;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PoolId;
use sdm_proto::ids::TxnId;
use sdm_state::Command;
use sdm_state::command::Found;
use sdm_state::fill::Fill;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::txn::Spec;
use std::time::Duration;

fn commit(world: &mut World, spec: Spec) {
    let id = TxnId::derive("cost", &[&world.index.to_be_bytes()]);
    world.begin_as(id, spec, 0);
    while !world.phase(id).is_final() {
        world.work("w1", world.session_of("w1"));
    }
    assert_eq!(world.phase(id).as_str(), "committed", "{:?}", world.phase(id));
}

fn collect(world: &mut World) {
    while !world.state.garbage.is_empty() {
        world.apply(Command::Collect { garbage: world.state.garbage.values().map(|row| row.id).collect() });
        world.work("w1", world.session_of("w1"));
    }
}

/// Moves long chains into a block domain, which is the quickest way to fill it.
fn filled(volumes: u64) -> (World, DomainId) {
    let (cluster_id, pool_id) = (ClusterId::derive("cost test", &[]), PoolId::derive("cost test", &[]));
    let found = Found { cluster_id, pool_id, epoch: 1, member: member("m1"), settings: Settings::default() };
    let mut world = World::empty();
    world.state = Fill { volumes, disks: volumes / 25, domains: 1, waiting: 0 }.state(found).expect("a state");
    (world.index, world.checks_each_entry) = (world.state.applied_index(), false);
    let (session, file) = (world.open_worker("w1", "p1"), world.state.domains.values().next().expect("a domain").id);
    world.reach(session, file, 1 << 39);
    let to = world.add_block_domain("w1", "san", u32::MAX / 2, 20_000);
    for disk in world.state.disks.values().map(|disk| disk.id).collect::<Vec<_>>() {
        commit(&mut world, Spec::MoveDisk { disk, to });
    }
    collect(&mut world);
    assert_eq!(block::capacity(&world.state, to).map(|at| u64::from(20_000 - at.free_volume_slots)), Some(volumes));
    (world, to)
}

fn life_of_a_disk(world: &mut World, domain: DomainId) {
    let (format, description) = (Format::Qcow2, String::new);
    let create = Spec::CreateDisk {
        name: name("a"),
        domain,
        size: 1 << 30,
        format,
        preallocated: false,
        description: description(),
    };
    commit(world, create);
    let disk = world.state.disk_named(&name("a")).expect("the disk").id;
    commit(world, Spec::CreateSnapshot { disk, name: name("s"), description: description() });
    commit(world, Spec::DeleteDisk { disk });
    collect(world);
}

#[test]
fn operations_do_not_scan_the_volumes_of_a_block_domain() {
    let mut worlds = [100, 10_000].map(filled);
    let mut best = [Duration::MAX; 2];
    // The worlds take turns, so that a busy period of the machine slows both.
    for _ in 0..10 {
        for ((world, domain), best) in worlds.iter_mut().zip(&mut best) {
            let ((), took) = cpu_time(|| life_of_a_disk(world, *domain));
            *best = took.min(*best);
        }
    }
    let [small, large] = best;
    println!("{small:?} beside 100 volumes, {large:?} beside 10,000");
    assert!(large < small * 3, "{small:?} beside 100 volumes, {large:?} beside 10,000");
}
