//! Commands for a whole stopped VM, which need no hypervisor.

mod changes;
mod clones;
mod concurrency;
mod creation;

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Finished;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use serde_json::Value;
use std::path::PathBuf;

/// A VM as `virsh dumpxml` prints it, with each kind of identifier.
const WEB: &str = "<domain type='kvm'><name>web</name><memory unit='MiB'>32</memory>
  <genid>43dc0cf8-809b-4adb-9bea-a9abb5f3d90e</genid>
  <sysinfo type='smbios'><system><entry name='serial'>original-machine</entry></system></sysinfo>
  <os firmware='efi'><type>hvm</type><nvram>/var/lib/libvirt/qemu/nvram/original_VARS.fd</nvram></os>
  <devices>
    <disk><source sdm='root'/><target dev='vda'/><serial>original-root</serial></disk>
    <disk><source sdm='data'/><target dev='sda' bus='scsi'/><serial>original-data</serial><wwn>5000c50015ea71ad</wwn></disk>
    <disk type='file'><source file='/srv/original.img'/><target dev='vdb'/></disk>
    <disk device='cdrom'><source sdm='iso'/><target dev='sdb'/></disk>
    <interface type='bridge'><mac address='52:54:00:AA:BB:CC'/><source bridge='br0'/><target dev='original0'/></interface>
    <channel type='unix'><source mode='bind' path='/run/original.sock'/><target type='virtio' name='agent'/></channel>
    <graphics type='vnc' port='5901' autoport='no' passwd='secret'/>
    <hostdev mode='subsystem' type='usb'><source><vendor id='0x1234'/><product id='0xbeef'/></source></hostdev>
    <disk type='file' device='cdrom'><source file='/srv/tools.iso'/><target dev='sdc'/></disk>
    <serial type='tcp'><source mode='bind' host='localhost' service='2445'/></serial>
    <tpm><backend type='emulator'/></tpm>
  </devices><commandline xmlns='http://libvirt.org/schemas/domain/qemu/1.0'/></domain>";

/// A cluster with the VM `web`. Commands run in the directory of the test's files.
struct Fixture {
    cluster: Cluster,
    directory: PathBuf,
}

impl Fixture {
    fn start() -> Self {
        let cluster = Cluster::start(&Topology::standard());
        cluster.make_domain("fast");
        cluster.make_domain("slow");
        let fixture = Self { directory: cluster.scratch().dir("files"), cluster };
        for disk in ["root", "data", "iso", "extra"] {
            fixture.write("image", disk.repeat(4096));
            fixture.done(&format!("disk import image --name {disk} --domain fast --format raw"));
        }
        let defined = fixture.define(WEB);
        assert_has(&defined.stderr, &["no state of this VM's TPM"]);
        defined.result();
        fixture
    }

    fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.directory.join(file), content).unwrap();
    }

    fn run(&self, line: &str) -> Finished {
        let started = self.cluster.sdm().start_with(&["-o", "json"], &split_arguments(line), |command| {
            command.current_dir(&self.directory).env("VISUAL", "sh editor").env("TMPDIR", &self.directory);
        });
        started.finish()
    }

    #[track_caller]
    fn done(&self, line: &str) -> Value {
        self.run(line).result()
    }

    fn define(&self, xml: &str) -> Finished {
        self.write("vm.xml", xml);
        self.run("vm define vm.xml")
    }

    #[track_caller]
    fn xml(&self, arguments: &str) -> String {
        text_of(&self.done(&format!("vm xml {arguments}")), "xml").to_owned()
    }

    fn names(&self, kind: &str) -> String {
        names(&list(&self.cluster.sdm(), kind)).join(" ")
    }

    #[track_caller]
    fn notes(&self, line: &str) -> String {
        self.done(line)["notes"].to_string()
    }
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is not in {text}");
    }
}
