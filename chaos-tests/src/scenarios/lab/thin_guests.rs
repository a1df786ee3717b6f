//! A running VM with thin disks in a block domain, on iSCSI and device-mapper.
//!
//! The nested guest writes too slowly to fill extents, so QEMU's monitor adds large writes in another part of each disk.
//!
//! Two disks grow over scattered extents, also after a live snapshot, and during and after a migration. No acknowledged
//! write may be lost. The scenario prints the times of the extensions, and those of `lvextend` with a refresh.

use super::disk::Disk;
use super::disk::check_domain;
use super::iscsi::connect_hosts;
use super::leases_host::Lockspace;
use super::vms::Vm;
use super::vms::verify_copy;
use crate::harness::lab::Guest;
use crate::harness::lab::Guest::A;
use crate::harness::lab::Guest::B;
use crate::harness::lab::Lab;
use crate::harness::lab::User;
use crate::harness::lab::text;
use anyhow::Result;
use anyhow::ensure;

const DISK_MIB: u64 = 192;
/// The guest's own writes stay below this offset.
const GUEST_MIB: u64 = 64;
/// An extent has 1 MiB.
const HEADROOM_MIB: u64 = 4;
/// The monitor does not repeat a write that fails, so each one must fit into the headroom.
const WRITE_MIB: u64 = HEADROOM_MIB - 1;

pub fn run(lab: &mut Lab) -> Result<()> {
    start(lab, "")?;
    let mut disks = [ThinDisk::create(lab, "root", 0)?, ThinDisk::create(lab, "data", 1)?];
    let vm = Vm::with_disks(lab, &["root", "data"])?;
    vm.confine(GUEST_MIB)?;
    vm.start(lab, A)?;

    for _ in 0..2 {
        disks.iter_mut().try_for_each(|disk| disk.grow(lab, A))?;
    }
    let table = lab.run(A, "dmsetup table | grep ^sdm- | grep -v lease")?;
    ensure!(table.lines().count() > disks.len(), "no disk has scattered extents: {table}");
    lab.step(&format!("the disks have grown to {} segments", table.lines().count()));
    let lvm_ms = time_lvm(lab)?;

    snapshot_and_delete(lab, &vm, &mut disks[0])?;
    migrate_during_growth(lab, &vm, &mut disks[1])?;
    disks[0].grow(lab, B)?;
    vm.wait_for_writes(lab)?;

    let writes = vm.kill(lab, B)?;
    for ThinDisk { disk: Disk { name }, .. } in &disks {
        let exported = lab.try_sdm(&format!("disk export {name} copy.raw --format raw"))?;
        ensure!(exported.code == 0, "the export of {name} failed: {}", exported.text);
        lab.run_here(&format!("cmp --ignore-initial {GUEST_MIB}M copy.raw {name}.model"))?;
        verify_copy(lab, &writes)?;
    }
    lab.step(&format!("both disks have the large writes and all {} acknowledged ones", writes.len()));
    for host in Guest::HOSTS {
        lab.wait_until(&format!("{host} has no devices"), || Ok(!lab.run(host, "dmsetup ls")?.contains("sdm-")))?;
    }
    check_domain(lab, "san")?;

    let sdm_ms = lab.run_here(r"sed -n '/extended a thin volume/s/.* ms=\([0-9.]*\).*/\1/p' worker-?.log")?;
    for (what, times) in [("from the event to usable space", sdm_ms), ("lvextend and lvchange --refresh", lvm_ms)] {
        lab.step(&format!("{what}, in ms: {}", times.replace('\n', " ")));
    }
    Ok(())
}

/// Starts libvirtd on both hosts, with the devices that the mapper and sanlock need.
pub fn start_libvirt(lab: &mut Lab) -> Result<()> {
    lab.start_libvirt(&Guest::HOSTS, "--sanlock-plugin")?;
    for host in Guest::HOSTS {
        // A host of libvirt.sh has none of these nodes.
        lab.run(host, "mkdir /dev/mapper; mknod /dev/mapper/control c 10 236; mknod /dev/watchdog c 10 130")?;
    }
    Ok(())
}

/// Creates the domain `san`, with further options of `sdm domain create`.
pub fn start(lab: &mut Lab, options: &str) -> Result<Lockspace> {
    start_libvirt(lab)?;
    connect_hosts(lab)?;
    lab.start_workers(User::Root)?;
    lab.sdm(&format!("settings set thin_headroom {HEADROOM_MIB}"))?;
    lab.sdm("settings set thin_reserve 32")?;
    let created = lab.sdm(&format!("domain create san --device /dev/lun --extent-size 1M --volumes 16 {options}"))?;
    lab.wait_for_domain("san")?;
    let lockspace = Lockspace::joined(lab, "san", text(&created, "/domain/id")?)?;
    lab.step("both hosts reach the LUN and are in its lockspace");
    Ok(lockspace)
}

/// One time per line, on the host of the running guest. As in oVirt, only the refresh changes the device.
fn time_lvm(lab: &Lab) -> Result<String> {
    let script = r#"lvm() { command lvm "$@" --devices /dev/spare >>/share/lvm.log 2>&1; }
        lvm vgcreate vg /dev/spare; lvm lvcreate --zero n --size 4M --name leaf vg
        for _ in 1 2 3 4 5; do
          begun=${EPOCHREALTIME/./}
          lvm lvextend --driverloaded n --autobackup n --size +4M vg/leaf; lvm lvchange --refresh vg/leaf
          echo $(((${EPOCHREALTIME/./} - begun) / 1000))
        done"#;
    lab.run(A, script)
}

