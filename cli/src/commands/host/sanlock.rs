//! The steps for SANLock: the watchdog's driver, wdmd, the sanlock daemon and libvirt's lock manager.

use super::steps::Steps;
use super::system;
use super::system::Service;
use super::vms::QEMU_CONFIGURATION;
use std::fs;
use std::io;
use std::path::Path;

pub const PLUGIN_CONFIGURATION: &str = "/etc/libvirt/qemu-sanlock.conf";

/// Debian's options for the daemon, which turn the watchdog off.
const DAEMON_OPTIONS: &str = "/etc/default/sanlock";
const DAEMON_CONFIGURATION: &str = "/etc/sanlock/sanlock.conf";
const PID_FILE: &str = "/run/sanlock/sanlock.pid";
const MODULES: &str = "/etc/modules-load.d/sdm-watchdog.conf";

/// With a longer time, the cluster does not fence the host by its leases.
const FIRE_SECONDS_MAX: u32 = 60;

pub fn parse_module(text: &str) -> Result<String, &'static str> {
    let is_name = text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(|one| one.is_ascii_alphanumeric() || "_-".contains(one));
    if is_name { Ok(text.to_owned()) } else { Err("give the name of a kernel module, such as softdog") }
}

pub fn is_lock_manager() -> bool {
    system::setting(QEMU_CONFIGURATION, "lock_manager").is_some_and(|manager| manager == "sanlock")
}

pub fn has_automatic_leases() -> bool {
    system::setting(PLUGIN_CONFIGURATION, "auto_disk_leases").is_some_and(|value| value != "0")
}

pub fn prepare(steps: &mut Steps, worker: &Service, module: Option<&str>, runs_vms: bool) {
    let services = Service::find(&["wdmd.service"]).zip(Service::find(&["sanlock.service"]));
    steps.require("sanlock", "sanlock is installed", services.is_some(), &system::install_hint("sanlock", "sanlock"));
    let Some((wdmd, daemon)) = services else { return };
    system::ensure_group(steps, "worker_sanlock_group", worker.user(), "sanlock");
    system::ensure_group(steps, "sanlock_group", "sanlock", worker.group());
    // Without wdmd, a daemon that uses the watchdog joins no lockspace.
    let has_watchdog = prepare_watchdog(steps, module);
    let has_wdmd = has_watchdog && start(steps, "wdmd", &wdmd, |_| true, || wdmd.control("restart"));
    if has_wdmd {
        prepare_daemon(steps, &daemon, worker.group());
    }
    if runs_vms {
        prepare_lock_manager(steps, Service::find(&["sanlock.service"]).is_some_and(|daemon| daemon.is_active()));
    }
}

/// A block domain uses SANLock by default if its first host merely runs the daemon.
pub fn prepare_for_luns(steps: &mut Steps, uses_sanlock: bool, leased_domains: &[String]) {
    if uses_sanlock {
        // The daemon opens a domain's first LUN itself.
        return system::ensure_group(steps, "sanlock_disk_group", "sanlock", "disk");
    }
    for name in leased_domains {
        let hint = format!("sdm host prepare --sanlock; or do without it: sdm domain sanlock disable {name}");
        steps.require(
            "domain_sanlock",
            &format!("the host is prepared for SANLock, which domain {name} uses"),
            false,
            &hint,
        );
    }
}

fn start(
    steps: &mut Steps,
    name: &'static str,
    service: &Service,
    is_current: impl Fn(&Service) -> bool,
    restart: impl FnOnce() -> io::Result<()>,
) -> bool {
    let requirement = format!("{} runs with these settings, and starts at boot", service.unit);
    let is_running = |service: &Service| service.is_active() && is_current(service);
    let is_met = || {
        let service = service.current();
        is_running(&service) && service.is_enabled()
    };
    steps.ensure(name, &requirement, is_met, || {
        service.control("enable")?;
        if is_running(&service.current()) { Ok(()) } else { restart() }
    })
}

/// The module of the first watchdog, if the kernel reports it.
fn loaded_module() -> Option<String> {
    let of_device = fs::read_link("/sys/class/watchdog/watchdog0/device/driver/module").ok();
    // Some drivers register no parent device. They still use the module of the watchdog core.
    let module = of_device.or_else(|| {
        let mut users = fs::read_dir("/sys/module/watchdog/holders").ok()?.flatten();
        let only = users.next()?.path();
        users.next().is_none().then_some(only)
    })?;
    Some(module.file_name()?.to_str()?.to_owned())
}

