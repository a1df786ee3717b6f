//! Parses wall-clock times: dates, RFC 3339 times, and durations before now. A time without an offset is local.

use super::milliseconds;
use super::parse_duration;
use jiff::Span;
use jiff::Timestamp;
use jiff::ToSpan;
use jiff::ZonedDateTime;
use jiff::civil::Date;
use jiff::civil::DateTime;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::ops::Range;

/// Parses a time into the period that it names, in milliseconds since 1970. A date names its whole day.
pub fn parse_time(option: &str, text: &str) -> Result<Range<u64>, Refusal> {
    period_of(text, &ZonedDateTime::now()).ok_or_else(|| {
        let message = format!("{option}: {text:?} is not a date, a time or a duration");
        Refusal::new(Class::Invalid, Reason::BadDuration, message).hint(
            "examples: 2026-12-01, 2026-12, \"2026-12-01 14:30\", 2026-12-01T14:30:00Z, yesterday, 2h, \"3 months\"",
        )
    })
}

/// Parses a positive duration that may have calendar units, such as `90d` or `2 years`, into milliseconds.
pub fn parse_long_duration(option: &str, text: &str) -> Result<u64, Refusal> {
    let now = Timestamp::now().to_zoned_datetime(jiff::tz::TimeZone::UTC);
    let then = span_of(text).and_then(|span| now.checked_sub(span).ok());
    let ms = then.and_then(|then| u64::try_from(now.duration_since(&then).as_millis()).ok());
    ms.filter(|ms| *ms > 0).ok_or_else(|| {
        let message = format!("{option}: {text:?} is not a duration above zero");
        Refusal::new(Class::Invalid, Reason::BadDuration, message).hint("examples: 90d, 6mo, 1y")
    })
}

fn span_of(text: &str) -> Option<Span> {
    if let Ok(duration) = parse_duration("", text) {
        return Span::new().try_milliseconds(i64::try_from(milliseconds(duration)).ok()?).ok();
    }
    // jiff adds months and "ago". It would read "1M" as a minute, and "1,000s" as a second.
    let is_ambiguous = text.contains(',') || text.trim_end().ends_with('M');
    if is_ambiguous {
        return None;
    }
    text.trim().to_lowercase().parse().ok()
}

fn period_of(text: &str, now: &ZonedDateTime) -> Option<Range<u64>> {
    let local = |time: DateTime| time.to_zoned_datetime(now.time_zone().clone()).ok();
    let days = |date: Date, length: Span| Some((local(date.into())?, length));
    let upper = text.trim().to_uppercase();
    let upper = upper.strip_suffix("UTC").map_or(upper.clone(), |time| format!("{}Z", time.trim_end()));
    // The text names as much as its last field: a minute, a second or a millisecond.
    let time = upper.get(11..).unwrap_or_default().split(['Z', '+', '-']).next().unwrap_or_default();
    let precision = match time.len() {
        0 => 1.day(),
        1..=2 => 1.hour(),
        3..=5 => 1.minute(),
        6..=8 => 1.second(),
        _ => 1.millisecond(),
    };
    let (start, length) = match upper.as_str() {
        "NOW" => (now.clone(), 1.millisecond()),
        "TODAY" => days(now.date(), 1.day())?,
        "YESTERDAY" => days(now.date().yesterday().ok()?, 1.day())?,
        // jiff would also read a bare number such as 20261201, which could be a log index.
        date if date.as_bytes().get(4) == Some(&b'-') => match (date.parse::<Timestamp>(), date.parse::<DateTime>()) {
            (Ok(instant), _) => (instant.to_zoned_datetime(now.time_zone().clone()), precision),
            (_, Ok(time)) => (local(time)?, precision),
            _ => days(format!("{date}-01").parse().ok()?, 1.month())?,
        },
        _ => (now.checked_sub(span_of(text)?.abs()).ok()?, 1.millisecond()),
    };
    // 0 means "no bound" in a request.
    let ms = |time: &ZonedDateTime| time.timestamp().as_millisecond().max(1).unsigned_abs();
    Some(ms(&start)..ms(&start.checked_add(length).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::utc_text;

    fn period(text: &str) -> Option<String> {
        let zone = jiff::tz::TimeZone::fixed(jiff::tz::offset(2));
        let now = "2026-12-26T10:00:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(zone);
        period_of(text, &now).map(|period| format!("{} {}", utc_text(period.start), utc_text(period.end)))
    }

    #[test]
    fn times_name_their_whole_period() {
        for (text, expected) in [
            ("2026-12-01", "2026-11-30T22:00:00Z 2026-12-01T22:00:00Z"),
            ("2026-11", "2026-10-31T22:00:00Z 2026-11-30T22:00:00Z"),
            (" 2026-12-01 14:30 ", "2026-12-01T12:30:00Z 2026-12-01T12:31:00Z"),
            ("2026-12-01t14:30:05z", "2026-12-01T14:30:05Z 2026-12-01T14:30:06Z"),
            ("2026-12-01 14:30:05 UTC", "2026-12-01T14:30:05Z 2026-12-01T14:30:06Z"),
            ("2026-12-01T14:30:05-01:00", "2026-12-01T15:30:05Z 2026-12-01T15:30:06Z"),
            ("Yesterday", "2026-12-24T22:00:00Z 2026-12-25T22:00:00Z"),
            ("1h30m", "2026-12-26T08:30:00Z 2026-12-26T08:30:00Z"),
            ("2 Months ago", "2026-10-26T10:00:00Z 2026-10-26T10:00:00Z"),
        ] {
            assert_eq!(period(text).as_deref(), Some(expected), "{text:?}");
        }
    }

    #[test]
    fn ambiguous_and_impossible_times_are_refused() {
        for text in ["", "5", "20261201", "1M", "01/12/2026", "2026-02-30", "2026-13", "soon", "99999999y"] {
            assert_eq!(period(text), None, "{text:?}");
        }
    }
}
