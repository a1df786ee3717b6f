//! The steps for VMs: libvirt, its hook, the groups, the worker and AppArmor.

use super::sanlock;
use super::sanlock::PLUGIN_CONFIGURATION;
use super::steps::Steps;
use super::system;
use super::system::Service;
use crate::configuration::Configuration;
use sdm_host_io::driver::user_id;
use sdm_host_io::hypervisor::xml;
use sdm_host_io::runs::apparmor::Profile;
use sdm_host_io::runs::is_worker_listening;
use std::fs;
use std::io;
use std::path::Path;

pub const QEMU_CONFIGURATION: &str = "/etc/libvirt/qemu.conf";

pub const HOOK: &str = "/etc/libvirt/hooks/qemu.d/sdm";
const HOOK_SCRIPT: &str = include_str!("../../../../packaging/libvirt/sdm");
/// What the hook of every release has.
const HOOK_CALL: &str = r#" hook "$@""#;
const DAEMONS: [&str; 2] = ["libvirtd.service", MODULAR_DAEMON];
const MODULAR_DAEMON: &str = "virtqemud.service";

/// That daemon, and those that it calls for the devices of a VM.
const MODULAR_SOCKETS: [&str; 7] = [
    "virtqemud.socket",
    "virtnetworkd.socket",
    "virtnodedevd.socket",
    "virtnwfilterd.socket",
    "virtsecretd.socket",
    "virtstoraged.socket",
    "virtinterfaced.socket",
];

/// The administrator's AppArmor rules for all VMs.
const SHARED_RULES: &str = "/etc/apparmor.d/local/abstractions/libvirt-qemu";

/// Returns whether libvirt is installed.
pub fn prepare(steps: &mut Steps, worker: &Service, file: &Path, configuration: &Configuration) -> bool {
    let hint = system::install_hint("libvirt-daemon-system qemu-system-x86", "libvirt qemu-kvm");
    if !steps.require("libvirt", "libvirt is installed", daemon().is_some(), &hint) {
        return false;
    }
    start_modular_daemons(steps);
    steps.ensure(
        "hook",
        &format!("libvirt has the hook {HOOK}"),
        || system::is_executable(HOOK.as_ref()),
        || {
            // An existing hook may name another program.
            let script = fs::read_to_string(HOOK).unwrap_or_else(|_| HOOK_SCRIPT.to_owned());
            system::write_file(HOOK.as_ref(), &script, Some(0o755))
        },
    );
    if let Ok(script) = fs::read_to_string(HOOK) {
        let hint = format!("remove {HOOK}, and run `{}`", steps.prepare_command());
        steps.require("hook_content", "the hook passes libvirt's calls to sdm", script.contains(HOOK_CALL), &hint);
    }
    let program = system::setting(HOOK, "sdm").unwrap_or_else(|| "/usr/bin/sdm".to_owned());
    let is_installed = system::is_executable(program.as_ref());
    let hint = "copy this program there";
    steps.require("hook_program", &format!("the hook's program {program} exists"), is_installed, hint);
    system::ensure_group(steps, "worker_group", worker.user(), "libvirt");
    if let Some(user) = qemu_user() {
        system::ensure_group(steps, "qemu_group", &user, worker.group());
    }
    let is_set = configuration.get("worker.vms").is_some_and(|value| value.text() == "true");
    let has_vms = || is_set || file_sets_vms(file);
    steps.ensure("worker_vms", &format!("{} sets worker.vms", file.display()), has_vms, || {
        let text = fs::read_to_string(file).ok().and_then(|text| with_vms(&text));
        let text = text.ok_or_else(|| io::Error::other("add `vms = true` to its [worker] section by hand"))?;
        system::write_file(file, &text, None)
    });
    true
}

fn file_sets_vms(file: &Path) -> bool {
    let table = fs::read_to_string(file).ok().and_then(|text| text.parse::<toml::Table>().ok());
    table.and_then(|table| table.get("worker")?.get("vms")?.as_bool()) == Some(true)
}

/// The daemon that runs QEMU. Both can be installed, and starting the unused one would stop the other.
pub(super) fn daemon() -> Option<Service> {
    let installed = Service::find(&DAEMONS)?;
    let sockets = Service::find(&["libvirtd.socket", "virtqemud.socket"]);
    let uses_modular_socket = sockets.is_some_and(|socket| socket.unit == "virtqemud.socket");
    if uses_modular_socket && !installed.is_active() { Service::find(&[MODULAR_DAEMON]) } else { Some(installed) }
}

/// Installing the modular daemons enables their sockets, but starts them only at the next boot.
fn start_modular_daemons(steps: &mut Steps) {
    if daemon().is_none_or(|daemon| daemon.unit != MODULAR_DAEMON) {
        return;
    }
    for socket in MODULAR_SOCKETS.iter().filter_map(|unit| Service::find(&[unit])) {
        system::ensure_running(steps, "libvirt_socket", &socket);
    }
}

fn qemu_user() -> Option<String> {
    match system::setting(QEMU_CONFIGURATION, "user") {
        // It can also be a number, with a plus sign.
        Some(user) => Some(system::run("id", &["-nu", user.trim_start_matches('+')]).unwrap_or(user)),
        None => ["libvirt-qemu", "qemu"].into_iter().find(|user| user_id(user).is_some()).map(str::to_owned),
    }
}

