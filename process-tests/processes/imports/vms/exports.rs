//! An exported VM comes back whole.

use super::Fixture;
use super::TOOLS;
use super::ovf_text::assert_has;
use super::ovf_text::descriptor;
use super::ovf_text::item;
use crate::images::noise;
use crate::imports::read;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::text;

fn xml_of(fixture: &Fixture, vm: &str) -> String {
    text_of(&fixture.sdm.done(&["vm", "xml", vm]), "xml").trim().to_owned()
}

#[test]
fn definition_disks_and_media_come_back() {
    if !ready("the export of a VM", TOOLS) {
        return;
    }
    let fixture = Fixture::new("trip");
    let (sdm, ova) = (&fixture.sdm, fixture.path("web.ova"));
    let (disk, iso) = (noise(fixture.files.path(), "raw", 2), noise(fixture.files.path(), "iso", 1));
    fixture.import(text(&disk), "root", &[]).result();
    fixture.import(text(&iso), "iso", &[]).result();
    fixture.write(
        "web.xml",
        "<domain type='kvm'><name>trip-web</name><description>a &lt; b ]]&gt;</description><memory unit='GiB'>1</memory>
         <vcpu>4</vcpu><os><type machine='q35'>hvm</type></os><devices><disk><source sdm='trip-root'/></disk>
         <disk device='cdrom'><source sdm='trip-iso'/></disk><disk><source file='/srv/old'/><target dev='vdz'/></disk>
         <interface type='bridge'><source bridge='br0'/></interface><graphics type='vnc' passwd='a'/></devices></domain>",
    );
    sdm.done(&["vm", "define", &fixture.path("web.xml")]);
    let original = xml_of(&fixture, "trip-web");
    sdm.done(&["vm", "snapshot", "trip-web", "old"]);
    sdm.done(&["disk", "resize", "trip-root", "3M"]);
    sdm.done(&["vm", "eject", "trip-web"]);

    let export = ["vm", "export", "trip-web", &ova, "--snapshot", "old"];
    sdm.done(&[&export[..], &["--dry-run"]].concat());
    assert_has(&sdm.done(&export)["notes"].to_string(), &["disk vdz", "snapshot history"]);
    sdm.refused(&export).says(4, "FILE_EXISTS", &[]);
    fixture.shell("ln -s web.ova link.ova");
    let linked = sdm.run(&["vm", "export", "trip-web", &fixture.path("link.ova"), "--overwrite"]);
    assert_has(&format!("{linked:?}"), &["NOT_A_FILE", "a file such as vm.ova"]);
    let members = fixture.shell("tar -xvf web.ova; sha256sum --quiet --strict -c *.mf; qemu-img compare -q raw *.vmdk");
    assert_eq!(members.trim(), "trip-web.ovf\ntrip-web.mf\ntrip-web-disk1.vmdk\ntrip-web-cd1.iso");

    sdm.done(&["vm", "export", "trip-web", &fixture.path("now.ova"), "--format", "qcow2"]);
    let copy = fixture.import_vm("now.ova", "copy", &["--map-network", "br0=lan"]).result();
    assert_has(&copy["notes"].to_string(), &["new UUID", "/srv/old"]);
    assert_has(text_of(&copy, "xml"), &["type='network'><source network='lan'/>"]);
    assert_eq!(copy["disks"], serde_json::json!(["trip-copy-disk1"]));

    sdm.done(&["vm", "undefine", "trip-web"]);
    let notes = fixture.import_vm("web.ova", "web", &["--trust-definition"]).result()["notes"].to_string();
    assert!(!notes.contains("left out") && !notes.contains("capacity"), "{notes}");
    let renamed = original.replace("trip-root", "trip-web-disk1").replace("trip-iso", "trip-web-cd1");
    assert_eq!(xml_of(&fixture, "trip-web"), renamed);
    fixture.assert_holds("web-disk1", &disk);
    fixture.assert_holds("web-cd1", &iso);

    fixture.import_vm("web.ova", "thin", &["--thin", "--dry-run"]).result();
    fixture.import_vm("web.ova", "thin", &["--thin"]).result();
    for (name, format) in [("trip-thin-disk1", "qcow2"), ("trip-thin-cd1", "raw")] {
        assert_eq!(sdm.done(&["disk", "show", name])["format"], format);
    }
    sdm.done(&["disk", "export", "trip-thin-disk1", &fixture.path("thin.qcow2")]);
    fixture.shell("qemu-img compare -q raw thin.qcow2");

    // Other programs read only the standard's sections.
    fixture.shell("rm *.mf; sed -i '/<sdm:DefinitionSection/,/DefinitionSection>/d' trip-web.ovf");
    let standard = fixture.import_vm("trip-web.ovf", "plain", &[]).result();
    assert_has(text_of(&standard, "xml"), &[">1024<", "<vcpu>4<", "plain-disk1", "plain-cd1", "<mac address='52:"]);
}

