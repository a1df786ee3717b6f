//! A backup without a quorum must not delete anything because of an entry that may never have been committed.

use crate::world::World;
use sdm_state::Command;
use sdm_state::invariants;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;

#[test]
fn only_garbage_that_depends_on_unconfirmed_entries_is_held() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    let [certain, purged, late] = ["certain", "purged", "late"].map(|disk| world.add_disk("w1", session, disk, domain));
    let delete = |world: &mut World, disk| {
        world.begin(Spec::DeleteDisk { disk });
        world.state.garbage.values().next_back().expect("its garbage").id
    };
    let certain = delete(&mut world, certain);
    world.begin(Spec::Garbage(GarbageOrder::SetRetention { domain, retention_ms: Some(3_600_000) }));
    let purged = delete(&mut world, purged);
    let committed = world.state.clone();
    assert_eq!(committed.clone().hold_unconfirmed_garbage(&committed), 0);

    world.begin(Spec::Garbage(GarbageOrder::PurgeTrash { garbage: vec![purged] }));
    world.begin(Spec::Garbage(GarbageOrder::SetRetention { domain, retention_ms: Some(0) }));
    let late = delete(&mut world, late);
    world.apply(Command::Collect { garbage: vec![certain, purged, late] });
    let mut state = world.state.clone();
    assert_eq!(state.hold_unconfirmed_garbage(&committed), 2);
    let is_held = |id| state.garbage.get(&id).expect("it is not deleted yet").held.is_some();
    assert_eq!([certain, purged, late].map(is_held), [false, true, true]);
    assert_eq!(invariants::check(&state), Ok(()));
}
