//! Parses durations such as `500ms`, `30s`, `5m`, `2h` and `1d`. A bare number is refused as ambiguous.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::time::Duration;

const UNITS: &[(&str, u64)] = &[("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// A duration above one year is probably a typo, and could overflow a deadline.
const DURATION_MS_MAX: u64 = 366 * 86_400_000;

pub fn parse_duration(option: &str, text: &str) -> Result<Duration, Refusal> {
    milliseconds_of(text.trim()).map(Duration::from_millis).ok_or_else(|| {
        let message = format!("{option}: {text:?} is not a duration (examples: 30s, 5m, 500ms)");
        Refusal::new(Class::Invalid, Reason::BadDuration, message)
            .hint("use an integer with the unit ms, s, m, h or d; the maximum is one year")
    })
}

/// Converts a duration to milliseconds, saturating.
#[must_use]
pub fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn milliseconds_of(text: &str) -> Option<u64> {
    let end = text.find(|c: char| !c.is_ascii_digit())?;
    let (digits, unit) = text.split_at_checked(end)?;
    let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit)?;
    let total = digits.parse::<u64>().ok()?.checked_mul(*factor)?;
    (total <= DURATION_MS_MAX).then_some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_with_units() {
        for (text, ms) in [("30s", 30_000), ("5m", 300_000), ("500ms", 500), ("2h", 7_200_000), ("0s", 0)] {
            assert_eq!(parse_duration("--timeout", text), Ok(Duration::from_millis(ms)), "{text:?}");
        }
    }

    #[test]
    fn invalid_duration_is_refused() {
        for text in ["", "5", "m", "5 m", "1.5s", "-1s", "5min", "99999999d", "99999999999999999999s"] {
            let refusal = parse_duration("--timeout", text).expect_err(text);
            assert_eq!(refusal.reason, "BAD_DURATION", "{text:?}");
            assert!(refusal.message.as_str().contains("examples"), "{text:?}");
        }
    }
}
