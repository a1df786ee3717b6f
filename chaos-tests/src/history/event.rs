//! One event of a history: an invocation, a completion or a note.

use serde::Deserialize;
use serde::Serialize;
use serde_json::Value;
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Invoke,
    /// The operation took effect.
    Ok,
    /// The operation did not take effect and never will.
    Fail,
    /// The operation may have taken effect, or may do so later. Without an invocation, this is a note.
    Info,
}

/// A client, the nemesis, an observer or a checker. A process has at most one open operation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Process {
    Number(u64),
    /// A client by its name, the nemesis, an observer, a checker.
    Name(String),
}

impl Process {
    /// The process of this name, which may be a number.
    pub fn of(name: &str) -> Self {
        name.parse().map_or_else(|_| Process::Name(name.to_owned()), Process::Number)
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Process::Number(number) => number.fmt(f),
            Process::Name(name) => name.fmt(f),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// Increases by one with each event.
    pub index: u64,
    /// Nanoseconds on the recorder's clock.
    pub time: u64,
    #[serde(rename = "type")]
    pub kind: Kind,
    pub process: Process,
    /// The operation's name.
    pub f: String,
    /// The lock or disk, or empty.
    #[serde(default)]
    pub key: String,
    /// The arguments or the result.
    #[serde(default)]
    pub value: Value,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_round_trips_in_jepsen_format() {
        let line =
            r#"{"index":7,"time":12,"type":"ok","process":3,"f":"acquire","key":"vol-7","value":{"token":"1-5-0"}}"#;
        let event: Event = serde_json::from_str(line).expect("an event");
        assert_eq!((event.kind, &event.process), (Kind::Ok, &Process::Number(3)));
        assert_eq!(serde_json::to_string(&event).expect("a line"), line);
    }

    #[test]
    fn numeric_process_name_is_a_number() {
        assert_eq!(Process::of("12"), Process::Number(12));
        assert_eq!(Process::of("nemesis"), Process::Name("nemesis".to_owned()));
    }
}
