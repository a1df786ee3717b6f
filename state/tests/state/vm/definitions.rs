//! Tests stored definitions, and that firmware state follows runs and snapshots.

use crate::vm::fixture::Fixture;
use crate::vm::fixture::vm;
use crate::world::World;
use crate::world::name;
use proptest::prelude::*;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::values::retention::DAY_S;
use sdm_proto::vm::Drive;
use sdm_proto::vm::Firmware;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::tables::backups::BackupChange;
use sdm_state::tables::definitions::DefinedVm;
use sdm_state::tables::definitions::DefinitionChange;
use sdm_state::tables::replicas::PolicyChange;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::txn::Spec;
use sdm_vm_xml as xml;
use std::collections::BTreeMap;

fn firmware(content: &str) -> Firmware {
    Firmware::new([("uefi".to_owned(), content.to_owned())]).unwrap()
}

fn define(n: u8, disks: &[DiskId], firmware: Firmware) -> Spec {
    let disks: String = disks.iter().map(|disk| format!("<disk><source sdm='{disk}'/></disk>")).collect();
    let text =
        format!("<domain><name>vm{n}</name><devices>{disks}<disk device='cdrom'/><!--secret--></devices></domain>");
    let definition = Box::new(xml::parse_definition(&text, vm(n), |id| Ok(id.parse().unwrap())).unwrap());
    Spec::Definition { vm: vm(n), change: DefinitionChange::Define { definition, firmware, only_new: false } }
}

fn snapshot(n: u8, disks: &[DiskId]) -> Spec {
    Spec::SnapshotDisks { disks: disks.to_vec(), name: name("s"), description: String::new(), vm: Some(vm(n)) }
}

fn revert(world: &World, n: u8, disks: &[DiskId]) -> Spec {
    let snapshots =
        disks.iter().map(|disk| world.state.chain(*disk).find_map(|row| row.snapshot_id()).unwrap()).collect();
    Spec::RevertVm { vm: vm(n), disks: disks.to_vec(), snapshots, discard_newer: false }
}

fn undefine(n: u8) -> Spec {
    Spec::Definition { vm: vm(n), change: DefinitionChange::Undefine }
}

fn change(n: u8, change: DefinitionChange) -> Spec {
    Spec::Definition { vm: vm(n), change }
}

fn row(world: &World, n: u8) -> DefinedVm {
    world.state.definitions.get(&vm(n)).unwrap().clone()
}

/// An edit of the current definition that appends a comment.
fn edit(world: &World, n: u8) -> Spec {
    let row = row(world, n);
    let mut definition = Box::new(row.definition.clone());
    definition.xml = format!("{}<!--edited-->", definition.xml).into();
    change(n, DefinitionChange::Edit { definition, version: row.version() })
}

fn stored(fixture: &Fixture) -> String {
    fixture.world.state.definitions.get(&vm(1)).unwrap().firmware.0["uefi"].to_string()
}

pub fn golden_scenario(world: &mut World, session: SessionRef, domain: DomainId) {
    let disks = [world.add_disk("w1", session, "defined", domain)];
    for spec in [define(9, &disks, firmware("a")), undefine(9), define(9, &disks, firmware("b")), snapshot(9, &disks)] {
        world.begin(spec);
        world.work("w1", session);
    }
    let txn = world.begin(revert(world, 9, &disks));
    world.work("w1", session);
    assert_eq!(world.phase(txn).as_str(), "committed");
    world.begin(Spec::Vm(VmChange::Resume { vm: vm(9) }));
    let deleted = vec![world.add_disk("w1", session, "deleted-with-vm", domain)];
    for spec in [
        edit(world, 9),
        change(9, DefinitionChange::Rename("renamed".into())),
        change(9, DefinitionChange::Acknowledge),
        define(8, &deleted, Firmware::default()),
        change(8, DefinitionChange::Delete(deleted)),
    ] {
        let txn = world.begin(spec);
        assert_eq!(world.phase(txn).as_str(), "committed");
    }
    golden_backups(world);
}

