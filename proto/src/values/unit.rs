//! The units of the cluster's settings.

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// What a setting's number counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Count,
    Milliseconds,
    Bytes,
    /// Thousandths, shown as a percentage.
    Permille,
}

impl Unit {
    pub const ALL: [Self; 4] = [Self::Count, Self::Milliseconds, Self::Bytes, Self::Permille];

    /// The name in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Count => "count",
            Self::Milliseconds => "ms",
            Self::Bytes => "bytes",
            Self::Permille => "permille",
        }
    }

    /// Formats a value exactly, in a form that `sdm settings set` accepts.
    #[must_use]
    pub fn text(self, value: u64) -> String {
        let in_largest = |units: &[(&str, u64)], smallest: &str| {
            let exact = units.iter().find(|(_, factor)| value >= *factor && value.is_multiple_of(*factor));
            exact.map_or_else(|| format!("{value}{smallest}"), |(name, factor)| format!("{}{name}", value / factor))
        };
        match self {
            Self::Count => value.to_string(),
            Self::Milliseconds if value == 0 => "0s".to_owned(),
            Self::Milliseconds => in_largest(&[("d", DAY), ("h", HOUR), ("m", MINUTE), ("s", SECOND)], "ms"),
            Self::Bytes => in_largest(&[("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20)], "B"),
            Self::Permille if value.is_multiple_of(10) => format!("{}%", value / 10),
            Self::Permille => format!("{}.{}%", value / 10, value % 10),
        }
    }
}
