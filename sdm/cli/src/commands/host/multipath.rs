//! The steps for a LUN's paths: its multipath device, that device's time limit, and the iSCSI logins.

use super::devices::Devices;
use super::steps::Steps;
use super::system;
use super::system::Service;
use crate::output::plural;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use std::time::Instant;

/// With multipath's check every 5 s, I/O fails 80 s after the last path. That suits sanlock's default I/O timeout.
const RETRIES_MAX: u32 = 16;

const MAP_WAIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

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
    fn has_time_limit(&self) -> bool {
        match self.queueing.split_once(' ') {
            Some((checks, "chk")) => checks.parse().is_ok_and(|checks: u32| checks <= RETRIES_MAX),
            Some(_) => true,
            None => self.queueing != "on",
        }
    }
}

/// Returns the path of the LUN's multipath device, if it has one.
pub fn prepare(steps: &mut Steps, wwid: &str, devices: &Devices) -> Option<String> {
    let daemon = Service::find(&["multipathd.service"]);
    steps.require("multipath", "multipath is installed", daemon.is_some(), "on Debian: apt install multipath-tools");
    if !system::ensure_running(steps, "multipath_service", &daemon?) {
        return None;
    }
    let file = format!("/etc/multipath/conf.d/sdm-{wwid}.conf");
    let requirement = format!("multipath has the LUN {wwid}, and fails its I/O within 80 s without a path ({file})");
    let is_met = || Map::read(wwid).is_some_and(|map| map.has_time_limit());
    steps.ensure("multipath_limit", &requirement, is_met(), || {
        // The setting is for this LUN alone, because the host's own LUNs may have to queue.
        let text = format!(
            "multipaths {{\n    multipath {{\n        wwid {wwid}\n        no_path_retry {RETRIES_MAX}\n    }}\n}}\n"
        );
        system::write_file(file.as_ref(), &text, None)?;
        system::run("multipath", &["-a", wwid])?;
        system::run("multipathd", &["reconfigure"])?;
        wait_until(is_met)?;
        system::run("udevadm", &["settle"]).map(drop)
    });
    let path = format!("/dev/mapper/{}", Map::read(wwid)?.name);
    check_paths(steps, wwid, &path);
    let targets: BTreeSet<&str> = devices.of_lun(wwid).filter_map(|device| device.iscsi_target()).collect();
    for target in targets {
        prepare_logins(steps, target);
    }
    Some(path)
}

fn wait_until(is_met: impl Fn() -> bool) -> io::Result<()> {
    let deadline = Instant::now() + MAP_WAIT;
    while !is_met() {
        if Instant::now() > deadline {
            return Err(io::Error::other(
                "multipathd has not applied it; `multipath -v3 -d` shows why, such as a blacklist",
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn check_paths(steps: &mut Steps, wwid: &str, device: &str) {
    let list = system::run("multipathd", &["show", "paths", "raw", "format", "%w|%t"]).unwrap_or_default();
    let states: Vec<_> = list.lines().filter_map(|line| line.strip_prefix(wwid)?.strip_prefix('|')).collect();
    let working = states.iter().filter(|state| state.trim() == "active").count();
    let requirement = format!("{device} has {}, and {working} of them work", plural(states.len() as u64, "path"));
    steps.require("paths", &requirement, working > 0 && working == states.len(), "`multipath -ll` shows the others");
}

fn prepare_logins(steps: &mut Steps, target: &str) {
    let node = ["--mode", "node", "--targetname", target];
    // An adapter that logs in by itself has no records.
    let Ok(records) = system::run("iscsiadm", &node) else { return };
    let startups: Vec<_> = records.lines().filter_map(|line| system::value_in(line, "node.startup")).collect();
    let requirement = format!("the host logs in to {} of {target} at boot", plural(startups.len() as u64, "portal"));
    // A host that boots from the target has `onboot`, which must stay.
    let is_met = startups.iter().all(|startup| *startup != "manual") || startups.contains(&"onboot");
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
        let limits = ["3a", "3ab", "3c", "3d", "3e"].map(|wwid| Map::find(list, wwid).unwrap().has_time_limit());
        assert_eq!(limits, [true, false, true, false, true]);
        assert_eq!(Map::find(list, "3"), None);
    }
}
