//! A running VM with its disk on NFS. Every write that its guest saw acknowledged must be in the catalog's chain.

use super::DOMAINS;
use super::disk::Disk;
use super::disk::check_storage;
use super::leases_host::Lockspace;
use super::leases_host::start_sanlock;
use super::start_on_both_versions_as;
use crate::harness::lab::Export;
use crate::harness::lab::Guest;
use crate::harness::lab::Guest::A;
use crate::harness::lab::Guest::B;
use crate::harness::lab::Lab;
use crate::harness::lab::User;
use crate::harness::lab::Version;
use crate::harness::lab::text;
use anyhow::Result;
use anyhow::ensure;
use sdm_demo_support::guest;
use sdm_demo_support::guest::Stamp;
use serde_json::Value;

/// Room for 16,000 writes. The nested guest makes a few a second.
const DISK_MIB: u64 = 32;

/// The backup cycle on NFS 4.2, a move to NFS 3, and the cycle there.
pub fn backup_and_move(lab: &mut Lab) -> Result<()> {
    let [first, second] = DOMAINS;
    lab.start_libvirt(&[A], "")?;
    start_on_both_versions_as(lab, User::Root)?;
    let vm = Vm::create(lab, first)?;
    vm.start(lab, A)?;
    vm.back_up(lab)?;
    lab.sdm(&format!("disk move root --to {second}"))?;
    vm.wait_for_writes(lab)?;
    lab.step(&format!("the disk has moved to {second}"));
    vm.back_up(lab)?;
    vm.kill_and_verify(lab, A)?;
    DOMAINS.into_iter().try_for_each(|domain| check_storage(lab, domain))
}

/// The mount returns errors while the server is down, so QEMU pauses the guest. No operator resumes it.
pub fn server_stops(lab: &mut Lab) -> Result<()> {
    lab.start_libvirt(&[A], "")?;
    start_on_both_versions_as(lab, User::Root)?;
    let vm = Vm::create(lab, DOMAINS[0])?;
    vm.start(lab, A)?;
    lab.stop_server()?;
    lab.wait_until("the guest has paused", || Ok(lab.sdm("vm list")?["items"][0]["state_reason"] == "io-error"))?;
    lab.step("the guest has paused, and the server starts");
    lab.start_server()?;
    vm.wait_for_writes(lab)?;
    lab.step("the guest writes again");
    vm.kill_and_verify(lab, A)
}

/// The VM can start on the other host once sanlock has fenced its own, and not before.
pub fn host_loses_power(lab: &mut Lab) -> Result<()> {
    let domain = DOMAINS[0];
    lab.start_libvirt(&Guest::HOSTS, "--sanlock-plugin")?;
    lab.add_export(Export::new(domain, Version::V4_2))?;
    for host in Guest::HOSTS {
        // A host of libvirt.sh has no watchdog device.
        lab.run(host, "mknod /dev/watchdog c 10 130")?;
        start_sanlock(lab, host)?;
    }
    lab.start_workers(User::Root)?;
    let lockspace = Lockspace::create(lab, domain)?;
    let (host_id, _) = lockspace.host(lab, A)?;
    let vm = Vm::create(lab, domain)?;
    vm.start(lab, A)?;
    lab.power_off(A);
    let early = lab.try_sdm_on(B, "-o json vm start /share/vm.xml")?;
    ensure!(early.code != 0 && early.text.contains("VM_RUNNING"), "a second start was not refused: {early:?}");
    vm.wait_for_end(lab)?;
    ensure!(lockspace.state_seen_by(lab, B, host_id)? == "DEAD", "the run ended before sanlock declared a dead");
    lab.step("sanlock has fenced a, and the run has ended");
    vm.start(lab, B)?;
    vm.kill_and_verify(lab, B)
}

/// The VM `vm`. Its files are in the shared directory.
pub struct Vm(guest::Guest);

impl Vm {
    fn create(lab: &Lab, domain: &str) -> Result<Self> {
        lab.sdm(&format!("disk create root --domain {domain} --size {DISK_MIB}M --format raw"))?;
        Self::with_disks(lab, &["root"])
    }

