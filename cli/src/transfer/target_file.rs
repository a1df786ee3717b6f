//! Writes an export to a sparse temporary file beside the target, and renames it after verification. On failure the
//! temporary file is removed.

use super::PartFiles;
use super::direct_writer::DirectWriter;
use super::image_locks::require_unused;
use super::part_files::has_writer;
use super::part_files::remove_leftovers;
use rustix::fs::Access;
use rustix::fs::CWD;
use rustix::fs::RenameFlags;
use rustix::io::Errno;
use sdm_client::Error;
use sdm_client::transfer::ImageSink;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

/// The option that allows an export to replace a file.
const OVERWRITE: &str = "--overwrite";

/// A file that an export can create or replace.
#[derive(Clone, Debug)]
pub struct TargetPath {
    path: PathBuf,
    directory: PathBuf,
    overwrite: bool,
    request_id: String,
    parts: Arc<PartFiles>,
}

impl TargetPath {
    /// Checks that the file can be created or replaced. Temporary files get the request id in their names.
    pub fn new(path: &Path, overwrite: bool, request_id: &str, parts: &Arc<PartFiles>) -> Result<Self, Error> {
        if path.file_name().is_none() {
            return Err(Error::local(
                Class::Invalid,
                Reason::NotAFile,
                format!("{} is not a file name", path.display()),
            ));
        }
        let directory = directory_of(path);
        // Check now, before a worker waits for this client.
        rustix::fs::access(directory, Access::WRITE_OK | Access::EXEC_OK)
            .map_err(|error| cannot_write(path, &error.into()))?;
        match std::fs::symlink_metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(cannot_write(path, &error)),
            Ok(metadata) if !overwrite => {
                let mut error = exists(path, OVERWRITE);
                if !metadata.is_file() {
                    let hint = "it is not a regular file: specify the name of a file, or - to write to a pipe";
                    error.refusal.hint = hint.to_owned().into();
                }
                return Err(error);
            }
            Ok(metadata) if metadata.is_file() => require_unused(path)?,
            Ok(_) => {
                let message = format!("{} cannot be overwritten: it is not a regular file", path.display());
                let hint = "specify a file or a block device, or - for standard output";
                return Err(Refusal::new(Class::Invalid, Reason::NotAFile, message).hint(hint).into());
            }
        }
        Ok(Self {
            path: path.to_owned(),
            directory: directory.to_owned(),
            overwrite,
            request_id: request_id.to_owned(),
            parts: Arc::clone(parts),
        })
    }

    /// Removes temporary files of earlier commands with the same request id. Blocks.
    pub fn remove_leftovers(&self) {
        remove_leftovers(&self.directory, &self.request_id);
    }

    /// Creates a temporary file of `size` bytes.
    pub fn create(&self, size: u64) -> Result<PartFile, Error> {
        let trouble = |error: io::Error| cannot_write(&self.path, &error);
        let (file, part) = self.parts.create(&self.path, &self.directory, &self.request_id).map_err(trouble)?;
        let file = Arc::new(file);
        let part =
            PartFile { writer: DirectWriter::new(Arc::clone(&file), size), part, target: self.clone(), named: false };
        // Set the length first, so that unwritten ranges are holes, also at the end.
        file.set_len(size).map_err(trouble)?;
        Ok(part)
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Whether another command with this request id is writing the file. Blocks.
pub fn is_being_written(path: &Path, request_id: &str) -> bool {
    has_writer(directory_of(path), request_id)
}

/// The temporary file of an export. It is removed on drop unless it was published.
pub struct PartFile {
    writer: DirectWriter,
    part: PathBuf,
    target: TargetPath,
    named: bool,
}

impl ImageSink for PartFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.writer.write_at(offset, bytes).map_err(|error| cannot_write(&self.target.path, &error))
    }

    fn file(&self) -> Option<BorrowedFd<'_>> {
        Some(self.writer.file().as_fd())
    }

    fn sync(&mut self) -> Result<(), Error> {
        self.writer.finish().map_err(|error| cannot_write(&self.target.path, &error))
    }
}

impl PartFile {
    /// Renames the file to its target, durably. Blocks.
    pub fn publish(mut self) -> Result<(), Error> {
        let trouble = |error: io::Error| cannot_write(&self.target.path, &error);
        let named = if self.target.overwrite {
            // A guest may have started while the export ran.
            require_unused(&self.target.path)?;
            std::fs::rename(&self.part, &self.target.path).map_err(trouble)
        } else {
            rename_to_free_name(&self.part, &self.target.path, OVERWRITE)
        };
        named?;
        self.named = true;
        self.target.parts.forget(&self.part);
        File::open(&self.target.directory).and_then(|directory| directory.sync_all()).map_err(trouble)
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        if !self.named {
            // A leftover file is recognizable by its name.
            _ = std::fs::remove_file(&self.part);
            self.target.parts.forget(&self.part);
        }
    }
}

