//! The `check` subcommand, which checks a history file.

use super::suite::check_history;
use crate::history::Event;
use crate::history::Lines;
use anyhow::Result;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

const SHOWN: usize = 50;

const UNDECIDED: u8 = 2;

fn read(path: &Path) -> Result<Vec<Event>> {
    let events: Vec<Event> = Lines::new(BufReader::new(File::open(path)?)).collect::<Result<_, _>>()?;
    anyhow::ensure!(!events.is_empty(), "it has no events");
    Ok(events)
}

/// Prints the findings. The exit code is 0 if the history passes, 1 for a violation, and 2 if it is undecided or
/// unreadable.
pub fn check_file(path: &Path, steps_max: u64) -> ExitCode {
    let events = match read(path) {
        Ok(events) => events,
        Err(error) => {
            eprintln!("chaos-tests: cannot check the history {}: {error:#}", path.display());
            return ExitCode::from(UNDECIDED);
        }
    };
    let begun = Instant::now();
    let check_outcome = check_history(&events, steps_max);
    for (guarantee, what) in check_outcome.broken.iter().take(SHOWN) {
        println!("violation: {guarantee:?}: {what}");
    }
    for what in check_outcome.unknown.iter().take(SHOWN) {
        println!("unknown: {what}");
    }
    let (verdict, code) = match (check_outcome.broken.len(), check_outcome.unknown.len()) {
        (0, 0) => ("PASSED", ExitCode::SUCCESS),
        (0, _) => ("UNKNOWN", ExitCode::from(UNDECIDED)),
        _ => ("FAILED", ExitCode::FAILURE),
    };
    println!(
        "{verdict}: {} events, {} operations, {} objects linearized ({} operations), {} violations, {} \
             undecided, {:.2} s",
        events.len(),
        check_outcome.operations,
        check_outcome.in_order,
        check_outcome.ordered,
        check_outcome.broken.len(),
        check_outcome.unknown.len(),
        begun.elapsed().as_secs_f64()
    );
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_or_missing_file_is_neither_pass_nor_violation() {
        for path in ["/dev/null", "/dev/null/history"] {
            assert_eq!(check_file(Path::new(path), 1), ExitCode::from(UNDECIDED), "{path}");
        }
    }
}
