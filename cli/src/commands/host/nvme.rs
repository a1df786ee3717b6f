//! The steps for an NVMe namespace: the time limit, the paths, the host's identifier
//! and the connections at boot.
//!
//! Each path is a controller, and all namespaces of a subsystem share the controllers and their settings.

use super::devices::Device;
use super::devices::Devices;
use super::devices::is_usable_wwid;
use super::host_use::host_use;
use super::multipath::QUEUE_SECONDS_MAX;
use super::steps::Steps;
use super::system;
use super::system::Service;
use crate::output::plural;
use std::fs;
use std::io;
use std::path::PathBuf;

const RULES: &str = "/etc/udev/rules.d/99-sdm-nvme.rules";
const HOST_ID: &str = "/etc/nvme/hostid";
const DISCOVERY: &str = "/etc/nvme/discovery.conf";

/// A directory in /sys/class/nvme.
struct Controller(PathBuf);

impl Controller {
    /// Empty if it cannot be read.
    fn attribute(&self, name: &str) -> String {
        system::attribute(self.0.join(name)).unwrap_or_default()
    }

    /// A connected controller can lack the namespace, or the array can have declared it inaccessible there (ANA).
    fn serves(&self, wwid: &str) -> bool {
        let is_usable = |entry: fs::DirEntry| {
            let state = system::attribute(entry.path().join("ana_state"));
            let is_accessible = state.is_none_or(|state| state == "optimized" || state == "non-optimized");
            is_accessible && system::attribute(entry.path().join("wwid")).as_deref() == Some(wwid)
        };
        self.attribute("state") == "live" && fs::read_dir(&self.0).into_iter().flatten().flatten().any(is_usable)
    }

    /// By default, I/O waits for ten minutes, and then the device disappears under its guests.
    fn has_time_limit(&self) -> bool {
        let fails_in_time =
            self.attribute("fast_io_fail_tmo").parse().is_ok_and(|seconds: u32| seconds <= QUEUE_SECONDS_MAX);
        fails_in_time && self.attribute("ctrl_loss_tmo") == "off"
    }

    fn set_time_limit(&self) -> io::Result<()> {
        for (name, value) in limit_settings() {
            let file = self.0.join(name);
            fs::write(&file, value)
                .map_err(|error| io::Error::other(format!("cannot write {}: {error}", file.display())))?;
        }
        Ok(())
    }
}