/// The first deletion commits a layer into the first volume, whose device must become writable and grow again. The lab's
/// QEMU has a fault, so the second deletion pulls that volume into the leaf.
fn snapshot_and_delete(lab: &Lab, vm: &Vm, root: &mut ThinDisk) -> Result<()> {
    let base = root.device(lab, A)?;
    let is_read_only = || Ok(lab.run(A, &format!("blockdev --getro {base}"))? == "1");
    lab.sdm("snapshot create root nightly")?;
    lab.wait_until("the snapshot's device is read-only", is_read_only)?;
    root.grow(lab, A)?;
    lab.step("the leaf of a live snapshot has grown");
    lab.sdm("snapshot create root later")?;
    lab.sdm("snapshot delete root nightly --yes")?;
    lab.wait_until("the merged volume's device is read-only again", is_read_only)?;
    lab.sdm("snapshot delete root later --yes")?;
    vm.wait_for_writes(lab)?;
    lab.step("the snapshots are deleted");
    Ok(())
}

/// A hook holds the migration when the target's QEMU has opened the disks, until the source has extended one.
fn migrate_during_growth(lab: &Lab, vm: &Vm, disk: &mut ThinDisk) -> Result<()> {
    let target = r#"printf '%s\n' '#!/bin/sh' '[ "$2" = started ] || exit 0' 'touch /share/held' \
          'until [ -e /share/released ]; do sleep 1; done' | install /dev/stdin /etc/libvirt/hooks/qemu.d/wait
        setsid /lab/busybox nc -ll -p 16509 -e /usr/bin/virt-ssh-helper qemu:///system >/dev/null 2>&1 &"#;
    lab.run(B, target)?;
    let migrate = "virsh migrate --live vm qemu+tcp://10.77.0.2/system --migrateuri tcp://10.77.0.2";
    lab.run(A, &format!("setsid bash -c '{migrate}; touch /share/ended' >/share/migration.log 2>&1 &"))?;
    let exists = |name| lab.share().join(name).exists();
    lab.wait_until("the migration is held", || Ok(exists("held") || exists("ended")))?;
    disk.grow(lab, A)?;
    lab.run_here("touch released")?;
    lab.wait_until("the migration has ended", || Ok(exists("ended")))?;
    ensure!(
        lab.try_run(B, "virsh domstate vm")?.code == 0,
        "the migration failed: {}",
        lab.run_here("cat migration.log")?
    );
    vm.wait_for_writes(lab)?;
    lab.wait_until("b has exact tables", || Ok(!lab.run(B, "dmsetup table")?.contains(" error")))?;
    lab.step("the VM has migrated while a disk grew");
    Ok(())
}

struct ThinDisk {
    disk: Disk,
    /// Its position among the VM's disks.
    index: u8,
    large_writes: u64,
}

impl ThinDisk {
    fn create(lab: &Lab, name: &str, index: u8) -> Result<Self> {
        Ok(Self { disk: Disk::create(lab, name, "san", DISK_MIB, "--format qcow2")?, index, large_writes: 0 })
    }

    /// The node of the leaf's device.
    fn device(&self, lab: &Lab, host: Guest) -> Result<String> {
        lab.run(host, &format!("realpath -e /run/sdm/*/*/{}", text(&self.disk.leaf(lab)?, "/id")?))
    }

    /// Writes until the host has extended the leaf.
    fn grow(&mut self, lab: &Lab, host: Guest) -> Result<()> {
        let (before, index) = (self.wait_for_room(lab, host)?, self.index);
        loop {
            let offset = GUEST_MIB + self.large_writes * WRITE_MIB;
            ensure!(offset + WRITE_MIB <= DISK_MIB, "{} is full, and its device has not grown", self.disk.name);
            self.large_writes += 1;
            let write = format!("write -P {} {offset}M {WRITE_MIB}M", self.large_writes * 2 + u64::from(index));
            let backend = format!("/machine/peripheral/virtio-disk{index}/virtio-backend");
            lab.run(host, &format!("virsh qemu-monitor-command vm --hmp 'qemu-io -d {backend} \"{write}\"'"))?;
            lab.run_here(&format!("qemu-io -f raw -c '{write}' {}.model", self.disk.name))?;
            if self.wait_for_room(lab, host)? > before {
                return Ok(());
            }
        }
    }

    /// Returns the size of the leaf's device.
    fn wait_for_room(&self, lab: &Lab, host: Guest) -> Result<u64> {
        let command = format!("virsh domblkinfo vm vd{}", char::from(b'a' + self.index));
        lab.wait_for(&format!("{} has its headroom", self.disk.name), || {
            let shown = lab.run(host, &command)?;
            let numbers: Vec<u64> = shown.split_whitespace().filter_map(|word| word.parse().ok()).collect();
            let [_, written, size] = numbers[..] else { anyhow::bail!("cannot parse: {shown}") };
            Ok((written + (HEADROOM_MIB << 20) <= size).then_some(size))
        })
    }
}
