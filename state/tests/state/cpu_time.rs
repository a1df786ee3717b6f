//! Measures the work of the calling thread. Unlike elapsed time, it does not grow while other tests have the CPU.

use rustix::time::ClockId;
use rustix::time::clock_gettime;
use std::time::Duration;

/// Returns the result of `work`, and the CPU time that it took.
pub fn cpu_time<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("it is not negative");
    let begun = now();
    (work(), now() - begun)
}
