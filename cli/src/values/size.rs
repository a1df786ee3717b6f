//! Parses sizes such as `10G`, `10 GiB`, `1.5T` or plain bytes. All units are binary, as in qemu-img.

use super::number::COMMA;
use super::number::byte_unit;
use super::number::scaled;
use super::number::split_number;
use crate::output::Printer;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;

const UNITS_HINT: &str = "use B for bytes, or a binary unit: K, M, G, T or P (KiB, MiB and so on mean the same)";

const EXAMPLES: &str = "(examples: 40GiB, 40G, 42949672960B)";

/// Largest size, in bytes: file offsets are signed 64-bit numbers.
const SIZE_BYTES_MAX: u64 = i64::MAX as u64;

/// Parses a size in bytes, which must be above zero and fit a file offset.
pub fn parse_size(option: &str, text: &str) -> Result<u64, Refusal> {
    let bytes = parse_size_or_zero(option, text)?;
    if bytes == 0 {
        return Err(bad_size(option, text, &format!("is not greater than zero {EXAMPLES}")));
    }
    Ok(bytes)
}

/// Like [`parse_size`], but accepts zero.
pub fn parse_size_or_zero(option: &str, text: &str) -> Result<u64, Refusal> {
    let bad = |what: &str| bad_size(option, text, what);
    if text.contains(',') {
        return Err(bad(COMMA));
    }
    let lower = text.trim().to_ascii_lowercase();
    let (number, unit) = split_number(&lower);
    let not_a_size = || bad(&format!("is not a size {EXAMPLES}"));
    let (factor, is_decimal) = byte_unit(unit).ok_or_else(not_a_size)?;
    let bytes = scaled(number, factor).filter(|bytes| *bytes <= SIZE_BYTES_MAX).ok_or_else(not_a_size)?;
    // Zero is the same in every unit.
    if bytes == 0 {
        return Ok(0);
    }
    if factor == 1 && number.contains('.') {
        return Err(bad("has decimals, but no unit such as G"));
    }
    if is_decimal {
        // Tools disagree about GB, and a disk that is 7 % too small cannot hold the image that it was made for.
        let power = factor.ilog(1000);
        let binary = format!("{number}{}iB", unit.replace('b', "").to_uppercase());
        let what =
            format!("is ambiguous: it can mean {number} × 10^{} or {number} × 2^{} bytes", 3 * power, 10 * power);
        return Err(bad(&what).hint(format!("use {binary} for the binary unit, or {bytes}B for the decimal one")));
    }
    Ok(bytes)
}

fn bad_size(option: &str, text: &str, what: &str) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadSize, format!("{option}: {} {what}", quoted(text))).hint(UNITS_HINT)
}

/// Like [`parse_size`], but warns about a number without a unit, which other tools read as gigabytes or megabytes.
pub fn parse_disk_size(printer: Printer, option: &str, text: &str) -> Result<u64, Refusal> {
    let bytes = parse_size(option, text)?;
    warn_of_bytes(printer, option, text);
    Ok(bytes)
}

pub fn warn_of_bytes(printer: Printer, option: &str, text: &str) {
    if let Some(bytes) = text.trim().parse::<u64>().ok().filter(|bytes| *bytes > 0) {
        let message = format!("{option}: {bytes} has no unit, so it means {bytes} bytes");
        printer.warn(&message, &format!("add a unit, such as M or G; {bytes}B means bytes without this warning"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::bytes_text;

    #[test]
    fn sizes_are_read_as_people_type_them() {
        let ten = ["10GiB", "10g", "10Gi", "10240M", "10737418240", "10737418240B", " 10G ", "10 GiB", "10.0 GiB"];
        let others = [("1K", 1024), ("1.5T", 3 << 39), (".5g", 1 << 29), ("0.1K", 103), ("512 bytes", 512)];
        for (text, bytes) in ten.map(|text| (text, 10 << 30)).into_iter().chain(others) {
            assert_eq!(parse_size("--size", text), Ok(bytes), "{text:?}");
            assert_eq!(parse_size("--size", &bytes_text(bytes)), Ok(bytes), "what sdm prints");
        }
    }

    #[test]
    fn invalid_size_is_refused_with_examples() {
        for text in ["40GG", "", "G", "1.5", "1.2.3G", "-1", "+1", "0x10", "10iB", "10BiB", "1E", "9999999P", "１G"] {
            let refusal = parse_size("--size", text).expect_err(text);
            assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Invalid, "BAD_SIZE"), "{text:?}");
        }
        assert_eq!(
            parse_size("--size", "40GG").unwrap_err().message.as_str(),
            "--size: \"40GG\" is not a size (examples: 40GiB, 40G, 42949672960B)"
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
