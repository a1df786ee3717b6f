//! `sdm vm create` and `set`, the same options of a clone, and commands for several VMs.

use super::Fixture;
use super::WEB;
use super::assert_has;
use serde_json::json;

fn size(fixture: &Fixture, disk: &str) -> u64 {
    fixture.done(&format!("disk show {disk}"))["virtual_size"].as_u64().unwrap()
}

#[test]
fn a_vm_is_created_from_a_file_a_disk_a_template_or_an_installer() {
    let fixture = Fixture::start();
    fixture.write("cloud.img", "system".repeat(4096));
    fixture.done("template make extra golden");
    let planned = fixture.run("vm create a --image cloud.img --domain slow --dry-run");
    assert_has(&planned.stderr, &["allows no login"]);
    assert_eq!((&planned.result()["dry_run"], fixture.names("vm").as_str()), (&json!(true), "web"));

    let options = "--disk-size 64M --memory 512 --vcpus 3 --boot uefi --network bridge=br0,mac=52:54:00:00:00:01";
    let created = fixture.done(&format!("vm create a --image cloud.img --domain slow {options}"));
    assert_eq!((&created["disks"], &created["seed"]), (&json!(["a-disk1"]), &json!("a-seed")));
    let parts = ["'MiB'>512<", "<vcpu>3<", "efi", "host-model", "bridge='br0'", "52:54:00:00:00:01", "dev='vdb'"];
    assert_has(&fixture.xml("a"), &parts);
    fixture.done("disk export a-disk1 a.raw --format raw");
    let content = std::fs::read(fixture.directory.join("a.raw")).unwrap();
    assert!(content.len() == 64 << 20 && content.starts_with("system".repeat(4096).as_bytes()));

    for (vm, source, volumes) in [("b", "golden", 2), ("c", "root", 1), ("d", "golden --domain slow", 1)] {
        fixture.done(&format!("vm create {vm} --image {source} --disk-size 1"));
        let disk = fixture.done(&format!("disk show {vm}-disk1"));
        assert_eq!((&disk["virtual_size"], disk["volumes"].as_array().unwrap().len()), (&json!(1 << 30), volumes));
        assert_has(&fixture.xml(vm), &["network='default'", "'GiB'>2<"]);
    }
    assert_has(&fixture.notes("vm create e --image cloud.img --domain fast --disk-size 4K"), &["larger than"]);

    assert_eq!(fixture.done("vm create f --cdrom cloud.img --domain fast")["disks"], json!(["f-disk1", "f-iso"]));
    assert_eq!(size(&fixture, "f-disk1"), 20 << 30);
    assert_eq!(fixture.done("vm create g --cdrom f-iso --domain fast --network none")["seed"], json!(null));
    assert!(!fixture.xml("g").contains("<interface"));
    fixture.done("vm create h --cdrom cloud.img --domain fast");
    // A medium goes with its own VM, but only while no other VM has it.
    let deleted = fixture.run("vm delete a b c d absent e h f g");
    assert_eq!(deleted.code, 3, "{deleted:?}");
    let items: serde_json::Value = serde_json::from_str(&deleted.stdout).unwrap();
    assert_eq!((&items["items"][4]["error"], &items["items"][5]["error"]), (&json!("VM_NOT_DEFINED"), &json!(null)));
    assert_eq!([fixture.names("vm"), fixture.names("disk")], ["web", "data extra f-iso golden iso root"]);
}

#[test]
fn a_refused_creation_leaves_nothing() {
    let fixture = Fixture::start();
    for (options, code, reason, cause) in [
        ("a --image absent", 3, "DISK_NOT_FOUND", "neither a file nor a disk"),
        ("web --image root", 4, "VM_EXISTS", "web"),
        ("a --image root --disk-size 4K", 2, "BAD_SIZE", "smaller than its source"),
        ("a --image root --memory 4", 2, "BAD_VM_DEFINITION", "16 MiB"),
        ("a --image root --network bridge=", 2, "BAD_VM_DEFINITION", "bridge"),
        ("a --image root --network default,mac=01:00:00:00:00:00", 2, "BAD_VM_DEFINITION", "unicast"),
        ("a --image root --network none --network user", 2, "BAD_VM_DEFINITION", "none"),
        ("a --cdrom iso", 2, "USAGE", "--domain"),
    ] {
        fixture.run(&format!("vm create {options}")).refusal().says(code, reason, &[cause]);
    }
    fixture.run("vm delete web a --keep root").refusal().says(2, "USAGE", &["only one VM"]);
    assert_eq!([fixture.names("vm"), fixture.names("disk")], ["web", "data extra iso root"]);
}