pub(super) fn rename_to_free_name(from: &Path, to: &Path, option: &str) -> Result<(), Error> {
    match rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        Ok(()) => Ok(()),
        Err(Errno::EXIST) => Err(exists(to, option)),
        // File systems without that flag have links, which never replace either.
        Err(Errno::INVAL | Errno::NOSYS) => match std::fs::hard_link(from, to) {
            Ok(()) => std::fs::remove_file(from).map_err(|error| cannot_write(from, &error)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(exists(to, option)),
            Err(error) => Err(cannot_write(to, &error)),
        },
        Err(error) => Err(cannot_write(to, &error.into())),
    }
}

/// `option` is the flag that allows replacing the file.
pub(super) fn exists(path: &Path, option: &str) -> Error {
    let message = format!("{} already exists", path.display());
    Refusal::new(Class::Conflict, Reason::FileExists, message)
        .hint(format!("specify another FILE, or pass {option}"))
        .into()
}

pub(super) fn cannot_write(path: &Path, error: &io::Error) -> Error {
    let (class, reason, hint) = match error.kind() {
        io::ErrorKind::NotFound => {
            (Class::NotFound, Reason::FolderNotFound, "create the directory, or specify another FILE")
        }
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => (
            Class::Denied,
            Reason::FileNotWritable,
            "check the directory's owner, mode and mount options, or specify another FILE",
        ),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => (
            Class::Exhausted,
            Reason::NoSpace,
            "free space on that file system (df), or specify a FILE on another file system",
        ),
        _ => {
            (Class::Precondition, Reason::FileNotWritable, "check the directory and its disk, or specify another FILE")
        }
    };
    Refusal::new(class, reason, format!("{} cannot be written: {error}", path.display())).hint(hint).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    const SIZE: u64 = 8 << 20;

    fn at(path: &Path, overwrite: bool) -> Result<TargetPath, Error> {
        TargetPath::new(path, overwrite, "0f0f0f0f-1111-4222-8333-444444444444", &Arc::default())
    }

    fn filled(target: &TargetPath) -> (PartFile, Vec<u8>) {
        let mut part = target.create(SIZE).unwrap();
        part.write_at(1 << 20, b"content").unwrap();
        part.sync().unwrap();
        let mut content = vec![0; usize::try_from(SIZE).unwrap()];
        content[1 << 20..][..7].copy_from_slice(b"content");
        (part, content)
    }

    fn names(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).unwrap();
        entries.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned()).collect()
    }

    fn reason(result: Result<impl Sized, Error>) -> String {
        result.err().map(|error| error.refusal.reason.clone()).unwrap_or_default()
    }

    #[test]
    fn published_file_is_complete_sparse_and_leaves_no_temporary() {
        let directory = tempfile::tempdir().unwrap();
        let target = at(&directory.path().join("out.img"), false).unwrap();
        let (part, content) = filled(&target);
        part.publish().unwrap();
        assert_eq!(names(directory.path()), ["out.img"]);
        assert_eq!(std::fs::read(&target.path).unwrap(), content);
        assert!(std::fs::metadata(&target.path).unwrap().blocks() * 512 < SIZE, "holes were filled");
    }

    #[test]
    fn a_file_that_is_not_published_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let target = at(&directory.path().join("out.img"), false).unwrap();
        let (part, _) = filled(&target);
        drop(part);
        assert_eq!(names(directory.path()), Vec::<String>::new());
    }

    #[test]
    fn existing_file_is_kept_without_overwrite() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("out.img");
        let target = at(&path, false).unwrap();
        let (part, _) = filled(&target);
        std::fs::write(&path, "somebody's").unwrap();
        assert_eq!(reason(at(&path, false)), "FILE_EXISTS");
        assert_eq!(reason(part.publish()), "FILE_EXISTS");
        assert_eq!(names(directory.path()), ["out.img"]);
        assert_eq!(std::fs::read(&path).unwrap(), b"somebody's");

        let (part, content) = filled(&at(&path, true).unwrap());
        part.publish().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), content);
    }

    #[test]
    fn a_file_that_is_opened_as_an_image_during_the_export_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("out.img");
        std::fs::write(&path, "in use").unwrap();
        let (part, _) = filled(&at(&path, true).unwrap());
        let reader = File::open(&path).unwrap();
        // A lock on the whole file covers the bytes that QEMU locks.
        rustix::fs::fcntl_lock(&reader, rustix::fs::FlockOperation::NonBlockingLockShared).unwrap();
        assert_eq!(reason(part.publish()), "VOLUME_IN_USE");
        assert_eq!(names(directory.path()), ["out.img"]);
        assert_eq!(std::fs::read(&path).unwrap(), b"in use");
    }

    #[test]
    fn directory_missing_parent_and_empty_name_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(reason(at(directory.path(), true)), "NOT_A_FILE");
        assert_eq!(reason(at(Path::new("/"), true)), "NOT_A_FILE");
        assert_eq!(reason(at(&directory.path().join("none/out.img"), false)), "FOLDER_NOT_FOUND");
    }

    #[test]
    fn the_longest_name_leaves_room_for_the_temporary_one() {
        let directory = tempfile::tempdir().unwrap();
        let target = at(&directory.path().join("n".repeat(255)), false).unwrap();
        let (part, _) = filled(&target);
        part.publish().unwrap();
        assert_eq!(names(directory.path()), ["n".repeat(255)]);
    }
}
