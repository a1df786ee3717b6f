//! A process on this machine that ends when it is dropped, or when the harness is killed.

use anyhow::Context;
use anyhow::Result;
use rustix::process::Signal;
use std::cell::RefCell;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::process::Stdio;
use std::time::Duration;
use std::time::Instant;

#[derive(Debug)]
pub(super) struct Child(RefCell<std::process::Child>);

impl Child {
    pub fn start(command: &mut Command) -> Result<Self> {
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe { command.pre_exec(|| Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?)) };
        let child = command.stdin(Stdio::null()).spawn();
        Ok(Self(RefCell::new(child.with_context(|| format!("starting {}", command.get_program().display()))?)))
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(rustix::process::kill_process(rustix::process::Pid::from_child(&self.0.borrow()), signal)?)
    }

    /// The exit code if the process has ended, and -1 if a signal ended it.
    pub fn ended(&self) -> Option<i32> {
        self.0.borrow_mut().try_wait().ok().flatten().map(|status| status.code().unwrap_or(-1))
    }

    /// Returns the exit code, or kills the process after the timeout.
    pub fn wait(self, timeout: Duration) -> Option<i32> {
        let begun = Instant::now();
        while self.ended().is_none() && begun.elapsed() < timeout {
            std::thread::sleep(Duration::from_millis(10));
        }
        self.ended()
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // An error means that the process has already ended.
        _ = self.0.get_mut().kill();
        _ = self.0.get_mut().wait();
    }
}
