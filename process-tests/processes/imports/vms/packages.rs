//! The forms of a package, its sums, and dry runs.

use super::Fixture;
use super::TOOLS;
use super::ovf_text::assert_has;
use super::ovf_text::descriptor;
use super::ovf_text::item;
use crate::images::noise;
use crate::imports::server::response;
use crate::imports::server::serve;
use crate::luns::Kind;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_processes::Need;
use sdm_test_processes::ready;

#[test]
fn chunks_and_media_are_read_from_a_directory_an_archive_and_a_server() {
    if !ready("the forms of an OVF package", TOOLS) {
        return;
    }
    let fixture = Fixture::new("forms");
    let (disk, iso) = (noise(fixture.files.path(), "raw", 1), noise(fixture.files.path(), "b c.iso", 1));
    let text = descriptor("<File id='i' href='b%20c.iso'/>", &item(15, "HostResource=ovf:/file/i"), "");
    let text = text.replace("href='a'", "href='a' chunkSize='400000'").replace("ovf:/disk/d", "ovf:/file/f");
    fixture.write("vm.ovf", &text.replace("fileRef='f'", "fileRef='f' capacity='2097152'"));
    fixture.shell(
        "qemu-img convert -O vmdk -o subformat=streamOptimized raw a; split -b 400000 -d -a 9 a a.
         sha1sum --tag vm.ovf a a.* *.iso >vm.mf; rm a; echo >vm.cert; tar -czf all.ova vm.* a.* *.iso; truncate -s 2M raw",
    );
    let directory = fixture.files.path().to_owned();
    let server = serve(None, move |request, out| {
        let name = request.split(' ').nth(1).unwrap()[1..].replace("%20", " ");
        let answer = match std::fs::read(directory.join(name)) {
            Ok(bytes) => response("200 OK", &bytes),
            Err(_) => response("404 Not Found", b""),
        };
        _ = out.write_all(&answer);
    });
    let urls = ["vm.ovf", "all.ova"].map(|name| format!("http://{server}/{name}"));
    for (source, name) in [("vm.ovf", "a"), ("all.ova", "b"), (&urls[0], "c"), (&urls[1], "d")] {
        let notes = fixture.import_vm(source, name, &[]).result()["notes"].to_string();
        assert_has(&notes, &["signature", "declared capacity"]);
        assert!(!notes.contains("manifest") && !notes.contains("is left out"), "{notes}");
        fixture.assert_holds(&format!("{name}-disk1"), &disk);
        fixture.assert_holds(&format!("{name}-cd1"), &iso);
    }
    fixture.shell("rm vm.mf a.000000001");
    fixture.import_vm("vm.ovf", "gap", &[]).refusal().says(2, "OVA_INVALID", &["chunk", "missing"]);
    fixture.assert_only_disks(8);
}

#[test]
fn every_sum_is_verified_by_both_imports() {
    if !ready("the sums of a manifest", TOOLS) {
        return;
    }
    let fixture = Fixture::new("sums");
    noise(fixture.files.path(), "a", 1);
    fixture.write("vm.ovf", &descriptor("", "", ""));
    fixture.write("extra", "text");
    for (tool, damaged, members) in [
        ("sha1sum --tag", "a", "vm.mf a extra"),
        ("sha512sum --tag", "a", "a extra vm.mf"),
        ("sha256sum --tag", "vm.ovf", "vm.mf a extra"),
        ("sha256sum", "extra", "extra a vm.mf"),
    ] {
        fixture.shell(&format!("{tool} vm.ovf a extra >vm.mf; echo >>{damaged}; tar -cf vm.ova vm.ovf {members}"));
        let file = format!("{damaged:?}");
        fixture.import_vm("vm.ova", "vm", &[]).refusal().says(8, "CHECKSUM_MISMATCH", &[&file]);
        fixture.import(&fixture.path("vm.ova"), "disk", &[]).refusal().says(8, "CHECKSUM_MISMATCH", &[&file]);
    }
    fixture.shell("(sha512sum --tag vm.ovf extra; md5sum --tag a) >vm.mf; tar -cf vm.ova vm.ovf a vm.mf");
    let unverified = ["MD5", "no sum of it", "that file is missing"];
    assert_has(&fixture.import_vm("vm.ova", "vm", &[]).result()["notes"].to_string(), &unverified);
    assert_has(&fixture.import(&fixture.path("vm.ova"), "disk", &[]).stderr, &unverified);
    fixture.assert_only_disks(2);
}

