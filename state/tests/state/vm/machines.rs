//! Tests that the cluster stores the VM that ran: its layout, the record of a snapshot, and its identity.

use crate::vm::fixture::Fixture;
use crate::vm::fixture::vm;
use crate::world::World;
use crate::world::name;
use proptest::prelude::*;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PoolId;
use sdm_proto::token::Token;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Drive;
use sdm_proto::vm::Firmware;
use sdm_proto::vm::MachineLayout;
use sdm_proto::vm::default_id;
use sdm_state::Reply;
use sdm_state::runs;
use sdm_state::runs::parsing;
use sdm_state::tables::definitions::DefinitionChange;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::runs::BeginRun;
use sdm_state::tables::runs::RunRequest;
use sdm_state::tables::runs::VmChange;
use sdm_state::tables::txn::Spec;
use sdm_vm_xml as xml;

fn text(machine: &str, devices: &str) -> String {
    let id = vm(1);
    format!(
        "<domain><name>vm1</name><uuid>{id}</uuid><os><type machine='{machine}'>hvm</type></os><devices>{devices}</devices></domain>"
    )
}

fn definition(machine: &str, devices: &str) -> Definition {
    xml::parse_definition(&text(machine, devices), vm(1), |id| Ok(id.parse().unwrap())).unwrap()
}

fn disk(id: DiskId, device: &str) -> String {
    format!("<disk><source sdm='{id}'/><target dev='{device}'/></disk>")
}

fn address(slot: u8) -> String {
    format!("<address type='pci' domain='0x0000' bus='0x00' slot='{slot:#04x}' function='0x0'/>")
}

fn placed_disk(device: &str, slot: u8) -> String {
    format!("<disk><target dev='{device}' bus='virtio'/>{}</disk>", address(slot))
}

fn layout_of(text: &str) -> MachineLayout {
    xml::parse_vm(text).unwrap().layout
}

/// The machine type and each device's slot, as libvirt gets them.
fn slots(definition: &Definition) -> String {
    let layout = layout_of(&xml::render(definition, |disk| disk.to_string()));
    let devices = layout.devices.iter().map(|(name, device)| format!(", {name}: {}", device.address.slot));
    format!("{}{}", layout.machine, devices.collect::<String>())
}

impl Fixture {
    fn define_machine(&mut self, definition: Definition) {
        let change = DefinitionChange::Define {
            definition: Box::new(definition),
            firmware: Firmware::default(),
            only_new: false,
        };
        self.commit(Spec::Definition { vm: vm(1), change });
    }

    fn stored(&self) -> &Definition {
        &self.world.state.definitions.get(&vm(1)).unwrap().definition
    }

    fn start_with_devices(&mut self, disks: &[(usize, &str)]) -> Token {
        let positions: Vec<usize> = disks.iter().map(|(position, _)| *position).collect();
        let devices = disks.iter().map(|(position, device)| (self.disks[*position], (*device).to_owned())).collect();
        let begin = BeginRun { devices, ..self.definition(1, &positions, BeginKind::Start) };
        let Reply::Run(token) = self.begin("w1", begin) else { panic!("the start is refused") };
        token
    }

    fn report_firmware(&mut self, token: Token, fresh_parts: &[&str]) {
        let firmware = Firmware::new([("uefi".to_owned(), "written".to_owned())]).unwrap();
        let fresh_parts = fresh_parts.iter().map(|part| (*part).to_owned()).collect();
        self.request("w1", RunRequest::ReportFirmware { token, firmware, fresh_parts, is_withheld: false });
    }

    fn variables(&self) -> String {
        self.world.state.definitions.get(&vm(1)).unwrap().firmware.0["uefi"].to_string()
    }
}

