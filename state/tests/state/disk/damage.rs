//! Damage stays with its volume, and follows its data into new volumes.

use crate::histories;
use crate::histories::Coverage;
use crate::histories::Rng;
use crate::live;
use crate::tasks::leader;
use crate::world::World;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::replicas::CheckResult;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;

struct Site {
    world: World,
    session: SessionRef,
    domains: [DomainId; 2],
    disk: DiskId,
}

impl Site {
    /// Its disk has been moved, so it has a checksum.
    fn new() -> Self {
        let mut world = World::founded();
        let (session, first) = world.with_domain("w1", "d1");
        let domains = [first, world.add_domain("w1", session, "d2")];
        let disk = world.add_disk("w1", session, "disk", first);
        let mut site = Self { world, session, domains, disk };
        assert!(site.commits(Spec::MoveDisk { disk, to: domains[1] }));
        assert!(site.world.state.chain(disk).all(|volume| volume.has_checksum()));
        site
    }

    fn commits(&mut self, spec: Spec) -> bool {
        let id = self.world.begin(spec);
        for _ in 0..5 {
            self.world.work("w1", self.session);
        }
        self.world.phase(id).as_str() == "committed"
    }

    /// Gives all volumes of the disk this result.
    fn verify(&mut self, disk: DiskId, result: &CheckResult) {
        let row = self.world.state.disks.get(&disk).unwrap();
        let files = row.volumes.iter().map(|volume| (*volume, result.clone())).collect();
        self.world.apply(Command::RecordChecks { placement: row.placement, unix_ms: 1, files });
    }

    fn write(&mut self, disk: DiskId) -> bool {
        let attach = AttachmentChange::Attach { disk, worker: worker_id("w1"), access: Access::Write, session: None };
        let detach = AttachmentChange::Detach { disk, worker: None, stopped: false };
        self.commits(Spec::Attachment(attach)) && self.commits(Spec::Attachment(detach))
    }

    fn is_damaged(&self, disk: DiskId) -> bool {
        self.world.state.chain(disk).any(|volume| volume.fault().is_some())
    }

    fn snapshot(&mut self, disk: DiskId) -> Spec {
        Spec::CreateSnapshot { disk, name: name(&format!("s{}", self.world.index)), description: String::new() }
    }

    fn draw(&mut self, disk: DiskId, rng: &mut Rng) -> Spec {
        let (name, description) = (name(&format!("new{}", self.world.index)), String::new());
        let (to, format) = (rng.one_of(&self.domains), rng.one_of(&[Format::Raw, Format::Qcow2]));
        let volume = rng.one_of(&self.world.state.disks.get(&disk).unwrap().volumes);
        match rng.below(12) {
            0..=2 => self.snapshot(disk),
            3 | 4 => Spec::DeleteSnapshot { disk, volume, in_place: rng.chance(50) },
            5 => Spec::CloneLinked { disk, snapshot: None, name, description },
            6 => Spec::MoveDisk { disk, to },
            7 => Spec::RelocateDisk { disk, to },
            8 => Spec::ConvertDisk { disk, format, preallocated: false },
            9 => Spec::FlattenDisk { disk },
            10 => {
                Spec::ResizeDisk { disk, size: self.world.state.chain(disk).last().unwrap().virtual_size + (1 << 20) }
            }
            _ => {
                let (collapse, template) = (rng.chance(50), rng.chance(20));
                let (snapshot, format, preallocated) = (None, None, false);
                Spec::CopyDisk { disk, snapshot, name, description, to, format, preallocated, collapse, template }
            }
        }
    }

    fn fail(&mut self, spec: Spec, reason: Reason) -> TxnId {
        let id = self.world.begin(spec);
        let assignment = self.world.assignments("w1").into_iter().find(|at| at.txn == id).expect("an attempt");
        let refusal = Refusal::new(Class::Precondition, reason, "the data differs");
        self.world.report(self.session, assignment.token, Report::Refused(refusal));
        id
    }
}

fn damaged() -> CheckResult {
    CheckResult::Damaged("the digest differs".into())
}

#[test]
fn no_operation_and_no_verification_hides_damage_that_has_lost_its_checksum() {
    let mut coverage = Coverage::default();
    for seed in 0..u64::from(histories::count(30, 500)) {
        let (rng, mut site) = (&mut Rng(seed), Site::new());
        site.world.checks_each_entry = false;
        site.verify(site.disk, &damaged());
        assert!(site.write(site.disk));
        for _ in 0..25 {
            let disks: Vec<DiskId> = site.world.state.disks.values().map(|disk| disk.id).collect();
            let disk = rng.one_of(&disks);
            if rng.chance(20) {
                site.verify(disk, &CheckResult::Sound);
                site.write(disk);
            }
            let spec = site.draw(disk, rng);
            if site.commits(spec.clone()) {
                coverage.reach(spec.kind().to_owned());
            }
            for disk in site.world.state.disks.values() {
                assert!(site.is_damaged(disk.id), "seed {seed}: disk {} after {spec:?}", disk.name);
            }
        }
    }
    coverage.assert_reached(&[
        "snapshot-delete",
        "disk-move",
        "disk-convert",
        "disk-flatten",
        "disk-copy",
        "disk-resize",
    ]);
}