#[test]
fn dry_run_fails_as_the_import_does() {
    if !ready("dry runs of the import of a VM", TOOLS) {
        return;
    }
    let fixture = Fixture::new("rehearsed");
    noise(fixture.files.path(), "raw", 1);
    fixture.shell("mkdir p; cp raw p/.hidden; cp raw p/good");
    let first = item(17, "HostResource=ovf:/file/g AddressOnParent=0");
    let text = descriptor("<File id='g' href='good'/>", &first, "");
    let absolute = format!("href='{}'", fixture.path("raw"));
    let damaged_grain = "qemu-img convert -O vmdk -o subformat=streamOptimized good a
                         dd if=/dev/zero of=a bs=1k seek=300 count=1 conv=notrunc";
    for (file, script, cause) in [
        ("href='../raw'", "", "lacks the file"),
        (&absolute, "", "lacks the file"),
        ("href='.hidden'", "", "lacks the file"),
        ("href='a'", "ln -s ../raw a", "is a link"),
        ("href='a' size='2000000'", "cp good a", "truncated"),
        ("href='a'", "touch a", "empty"),
        ("href='a'", "gzip <good | head -c 500000 >a", "truncated"),
        ("href='a'", "qemu-img create -f qcow2 -b ../raw -F raw a", "backing file"),
        ("href='a'", "qemu-img convert -O qcow2 good a; truncate -s 600k a", "outside the file"),
        ("href='a'", damaged_grain, "cannot be converted"),
        ("href='a'", "cp good a; sha1sum --tag a >vm.mf; echo >>a", "sha1"),
    ] {
        fixture.write("p/vm.ovf", &text.replace("href='a'", file));
        fixture.shell(&format!("cd p; rm -f a; {script}"));
        let dry = fixture.import_vm("p/vm.ovf", "vm", &["--dry-run"]);
        let real = fixture.import_vm("p/vm.ovf", "vm", &[]);
        assert_eq!(dry.code, real.code, "{dry:?} {real:?}");
        assert_has(dry.refusal().message(), &[cause]);
        assert_has(real.refusal().message(), &[cause]);
    }
    assert!(sdm_test_cluster::list(&fixture.sdm, "disk").iter().all(|disk| disk["domain"] != fixture.domain));
}

#[test]
fn properties_are_on_a_cdrom() {
    if !ready("the OVF environment", &[Need::Tool("isoinfo")]) {
        return;
    }
    let fixture = Fixture::new("environment");
    noise(fixture.files.path(), "a", 1);
    let product = "<ProductSection><Property key='host' value='web'/><Property key='password' userConfigurable='true'/>\
                   </ProductSection>";
    let text =
        descriptor("", "", product).replace("<VirtualHardwareSection", "<VirtualHardwareSection transport='iso'");
    fixture.write("vm.ovf", &text);
    let result = fixture.import_vm("vm.ovf", "vm", &["--property", "password=hunter2=\"<\n"]).result().to_string();
    assert!(result.contains("sdm='environment-vm-env'") && !result.contains("hunter2"), "{result}");
    fixture.export("vm-env");
    for file in ["-J -x /ovf-env.xml", "-x '/OVF_ENV.XML;1'"] {
        let environment = fixture.shell(&format!("isoinfo -i exported {file}"));
        assert_has(&environment, &["oe:key=\"host\" oe:value=\"web\"", "\"hunter2=&quot;&lt;&#10;\""]);
    }
}