/// Covers each request about the backups of all VMs. It leaves a policy, its replica and an excluded VM.
fn golden_backups(world: &mut World) {
    let domain = world.state.domain_named(&name("backup")).unwrap().id;
    let settings = Box::new(PolicyChange { every_s: Some(DAY_S), ..Default::default() });
    let set_policy = BackupChange::SetPolicy { domain, settings, local_s: 1 };
    for change in [
        set_policy.clone(),
        BackupChange::Cover { vm: vm(9), local_s: 2 },
        BackupChange::RecordMirror { replica: name("renamed"), point: name("first") },
        BackupChange::EndPolicy,
        set_policy,
        BackupChange::Include { vm: vm(9), local_s: 3 },
        BackupChange::Exclude(vm(9)),
    ] {
        let txn = world.begin(Spec::Backups(change));
        assert_eq!(world.phase(txn).as_str(), "committed");
    }
}

#[test]
fn only_the_newest_report_of_the_guests_host_changes_the_firmware_state() {
    let mut fixture = Fixture::new();
    fixture.commit(define(1, &fixture.disks[..1], Firmware::default()));
    assert!(!format!("{:?}", Vec::from_iter(fixture.world.state.txns.values())).contains("secret"));
    let report = |token, content| RunRequest::ReportFirmware {
        token,
        firmware: firmware(content),
        fresh_parts: Vec::new(),
        is_withheld: false,
    };
    let source = fixture.start("w1", 1, &[0], BeginKind::Start);
    let late = Command::Run {
        session: fixture.world.session_of("w1"),
        sequence: fixture.world.index,
        request: report(source, "old"),
    };
    fixture.world.apply(late.clone());
    fixture.request("w1", report(source, "new"));
    fixture.world.apply(late);
    let target = fixture.start("w2", 1, &[0], BeginKind::Incoming);
    fixture.request("w2", report(target, "not arrived"));
    fixture.request("w3", report(source, "foreign"));
    assert_eq!(stored(&fixture), "new");
    fixture.end("w1", 1, false);
    fixture.request("w2", report(target, "arrived"));
    fixture.request("w1", report(source, "left"));
    fixture.commit(define(1, &fixture.disks[..1], Firmware::default()));
    fixture.fails(define(1, &fixture.disks[..1], firmware("")), "VM_RUNNING");
    fixture.fails(undefine(1), "VM_RUNNING");
    assert_eq!(stored(&fixture), "arrived");
}

#[test]
fn a_revert_changes_all_disks_and_the_firmware_state_in_one_entry() {
    let mut fixture = Fixture::new();
    let disks = fixture.disks;
    for spec in [define(1, &disks, firmware("before")), snapshot(1, &disks), define(1, &disks, firmware("after"))] {
        fixture.commit(spec);
    }
    let leaves = |fixture: &Fixture| disks.map(|disk| fixture.world.state.chain(disk).last().unwrap().id);
    let (old, txn) = (leaves(&fixture), fixture.world.begin(revert(&fixture.world, 1, &disks)));
    while !fixture.world.phase(txn).is_final() {
        assert_eq!((leaves(&fixture), stored(&fixture).as_str()), (old, "after"));
        fixture.refused("w1", fixture.definition(1, &[0], BeginKind::Start), "LOCKED");
        fixture.world.step_of(txn);
    }
    assert!(leaves(&fixture).iter().all(|leaf| !old.contains(leaf)) && stored(&fixture) == "before");
    for disk in disks {
        assert_eq!(fixture.world.state.vm_versions.len(), 1);
        let volume = fixture.world.state.chain(disk).find_map(|row| row.snapshot_id()).unwrap();
        fixture.commit(Spec::DeleteSnapshot { disk, volume, in_place: false });
    }
    assert!(fixture.world.state.vm_versions.is_empty());
    fixture.fails(Spec::DeleteDisk { disk: disks[0] }, "DISK_IN_DEFINITION");
    fixture.fails(define(2, &disks[..1], Firmware::default()), "DISK_IN_DEFINITION");
    fixture.commit(undefine(1));
    fixture.commit(Spec::DeleteDisk { disk: disks[0] });
}

