//! The steps for the LUNs of block domains: the worker's access, the mapper, and which LUNs the host has.

use super::devices::Device;
use super::devices::Devices;
use super::host_use::host_use;
use super::lvm_filter;
use super::lvm_scan;
use super::multipath;
use super::nvme;
use super::steps::Steps;
use super::steps::becomes_true;
use super::system;
use super::system::Service;
use crate::commands::domain::all_domains;
use crate::configuration::Configuration;
use crate::options::GlobalOptions;
use crate::shutdown::Shutdown;
use sdm_host_io::driver::user_id;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

const RULES: &str = "/etc/udev/rules.d/99-sdm.rules";
const DEVICE_ACCESS: &str = include_str!("../../../../packaging/systemd/luns.conf");

/// The steps begin without the cluster if that does not answer.
const CLUSTER_WAIT: Duration = Duration::from_secs(3);
const RESTARTED_CLUSTER_WAIT: Duration = Duration::from_secs(15);
/// `udevadm trigger --settle` can return before udev has applied a new rule.
const OWNER_WAIT: Duration = Duration::from_secs(30);

/// The LUNs that the operator has named, that this host was prepared for, or that it sees of the cluster's domains.
pub struct Luns {
    devices: Devices,
    wwids: BTreeSet<String>,
    /// The names of those domains that use SANLock.
    pub leased_domains: Vec<String>,
    /// The cluster did not answer, and the host sees further LUNs that could belong to it.
    is_incomplete: bool,
}

impl Luns {
    /// Changes nothing.
    pub async fn find(global: &GlobalOptions, named: &[String]) -> Result<Self, Refusal> {
        let refused = |class, message: String| Refusal::new(class, Reason::HostNotPrepared, message);
        let rules = fs::read_to_string(RULES).unwrap_or_default();
        if !named.is_empty() {
            // After a login, udev needs a moment to name the new disks.
            _ = system::run("udevadm", &["settle", "--timeout", "30"]);
        }
        let domains = block_domains(global, CLUSTER_WAIT).await;
        let has_answered = domains.is_some();
        let domains = domains.unwrap_or_default();
        let needs_devices = recorded_wwids(&domains).any(|wwid| !wwid.starts_with("file-"));
        let devices = match Devices::read() {
            Ok(devices) => devices,
            Err(_) if named.is_empty() && rules.is_empty() && !needs_devices => Devices::default(),
            Err(error) => return Err(refused(Class::Precondition, error.to_string()).hint("install udev")),
        };
        let mut wwids: BTreeSet<_> =
            wwids_in(&rules).iter().map(|name| devices.current_name(name).to_owned()).collect();
        let mut leased_domains = Vec::new();
        for domain in domains {
            // On this host, the path of a domain's LUN may lead to another device.
            let known = recorded_wwids(std::slice::from_ref(&domain));
            let seen: Vec<_> = known.filter_map(|wwid| devices.recorded(wwid)).map(str::to_owned).collect();
            if !seen.is_empty() && domain.sanlock.is_some() {
                leased_domains.push(domain.name);
            }
            wwids.extend(seen);
        }
        for text in named {
            let wwid = devices.resolve(text).ok_or_else(|| {
                let hint = format!("log in to its target, and give its WWID or a path to it; {}", devices.summary());
                Refusal::new(Class::Precondition, Reason::LunMissing, format!("--lun: no LUN is named {text:?}"))
                    .hint(hint)
            })?;
            if !wwids.contains(wwid) {
                require_unused(&devices, wwid)?;
            }
            wwids.insert(wwid.to_owned());
        }
        let has_others = devices.usable().any(|device| device.may_hold_domain() && !wwids.contains(device.wwid()));
        Ok(Self { devices, wwids, leased_domains, is_incomplete: has_others && !has_answered })
    }

    pub fn is_empty(&self) -> bool {
        self.wwids.is_empty()
    }

