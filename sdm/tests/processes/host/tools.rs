//! Runs the external tools that verify results, and checks the prerequisites of a test.

use super::skip;
use std::path::Path;
use std::process::Command;
use std::process::Output;

/// What a test needs.
#[derive(Debug, Clone, Copy)]
pub enum Need {
    /// A program in PATH or in an sbin directory.
    Tool(&'static str),
    /// A module of the interpreter that [`python`] starts.
    PythonModule(&'static str),
    /// Root privileges, for mounts, devices and other users.
    Root,
    /// A device of the kernel.
    Device(&'static str),
    /// The packages that `chaos-tests/lab/libvirt.sh prepare` unpacks.
    Libvirt,
    /// The kernel and initramfs that `chaos-tests/lab/linux-guest.sh build` writes.
    LinuxGuest,
}

/// Whether all prerequisites are met. Prints a notice if not, or panics if a tool is missing and `SDM_REQUIRE` is set.
pub fn ready(test: &str, needs: &[Need]) -> bool {
    let missing: Vec<String> = needs.iter().filter_map(missing).collect();
    if missing.is_empty() {
        return true;
    }
    let tools = needs.iter().any(|need| {
        matches!(need, Need::Tool(_) | Need::PythonModule(_) | Need::Libvirt | Need::LinuxGuest)
            && self::missing(need).is_some()
    });
    let report = if tools { skip::missing } else { skip::notice };
    report(&format!("{test}: {}", missing.join(", ")));
    false
}

fn missing(need: &Need) -> Option<String> {
    match need {
        Need::Tool(name) => find(name).is_none().then(|| format!("{name} is not installed")),
        Need::PythonModule(name) => {
            let is_found =
                python().args(["-c", &format!("import {name}")]).output().is_ok_and(|run| run.status.success());
            (!is_found).then(|| format!("the Python module {name} is not installed"))
        }
        Need::Root => (!rustix::process::geteuid().is_root()).then(|| "needs root".to_owned()),
        Need::Device(path) => (!Path::new(path).exists()).then(|| format!("{path} is not there")),
        Need::LinuxGuest => (!linux_guest_dir().join("initrd").exists()).then(|| {
            format!(
                "the Linux guest is not built; run: chaos-tests/lab/linux-guest.sh build {}",
                linux_guest_dir().display()
            )
        }),
        Need::Libvirt => (!libvirt_dir().join("prepared").exists()).then(|| {
            format!("libvirt is not unpacked in {}; run: chaos-tests/lab/libvirt.sh prepare", libvirt_dir().display())
        }),
    }
}

/// The directory in `LIBVIRT_DIR`, or else `target/libvirt`.
pub fn libvirt_dir() -> std::path::PathBuf {
    let default = || Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("libvirt");
    std::env::var_os("LIBVIRT_DIR").map_or_else(default, Into::into)
}

/// The directory in `LINUX_GUEST_DIR`, or else `target/linux-guest`.
pub fn linux_guest_dir() -> std::path::PathBuf {
    let default = || Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("linux-guest");
    std::env::var_os("LINUX_GUEST_DIR").map_or_else(default, Into::into)
}

/// The interpreter in `SDM_TEST_PYTHON`, or else `python3`.
pub fn python() -> Command {
    Command::new(std::env::var_os("SDM_TEST_PYTHON").unwrap_or_else(|| "python3".into()))
}

/// Also searches sbin, where Debian installs mkfs and similar tools.
pub(super) fn find(name: &str) -> Option<std::path::PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let admin = ["/usr/sbin", "/sbin", "/usr/local/sbin"].map(std::path::PathBuf::from);
    std::env::split_paths(&path).chain(admin).map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Runs a tool that may fail.
pub fn try_run(tool: &str, arguments: &[&str]) -> Output {
    let program = find(tool).unwrap_or_else(|| panic!("{tool} is not installed"));
    let run = Command::new(program).args(arguments).env("LC_ALL", "C").output();
    run.unwrap_or_else(|error| panic!("{tool} {arguments:?}: {error}"))
}

/// Runs a tool that must succeed, and returns its stdout.
#[track_caller]
pub fn run(tool: &str, arguments: &[&str]) -> String {
    let Output { status, stdout, stderr } = try_run(tool, arguments);
    let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    assert!(status.success(), "{tool} {arguments:?}: {status}\n{stdout}{stderr}");
    stdout.into_owned()
}

/// Converts a UTF-8 path to an argument.
pub fn text(path: &Path) -> &str {
    path.to_str().unwrap_or_else(|| panic!("{} is not UTF-8", path.display()))
}
