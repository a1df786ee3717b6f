//! Definitions and OVA files without a hypervisor: translation, bad input and secrets.

use sdm_proto::tls::Role;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;

/// The elements that VMware and oVirt write, with the attributes of the first disk and the settings of the VM left open.
fn descriptor(disk: &str, settings: &str) -> String {
    format!("<Envelope xmlns='http://schemas.dmtf.org/ovf/envelope/1' xmlns:ovf='urn:ovf' xmlns:r='urn:rasd'>
        <References><File ovf:id='f1' ovf:href='one'/><File ovf:id='f2' ovf:href='two'/></References>
        <DiskSection><Disk ovf:diskId='d1' ovf:fileRef='f1' {disk}/><Disk ovf:diskId='d2' ovf:fileRef='f2'/></DiskSection>
        <VirtualSystem ovf:id='x'><Name>My &lt;App&gt;</Name>{settings}<VirtualHardwareSection>
          <Item><r:ResourceType>3</r:ResourceType><r:VirtualQuantity>2</r:VirtualQuantity></Item>
          <Item><r:ResourceType>4</r:ResourceType><r:VirtualQuantity>1</r:VirtualQuantity><r:AllocationUnits>byte * 2^30</r:AllocationUnits></Item>
          <Item><r:ResourceType>17</r:ResourceType><r:HostResource>ovf:/disk/d1</r:HostResource></Item>
          <Item><r:ResourceType>17</r:ResourceType><r:HostResource>f2</r:HostResource></Item>
          <Item><r:ResourceType>10</r:ResourceType><r:ResourceSubType>VmxNet3</r:ResourceSubType><r:Address>00:50:56:01:02:03</r:Address></Item>
          <Item><r:ResourceType>14</r:ResourceType><r:ElementName>Floppy 1</r:ElementName></Item>
        </VirtualHardwareSection></VirtualSystem></Envelope>")
}

#[test]
fn an_ova_becomes_a_vm_or_leaves_nothing() {
    if !ready("the import of a VM", &[Need::Tool("qemu-img")]) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("fast");
    let (sdm, directory) = (cluster.sdm(), cluster.scratch().dir("ova"));
    let pack = |descriptor: &str, script: &str| {
        std::fs::write(directory.join("vm.ovf"), descriptor).unwrap();
        run("sh", &["-ec", &format!("cd {}; rm -f vm.ova; {script}", text(&directory))]);
    };
    std::fs::write(directory.join("raw"), vec![7; 1 << 20]).unwrap();
    pack("", "qemu-img convert -O vmdk -o subformat=streamOptimized raw one; qemu-img convert -O qcow2 raw two");
    let (vmware, ova, tar) = (
        descriptor("", "<Config ovf:key='firmware' ovf:value='efi'/>"),
        directory.join("vm.ova"),
        "tar -cPf vm.ova vm.ovf one two",
    );
    for (descriptor, script, cause) in [
        ("<Envelope", tar, "malformed"),
        (&" ".repeat(5 << 20), tar, "larger than 4 MiB"),
        (&vmware, "cp one vm.ova", "tar archive"),
        (&vmware, &format!("{tar} ../ova/raw"), "leaves the archive's directory"),
        (&vmware, &format!("ln -s raw link; {tar} link"), "is a link"),
        (&vmware, &format!("{tar}; truncate -s 500000 vm.ova"), "truncated"),
        (&vmware.replace("'two'", "'../ova/two'"), tar, "lacks the file"),
        (&vmware, &format!("sha256sum --tag one | sed s/one/two/ >vm.mf; {tar} vm.mf"), "sha256"),
    ] {
        pack(descriptor, script);
        let refused = sdm.refused(&["vm", "import", text(&ova)]);
        assert!(refused.message().contains(cause), "{}", refused.message());
        assert!(list(&sdm, "disk").is_empty() && list(&sdm, "vm").is_empty(), "{cause}");
    }
    pack(&vmware, &format!("sha256sum --tag one two >vm.mf; {tar} vm.mf"));
    assert!(sdm.done(&["vm", "import", text(&ova)])["notes"].to_string().contains("Floppy 1"));
    for disk in list(&sdm, "disk") {
        run("qemu-img", &["compare", text(&directory.join("raw")), text_of(&disk["volumes"][0], "path")]);
    }
    sdm.refused(&["vm", "import", text(&ova)]).says(4, "VM_EXISTS", &["My-App"]);
    pack(&descriptor("ovf:disk-interface='VirtIO_SCSI'", "<BiosType>0</BiosType>"), tar);
    sdm.done(&["vm", "import", text(&ova), "--name", "ovirt", "--bridge", "br'0"]);
    for (vm, parts) in [
        ("My-App", ["firmware='efi'", ">1024<", "00:50:56:01:02:03", "sdm='My-App-disk2'"]),
        ("ovirt", ["machine='pc'", "<vcpu>2<", "virtio-scsi", "br&apos;0"]),
    ] {
        let stored = sdm.done(&["vm", "xml", vm]);
        assert!(parts.iter().all(|part| text_of(&stored, "xml").contains(part)), "{stored}");
    }
}

#[test]
fn bad_definitions_are_refused_and_viewers_see_no_secret() {
    let cluster = Cluster::start(&Topology::standard().tls());
    cluster.make_domain("fast");
    let (sdm, file) = (cluster.sdm(), cluster.path("web.xml"));
    sdm.done(&["disk", "create", "root", "--size", "1M"]);
    let good = "\u{feff}<domain>\r\n<name>web</name><devices><disk><source sdm='root'/></disk><graphics type='vnc' passwd='hunter2'/></devices></domain>";
    for (old, new, code, cause) in [
        ("</domain>", "", 2, "closed"),
        ("'root'", "'other'", 3, "other"),
        ("hunter2", &"x".repeat(100_000), 2, "96 KiB"),
        ("</disk>", "<shareable/></disk>", 2, "shareable"),
        (">web<", ">../web<", 2, "slash"),
    ] {
        std::fs::write(&file, good.replace(old, new)).unwrap();
        sdm.refused(&["vm", "define", text(&file)]).says(
            code,
            if code == 3 { "DISK_NOT_FOUND" } else { "BAD_VM_DEFINITION" },
            &[cause],
        );
    }
    assert!(list(&sdm, "vm").is_empty());
    std::fs::write(&file, good).unwrap();
    let defined = sdm.done(&["vm", "define", text(&file)]);
    sdm.done(&["disk", "rename", "root", "system"]);
    let stored = sdm.done(&["vm", "xml", "web"]).to_string();
    assert!(stored.contains("hunter2") && stored.contains("sdm='system'"), "{stored}");
    let viewer = cluster.sdm_as(Role::Viewer, "vic");
    viewer.refused(&["vm", "xml", "web"]).says(6, "ROLE_DENIED", &[]);
    for line in [
        "vm list",
        "vm show web",
        "explain vm/web",
        "events",
        &format!("txn show {}", text_of(&defined["transaction"], "id")),
    ] {
        let shown = viewer.run(&split_arguments(line));
        assert!(shown.code == 0 && shown.stdout.contains("web") && !shown.stdout.contains("hunter2"), "{shown:?}");
    }
    let (fence, mut cluster) = (cluster.sdm_as(Role::Fence, "pacemaker"), cluster);
    fence.refused(&["vm", "list"]).says(6, "ROLE_DENIED", &[]);
    cluster.kill("host-1");
    assert_eq!(fence.done(&["worker", "fence", "host-1", "--reason", "off"])["transaction"]["phase"], "committed");
}