#[test]
fn the_firmware_outlives_the_report_of_an_older_worker_but_not_a_reset() {
    let mut fixture = Fixture::new();
    let defined = definition("q35", &disk(fixture.disks[0], "vda"));
    fixture.define_machine(defined.clone());
    let token = fixture.start_with_devices(&[(0, "vda")]);
    let plain = text("pc-q35-10.0", "");
    let uefi = plain.replace("</os>", "<loader type='pflash'>/CODE.fd</loader><nvram template='/VARS.fd'/></os>");
    for running in [uefi, plain] {
        let layout = layout_of(&running);
        fixture.request("w1", RunRequest::ReportDevices { token, foreign_devices: Vec::new(), layout });
        assert_eq!(fixture.stored().layout.loader.as_ref().unwrap().path, "/CODE.fd");
    }
    fixture.end("w1", 1, false);
    let change =
        DefinitionChange::Define { definition: Box::new(defined), firmware: Firmware::reset(), only_new: false };
    fixture.commit(Spec::Definition { vm: vm(1), change });
    assert_eq!(fixture.stored().layout.loader, None);
}

#[test]
fn the_layout_outlives_a_new_definition_and_yields_to_its_own_values() {
    let mut fixture = Fixture::new();
    let root = disk(fixture.disks[0], "vda");
    let interface =
        |model: &str| format!("<interface><mac address='52:54:00:00:00:AA'/><model type='{model}'/></interface>");
    fixture.define_machine(definition("pc", &(root.clone() + &interface("virtio"))));
    let version = fixture.world.state.definitions.get(&vm(1)).unwrap().version();
    let token = fixture.start_with_devices(&[(0, "vda")]);
    let running = [
        placed_disk("vda", 5),
        format!("<interface><mac address='52:54:00:00:00:aa'/><model type='virtio'/>{}</interface>", address(3)),
        format!("<controller type='scsi' index='0' model='lsilogic'>{}</controller>", address(4)),
        format!("<controller type='usb' index='0' model='qemu-xhci'>{}</controller>", address(6)),
    ];
    let layout = layout_of(&text("pc-i440fx-7.2", &running.concat()));
    fixture.request("w2", RunRequest::ReportDevices { token, foreign_devices: Vec::new(), layout: layout.clone() });
    assert_eq!(slots(fixture.stored()), "pc");
    fixture.request("w1", RunRequest::ReportDevices { token, foreign_devices: Vec::new(), layout });
    fixture.end("w1", 1, false);
    let pinned = "pc-i440fx-7.2, controller usb 0: 6, disk vda: 5";
    assert_eq!(slots(fixture.stored()), format!("{pinned}, interface 52:54:00:00:00:aa: 3"));
    assert_eq!(fixture.world.state.definitions.get(&vm(1)).unwrap().version(), version);

    let other = format!("<rng model='virtio'>{}</rng><controller type='usb' model='none'/>", address(5));
    for (machine, devices, expected) in [
        ("pc", interface("e1000"), pinned),
        ("pc-i440fx-9.0", other, "pc-i440fx-9.0, rng virtio: 5"),
        ("q35", String::new(), "q35"),
        // The gap of the removed interface would make the new disk the guest's first.
        ("pc", disk(fixture.disks[1], "vdb"), &format!("{pinned}, disk vdb: 7")),
    ] {
        fixture.define_machine(definition(machine, &(root.clone() + &devices)));
        assert_eq!(slots(fixture.stored()), expected);
    }
}

#[test]
fn a_device_gets_no_address_that_its_bus_cannot_have() {
    let root = DiskId::derive("disk", &[]);
    let running = [
        placed_disk("vda", 5),
        format!("<serial><target type='pci-serial'/>{}</serial>", address(6)),
        format!("<memballoon model='virtio'>{}</memballoon>", address(7)),
        format!("<controller type='pci' index='1' model='pcie-to-pci-bridge'>{}</controller>", address(8)),
        "<watchdog model='i6300esb'><address type='pci' bus='1' slot='1'/></watchdog>".to_owned(),
    ];
    let changed = disk(root, "vda").replace("dev=", "bus='sata' dev=")
        + "<serial><target type='isa-serial'/></serial><watchdog model='i6300esb'/>"
        + "<controller type='pci' index='1' model='pcie-root-port'/>";
    let layout = layout_of(&text("pc-q35-7.2", &running.concat()));
    assert_eq!(slots(&Definition { layout, ..definition("q35", &changed) }), "pc-q35-7.2, memballoon virtio: 7");
}

