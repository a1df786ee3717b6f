//! Parses rate limits such as `50M`, `50MiB/s`, `1.5g` or `none`. As in dd and rsync, `MB` is decimal.

use super::number::COMMA;
use super::number::byte_unit;
use super::number::scaled;
use super::number::split_number;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::values::Rate;

const UNITS_HINT: &str = "give bytes per second with a unit, such as 50M, 50MiB/s or 1.5G, or \"none\" for no limit";

/// Returns bytes per second, or 0 for no limit.
pub fn parse_rate(option: &str, text: &str) -> Result<u64, Refusal> {
    let bad = |what: String| {
        Refusal::new(Class::Invalid, Reason::BadRate, format!("{option}: {} {what}", quoted(text))).hint(UNITS_HINT)
    };
    let lower = text.trim().to_ascii_lowercase();
    if matches!(lower.as_str(), "none" | "unlimited" | "off") {
        return Ok(0);
    }
    let rate =
        rate_of(&lower).ok_or_else(|| bad(if text.contains(',') { COMMA } else { "is not a rate" }.to_owned()))?;
    if rate == 0 {
        return Err(
            bad("could mean stopped or unlimited".to_owned()).hint("use \"none\" for no limit, or: sdm job pause JOB")
        );
    }
    if rate < Rate::MIN.0 {
        return Err(bad(format!("is below the lowest limit, {}", Rate::MIN)));
    }
    Ok(rate)
}

fn rate_of(text: &str) -> Option<u64> {
    let (number, unit) = split_number(text.strip_suffix("/s").unwrap_or(text));
    scaled(number, byte_unit(unit)?.0).filter(|rate| i64::try_from(*rate).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_read_as_people_type_them() {
        let binary = ["50M", "50m", "50MiB/s", "50Mi", "50 MiB/s", "50M/s", "51200k", "52428800", "52428800B/s"];
        let others = [("1g", 1 << 30), ("1.5G", 3 << 29), ("100MB/s", 100_000_000), ("none", 0), ("Off", 0)];
        for (text, rate) in binary.map(|text| (text, 50 << 20)).into_iter().chain(others) {
            assert_eq!(parse_rate("RATE", text), Ok(rate), "{text:?}");
        }
        assert_eq!(parse_rate("RATE", &Rate(50 << 20).to_string()), Ok(50 << 20), "what sdm prints");
    }

    #[test]
    fn bits_and_missing_units_are_refused() {
        for text in
            ["", "0", "M", "50", "0.1", "-5M", "50Mbit", "50Mbps", "50M/h", "1e9", "1.2.3M", "99999999999T", "5é"]
        {
            assert_eq!(parse_rate("RATE", text).expect_err(text).reason, "BAD_RATE", "{text:?}");
        }
    }
}
