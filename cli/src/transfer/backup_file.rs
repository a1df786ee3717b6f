//! Writes a backup to a temporary file beside the target, and renames it after it is synced and verified. On failure
//! the temporary file is removed.

use super::PartFiles;
use super::image_locks::require_unused;
use super::target_file::cannot_write;
use super::target_file::exists;
use super::target_file::rename_to_free_name;
use sdm_client::Error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs::File;
use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

/// Takes the place of an export's request id in the temporary name.
const PART: &str = "backup";

/// The temporary file of a backup. It is removed on drop unless it was published.
pub struct BackupFile {
    file: File,
    part: PathBuf,
    path: PathBuf,
    directory: PathBuf,
    force: bool,
    parts: Arc<PartFiles>,
    named: bool,
}

impl BackupFile {
    /// Creates the temporary file. Blocks.
    pub fn create(path: &Path, force: bool, parts: &Arc<PartFiles>) -> Result<Self, Error> {
        if path.file_name().is_none() {
            return Err(Error::local(
                Class::Invalid,
                Reason::NotAFile,
                format!("{} is not a file name", path.display()),
            ));
        }
        if replaceable(path)? && !force {
            return Err(exists(path, "--force"));
        }
        require_unused(path)?;
        let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let created = parts.create(path, directory, PART).map_err(|error| cannot_write(path, &error));
        let (file, part) = created?;
        let path = path.to_owned();
        let directory = directory.to_owned();
        let parts = Arc::clone(parts);
        // It has the passwords and the TPM state of VMs. Some file systems have no modes.
        _ = file.set_permissions(Permissions::from_mode(0o600));
        Ok(Self { file, part, path, directory, force, parts, named: false })
    }

    /// Returns the path of the temporary file.
    pub fn part(&self) -> &Path {
        &self.part
    }

    /// Appends bytes. Blocks.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.file.write_all(bytes).map_err(|error| cannot_write(&self.path, &error))
    }

    /// Lets `write` fill and sync the file. Blocks.
    pub fn write_with<T>(&self, write: impl FnOnce(File) -> std::io::Result<T>) -> Result<T, Error> {
        let written = self.file.try_clone().and_then(write);
        written.map_err(|error| cannot_write(&self.path, &error))
    }

    /// Makes its bytes durable. Blocks.
    pub fn sync(&mut self) -> Result<(), Error> {
        self.file.sync_all().map_err(|error| cannot_write(&self.path, &error))
    }

    /// Renames the file to its target, durably. Blocks.
    pub fn publish(mut self) -> Result<(), Error> {
        let trouble = |error| cannot_write(&self.path, &error);
        if self.force {
            // Check again, because the target can change while the backup runs.
            replaceable(&self.path)?;
            require_unused(&self.path)?;
            std::fs::rename(&self.part, &self.path).map_err(trouble)?;
        } else {
            rename_to_free_name(&self.part, &self.path, "--force")?;
        }
        self.named = true;
        self.parts.forget(&self.part);
        File::open(&self.directory).and_then(|directory| directory.sync_all()).map_err(trouble)
    }
}

/// Whether a regular file exists at `path`. A symbolic link is refused, because the rename would replace the link and
/// not its target.
fn replaceable(path: &Path) -> Result<bool, Error> {
    // Creating the file reports other errors.
    let Ok(metadata) = std::fs::symlink_metadata(path) else { return Ok(false) };
    if metadata.is_file() {
        return Ok(true);
    }
    let (what, hint) = if metadata.is_dir() {
        ("a directory", "specify the path of a file in that directory")
    } else if metadata.is_symlink() {
        ("a symbolic link", "specify the target of the link, or another path")
    } else {
        ("a device, a FIFO or a socket", "specify a regular file: a backup is read back, so it cannot be piped")
    };
    let message = format!("{} is {what}, and only a regular file can be replaced", path.display());
    Err(Refusal::new(Class::Invalid, Reason::NotAFile, message).hint(hint).into())
}

impl Drop for BackupFile {
    fn drop(&mut self) {
        if !self.named {
            // A leftover file is recognizable by its name.
            _ = std::fs::remove_file(&self.part);
            self.parts.forget(&self.part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    #[test]
    fn only_a_regular_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        std::fs::write(at("file"), "old").unwrap();
        symlink(at("file"), at("link")).unwrap();
        symlink("nowhere", at("dangling")).unwrap();
        std::fs::create_dir(at("directory")).unwrap();
        let _socket = UnixListener::bind(at("socket")).unwrap();
        let parts = Arc::new(PartFiles::default());
        for name in ["link", "dangling", "directory", "socket"] {
            for force in [false, true] {
                let refused = BackupFile::create(&at(name), force, &parts).map(|_| ()).unwrap_err().refusal;
                assert_eq!((refused.reason.as_str(), refused.hint.is_empty()), ("NOT_A_FILE", false), "{name}");
            }
        }
        // Looked at only.
        assert_eq!(replaceable(Path::new("/dev/null")).unwrap_err().refusal.reason, "NOT_A_FILE");
        assert_eq!(
            BackupFile::create(&at("file"), false, &parts).map(|_| ()).unwrap_err().refusal.reason,
            "FILE_EXISTS"
        );

        let mut backup = BackupFile::create(&at("file"), true, &parts).unwrap();
        backup.append(b"new").unwrap();
        backup.publish().unwrap();
        assert_eq!(std::fs::read(at("file")).unwrap(), b"new");
    }

    #[test]
    fn concurrently_created_file_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        let backup = BackupFile::create(&path, true, &Arc::new(PartFiles::default())).unwrap();
        symlink("nowhere", &path).unwrap();
        assert_eq!(backup.publish().unwrap_err().refusal.reason, "NOT_A_FILE");
        assert!(path.is_symlink() && std::fs::read_dir(directory.path()).unwrap().count() == 1);
    }
}