#[test]
fn a_q35_machine_gets_the_ports_that_it_needs() {
    let [root, added] = [0, 1].map(|n| DiskId::derive("disk", &[&[n]]));
    let layout = layout_of(&text("pc-q35-7.2", "<disk><target dev='vda'/><address type='pci' bus='14'/></disk>"));
    let full = Definition { layout, ..definition("q35", &(disk(root, "vda") + &disk(added, "vdb"))) };
    let rendered = xml::render(&full, |disk| disk.to_string());
    assert!(rendered.contains("index='15' model='pcie-root-port'"), "{rendered}");
    assert_eq!(layout_of(&rendered).devices["disk vdb"].address.bus, 15);
    assert!(xml::needs_new_port(&rendered, "vdc"));

    // The hint of that refusal.
    let extended = rendered.replace("</devices>", "<controller type='pci' model='pcie-root-port'/></devices>");
    let extended = xml::parse_definition(&extended, vm(1), |id| Ok(id.parse().unwrap())).unwrap().xml;
    assert!(extended.contains("index='0' model='pcie-root'") && !xml::needs_new_port(&extended, "vdc"));
}

#[test]
fn a_new_disk_takes_the_boot_order_only_from_the_disk_that_it_replaces() {
    let [old, other, new] = [0, 1, 2].map(|n| DiskId::derive("disk", &[&[n]]));
    let reserved = |definition: &Definition, bus| Vec::from_iter(xml::reserved_devices(definition, bus));
    assert_eq!(reserved(&definition("pc", &disk(old, "vdc")), "virtio"), ["vda", "vdb"]);
    let on_second_unit = disk(old, "sda").replace("</disk>", "<address type='drive' unit='1'/></disk>");
    assert_eq!(reserved(&definition("pc", &on_second_unit), "scsi"), ["sdb"]);
    let mut without_system = definition("pc", &(disk(old, "vda") + &disk(other, "vdb")));
    without_system.drives.remove(0);
    assert!(reserved(&without_system, "virtio").is_empty());

    let mut replaced = definition("pc", &disk(old, "vda").replace("</disk>", "<boot order='1'/></disk>"));
    replaced.drives[0] = Drive { disk: Some(new), added_on: Some("virtio".to_owned()), ..replaced.drives[0].clone() };
    assert!(xml::render(&replaced, |disk| disk.to_string()).contains("<boot order='1'/>"));
}

proptest! {
    #[test]
    fn no_two_devices_get_one_address(runs in prop::collection::vec(prop::collection::btree_map(3..9_u8, 0..5_u8, 0..5), 1..5)) {
        let devices: String = (0..5_u8).map(|n| disk(DiskId::derive("disk", &[&[n]]), &format!("vd{}", char::from(b'a' + n)))).collect();
        let mut stored = definition("pc", &devices);
        for run in runs {
            let by_disk: std::collections::BTreeMap<u8, u8> = run.into_iter().map(|(slot, n)| (n, slot)).collect();
            let running: String = by_disk.iter().map(|(n, slot)| placed_disk(&format!("vd{}", char::from(b'a' + n)), *slot)).collect();
            let running = layout_of(&text("pc-i440fx-7.2", &running));
            stored.layout.update(&running);
            let next = layout_of(&xml::render(&stored, |disk| disk.to_string()));
            let addresses: std::collections::BTreeSet<_> = next.devices.values().map(|device| device.address).collect();
            prop_assert_eq!(addresses.len(), next.devices.len());
            prop_assert!(running.devices.iter().all(|(name, device)| next.devices.get(name) == Some(device)));
        }
    }
}