    /// Asks the cluster again if it did not answer before, because this host's member may have started meanwhile.
    pub async fn require_complete(&self, steps: &mut Steps, global: &GlobalOptions) {
        if !self.is_incomplete {
            return;
        }
        let (is_met, hint) = match block_domains(global, RESTARTED_CLUSTER_WAIT).await {
            Some(domains) => {
                let mut seen = recorded_wwids(&domains).filter_map(|wwid| self.devices.recorded(wwid));
                (seen.all(|wwid| self.wwids.contains(wwid)), steps.prepare_command())
            }
            None => (false, "the cluster did not answer; repeat this command when `sdm status` works".to_owned()),
        };
        steps.require(
            "domain_luns",
            "all LUNs of the cluster's domains that this host sees were examined",
            is_met,
            &hint,
        );
    }

    pub fn prepare(&self, steps: &mut Steps, worker: &Service, configuration: &Configuration) {
        for wwid in &self.wwids {
            let hint = format!(
                "log in to its target; if the LUN is gone for good, remove its lines from {RULES} and {}",
                lvm_scan::HIDING_FILE
            );
            let is_visible = self.devices.of_lun(wwid).next().is_some();
            if steps.require("lun", &format!("the host sees the LUN {wwid}"), is_visible, &hint) {
                self.prepare_lun(steps, worker, configuration, wwid);
            }
        }
        let file = format!("/etc/systemd/system/{}.d/luns.conf", worker.unit);
        steps.ensure(
            "device_access",
            &format!("{} may use block devices ({file})", worker.unit),
            || worker.current().may_use_devices(),
            || {
                system::write_file(file.as_ref(), DEVICE_ACCESS, None)?;
                system::run("systemctl", &["daemon-reload"]).map(drop)
            },
        );
        if !system::require_unmasked(steps, "mapper", "sdm-mapper.service") {
            return;
        }
        match Service::find(&["sdm-mapper.service"]) {
            Some(mapper) => system::ensure_running(steps, "mapper", &mapper),
            None => steps.require("mapper", "sdm-mapper.service is installed", false, "install the package sdm"),
        };
    }

    fn prepare_lun(&self, steps: &mut Steps, worker: &Service, configuration: &Configuration, wwid: &str) {
        let Some(device) = self.devices.main_device(wwid) else { return };
        // A SCSI LUN gets a multipath device also for one path, so that a second one can be added under running VMs.
        let is_new_scsi = device.is_scsi() && !is_used_directly(&device, worker);
        // There are several if the kernel's own multipath is off.
        let namespaces: Vec<_> = self.devices.of_lun(wwid).filter(|device| device.is_nvme()).collect();
        if let Some(namespace) = namespaces.first() {
            nvme::prepare(steps, namespace, &self.devices);
        }
        let needs_multipath = device.is_multipath() || is_new_scsi || namespaces.len() > 1;
        let path = if needs_multipath {
            multipath::prepare(steps, wwid, &self.devices)
        } else if device.is_nvme() {
            Some(nvme::check_paths(steps, &device))
        } else {
            Some(device.node().to_owned())
        };
        let Some(path) = path else { return };
        let rules = || fs::read_to_string(RULES).unwrap_or_default();
        let has_rule = || wwids_in(&rules()).contains(wwid);
        let condition = self.devices.path_condition(wwid);
        let requirement = format!("{path} belongs to the user {} ({RULES})", worker.user());
        steps.ensure(
            "lun_access",
            &requirement,
            || has_rule() && belongs_to(&path, worker),
            || {
                if !has_rule() {
                    let kept: String = rules().lines().map(|line| format!("{line}\n")).collect();
                    system::write_file(RULES.as_ref(), &(kept + &rules_for(wwid, &condition, worker.user())), None)?;
                }
                system::run("udevadm", &["control", "--reload"])?;
                system::run("udevadm", &["trigger", "--settle", &path])?;
                if becomes_true(OWNER_WAIT, || belongs_to(&path, worker)) {
                    Ok(())
                } else {
                    Err(io::Error::other("another udev rule sets its owner"))
                }
            },
        );
        if let Some(reach) = configuration.get("worker.reach") {
            let is_covered = reach.texts.iter().any(|prefix| Path::new(&path).starts_with(prefix));
            let hint = format!("add {path} to worker.reach, and restart {}", worker.unit);
            steps.require("reach", &format!("worker.reach covers {path}"), is_covered || reach.texts.is_empty(), &hint);
        }
        lvm_filter::prepare(steps, wwid, &path);
        lvm_scan::prepare(steps, wwid, &condition);
    }
}

