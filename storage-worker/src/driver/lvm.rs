//! Writes a volume group's metadata with the host's `lvm`, from text.
//!
//! `lvm` sees only the given devices and none of the host's configuration. It activates nothing and takes no locks, so it
//! needs root only for a device of device-mapper, whose table it insists on reading.

use std::fs::File;
use std::io;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;
use std::process::Stdio;

use rustix::fs::MemfdFlags;

use super::program;

const CONFIGURATION: &str = "backup{backup=0 archive=0} \
    devices{obtain_device_list_from_udev=0 external_device_info_source=\"none\" hints=\"none\"} \
    global{use_lvmlockd=0 notify_dbus=0 system_id_source=\"lvmlocal\"}";

/// `lvm` closes all other descriptors, and wants a regular file.
const TEXT_PATH: &str = "/proc/self/fd/0";

#[derive(Debug, thiserror::Error)]
pub enum LvmError {
    #[error("the program `lvm` is not installed")]
    Missing,
    #[error("`lvm` does not accept the device `{0}`")]
    Rejected(String),
    #[error("`lvm {command}` failed: {message}")]
    Failed { command: &'static str, message: String },
}

/// The program, for the devices of one volume group.
#[derive(Debug)]
pub struct Lvm {
    program: PathBuf,
    devices: Vec<PathBuf>,
    system_id: String,
}

impl Lvm {
    /// Checks that `lvm` is installed and accepts each device. Writes nothing.
    pub fn new<'p>(paths: impl Iterator<Item = &'p str>, system_id: String) -> Result<Self, LvmError> {
        let mut lvm = Self { program: program::find("lvm").ok_or(LvmError::Missing)?, devices: Vec::new(), system_id };
        for path in paths {
            // `lvm` knows only the names in /dev, and splits them at commas.
            let device = std::fs::canonicalize(path).map_err(|_| LvmError::Rejected(path.to_owned()))?;
            let listed = lvm.run("lvmdiskscan", std::slice::from_ref(&device), |_| Ok(()))?;
            if !listed.lines().any(|line| line.trim_start().starts_with('/')) {
                return Err(LvmError::Rejected(path.to_owned()));
            }
            lvm.devices.push(device);
        }
        Ok(lvm)
    }

    /// Makes a device the physical volume that has this id in `text`. Refuses a device with a signature.
    pub fn create_physical_volume(&self, index: usize, id: &str, text: &str) -> Result<(), LvmError> {
        let device = &self.devices[index..=index];
        let prepare =
            |command: &mut Command| feed(command.args(["--uuid", id, "--restorefile", TEXT_PATH]).args(device), text);
        self.run("pvcreate", device, prepare).map(|_| ())
    }

    /// Makes a physical volume as large as its device.
    pub fn resize_physical_volume(&self, index: usize) -> Result<(), LvmError> {
        self.run("pvresize", &self.devices, |command| feed(command.arg(&self.devices[index]), "")).map(|_| ())
    }

    /// Replaces the metadata on all devices. If it is interrupted, they have the old or the new volume group.
    pub fn restore(&self, name: &str, text: &str) -> Result<(), LvmError> {
        let prepare = |command: &mut Command| feed(command.args(["--file", TEXT_PATH, name]), text);
        self.run("vgcfgrestore", &self.devices, prepare).map(|_| ())
    }

    fn run(
        &self,
        name: &'static str,
        devices: &[PathBuf],
        prepare: impl FnOnce(&mut Command) -> io::Result<()>,
    ) -> Result<String, LvmError> {
        let mut command = program::command(&self.program);
        let configuration = format!("{CONFIGURATION} local{{system_id=\"{}\"}}", self.system_id);
        command.env("LVM_SYSTEM_DIR", "").env("LVM_SUPPRESS_FD_WARNINGS", "1");
        command.args([name, "--config", &configuration, "--nolocking", "--driverloaded", "n"]);
        for device in devices {
            command.arg("--devices").arg(device);
        }
        let failed = |message| LvmError::Failed { command: name, message };
        let output =
            prepare(&mut command).and_then(|()| command.output()).map_err(|error| failed(error.to_string()))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        let errors: Vec<_> = errors.lines().map(str::trim).filter(|line| !line.starts_with("WARNING")).collect();
        Err(failed(format!("{} ({})", errors.join(" "), output.status)))
    }
}

/// Gives the text to a command that writes, and has it answer every question with no.
fn feed(command: &mut Command, text: &str) -> io::Result<()> {
    let mut file = File::from(rustix::fs::memfd_create("volume-group", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    // The standard output of an I/O process is the lock for which a restarted worker waits, so `lvm` holds it too.
    command.arg("-qq").stdin(file).stdout(Stdio::inherit());
    Ok(())
}
