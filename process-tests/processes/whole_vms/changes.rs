//! Edits, renames and deletions, and what the commands for a whole VM leave out.

use super::Fixture;
use super::WEB;
use super::assert_has;

#[test]
fn a_copy_by_hand_cannot_share_variables_and_is_warned_of_its_mac_address() {
    let fixture = Fixture::start();
    let copy = |nvram: &str| {
        fixture.define(&format!(
            "<domain><name>copy</name><os firmware='efi'>{nvram}</os><devices><disk><source sdm='extra'/></disk>
            <interface><mac address='52:54:00:aa:bb:cc'/></interface></devices></domain>"
        ))
    };
    copy("<nvram>/var/lib/libvirt/qemu/nvram/original_VARS.fd</nvram>").refusal().says(4, "FIRMWARE_SHARED", &["web"]);
    assert_has(&copy("").stderr, &["web also has the MAC address 52:54:00:aa:bb:cc"]);
    fixture.run("vm rename copy original").refusal().says(4, "FIRMWARE_SHARED", &["web"]);
    fixture.define(&WEB.replace("original_VARS", "copy_VARS")).refusal().says(4, "FIRMWARE_SHARED", &["copy"]);
}

#[test]
fn a_refused_edit_loses_nothing() {
    let fixture = Fixture::start();
    let edit = |script: &str| {
        fixture.write("editor", script);
        fixture.run("vm edit web --no-validate")
    };
    let first = fixture.xml("web");
    assert!(edit("true").result()["transaction"].is_null());
    fixture.run("vm xml web --previous").refusal().says(3, "VM_NOT_DEFINED", &["previous"]);
    edit("exit 1").refusal().says(2, "EDITOR_FAILED", &[]);
    edit("sed -i 's/>web</>shop</' $1").refusal().says(2, "BAD_VM_DEFINITION", &["name"]);
    let refused = edit("sed -i 's/>32</>lots</' $1").refusal();
    refused.says(2, "BAD_VM_DEFINITION", &["<memory>"]);
    assert_has(&std::fs::read_to_string(refused.hint().rsplit(' ').next().unwrap()).unwrap(), &["lots"]);
    fixture.write("editor", "sed -i 's/>32</>40</' $1");
    assert_has(&fixture.run("vm edit web --dry-run --no-validate").stderr, &["your version is saved"]);
    assert_eq!(fixture.xml("web"), first);

    edit("sed -i 's/>32</>48</' $1").result();
    assert_eq!(fixture.done("vm show web")["memory_bytes"], 48 << 20);
    assert_eq!(fixture.xml("web --previous"), first);
    fixture.done("vm attach web extra");
    assert_has(&fixture.define(&first).stderr, &["lacks disk extra"]);
}

#[test]
fn a_renamed_vm_frees_its_name_and_is_still_restored_over_itself() {
    let fixture = Fixture::start();
    fixture.done("replica create backup --vm web --to slow --exclude vdb");
    fixture.done("replica sync backup");
    let id = fixture.done("vm show web")["id"].clone();
    fixture.done("vm rename web shop");
    fixture.write("new.xml", "<domain><name>web</name><devices><disk><source sdm='extra'/></disk></devices></domain>");
    let started = fixture.done("vm start new.xml --dry-run");
    assert_ne!(started["id"], id);
    fixture.done("vm define new.xml");
    assert_eq!(fixture.done("vm show web")["id"], started["id"]);
    assert_eq!(fixture.done("replica restore backup --to fast --replace --yes")["vm"], "shop");
    assert_eq!(fixture.done("vm show shop")["id"], id);
    assert_has(&fixture.xml("web"), &["'extra'"]);
}

#[test]
fn commands_name_what_they_leave_out() {
    let fixture = Fixture::start();
    let left_out = ["disk vdb", "usb", "disk iso", "disk sdc"];
    assert_has(&fixture.run("replica create backup --vm web --to slow --dry-run").stderr, &left_out);
    assert_has(&fixture.run("vm snapshot web one --dry-run").stderr, &left_out);
    assert_has(&fixture.notes("vm snapshot web one"), &left_out);
    fixture.define(&WEB.replace(">32<", ">48<").replace("secret", "hidden")).result();
    fixture.done("vm detach web data");
    fixture.done("vm attach web extra");
    let refused = fixture.run("vm revert web one").refusal();
    fixture.done(refused.hint().split_once(": sdm ").unwrap().1);
    let notes = fixture.notes("vm revert web one");
    assert_has(&notes, &left_out);
    assert_has(&notes, &["memory changed from 32 MiB to 48 MiB", "disk sda (data) was removed", "graphics vnc"]);
    assert!(!notes.contains("secret") && !notes.contains("hidden"), "{notes}");
    fixture.define(&fixture.xml("web --snapshot one").replace("'MiB'>32<", "'KiB'>32768<")).result();
    assert_eq!(fixture.done("vm snapshots web")["items"][0]["differences"].to_string(), "[]");

    fixture.done("snapshot create root two");
    fixture.done("snapshot create data two");
    assert_has(&fixture.notes("vm revert web two"), &["taken separately", "no firmware state"]);
    assert_has(&fixture.notes("vm move web --to slow"), &left_out);

    fixture.run("vm delete web --keep extra").refusal().says(5, "NOT_ATTACHED", &["extra"]);
    assert_has(&fixture.done("vm undefine web --dry-run").to_string(), &["keep disks root, data, iso"]);
    assert_has(
        &fixture.done("vm delete web --keep data").to_string(),
        &["with disk root, and keep disks data, iso", "vdb"],
    );
    assert_eq!([fixture.names("vm"), fixture.names("disk")], ["", "data extra iso"]);
}

#[test]
fn a_virtio_disk_has_a_serial_number() {
    let fixture = Fixture::start();
    let serial = format!("<serial>{:.20}</serial>", fixture.done("disk show extra")["id"].as_str().unwrap());
    fixture
        .write("file.xml", "<domain><name>file</name><devices><disk><source sdm='extra'/></disk></devices></domain>");
    assert_has(&fixture.done("vm start file.xml --dry-run").to_string(), &[&serial]);
    assert_has(&fixture.done("disk xml extra").to_string(), &[&serial]);
}

#[test]
fn a_disk_does_not_get_the_serial_number_that_its_restored_copy_has() {
    let fixture = Fixture::start();
    let serial = format!("<serial>{:.20}</serial>", fixture.done("disk show extra")["id"].as_str().unwrap());
    fixture.done("disk create copy --domain fast --size 1MiB");
    let xml = format!("<domain><name>both</name><devices><disk><source sdm='copy'/>{serial}</disk></devices></domain>");
    fixture.define(&xml).result();
    fixture.done("vm attach both extra");
    let count = || fixture.xml("both").matches(&serial).count();
    assert_eq!(count(), 1);
    fixture.define(&fixture.xml("both")).result();
    assert_eq!(count(), 1);
    for line in ["detach both copy", "detach both extra", "attach both extra"] {
        fixture.done(&format!("vm {line}"));
    }
    assert_eq!(count(), 1);
}
