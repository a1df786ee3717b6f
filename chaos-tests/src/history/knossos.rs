//! Exports a history for Knossos; the user supplies the model.
//!
//! Knossos shows the model only the value of an `ok`, so that value holds both arguments and result. A `fail` must
//! repeat the value of its `invoke`, so the reason goes in `:error`. Keyed operations have the value `[key value]`, as
//! Jepsen's `independent` expects.

use super::edn;
use super::edn::Edn;
use super::event::Event;
use super::event::Kind;
use super::operation::Operation;
use serde_json::json;
use std::collections::BTreeMap;

/// One line per event. `operations` are the same events, paired.
pub fn lines(events: &[Event], operations: &[Operation]) -> Vec<String> {
    let mut by_place = BTreeMap::new();
    for operation in operations {
        by_place.insert(operation.invoked, operation);
        by_place.extend(operation.completed.map(|place| (place, operation)));
    }
    let mut edn = Edn::default();
    let line = |(place, event): (usize, &Event)| {
        let Some(operation) = by_place.get(&place) else { return edn::note(event) };
        let value = match event.kind {
            Kind::Ok => json!({ "asked": operation.requested, "told": event.value }),
            _ => json!({ "asked": operation.requested }),
        };
        let value = if operation.key.is_empty() { value } else { json!([operation.key, value]) };
        edn.line(event, &operation.f, &edn::edn(&value))
    };
    events.iter().enumerate().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Process;
    use crate::history::operation::pair;
    use serde_json::Value;

    fn event(kind: Kind, process: &str, f: &str, value: Value) -> Event {
        Event { index: 4, time: 9, kind, process: Process::of(process), f: f.into(), key: "r".into(), value }
    }

    #[test]
    fn completion_repeats_the_request_and_unknown_outcome_ends_its_process() {
        let events = [
            event(Kind::Invoke, "a.0", "write", json!(3)),
            event(Kind::Info, "nemesis", "partition", json!({ "cut": ["m1"] })),
            event(Kind::Info, "a.0", "write", json!("no answer \"in time\"")),
            event(Kind::Invoke, "a.0", "write", json!(4)),
            event(Kind::Fail, "a.0", "write", json!("LOCKED")),
            event(Kind::Info, "a.0", "rests", json!(null)),
            event(Kind::Invoke, "a.0", "read", json!(null)),
            event(Kind::Ok, "a.0", "read", json!({ "user/a": 3 })),
        ];
        let expected = [
            r#":invoke, :process 0, :f :write, :value ["r" {:asked 3}]"#,
            r#":info, :process :nemesis, :f :partition, :value {:cut ["m1"]}"#,
            r#":info, :process 0, :f :write, :value ["r" {:asked 3}], :error "no answer \"in time\"""#,
            r#":invoke, :process 1, :f :write, :value ["r" {:asked 4}]"#,
            r#":fail, :process 1, :f :write, :value ["r" {:asked 4}], :error "LOCKED""#,
            r":info, :process :a.0, :f :rests, :value nil",
            r#":invoke, :process 1, :f :read, :value ["r" {:asked nil}]"#,
            r#":ok, :process 1, :f :read, :value ["r" {:asked nil, :told {"user/a" 3}}]"#,
        ];
        let lines = lines(&events, &pair(&events).expect("they pair"));
        assert_eq!(lines, expected.map(|rest| format!("{{:index 4, :time 9, :type {rest}}}")));
    }
}
