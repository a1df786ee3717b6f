//! Prepares the programs of the host that an I/O process runs.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::Signal;

/// The `PATH` of an unprivileged user lacks these.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/usr/sbin", "/sbin"];

pub(crate) fn find(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(SYSTEM_DIRECTORIES.map(PathBuf::from));
    directories.map(|directory| directory.join(name)).find(|file| file.is_absolute() && file.is_file())
}

/// A command that is killed when the calling thread ends, so that thread must wait for it.
pub(crate) fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("LC_ALL", "C");
    kill_with_thread(&mut command);
    command
}

/// Has the program killed when the thread that starts it ends.
pub fn kill_with_thread(command: &mut Command) {
    let parent = rustix::process::getpid();
    let die_with_parent = move || {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        if rustix::process::getppid() == Some(parent) { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) }
    };
    // SAFETY: the closure only makes two system calls, and allocates nothing.
    unsafe { command.pre_exec(die_with_parent) };
}
