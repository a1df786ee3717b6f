//! Polls a condition until it holds or a timeout expires.

use super::TIMEOUT;
use std::time::Duration;
use std::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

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
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}
