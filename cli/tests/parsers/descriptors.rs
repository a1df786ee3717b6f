//! What each part of a descriptor becomes.

use crate::ovf_text::assert_has;
use crate::ovf_text::descriptor;
use crate::ovf_text::item;
use clap::Parser;
use sdm_cli::commands::vm::ovf;
use sdm_proto::refusal::Refusal;

const UUID: &str = "42000000-1111-2222-3333-444444444444";
const EMPTY_DISKS: &str = "<Disk diskId='e' capacity='512'/><Disk diskId='g' capacity='512'/>";

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    options: ovf::Options,
}

fn translate(descriptor: &str, options: &str) -> Result<ovf::Translation, Refusal> {
    ovf::translate(descriptor, &Line::try_parse_from(format!("import {options}").split_whitespace()).unwrap().options)
}

/// The definition and the notes.
fn output(descriptor: &str, options: &str) -> String {
    let vm = translate(descriptor, options).unwrap();
    vm.xml + &vm.notes.join("\n")
}

fn refusal(descriptor: &str, options: &str) -> String {
    let refusal = translate(descriptor, options).err().expect("a refusal");
    format!("{} {}", refusal.message, refusal.hint)
}

fn line_with<'t>(text: &'t str, part: &str) -> &'t str {
    text.lines().find(|line| line.contains(part)).expect(part)
}

#[test]
fn unknown_element_or_attribute_gets_a_note_wherever_it_is() {
    let hardware = [item(3, "VirtualQuantity=2"), item(6, "InstanceID=3"), item(10, "Connection=a"), item(15, "")];
    let product = "<ProductSection><Property key='k'></Property></ProductSection>";
    let text = descriptor("<NetworkSection><Network name='a'/></NetworkSection>", &hardware.concat(), product);
    assert!(!output(&text, "").contains("left out"), "{}", output(&text, ""));
    for (start, _) in text.match_indices('<') {
        let mut changed = text.clone();
        if text[start..].starts_with("</") {
            changed.insert_str(start, "<novelty>1</novelty>");
        } else {
            changed.insert_str(start + text[start..].find([' ', '>']).unwrap(), " novelty='1'");
        }
        assert!(output(&changed, "").contains("novelty"), "{changed}");
    }
}

#[test]
fn required_extension_is_refused() {
    for section in ["<FooSection required='true'/>", "<FooSection/>", "<Section type='x:FooSection_Type'/>"] {
        let text = descriptor("", "", section);
        assert_has(&refusal(&text, ""), &["FooSection", "--ignore-required"]);
        assert_has(&output(&text, "--ignore-required"), &["FooSection"]);
    }
    let optional = "<FooSection required='false'/><InstallSection><Info/></InstallSection><EulaSection/>";
    assert_has(&output(&descriptor("", "", optional), ""), &["FooSection", "InstallSection", "licence"]);
}

#[test]
fn disks_keep_their_positions_controllers_and_boot_order() {
    let hardware = [
        item(6, "InstanceID=3 Address=1 ResourceSubType=VirtualSCSI"),
        item(6, "InstanceID=4 Address=0 ResourceSubType=lsilogicsas"),
        item(17, "HostResource=e Parent=3 AddressOnParent=0"),
        item(17, "HostResource=g Parent=4 AddressOnParent=5"),
    ];
    let with = |system, options| output(&descriptor(EMPTY_DISKS, &hardware.concat(), system), options);
    let plain = with("", "");
    assert_has(&plain, &["disk1 (empty) is sda on lsisas1068", "disk3 (from \"a\") is sdc on vmpvscsi"]);
    assert_has(line_with(&plain, "'vm-disk3'"), &["controller='1' target='1'", "order='3'"]);
    assert_has(line_with(&with("<BootOrderSection instanceId='10' type='disk'/>", ""), "'vm-disk3'"), &["order='1'"]);
    assert_has(&with("<Config key='firmware' value='efi'/>", ""), &["sdc on sata; it was on \"VirtualSCSI\" at 1:1"]);
    assert_has(&with("", "--disk-controller lsilogic"), &["model='lsilogic'", "unit='2'"]);
    let old = "<OperatingSystemSection osType='winXPProGuest'/>";
    let old = descriptor("", &item(6, "InstanceID=3 ResourceSubType=buslogic"), old);
    assert_has(&output(&old, ""), &["machine='pc'", "bus='ide'", "localtime"]);
}