#[test]
fn settings_change_a_vm_or_its_clones_and_keep_the_rest() {
    let fixture = Fixture::start();
    let cpus = "<currentMemory>1</currentMemory><vcpu current='1'>2</vcpu><cpu><topology sockets='2' cores='1' threads='1'/></cpu>";
    let filter = "<filterref filter='clean-traffic'><parameter name='IP' value='192.0.2.1'/></filterref></interface>";
    let xml = WEB.replace("<genid>", &format!("{cpus}<genid>")).replace("</interface>", filter);
    fixture.define(&xml.replace("tools.iso", "web-cidata.iso")).result();
    fixture.run("vm set web").refusal().says(2, "USAGE", &[]);
    fixture.done("vm set web --memory 1G --vcpus 6 --network a&b --network user,model=e1000e");
    let xml = fixture.xml("web");
    assert_has(
        &xml,
        &["'GiB'>1<", "<vcpu>6<", "cores='3'", "network='a&amp;b'", "AA:BB:CC", "clean-traffic", "e1000e"],
    );
    assert!(!xml.contains("currentMemory"), "{xml}");

    let notes = fixture.notes("vm clone web a --memory 64 --disk-size 8M --bridge br1");
    assert_has(
        &notes,
        &["password of graphics vnc", "IP address in the filter", "disk sdc, which seems", "if disk iso"],
    );
    assert_has(&fixture.xml("a"), &["'MiB'>64<", "bridge='br1'"]);
    assert_eq!([size(&fixture, "a-disk1"), size(&fixture, "a-disk2")], [8 << 20, size(&fixture, "data")]);
    fixture.run("vm clone web b c --network user,mac=52:54:00:00:00:01").refusal().says(2, "BAD_REQUEST", &["MAC"]);

    assert_has(&fixture.run("vm set web --network none").stderr, &["no longer has", "aa:bb:cc"]);
    fixture.define(&WEB.replace("<genid>", "<cpu><numa><cell/></numa></cpu><genid>")).result();
    fixture.run("vm set web --memory 1G").refusal().says(2, "BAD_VM_DEFINITION", &["<numa>"]);
}

#[test]
fn an_added_network_leaves_the_port_group_of_another() {
    let fixture = Fixture::start();
    let (start, end) = (WEB.find("<interface").unwrap(), WEB.find("</interface>").unwrap());
    let interface = "<interface type='network' trustGuestRxFilters='yes'><source network='ovs' portgroup='vlan20'/>";
    fixture.define(&[&WEB[..start], interface, &WEB[end..]].concat()).result();
    fixture.done("vm set web --network ovs --network default");
    assert_has(&fixture.xml("web"), &["portgroup='vlan20'", "trustGuestRxFilters='yes'", "network='default'"]);
}

#[test]
fn an_installer_gets_what_windows_needs_and_a_vm_can_use_an_existing_disk() {
    let fixture = Fixture::start();
    fixture.write("win.iso", "installer".repeat(4096));
    fixture.write("virtio.iso", "drivers!".repeat(512));
    let options = "--cdrom win.iso --drivers virtio.iso --boot secure --tpm --disk-bus SATA --vcpus 4 --domain slow";
    let wrong = fixture.run(&format!("vm create win {options} --checksum {}", "0".repeat(64)));
    wrong.refusal().says(8, "CHECKSUM_MISMATCH", &["win.iso"]);
    let sum = sdm_test_processes::run("sha256sum", &[sdm_test_processes::text(&fixture.directory.join("win.iso"))]);
    let created = fixture.done(&format!("vm create win {options} --checksum {}", &sum[..64]));
    assert_eq!(created["disks"], json!(["win-disk1", "win-iso", "win-drivers"]));
    let parts = ["'secure-boot' enabled='yes'", "<tpm ", "dev='sda' bus='sata'", "dev='sdc'", "cores='4'", "'hpet'"];
    assert_has(&fixture.xml("win"), &parts);
    assert_eq!(size(&fixture, "win-drivers"), 4096);
    fixture.done("vm delete win --yes");

    fixture.run("vm create a --disk root").refusal().says(5, "DISK_IN_DEFINITION", &["VM web"]);
    fixture.run(&format!("vm create a --image extra --checksum {}", &sum[..64])).refusal().says(2, "USAGE", &[]);
    fixture.done("vm create a --disk extra");
    assert_has(&fixture.xml("a"), &["sdm='extra'"]);
    assert_eq!(fixture.names("disk"), "data extra iso root");
}

#[test]
fn the_commands_of_snapshots_take_a_vm_unless_a_disk_has_its_name() {
    let fixture = Fixture::start();
    let count = |name: &str| fixture.done(&format!("snapshot ls {name}"))["items"].as_array().unwrap().len();
    fixture.done("snapshot create web first");
    fixture.done("snapshot create web second");
    assert_eq!(["web", "root", "data"].map(count), [2, 2, 2]);
    fixture.done("snapshot revert web first --discard-newer --yes");
    fixture.done("snapshot rm web first --yes");
    assert_eq!(["web", "root", "data"].map(count), [0, 0, 0]);
    fixture.done("disk rename extra web");
    fixture.done("snapshot create web third");
    assert_eq!(["web", "root"].map(count), [1, 0]);
    fixture.run("snapshot create absent").refusal().says(3, "DISK_NOT_FOUND", &[]);
}
