//! Runs the host's `lvm` to write a volume group's metadata from text.
//!
//! `lvm` sees only the given devices and none of the host's configuration. It activates nothing and takes no locks, so it
//! needs root only for a device of device-mapper, whose table it insists on reading. The mapper runs such a call.

use std::fs::File;
use std::io;
use std::io::Read;
use std::io::Seek;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::process::ExitStatus;
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::MemfdFlags;
use serde::Deserialize;
use serde::Serialize;

use super::program;

const CONFIGURATION: &str = "backup{backup=0 archive=0} \
    devices{obtain_device_list_from_udev=0 external_device_info_source=\"none\" hints=\"none\"} \
    global{use_lvmlockd=0 notify_dbus=0 system_id_source=\"lvmlocal\"}";

/// `lvm` closes all other descriptors, and wants a regular file.
const TEXT_PATH: &str = "/proc/self/fd/0";

const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LvmError {
    #[error("the program `lvm` is not installed")]
    Missing,
    #[error("`lvm` does not accept the device `{0}`")]
    Rejected(String),
    #[error("`lvm` does not accept the volume group's metadata: {0}")]
    TextRejected(String),
    #[error("`lvm {command}` failed: {message}")]
    Failed { command: String, message: String },
}

/// One use of `lvm`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LvmCall {
    /// The devices that `lvm` sees.
    pub devices: Vec<String>,
    pub system_id: String,
    pub action: LvmAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LvmAction {
    /// Checks that `lvm` accepts each device. Writes nothing.
    CheckDevices,
    /// Makes the only device the physical volume that has this id in the text. Refuses a device with a signature.
    CreatePhysicalVolume { id: String, text: String },
    /// Makes the physical volume at this position as large as its device.
    ResizePhysicalVolume { position: usize },
    /// Checks that `Restore` would accept the text, and that the text fits the devices. Writes nothing.
    CheckText { group: String, text: String },
    /// Replaces the metadata on all devices. If it is interrupted, they have the old or the new volume group.
    Restore { group: String, text: String },
}

/// The process on whose behalf `lvm` runs.
pub struct LvmCaller<'c> {
    /// The lock for which a restarted worker waits. `lvm` holds it as its standard output.
    pub lock: &'c dyn Fn() -> io::Result<Stdio>,
    /// If this is true, `lvm` is killed.
    pub has_ended: &'c dyn Fn() -> bool,
}

impl LvmCaller<'_> {
    /// The I/O process itself, whose standard output is that lock. `lvm` dies with it.
    pub const THIS_PROCESS: Self = Self { lock: &|| Ok(Stdio::inherit()), has_ended: &|| false };
}

impl LvmCall {
    pub fn run(&self, caller: &LvmCaller<'_>) -> Result<(), LvmError> {
        let lvm = Lvm { program: program::find("lvm").ok_or(LvmError::Missing)?, call: self, caller };
        // `lvm` knows only the names in /dev, and splits them at commas.
        let resolve = |path: &String| std::fs::canonicalize(path).map_err(|_| LvmError::Rejected(path.clone()));
        let devices = self.devices.iter().map(resolve).collect::<Result<Vec<_>, _>>()?;
        let device_at = |position: usize| {
            let device = devices.get(position).and_then(|device| device.to_str());
            device.ok_or_else(|| LvmError::Rejected(format!("number {position}")))
        };
        match &self.action {
            LvmAction::CheckDevices => {
                for (device, path) in devices.iter().zip(&self.devices) {
                    if !lvm.accepts(device)? {
                        return Err(LvmError::Rejected(path.clone()));
                    }
                }
                Ok(())
            }
            LvmAction::CreatePhysicalVolume { id, text } => {
                let arguments = ["--uuid", plain(id)?, "--restorefile", TEXT_PATH, device_at(0)?];
                lvm.change("pvcreate", &arguments, &devices, text)
            }
            LvmAction::ResizePhysicalVolume { position } => {
                lvm.change("pvresize", &[device_at(*position)?], &devices, "")
            }
            LvmAction::CheckText { group, text } => {
                match lvm.change("vgcfgrestore", &["--test", "--file", TEXT_PATH, plain(group)?], &devices, text) {
                    Err(LvmError::Failed { message, .. }) => Err(LvmError::TextRejected(message)),
                    result => result,
                }
            }
            LvmAction::Restore { group, text } => {
                lvm.change("vgcfgrestore", &["--file", TEXT_PATH, plain(group)?], &devices, text)
            }
        }
    }
}