fn prepare_watchdog(steps: &mut Steps, module: Option<&str>) -> bool {
    let listed = || fs::read_to_string(MODULES).ok().map(|text| text.trim().to_owned());
    let has_device = || Path::new("/dev/watchdog").exists();
    // udev loads a driver too, but wdmd may start before that, and then stays failed.
    if let Some(module) = module.map(str::to_owned).or_else(listed).or_else(loaded_module) {
        let requirement =
            format!("the watchdog's driver {module} is loaded, and {MODULES} loads it before wdmd starts");
        steps.ensure(
            "watchdog_driver",
            &requirement,
            || listed().as_ref() == Some(&module) && has_device(),
            || {
                system::run("modprobe", &[&module])?;
                system::write_file(MODULES.as_ref(), &format!("{module}\n"), None)
            },
        );
    } else if has_device() {
        let hint = "find it with lsmod, and run `sdm host prepare --sanlock --watchdog MODULE`";
        steps.require("watchdog_driver", "the watchdog's driver is loaded before wdmd starts", false, hint);
    }
    let hint = "name the driver of the host's watchdog; for a test: sdm host prepare --sanlock --watchdog softdog";
    steps.require("watchdog", "/dev/watchdog exists", has_device(), hint)
}

fn prepare_daemon(steps: &mut Steps, daemon: &Service, group: &str) {
    let options = || system::setting(DAEMON_OPTIONS, "sanlock_opts").unwrap_or_default();
    if Path::new(DAEMON_OPTIONS).exists() {
        steps.ensure(
            "sanlock_watchdog",
            "sanlock is set to use the watchdog",
            || !options().contains("-w 0"),
            || {
                system::set(
                    DAEMON_OPTIONS,
                    "sanlock_opts",
                    &format!("sanlock_opts=\"{}\"", options().replace("-w 0", "-w 1")),
                )
            },
        );
    }
    let is_current = |daemon: &Service| {
        daemon.runs_with_group(group) && system::has_started_after(PID_FILE, &[DAEMON_OPTIONS, DAEMON_CONFIGURATION])
    };
    let is_running = start(steps, "sanlock_service", daemon, is_current, || {
        // The watchdog resets a host whose daemon ends while it is in a lockspace.
        if daemon.is_active() && !system::run("sanlock", &["client", "gets"])?.is_empty() {
            return Err(io::Error::other(
                "sanlock is in a lockspace, so it was not restarted; stop this host's VMs and its worker, and repeat \
                 this command",
            ));
        }
        daemon.control("restart")
    });
    if is_running {
        let hint = format!(
            "remove `use_watchdog = 0` from {DAEMON_CONFIGURATION}, and the option `-w 0` from sanlock.service and its \
             files; then run `{}`",
            steps.prepare_command()
        );
        steps.require(
            "sanlock_watchdog_used",
            "the running sanlock uses the watchdog",
            daemon_setting("use_watchdog") == Some(1),
            &hint,
        );
        let fires_in_time = daemon_setting("watchdog_fire_timeout").is_none_or(|seconds| seconds <= FIRE_SECONDS_MAX);
        let requirement = format!("the running sanlock has a watchdog_fire_timeout of at most {FIRE_SECONDS_MAX} s");
        let hint = format!("remove that setting from {DAEMON_CONFIGURATION}, and run `{}`", steps.prepare_command());
        steps.require("sanlock_fire_timeout", &requirement, fires_in_time, &hint);
    }
}

fn daemon_setting(key: &str) -> Option<u32> {
    let status = system::run("sanlock", &["client", "status", "-D"]).ok()?;
    status.split_whitespace().find_map(|setting| system::value_in(setting, key))?.parse().ok()
}

fn prepare_lock_manager(steps: &mut Steps, has_daemon: bool) {
    let is_installed = Path::new(PLUGIN_CONFIGURATION).exists();
    let hint = &system::install_hint("libvirt-sanlock", "libvirt-lock-sanlock");
    let has_plugin = steps.require("sanlock_plugin", "libvirt's plugin for sanlock is installed", is_installed, hint);
    // With this lock manager and no daemon, libvirt would start no VM at all.
    if !has_plugin || !has_daemon {
        return;
    }
    let requirement = format!("{PLUGIN_CONFIGURATION} leaves the leases to sdm");
    if !steps.require("automatic_leases", &requirement, !has_automatic_leases(), "set auto_disk_leases = 0 there") {
        return;
    }
    let key = "require_lease_for_disks";
    let is_optional = || system::setting(PLUGIN_CONFIGURATION, key).is_some_and(|value| value == "0");
    let requirement = format!("{PLUGIN_CONFIGURATION} lets VMs without leases start");
    let allow = || system::set(PLUGIN_CONFIGURATION, key, &format!("{key} = 0"));
    if !steps.ensure("optional_leases", &requirement, is_optional, allow) {
        return;
    }
    let requirement = format!("{QEMU_CONFIGURATION} makes sanlock the lock manager");
    steps.ensure("lock_manager", &requirement, is_lock_manager, || {
        if let Some(other) = system::setting(QEMU_CONFIGURATION, "lock_manager").filter(|other| other != "nop") {
            return Err(io::Error::other(format!("libvirt uses {other}; if no VM needs that, remove its line")));
        }
        system::set(QEMU_CONFIGURATION, "lock_manager", "lock_manager = \"sanlock\"")
    });
}
