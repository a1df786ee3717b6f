//! Tests the feature level that a worker reports, and the level that is inferred for a worker that reports none.

use crate::world::World;
use crate::world::identity;
use crate::world::worker_id;
use sdm_proto::feature_level::FEATURE_LEVEL_MAX;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::tables::cluster::workers::WorkerIdentity;

fn registration(version: &str, feature_level: u32) -> Command {
    let identity = WorkerIdentity { version: version.into(), feature_level, ..identity("w1", version) };
    Command::OpenSession(OpenSession { owner: SessionOwner::Worker(identity), ttl_ms: 10_000, nonce: version.into() })
}

fn register(world: &mut World, version: &str, feature_level: u32) -> SessionRef {
    let reply = world.apply(registration(version, feature_level));
    let Reply::Session { session, .. } = reply else { panic!("{reply:?}") };
    session
}

fn supported_levels(state: &State) -> Vec<u32> {
    let worker = state.workers.get(&worker_id("w1")).unwrap();
    (7..=13).filter(|level| worker.supports(*level)).collect()
}

#[test]
fn a_reported_level_counts_instead_of_the_version() {
    let mut world = World::founded();
    register(&mut world, "0.3.0", 12);
    assert_eq!(supported_levels(&world.state), [7, 8, 9, 10, 11, 12]);
    let reloaded = State::from_rows(world.state.to_rows()).unwrap();
    assert_eq!(supported_levels(&reloaded), [7, 8, 9, 10, 11, 12]);
}

#[test]
fn the_version_gives_the_level_of_a_worker_that_reports_none() {
    for (version, level) in [("0.2.1", 8), ("0.3.0", 9), ("0.4.0", 10), ("0.5.0", 11), ("0.30.0", 11)] {
        let mut world = World::founded_at(10);
        register(&mut world, version, 0);
        assert_eq!(supported_levels(&world.state), Vec::from_iter(7..=level), "{version}");
    }
}

/// One worker that seems older turns off the stamps of the whole cluster. A new release needs a new case in `supports`.
#[test]
fn a_worker_of_this_release_supports_every_level_although_its_level_was_not_recorded() {
    let mut world = World::founded_at(10);
    register(&mut world, env!("CARGO_PKG_VERSION"), 0);
    assert_eq!(supported_levels(&world.state), Vec::from_iter(7..=FEATURE_LEVEL_MAX));
}

#[test]
fn a_worker_of_the_first_release_is_known_by_its_flag() {
    let mut world = World::founded();
    let session = register(&mut world, "0.1.0", 0);
    world.apply(Command::ReportOldWorker { session });
    assert_eq!(supported_levels(&world.state), [7]);
}

#[test]
fn a_downgraded_worker_loses_its_reported_level() {
    let mut world = World::founded();
    register(&mut world, "0.5.0", 11);
    world.lose("w1");
    register(&mut world, "0.4.0", 0);
    assert_eq!(supported_levels(&world.state), [7, 8, 9, 10]);
}

#[test]
fn no_level_of_a_worker_is_stored_below_level_11() {
    let mut world = World::founded_at(10);
    assert_eq!(world.refused(registration("0.5.0", 11)).reason, "FEATURE_LEVEL");
    register(&mut world, "0.5.0", 0);
    let row = serde_json::to_value(world.state.workers.get(&worker_id("w1")).unwrap()).unwrap();
    assert_eq!(row["identity"]["version"], "0.5.0");
    assert_eq!(row["identity"].get("feature_level"), None);
}
