//! Formats sizes, durations and times for the CLI and the status page.

/// Formats bytes with a binary unit and one decimal (`4.0 GiB`), or exactly below 1 KiB.
#[must_use]
pub fn bytes_text(bytes: u64) -> String {
    const UNITS: &[&str] = &["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut units = UNITS.iter();
    let mut unit = units.next();
    // 1023.95 would round to "1024.0".
    while value >= 1023.95 {
        let Some(next) = units.next() else { break };
        unit = Some(next);
        value /= 1024.0;
    }
    format!("{value:.1} {}", unit.unwrap_or(&"EiB"))
}

/// Smallest byte count that `humanize_sizes` rewrites.
const MANY_BYTES: u64 = 1 << 20;

/// Rewrites large byte counts in a text: `8388608 bytes` becomes `8.0 MiB`. The exact count is appended if the unit
/// rounds it. Counts in parentheses are left exact.
#[must_use]
pub fn humanize_sizes(text: &str) -> String {
    text.split_inclusive('\n').map(humanize_line).collect()
}

fn humanize_line(line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let mut formatted = Vec::new();
    let mut at = 0;
    while let Some(rest @ [word, ..]) = words.get(at..) {
        let (text, taken) = humanize_count(rest).unwrap_or(((*word).to_owned(), 1));
        formatted.push(text);
        at += taken;
    }
    formatted.join(" ")
}

/// Rewrites "COUNT bytes" or "COUNT to|of COUNT bytes" at the start of `words`. Also returns the number of words consumed.
fn humanize_count(words: &[&str]) -> Option<(String, usize)> {
    let many = |word: &str| word.parse().ok().filter(|count| *count >= MANY_BYTES).map(exact_size_text);
    let after = |word: &str| {
        let rest = word.strip_prefix("bytes")?;
        (!rest.starts_with(char::is_alphanumeric)).then(|| rest.to_owned())
    };
    match words {
        [from, joint @ ("to" | "of"), to, unit, ..] if many(from).or(many(to)).is_some() => {
            let size = |word: &str| many(word).or_else(|| word.parse::<u64>().ok().map(|count| plural(count, "byte")));
            Some((format!("{} {joint} {}{}", size(from)?, size(to)?, after(unit)?), 4))
        }
        [count, unit, ..] => Some((format!("{}{}", many(count)?, after(unit)?), 2)),
        _ => None,
    }
}

fn exact_size_text(bytes: u64) -> String {
    let formatted = bytes_text(bytes);
    let unit = (1..=6).map(|power| 1_u64 << (10 * power)).take_while(|unit| *unit <= bytes).last().unwrap_or(1);
    if u128::from(bytes) * 10 % u128::from(unit) == 0 { formatted } else { format!("{formatted} ({bytes} bytes)") }
}

/// Formats a duration in milliseconds: `0.4s`, `12s`, `3m05s`, `2h07m`, `6d02h`.
#[must_use]
pub fn age_text(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..10 => format!("{}.{}s", seconds, ms % 1000 / 100),
        10..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h{:02}m", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{}d{:02}h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

/// Formats a cluster clock time relative to `now_ms`: `12s ago`, `in 3m05s`, or `-` for 0.
#[must_use]
pub fn clock_text(at_ms: u64, now_ms: u64) -> String {
    match at_ms {
        0 => "-".to_owned(),
        at if at <= now_ms => format!("{} ago", age_text(now_ms - at)),
        at => format!("in {}", age_text(at - now_ms)),
    }
}

/// Formats Unix milliseconds as RFC 3339 in UTC: `2026-01-31T09:05:00Z`.
#[must_use]
pub fn utc_text(unix_ms: u64) -> String {
    let seconds = unix_ms / 1000;
    let (year, month, day) = date_of(seconds / 86_400);
    let hour = seconds / 3600 % 24;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

/// Like [`utc_text`], but `None` for 0, which the API sends for an unknown time.
#[must_use]
pub fn known_utc_text(unix_ms: u64) -> Option<String> {
    (unix_ms > 0).then(|| utc_text(unix_ms))
}

/// Converts days since 1970 to year, month and day. It counts in 400-year eras of equal length, with years that start
/// in March so that the leap day comes last.
#[must_use]
pub fn date_of(days: u64) -> (u64, u64, u64) {
    const DAYS_OF_ERA: u64 = 146_097;
    /// Days from 0000-03-01 to 1970-01-01.
    const DAYS_BEFORE_1970: u64 = 719_468;
    let days = days + DAYS_BEFORE_1970;
    let era = days / DAYS_OF_ERA;
    let day_of_era = days % DAYS_OF_ERA;
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    (era * 400 + year_of_era + u64::from(month <= 2), month, day)
}

/// Formats progress as `61 %`. A total of 0 counts as complete.
#[must_use]
pub fn percent_text(done: u64, total: u64) -> String {
    format!("{} %", percent(done, total))
}

fn percent(done: u64, total: u64) -> u64 {
    if total == 0 {
        return 100;
    }
    let percent = u128::from(done.min(total)) * 100 / u128::from(total);
    u64::try_from(percent).unwrap_or(100)
}

/// The time that a transfer still needs at a rate. `None` if the rate is 0.
#[must_use]
pub fn time_left_text(done: u64, total: u64, per_second: u64) -> Option<String> {
    Some(age_text(total.saturating_sub(done).checked_div(per_second)?.saturating_mul(1000)))
}

/// Formats bytes as lower-case hex.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// `1 disk`, `2 disks`.
#[must_use]
pub fn plural(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Returns `-` for an empty text.
#[must_use]
pub fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { text.to_owned() }
}

/// Whether the character controls the display: a C0 or C1 control, a line separator or a bidirectional control.
#[must_use]
pub fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters, so that text stored by other users cannot control the terminal or break a table row.
#[must_use]
pub fn one_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        if is_control(c) { line.extend(c.escape_default()) } else { line.push(c) }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_use_the_largest_whole_unit() {
        let expected = [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1536, "1.5 KiB"),
            ((1 << 20) - 1, "1.0 MiB"),
            (4 << 30, "4.0 GiB"),
            (u64::MAX, "16.0 EiB"),
        ];
        for (bytes, text) in expected {
            assert_eq!(bytes_text(bytes), text);
        }
    }

    #[test]
    fn large_byte_counts_show_units_and_exact_value() {
        let expected = [
            ("a disk of 8388608 bytes, 2 volumes\n", "a disk of 8.0 MiB, 2 volumes\n"),
            ("resize from 1073741824 to 2147483648 bytes", "resize from 1.0 GiB to 2.0 GiB"),
            ("up to 10000001 bytes are moved", "up to 9.5 MiB (10000001 bytes) are moved"),
            ("2097152 of 8388608 bytes copied", "2.0 MiB of 8.0 MiB copied"),
            ("from 3 to 1048576 bytes", "from 3 bytes to 1.0 MiB"),
            ("from 1048576 to 1 bytes.", "from 1.0 MiB to 1 byte."),
            ("from 512 to 4096 bytes", "from 512 to 4096 bytes"),
            ("size   8.0 MiB (8388608 bytes)", "size   8.0 MiB (8388608 bytes)"),
            ("blocks of 4096 bytes; job 8388608 bytes: x", "blocks of 4096 bytes; job 8.0 MiB: x"),
            ("  two  spaces stay\nand 8388608 byteswise", "  two  spaces stay\nand 8388608 byteswise"),
        ];
        for (text, formatted) in expected {
            assert_eq!(humanize_sizes(text), formatted);
        }
    }

    #[test]
    fn ages_use_two_units() {
        let expected = [
            (0, "0.0s"),
            (450, "0.4s"),
            (12_999, "12s"),
            (185_000, "3m05s"),
            (7_620_000, "2h07m"),
            (525_600_000, "6d02h"),
        ];
        for (ms, text) in expected {
            assert_eq!(age_text(ms), text);
        }
    }

    #[test]
    fn times_are_relative_to_the_cluster_clock() {
        assert_eq!(clock_text(0, 5000), "-");
        assert_eq!(clock_text(1000, 13_000), "12s ago");
        assert_eq!(clock_text(73_000, 13_000), "in 1m00s");
    }

    #[test]
    fn wall_clock_dates_handle_leap_days() {
        let expected = [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399_999, "2000-02-28T23:59:59Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (951_868_800_000, "2000-03-01T00:00:00Z"),
            (1_767_225_599_000, "2025-12-31T23:59:59Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
        ];
        for (ms, text) in expected {
            assert_eq!(utc_text(ms), text);
        }
        // An absurd timestamp must not cause a panic.
        assert!(utc_text(u64::MAX).ends_with('Z'));
    }

    #[test]
    fn percentages_are_clamped() {
        assert_eq!(percent_text(0, 0), "100 %");
        assert_eq!(percent_text(5, 3), "100 %");
        assert_eq!(percent_text(u64::MAX - 1, u64::MAX), "99 %");
    }

    #[test]
    fn escape_sequences_are_neutralized() {
        assert_eq!(one_line("a\x1b[31m\nb"), r"a\u{1b}[31m\nb");
        assert_eq!(one_line("a\u{202e}b\u{2066}é"), r"a\u{202e}b\u{2066}é");
    }
}
