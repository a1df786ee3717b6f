//! The iSCSI target fences a frozen host by SCSI reservations. LIO's own list of keys is the reference.
//!
//! - A host that is only cut off from the members keeps its key and its guest.
//! - A frozen host is fenced with an abort of its commands, so its write in flight fails. Its VM starts on the other
//!   host.
//! - The fenced host gets a new key only after its old guest is destroyed and its devices are closed.
//! - `sdm domain fencing disable` clears the LUN.

use super::disk::Disk;
use super::disk::check_domain;
use super::thin_guests;
use super::vms::Vm;
use super::vms::verify_copy;
use crate::harness::lab::Guest;
use crate::harness::lab::Guest::A;
use crate::harness::lab::Guest::B;
use crate::harness::lab::Lab;
use crate::harness::lab::Link;
use crate::harness::lab::text;
use anyhow::Context;
use anyhow::Result;
use anyhow::ensure;
use serde_json::Value;
use std::time::Instant;

const IO_TIMEOUT_S: u64 = 5;
/// A lost host with guests is fenced when it has not renewed its lease for this long.
const SILENCE_S: u64 = 3 * IO_TIMEOUT_S + 3;
const PATHS: usize = 2;
const DISK_MIB: u64 = 32;
/// The late write goes to the last MiB of the disk, from which the guest is kept.
const LATE_MIB: u64 = DISK_MIB - 1;

pub fn run(lab: &mut Lab) -> Result<()> {
    let lockspace = thin_guests::start(lab, &format!("--io-timeout {IO_TIMEOUT_S}s"))?;
    let disk = Disk::create(lab, "root", "san", DISK_MIB, "--format raw")?;
    let vm = Vm::with_disks(lab, &["root"])?;
    vm.confine(LATE_MIB)?;
    vm.start(lab, A)?;
    lab.sdm("domain fencing enable san")?;
    require_keys(lab, &Guest::HOSTS)?;
    let first_key = key(lab, A)?;
    lab.step("both keys are registered, and the LUN is reserved");

    lab.cut(A, Link::Members)?;
    lab.wait_for_worker(A, "lost")?;
    let lost = Instant::now();
    lab.wait_until("a silent host would have been fenced", || {
        require_keys(lab, &Guest::HOSTS).map(|()| lost.elapsed().as_secs() > SILENCE_S)
    })?;
    vm.wait_for_writes(lab)?;
    lab.reconnect(A, Link::Members)?;
    lab.wait_for_worker(A, "live")?;
    ensure!(key(lab, A)? == first_key, "the key of a has changed");
    lab.step("a has kept its key and its guest");

    let cut = hold_write(lab, &disk)?;
    lab.freeze(A)?;
    let frozen = Instant::now();
    lab.wait_until("the key of a is revoked", || Ok(key(lab, A)?["state"] == "revoked"))?;
    lab.step(&format!(
        "a is fenced {:.1?} after it lost the LUN, {:.1?} after it froze",
        cut.elapsed(),
        frozen.elapsed()
    ));
    require_keys(lab, &[B])?;
    let target_log = lab.run(Guest::Server, "dmesg")?;
    ensure!(target_log.contains("LUN_RESET: Preempt starting"), "the target has not aborted the commands of a");
    vm.wait_for_end(lab)?;
    lab.reconnect(A, Link::Storage)?;
    lab.thaw(A)?;
    lab.wait_until("the late write has ended", || Ok(lab.share().join("ended").exists()))?;
    // This is EBADE, the error of a reservation conflict.
    let late = lab.run_here("cat late.log")?;
    ensure!(late.contains("Invalid exchange"), "the target did not reject the late write: {late}");
    lab.step("the late write has failed");
    vm.start(lab, B)?;

    lab.wait_until("a refuses its new key", || {
        require_keys(lab, &[B])?;
        Ok(key(lab, A)?["error"].as_str().is_some_and(|error| error.contains("still has the device")))
    })?;
    require_keys(lab, &[B])?;
    lab.step("a does not register while its old device is open");
    // The worker only suspends the old guest. An operator must end it, and that must not end the new run.
    lab.wait_until("the old guest is paused", || Ok(lab.run(A, "virsh domstate vm")?.trim() == "paused"))?;
    lab.run(A, "virsh destroy vm")?;
    vm.wait_for_writes(lab)?;
    ensure!(lab.sdm("vm list")?["items"][0]["worker"] == "b", "the end of the old guest has ended the run on b");
    require_keys(lab, &[B])?;
    lab.run_here("touch released")?;
    lab.wait_until("a has registered", || Ok(key(lab, A)?["state"] == "registered"))?;
    ensure!(key(lab, A)?["key"] != first_key["key"], "a has its old key again");
    require_keys(lab, &Guest::HOSTS)?;
    lab.step("a has a new key");

    lockspace.wait_for_hosts(lab)?;
    lab.wait_for_domain("san")?;
    vm.kill(lab, B)?;
    vm.start(lab, A)?;
    let writes = vm.kill(lab, A)?;
    let exported = lab.try_sdm("disk export root copy.raw --format raw")?;
    ensure!(exported.code == 0, "the export failed: {}", exported.text);
    lab.run_here(&format!("cmp --ignore-initial {LATE_MIB}M copy.raw root.model"))?;
    verify_copy(lab, &writes)?;
    lab.step(&format!("the disk has all {} acknowledged writes, and not the late one", writes.len()));

    lab.sdm("domain fencing disable san")?;
    require_keys(lab, &[])?;
    check_domain(lab, "san")
}

