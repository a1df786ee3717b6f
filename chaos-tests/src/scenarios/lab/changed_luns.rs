//! A block domain outlives its LUNs and its cluster, on iSCSI with multipath, sanlock and SCSI reservations.
//!
//! - A LUN is drained under a writing guest, and then unmapped.
//! - A LUN that the target withdraws stops only its own disk, and is removed.
//! - The domain accepts copies with new WWIDs, and notices and accepts a restore.
//! - A clone works beside its original, and LVM sees no duplicate.
//! - With fencing disabled, a new cluster takes the domain over, but not while an old host renews its lease.

use super::array::Lun;
use super::disk::Disk;
use super::disk::check_domain;
use super::iscsi::compare;
use super::iscsi::connect_host;
use super::leases_host::IO_TIMEOUT_S;
use super::leases_host::Lockspace;
use super::thin_guests::start_libvirt;
use super::vms::Vm;
use super::vms::verify_copy;
use crate::harness::lab::Guest;
use crate::harness::lab::Guest::A;
use crate::harness::lab::Guest::B;
use crate::harness::lab::Lab;
use crate::harness::lab::Link;
use crate::harness::lab::User;
use crate::harness::lab::text;
use anyhow::Context;
use anyhow::Result;
use anyhow::ensure;
use serde_json::Value;
use std::collections::BTreeSet;

const FIRST: Lun = Lun { name: "first", number: 2 };
const OLD: Lun = Lun { name: "old", number: 3 };
const NEW: Lun = Lun { name: "new", number: 4 };
const LOST: Lun = Lun { name: "lost", number: 5 };
const REPLICAS: [Lun; 2] = [Lun { name: "replica1", number: 6 }, Lun { name: "replica2", number: 7 }];
const CLONES: [Lun; 2] = [Lun { name: "clone1", number: 8 }, Lun { name: "clone2", number: 9 }];

/// The domain's metadata and leases leave a few extents of this.
const FIRST_LUN_MIB: u64 = 128;
const LUN_MIB: u64 = 40;

pub fn run(lab: &mut Lab) -> Result<()> {
    let data = start(lab)?;
    let root = drain_under_guest(lab)?;
    let disks = [data, root];
    lose_lun(lab, &disks)?;
    fail_over(lab, &disks)?;
    restore(lab, &disks)?;
    accept_clone(lab, &disks)?;
    take_over(lab, &disks)
}

/// Creates the domain `san`, and returns the disk that fills its first LUN.
fn start(lab: &mut Lab) -> Result<Disk> {
    start_libvirt(lab)?;
    // A login waits for the LUN of the other scenarios.
    lab.run(Guest::Server, "truncate -s 1M /data/lun; /lab/iscsi serve")?;
    for host in Guest::HOSTS {
        connect_host(lab, host)?;
    }
    lab.start_workers(User::Root)?;
    FIRST.create(lab, FIRST_LUN_MIB)?;
    let options = format!("--extent-size 1M --volumes 16 --io-timeout {IO_TIMEOUT_S}s");
    lab.sdm(&format!("domain create san --device {} {options}", FIRST.path()))?;
    wait_for_hosts(lab, "san")?;
    lab.sdm("domain fencing enable san")?;
    lab.step("both hosts reach the LUN, are in its lockspace and have keys");
    let free_bytes = lab.sdm("domain show san")?["free_bytes"].as_u64().context("the domain shows no free space")?;
    Disk::import(lab, "data", "san", (free_bytes >> 20) - 1)
}

/// Returns the guest's disk, with a model that has all acknowledged writes.
fn drain_under_guest(lab: &Lab) -> Result<Disk> {
    extend(lab, OLD)?;
    let root = Disk::create(lab, "root", "san", 16, "--format raw")?;
    let vm = Vm::with_disks(lab, &["root"])?;
    vm.start(lab, A)?;
    extend(lab, NEW)?;
    let report = lab.sdm(&format!("domain drain san --device {}", OLD.path()))?;
    ensure!(report["moved"][0]["name"] == "root" && report["removed"] == true, "the drain is incomplete: {report}");
    OLD.unmap(lab)?;
    OLD.withdraw(lab)?;
    vm.wait_for_writes(lab)?;

    let writes = vm.kill(lab, A)?;
    lab.sdm("disk export root copy.raw --format raw")?;
    lab.run_here("cp copy.raw root.model")?;
    verify_copy(lab, &writes)?;
    lab.step(&format!("the drained LUN is unmapped, and the disk has all {} acknowledged writes", writes.len()));
    Ok(root)
}

