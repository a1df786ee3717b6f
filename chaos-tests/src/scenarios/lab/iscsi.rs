//! Two hosts share a block domain on an iSCSI LUN with multipath, and one loses its cable and then its power during a copy.
//!
//! The workers are unprivileged, and use two paths each, the mapper and sanlock. The other host must finish the copy.
//! The first host's extents must stay blocked until that host returns or is confirmed down. The LUN's file on the
//! target must show the discards, stock LVM must read the volume group, and the disks must be recoverable offline.

use super::disk::Disk;
use super::disk::check_domain;
use super::job::Job;
use super::leases_host::IO_TIMEOUT_S;
use super::leases_host::Lockspace;
use super::leases_host::start_sanlock;
use crate::harness::lab::Export;
use crate::harness::lab::Guest;
use crate::harness::lab::Guest::A;
use crate::harness::lab::Guest::B;
use crate::harness::lab::Lab;
use crate::harness::lab::Link;
use crate::harness::lab::User;
use crate::harness::lab::Version;
use crate::harness::lab::text;
use anyhow::Context;
use anyhow::Result;
use anyhow::ensure;
use serde_json::Value;

const LUN_MIB: u64 = 512;

pub fn run(lab: &mut Lab) -> Result<()> {
    let lockspace = start(lab)?;
    let mut disks = vec![take_turns(lab)?];

    let copy = start_move(lab, "cut")?;
    lab.cut(A, Link::Storage)?;
    finish_on_b(lab, &copy)?;
    lab.reconnect(A, Link::Storage)?;
    lab.wait_until("a has released its extents", || Ok(blocked_bytes(lab)? == 0))?;
    lab.wait_for_domain("san")?;
    lab.wait_for_domain("nfs")?;
    lockspace.wait_for_hosts(lab)?;
    disks.push(copy.disk);

    let copy = start_move(lab, "unpowered")?;
    lab.power_off(A);
    finish_on_b(lab, &copy)?;
    let worker = lab.sdm("worker show a")?;
    lab.sdm(&format!("worker confirm-down a --session {} --reason power", text(&worker, "/session_id")?))?;
    ensure!(blocked_bytes(lab)? == 0, "a fenced host still blocks space");
    disks.push(copy.disk);

    check_domain(lab, "san")?;
    disks.push(Disk::import(lab, "reusing", "san", 8)?);
    return_space(lab)?;
    disks.iter().try_for_each(|disk| compare(lab, disk))?;
    lab.step("the disks are recovered on the server, without the cluster");
    let recovered = lab.run(
        Guest::Server,
        "sdm -o json offline recover --device /data/lun --to /data/recovered 2>/share/recover.log",
    )?;
    let recovered: Value = serde_json::from_str(&recovered)?;
    for Disk { name } in &disks {
        let disk = recovered["items"].as_array().into_iter().flatten().find(|disk| disk["name"] == **name);
        let disk = disk.with_context(|| format!("{name} was not recovered: {recovered}"))?;
        let (format, leaf) = (text(disk, "/format")?, text(disk, "/leaf")?);
        lab.run(Guest::Server, &format!("qemu-img compare -f {format} -F raw {leaf} /share/{name}.model"))?;
    }
    Ok(())
}

/// Exports a LUN that is full of a marker byte. Both hosts log in with two paths, and start the mapper and sanlock.
pub fn connect_hosts(lab: &Lab) -> Result<()> {
    let fill = format!("truncate -s {LUN_MIB}M /data/lun; qemu-io -f raw -c 'write -P 0xa5 0 {LUN_MIB}M' /data/lun");
    lab.run(Guest::Server, &format!("{fill}; /lab/iscsi serve"))?;
    Guest::HOSTS.into_iter().try_for_each(|host| connect_host(lab, host))
}

pub fn connect_host(lab: &Lab, host: Guest) -> Result<()> {
    lab.run(host, "/lab/iscsi login")?;
    // The mapper's devices get its group, which QEMU and sanlock are in.
    lab.run(host, &format!("setsid setpriv --regid kvm --keep-groups sdm mapper >>/share/mapper-{host}.log 2>&1 &"))?;
    start_sanlock(lab, host)
}