#[test]
fn a_rename_keeps_the_firmware_state_of_the_vm_and_its_snapshots() {
    let mut fixture = Fixture::new();
    let disks = [fixture.disks[0]];
    let rename = |name: &str| change(1, DefinitionChange::Rename(name.into()));
    fixture.commit(define(1, &disks, firmware("before")));
    fixture.commit(define(2, &fixture.disks[1..2], Firmware::default()));
    fixture.commit(snapshot(1, &disks));
    let token = fixture.start("w1", 1, &[0], BeginKind::Start);
    fixture.request(
        "w1",
        RunRequest::ReportFirmware { token, firmware: firmware("after"), fresh_parts: Vec::new(), is_withheld: false },
    );
    fixture.fails(rename("new"), "VM_RUNNING");
    fixture.end("w1", 1, false);
    fixture.fails(rename("vm2"), "VM_EXISTS");
    for name in ["", " ", "a/b", "a\u{1b}b", &"n".repeat(256)] {
        fixture.fails(rename(name), "BAD_VM_DEFINITION");
    }
    fixture.commit(rename("a <b>"));
    let renamed = row(&fixture.world, 1);
    assert!(xml::render(&renamed.definition, |id| id.to_string()).contains("<name>a &lt;b&gt;</name>"));
    assert_eq!((stored(&fixture).as_str(), renamed.firmware_host), ("after", None));
    fixture.commit(revert(&fixture.world, 1, &disks));
    assert_eq!(stored(&fixture), "before");
}

#[test]
fn an_edit_never_undoes_another_change() {
    let mut fixture = Fixture::new();
    fixture.commit(define(1, &fixture.disks[..2], Firmware::default()));
    let outdated = edit(&fixture.world, 1);
    fixture.commit(change(1, DefinitionChange::Detach(fixture.disks[1])));
    fixture.fails(outdated, "DEFINITION_CHANGED");

    let first = row(&fixture.world, 1).definition;
    fixture.start("w1", 1, &[0], BeginKind::Start);
    fixture.commit(edit(&fixture.world, 1));
    let second = row(&fixture.world, 1).definition;
    fixture.commit(edit(&fixture.world, 1));
    let edited = row(&fixture.world, 1);
    assert_eq!((edited.started_with, edited.previous), (Some(first), Some(second)));
    assert!(!format!("{:?}", Vec::from_iter(fixture.world.state.txns.values())).contains("secret"));
    fixture.end("w1", 1, false);
    fixture.start("w2", 1, &[0], BeginKind::Start);
    assert_eq!(row(&fixture.world, 1).started_with, None);
}

#[test]
fn a_deletion_removes_the_vm_and_all_its_disks_or_nothing() {
    let mut fixture = Fixture::new();
    let disks = fixture.disks;
    let delete = |disks: &[DiskId]| change(1, DefinitionChange::Delete(disks.to_vec()));
    let remaining = |fixture: &Fixture| disks.map(|disk| fixture.world.state.disks.contains(&disk));
    fixture.commit(define(1, &disks[..2], firmware("a")));
    fixture.commit(snapshot(1, &disks[..2]));
    fixture.fails(delete(&disks), "NOT_ATTACHED");
    fixture.start("w1", 1, &[2], BeginKind::Start);
    fixture.fails(delete(&disks[..2]), "VM_RUNNING");
    fixture.end("w1", 1, false);
    fixture.commit(define(2, &disks[2..], Firmware::default()));
    let medium = Drive { device: "sda".into(), disk: Some(disks[1]), read_only: true, is_cdrom: true, added_on: None };
    fixture.commit(change(2, DefinitionChange::Attach(medium)));
    fixture.fails(delete(&disks[..2]), "DISK_IN_DEFINITION");
    assert_eq!(remaining(&fixture), [true; 3]);
    fixture.commit(undefine(2));
    fixture.commit(delete(&disks[..2]));
    assert_eq!(remaining(&fixture), [false, false, true]);
    assert!(fixture.world.state.definitions.is_empty() && fixture.world.state.vm_versions.is_empty());
}