/// Sets `worker.vms` and keeps all other lines. `None` if that does not give the intended configuration.
fn with_vms(text: &str) -> Option<String> {
    let mut edited = String::new();
    for line in text.split_inclusive('\n').filter(|line| system::value_in(line, "vms").is_none()) {
        edited += line;
        if line.split('#').next()?.split_whitespace().collect::<String>() == "[worker]" {
            edited += "vms = true\n";
        }
    }
    let mut intended: toml::Table = text.parse().ok()?;
    intended.get_mut("worker")?.as_table_mut()?.insert("vms".to_owned(), true.into());
    (edited.parse::<toml::Table>().ok()? == intended).then_some(edited)
}

pub fn start_worker(steps: &mut Steps, worker: &Service, runs_vms: bool, uses_sanlock: bool, has_luns: bool) {
    let unit = worker.unit;
    let is_enabled = || worker.current().is_enabled();
    steps.ensure("service_enabled", &format!("{unit} starts at boot"), is_enabled, || worker.control("enable"));
    system::require_unmasked(steps, "renewal", "sdm-renew.timer");
    let is_current = || runs_with_settings(&worker.current(), runs_vms, uses_sanlock, has_luns);
    steps.ensure("service", &format!("{unit} runs with these settings"), is_current, || worker.control("restart"));
}

/// Whether the worker runs, and has the groups and the devices that this host needs.
fn runs_with_settings(worker: &Service, runs_vms: bool, uses_sanlock: bool, has_luns: bool) -> bool {
    if !worker.is_active() {
        return false;
    }
    if runs_vms && !(worker.runs_with_group("libvirt") && is_worker_listening()) {
        return false;
    }
    if uses_sanlock && !worker.runs_with_group("sanlock") {
        return false;
    }
    !has_luns || worker.runs_with_devices()
}

/// libvirt reads its configuration and looks for hooks only when it starts.
pub fn reload_libvirt(steps: &mut Steps) {
    let Some(daemon) = daemon() else { return };
    let socket = if daemon.unit == MODULAR_DAEMON { "virtqemud.socket" } else { "libvirtd.socket" };
    let is_enabled =
        || daemon.current().is_enabled() || Service::find(&[socket]).is_some_and(|socket| socket.is_enabled());
    steps
        .ensure("libvirt_enabled", &format!("{} starts at boot", daemon.unit), is_enabled, || daemon.control("enable"));
    // libvirt would not come back.
    if sanlock::is_lock_manager() && sanlock::has_automatic_leases() {
        return;
    }
    let files = [HOOK, QEMU_CONFIGURATION, PLUGIN_CONFIGURATION];
    let is_current = || daemon.current().is_active() && system::has_started_after(&pid_file(daemon.unit), &files);
    let requirement = format!("{} runs with the hook and its configuration", daemon.unit);
    steps.ensure("libvirt_service", &requirement, is_current, || daemon.control("restart"));
}

/// Whether libvirt has started since it has the hook.
pub fn is_hook_loaded() -> bool {
    let is_outdated = |unit: &&str| system::has_changed_since(&pid_file(unit), &[HOOK]);
    system::is_executable(HOOK.as_ref()) && !DAEMONS.iter().any(is_outdated)
}

fn pid_file(unit: &str) -> String {
    format!("/run/{}", unit.replace(".service", ".pid"))
}

pub fn check_apparmor(steps: &mut Steps) {
    // A VM that an earlier release started lacks the include.
    let profiles = profiles_of_running_vms();
    let requirement = "each VM that AppArmor confines has rules for its own volumes";
    steps.ensure(
        "apparmor",
        requirement,
        || profiles.iter().all(Profile::includes_rules),
        || {
            let included = profiles.iter().try_for_each(Profile::include_rules);
            included.map_err(|refusal| io::Error::other(refusal.to_string()))
        },
    );
    let rules = fs::read_to_string(SHARED_RULES).unwrap_or_default();
    let shared = rules.lines().map(str::trim).filter(|rule| opens_a_domain(rule));
    let hints: Vec<_> = shared.map(|rule| format!("remove the line `{rule}` from {SHARED_RULES}")).collect();
    let requirement = "no AppArmor rule opens a domain to all VMs";
    steps.require("apparmor_shared", requirement, hints.is_empty(), &hints.join("; "));
}

/// The AppArmor profiles of the running VMs that have sdm disks.
fn profiles_of_running_vms() -> Vec<Profile> {
    let Ok(entries) = fs::read_dir("/run/libvirt/qemu") else { return Vec::new() };
    let mut profiles = Vec::new();
    for entry in entries.flatten() {
        let path = entry.path();
        let is_xml = path.extension().is_some_and(|extension| extension == "xml");
        if is_xml
            && let Ok(state) = fs::read(path)
            && xml::mentions_sdm_disk(&state)
            && let Some(profile) = Profile::of(&String::from_utf8_lossy(&state))
        {
            profiles.push(profile);
        }
    }
    profiles
}

/// Whether the rule is `PATH/** rwk,` for a path that holds a domain, as the manual of release 0.2 advised.
fn opens_a_domain(rule: &str) -> bool {
    let Some((path, _)) = rule.trim_start_matches('"').split_once("/**") else { return false };
    if !path.starts_with('/') {
        return false;
    }
    let Ok(entries) = fs::read_dir(path) else { return false };
    entries.flatten().any(|entry| entry.path().join("dom_md").is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_option_is_set_without_changing_anything_else() {
        let edited = with_vms("# mine\n[ worker ] # w\r\nname = 'a'\n vms=false\n# vms = no\n[member]\nname = 'a'");
        let expected = "# mine\n[ worker ] # w\r\nvms = true\nname = 'a'\n# vms = no\n[member]\nname = 'a'";
        assert_eq!(edited.as_deref(), Some(expected));
        assert_eq!(with_vms("worker.name = 'a'\n"), None);
        assert_eq!(with_vms("[worker]\nname = '''\nvms = 1\n'''\n"), None);
    }
}
