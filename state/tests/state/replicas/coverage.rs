//! What a replica reports when its disks are not those that the operator has named.

use crate::live::fixture::LiveFixture;
use crate::live::fixture::VM;
use crate::live::fixture::end_run;
use crate::live::fixture::refusal;
use crate::replicas::syncs::Fixture;
use crate::replicas::syncs::commit;
use crate::replicas::syncs::replica;
use crate::replicas::syncs::request;
use crate::replicas::syncs::run_task;
use crate::world::World;
use crate::world::name;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::replicas::coverage;
use sdm_state::replicas::vm_backups::Backup;
use sdm_state::replicas::vm_backups::vm_backup;
use sdm_state::tables::replicas::Exclusion;
use sdm_state::tables::replicas::PolicyChange;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::replicas::Subject;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;

fn omissions(world: &World) -> String {
    let all = coverage::omissions(&world.state, replica(world));
    all.iter().map(|omission| format!("{}: {}\n", omission.text, omission.hint)).collect()
}

fn add_disk(world: &mut World, disk: &str) -> DiskId {
    let (session, domain) = (world.session_of("w1"), world.state.domain_named(&name("d1")).unwrap().id);
    world.add_disk("w1", session, disk, domain)
}

#[test]
fn a_disk_that_takes_the_name_of_a_source_is_reported_until_a_point_has_it() {
    for is_deleted in [false, true] {
        let mut fixture = Fixture::new("9");
        fixture.sync();
        let old = fixture.disks[1];
        let change =
            if is_deleted { Spec::DeleteDisk { disk: old } } else { Spec::RenameDisk { disk: old, name: name("old") } };
        commit(&mut fixture.world, change);
        let new = add_disk(&mut fixture.world, "source-b");
        fixture.sync();
        assert!(omissions(&fixture.world).contains("--include source-b"), "{}", omissions(&fixture.world));

        let exclude = if is_deleted { Vec::new() } else { vec![Exclusion::Disk(old)] };
        fixture.set(PolicyChange { include: vec![Exclusion::Disk(new)], exclude, ..Default::default() }, false);
        assert!(omissions(&fixture.world).contains("does not have yet"), "{}", omissions(&fixture.world));
        fixture.sync();
        assert_eq!((omissions(&fixture.world).as_str(), replica(&fixture.world).disks.len()), ("", 2));
        assert_eq!(fixture.snapshots(old), Vec::<String>::new());
    }
}

#[test]
fn a_second_disk_of_one_name_gets_a_number() {
    let mut fixture = Fixture::new("9");
    fixture.sync();
    commit(&mut fixture.world, Spec::RenameDisk { disk: fixture.disks[1], name: name("old") });
    let new = add_disk(&mut fixture.world, "source-b");
    fixture.set(PolicyChange { include: vec![Exclusion::Disk(new)], ..Default::default() }, false);
    fixture.sync();
    assert_eq!(
        (omissions(&fixture.world).as_str(), replica(&fixture.world).disks[2].name.as_str()),
        ("", "source-b-2")
    );
}

#[test]
fn a_vm_without_a_definition_is_examined_through_its_worker() {
    let mut fixture = LiveFixture::new();
    assert_eq!(vm_backup(&fixture.world.state, VM, 0), Some(Backup::None));
    let (disks, domain) = (fixture.disks.to_vec(), fixture.domains[1]);
    let world = &mut fixture.world;
    commit(
        world,
        request(ReplicaChange::Create { vm: Some(VM), disks, domain, policy: Default::default(), local_s: 0 }),
    );
    assert!(omissions(world).contains("has not reported"));
    assert_eq!(vm_backup(&world.state, VM, 0), Some(Backup::Partial));

    let token = world.state.runs.get(&VM).unwrap().sides[0].token;
    let report =
        RunRequest::ReportDevices { token, foreign_devices: vec!["vdc".to_owned()], layout: Default::default() };
    world.apply(Command::Run { session: world.session_of("w1"), sequence: world.index, request: report });
    assert!(omissions(world).contains("--exclude vdc"));
    assert_eq!(vm_backup(&world.state, VM, 0), Some(Backup::Partial));

    end_run(world, false);
    assert!(omissions(world).contains("neither runs nor is defined"));
    let policy = PolicyChange { subject: Some(Subject::Disks), ..Default::default() };
    commit(world, request(ReplicaChange::Set { policy, local_s: 0, prune: false }));
    assert_eq!((omissions(world).as_str(), replica(world).sources().count()), ("", 2));
}

#[test]
fn a_source_that_has_lost_its_files_keeps_its_last_point_while_the_other_is_synced() {
    let mut fixture = Fixture::new("1");
    fixture.sync();
    let lost = fixture.disks[1];
    for _ in 0..3 {
        fixture.sync_with(|spec, _| {
            let has_lost_disk = match spec {
                Spec::CreateSnapshot { disk, .. } => *disk == lost,
                _ => matches!(spec, Spec::SnapshotDisks { .. }),
            };
            has_lost_disk.then(|| Report::Refused(refusal(Reason::PlacementMissing)))
        });
    }
    assert!(omissions(&fixture.world).contains("disk source-b, which was missing"), "{}", omissions(&fixture.world));
    // A change of the disks forgets which one was missing.
    fixture.set(PolicyChange { include: vec![Exclusion::Disk(fixture.disks[0])], ..Default::default() }, false);
    fixture.set(PolicyChange::default(), true);
    run_task(&mut fixture.world, |_, _| None);
    assert_eq!(fixture.points(), [1, 4]);
    assert_eq!(replica(&fixture.world).points[1].missing, [name("source-b")]);

    fixture.sync();
    assert_eq!(omissions(&fixture.world), "");
}
