//! Checks that the command lines of the releases still parse. See docs/reference/compatibility.md.

use crate::cli::command_line;

#[test]
fn every_recorded_command_flag_and_value_still_parses() {
    let recorded = concat!(
        include_str!("../../process-tests/fixtures/ad40abb/command_lines.txt"),
        include_str!("../../process-tests/fixtures/68ed16d/command_lines.txt"),
        include_str!("../../process-tests/fixtures/002d7f1/command_lines.txt"),
        include_str!("../../process-tests/fixtures/5308168/command_lines.txt"),
        include_str!("../../process-tests/fixtures/fe955b3/command_lines.txt")
    );
    let mut parser = command_line();
    let rejection = |line: &str| {
        let error = parser.try_get_matches_from_mut(line.split(' ')).err()?;
        Some(format!("{line}: {}", error.kind()))
    };
    let rejected: Vec<_> = recorded.lines().filter_map(rejection).collect();
    assert!(!recorded.is_empty() && rejected.is_empty(), "no longer accepted: {rejected:#?}");
}
