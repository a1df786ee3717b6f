//! QEMU's image locks, as its `file-posix` driver takes them.
//!
//! A user locks byte `100 + bit` for each permission that it holds, and byte `200 + bit` for each that it denies to
//! others. All locks are shared; a conflict is detected by testing whether the other byte could be locked exclusively.
//! They are open file description locks, so they end when the descriptor is closed.

use std::io;
use std::os::fd::AsRawFd;
use std::os::fd::BorrowedFd;

use sdm_proto::failpoint;

const HELD_BASE: i64 = 100;
const REFUSED_BASE: i64 = 200;

/// BLK_PERM_CONSISTENT_READ.
const CONSISTENT_READ: i64 = 0;
/// BLK_PERM_WRITE.
const WRITE: i64 = 1;
/// BLK_PERM_RESIZE.
const RESIZE: i64 = 3;

/// Keeps writers and resizers away from the image while the descriptor is open.
///
/// Unlike QEMU, it does not take the byte of a reader. A lost worker may keep a source open for a long time, and
/// that must not delay the collection of the source.
///
/// # Errors
/// EAGAIN when another open file description holds a conflicting lock.
pub fn lock_against_writers(file: BorrowedFd<'_>) -> io::Result<()> {
    for byte in [REFUSED_BASE + WRITE, REFUSED_BASE + RESIZE] {
        fcntl_lock(file, libc::F_OFD_SETLK, libc::F_RDLCK, byte)?;
    }
    if has_writer(file)? { Err(io::Error::from_raw_os_error(libc::EAGAIN)) } else { Ok(()) }
}

/// Returns whether [`lock_against_writers`] would be refused. Takes no lock.
///
/// # Errors
/// The file system does not support locks.
pub fn has_writer(file: BorrowedFd<'_>) -> io::Result<bool> {
    is_any_locked(file, [REFUSED_BASE + CONSISTENT_READ, HELD_BASE + WRITE, HELD_BASE + RESIZE])
}

/// Returns whether a QEMU reads the image, or any process writes it. Takes no lock.
///
/// # Errors
/// The file system does not support locks.
pub fn is_open_as_image(file: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(has_writer(file)? || is_any_locked(file, [HELD_BASE + CONSISTENT_READ])?)
}

/// Returns whether a lock failed because of another lock, and not because locking does not work.
#[must_use]
pub fn is_lock_conflict(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES))
}

/// Marks the descriptor's owner as a writer that changes the size too and excludes any other writer beside it.
///
/// # Errors
/// EAGAIN when another open file description holds what excludes that, or excludes any writer.
pub(super) fn lock_as_writer(file: BorrowedFd<'_>) -> io::Result<()> {
    let held = [CONSISTENT_READ, WRITE, RESIZE];
    let refused = [WRITE, RESIZE];
    for byte in held.iter().map(|bit| HELD_BASE + bit).chain(refused.iter().map(|bit| REFUSED_BASE + bit)) {
        fcntl_lock(file, libc::F_OFD_SETLK, libc::F_RDLCK, byte)?;
    }
    let conflicting = held.iter().map(|bit| REFUSED_BASE + bit).chain(refused.iter().map(|bit| HELD_BASE + bit));
    if is_any_locked(file, conflicting)? { Err(io::Error::from_raw_os_error(libc::EAGAIN)) } else { Ok(()) }
}

fn is_any_locked(file: BorrowedFd<'_>, bytes: impl IntoIterator<Item = i64>) -> io::Result<bool> {
    for byte in bytes {
        if fcntl_lock(file, libc::F_OFD_GETLK, libc::F_WRLCK, byte)? != libc::F_UNLCK {
            return Ok(true);
        }
    }
    Ok(false)
}

/// One call for one byte; returns the lock type that the kernel left in the structure.
fn fcntl_lock(file: BorrowedFd<'_>, command: i32, lock_type: i32, byte: i64) -> io::Result<i32> {
    failpoint::hit("storage.lock")?;
    let mut lock = libc::flock {
        l_type: lock_type as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: byte,
        l_len: 1,
        l_pid: 0,
    };
    // SAFETY: the descriptor is open as long as it is borrowed, both commands take a pointer to a `flock`, and
    // `lock` lives and is not otherwise used during the call.
    let answer = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
    if answer == -1 { Err(io::Error::last_os_error()) } else { Ok(i32::from(lock.l_type)) }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    fn two_descriptors() -> (tempfile::TempDir, std::fs::File, std::fs::File) {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("image");
        std::fs::write(&path, b"x").expect("a file");
        let open = || std::fs::OpenOptions::new().read(true).write(true).open(&path).expect("it opens");
        let (a, b) = (open(), open());
        (directory, a, b)
    }

    #[test]
    fn two_readers_are_compatible() {
        let (_dir, a, b) = two_descriptors();
        lock_against_writers(a.as_fd()).expect("the first reader");
        lock_against_writers(b.as_fd()).expect("the second reader");
    }

    #[test]
    fn qemu_reader_counts_as_user_and_sdm_reader_does_not() {
        let (_dir, reader, collector) = two_descriptors();
        lock_against_writers(reader.as_fd()).expect("sdm's reader");
        assert!(!is_open_as_image(collector.as_fd()).expect("tested"));
        fcntl_lock(reader.as_fd(), libc::F_OFD_SETLK, libc::F_RDLCK, HELD_BASE + CONSISTENT_READ).expect("QEMU's byte");
        assert!(is_open_as_image(collector.as_fd()).expect("tested"));
    }

    #[test]
    fn writer_excludes_readers_and_writers() {
        let (_dir, a, b) = two_descriptors();
        lock_as_writer(a.as_fd()).expect("the writer");
        assert!(lock_against_writers(b.as_fd()).is_err(), "a reader beside a writer");
        let (_dir, a, b) = two_descriptors();
        lock_against_writers(a.as_fd()).expect("the reader");
        assert!(lock_as_writer(b.as_fd()).is_err(), "a writer beside a reader");
    }

    #[test]
    fn reader_is_refused_until_writer_closes() {
        let (_dir, writer, reader) = two_descriptors();
        fcntl_lock(writer.as_fd(), libc::F_OFD_SETLK, libc::F_RDLCK, HELD_BASE + WRITE).expect("marks a writer");
        let refused = lock_against_writers(reader.as_fd()).expect_err("a writer is there");
        assert_eq!(refused.raw_os_error(), Some(libc::EAGAIN));
        drop(writer);
        lock_against_writers(reader.as_fd()).expect("the writer is gone");
    }
}
