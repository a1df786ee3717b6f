//! Pairs each invocation with the completion of the same process to form an operation.

use super::event::Event;
use super::event::Kind;
use super::event::Process;
use serde_json::Value;
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// It took effect between its two events, with this result.
    Done(Value),
    /// It did not take effect and never will, for this reason.
    Failed(Value),
    /// It may take effect at any time after its invocation, or never.
    Unknown(Value),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Operation {
    pub process: Process,
    pub f: String,
    pub key: String,
    /// The arguments.
    pub requested: Value,
    pub outcome: Outcome,
    /// The position of the invocation in the history, counted from 0.
    pub invoked: usize,
    /// The event index of the invocation.
    pub index: u64,
    /// The time of the invocation in nanoseconds.
    pub time: u64,
    /// The position of the completion, if the history has one.
    pub completed: Option<usize>,
}

impl Operation {
    pub fn requested_str(&self, field: &str) -> Option<String> {
        self.requested.get(field).and_then(as_text)
    }

    pub fn result_str(&self, field: &str) -> Option<String> {
        self.result().and_then(|value| value.get(field)).and_then(as_text)
    }

    /// The result, unless the outcome is unknown.
    pub fn result(&self) -> Option<&Value> {
        match &self.outcome {
            Outcome::Done(value) | Outcome::Failed(value) => Some(value),
            Outcome::Unknown(_) => None,
        }
    }

    pub fn is_done(&self) -> bool {
        matches!(self.outcome, Outcome::Done(_))
    }
}

/// A string or number as a string.
fn as_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PairingError {
    #[error("event {index}: {process} completes {f:?} without having invoked it")]
    NotAsked { index: u64, process: Process, f: String },
    #[error("event {index}: {process} completes {f:?}, but had invoked {requested:?}")]
    OtherAsked { index: u64, process: Process, f: String, requested: String },
    #[error("event {index}: {process} invokes {f:?} before {requested:?} has completed")]
    TwoAtOnce { index: u64, process: Process, f: String, requested: String },
}

/// The operations of a history in invocation order. One without a completion is unknown. Notes are omitted.
pub fn pair(events: &[Event]) -> Result<Vec<Operation>, PairingError> {
    let mut operations: Vec<Operation> = Vec::new();
    let mut open: BTreeMap<&Process, usize> = BTreeMap::new();
    for (place, event) in events.iter().enumerate() {
        let (index, process, f) = (event.index, event.process.clone(), event.f.clone());
        if event.kind == Kind::Invoke {
            if let Some(before) = open.insert(&event.process, operations.len()) {
                let requested = operations.get(before).map(|before| before.f.clone()).unwrap_or_default();
                return Err(PairingError::TwoAtOnce { index, process, f, requested });
            }
            operations.push(Operation {
                process,
                f,
                key: event.key.clone(),
                requested: event.value.clone(),
                outcome: Outcome::Unknown(Value::Null),
                invoked: place,
                index,
                time: event.time,
                completed: None,
            });
            continue;
        }
        let Some(operation) = open.remove(&event.process).and_then(|at| operations.get_mut(at)) else {
            match event.kind {
                Kind::Info => continue,
                _ => return Err(PairingError::NotAsked { index, process, f }),
            }
        };
        if operation.f != f {
            return Err(PairingError::OtherAsked { index, process, f, requested: operation.f.clone() });
        }
        let value = event.value.clone();
        operation.completed = Some(place);
        operation.outcome = match event.kind {
            Kind::Ok => Outcome::Done(value),
            Kind::Fail => Outcome::Failed(value),
            Kind::Invoke | Kind::Info => Outcome::Unknown(value),
        };
    }
    Ok(operations)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(lines: &[(&str, &str, &str)]) -> Vec<Event> {
        let event = |(index, (kind, process, f)): (usize, &(&str, &str, &str))| {
            let kind = serde_json::from_value(Value::from(*kind)).expect("a kind");
            let (index, f) = (index as u64, (*f).to_owned());
            Event { index, time: index, kind, process: Process::of(process), f, key: "k".into(), value: Value::Null }
        };
        lines.iter().enumerate().map(event).collect()
    }

    #[test]
    fn operations_are_paired_by_process_and_notes_are_left_out() {
        let paired = pair(&events(&[
            ("invoke", "1", "write"),
            ("info", "nemesis", "partition"),
            ("invoke", "2", "read"),
            ("ok", "1", "write"),
            ("info", "2", "read"),
            ("invoke", "1", "read"),
        ]));
        let paired = paired.expect("sound events");
        let ends: Vec<_> = paired.iter().map(|operation| (operation.invoked, operation.completed)).collect();
        assert_eq!(ends, [(0, Some(3)), (2, Some(4)), (5, None)]);
        assert!(paired[0].is_done());
        assert!(matches!(paired[1].outcome, Outcome::Unknown(_)));
        assert!(matches!(paired[2].outcome, Outcome::Unknown(_)), "its end is not in the history");
    }

    #[test]
    fn overlapping_or_unmatched_events_of_a_process_are_refused() {
        let two = pair(&events(&[("invoke", "1", "write"), ("invoke", "1", "read")]));
        assert!(matches!(two, Err(PairingError::TwoAtOnce { index: 1, .. })));
        assert!(matches!(pair(&events(&[("ok", "1", "write")])), Err(PairingError::NotAsked { index: 0, .. })));
        let other = pair(&events(&[("invoke", "1", "write"), ("ok", "1", "read")]));
        assert!(matches!(other, Err(PairingError::OtherAsked { index: 1, .. })));
    }
}