fn limit_settings() -> [(&'static str, String); 2] {
    [("fast_io_fail_tmo", QUEUE_SECONDS_MAX.to_string()), ("ctrl_loss_tmo", "-1".to_owned())]
}

/// The name (NQN) of a namespace's subsystem.
fn subsystem_of(device: &Device) -> Option<String> {
    system::attribute(format!("/sys{}/device/subsysnqn", device.property("DEVPATH")))
}

fn controllers_of(subsystem: &str) -> Vec<Controller> {
    let entries = fs::read_dir("/sys/class/nvme").into_iter().flatten().flatten();
    entries
        .map(|entry| Controller(entry.path()))
        .filter(|controller| controller.attribute("subsysnqn") == subsystem)
        .collect()
}

/// Checks the paths that the kernel joins. Returns the name that the namespace has on every host.
pub fn check_paths(steps: &mut Steps, device: &Device) -> String {
    let path = format!("/dev/disk/by-id/nvme-{}", device.wwid());
    let controllers = controllers_of(&subsystem_of(device).unwrap_or_default());
    let working = controllers.iter().filter(|controller| controller.serves(device.wwid())).count();
    let requirement = format!("{path} has {}, and {working} of them work", plural(controllers.len() as u64, "path"));
    let hint = format!("`nvme list-subsys {}` shows the others, and `nvme connect-all` connects them", device.node());
    steps.require("paths", &requirement, working > 0 && working == controllers.len(), &hint);
    let remote = controllers.iter().filter(|controller| controller.attribute("transport") != "pcie");
    steps.warn_of_single_path(&path, remote.count(), &format!("check {DISCOVERY}, and run `nvme connect-all`"));
    path
}

/// `device` is the namespace, or one of its paths if a multipath device joins them.
pub fn prepare(steps: &mut Steps, device: &Device, devices: &Devices) {
    let subsystem = subsystem_of(device).unwrap_or_default();
    let controllers = controllers_of(&subsystem);
    // A drive in the host queues nothing, and needs no connection.
    let Some(remote) = controllers.iter().find(|controller| controller.attribute("transport") != "pcie") else {
        return;
    };
    prepare_limit(steps, &subsystem, devices);
    let directories = ["/etc/udev/rules.d", "/run/udev/rules.d", "/usr/lib/udev/rules.d"];
    let sets_limit = |rules: &str| limit_settings().iter().any(|(name, _)| rules.contains(name));
    system::require_no_override(steps, "nvme_override", RULES, &directories, sets_limit);
    check_host_id(steps, &subsystem, &controllers);
    // udev connects to Fibre Channel by itself.
    if remote.attribute("transport") != "fc" {
        prepare_connections(steps, &subsystem, remote);
    }
}

fn prepare_limit(steps: &mut Steps, subsystem: &str, devices: &Devices) {
    let settings = limit_settings().map(|(name, value)| format!("ATTR{{{name}}}=\"{value}\"")).join(", ");
    let rule = format!("ACTION!=\"remove\", SUBSYSTEM==\"nvme\", ATTR{{subsysnqn}}==\"{subsystem}\", {settings}");
    let rules = || fs::read_to_string(RULES).unwrap_or_default();
    let has_rule = || rules().lines().any(|line| line == rule);
    let is_met = || has_rule() && controllers_of(subsystem).iter().all(Controller::has_time_limit);
    let requirement = format!(
        "{subsystem} fails its I/O within {QUEUE_SECONDS_MAX} s without a connection, and keeps reconnecting ({RULES})"
    );
    steps.ensure("nvme_limit", &requirement, is_met, || {
        if !is_usable_wwid(subsystem) {
            return Err(io::Error::other("a rule of udev cannot match this name; rename the subsystem"));
        }
        require_no_host_use(subsystem, devices)?;
        if !has_rule() {
            let kept: String = rules().lines().map(|line| format!("{line}\n")).collect();
            system::write_file(RULES.as_ref(), &format!("{kept}{rule}\n"), None)?;
        }
        system::run("udevadm", &["control", "--reload"])?;
        controllers_of(subsystem).iter().try_for_each(Controller::set_time_limit)
    });
}

/// The I/O of the host's own volumes must not fail without a path.
fn require_no_host_use(subsystem: &str, devices: &Devices) -> io::Result<()> {
    for device in devices.usable().filter(|device| subsystem_of(device).as_deref() == Some(subsystem)) {
        if let Some(usage) = host_use(device.node())? {
            return Err(io::Error::other(format!(
                "the limit would also apply to {}, which has {usage}; give sdm's namespaces a subsystem of their own",
                device.node()
            )));
        }
    }
    Ok(())
}

/// A key of a reservation belongs to this identifier. Without the file, each connection gets a random one.
fn check_host_id(steps: &mut Steps, subsystem: &str, controllers: &[Controller]) {
    let configured = system::attribute(HOST_ID).unwrap_or_default();
    let is_used = |controller: &Controller| controller.attribute("hostid").eq_ignore_ascii_case(&configured);
    let hint = format!(
        "if the file is missing, run `cat /proc/sys/kernel/random/uuid >{HOST_ID}`; then stop this host's VMs, and run \
         `nvme disconnect --nqn {} && nvme connect-all`",
        sdm_proto::text::shell_word(subsystem)
    );
    let requirement = format!("all paths to {subsystem} use the identifier in {HOST_ID}");
    steps.require("nvme_host_id", &requirement, !configured.is_empty() && controllers.iter().all(is_used), &hint);
}

fn prepare_connections(steps: &mut Steps, subsystem: &str, controller: &Controller) {
    let service = Service::find(&["nvmf-autoconnect.service"]);
    steps.require(
        "nvme_cli",
        "nvme-cli is installed",
        service.is_some(),
        &system::install_hint("nvme-cli", "nvme-cli"),
    );
    let Some(service) = service else { return };
    let is_enabled = || service.current().is_enabled();
    steps.ensure("nvme_service", &format!("{} starts at boot", service.unit), is_enabled, || service.control("enable"));
    // Without arguments, it asks the same discovery controllers as that service.
    let discovered = system::run("nvme", &["discover"]).unwrap_or_default();
    let address = controller.attribute("address");
    let host = address.split(',').find_map(|part| part.strip_prefix("traddr=")).unwrap_or("ADDRESS");
    let hint = format!(
        "add the array's discovery controller to {DISCOVERY}, with a line such as `--transport={} --traddr={host} \
         --trsvcid=8009`",
        controller.attribute("transport")
    );
    let is_discovered = discovered.split_whitespace().any(|word| word == subsystem);
    steps.require("nvme_discovery", &format!("the host discovers {subsystem} at boot"), is_discovered, &hint);
}