/// Refuses a name that `lvm` could take for an option or for configuration, because the mapper runs it as root.
fn plain(name: &str) -> Result<&str, LvmError> {
    let is_plain =
        !name.starts_with('-') && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-!#".contains(&byte));
    if is_plain { Ok(name) } else { Err(LvmError::TextRejected(format!("{name:?} is not an id"))) }
}

struct Lvm<'l> {
    program: PathBuf,
    call: &'l LvmCall,
    caller: &'l LvmCaller<'l>,
}

impl Lvm<'_> {
    fn accepts(&self, device: &Path) -> Result<bool, LvmError> {
        let mut command = self.command("lvmdiskscan", &[device.to_owned()])?;
        let output = command.stdin(Stdio::null()).output().map_err(|error| failed("lvmdiskscan", error))?;
        require_success("lvmdiskscan", output.status, &String::from_utf8_lossy(&output.stderr))?;
        Ok(String::from_utf8_lossy(&output.stdout).lines().any(|line| line.trim_start().starts_with('/')))
    }

    /// Runs a command that can write. It answers every question with no.
    fn change(&self, name: &str, arguments: &[&str], devices: &[PathBuf], text: &str) -> Result<(), LvmError> {
        let mut command = self.command(name, devices)?;
        command.arg("-qq").args(arguments);
        let (status, errors) = self.wait_for(&mut command, text).map_err(|error| failed(name, error))?;
        require_success(name, status, &errors)
    }

    fn command(&self, name: &str, devices: &[PathBuf]) -> Result<Command, LvmError> {
        let mut command = program::command(&self.program);
        let configuration = format!("{CONFIGURATION} local{{system_id=\"{}\"}}", plain(&self.call.system_id)?);
        command.env("LVM_SYSTEM_DIR", "").env("LVM_SUPPRESS_FD_WARNINGS", "1");
        command.args([name, "--config", &configuration, "--nolocking", "--driverloaded", "n"]);
        for device in devices {
            command.arg("--devices").arg(device);
        }
        Ok(command)
    }

    /// Returns the command's status and its standard error.
    fn wait_for(&self, command: &mut Command, text: &str) -> io::Result<(ExitStatus, String)> {
        let mut input = memory_file("volume-group")?;
        input.write_all(text.as_bytes())?;
        let mut errors = memory_file("errors")?;
        let mut child = command.stdin(input).stdout((self.caller.lock)()?).stderr(errors.try_clone()?).spawn()?;
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if (self.caller.has_ended)() {
                child.kill()?;
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        let mut bytes = Vec::new();
        errors.rewind()?;
        errors.read_to_end(&mut bytes)?;
        Ok((status, String::from_utf8_lossy(&bytes).into_owned()))
    }
}

fn memory_file(name: &str) -> io::Result<File> {
    Ok(rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC)?.into())
}

fn failed(command: &str, message: impl ToString) -> LvmError {
    LvmError::Failed { command: command.to_owned(), message: message.to_string() }
}

fn require_success(command: &str, status: ExitStatus, errors: &str) -> Result<(), LvmError> {
    if status.success() {
        return Ok(());
    }
    let is_notice = |line: &str| line.starts_with("WARNING") || line.starts_with("TEST MODE");
    let errors: Vec<_> = errors.lines().map(str::trim).filter(|line| !is_notice(line)).collect();
    Err(failed(command, format!("{} ({status})", errors.join(" "))))
}