#[test]
fn a_vm_that_died_with_its_host_is_marked_until_a_start_or_an_acknowledgement() {
    let mut fixture = Fixture::with_sanlock(1);
    let host = |fixture: &Fixture| row(&fixture.world, 1).interruption.map(|interruption| interruption.host);
    fixture.commit(define(1, &fixture.disks[..1], Firmware::default()));
    let token = fixture.start("w1", 1, &[0], BeginKind::Start);
    fixture.request("w1", RunRequest::ConfirmLeases(token));
    fixture.world.lose("w1");
    assert_eq!(host(&fixture), None);
    fixture.see("w2", 0, "w1", HostState::Dead);
    fixture.commit(define(1, &fixture.disks[..1], firmware("a")));
    assert_eq!(host(&fixture).unwrap(), "w1");
    fixture.start("w2", 1, &[0], BeginKind::Start);
    fixture.end("w2", 1, false);
    assert_eq!(host(&fixture), None);
    fixture.start("w2", 1, &[0], BeginKind::Start);
    fixture.world.lose("w2");
    fixture.fails(change(1, DefinitionChange::Acknowledge), "VM_RUNNING");
    fixture.confirm_down("w2");
    assert_eq!(host(&fixture).unwrap(), "w2");
    fixture.commit(change(1, DefinitionChange::Acknowledge));
    assert_eq!(host(&fixture), None);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn the_xml_has_exactly_the_drives_after_any_changes(changes in prop::collection::vec((0..3_usize, 0..5_usize), 1..12)) {
        follow_changes(&changes);
    }
}

/// Each change attaches a disk as one of three devices, or detaches it.
fn follow_changes(changes: &[(usize, usize)]) {
    let mut fixture = Fixture::new();
    fixture.commit(define(1, &fixture.disks[..1], Firmware::default()));
    let mut model = BTreeMap::from([("vda".to_owned(), fixture.disks[0])]);
    for &(disk, device) in changes {
        let disk = fixture.disks[disk];
        let change = if let Some(&device) = ["vda", "vdb", "sda"].get(device) {
            if model.values().all(|used| *used != disk) {
                model.entry(device.to_owned()).or_insert(disk);
            }
            let cdrom = device == "sda";
            VmChange::Plug {
                vm: vm(1),
                disk,
                read_only: cdrom,
                device: device.into(),
                bus: "virtio".into(),
                cdrom,
                persistent: true,
            }
        } else {
            model.retain(|_, used| *used != disk);
            VmChange::Unplug { vm: vm(1), disk, persistent: true }
        };
        fixture.world.begin(Spec::Definition { vm: vm(1), change: change.definition_change().unwrap() });
        let text = xml::render(&fixture.world.state.definitions.get(&vm(1)).unwrap().definition, |id| id.to_string());
        let again = xml::parse_definition(&text, vm(1), |id| Ok(id.parse().unwrap())).unwrap();
        assert_eq!(xml::render(&again, |id| id.to_string()), text);
        assert_eq!(
            BTreeMap::from_iter(again.drives.into_iter().filter_map(|drive| Some((drive.device, drive.disk?)))),
            model
        );
    }
}

#[test]
fn the_firmware_state_is_outdated_while_its_host_cannot_send_it() {
    let mut fixture = Fixture::new();
    fixture.commit(define(1, &fixture.disks[..1], firmware("old")));
    let token = fixture.start("w1", 1, &[0], BeginKind::Start);
    for (firmware, is_withheld) in [(Firmware::default(), true), (firmware("new"), false)] {
        fixture.request("w1", RunRequest::ReportFirmware { token, firmware, fresh_parts: Vec::new(), is_withheld });
        assert_eq!(row(&fixture.world, 1).is_firmware_outdated, is_withheld);
    }
}