#[test]
fn damage_follows_its_data_through_the_merges_and_moves_of_a_running_vm() {
    let mut coverage = Coverage::default();
    for seed in 0..u64::from(histories::count(30, 500)) {
        let rng = &mut Rng(seed);
        let mut fixture = live::fixture::LiveFixture::stopped();
        let disk = fixture.root().id;
        let snapshot = |world: &World| Spec::CreateSnapshot {
            disk,
            name: name(&format!("s{}", world.index)),
            description: String::new(),
        };
        for _ in 0..3 {
            let spec = snapshot(&fixture.world);
            leader::commit(&mut fixture.world, spec);
        }
        let result = rng.one_of(&[0, 1]);
        let result = if result == 0 { damaged() } else { CheckResult::Suspect("a read has failed".into()) };
        let files = vec![(rng.one_of(&fixture.root().volumes), result)];
        fixture.world.apply(Command::RecordChecks { placement: fixture.root().placement, unix_ms: 1, files });
        fixture.start("w1");
        for _ in 0..8 {
            let volumes = fixture.root().volumes;
            let others = fixture.world.state.domains.values().map(|domain| domain.id);
            let to = others.rev().find(|id| fixture.world.state.domain_of_disk(disk) != Some(*id)).unwrap();
            let spec = match rng.below(5) {
                0 => Spec::MoveDisk { disk, to },
                1..=3 if volumes.len() > 1 => Spec::DeleteSnapshot {
                    disk,
                    volume: rng.one_of(&volumes[..volumes.len() - 1]),
                    in_place: rng.chance(30),
                },
                _ => snapshot(&fixture.world),
            };
            let id = fixture.world.begin(spec.clone());
            for _ in 0..10 {
                leader::work(&mut fixture.world);
            }
            coverage.reach(format!("{} {}", spec.kind(), fixture.world.phase(id).as_str()));
            assert!(fixture.world.state.chain(disk).any(|volume| volume.fault().is_some()), "seed {seed}: {spec:?}");
        }
    }
    coverage.assert_reached(&["snapshot-delete committed", "disk-move committed"]);
}

#[test]
fn only_an_operator_ends_damage_that_has_lost_its_checksum() {
    let mut site = Site::new();
    let disk = site.disk;
    site.verify(disk, &damaged());
    site.verify(disk, &CheckResult::Sound);
    assert!(!site.is_damaged(disk));
    site.verify(disk, &damaged());
    site.write(disk);
    site.verify(disk, &CheckResult::Sound);
    assert!(site.is_damaged(disk));
    let volume = site.world.state.chain(disk).next().unwrap().id;
    assert!(site.commits(Spec::AcceptVolume { disk, volume }));
    assert!(!site.is_damaged(disk));
}

#[test]
fn a_failed_read_makes_its_files_suspect_and_stops_a_revert_until_a_verification() {
    let mut site = Site::new();
    let (disk, to) = (site.disk, site.domains[0]);
    let snapshot = site.snapshot(disk);
    assert!(site.commits(snapshot));
    site.fail(Spec::MoveDisk { disk, to }, Reason::NoSpace);
    assert!(!site.is_damaged(disk));
    site.fail(Spec::MoveDisk { disk, to }, Reason::HashMismatch);
    let volume = site.world.state.chain(disk).next().unwrap().id;
    let revert = Spec::RevertSnapshot { disk, volume, discard_newer: false };
    let id = site.world.begin(revert.clone());
    assert_eq!(site.world.refusal_of(id).reason, Reason::VolumeDamaged);
    site.verify(disk, &CheckResult::Sound);
    assert!(site.commits(revert));
}

#[test]
fn a_sound_file_in_another_domain_does_not_end_the_damage_of_a_shared_volume() {
    let mut site = Site::new();
    let disk = site.disk;
    let clone = Spec::CloneLinked { disk, snapshot: None, name: name("clone"), description: String::new() };
    assert!(site.commits(clone));
    let clone = site.world.state.disk_named(&name("clone")).unwrap().id;
    assert!(site.commits(Spec::RelocateDisk { disk: clone, to: site.domains[0] }));
    site.verify(disk, &damaged());
    site.verify(clone, &CheckResult::Sound);
    assert!(site.is_damaged(clone));
    site.verify(disk, &CheckResult::Sound);
    assert!(!site.is_damaged(clone));
}

#[test]
fn each_disk_that_links_a_damaged_file_must_read_it_as_sound() {
    let mut site = Site::new();
    let disk = site.disk;
    let clone = |site: &mut Site, clone: &str| {
        assert!(site.commits(Spec::CloneLinked {
            disk,
            snapshot: None,
            name: name(clone),
            description: String::new()
        }));
        site.world.state.disk_named(&name(clone)).unwrap().id
    };
    let early = clone(&mut site, "early");
    site.verify(early, &damaged());
    let late = clone(&mut site, "late");
    for reader in [early, disk, late] {
        assert!(site.is_damaged(disk));
        site.verify(reader, &CheckResult::Sound);
    }
    assert!(!site.is_damaged(disk));
}