#[test]
fn failed_repetition_keeps_the_disks_of_the_first_import() {
    let fixture = Fixture::new("repeated-vm");
    let data = noise(fixture.files.path(), "a", 1);
    let inactive = item(17, "HostResource=e AddressOnParent=2 IsPlugged=false");
    fixture.write("vm.ovf", &descriptor("<Disk diskId='e' capacity='4096'/>", &inactive, ""));
    let id = "--request-id=5b0e6a52-7c1d-4f0e-9a57-3d2c8e41b6f9";
    fixture.import_vm("vm.ovf", "vm", &[id]).result();

    fixture.sdm.done(&["vm", "rename", &fixture.disk("vm"), &fixture.disk("old")]);
    let taken = fixture.import_vm("vm.ovf", "vm", &[]);
    assert_has(&format!("{taken:?}"), &["DISK_IN_DEFINITION", "other names with --name"]);

    fixture.sdm.done(&["vm", "undefine", &fixture.disk("old")]);
    fixture.import_vm("vm.ovf", "vm", &[id, "--disk-controller=virtio"]).refusal().says(4, "REQUEST_ID_REUSED", &[]);
    fixture.assert_only_disks(2);
    fixture.assert_holds("vm-disk1", &data);
}

#[test]
fn descriptor_with_the_name_of_an_archive_reads_no_other_file() {
    let fixture = Fixture::new("disguised");
    noise(fixture.files.path(), "a", 1);
    fixture.write("vm.ova", &descriptor("", "", ""));
    fixture.import_vm("vm.ova", "vm", &[]).refusal().says(2, "OVA_INVALID", &["not a tar archive"]);
}

#[test]
fn unusable_media_capacities_and_firmware_states_get_notes() {
    if !ready("the optional parts of an OVA", TOOLS) {
        return;
    }
    let fixture = Fixture::new("dispensable");
    let data = noise(fixture.files.path(), "a", 1);
    let hardware = item(15, "HostResource=ovf:/file/i") + &item(0, "Type=tpm");
    let text = descriptor("<File id='i' href='tools.iso' size='2048'/>", &hardware, "<BiosType>2</BiosType>");
    let capacity = "fileRef='f' capacity='1048576' capacityAllocationUnits='byte * 2^30'";
    fixture.write("vm.ovf", &text.replace("fileRef='f'", capacity));
    fixture.shell("head -c 100000 a | base64 >nvram.dat; touch tpm.dat; tar -cf vm.ova vm.ovf a *.dat");
    let notes = fixture.import_vm("vm.ova", "vm", &[]).result()["notes"].to_string();
    assert_has(&notes, &["the export lacks it", "Disk.capacity", "uefi state is left out", "TPM starts empty"]);
    fixture.assert_holds("vm-disk1", &data);
    fixture.shell("tar -cf vm.ova vm.ovf");
    fixture.import_vm("vm.ova", "bare", &[]).refusal().says(2, "OVA_INVALID", &["lacks the file"]);
}

#[test]
fn dry_run_adds_up_whole_raw_disks_in_a_block_domain() {
    if !ready("the space of an imported VM", TOOLS) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard());
    let fixture = Fixture::of(&cluster, "san", Kind::Block.make_domain(&cluster, "san", 24));
    fixture.write("vm.ovf", &descriptor("<File id='g' href='a'/>", &item(17, "HostResource=ovf:/file/g"), ""));
    fixture.shell("qemu-img create -f vmdk a 8M");
    fixture.import_vm("vm.ovf", "vm", &["--dry-run"]).result();
    fixture.shell("qemu-img create -f vmdk a 16M");
    fixture.import_vm("vm.ovf", "vm", &["--dry-run"]).refusal().says(7, "NO_SPACE", &[]);
    fixture.import_vm("vm.ovf", "vm", &[]).refusal().says(7, "NO_SPACE", &[]);
}
