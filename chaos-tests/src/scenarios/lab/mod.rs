//! Scenarios on real shared storage. Each one gets a freshly booted lab.
//!
//! - `disk`: a disk and the model of its content
//! - `job`: a copy or an in-place merge that is held half-way
//! - `turns`: two hosts take turns at every operation
//! - `faults`: the server, a host or a link fails during copies and in-place merges
//! - `storage`: the probe, locks, space and missing features
//! - `readers`: the collector sees a reader on another host, despite NFS 4's delegations
//! - `iscsi`: a block domain on an iSCSI LUN
//! - `thin_guests`: a running VM whose thin disks grow on that LUN
//! - `scsi_fencing`: that LUN fences a frozen host by SCSI reservations
//! - `changed_luns`, `array`: LUNs are drained, lost, copied and restored; the commands that do so on the server
//! - `leases`, `leases_host`: faults on domains with sanlock; the hosts' daemons and their tools
//! - `ownership`: workers of different users, with and without root squashing
//! - `replicas`: backups of disks from one export to the other
//! - `vms`: a running VM, with libvirt and QEMU nested in the hosts
//! - `lost_locks`: the NFS server expires the lease of that VM's host

mod array;
mod changed_luns;
mod disk;
mod faults;
mod iscsi;
mod job;
mod leases;
mod leases_host;
mod lost_locks;
mod ownership;
mod readers;
mod replicas;
mod scsi_fencing;
mod storage;
mod thin_guests;
mod turns;
mod vms;

use crate::harness::RUN_NAME;
use crate::harness::lab;
use crate::harness::lab::Equipment;
use crate::harness::lab::Export;
use crate::harness::lab::Lab;
use crate::harness::lab::User;
use crate::harness::lab::Version;
use crate::harness::requirements;
use crate::verify::evidence;
use anyhow::Result;
use clap::builder::PossibleValue;
use clap::builder::PossibleValuesParser;
use sdm_test_processes::Scratch;
use std::path::Path;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

/// The scenarios of one stage of `.ci/long`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Group {
    Nfs,
    Leases,
    Vms,
    Iscsi,
    Luns,
}

const SHORT: [&str; 2] = ["turns", "leases-host-loses-power"];

struct Scenario {
    name: &'static str,
    group: Group,
    run: fn(&mut Lab) -> Result<()>,
}

const SCENARIOS: &[Scenario] = &[
    Scenario { name: "turns", group: Group::Nfs, run: turns::run },
    Scenario { name: "server-stops", group: Group::Nfs, run: faults::server_stops },
    Scenario { name: "server-loses-power", group: Group::Nfs, run: faults::server_loses_power },
    Scenario { name: "host-loses-power", group: Group::Nfs, run: faults::host_loses_power },
    Scenario { name: "locks-outlive-host", group: Group::Nfs, run: faults::locks_outlive_host },
    Scenario { name: "host-reboots", group: Group::Nfs, run: faults::host_reboots },
    Scenario { name: "storage-link-lost", group: Group::Nfs, run: faults::storage_link_lost },
    Scenario { name: "member-link-lost", group: Group::Nfs, run: faults::member_link_lost },
    Scenario { name: "export-lost", group: Group::Nfs, run: faults::export_lost },
    Scenario { name: "storage", group: Group::Nfs, run: storage::run },
    Scenario { name: "readers", group: Group::Nfs, run: readers::run },
    Scenario { name: "leases-host-loses-power", group: Group::Leases, run: leases::host_loses_power },
    Scenario { name: "leases-member-link-lost", group: Group::Leases, run: leases::member_link_lost },
    Scenario { name: "leases-mistaken-confirmation", group: Group::Leases, run: leases::mistaken_confirmation },
    Scenario { name: "leases-export-lost", group: Group::Leases, run: leases::export_lost },
    Scenario { name: "leases-daemon-dies", group: Group::Leases, run: leases::daemon_dies },
    Scenario { name: "iscsi", group: Group::Iscsi, run: iscsi::run },
    Scenario { name: "ownership", group: Group::Nfs, run: ownership::run },
    Scenario { name: "replicas", group: Group::Nfs, run: replicas::run },
    Scenario { name: "vm-backup-and-move", group: Group::Vms, run: vms::backup_and_move },
    Scenario { name: "vm-server-stops", group: Group::Vms, run: vms::server_stops },
    Scenario { name: "vm-host-loses-power", group: Group::Vms, run: vms::host_loses_power },
    Scenario { name: "vm-loses-locks-soft", group: Group::Vms, run: lost_locks::on_soft_mount },
    Scenario { name: "vm-loses-locks-hard", group: Group::Vms, run: lost_locks::on_hard_mount },
    Scenario { name: "thin-guests", group: Group::Iscsi, run: thin_guests::run },
    Scenario { name: "scsi-fencing", group: Group::Iscsi, run: scsi_fencing::run },
    Scenario { name: "changed-luns", group: Group::Luns, run: changed_luns::run },
];