    pub fn with_disks(lab: &Lab, disks: &[&str]) -> Result<Self> {
        let share = std::path::absolute(lab.share())?;
        let guest = guest::Guest::create("vm", &share)?;
        std::fs::write(share.join("vm.xml"), guest.xml(disks).replace(&*share.to_string_lossy(), "/share"))?;
        lab.run_here("chmod a+rw boot.raw serial.log")?;
        Ok(Self(guest))
    }

    /// Keeps the guest below this offset of its disks, so that a scenario can use the rest. Call it before `start`.
    pub fn confine(&self, mib: u64) -> Result<()> {
        Ok(self.0.confine(mib << 20)?)
    }

    pub fn start(&self, lab: &Lab, host: Guest) -> Result<()> {
        let started = lab.try_sdm_on(host, "vm start /share/vm.xml --timeout 5m")?;
        ensure!(started.code == 0, "the VM did not start on {host}: {}", started.text);
        self.wait_for_writes(lab)?;
        lab.step(&format!("the guest writes on {host}"));
        Ok(())
    }

    /// Waits for a few writes, each of which touches four qcow2 clusters.
    pub fn wait_for_writes(&self, lab: &Lab) -> Result<()> {
        let goal = self.0.acknowledged()?.len() + 10;
        lab.wait_until("the guest writes", || Ok(self.0.acknowledged()?.len() >= goal))
    }

    pub fn wait_for_end(&self, lab: &Lab) -> Result<()> {
        lab.wait_until("the run has ended", || Ok(lab.sdm("vm list")?["items"] == Value::Array(Vec::new())))
    }

    fn back_up(&self, lab: &Lab) -> Result<()> {
        let earlier = self.0.acknowledged()?;
        lab.sdm("snapshot create root nightly")?;
        self.wait_for_writes(lab)?;
        // JSON output would make the emulated host hash the holes as well.
        let exported = lab.try_sdm("disk export root copy.raw --format raw --snapshot nightly")?;
        ensure!(exported.code == 0, "the export failed: {}", exported.text);
        verify_copy(lab, &earlier)?;
        lab.sdm("snapshot delete root nightly --yes")?;
        let disk = lab.sdm("disk show root")?;
        let is_as_before = disk["format"] == "raw" && disk["volumes"].as_array().is_some_and(|all| all.len() == 1);
        ensure!(is_as_before, "the disk is not one raw volume again: {disk}");
        self.wait_for_writes(lab)?;
        lab.step(&format!("a backup has all {} writes from before its snapshot", earlier.len()));
        Ok(())
    }

    /// SIGKILL leaves QEMU no chance to flush. Returns the acknowledged writes.
    pub fn kill(&self, lab: &Lab, host: Guest) -> Result<Vec<Stamp>> {
        lab.run(host, "kill -KILL $(</run/libvirt/qemu/vm.pid)")?;
        self.wait_for_end(lab)?;
        Ok(self.0.acknowledged()?)
    }

    fn kill_and_verify(&self, lab: &Lab, host: Guest) -> Result<()> {
        let writes = self.kill(lab, host)?;
        let disk = Disk { name: "root".to_owned() }.leaf(lab)?;
        let (format, path) = (text(&disk, "/format")?, text(&disk, "/path")?);
        lab.run_here(&format!("install -m 666 /dev/null copy.raw; truncate -s {DISK_MIB}M copy.raw"))?;
        let convert = format!("qemu-img convert -n --target-is-zero -f {format} -O raw {path} /share/copy.raw");
        lab.run(B, &User::Qemu.runs(&convert))?;
        verify_copy(lab, &writes)?;
        lab.step(&format!("the catalog's chain has all {} acknowledged writes", writes.len()));
        Ok(())
    }
}

/// Checks and removes `copy.raw` in the shared directory.
pub fn verify_copy(lab: &Lab, writes: &[Stamp]) -> Result<()> {
    let copy = lab.share().join("copy.raw");
    let missing = guest::Guest::in_directory("vm", &lab.share()).missing_writes(&copy, writes)?;
    ensure!(missing.is_empty(), "{} of {} acknowledged writes are missing: {missing:x?}", missing.len(), writes.len());
    Ok(std::fs::remove_file(copy)?)
}
