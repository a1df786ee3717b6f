//! Tests stored definitions, and that firmware state follows runs and snapshots.

use crate::vm::fixture::Fixture;
use crate::vm::fixture::vm;
use crate::world::World;
use crate::world::name;
use proptest::prelude::*;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::vm::Firmware;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::tables::definitions::DefinitionChange;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::runs::VmChange;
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
}

#[test]
fn only_the_newest_report_of_the_guests_host_changes_the_firmware_state() {
    let mut fixture = Fixture::new();
    fixture.commit(define(1, &fixture.disks[..1], Firmware::default()));
    assert!(!format!("{:?}", Vec::from_iter(fixture.world.state.txns.values())).contains("secret"));
    let report = |token, content| RunRequest::ReportFirmware { token, firmware: firmware(content) };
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