fn lose_lun(lab: &Lab, disks: &[Disk]) -> Result<()> {
    extend(lab, LOST)?;
    lab.sdm(&format!("domain drain san --device {} --mark-only", NEW.path()))?;
    Disk::import(lab, "affected", "san", 1)?;
    lab.sdm(&format!("domain drain san --device {} --cancel", NEW.path()))?;
    LOST.withdraw(lab)?;
    wait_for_warning(lab, "LUN_MISSING")?;
    lab.wait_for_domain("san")?;
    lab.sdm_refused("disk export affected copy.raw", "LUN_MISSING")?;
    lab.sdm("snapshot create data kept")?;
    compare_in_host(lab, disks)?;
    lab.step("the missing LUN stops only its own disk");

    let reduce = format!("domain reduce san --device {}", LOST.path());
    lab.sdm_refused(&reduce, "DOMAIN_IN_USE")?;
    lab.sdm(&format!("{reduce} --lost"))?;
    lab.sdm_refused("disk export affected copy.raw", "DISK_ILLEGAL")?;
    lab.sdm("disk delete affected --yes")?;
    check_domain(lab, "san")?;
    require_volume_groups(lab, &[FIRST, NEW], 1)?;
    lab.step("the missing LUN is removed");
    Ok(())
}

fn fail_over(lab: &Lab, disks: &[Disk]) -> Result<()> {
    let originals = [FIRST, NEW];
    for lun in originals {
        lun.withdraw(lab)?;
    }
    for (replica, original) in REPLICAS.into_iter().zip(originals) {
        replica.create_as_copy(lab, original)?;
    }
    lab.wait_until("the domain is unreachable", || Ok(lab.sdm("domain show san")?["state"] == "unreachable"))?;
    lab.sdm(&format!("domain accept san {}", device_options(REPLICAS)))?;
    lab.step("the replicas are accepted");
    wait_for_hosts(lab, "san")?;
    for lun in REPLICAS {
        wait_for_reservation(lab, lun)?;
    }
    compare_in_host(lab, disks)?;
    lab.step("the replicas have the data, the lockspace and the reservations");
    Ok(())
}

fn restore(lab: &Lab, disks: &[Disk]) -> Result<()> {
    for lun in REPLICAS {
        lun.take_snapshot(lab)?;
    }
    lab.sdm("disk delete root --yes")?;
    lab.sdm("gc run")?;
    Disk::import(lab, "late", "san", 2)?;
    for lun in REPLICAS {
        lun.restore_snapshot(lab)?;
    }
    wait_for_warning(lab, "LUN_RESTORED")?;
    lab.sdm_refused("disk create refused --domain san --size 1M", "LUN_RESTORED")?;
    lab.step("the restore is noticed");

    lab.sdm("domain accept san")?;
    wait_for_hosts(lab, "san")?;
    lab.sdm_refused("disk export late copy.raw", "DISK_ILLEGAL")?;
    lab.sdm("disk delete late --yes")?;
    for row in lab.sdm("gc list")?["items"].as_array().into_iter().flatten().filter(|row| row["state"] == "held") {
        lab.sdm(&format!("gc unhold {} --yes", row["id"].as_str().unwrap_or_default()))?;
    }
    check_domain(lab, "san")?;
    compare_in_host(lab, disks)?;
    lab.step("the restored LUNs are accepted, and the deleted disk is back");
    Ok(())
}

fn accept_clone(lab: &Lab, disks: &[Disk]) -> Result<()> {
    for (clone, original) in CLONES.into_iter().zip(REPLICAS) {
        clone.create_as_copy(lab, original)?;
    }
    lab.sdm(&format!("domain accept copy --clone {}", device_options(CLONES)))?;
    require_volume_groups(lab, &[REPLICAS, CLONES].concat(), 2)?;
    check_domain(lab, "san")?;
    check_domain(lab, "copy")?;
    wait_for_hosts(lab, "copy")?;
    let listed = lab.sdm("disk list --domain copy")?;
    for (index, original) in disks.iter().enumerate() {
        let clone = original.copy_model(lab, text(&listed, &format!("/items/{index}/name"))?)?;
        compare_in_host(lab, &[clone])?;
    }
    lab.step("the clone is a domain beside its original");
    Ok(())
}

