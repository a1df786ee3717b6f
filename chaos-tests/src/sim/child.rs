//! Runs a child process with time and memory limits.

use anyhow::Context;
use anyhow::Result;
use rustix::process::Pid;
use rustix::process::Signal;
use rustix::process::kill_process;
use std::process::Command;
use std::process::Output;
use std::process::Stdio;
use std::sync::mpsc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;
use std::time::Instant;

/// The memory limit of one run in bytes, so that a leak cannot exhaust the machine.
const MEMORY_MAX: u64 = 4 << 30;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Collects the output of a command, and kills it if it exceeds `time` or `MEMORY_MAX`.
pub fn ended_within(time: Duration, command: &mut Command) -> Result<Output> {
    let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().context("starting a child process")?;
    let (process, begun) = (Pid::from_child(&child), Instant::now());
    std::thread::scope(|scope| {
        let (ended, end) = mpsc::channel::<()>();
        scope.spawn(move || {
            while end.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if begun.elapsed() >= time || memory_of(process) > MEMORY_MAX {
                    // It may have just exited.
                    _ = kill_process(process, Signal::KILL);
                }
            }
        });
        let output = child.wait_with_output().context("reading the output of a child process");
        drop(ended);
        output
    })
}

/// The resident memory of a process in bytes, or 0 if it has exited.
fn memory_of(process: Pid) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.as_raw_nonzero())).unwrap_or_default();
    let resident =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.parse().ok());
    resident.map_or(0, |kilobytes: u64| kilobytes << 10)
}