#[test]
fn devices_that_the_qemu_of_the_host_lacks_are_replaced() {
    let hardware = [
        item(6, "InstanceID=3 ResourceSubType=VirtualSCSI"),
        item(6, "InstanceID=4 Address=1 ResourceSubType=lsilogicsas"),
        item(17, "HostResource=e Parent=4 AddressOnParent=0"),
        item(10, "Connection=a ResourceSubType=VmxNet3"),
        item(10, "Connection=b ResourceSubType=PCNet32,E1000"),
    ];
    let mut options = Line::try_parse_from(["import"]).unwrap().options;
    options.qemu_devices = Some(["e1000", "e1000e", "ich9-ahci"].map(str::to_owned).into());
    let vm = ovf::translate(&descriptor(EMPTY_DISKS, &hardware.concat(), ""), &options).unwrap();
    assert!(["vmxnet3", "pcnet", "scsi"].iter().all(|model| !vm.xml.contains(model)), "{}", vm.xml);
    let notes = vm.notes.join("\n");
    assert_has(&notes, &["on sata; it was on \"VirtualSCSI\"", "e1000e instead of \"VmxNet3\"", "the model e1000 and"]);
}

#[test]
fn ovirt_keeps_its_topology_id_and_disk_states() {
    let hardware = [
        item(3, "num_of_sockets=2 cpu_per_socket=3 threads_per_cpu=2"),
        item(17, "HostResource=e IsPlugged=false"),
        item(17, "HostResource=g IsReadOnly=true BootOrder=1"),
    ];
    let disks = EMPTY_DISKS.replace("/>", " disk-interface='VirtIO'/>");
    let text = descriptor(&disks, &hardware.concat(), "<Name>vm</Name>").replace("'vm'", &format!("'{UUID}'"));
    let vm = output(&text.replace("<AddressOnParent>1</AddressOnParent>", ""), "");
    assert_has(&vm, &["<vcpu>12<", "sockets='2' cores='3' threads='2'", UUID, "sdm vm attach vm vm-disk2"]);
    assert_has(line_with(&vm, "'vm-disk3'"), &["<readonly/>", "order='1'"]);
    assert!(!vm.contains("'vm-disk2'"), "{vm}");
}

#[test]
fn each_network_is_mapped_and_virtualbox_keeps_its_identity() {
    let hardware = ["WAN", "LAN", "DMZ"].map(|name| item(10, &format!("Connection={name}"))).concat();
    let machine = format!(
        "<Machine uuid='{{{UUID}}}'><Network><Adapter slot='0' MACAddress='080027000000'/>
         <Adapter slot='1' enabled='true' MACAddress='0800271234AB' type='virtio'/></Network></Machine>"
    );
    let text = descriptor("", &hardware, &machine);
    let vm = output(&text, "--map-network WAN=bridge:br0 --map-network LAN=inner --network rest");
    assert_has(line_with(&vm, "bridge='br0'"), &["08:00:27:12:34:ab", "virtio"]);
    assert_has(&vm, &["network='inner'", "network='rest'", UUID]);
    let copy = output(&text, "--new-identity");
    assert!(!copy.contains(UUID) && !copy.contains("<mac"), "{copy}");
    assert_has(&refusal(&text, "--map-network wan=a"), &["\"wan\"", "\"DMZ\", \"LAN\", \"WAN\""]);
}

#[test]
fn profile_and_properties_choose_the_hardware() {
    let envelope = "<Disk diskId='e' capacity='${app.size}' capacityAllocationUnits='byte * 10^6'/>
        <DeploymentOptionSection><Configuration id='big'/><Configuration id='small' default='true'/></DeploymentOptionSection>";
    let hardware = [
        item(3, "InstanceID=1 VirtualQuantity=8 CoresPerSocket=8").replace("<Item>", "<Item configuration='big'>"),
        item(3, "InstanceID=1 VirtualQuantity=2"),
        item(17, "HostResource=e AddressOnParent=2"),
    ];
    let product = "<ProductSection class='app'><Property key='size' type='uint8' value='1' userConfigurable='true'>
        <Value configuration='big' value='5'/></Property></ProductSection>";
    let text = descriptor(envelope, &hardware.concat(), product);
    assert_has(&output(&text, ""), &["<vcpu>2<", "profile is \"small\""]);
    assert_has(&output(&text, "--profile big"), &["sockets='1' cores='8'"]);
    for (options, bytes) in [("", 1_000_000), ("--profile big", 5_000_000), ("--property app.size=7", 7_000_000)] {
        assert_eq!(translate(&text, options).unwrap().images[1].capacity, Some(bytes));
    }
    assert_has(&refusal(&text, "--profile huge"), &["\"big\", \"small\""]);
    assert_has(&refusal(&text, "--property size=1"), &["\"app.size\""]);
    assert_has(&refusal(&text, "--property app.size=300"), &["uint8"]);
    assert_has(&refusal(&text, "--property app.size=0"), &["capacity"]);
}

