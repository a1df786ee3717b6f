//! Exports a history for Elle's rw-register model. Each lock is a register: a grant writes its token, and a lock
//! listing reads all held tokens atomically. Elle needs unique, known values, so releases, free locks and grants with
//! unknown tokens are omitted.

use super::edn;
use super::operation::Operation;
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The EDN micro-operations of each event that is a transaction, by position in the history.
pub fn transactions(operations: &[Operation]) -> BTreeMap<usize, String> {
    let grants: BTreeSet<(String, String)> = operations.iter().filter_map(grant).collect();
    let mut found = BTreeMap::new();
    for operation in operations {
        let Some(completed) = operation.completed else { continue };
        let (mut requested, mut completion) = (Vec::new(), Vec::new());
        if let Some((lock, token)) = grant(operation) {
            requested.push(format!("[:w {lock} {token}]"));
            completion.clone_from(&requested);
        }
        for (lock, token) in held(operation).filter(|seen| grants.contains(seen)) {
            requested.push(format!("[:r {lock} nil]"));
            completion.push(format!("[:r {lock} {token}]"));
        }
        if !requested.is_empty() {
            found.insert(operation.invoked, format!("[{}]", requested.join(" ")));
            found.insert(completed, format!("[{}]", completion.join(" ")));
        }
    }
    found
}

fn grant(operation: &Operation) -> Option<(String, String)> {
    let response = operation.result().filter(|_| operation.f == "acquire" && operation.is_done())?;
    Some((edn::quoted(&operation.key), edn::edn(response.get("token")?)))
}

/// The locks and tokens that a list showed, in EDN.
fn held(operation: &Operation) -> impl Iterator<Item = (String, String)> {
    let response = operation.result().filter(|_| operation.f == "locks");
    let rows = response.and_then(|response| response.get("held")).and_then(Value::as_object).into_iter().flatten();
    rows.filter_map(|(lock, row)| Some((edn::quoted(lock), edn::edn(row.get("token")?))))
}
