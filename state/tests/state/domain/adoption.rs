//! Tests that a restored cluster adopts disks that the original cluster changed after the backup.

use crate::world;
use proptest::prelude::*;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::State;
use sdm_state::command::SessionRef;
use sdm_state::tables::catalog::Placement;
use sdm_state::tables::cluster::restore::DiskAdoption;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::txn::Spec;
use world::World;
use world::name;

/// A cluster with two domains and the disk `vm`, and its backup.
struct Original {
    world: World,
    worker: SessionRef,
    domains: [DomainId; 2],
    disk: DiskId,
    backup: State,
}

impl Original {
    fn new() -> Self {
        let mut world = World::founded();
        let (worker, first) = world.with_domain("w1", "d1");
        let domains = [first, world.add_domain("w1", worker, "d2")];
        let disk = world.add_disk("w1", worker, "vm", first);
        Self { backup: world.state.clone(), world, worker, domains, disk }
    }

    fn run(&mut self, spec: Spec) {
        let txn = self.world.begin(spec);
        while !self.world.phase(txn).is_final() {
            self.world.work("w1", self.worker);
        }
    }

    fn clone_disk(&mut self, disk: DiskId, clone: &str) {
        self.run(Spec::CloneLinked { disk, snapshot: None, name: name(clone), description: String::new() });
    }

    /// Restores the backup into a new cluster that takes over the domains.
    fn restore(&self) -> World {
        let (index, cluster_id) = (self.backup.applied_index(), ClusterId::derive("restored", &[]));
        let mut world = World::empty();
        let restore = RestoreAs { cluster_id, member: world::member("r1"), member_id: index + 1, index };
        (world.state, world.index) = (self.backup.clone().restored(restore), index);
        for domain in self.domains {
            world.apply(Command::Reconcile(Reconcile::Adopted { domain, epoch: 2 }));
        }
        world
    }

    fn placement(&self, state: &State, disk: DiskId) -> Placement {
        let row = state.placements.get(&state.disks.get(&disk).unwrap().placement).unwrap();
        Placement { cluster: Some(self.backup.cluster_id()), ..row.clone() }
    }

    fn adoption(&self, restored: &World, disk: DiskId) -> DiskAdoption {
        let state = &self.world.state;
        let row = state.disks.get(&disk).unwrap().clone();
        DiskAdoption {
            lost: Vec::new(),
            placement: self.placement(state, disk),
            volumes: row.volumes.iter().map(|id| state.volumes.get(id).unwrap().clone()).collect(),
            replaces: restored.state.disks.get(&disk).map(|known| known.placement),
            rejected: Vec::new(),
            disk: row,
        }
    }
}

fn adopt(adoption: DiskAdoption) -> Command {
    Command::Reconcile(Reconcile::AdoptDisk(Box::new(adoption)))
}

#[test]
fn unchosen_placement_is_held_and_adoption_is_idempotent() {
    let mut original = Original::new();
    original.run(Spec::MoveDisk { disk: original.disk, to: original.domains[1] });
    let mut restored = original.restore();
    let old = original.placement(&original.backup, original.disk);
    let adoption = DiskAdoption { rejected: vec![(old.clone(), 4096)], ..original.adoption(&restored, original.disk) };
    for _ in 0..2 {
        assert_eq!(restored.apply(adopt(adoption.clone())), Reply::Done);
        let garbage: Vec<_> = restored.state.garbage.values().map(|row| (row.placement, row.held.is_some())).collect();
        assert_eq!(garbage, [(Some(old.id), true)]);
    }
    assert_eq!(restored.state.disks.get(&original.disk), Some(&adoption.disk));
}

#[test]
fn clone_is_not_adopted_over_writable_source_volume() {
    let mut original = Original::new();
    original.clone_disk(original.disk, "clone");
    let clone = original.world.state.disk_named(&name("clone")).unwrap().id;
    let mut restored = original.restore();
    let refusal = restored.refused(adopt(original.adoption(&restored, clone)));
    assert!(refusal.reason == "NOT_ADOPTABLE" && refusal.hint.as_str().contains("adopt disk vm first"), "{refusal}");
    for disk in [original.disk, clone] {
        assert_eq!(restored.apply(adopt(original.adoption(&restored, disk))), Reply::Done);
    }
}

#[test]
fn adoption_violating_catalog_rules_is_refused() {
    let mut original = Original::new();
    original.run(Spec::CreateSnapshot { disk: original.disk, name: name("s1"), description: String::new() });
    let mut restored = original.restore();
    let breaks: [fn(&mut DiskAdoption); 5] = [
        |adoption| adoption.replaces = None,
        |adoption| adoption.volumes[1].parent = None,
        |adoption| adoption.volumes[1].virtual_size = 512,
        |adoption| adoption.placement.token.ordinal += 1,
        |adoption| adoption.placement.domain = DomainId::derive("unknown", &[]),
    ];
    for change in breaks {
        let mut adoption = original.adoption(&restored, original.disk);
        change(&mut adoption);
        restored.refused(adopt(adoption));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::histories::count(16, 64), rng_seed: proptest::test_runner::RngSeed::Fixed(22), ..ProptestConfig::default() })]

    /// `World::apply` checks every invariant after each adoption.
    #[test]
    fn adoption_in_any_order_rebuilds_chains(
        steps in prop::collection::vec((0..6_u8, any::<prop::sample::Index>()), 1..14),
        backup_after in 0..6_usize,
        backwards in any::<bool>(),
    ) {
        let mut original = Original::new();
        for (number, (kind, which)) in steps.into_iter().enumerate() {
            let disks: Vec<_> = original.world.state.disks.values().cloned().collect();
            let (row, label) = (which.get(&disks), format!("n{number}"));
            let (disk, volume) = (row.id, row.volumes[0]);
            match kind {
                0 => original.run(Spec::CreateSnapshot { disk, name: name(&label), description: String::new() }),
                1 => original.clone_disk(disk, &label),
                2 => original.run(Spec::MoveDisk { disk, to: original.domains[number % 2] }),
                3 => original.run(Spec::DeleteSnapshot { disk, volume, in_place: false }),
                4 => original.run(Spec::RevertSnapshot { disk, volume, discard_newer: true }),
                _ => original.run(Spec::FlattenDisk { disk }),
            }
            if number == backup_after {
                original.backup = original.world.state.clone();
            }
        }
        let mut restored = original.restore();
        let mut pending: Vec<DiskId> = original.world.state.disks.values().map(|disk| disk.id).collect();
        if backwards {
            pending.reverse();
        }
        for _ in 0..pending.len() {
            pending.retain(|disk| restored.apply(adopt(original.adoption(&restored, *disk))) != Reply::Done);
        }
        prop_assert_eq!(pending, []);
        prop_assert!(restored.state.disks.values().eq(original.world.state.disks.values()));
        let chains = |state: &State| state.volumes.values().map(|row| (row.id, row.parent)).collect::<Vec<_>>();
        prop_assert_eq!(chains(&restored.state), chains(&original.world.state));
    }
}
