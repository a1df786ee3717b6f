//! `sdm vm clone`: identities, contents, seeds and failures.

use super::Fixture;
use super::WEB;
use super::assert_has;
use sdm_test_cluster::text_of;
use std::collections::BTreeSet;

const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// What the guest reads from a disk, and the length of its chain.
fn content(fixture: &Fixture, disk: &str) -> (String, usize) {
    fixture.done(&format!("disk export {disk} {disk}.raw --format raw"));
    let bytes = std::fs::read(fixture.directory.join(format!("{disk}.raw"))).unwrap();
    let volumes = fixture.done(&format!("disk show {disk}"))["volumes"].as_array().unwrap().len();
    (String::from_utf8_lossy(&bytes).replace('\0', ""), volumes)
}

#[test]
fn each_clone_has_the_data_and_an_identity_of_its_own() {
    let fixture = Fixture::start();
    assert_has(
        &fixture.notes("vm clone web full"),
        &["not cloned: disk vdb", "usb", "TPM", "disk iso", "disk sdc", "serial tcp", "qemu:commandline"],
    );
    fixture.done("vm clone web linked --count 2 --linked");
    fixture.done("vm snapshot web one");
    fixture.define(&WEB.replace(">32<", ">48<")).result();
    assert_has(&fixture.notes("vm clone web old --snapshot one --to slow"), &["memory changed"]);
    assert_has(&fixture.xml("old"), &[">32<"]);
    fixture.done("template make extra golden");
    fixture.run("vm clone web new --template golden").refusal().says(2, "BAD_REQUEST", &[]);
    fixture.done("vm clone web new --template root=golden");
    fixture.write("golden.xml", WEB.replace("'root'", "'golden'"));
    fixture.done("vm clone golden.xml file");

    let mut identifiers = BTreeSet::new();
    for (vm, root, volumes) in [
        ("full", "root", 1),
        ("linked-1", "root", 2),
        ("linked-2", "root", 2),
        ("old", "root", 1),
        ("new", "extra", 2),
        ("file", "extra", 2),
    ] {
        assert_eq!(content(&fixture, &format!("{vm}-disk1")), (root.repeat(4096), volumes), "{vm}");
        assert_eq!(content(&fixture, &format!("{vm}-disk2")).0, "data".repeat(4096), "{vm}");
        let xml = fixture.xml(vm);
        for original in ["original", "43dc0cf8", "<wwn>", "AA:BB:CC", "'5901'", "hostdev", "<system>"] {
            assert!(!xml.contains(original), "{original} is in {xml}");
        }
        let is_identifier = |tag: &&str| ["uuid>", "serial>", "mac "].iter().any(|start| tag.starts_with(start));
        identifiers.extend(xml.split('<').filter(is_identifier).map(str::to_owned));
    }
    assert_eq!(identifiers.len(), 6 * 4, "{identifiers:?}");
    let refused = fixture.run("vm move linked-1 --to slow").refusal();
    fixture.done(refused.hint().strip_prefix("sdm ").unwrap());
}