/// The workers are unprivileged.
fn start(lab: &mut Lab) -> Result<Lockspace> {
    connect_hosts(lab)?;
    lab.add_export(Export::new("nfs", Version::V4_2))?;
    lab.start_workers(User::Vdsm)?;
    lab.create_domain("nfs", "")?;
    lab.steer(Some(A))?;
    let created =
        lab.sdm(&format!("domain create san --device /dev/lun --extent-size 4M --io-timeout {IO_TIMEOUT_S}s"))?;
    lab.wait_for_domain("san")?;
    let id = text(&created, "/domain/id")?;
    let lockspace = Lockspace::joined(lab, "san", id)?;
    let volumes = lab.run(B, "lvm lvs --foreign --noheadings -o vg_name,lv_name")?;
    ensure!(volumes.contains(&format!("{id} sdm_pool")), "LVM on b does not show the volume group: {volumes}");
    lab.step("both hosts reach the LUN and are in its lockspace");
    Ok(lockspace)
}

/// Each host works on what the other one has written. The resize and the merge hold the volume's lease.
fn take_turns(lab: &Lab) -> Result<Disk> {
    let disk = Disk::import(lab, "turns", "nfs", 8)?;
    lab.sdm("snapshot create turns base")?;
    disk.write(lab, A, 1)?;
    lab.sdm("disk move turns --to san")?;
    lab.steer(Some(B))?;
    disk.resize(lab, 12)?;
    compare(lab, &disk)?;
    lab.steer(Some(A))?;
    lab.sdm("snapshot delete turns base --in-place --yes")?;
    lab.steer(Some(B))?;
    lab.sdm("snapshot create turns merged")?;
    compare(lab, &disk)?;
    lab.step("the hosts have taken turns");
    Ok(disk)
}

/// LIO unmaps blocks by punching holes into the LUN's file, so that file shows what has reached the target.
fn return_space(lab: &Lab) -> Result<()> {
    let allocated_mib = || -> Result<u64> {
        Ok(lab.run(Guest::Server, "sync /data/lun; stat -c %b /data/lun")?.trim().parse::<u64>()? >> 11)
    };
    lab.sdm("gc run")?;
    let discarded = lab.sdm("domain discard san")?["transaction"]["outcome"]["bytes"]
        .as_u64()
        .context("the discard has no size")?;
    let discarded_mib = discarded >> 20;
    let thin_mib = allocated_mib()?;
    ensure!(
        discarded_mib > LUN_MIB / 2 && thin_mib <= LUN_MIB - discarded_mib,
        "LIO holds {thin_mib} MiB after a discard of {discarded_mib}"
    );

    Disk::import(lab, "brief", "san", 8)?;
    let used_mib = allocated_mib()?;
    lab.sdm("disk delete brief --yes")?;
    lab.wait_until("LIO has unmapped the deleted disk", || Ok(allocated_mib()? + 8 <= used_mib))?;
    lab.step(&format!("LIO holds {thin_mib} of {LUN_MIB} MiB after the discard, and has unmapped a deleted disk"));
    Ok(())
}

fn start_move(lab: &Lab, name: &str) -> Result<Job> {
    lab.steer(Some(A))?;
    let copy = Job::start_move(lab, name, "nfs", "san")?;
    lab.steer(None)?;
    Ok(copy)
}

/// Host a may still write the extents of its attempt, so they must stay blocked.
fn finish_on_b(lab: &Lab, copy: &Job) -> Result<()> {
    copy.release(lab)?;
    copy.commits_on(lab, B)?;
    let blocked = blocked_bytes(lab)?;
    ensure!(blocked >= 8 << 20, "only {blocked} bytes are blocked");
    lab.step(&format!("b has finished the move, and a blocks {blocked} bytes"));
    Ok(())
}

fn blocked_bytes(lab: &Lab) -> Result<u64> {
    lab.sdm("domain show san")?["block"]["blocked_bytes"].as_u64().context("the domain shows no blocked space")
}

/// Compares an export of the disk with its model.
pub fn compare(lab: &Lab, Disk { name }: &Disk) -> Result<()> {
    lab.sdm(&format!("disk export {name} {name}.exported --collapse"))?;
    lab.run_here(&format!("cmp {name}.exported {name}.model; rm {name}.exported")).map(drop)
}
