//! The steps for a LUN's paths: its multipath device, that device's time limit, and the iSCSI logins.

use super::devices::Devices;
use super::steps::Steps;
use super::steps::becomes_true;
use super::system;
use super::system::Service;
use crate::output::plural;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The longest time for which I/O may wait for a path. That suits sanlock's default I/O timeout.
pub const QUEUE_SECONDS_MAX: u32 = 80;

const MAP_WAIT: Duration = Duration::from_secs(30);
const CONFIGURATION: &str = "/etc/multipath.conf";

/// A multipath device as multipathd has it.
#[derive(Debug, PartialEq)]
struct Map {
    name: String,
    /// What happens without a path: `on`, `off`, `16 chk`, or the seconds that are left, such as `42 sec`.
    queueing: String,
}

impl Map {
    fn read(wwid: &str) -> Option<Self> {
        Self::find(&system::run("multipathd", &["show", "maps", "raw", "format", "%w|%n|%Q"]).ok()?, wwid)
    }

    fn find(list: &str, wwid: &str) -> Option<Self> {
        let rest = list.lines().find_map(|line| line.strip_prefix(wwid)?.strip_prefix('|'))?;
        let (name, queueing) = rest.split_once('|')?;
        Some(Self { name: name.to_owned(), queueing: queueing.trim().to_owned() })
    }

    /// Whether I/O fails in time when all paths are down. Otherwise a write could land long after its host was fenced.
    fn has_time_limit(&self, polling_seconds: u32) -> bool {
        // While all paths are down, multipathd does not tell the limit.
        match self.queueing.split_once(' ') {
            Some((checks, "chk")) => checks.parse().is_ok_and(|checks: u32| checks <= retries_max(polling_seconds)),
            Some(_) => false,
            None => self.queueing == "off" || self.queueing == "-",
        }
    }
}

/// multipathd counts one retry for each polling interval.
fn retries_max(polling_seconds: u32) -> u32 {
    QUEUE_SECONDS_MAX / polling_seconds
}

/// The interval of the running daemon. Vendors of arrays often prescribe a longer one than the default.
fn polling_seconds() -> Option<u32> {
    let configuration = system::run("multipathd", &["show", "config"]).ok()?;
    let value = configuration.lines().find_map(|line| line.trim().strip_prefix("polling_interval"))?;
    value.trim().trim_matches('"').parse().ok().filter(|seconds| *seconds > 0)
}

/// The unit of Enterprise Linux starts only if the configuration file exists.
fn prepare_configuration(steps: &mut Steps, daemon: &Service) {
    let unit = system::run("systemctl", &["cat", daemon.unit]).unwrap_or_default();
    if !unit.lines().any(|line| system::value_in(line, "ConditionPathExists") == Some(CONFIGURATION)) {
        return;
    }
    // `strict` leaves all other disks of the host alone.
    let text = "defaults {\n    find_multipaths strict\n    user_friendly_names no\n}\n";
    let create = || system::write_file(CONFIGURATION.as_ref(), text, None);
    steps.ensure(
        "multipath_configuration",
        &format!("{CONFIGURATION} exists"),
        || Path::new(CONFIGURATION).exists(),
        create,
    );
}