/// Leaves a write to the disk in the network queue of host a. Its process keeps the device open until `released` exists.
/// Returns the time at which the host lost its link to the storage.
fn hold_write(lab: &Lab, disk: &Disk) -> Result<Instant> {
    let device = lab.run(A, &format!("realpath -e /run/sdm/*/*/{}", text(&disk.leaf(lab)?, "/id")?))?;
    // The initiator must not fail the write by itself.
    lab.run(A, "echo 600 | tee /sys/class/iscsi_session/*/recovery_tmo /sys/block/sd?/device/timeout")?;
    // dd seeks before the cut, because a hung request of the guest can hold the lock that a seek needs.
    let script = format!(
        "mkfifo /run/go; setsid bash -c 'exec 3<{device}
           (read </run/go; head -c 4k /dev/urandom) |
             dd of={device} bs=4k count=1 seek={LATE_MIB}M iflag=fullblock oflag=direct,seek_bytes conv=notrunc &
           echo $! >/run/late.pid; wait; touch /share/ended
           until [ -e /share/released ]; do sleep 1; done' >/share/late.log 2>&1 &"
    );
    lab.run(A, &script)?;
    // 0 is the number of read(2) and of the standard input, and 1 is the number of write(2).
    lab.run(A, "until grep -qs '^0 0x0 ' /proc/$(cat /run/late.pid)/syscall; do sleep 0.2; done")?;
    lab.cut(A, Link::Storage)?;
    let cut = Instant::now();
    lab.run(A, "echo >/run/go; until grep -qs '^1 ' /proc/$(cat /run/late.pid)/syscall; do sleep 0.2; done")?;
    Ok(cut)
}

/// A host's key as `sdm domain show` has it.
fn key(lab: &Lab, host: Guest) -> Result<Value> {
    let fencing = lab.sdm("domain show san")?["block"]["fencing"].take();
    let found = fencing["keys"].as_array().into_iter().flatten().find(|key| key["worker"] == host.to_string());
    found.cloned().with_context(|| format!("{host} has no key: {fencing}"))
}

/// Requires that the target has exactly the keys that sdm shows for these hosts, and a reservation if there are any.
fn require_keys(lab: &Lab, hosts: &[Guest]) -> Result<()> {
    let shown = lab.run(Guest::Server, "cat /sys/kernel/config/target/core/*/lun/pr/res_pr_{type,registered_i_pts}")?;
    let is_reserved = shown.contains("Write Exclusive Access, All Registrants");
    let is_each_path_listed = shown.matches("Key:").count() == PATHS * hosts.len();
    ensure!(is_reserved != hosts.is_empty() && is_each_path_listed, "LIO shows: {shown}");
    for host in hosts {
        let value = format!("Key: 0x{:0>16}", text(&key(lab, *host)?, "/key")?.trim_start_matches("0x"));
        let is_own = |line: &&str| line.contains(&format!("lab:{host},")) && line.contains(&value);
        ensure!(shown.lines().filter(is_own).count() == PATHS, "LIO lacks `{value}` for {host}: {shown}");
    }
    Ok(())
}