#[test]
fn firmware_state_of_ovirt_survives_imports_and_exports() {
    if !ready("oVirt's firmware state", &["tar", "bzip2", "xz", "python3"].map(Need::Tool)) {
        return;
    }
    let fixture = Fixture::new("sealed");
    noise(fixture.files.path(), "a", 1);
    fixture.write("vm.ovf", &descriptor("", &item(0, "Type=tpm"), "<BiosType>3</BiosType>"));
    fixture.shell(
        "seq 1000 >uefi; seq 500 >tpm2; mkdir -p state/tpm2; cp tpm2 state/tpm2/tpm2-00.permall
         (printf =0=; bzip2 <uefi | base64 -w0) >nvram.dat; tar -cJ -C state . | base64 >tpm.dat
         tar -cf vm.ova vm.ovf tpm.dat nvram.dat a",
    );
    for name in ["first", "second"] {
        fixture.import_vm("vm.ova", name, &[]).result();
        let ova = fixture.path("vm.ova");
        fixture.sdm.done(&["vm", "export", &fixture.disk(name), &ova, "--overwrite", "--format", "qcow2"]);
    }
    for part in ["uefi", "tpm2"] {
        fixture.shell(&format!(
            "tar -xOf vm.ova sealed-second.ovf | grep 'part=.{part}' | cut -d'>' -f2 | cut -d'<' -f1 | base64 -d |
             python3 -c 'import sys, zlib; sys.stdout.buffer.write(zlib.decompress(sys.stdin.buffer.read()))' >decoded"
        ));
        assert_eq!(read(fixture.path("decoded")), read(fixture.path(part)));
    }
    fixture.shell("truncate -s 43 nvram.dat");
    fixture.import_vm("vm.ovf", "cut", &[]).refusal().says(2, "OVA_INVALID", &["uefi state is damaged"]);
}

#[test]
fn other_programs_find_the_boot_disk_and_a_new_identity_has_a_new_seed() {
    if !ready("the export of a VM", TOOLS) {
        return;
    }
    let fixture = Fixture::new("order");
    let (sdm, ova) = (&fixture.sdm, fixture.path("web.ova"));
    let system = noise(fixture.files.path(), "system", 1);
    fixture.import(text(&system), "system", &[]).result();
    fixture.import(text(&noise(fixture.files.path(), "data", 2)), "data", &[]).result();
    fixture.write(
        "web.xml",
        "<domain type='kvm'><name>order-web</name><memory unit='GiB'>1</memory><os><type>hvm</type></os><devices>
         <disk><source sdm='order-data'/><target dev='vdb'/></disk><disk><source sdm='order-system'/><target dev='vda'/></disk>
         </devices></domain>",
    );
    sdm.done(&["vm", "clone", &fixture.path("web.xml"), "order-web", "--hostname", "original"]);
    sdm.done(&["vm", "export", "order-web", &ova]);

    assert_has(&fixture.import_vm("web.ova", "copy", &["--new-identity"]).result()["notes"].to_string(), &["seed"]);
    sdm.done(&["disk", "export", "order-copy-seed", &fixture.path("seed"), "--format", "raw"]);
    let seed = String::from_utf8_lossy(&read(fixture.path("seed"))).into_owned();
    assert!(seed.contains("\"order-copy\"") && !seed.contains("original"));

    fixture.shell("tar -xf web.ova; rm *.mf; sed -i '/<sdm:DefinitionSection/,/DefinitionSection>/d' order-web.ovf");
    assert_eq!(fixture.shell("grep -c '<vmw:BootOrderSection' order-web.ovf").trim(), "1");
    fixture.import_vm("order-web.ovf", "plain", &[]).result();
    fixture.assert_holds("plain-disk1", &system);
}
