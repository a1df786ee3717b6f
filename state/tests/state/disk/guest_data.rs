//! How the state protects guest data against changes made outside sdm: refcount repair, hash checks before a merge in
//! place, accepted volumes, and the volume lists of garbage.

use crate::world;
use crate::world::done_with;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::BuildChain;
use sdm_proto::order::DeletePlacement;
use sdm_proto::order::HashVolume;
use sdm_proto::order::Order;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;
use world::Fixture;
use world::name;

impl Fixture {
    fn chain(&self) -> Vec<VolumeId> {
        self.world.state.disks.get(&self.disk).unwrap().volumes.clone()
    }

    fn volume(&self, id: VolumeId) -> &Volume {
        self.world.state.volumes.get(&id).unwrap()
    }

    fn refuse(&mut self, txn: TxnId, reason: &str) {
        let refusal = Refusal::new(Class::Precondition, reason.parse().unwrap(), "refused");
        self.world.report(self.worker, self.step(txn).token, Report::Refused(refusal));
    }

    pub fn snapshot(&self, snapshot: &str) -> Spec {
        Spec::CreateSnapshot { disk: self.disk, name: name(snapshot), description: String::new() }
    }
}

#[test]
fn a_dirty_leaf_is_repaired_in_place_before_it_is_frozen() {
    for clones in [false, true] {
        let mut fixture = Fixture::new();
        let leaf = fixture.chain()[0];
        let clone =
            Spec::CloneLinked { disk: fixture.disk, snapshot: None, name: name("clone"), description: String::new() };
        let txn = fixture.world.begin(if clones { clone } else { fixture.snapshot("s1") });
        assert!(matches!(fixture.step(txn).order, Order::BuildChain(BuildChain { repair: None, .. })));
        fixture.refuse(txn, "QCOW2_DIRTY");
        assert!(
            matches!(fixture.step(txn).order, Order::BuildChain(BuildChain { repair, .. }) if repair == Some(leaf.uuid()))
        );
        assert_eq!(fixture.volume(leaf).blake3, None, "the repair changes the file");
        fixture.succeed(txn);
        if clones {
            assert!(matches!(fixture.step(txn).order, Order::BuildChain(BuildChain { repair: None, .. })));
            fixture.succeed(txn);
        }
        assert!(matches!(fixture.world.phase(txn), Phase::Committed(_)));
    }
}

#[test]
fn a_repair_keeps_its_locks_until_the_worker_reports_or_is_fenced() {
    let mut fixture = Fixture::new();
    let txn = fixture.world.begin(fixture.snapshot("s1"));
    fixture.refuse(txn, "QCOW2_DIRTY");
    fixture.world.apply(Command::Abort { txn, reason: "no".into() });
    assert_eq!(fixture.world.phase(txn), &Phase::Running);
    fixture.succeed(txn);
    assert_eq!(fixture.world.refusal_of(txn).reason, "ABORTED");
    assert_eq!(fixture.chain().len(), 1);

    let txn = fixture.world.begin(fixture.snapshot("s1"));
    fixture.refuse(txn, "QCOW2_DIRTY");
    fixture.world.apply(Command::ExpireSessions { sessions: vec![fixture.worker] });
    fixture.world.pass(3_600_000);
    assert_eq!(fixture.world.state.txns.get(&txn).unwrap().phase_name(), "fencing");
}

#[test]
fn a_leaf_that_stays_dirty_is_not_frozen() {
    for (level, refusals) in [(7, 1), (FEATURE_LEVEL_MAX, 2)] {
        let mut fixture = Fixture::at_level(level);
        let txn = fixture.world.begin(fixture.snapshot("s1"));
        for _ in 0..refusals {
            fixture.refuse(txn, "QCOW2_DIRTY");
        }
        assert_eq!(fixture.world.refusal_of(txn).reason, "QCOW2_DIRTY");
    }
}