#[test]
fn a_snapshot_records_the_disks_and_the_definition_of_the_running_vm() {
    let mut fixture = Fixture::new();
    let [root, unplugged, plugged] = fixture.disks;
    let devices = disk(root, "vda") + &disk(unplugged, "vdb");
    fixture.define_machine(definition("pc", &devices));
    fixture.start_with_devices(&[(0, "vda"), (2, "vdb")]);
    fixture.define_machine(definition("q35", &devices));
    let (description, freeze_options) = Default::default();
    fixture.commit(Spec::SnapshotVm { vm: vm(1), name: name("s"), description, freeze: false, freeze_options });
    fixture.end("w1", 1, false);

    let recorded = &runs::version_at(&fixture.world.state, vm(1), "s").unwrap().definition;
    let drives: Vec<_> = recorded.drives.iter().map(|Drive { device, disk, .. }| (device.as_str(), *disk)).collect();
    assert_eq!(drives, [("vda", Some(root)), ("vdb", Some(plugged))]);
    assert_eq!(slots(recorded), "pc");
    assert!(!xml::render(recorded, |disk| disk.to_string()).contains(&unplugged.to_string()));
    let members: Vec<_> = runs::snapshots_of_vm(&fixture.world.state, vm(1)).iter().map(|(disk, _)| disk.id).collect();
    assert_eq!(members, [root, plugged]);
}

#[test]
fn a_revert_resets_only_firmware_state_that_is_known_to_be_newer() {
    // Without a fresh part, the host had the VM's files before, and a reset would lose its keys.
    for (fresh_parts, expected) in [(&["uefi"][..], ""), (&[], "written")] {
        let mut fixture = Fixture::new();
        let disks = vec![fixture.disks[0]];
        fixture.define_machine(definition("pc", &disk(disks[0], "vda")));
        let description = String::new();
        fixture.commit(Spec::SnapshotDisks { disks: disks.clone(), name: name("s"), description, vm: Some(vm(1)) });
        let token = fixture.start_with_devices(&[(0, "vda")]);
        fixture.report_firmware(token, fresh_parts);
        fixture.end("w1", 1, false);
        let snapshots = Vec::from_iter(fixture.world.state.chain(disks[0]).find_map(|row| row.snapshot_id()));
        fixture.commit(Spec::RevertVm { vm: vm(1), disks, snapshots, discard_newer: false });
        assert_eq!(fixture.variables(), expected);
    }
}

#[test]
fn hosts_remove_the_keys_of_a_deleted_vm_until_its_uuid_is_used_again() {
    let mut fixture = Fixture::new();
    let stored = definition("pc", &disk(fixture.disks[0], "vda"));
    fixture.define_machine(stored.clone());
    let token = fixture.start_with_devices(&[(0, "vda")]);
    fixture.report_firmware(token, &[]);
    fixture.commit(Spec::Vm(VmChange::Reboot { vm: vm(1) }));
    fixture.end("w1", 1, false);
    fixture.fails(Spec::Vm(VmChange::Reboot { vm: vm(1) }), "VM_NOT_RUNNING");
    fixture.commit(Spec::Definition { vm: vm(1), change: DefinitionChange::Delete(Vec::new()) });
    assert_eq!(fixture.world.state.meta.deleted_vms, [vm(1)]);
    fixture.define_machine(stored);
    assert!(fixture.world.state.meta.deleted_vms.is_empty());
    // The files may be those of the original of an adopted VM, so nothing resets them.
    assert!(fixture.world.state.definitions.get(&vm(1)).unwrap().firmware.0.is_empty());
}

#[test]
fn new_uuids_differ_between_clusters_and_an_upgraded_cluster_keeps_those_of_files() {
    let template = xml::Template::parse("<domain><name>web</name></domain>").unwrap();
    let ids = |mut world: World, pool: &str| {
        world.state.meta.pool_id = PoolId::derive(pool, &[]);
        let [defined, new] = [false, true].map(|only_new| parsing::choose_id(&world.state, &template, only_new));
        assert_eq!(parsing::id_for_file(&world.state, "web"), defined);
        (defined, new)
    };
    let (first, second) = (ids(World::founded(), "a"), ids(World::founded(), "b"));
    assert!(first.0 != second.0 && first.1 != second.1);
    assert_eq!(ids(World::founded_at(LEVEL_10), "a"), (default_id("web"), first.1));
}
