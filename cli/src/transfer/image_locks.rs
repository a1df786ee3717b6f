//! Applies QEMU's image locks to the files that a user names, so that no command copies an image that is being written
//! or replaces one that is open. A LUN of a block domain has no such locks, and is recognized by its label.

use rustix::fs::Mode;
use rustix::fs::OFlags;
use rustix::io::Errno;
use sdm_client::Error;
use sdm_host_io::driver::has_label;
use sdm_host_io::driver::holders_text;
use sdm_host_io::driver::is_open_as_image;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::os::fd::AsFd;
use std::os::fd::BorrowedFd;
use std::path::Path;

/// The refusal for a file that another process has locked.
pub(super) fn in_use(path: &Path, file: BorrowedFd<'_>, hint: &str) -> Error {
    let message = format!("{} is in use by {}", path.display(), holders_text(file));
    Refusal::new(Class::Precondition, Reason::VolumeInUse, message).hint(hint).into()
}

/// Refuses to overwrite a LUN of a block domain. Other hosts use it, so no lock on this host shows that.
pub(super) fn require_no_lun(path: &Path, file: BorrowedFd<'_>) -> Result<(), Error> {
    let mut start = [0; 4096];
    if !rustix::io::pread(file, &mut start, 0).is_ok_and(|read| has_label(&start[..read])) {
        return Ok(());
    }
    let message = format!("{} is a LUN of a block domain", path.display());
    Err(Refusal::new(Class::Precondition, Reason::LunInUse, message).hint("specify another FILE").into())
}

/// Refuses to replace a file that a QEMU has open: its guest would keep using a file without a name. A file system
/// without locks counts as not in use.
pub(super) fn require_unused(path: &Path) -> Result<(), Error> {
    // A rename replaces a symbolic link and not its target, and opening a device can act on it.
    if !std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_file()) {
        return Ok(());
    }
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(file) if is_open_as_image(file.as_fd()).unwrap_or(false) => {
            let hint = "stop the virtual machine or program that has the file open, or specify another FILE";
            Err(in_use(path, file.as_fd(), hint))
        }
        Ok(file) => require_no_lun(path, file.as_fd()),
        Err(Errno::NOENT) => Ok(()),
        // libvirt gives the image of a running guest to another user, so an unreadable file may well be in use.
        Err(errno) => {
            let class = if errno == Errno::ACCESS { Class::Denied } else { Class::Precondition };
            let error = io::Error::from(errno);
            let message = format!("{} cannot be opened to check whether it is in use: {error}", path.display());
            let hint = "remove the file yourself if no virtual machine uses it, or specify another FILE";
            Err(Refusal::new(class, Reason::FileNotReadable, message).hint(hint).into())
        }
    }
}
