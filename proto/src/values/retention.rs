//! Decides which restore points a replica keeps. It counts periods that have a point, and not ages, so neither a wrong
//! clock nor a long outage can expire all points.

use std::fmt;
use std::str::FromStr;

use crate::human::date_of;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;

const HOUR_S: u64 = 3_600;
pub const DAY_S: u64 = 24 * HOUR_S;
/// 1970 began three days after a Monday.
pub const WEEK_OFFSET_S: u64 = 3 * DAY_S;

/// The words for each count of [`Keep`]. The first one is printed.
const UNITS: [&[&str]; 6] = [
    &["", "last", "point", "points"],
    &["h", "hour", "hours", "hourly"],
    &["d", "day", "days", "daily"],
    &["w", "week", "weeks", "weekly"],
    &["m", "mo", "month", "months", "monthly"],
    &["y", "year", "years", "yearly"],
];

/// The number of newest points, and of hours, days, weeks, months and years whose newest point stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keep([u16; 6]);

impl Keep {
    /// The 14 newest points and 14 days, so that repeated syncs cannot expire the earlier days.
    pub const DEFAULT: Self = Self([14, 0, 14, 0, 0, 0]);

    /// The most points that it keeps.
    #[must_use]
    pub fn total(self) -> u64 {
        self.0.into_iter().map(u64::from).sum()
    }

    /// Whether each point stays, given their local times, oldest first. The last one always does.
    #[must_use]
    pub fn select(self, local_s: &[u64]) -> Vec<bool> {
        let mut kept = vec![false; local_s.len()];
        let mut left = self.0;
        let mut previous: [Option<u64>; 6] = [None; 6];
        for (number, (time, is_kept)) in (0..).zip(local_s.iter().zip(&mut kept).rev()) {
            let (year, month, _) = date_of(time / DAY_S);
            let week = time.saturating_add(WEEK_OFFSET_S) / (7 * DAY_S);
            let periods = [number, time / HOUR_S, time / DAY_S, week, year * 12 + month, year];
            *is_kept = number == 0;
            for ((period, left), previous) in periods.into_iter().zip(&mut left).zip(&mut previous) {
                let is_newest_of_period = *previous != Some(period);
                *previous = Some(period);
                if is_newest_of_period && *left > 0 {
                    *left -= 1;
                    *is_kept = true;
                }
            }
        }
        kept
    }
}

impl FromStr for Keep {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let invalid = |problem: &str| {
            let shown: String = text.chars().take(64).collect();
            Refusal::new(Class::Invalid, Reason::BadReplica, format!("the retention {shown:?} {problem}"))
                .hint("give counts of hours, days, weeks, months or years, such as 7d,4w,6m, or a number of points, such as 14")
        };
        let mut counts = [None; 6];
        let lower = text.to_lowercase();
        let is_separator = |c: char| c == ',' || c.is_whitespace();
        let mut rest = lower.trim_start_matches(is_separator);
        while !rest.is_empty() {
            let (count, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
            let after = after.trim_start();
            let (unit, after) = after.split_at(after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len()));
            let place = UNITS.iter().zip(&mut counts).find(|(words, _)| words.contains(&unit));
            let (count, (_, place)) = count.parse::<u16>().ok().zip(place).ok_or_else(|| invalid("is not valid"))?;
            if place.replace(count).is_some() {
                return Err(invalid("has a unit twice"));
            }
            rest = after.trim_start_matches(is_separator);
        }
        let keep = Self(counts.map(Option::unwrap_or_default));
        if keep.total() == 0 {
            return Err(invalid("keeps no point"));
        }
        Ok(keep)
    }
}

impl fmt::Display for Keep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let used = self.0.iter().zip(UNITS).filter(|(count, _)| **count > 0);
        let parts: Vec<String> =
            used.map(|(count, words)| format!("{count}{}", words.first().unwrap_or(&""))).collect();
        f.write_str(&parts.join(","))
    }
}
