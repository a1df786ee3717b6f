//! Exports a history for Porcupine as JSON lines that map to `porcupine.Event{ClientId, Kind, Value, Id}`. Failed
//! operations are omitted. An unknown operation returns at the end, marked `unknown`, and the model must accept it with
//! or without its effect.

use super::operation::Operation;
use super::operation::Outcome;
use serde_json::Value;
use serde_json::json;
use std::collections::BTreeMap;

pub fn lines(operations: &[Operation]) -> Vec<Value> {
    let mut clients = BTreeMap::new();
    let mut at: Vec<(usize, Value)> = Vec::new();
    let mut open = Vec::new();
    for (id, operation) in operations.iter().enumerate() {
        let unknown = matches!(operation.outcome, Outcome::Unknown(_));
        if matches!(operation.outcome, Outcome::Failed(_)) {
            continue;
        }
        let next = clients.len();
        // An operation that never returns needs its own client, because each client has one open operation.
        let client = if unknown { operations.len() + id } else { *clients.entry(&operation.process).or_insert(next) };
        let input = json!({ "f": operation.f, "value": operation.requested });
        at.push((
            operation.invoked,
            json!({ "kind": "call", "id": id, "client": client, "key": operation.key, "value": input }),
        ));
        let output = json!({ "unknown": unknown, "value": operation.result() });
        let back = json!({ "kind": "return", "id": id, "client": client, "key": operation.key, "value": output });
        match operation.completed.filter(|_| !unknown) {
            Some(place) => at.push((place, back)),
            None => open.push(back),
        }
    }
    at.sort_by_key(|(place, _)| *place);
    at.into_iter().map(|(_, line)| line).chain(open).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Process;

    fn operation(process: u64, outcome: Outcome, invoked: usize, completed: Option<usize>) -> Operation {
        let (process, f, key, requested) = (Process::Number(process), "write".to_owned(), "r".to_owned(), json!(1));
        Operation { process, f, key, requested, outcome, invoked, index: 0, time: 0, completed }
    }

    #[test]
    fn known_outcomes_return_in_place_unknown_last_and_failed_are_omitted() {
        let lines = lines(&[
            operation(5, Outcome::Unknown(json!("lost")), 0, Some(1)),
            operation(6, Outcome::Done(json!(2)), 2, Some(3)),
            operation(6, Outcome::Failed(json!("no")), 4, Some(5)),
        ]);
        let exported: Vec<_> =
            lines.iter().map(|line| (line["kind"].as_str().unwrap(), line["id"].as_u64().unwrap())).collect();
        assert_eq!(exported, [("call", 0), ("call", 1), ("return", 1), ("return", 0)]);
        assert_eq!(lines[3]["value"]["unknown"], json!(true));
        assert_ne!(lines[0]["client"], lines[1]["client"]);
    }
}
