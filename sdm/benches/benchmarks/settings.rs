//! Reads a benchmark's settings from environment variables.

use std::str::FromStr;

pub fn setting<T: FromStr>(name: &str, default: T) -> T {
    std::env::var(name).map_or(default, |text| parse(name, &text))
}

/// A list that is separated by commas. It may be empty.
pub fn list<T: FromStr>(name: &str, default: &str) -> Vec<T> {
    setting(name, default.to_owned()).split_terminator(',').map(|item| parse(name, item)).collect()
}

fn parse<T: FromStr>(name: &str, text: &str) -> T {
    text.parse().unwrap_or_else(|_| panic!("{name} has the invalid value {text:?}"))
}
