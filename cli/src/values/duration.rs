//! Parses durations such as `30s`, `1h30m`, `1.5d` or `7 days`, in any letter case. Only zero needs no unit.
//!
//! jiff's parser is not used: it refuses `1.5d`, and reads `1,000s` as one second.

use super::number::COMMA;
use super::number::scaled;
use super::number::split_number;
use crate::output::Printer;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use std::time::Duration;

const DAY_MS: u64 = 86_400_000;

/// A larger number before `m` means minutes beyond doubt.
const MONTHS_MAX: u8 = 36;

const UNITS: &[(&[&str], u64)] = &[
    (&["ms", "msec", "msecs", "millisecond", "milliseconds"], 1),
    (&["s", "sec", "secs", "second", "seconds"], 1000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    (&["d", "day", "days"], DAY_MS),
    (&["w", "wk", "week", "weeks"], 7 * DAY_MS),
    (&["y", "yr", "year", "years"], 365 * DAY_MS),
];

/// The longest retention of the trash. A longer duration is probably a typo, and could overflow a deadline.
const DURATION_MS_MAX: u64 = 3650 * DAY_MS;

pub fn parse_duration(option: &str, text: &str) -> Result<Duration, Refusal> {
    let problem = match split_number(text.trim()) {
        (number, "") if scaled(number, 1) == Some(0) => return Ok(Duration::ZERO),
        (number, "") if !number.is_empty() => "has no unit",
        // A retention of one minute instead of one month would lose data.
        (number, "M") if !number.is_empty() => "could mean minutes or months: use m for minutes, or days",
        _ if text.contains(',') => COMMA,
        _ => match milliseconds_of(&text.trim().to_ascii_lowercase()) {
            Some(ms) if ms <= DURATION_MS_MAX => return Ok(Duration::from_millis(ms)),
            Some(_) => "is longer than the maximum of 10 years",
            None => "is not a duration",
        },
    };
    let message = format!("{option}: {} {problem} (examples: 30s, 5m, 1h30m, 7d)", quoted(text));
    Err(Refusal::new(Class::Invalid, Reason::BadDuration, message).hint("use the units ms, s, m, h, d, w or y"))
}

/// For an option for which months are plausible. `m` counts months in `--keep`, so it is easy to mistake.
pub fn warn_of_minutes(printer: Printer, option: &str, text: &str) {
    let (count, unit) = split_number(text.trim());
    if unit == "m" && count.parse::<u8>().is_ok_and(|count| (1..=MONTHS_MAX).contains(&count)) {
        printer.warn(
            &format!("{option} {count}m counts minutes"),
            &format!("a month is about 30d; {count}min means minutes without this warning"),
        );
    }
}

/// Converts a duration to milliseconds, saturating.
#[must_use]
pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Adds up the pairs of a number and a unit.
fn milliseconds_of(mut text: &str) -> Option<u64> {
    let mut total = 0_u64;
    loop {
        let (number, rest) = split_number(text);
        let (unit, rest) = rest.split_at(rest.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(rest.len()));
        let (_, factor) = UNITS.iter().find(|(names, _)| names.contains(&unit))?;
        total = total.checked_add(scaled(number, *factor)?)?;
        text = rest.trim_start();
        if text.is_empty() {
            return Some(total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_people_type_them() {
        let spellings: [(&[&str], u64); 7] = [
            (&["0", "0s", "0.0"], 0),
            (&["500ms", "0.5s"], 500),
            (&["5m", "5min", "5 MIN", "300 s"], 300_000),
            (&["1h30m", "1.5h", "1H30M", "1 hour 30 minutes", "90m"], 5_400_000),
            (&["1.5d", "1d12h"], 36 * 3_600_000),
            (&["7d", "7D", "7 days", "1w", " 1 Week "], 7 * DAY_MS),
            (&["1y"], 365 * DAY_MS),
        ];
        for (texts, ms) in spellings {
            let printed = crate::output::age_text(ms);
            for text in texts.iter().chain([&printed.as_str()]) {
                assert_eq!(parse_duration("--timeout", text), Ok(Duration::from_millis(ms)), "{text:?}");
            }
        }
    }

    #[test]
    fn invalid_duration_is_refused_with_its_cause() {
        let others = ["", "m", "-1s", "1h30", "1 month", "1.2.3s", "99999999999999999999s"];
        let named = [("90", "no unit"), ("1M", "months"), ("1,5h", "comma"), ("99999999d", "maximum")];
        for (text, cause) in others.map(|text| (text, "not a duration")).into_iter().chain(named) {
            let refusal = parse_duration("--timeout", text).expect_err(text);
            assert_eq!(refusal.reason, "BAD_DURATION", "{text:?}");
            assert!([cause, "examples"].iter().all(|part| refusal.message.as_str().contains(part)), "{refusal}");
        }
    }
}
