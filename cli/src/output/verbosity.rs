//! Whether text output has the details that `--verbose` asks for: ids, digests, all columns and each step. JSON always
//! has them.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

/// A process runs one command, and every report and progress line needs this flag.
static IS_VERBOSE: AtomicBool = AtomicBool::new(false);

pub fn set_verbose(is_verbose: bool) {
    IS_VERBOSE.store(is_verbose, Ordering::Relaxed);
}

pub fn is_verbose() -> bool {
    IS_VERBOSE.load(Ordering::Relaxed)
}

/// The text with `--verbose`, and otherwise nothing.
pub fn detail(text: impl Into<String>) -> String {
    if is_verbose() { text.into() } else { String::new() }
}