/// The domains that `start_on_both_versions` creates.
const DOMAINS: [&str; 2] = ["nfs4", "nfs3"];

pub fn scenario_names() -> PossibleValuesParser {
    PossibleValuesParser::new(SCENARIOS.iter().map(|scenario| PossibleValue::new(scenario.name)))
}

#[derive(Clone, Debug)]
pub struct LabRun {
    /// The scenarios to run. Empty means all that the next two fields allow.
    pub names: Vec<String>,
    pub short: bool,
    pub group: Option<Group>,
    /// Whether a shell opens in the lab after each scenario.
    pub shell: bool,
    pub sdm: PathBuf,
    pub base: PathBuf,
}

impl LabRun {
    pub fn run(&self) -> Result<ExitCode> {
        if let Some(why) = lab::missing() {
            return Ok(requirements::skipped("lab", &why));
        }
        let begun = Instant::now();
        let run = Scratch::create_in(&self.base, RUN_NAME)?;
        let packages = std::env::var_os("LAB_DIR").map_or_else(|| self.base.join("lab"), PathBuf::from);
        let libvirt =
            std::env::var_os("LIBVIRT_DIR").map_or_else(|| self.base.with_file_name("libvirt"), PathBuf::from);
        let equipment = Equipment::prepare(&packages, &libvirt, &self.sdm)?;
        let (mut passed, mut failed) = (0, Vec::new());
        for Scenario { name, run: scenario, .. } in SCENARIOS.iter().filter(|scenario| self.selects(scenario)) {
            println!("{name}");
            let (at, dir) = (Instant::now(), run.dir(name));
            match self.run_in_lab(&equipment, &dir, *scenario) {
                Ok(()) => {
                    println!("{name}: passed in {} s", at.elapsed().as_secs());
                    std::fs::remove_dir_all(&dir)?;
                    passed += 1;
                }
                Err(error) => {
                    println!("{name}: FAILED after {} s: {error:#}", at.elapsed().as_secs());
                    let (program, sdm) = (evidence::command_line(false), self.sdm.display());
                    let report = format!("Reproduce: {program} lab --sdm {sdm} --scenario {name}\n\n{error:#}\n");
                    std::fs::write(dir.join("report.txt"), report)?;
                    let kept = evidence::directory(&run)?;
                    evidence::take(&dir, &kept)?;
                    println!("evidence in {}", kept.join(name).display());
                    failed.push(*name);
                }
            }
        }
        let verdict = if failed.is_empty() { "PASSED".to_owned() } else { format!("FAILED ({})", failed.join(", ")) };
        let (all, seconds) = (passed + failed.len(), begun.elapsed().as_secs());
        println!("lab: {verdict}: {passed} of {all} scenarios passed in {seconds} s");
        Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn selects(&self, scenario: &Scenario) -> bool {
        let is_named = self.names.is_empty() || self.names.iter().any(|name| name == scenario.name);
        is_named
            && (SHORT.contains(&scenario.name) || !self.short)
            && self.group.is_none_or(|group| group == scenario.group)
    }

    fn run_in_lab(&self, equipment: &Equipment, dir: &Path, scenario: fn(&mut Lab) -> Result<()>) -> Result<()> {
        let mut lab = Lab::start(equipment, dir)?;
        lab.step("the guests and the member run");
        let result = scenario(&mut lab);
        if result.is_err() {
            // The transcript keeps their output. They may fail for the same reason as the scenario.
            for command in ["status", "worker list", "domain list", "txn log", "gc list"] {
                _ = lab.try_sdm(&format!("{command} --timeout 10s"));
            }
        }
        if self.shell {
            println!("{result:?}\nThis shell has `sdm` and `lab.sh run GUEST COMMAND`. The lab ends when it exits.");
            lab.open_shell()?;
        }
        result
    }
}

/// Starts the workers as user 36, and creates a domain on NFS 4.2 and one on NFS 3.
fn start_on_both_versions(lab: &mut Lab) -> Result<()> {
    start_on_both_versions_as(lab, User::Vdsm)
}

fn start_on_both_versions_as(lab: &mut Lab, user: User) -> Result<()> {
    for (name, version) in DOMAINS.into_iter().zip([Version::V4_2, Version::V3]) {
        lab.add_export(Export::new(name, version))?;
    }
    lab.start_workers(user)?;
    DOMAINS.into_iter().try_for_each(|name| lab.create_domain(name, "").map(drop))
}
