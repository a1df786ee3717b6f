//! Reads the CPU time, the memory and the writes of a process from `/proc`. A process that has ended uses none.

use sdm_test_processes::children_of;

/// Clock ticks a second in /proc/PID/stat; fixed at 100 on every Linux that Rust's std supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// User and system time of a process.
pub fn cpu_seconds(pid: u32) -> f64 {
    times(pid).iter().take(2).sum()
}

/// The time that the first thread of a process has run. A member runs Raft on that thread.
pub fn main_thread_seconds(pid: u32) -> f64 {
    let statistics = std::fs::read_to_string(format!("/proc/{pid}/schedstat")).unwrap_or_default();
    statistics.split_whitespace().next().and_then(|nanoseconds| nanoseconds.parse().ok()).unwrap_or(0.0) / 1e9
}

/// User and system time of a process and of its descendants, running or reaped.
pub fn tree_cpu_seconds(pid: u32) -> f64 {
    times(pid).into_iter().chain(children_of(pid).into_iter().map(tree_cpu_seconds)).sum()
}

/// The user and system seconds of a process, followed by those of its reaped children.
fn times(pid: u32) -> Vec<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The process name in parentheses may contain any character.
    let fields = stat.rsplit_once(')').unwrap_or_default().1.split_whitespace();
    fields.skip(11).take(4).map(|ticks| ticks.parse::<f64>().expect("ticks") / TICKS_PER_SECOND).collect()
}

/// A field of the process's status, such as `VmRSS`.
pub fn memory_mib(pid: u32, field: &str) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib = status.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().nth(1)?.parse().ok());
    kib.unwrap_or(0.0) / 1024.0
}

/// The bytes that a process and its descendants, running or reaped, have sent to storage.
pub fn tree_written_bytes(pid: u32) -> u64 {
    let counters = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let own: Option<u64> = counters.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    own.into_iter().chain(children_of(pid).into_iter().map(tree_written_bytes)).sum()
}
