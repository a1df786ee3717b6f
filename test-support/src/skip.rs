//! Reports skipped tests.

use std::io::Write;

/// Environment variable that makes a missing tool fail the test instead of skipping it.
const REQUIRE: &str = "SDM_REQUIRE";

/// Says that the current test is skipped for a reason that no installation changes, such as missing privileges.
pub fn notice(reason: &str) {
    let thread = std::thread::current();
    // The output of `eprintln!` would be shown only if the test fails.
    _ = writeln!(std::io::stderr(), "\nSKIPPED: {}: {reason}", thread.name().unwrap_or("a test"));
}

/// Says that the current test is skipped for lack of a tool or file. Panics if `SDM_REQUIRE` is set.
#[track_caller]
pub fn missing(reason: &str) {
    assert!(std::env::var_os(REQUIRE).is_none(), "{reason} (and {REQUIRE} is set)");
    notice(reason);
}