/// `None` if the cluster does not answer.
async fn block_domains(global: &GlobalOptions, limit: Duration) -> Option<Vec<v1::Domain>> {
    let context = global.context(Shutdown::never()).ok()?;
    let domains = tokio::time::timeout(limit, all_domains(&context)).await.ok()?.ok()?;
    Some(domains.items.into_iter().filter(|domain| domain.block.is_some()).collect())
}

fn recorded_wwids(domains: &[v1::Domain]) -> impl Iterator<Item = &str> {
    domains.iter().flat_map(|domain| &domain.block).flat_map(|block| &block.luns).map(|lun| lun.wwid.as_str())
}

fn belongs_to(path: &str, worker: &Service) -> bool {
    fs::metadata(path).is_ok_and(|found| Some(found.uid()) == user_id(worker.user()))
}

/// Whether the worker has this single path already. A multipath device would take it away.
fn is_used_directly(device: &Device, worker: &Service) -> bool {
    worker.user() != "root" && belongs_to(device.node(), worker)
}

/// `nowatch` keeps udev from reading the LUN after each operation.
fn rules_for(wwid: &str, path_condition: &str, user: &str) -> String {
    let rule = |device: String| format!("SUBSYSTEM==\"block\", {device}, OWNER=\"{user}\", OPTIONS:=\"nowatch\"\n");
    rule(format!("ENV{{DM_UUID}}==\"mpath-{wwid}\"")) + &rule(format!("ENV{{DEVTYPE}}==\"disk\", {path_condition}"))
}

fn wwids_in(rules: &str) -> BTreeSet<String> {
    let mut wwids = BTreeSet::new();
    for line in rules.lines().filter(|line| !line.trim_start().starts_with('#')) {
        let after = ["ENV{DM_UUID}==\"mpath-", "ENV{ID_SERIAL}==\"", "ENV{ID_WWN}==\""]
            .iter()
            .find_map(|key| Some(line.split_once(key)?.1));
        if let Some(wwid) = after.and_then(|rest| rest.split('"').next()) {
            wwids.insert(wwid.to_owned());
        }
    }
    wwids
}

/// Refuses a LUN that has volumes of the host itself. Their I/O must not fail without a path, and LVM must go on seeing them.
fn require_unused(devices: &Devices, wwid: &str) -> Result<(), Refusal> {
    let Some(device) = devices.main_device(wwid) else { return Ok(()) };
    let usage = host_use(device.node())
        .map_err(|error| Refusal::new(Class::Precondition, Reason::HostNotPrepared, error.to_string()))?;
    let Some(usage) = usage else { return Ok(()) };
    let message = format!("--lun: the LUN {wwid} at {} has {usage}; nothing was changed", device.node());
    Err(Refusal::new(Class::Conflict, Reason::LunInUse, message).hint(
        "check the WWID; deactivate the volumes of an oVirt domain with `vgchange --activate n DOMAIN_ID`, and erase an \
         unused LUN with `wipefs --all DEVICE`",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_name_their_luns() {
        let of = |wwid: &str| rules_for(wwid, &format!("ENV{{ID_SERIAL}}==\"{wwid}\""), "sdm");
        let rules = of("3a") + "# " + &of("3b").replace('\n', " ") + "\n" + &of("3c");
        assert_eq!(wwids_in(&rules), ["3a", "3c"].map(str::to_owned).into());
    }
}