/// Returns the path of the LUN's multipath device, if it has one.
pub fn prepare(steps: &mut Steps, wwid: &str, devices: &Devices) -> Option<String> {
    let daemon = Service::find(&["multipathd.service"]);
    let hint = system::install_hint("multipath-tools", "device-mapper-multipath");
    steps.require("multipath", "multipath is installed", daemon.is_some(), &hint);
    let daemon = daemon?;
    prepare_configuration(steps, &daemon);
    if !system::ensure_running(steps, "multipath_service", &daemon) {
        return None;
    }
    let file = format!("/etc/multipath/conf.d/sdm-{wwid}.conf");
    let requirement =
        format!("multipath has the LUN {wwid}, and fails its I/O within {QUEUE_SECONDS_MAX} s without a path ({file})");
    let is_met = || Map::read(wwid).zip(polling_seconds()).is_some_and(|(map, seconds)| map.has_time_limit(seconds));
    steps.ensure("multipath_limit", &requirement, is_met, || {
        let unknown = || io::Error::other("`multipathd show config` does not tell its polling_interval");
        let retries = retries_max(polling_seconds().ok_or_else(unknown)?);
        let retries = if retries == 0 { "fail".to_owned() } else { retries.to_string() };
        // The setting is for this LUN alone, because the host's own LUNs may have to queue.
        let text = format!(
            "multipaths {{\n    multipath {{\n        wwid {wwid}\n        no_path_retry {retries}\n    }}\n}}\n"
        );
        system::write_file(file.as_ref(), &text, None)?;
        system::run("multipath", &["-a", wwid])?;
        system::run("multipathd", &["reconfigure"])?;
        if !becomes_true(MAP_WAIT, is_met) {
            return Err(io::Error::other(
                "multipathd has not applied it; `multipath -v3 -d` shows why, such as a blacklist or no working path",
            ));
        }
        system::run("udevadm", &["settle"]).map(drop)
    });
    let sets_limit = |text: &str| text.contains(wwid) && text.contains("no_path_retry");
    system::require_no_override(steps, "multipath_override", &file, &["/etc/multipath/conf.d"], sets_limit);
    let path = format!("/dev/mapper/{}", Map::read(wwid)?.name);
    check_paths(steps, wwid, &path);
    let targets: BTreeSet<&str> = devices.of_lun(wwid).filter_map(|device| device.iscsi_target()).collect();
    for target in targets {
        prepare_logins(steps, target);
    }
    Some(path)
}

fn check_paths(steps: &mut Steps, wwid: &str, device: &str) {
    let list = system::run("multipathd", &["show", "paths", "raw", "format", "%w|%t"]).unwrap_or_default();
    let states: Vec<_> = list.lines().filter_map(|line| line.strip_prefix(wwid)?.strip_prefix('|')).collect();
    let working = states.iter().filter(|state| state.trim() == "active").count();
    let requirement = format!("{device} has {}, and {working} of them work", plural(states.len() as u64, "path"));
    steps.require("paths", &requirement, working > 0 && working == states.len(), "`multipath -ll` shows the others");
    steps.warn_of_single_path(device, states.len(), "log in to the other portals, or check the cables and the zoning");
}

fn prepare_logins(steps: &mut Steps, target: &str) {
    let node = ["--mode", "node", "--targetname", target];
    let read_startups = || -> io::Result<Vec<String>> {
        let records = system::run("iscsiadm", &node)?;
        Ok(records.lines().filter_map(|line| system::value_in(line, "node.startup")).map(str::to_owned).collect())
    };
    let portals = match read_startups() {
        Ok(startups) => startups.len(),
        // An adapter that logs in by itself has no records.
        Err(error) if error.to_string().contains("No records found") => return,
        Err(error) => {
            steps.require("iscsi_startup", &format!("the host logs in to {target} at boot"), false, &error.to_string());
            return;
        }
    };
    let requirement = format!("the host logs in to {} of {target} at boot", plural(portals as u64, "portal"));
    let is_met = || {
        let Ok(startups) = read_startups() else { return false };
        // A host that boots from the target has `onboot`, which must stay.
        startups.iter().all(|startup| startup != "manual") || startups.iter().any(|startup| startup == "onboot")
    };
    steps.ensure("iscsi_startup", &requirement, is_met, || {
        let update = ["--op", "update", "--name", "node.startup", "--value", "automatic"];
        system::run("iscsiadm", &[&node[..], &update].concat()).map(drop)
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_endless_or_long_queueing_lacks_a_time_limit() {
        let list = "3a|mpatha|16 chk\n3ab|3ab|on\n3c|3c|off\n3d|3d|60 chk\n3e|3e|42 sec";
        let limits = |seconds| {
            ["3a", "3ab", "3c", "3d", "3e"].map(|wwid| Map::find(list, wwid).unwrap().has_time_limit(seconds))
        };
        assert_eq!(limits(5), [true, false, true, false, false]);
        assert_eq!(limits(10), [false, false, true, false, false]);
        assert_eq!(limits(1), [true, false, true, true, false]);
        assert_eq!(Map::find(list, "3"), None);
    }
}
