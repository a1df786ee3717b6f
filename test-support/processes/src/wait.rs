//! Polls a condition until it holds or a timeout expires.

use sdm_test_support::TIMEOUT;
use std::time::Duration;
use std::time::Instant;

/// A poll usually starts a command, so a long wait polls less often: after a fifth of the time that has passed.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(400);

/// Polls `condition` until it returns `Ok`. Panics with its last error on timeout.
#[track_caller]
pub fn until<T>(what: &str, condition: impl FnMut() -> Result<T, String>) -> T {
    within(TIMEOUT, what, condition)
}

/// Like `until`, with a custom timeout.
#[track_caller]
pub fn within<T>(timeout: Duration, what: &str, condition: impl FnMut() -> Result<T, String>) -> T {
    match poll(timeout, condition) {
        Ok(found) => found,
        Err(last_seen) => panic!("{what}: not within {} s. Last seen: {last_seen}", timeout.as_secs()),
    }
}

/// Polls `condition` until it returns `Ok`. Returns its last error on timeout.
pub fn poll<T, E>(timeout: Duration, mut condition: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let begun = Instant::now();
    loop {
        let result = condition();
        if result.is_ok() || begun.elapsed() > timeout {
            return result;
        }
        std::thread::sleep((begun.elapsed() / 5).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}
