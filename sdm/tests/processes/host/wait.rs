//! Polls a condition until it holds or a timeout expires.

use std::time::Duration;
use std::time::Instant;

/// Default timeout. Most conditions take a second, but a debug build on a loaded machine needs more.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Poll interval.
const LOOK_INTERVAL: Duration = Duration::from_millis(25);

/// Polls `look` until it returns `Ok`. Panics with its last error on timeout.
#[track_caller]
pub fn until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    within(PATIENCE, what, look)
}

/// Like `until`, with a custom timeout.
#[track_caller]
pub fn within<T>(patience: Duration, what: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
    let begun = Instant::now();
    loop {
        match look() {
            Ok(found) => return found,
            Err(stands) if begun.elapsed() > patience => {
                panic!("{what}: not within {} s. Last seen: {stands}", patience.as_secs())
            }
            Err(_) => std::thread::sleep(LOOK_INTERVAL),
        }
    }
}