#[test]
fn a_merge_in_place_keeps_the_hash_of_its_target_until_that_is_verified() {
    let mut fixture = Fixture::new();
    fixture.commit(fixture.snapshot("s1"));
    let [base, leaf] = fixture.chain()[..] else { panic!("two volumes") };
    fixture.commit(Spec::AcceptVolume { disk: fixture.disk, volume: leaf });
    let recorded = fixture.volume(leaf).blake3;
    let merge = Spec::DeleteSnapshot { disk: fixture.disk, volume: base, in_place: true };

    let txn = fixture.world.begin(merge.clone());
    assert!(
        matches!(fixture.step(txn).order, Order::HashVolume(HashVolume { volume, .. }) if volume.volume == leaf.uuid() && volume.recorded.blake3.map(|hash| hash.0) == recorded)
    );
    fixture.refuse(txn, "HASH_MISMATCH");
    assert!(fixture.world.refusal_of(txn).hint.as_str().contains("sdm volume accept"));
    assert!(recorded.is_some() && fixture.volume(leaf).blake3 == recorded, "the mismatch stays on record");

    let txn = fixture.world.begin(merge);
    fixture.succeed(txn);
    assert!(matches!(fixture.step(txn).order, Order::MergeInPlace(_)));
    assert_eq!(fixture.volume(leaf).blake3, None);
}

#[test]
fn an_accepted_volume_takes_the_measured_hash_and_only_a_leaf_grows() {
    let mut fixture = Fixture::new();
    fixture.commit(fixture.snapshot("s1"));
    let [base, leaf] = fixture.chain()[..] else { panic!("two volumes") };
    let mut accept = |volume: VolumeId, virtual_size: u64| {
        let txn = fixture.world.begin(Spec::AcceptVolume { disk: fixture.disk, volume });
        let step = fixture.step(txn);
        assert!(matches!(step.order, Order::HashVolume(HashVolume { volume, .. }) if !volume.recorded.is_known()));
        let found = VolumeResult {
            volume,
            virtual_size,
            file_size: 5,
            allocated_bytes: 4,
            blake3: Some([3; 32]),
            digest: None,
        };
        fixture.world.report(fixture.worker, step.token, Report::Done { volumes: vec![found], bytes: 5 });
        let row = fixture.volume(volume);
        (fixture.world.phase(txn).as_str(), row.blake3 == Some([3; 32]), row.virtual_size)
    };
    assert_eq!(accept(base, 4096), ("aborted", false, 1 << 20));
    assert_eq!(accept(base, 2 << 20), ("committed", true, 1 << 20));
    assert_eq!(accept(leaf, 2 << 20), ("committed", true, 2 << 20));
}

#[test]
fn digests_are_recorded_from_level_8_and_verified() {
    for (level, recorded) in [(7, None), (8, Some([5; 32]))] {
        let mut fixture = Fixture::at_level(level);
        let leaf = fixture.volume(fixture.chain()[0]).clone();
        let mut export = |blake3, digest| {
            let txn = fixture.world.begin(Spec::ExportDisk { disk: fixture.disk });
            let Volume { id: volume, virtual_size, file_size, allocated_bytes, .. } = leaf;
            let volumes = vec![VolumeResult { volume, virtual_size, file_size, allocated_bytes, blake3, digest }];
            let token = fixture.step(txn).token;
            fixture.world.report(fixture.worker, token, Report::Done { volumes, bytes: 5 });
            (fixture.world.phase(txn).as_str(), fixture.volume(volume).digest)
        };
        assert_eq!(export(leaf.blake3, Some([5; 32])), ("committed", recorded));
        assert_eq!(export(None, Some([6; 32])), (if level == 8 { "aborted" } else { "committed" }, recorded));
    }
}

#[test]
fn an_old_worker_cannot_commit_a_read_of_a_volume_that_has_only_a_digest() {
    let mut fixture = Fixture::new();
    let Volume { id: volume, virtual_size, file_size, allocated_bytes, .. } = *fixture.volume(fixture.chain()[0]);
    let (accept, export) = (Spec::AcceptVolume { disk: fixture.disk, volume }, Spec::ExportDisk { disk: fixture.disk });
    let mut run = |spec, blake3, digest| {
        let txn = fixture.world.begin(spec);
        let volumes = vec![VolumeResult { volume, virtual_size, file_size, allocated_bytes, blake3, digest }];
        let token = fixture.step(txn).token;
        fixture.world.report(fixture.worker, token, Report::Done { volumes, bytes: 5 });
        fixture.world.phase(txn).as_str()
    };
    assert_eq!(run(accept, None, Some([5; 32])), "committed");
    assert_eq!(run(export, Some([6; 32]), None), "aborted");
}

