//! The NFS server expires a host's lease. Linux then fails all I/O on the files that QEMU has locked, although the mount
//! works. sdm must say that the guest needs a restart, and its hint must bring the guest back with all of its writes.

use super::vms::Vm;
use super::vms::verify_copy;
use crate::harness::lab::Export;
use crate::harness::lab::Guest::A;
use crate::harness::lab::Lab;
use crate::harness::lab::User;
use crate::harness::lab::Version;
use crate::harness::lab::text;
use anyhow::Context;
use anyhow::Result;
use anyhow::ensure;
use sdm_demo_support::guest;

const DOMAIN: &str = "nfs4";

pub fn on_soft_mount(lab: &mut Lab) -> Result<()> {
    run(lab, Export::new(DOMAIN, Version::V4_2))
}

pub fn on_hard_mount(lab: &mut Lab) -> Result<()> {
    run(lab, Export::new(DOMAIN, Version::V4_1).hard())
}

fn run(lab: &mut Lab, export: Export) -> Result<()> {
    lab.start_libvirt(&[A], "")?;
    lab.add_export(export)?;
    lab.start_workers(User::Root)?;
    lab.create_domain(DOMAIN, "")?;
    // QEMU cannot write its cached tables either, so qcow2 has more to lose than raw.
    lab.sdm(&format!("disk create root --domain {DOMAIN} --size 32M --format qcow2"))?;
    let vm = Vm::with_disks(lab, &["root"])?;
    lab.sdm("vm define vm.xml")?;
    vm.start(lab, A)?;

    lab.expire_nfs_lease(A)?;
    lab.wait_until("the guest needs a restart", || {
        let shown = lab.sdm("vm show vm")?;
        Ok(shown["state"] == "paused" && shown["state_reason"] == "needs-restart")
    })?;
    lab.step("the guest needs a restart");
    let kernel_log = lab.run(A, "dmesg")?;
    let has_lost_locks = kernel_log.lines().any(|line| line.contains("NFS:") && line.contains(": lost "));
    ensure!(has_lost_locks, "the kernel does not report lost locks: {kernel_log}");

    follow(lab, &pause_hint(lab)?.context("the status does not warn of the paused guest")?)?;
    vm.wait_for_writes(lab)?;
    lab.step("the guest writes again");
    let hint = pause_hint(lab)?;
    ensure!(hint.is_none(), "the status still warns of a paused guest: {hint:?}");
    stop_and_verify(lab)
}

fn stop_and_verify(lab: &Lab) -> Result<()> {
    lab.sdm("vm stop vm --force")?;
    let writes = guest::Guest::in_directory("vm", &lab.share()).acknowledged()?;
    // JSON output would make the emulated host hash the holes as well.
    let exported = lab.try_sdm("disk export root copy.raw --format raw")?;
    ensure!(exported.code == 0, "the export failed: {}", exported.text);
    verify_copy(lab, &writes)?;
    lab.step(&format!("the disk has all {} acknowledged writes of both boots", writes.len()));
    Ok(())
}

/// The hint of the warning `GUEST_PAUSED`, if `sdm status` has that warning.
fn pause_hint(lab: &Lab) -> Result<Option<String>> {
    let status = lab.sdm("status")?;
    let checks = status["checks"].as_array().context("there is no list of checks")?;
    let Some(warning) = checks.iter().find(|check| check["code"] == "GUEST_PAUSED") else { return Ok(None) };
    Ok(Some(text(warning, "/hint")?.to_owned()))
}

/// Runs the `sdm` commands that the hint has in backquotes, on the VM's host.
fn follow(lab: &Lab, hint: &str) -> Result<()> {
    let quoted = hint.split('`').skip(1).step_by(2);
    let commands: Vec<_> = quoted.filter_map(|command| command.strip_prefix("sdm ")).collect();
    ensure!(!commands.is_empty(), "the hint has no command: {hint}");
    for command in commands {
        lab.step(&format!("the operator runs `sdm {command}`"));
        let output = lab.try_sdm_on(A, &format!("{command} --timeout 5m"))?;
        ensure!(output.code == 0, "`sdm {command}` failed: {}", output.text);
    }
    Ok(())
}