#[test]
fn a_seed_belongs_to_one_clone() {
    let fixture = Fixture::start();
    fixture.write("key.pub", format!("\u{feff}# mine\r\n{KEY} a \"b\"\r\n"));
    fixture.write("cut.pub", &KEY[..60]);
    fixture.write("broken", "#cloud-config\nversion: 2\naddresses: [\n");
    fixture.write("static", "version: 2\nethernets: {a: {addresses: [192.0.2.2/24]}}\n");
    let doubtful = fixture.run("vm clone web a b --user-data broken --network-config static --dry-run");
    assert_has(&doubtful.stderr, &["--user-data: cloud-init may ignore", "same addresses"]);
    fixture.write("script", "\u{feff}#!/bin/sh\r\necho hello\r\n");
    fixture.write("key", "-----BEGIN OPENSSH PRIVATE KEY-----\n");
    for (options, cause) in [
        ("--ssh-key key", "private key"),
        ("--ssh-key cut.pub", "line 1"),
        ("--network-config key.pub", "version"),
        ("--ssh-key script", "line 2"),
        ("--user-data key.pub", "#cloud-config"),
        ("--user-data absent", "No such file"),
        ("--hostname a..b", "not a host name"),
        ("--hostname a --count 2", "same host name"),
    ] {
        fixture.run(&format!("vm clone web a {options}")).refusal().says(2, "BAD_SEED", &[cause]);
    }
    let id = text_of(&fixture.done("request-id"), "request_id").to_owned();
    let line =
        format!("vm clone web a b --hostname {{name}}.example --ssh-key key.pub --user-data script --request-id {id}");
    assert_eq!(fixture.done(&line), fixture.done(&line));
    let expected = ["CIDATA", "\"b.example\"", &format!(r#"["{KEY} a \"b\""]"#), "#!/bin/sh\necho hello\n"];
    assert_has(&content(&fixture, "b-seed").0, &expected);
    fixture.done("vm clone b c");
    assert!(!fixture.xml("c").contains("b-seed"));
    assert_has(&content(&fixture, "c-seed").0, &["\"c\""]);
    for vm in ["a", "b", "c"] {
        let deleted = fixture.cluster.sdm().run_for_people(&["vm", "delete", vm, "-v"]).stdout;
        assert_has(&deleted, &["done: delete VM", "has no trash", "until it is collected"]);
    }
    assert_eq!(fixture.names("disk"), "data extra iso root");
}

#[test]
fn a_failed_clone_leaves_nothing_and_deletes_nothing_else() {
    let fixture = Fixture::start();
    fixture.done("disk rename extra b-disk2");
    fixture.done("vm clone web a --dry-run");
    fixture.run("vm clone web a web").refusal().says(4, "VM_EXISTS", &[]);
    fixture.run("vm clone web a b").refusal().says(4, "DISK_EXISTS", &["b-disk2"]);
    fixture.run("vm clone web a --snapshot none").refusal().says(3, "SNAPSHOT_NOT_FOUND", &[]);
    let id = text_of(&fixture.done("request-id"), "request_id").to_owned();
    fixture.run(&format!("vm clone web web --dry-run --request-id {id}")).refusal().says(4, "VM_EXISTS", &[]);
    // This error shows only after the disks were cloned.
    fixture.write("large.xml", WEB.replace("<devices>", &format!("<!--{}--><devices>", " ".repeat(100_000))));
    fixture.run("vm clone large.xml a --cloud-init").refusal().says(2, "BAD_VM_DEFINITION", &["96 KiB"]);
    assert_eq!([fixture.names("vm"), fixture.names("disk")], ["web", "b-disk2 data iso root"]);

    fixture.done(&format!("vm clone web a --request-id {id}"));
    fixture.done("vm detach a a-disk2");
    fixture.run(&format!("vm clone web a --cloud-init --request-id {id}")).refusal().says(4, "REQUEST_ID_REUSED", &[]);
    assert_eq!(fixture.names("disk"), "a-disk1 a-disk2 b-disk2 data iso root");
    fixture.done("vm rename a old");
    fixture.run("vm clone web a").refusal().says(4, "DISK_EXISTS", &["a-disk1"]);
}

#[test]
fn a_clone_takes_over_neither_the_replica_nor_the_seed_of_another_vm() {
    let fixture = Fixture::start();
    for line in [
        "vm clone web a --cloud-init",
        "replica create r --vm a --to slow",
        "replica sync r",
        "replica restore r --to fast",
    ] {
        fixture.done(line);
    }
    assert_has(&fixture.done("vm delete a-restored").to_string(), &["a-seed-restored, and keep disk iso"]);
    let id = fixture.done("vm show a")["id"].clone();
    assert_has(&fixture.notes("vm delete a"), &["replica r"]);
    for (uuid, continues) in [(String::new(), false), (format!("<uuid>{}</uuid>", id.as_str().unwrap()), true)] {
        let devices = "<devices><disk><source sdm='extra'/></disk></devices>";
        fixture.write("a.xml", format!("<domain><name>a</name>{uuid}{devices}</domain>"));
        assert_eq!(fixture.done("vm define a.xml --dry-run").to_string().contains("replica r continues"), continues);
    }
    fixture.done("vm clone web a");
    assert_ne!(fixture.done("vm show a")["id"], id);
}