#[test]
fn a_deletion_names_the_volumes_of_its_placement_and_which_of_them_are_live() {
    let mut fixture = Fixture::new();
    fixture.commit(fixture.snapshot("s1"));
    let [base, leaf] = fixture.chain()[..] else { panic!("two volumes") };
    fixture.commit(Spec::RevertSnapshot { disk: fixture.disk, volume: base, discard_newer: false });
    let garbage = fixture.world.state.garbage.values().map(|row| row.id).collect();
    fixture.world.apply(Command::Collect { garbage });
    let lists = fixture.world.assignments("w1").into_iter().filter_map(|assignment| match assignment.order {
        Order::DeletePlacement(DeletePlacement { volumes, live_volumes, .. }) => Some((volumes, live_volumes)),
        _ => None,
    });
    let (base, leaf) = (base.uuid(), leaf.uuid());
    assert_eq!(lists.collect::<Vec<_>>(), [(vec![base], vec![base]), (vec![base, leaf], vec![base])]);
}

/// A raw disk with one snapshot, and the running transaction that deletes it.
fn deleting_a_raw_base(level: u32) -> (Fixture, TxnId) {
    let mut fixture = Fixture::at_level(level);
    fixture.commit(fixture.snapshot("first"));
    let txn =
        fixture.world.begin(Spec::DeleteSnapshot { disk: fixture.disk, volume: fixture.chain()[0], in_place: false });
    (fixture, txn)
}

#[test]
fn a_merge_into_a_raw_base_is_raw_unless_a_worker_refuses_that() {
    for (level, refusals, format) in [(8, 0, "raw"), (8, 1, "qcow2"), (7, 0, "qcow2")] {
        let (mut fixture, txn) = deleting_a_raw_base(level);
        for _ in 0..refusals {
            fixture.refuse(txn, "QCOW2_UNSUPPORTED");
        }
        fixture.succeed(txn);
        assert_eq!((fixture.chain().len(), fixture.volume(fixture.chain()[0]).format.as_str()), (1, format));
    }
    let (mut fixture, txn) = deleting_a_raw_base(8);
    for _ in 0..2 {
        fixture.refuse(txn, "QCOW2_UNSUPPORTED");
    }
    assert!(matches!(fixture.world.phase(txn), Phase::Aborted(_)));
}

#[test]
fn a_merge_commits_the_format_that_it_ordered_if_the_level_rises_meanwhile() {
    let (mut fixture, txn) = deleting_a_raw_base(7);
    fixture.world.state.meta.feature_level = 8;
    fixture.succeed(txn);
    assert_eq!(fixture.volume(fixture.chain()[0]).format.as_str(), "qcow2");
}

#[test]
fn qcow2_is_not_preallocated_at_level_7() {
    let mut fixture = Fixture::at_level(7);
    let format = sdm_state::tables::catalog::Format::Qcow2;
    let txn = fixture.world.begin(Spec::ConvertDisk { disk: fixture.disk, format, preallocated: true });
    assert!(matches!(fixture.world.phase(txn), Phase::Refused(refusal) if refusal.reason == "BAD_PREALLOCATION"));
}

#[test]
fn a_qcow2_disk_stays_preallocated_only_if_the_worker_reserved_its_growth() {
    for (file_size, is_preallocated) in [(9 << 20, true), (2 << 20, false)] {
        let mut fixture = Fixture::new();
        let (disk, format) = (fixture.disk, sdm_state::tables::catalog::Format::Qcow2);
        fixture.commit(Spec::ConvertDisk { disk, format, preallocated: true });
        let txn = fixture.world.begin(Spec::ResizeDisk { disk, size: 8 << 20 });
        let step = fixture.step(txn);
        let Some(Report::Done { mut volumes, bytes }) = done_with(&step.order, &step.stream) else {
            panic!("no report")
        };
        volumes[0].file_size = file_size;
        fixture.world.report(fixture.worker, step.token, Report::Done { volumes, bytes });
        let leaf = fixture.volume(fixture.chain()[0]);
        assert_eq!((leaf.virtual_size, leaf.preallocated), (8 << 20, is_preallocated));
    }
}
