//! Finds the paths of a LUN. The kernel's multipath layer drops the abort of a preemption, and fails a registration if one
//! path is down, so reservations are sent to the paths themselves.

use std::fs;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The states of a SCSI device or an NVMe controller in which a command would fail, or wait for the transport.
const DOWN: [&str; 9] =
    ["blocked", "transport-offline", "offline", "cancel", "deleted", "connecting", "resetting", "deleting", "dead"];

/// Opens the paths of a multipath device that are not known to be down. Any other device is its own only path.
pub(super) fn open_paths(lun: &str) -> io::Result<Vec<File>> {
    let number = fs::metadata(lun)?.rdev();
    let directory = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let Some(names) = path_names(directory.as_ref())? else { return Ok(vec![File::open(lun)?]) };
    let mut paths = Vec::new();
    for name in names {
        match File::options().read(true).custom_flags(libc::O_NONBLOCK).open(format!("/dev/{name}")) {
            Ok(path) => paths.push(path),
            Err(error) => tracing::debug!(name, %error, "cannot open a path of a LUN"),
        }
    }
    if paths.is_empty() {
        return Err(io::Error::other("all paths to the LUN are down"));
    }
    Ok(paths)
}

/// The kernel's names of the working paths of the device with this directory in sysfs. `None` if it is no multipath device.
fn path_names(device: &Path) -> io::Result<Option<Vec<String>>> {
    if !fs::read_to_string(device.join("dm/uuid")).is_ok_and(|uuid| uuid.starts_with("mpath-")) {
        return Ok(None);
    }
    let mut names = Vec::new();
    for entry in fs::read_dir(device.join("slaves"))? {
        let entry = entry?;
        let state = fs::read_to_string(entry.path().join("device/state")).unwrap_or_default();
        if !DOWN.contains(&state.trim()) {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    names.sort();
    Ok(Some(names))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_working_paths_of_a_multipath_device_are_used() {
        let sysfs = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("dm-0/dm/uuid", "mpath-36001405abc\n"),
            ("dm-0/slaves/sdb/device/state", "transport-offline\n"),
            ("dm-0/slaves/sdc/device/state", "running\n"),
            ("dm-1/dm/uuid", "CRYPT-LUKS2-abc\n"),
        ] {
            let file = sysfs.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        let names = ["dm-0", "dm-1", "sdc"].map(|device| path_names(&sysfs.path().join(device)).unwrap());
        assert_eq!(names, [Some(vec!["sdc".to_owned()]), None, None]);
    }
}