#[test]
fn serial_ports_and_disks_without_a_reference_are_created() {
    let hardware = item(21, "").repeat(2) + &item(17, "AddressOnParent=2 VirtualQuantity=3 AllocationUnits=GB");
    let vm = translate(&descriptor("", &hardware, ""), "").unwrap();
    assert_eq!((vm.xml.matches("<serial ").count(), vm.images[1].capacity), (2, Some(3 << 30)));
}

#[test]
fn name_needs_no_ascii_letters() {
    for (name, expected) in [("Сервер", "Server"), ("?!", "vm")] {
        assert_eq!(translate(&descriptor("", "", &format!("<Name>{name}</Name>")), "").unwrap().name, expected);
    }
}

#[test]
fn embedded_definition_reaches_the_host_only_if_trusted() {
    let with = |part: &str| {
        let domain =
            format!("<domain><name>a</name><devices><disk><source sdm='ovf:/disk/d'/></disk></devices>{part}</domain>");
        descriptor("", "", &format!("<DefinitionSection><Domain><![CDATA[{domain}]]></Domain></DefinitionSection>"))
    };
    let devices = [
        "<disk><source file='HOST'/></disk>",
        "<disk type='network'><source protocol='nbd' name='HOST'/></disk>",
        "<emulator>/usr/bin/kvm<!-- -->HOST</emulator>",
        "<filesystem><source dir='HOST'/></filesystem>",
        "<serial type='pty'><log file='HOST'/></serial>",
        "<channel type='unix'><source path='HOST'/></channel>",
        "<interface type='network'><source network='a'/><rom xmlns:x='x' x:file='HOST'/></interface>",
        "<channel type='unix'><target type='virtio' name='../HOST'/></channel>",
        "<rng><backend model='random'>HOST</backend></rng>",
        "<graphics type='vnc' listen='HOST'/>",
    ];
    let others = [
        "<os><kernel>HOST</kernel></os>",
        "<os><loader readonly='yes'>/usr/share/OVMF/../HOST</loader></os>",
        "<os><nvram template='HOST'/></os>",
        "<seclabel type='HOST'/>",
        "<q:commandline xmlns:q='q'><q:arg value='HOST'/></q:commandline>",
    ];
    for part in devices.iter().map(|device| format!("<devices>{device}</devices>")).chain(others.map(str::to_owned)) {
        for (options, is_kept) in [("", false), ("--trust-definition", true)] {
            let vm = translate(&with(&part), options).unwrap();
            assert_eq!(vm.xml.contains("HOST"), is_kept, "{}", vm.xml);
            assert_has(&vm.notes.concat(), &["HOST"]);
        }
    }
    assert!(!output(&with("<os><nvram>HOST</nvram></os>"), "--trust-definition").contains("HOST"));
    let declared = with("").replace("<domain>", "<?xml version='1.0' encoding='UTF-7'?><domain>");
    assert!(output(&declared, "").starts_with("<domain>"));
    let other_disk = with("<devices><disk><source sdm='payroll'/></disk></devices>");
    assert_has(&refusal(&other_disk, "--trust-definition"), &["lacks the disk \"payroll\""]);
}

#[test]
fn interface_that_loses_its_vlan_is_down() {
    let domain = "<domain><name>a</name><devices><disk><source sdm='ovf:/disk/d'/></disk>
        <interface type='bridge'><vlan><tag id='4'/></vlan><source bridge='tagged'/><link state='up'/></interface>
        <interface type='bridge'><source bridge='plain'/></interface></devices></domain>";
    let text =
        descriptor("", "", &format!("<DefinitionSection><Domain><![CDATA[{domain}]]></Domain></DefinitionSection>"));
    let restricted = output(&text, "");
    assert_has(&restricted, &["<link state='down'/><source bridge='tagged'/></interface>", "has its link down"]);
    assert_eq!(restricted.matches("<link").count(), 1);
    assert!(!output(&text, "--trust-definition").contains("down"));
}

#[test]
fn vmwares_windows_9_is_not_windows_95() {
    for (name, machine) in [("windows9_64Guest", "'q35'"), ("windows9Server64Guest", "'q35'"), ("win98Guest", "'pc'")] {
        assert_has(&output(&descriptor("", "", &format!("<OperatingSystemSection osType='{name}'/>")), ""), &[machine]);
    }
}
