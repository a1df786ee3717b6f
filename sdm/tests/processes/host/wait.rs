//! Polls a condition until it holds or a timeout expires.

use super::TIMEOUT;
use std::time::Duration;
use std::time::Instant;

/// A poll usually starts a command, so a long wait polls less often: after a fifth of the time that has passed.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(400);

/// Polls `poll` until it returns `Ok`. Panics with its last error on timeout.
#[track_caller]
pub fn until<T>(what: &str, poll: impl FnMut() -> Result<T, String>) -> T {
    within(TIMEOUT, what, poll)
}

/// Like `until`, with a custom timeout.
#[track_caller]
pub fn within<T>(timeout: Duration, what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let begun = Instant::now();
    loop {
        match poll() {
            Ok(found) => return found,
            Err(last_seen) if begun.elapsed() > timeout => {
                panic!("{what}: not within {} s. Last seen: {last_seen}", timeout.as_secs())
            }
            Err(_) => std::thread::sleep((begun.elapsed() / 5).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)),
        }
    }
}