/// Host a stays in the old cluster, and host b joins the new one.
fn take_over(lab: &mut Lab, disks: &[Disk]) -> Result<()> {
    lab.sdm("domain fencing disable san")?;
    let status: Value = serde_json::from_str(&lab.try_sdm("-o json status")?.text)?;
    let accept = format!("domain accept san --from-pool {} {}", text(&status, "/pool_id")?, device_options(REPLICAS));
    lab.cut(A, Link::Members)?;
    lab.power_off(B);
    lab.replace_cluster()?;
    lab.power_on(B)?;
    lab.run(B, "rm -rf /data/sdm")?;
    connect_host(lab, B)?;
    for lun in REPLICAS {
        lun.map(lab, B)?;
    }
    lab.start_worker(B, User::Root)?;
    let refusal = lab.sdm_refused(&accept, "DOMAIN_IN_USE")?;
    ensure!(text(&refusal, "/message")?.contains("renew their leases"), "the refusal has another cause: {refusal}");
    lab.step("the takeover is refused while a renews its lease");

    lab.power_off(A);
    lab.sdm(&accept)?;
    lab.sdm("snapshot show data kept")?;
    for disk in disks {
        compare(lab, disk)?;
    }
    lab.step("the new cluster has the disks, with their names and snapshots");
    check_domain(lab, "san")
}

fn device_options([first, second]: [Lun; 2]) -> String {
    format!("--device {} --device {}", first.path(), second.path())
}

fn extend(lab: &Lab, lun: Lun) -> Result<()> {
    lun.create(lab, LUN_MIB)?;
    lab.sdm(&format!("domain extend san --device {}", lun.path()))?;
    wait_for_reservation(lab, lun)
}

fn wait_for_reservation(lab: &Lab, lun: Lun) -> Result<()> {
    lab.wait_until(&format!("the LUN {} is reserved", lun.name), || lun.is_reserved(lab))
}

fn wait_for_hosts(lab: &Lab, domain: &'static str) -> Result<()> {
    lab.wait_for_domain(domain)?;
    Lockspace::joined(lab, domain, text(&lab.sdm(&format!("domain show {domain}"))?, "/id")?).map(drop)
}

fn wait_for_warning(lab: &Lab, reason: &str) -> Result<()> {
    lab.wait_until(&format!("the domain warns of {reason}"), || {
        Ok(lab.sdm("domain show san")?["block"]["warnings"].to_string().contains(reason))
    })
}

/// QEMU reads the disks through the mapper's devices.
fn compare_in_host(lab: &Lab, disks: &[Disk]) -> Result<()> {
    for Disk { name } in disks {
        let attached = lab.sdm(&format!("disk attach {name} --host a --read-only"))?;
        let format = text(&attached, "/attachment/format")?;
        let path = text(&attached, "/attachment/path")?;
        lab.run(A, &format!("qemu-img compare -f {format} -F raw {path} /share/{name}.model"))?;
        lab.sdm(&format!("disk detach {name}"))?;
    }
    Ok(())
}

/// LVM warns of each duplicate or missing physical volume.
fn require_volume_groups(lab: &Lab, luns: &[Lun], count: usize) -> Result<()> {
    let devices = luns.iter().map(|lun| lun.path()).collect::<Vec<_>>().join(",");
    let shown = lab.run(B, &format!("lvm pvs --foreign --noheadings --nameprefixes -o vg_uuid --devices {devices}"))?;
    let groups: Vec<&str> = shown.split_whitespace().filter(|word| word.starts_with("LVM2_VG_UUID")).collect();
    let is_complete = groups.len() == luns.len() && BTreeSet::from_iter(groups).len() == count;
    ensure!(is_complete && !shown.contains("WARNING"), "LVM does not show {count} intact volume groups: {shown}");
    Ok(())
}
