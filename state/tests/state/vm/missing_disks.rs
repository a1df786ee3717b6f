//! A disk that libvirt no longer shows: the run follows QEMU, and a warning stays until an operator decides.

use crate::live::fixture::LiveFixture;
use crate::live::fixture::VM;
use crate::live::fixture::refusal;
use crate::live::fixture::report_missing_disk;
use crate::live::fixture::snapshot_vm;
use crate::tasks::leader::commit;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_state::Reply;
use sdm_state::dry_run::cautions;
use sdm_state::runs::missing_disks;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::LiveOutcome;

/// The second disk is missing, and the worker answers its unplug so.
fn with_missing_disk(outcome: LiveOutcome) -> (LiveFixture, DiskId) {
    let mut fixture = LiveFixture::new();
    let disk = fixture.disks[1];
    assert_eq!(report_missing_disk(&mut fixture.world, disk), Reply::Done);
    let unplug = fixture.world.state.open_txns_from(0).next().expect("an unplug").id;
    assert!(fixture.order(unplug).only_confirms);
    fixture.answer(unplug, outcome);
    (fixture, disk)
}

fn warnings(fixture: &LiveFixture) -> Vec<String> {
    let state = &fixture.world.state;
    missing_disks::warnings(state, state.runs.get(&VM).unwrap()).into_iter().map(|(message, _)| message).collect()
}

#[test]
fn an_ejected_disk_is_detached_and_the_other_disks_are_snapshotted() {
    let (mut fixture, disk) = with_missing_disk(LiveOutcome::Applied);
    assert_eq!(fixture.world.state.attachments_of(disk).count(), 0);
    assert_eq!(warnings(&fixture), ["the guest of VM web has given up disk data, so that disk is detached"]);
    let snapshot = snapshot_vm("rest");
    assert!(cautions(&fixture.world.state, &snapshot, Default::default()).concat().contains("lacks disk data"));
    commit(&mut fixture.world, snapshot);
    assert_eq!(fixture.disks.map(|disk| fixture.world.state.chain(disk).count()), [3, 1]);
}

#[test]
fn both_remedies_end_the_warning() {
    for plugs in [true, false] {
        let (mut fixture, disk) = with_missing_disk(LiveOutcome::Applied);
        let (device, bus) = ("".into(), "".into());
        let remedy = if plugs {
            VmChange::Plug { vm: VM, disk, read_only: false, device, bus, cdrom: false, persistent: false }
        } else {
            VmChange::Unplug { vm: VM, disk, persistent: false }
        };
        commit(&mut fixture.world, Spec::Vm(remedy));
        assert_eq!((warnings(&fixture), fixture.world.state.attachments_of(disk).count()), (vec![], plugs.into()));
    }
}

#[test]
fn a_disk_that_qemu_still_has_stays_attached() {
    let (fixture, disk) = with_missing_disk(LiveOutcome::Unchanged(refusal(Reason::VmDiskMissing)));
    assert_eq!(fixture.world.state.attachments_of(disk).count(), 1);
    assert!(warnings(&fixture).concat().contains("QEMU may still use it"));
}

#[test]
fn a_disk_that_has_returned_is_no_longer_missing() {
    let (fixture, disk) = with_missing_disk(LiveOutcome::Unchanged(refusal(Reason::AlreadyAttached)));
    assert_eq!((warnings(&fixture), fixture.world.state.attachments_of(disk).count()), (vec![], 1));
}

#[test]
fn a_report_during_a_transaction_of_the_disk_must_be_repeated() {
    let mut fixture = LiveFixture::new();
    fixture.begin(fixture.move_root());
    let Reply::Refused(refusal) = report_missing_disk(&mut fixture.world, fixture.disks[0]) else { panic!("accepted") };
    assert_eq!((refusal.reason.as_str(), warnings(&fixture)), ("LOCKED", vec![]));
}
