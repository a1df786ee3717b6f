//! Reads and changes the host's services, groups and configuration files.

use super::steps::Steps;
use crate::output::one_line;
use sdm_host_io::driver::group_id;
use std::fs;
use std::io;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;

/// Root's `PATH` lacks the first ones after a plain `su`.
const PROGRAM_DIRECTORIES: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/bin"];

pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(PROGRAM_DIRECTORIES.map(PathBuf::from));
    directories.map(|directory| directory.join(name)).find(|file| is_executable(file))
}

pub fn is_executable(file: &Path) -> bool {
    fs::metadata(file).is_ok_and(|metadata| metadata.is_file() && metadata.mode() & 0o100 != 0)
}

/// Returns the program's output. An error names the command and has its message.
pub fn run(program: &str, arguments: &[&str]) -> io::Result<String> {
    let failed = |cause: &str| io::Error::other(format!("`{program} {}` failed: {cause}", arguments.join(" ")));
    let file = find_program(program).ok_or_else(|| failed("the program is not installed"))?;
    let output = Command::new(file).args(arguments).output().map_err(|error| failed(&error.to_string()))?;
    if !output.status.success() {
        return Err(failed(&one_line(String::from_utf8_lossy(&output.stderr).trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// The command that installs packages, with their names in Debian and in Enterprise Linux.
pub fn install_hint(debian: &str, enterprise_linux: &str) -> String {
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let family = release.lines().filter_map(|line| value_in(line, "ID").or(value_in(line, "ID_LIKE")));
    if family.flat_map(str::split_whitespace).any(|name| name == "rhel" || name == "fedora") {
        format!("dnf install {enterprise_linux}")
    } else {
        format!("on Debian: apt install {debian}")
    }
}

/// The text of a file in /sys or /proc, without its line end.
pub fn attribute(file: impl AsRef<Path>) -> Option<String> {
    fs::read_to_string(file).ok().map(|text| text.trim_end_matches(['\n', '\0', ' ']).to_owned())
}

/// A unit of systemd, as it was when it was found.
pub struct Service {
    pub unit: &'static str,
    properties: String,
}

impl Service {
    /// Of the installed units, the first that runs, or else the first that is enabled, or else the first.
    pub fn find(units: &[&'static str]) -> Option<Self> {
        let installed =
            units.iter().map(|unit| Self::read(unit)).filter(|service| service.property("LoadState") == "loaded");
        installed.min_by_key(|service| (!service.is_active(), !service.is_enabled()))
    }

    /// If systemd does not answer, the unit counts as stopped and disabled.
    fn read(unit: &'static str) -> Self {
        let properties = "--property=LoadState,ActiveState,UnitFileState,MainPID,User,Group,PrivateDevices";
        Self { unit, properties: run("systemctl", &["show", properties, unit]).unwrap_or_default() }
    }

    /// The same unit, as it is now.
    pub fn current(&self) -> Self {
        Self::read(self.unit)
    }

    fn property(&self, name: &str) -> &str {
        self.properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }

    pub fn is_active(&self) -> bool {
        self.property("ActiveState") == "active"
    }

    pub fn is_enabled(&self) -> bool {
        self.property("UnitFileState") == "enabled"
    }

    pub fn user(&self) -> &str {
        let user = self.property("User");
        if user.is_empty() { "root" } else { user }
    }

    pub fn group(&self) -> &str {
        let group = self.property("Group");
        if group.is_empty() { self.user() } else { group }
    }

    /// Whether the running process is root or has the group. A process keeps the groups with which it started.
    pub fn runs_with_group(&self, group: &str) -> bool {
        let status = fs::read_to_string(format!("/proc/{}/status", self.property("MainPID"))).unwrap_or_default();
        let has = |key: &str, id: u32| {
            let ids = status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
            ids.split_whitespace().any(|one| one.parse() == Ok(id))
        };
        has("Uid:", 0) || group_id(group).is_some_and(|id| has("Gid:", id) || has("Groups:", id))
    }

    pub fn may_use_devices(&self) -> bool {
        self.property("PrivateDevices") == "no"
    }

    /// The SELinux context of the running process.
    pub fn context(&self) -> Option<String> {
        attribute(format!("/proc/{}/attr/current", self.property("MainPID")))
    }

    /// Whether the running process sees the host's devices. It keeps the /dev with which it started.
    pub fn runs_with_devices(&self) -> bool {
        let device = |path: &str| fs::metadata(path).map(|found| found.dev()).ok();
        device(&format!("/proc/{}/root/dev", self.property("MainPID"))) == device("/dev")
    }

    pub fn control(&self, verb: &str) -> io::Result<()> {
        run("systemctl", &[verb, self.unit]).map(drop)
    }
}

pub fn require_unmasked(steps: &mut Steps, name: &'static str, unit: &'static str) -> bool {
    let is_masked = Service::read(unit).property("LoadState") == "masked";
    !is_masked || steps.require(name, &format!("{unit} is not masked"), false, &format!("systemctl unmask {unit}"))
}

/// Requires that no file which is read after `own` has a setting. It would take effect at the next boot or connection.
/// `sets` gets the lines of a file without its comments.
pub fn require_no_override(
    steps: &mut Steps,
    name: &'static str,
    own: &str,
    directories: &[&str],
    sets: impl Fn(&str) -> bool,
) {
    let own = Path::new(own);
    let entries = directories.iter().filter_map(|directory| fs::read_dir(directory).ok()).flatten().flatten();
    let later = entries.map(|entry| entry.path()).filter(|path| path.file_name() > own.file_name());
    for path in later.filter(|path| path.extension() == own.extension()) {
        let text = fs::read_to_string(&path).unwrap_or_default();
        if sets(&text.lines().filter(|line| !line.trim_start().starts_with('#')).collect::<Vec<_>>().join("\n")) {
            let requirement = format!("{} does not override the time limit in {}", path.display(), own.display());
            steps.require(
                name,
                &requirement,
                false,
                "remove its setting, or give it a name that sorts before sdm's file",
            );
        }
    }
}

/// Whether one of the files has changed since a daemon wrote its pid file.
pub fn has_changed_since(pid_file: &str, files: &[&str]) -> bool {
    let changed_at = |file: &str| fs::metadata(file).ok().map(|metadata| (metadata.ctime(), metadata.ctime_nsec()));
    changed_at(pid_file).is_some_and(|started_at| files.iter().any(|file| changed_at(file) > Some(started_at)))
}

/// Whether a daemon has written its pid file after the last change of the files.
pub fn has_started_after(pid_file: &str, files: &[&str]) -> bool {
    Path::new(pid_file).exists() && !has_changed_since(pid_file, files)
}

/// Returns whether the service runs.
pub fn ensure_running(steps: &mut Steps, name: &'static str, service: &Service) -> bool {
    let requirement = format!("{} runs, and starts at boot", service.unit);
    let start = || run("systemctl", &["enable", "--now", service.unit]).map(drop);
    let is_met = || {
        let service = service.current();
        service.is_active() && service.is_enabled()
    };
    steps.ensure(name, &requirement, is_met, start)
}

pub fn ensure_group(steps: &mut Steps, name: &'static str, user: &str, group: &str) {
    let is_member = || run("id", &["-nG", user]).is_ok_and(|groups| groups.split(' ').any(|one| one == group));
    let add = || run("usermod", &["-aG", group, user]).map(drop);
    if user != "root" {
        steps.ensure(name, &format!("the user {user} is in the group {group}"), is_member, add);
    }
}

/// The value of a line `key = value`, without its quotes and its comment.
pub fn value_in<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    let value = line.trim_start().strip_prefix(key)?.trim_start().strip_prefix('=')?;
    Some(value.split('#').next()?.trim().trim_matches(['"', '\'']))
}

pub fn setting(file: &str, key: &str) -> Option<String> {
    fs::read_to_string(file).ok()?.lines().rev().find_map(|line| value_in(line, key)).map(str::to_owned)
}

/// Replaces the lines that set `key`, or adds one.
pub fn set(file: &str, key: &str, line: &str) -> io::Result<()> {
    let text = fs::read_to_string(file).map_err(|error| io::Error::other(format!("cannot read {file}: {error}")))?;
    let mut lines: Vec<_> = text.lines().map(|old| if value_in(old, key).is_some() { line } else { old }).collect();
    if !lines.contains(&line) {
        lines.push(line);
    }
    write_file(file.as_ref(), &(lines.join("\n") + "\n"), None)
}

/// Replaces a file atomically. It keeps its owner, and without `mode` also its mode.
pub fn write_file(path: &Path, text: &str, mode: Option<u32>) -> io::Result<()> {
    let write = || -> io::Result<()> {
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let old = fs::metadata(&path).ok();
        let directory = path.parent().unwrap_or(&path);
        fs::create_dir_all(directory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(text.as_bytes())?;
        if let Some(old) = &old {
            std::os::unix::fs::fchown(&file, Some(old.uid()), Some(old.gid()))?;
        }
        let mode = mode.or(old.map(|old| old.mode())).unwrap_or(0o644);
        file.as_file().set_permissions(fs::Permissions::from_mode(mode))?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        fs::File::open(directory)?.sync_all()
    };
    write().map_err(|error| io::Error::other(format!("cannot write {}: {error}", path.display())))
}
