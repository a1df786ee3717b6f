//! Parses sizes such as `10GiB`, `10G`, `512M` or plain bytes. All suffixes are binary, as in qemu-img.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

const SUFFIXES: &[(&str, u32)] = &[("", 0), ("B", 0), ("K", 10), ("M", 20), ("G", 30), ("T", 40), ("P", 50)];

const UNITS_HINT: &str =
    "use an integer number of bytes, or a binary unit: K, M, G, T or P (KiB, MiB and so on mean the same)";

/// Largest size, in bytes: file offsets are signed 64-bit numbers.
const SIZE_BYTES_MAX: u64 = i64::MAX as u64;

/// Parses a size in bytes, which must be above zero and fit a file offset.
pub fn parse_size(option: &str, text: &str) -> Result<u64, Refusal> {
    let bytes = bytes_of(text.trim()).ok_or_else(|| {
        let message = format!("{option}: {text:?} is not a size (examples: 40GiB, 40G, 42949672960)");
        Refusal::new(Class::Invalid, Reason::BadSize, message).hint(UNITS_HINT)
    })?;
    if bytes == 0 {
        let message = format!("{option}: the size must be greater than zero (examples: 40GiB, 40G, 42949672960)");
        return Err(Refusal::new(Class::Invalid, Reason::BadSize, message).hint(UNITS_HINT));
    }
    Ok(bytes)
}

fn bytes_of(text: &str) -> Option<u64> {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, suffix) = text.split_at_checked(end)?;
    let number: u64 = digits.parse().ok()?;
    let suffix = suffix.to_ascii_uppercase();
    // "GiB" and "Gi" mean "G"; a lone "iB" means nothing.
    let unit = match suffix.strip_suffix("IB").or_else(|| suffix.strip_suffix('I')) {
        Some(unit) if unit.is_empty() || unit == "B" => return None,
        Some(unit) => unit,
        None => &suffix,
    };
    let (_, shift) = SUFFIXES.iter().find(|(name, _)| *name == unit)?;
    let bytes = number.checked_mul(1 << shift)?;
    (bytes <= SIZE_BYTES_MAX).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_ten_gibibytes_are_equal() {
        for text in ["10GiB", "10G", "10g", "10gib", "10Gi", "10240M", "10737418240", "10737418240B", " 10G "] {
            assert_eq!(parse_size("--size", text), Ok(10 << 30), "{text:?}");
        }
        assert_eq!(parse_size("--size", "512M"), Ok(512 << 20));
        assert_eq!(parse_size("--size", "1K"), Ok(1024));
    }

    #[test]
    fn invalid_size_is_refused_with_examples() {
        for text in ["40GG", "", "G", "1.5G", "-1", "+1", "10 G", "0x10", "10iB", "10BiB", "1E", "9999999P", "１G"] {
            let refusal = parse_size("--size", text).expect_err(text);
            assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Invalid, "BAD_SIZE"), "{text:?}");
        }
        assert_eq!(
            parse_size("--size", "40GG").unwrap_err().message.as_str(),
            "--size: \"40GG\" is not a size (examples: 40GiB, 40G, 42949672960)"
        );
    }

    #[test]
    fn zero_is_refused_and_maximum_size_is_accepted() {
        assert!(parse_size("--size", "0").is_err());
        assert!(parse_size("--size", "0G").is_err());
        assert_eq!(parse_size("--size", "9223372036854775807"), Ok(SIZE_BYTES_MAX));
        assert!(parse_size("--size", "9223372036854775808").is_err());
    }
}
