//! Which deletion releases a volume, and a naive model of that for the random histories.

use crate::world;
use crate::world::done_with;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::BuildChain;
use sdm_proto::order::DeletePlacement;
use sdm_proto::order::LayerSource;
use sdm_proto::order::Order;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::command::SessionRef;
use sdm_state::tables::garbage::Garbage;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;
use std::collections::BTreeMap;
use world::Scene;
use world::World;

fn volumes_of(garbage: &Garbage) -> Vec<VolumeId> {
    garbage.trash.as_ref().map_or(&garbage.volumes, |trash| &trash.disk.volumes).clone()
}

/// A deletion's domain and garbage, and the volumes that it releases.
fn deletion(state: &State, order: &Order) -> Option<(DomainId, Token, Option<Vec<VolumeId>>)> {
    let Order::DeletePlacement(order) = order else { return None };
    let name = |row: &Garbage| row.id.dot_name(row.cluster.unwrap_or(state.cluster_id()));
    let garbage = state.garbage.values().find(|row| name(row) == order.deletion_dot_name).expect("its garbage");
    let released = order.released.as_ref().map(|ids| ids.iter().copied().map(VolumeId::from_uuid).collect());
    Some((DomainId::from_uuid(order.domain.domain), garbage.id, released))
}

/// Whether a disk, an attempt or garbage other than `but` names the volume.
fn is_named(state: &State, domain: DomainId, volume: VolumeId, but: Token) -> bool {
    let mut disks = state.disks.values().filter(|disk| state.domain_of(disk).is_some_and(|row| row.id == domain));
    let mut garbage = state.garbage.values().filter(|row| row.id != but && row.place.domain == domain);
    let mut assignments = state.workers.values().flat_map(|row| state.assignments(row.identity.id, usize::MAX));
    disks.any(|disk| disk.volumes.contains(&volume))
        || garbage.any(|row| volumes_of(row).contains(&volume))
        || assignments.any(|assignment| {
            let Order::BuildChain(BuildChain { placement, layers, .. }) = assignment.order else { return false };
            let mut layers = layers.iter().zip(&placement.volumes);
            placement.domain.domain == domain.uuid()
                && layers.any(|(from, spec)| *from == LayerSource::Link && spec.volume == volume.uuid())
        })
}

/// Asserts that no order releases a volume that is still named.
pub fn assert_none_is_early(state: &State) {
    for assignment in state.workers.values().flat_map(|row| state.assignments(row.identity.id, usize::MAX)) {
        let Some((domain, garbage, Some(released))) = deletion(state, &assignment.order) else { continue };
        for volume in released {
            assert!(!is_named(state, domain, volume, garbage), "{garbage} releases {volume} early");
        }
    }
}

/// Runs the open deletions as a domain without hard links does, each by the order that it had before any ended. Asserts
/// that the deletion of a volume's last placement releases it, and that no other does.
pub fn delete_without_links(world: &mut World, sessions: &BTreeMap<&'static str, SessionRef>) {
    let open: Vec<_> = sessions.iter().map(|(worker, session)| (*session, world.assignments(worker))).collect();
    for (session, assignments) in open {
        for assignment in assignments {
            let Some((domain, garbage, released)) = deletion(&world.state, &assignment.order) else { continue };
            let Some(released) = released else {
                let wait = Report::Failed { reason: "IO_FAILED".into(), message: "waits".into(), hint: String::new() };
                world.report(session, assignment.token, wait);
                continue;
            };
            let mut last = world.state.garbage.get(&garbage).map(volumes_of).unwrap();
            last.retain(|volume| !is_named(&world.state, domain, *volume, garbage));
            assert_eq!(released, last, "{garbage}");
            world.report(session, assignment.token, done_with(&assignment.order, &assignment.stream).unwrap());
        }
    }
}

/// Assigns the deletion of all garbage, and returns what each open deletion releases.
fn collect(scene: &mut Scene) -> Vec<Option<Vec<VolumeId>>> {
    let garbage = scene.world.state.garbage.values().map(|row| row.id).collect();
    scene.world.apply(Command::Collect { garbage });
    let orders = scene.world.assignments("w1").into_iter().map(|assignment| assignment.order);
    orders.filter_map(|order| Some(deletion(&scene.world.state, &order)?.2)).collect()
}

fn leaf(scene: &Scene) -> VolumeId {
    *scene.world.state.disks.get(&scene.disk).unwrap().volumes.last().unwrap()
}

#[test]
fn a_deletion_releases_only_what_the_disk_has_dropped() {
    let mut scene = Scene::new();
    let base = leaf(&scene);
    scene.commit(scene.snapshot("s1"));
    let dropped = leaf(&scene);
    scene.commit(Spec::RevertSnapshot { disk: scene.disk, volume: base, discard_newer: false });
    assert_eq!(collect(&mut scene), [Some(vec![]), Some(vec![dropped])]);
}

#[test]
fn the_later_of_two_deletions_waits_and_then_releases_what_they_shared() {
    let mut scene = Scene::new();
    let base = leaf(&scene);
    scene.commit(scene.snapshot("s1"));
    let shared = leaf(&scene);
    scene.commit(scene.snapshot("s2"));
    let top = leaf(&scene);
    scene.commit(Spec::RevertSnapshot { disk: scene.disk, volume: base, discard_newer: true });
    assert_eq!(collect(&mut scene), [Some(vec![]), Some(vec![]), None]);
    for assignment in scene.world.assignments("w1") {
        if matches!(assignment.order, Order::DeletePlacement(DeletePlacement { released: Some(_), .. })) {
            scene.world.report(
                scene.worker,
                assignment.token,
                done_with(&assignment.order, &assignment.stream).unwrap(),
            );
        }
    }
    assert_eq!(collect(&mut scene), [Some(vec![shared, top])]);
}
