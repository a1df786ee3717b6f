//! Reads the decimal number at the start of a size, a rate or a duration.

/// The explanation for a value with a comma, which is a decimal point in some countries and a separator in others.
pub(super) const COMMA: &str = "contains a comma: use a point for decimals, and no thousands separator";

/// Splits a text after its leading digits and points. Blanks before the unit are dropped.
pub(super) fn split_number(text: &str) -> (&str, &str) {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    (number, unit.trim_start())
}

/// Multiplies a decimal number by its unit and rounds up. Uses integers, because a float cannot hold every size.
pub(super) fn scaled(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    digits.checked_mul(unit.into())?.div_ceil(divisor).try_into().ok()
}

/// Returns the bytes in a lower-case unit, and whether it is decimal: `g`, `gi` and `gib` are binary, and `gb` is not.
pub(super) fn byte_unit(unit: &str) -> Option<(u64, bool)> {
    if matches!(unit, "" | "b" | "byte" | "bytes") {
        return Some((1, false));
    }
    let (prefix, rest) = unit.split_at_checked(1)?;
    let power = u32::try_from("kmgtp".find(prefix)? + 1).ok()?;
    match rest {
        "" | "i" | "ib" => Some((1024_u64.pow(power), false)),
        "b" => Some((1000_u64.pow(power), true)),
        _ => None,
    }
}
