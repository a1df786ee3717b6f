//! Checks that need no search: tokens increase and are unique, repeated requests get the same response, and no read
//! returns a revision older than one acknowledged before the read began.

use super::lock_history::token_of;
use crate::history::Guarantee;
use crate::history::Operation;
use crate::history::Outcome;
use sdm_proto::token::Token;
use serde_json::Value;
use std::collections::BTreeMap;

pub type Broken = (Guarantee, String);

pub fn look(operations: &[Operation]) -> Vec<Broken> {
    let mut broken = tokens(operations);
    broken.extend(answered_once(operations));
    broken.extend(revisions(operations));
    broken
}

/// All invocations and completions in history order, as (position, is completion, operation).
fn moments(operations: &[Operation]) -> Vec<(usize, bool, &Operation)> {
    let requested = operations.iter().map(|operation| (operation.invoked, false, operation));
    let completions = operations.iter().filter_map(|operation| Some((operation.completed?, true, operation)));
    let mut moments: Vec<_> = requested.chain(completions).collect();
    moments.sort_by_key(|(place, ..)| *place);
    moments
}

fn token(operation: &Operation) -> Option<Token> {
    match &operation.outcome {
        Outcome::Done(response) if operation.f == "acquire" => {
            response.get("token").and_then(token_of).or_else(|| token_of(response))
        }
        _ => None,
    }
}

/// Each token must be unique, and greater than all that were acknowledged before its request.
fn tokens(operations: &[Operation]) -> Vec<Broken> {
    let mut broken = Vec::new();
    let mut given: BTreeMap<Token, &Operation> = BTreeMap::new();
    let mut floors: BTreeMap<usize, Token> = BTreeMap::new();
    let mut newest = Token::default();
    for (_, is_completion, operation) in moments(operations) {
        let Some(token) = token(operation) else { continue };
        if !is_completion {
            floors.insert(operation.invoked, newest);
            continue;
        }
        if let Some(other) = given.insert(token, operation) {
            let what = format!("token {token} was granted twice: {} and {}", describe(other), describe(operation));
            broken.push((Guarantee::Tokens, what));
        }
        let floor = floors.get(&operation.invoked).copied().unwrap_or_default();
        if token < floor {
            let what = format!("{} got token {token} after {floor} had been granted", describe(operation));
            broken.push((Guarantee::Tokens, what));
        }
        newest = newest.max(token);
    }
    broken
}

/// A request's idempotency key: its id, or its session and sequence number.
fn identity(operation: &Operation) -> Option<String> {
    if let Some(id) = operation.requested_str("id") {
        return Some(format!("request {id}"));
    }
    if operation.f == "begin" {
        return Some(format!("request {}", operation.key));
    }
    let (session, sequence) = (operation.requested_str("session")?, operation.requested_str("sequence")?);
    Some(format!("request {sequence} of session {session}"))
}

#[derive(PartialEq)]
struct Reply {
    answer: String,
    revision: Option<u64>,
}

fn reply_of(operation: &Operation) -> Option<Reply> {
    let value = operation.result()?;
    let field = |name: &str| value.get(name).and_then(Value::as_str).map(str::to_owned);
    let answer = match value {
        Value::String(text) => text.clone(),
        Value::Object(_) => {
            ["told", "token", "lock"].iter().filter_map(|name| field(name)).collect::<Vec<_>>().join(" ")
        }
        _ => String::new(),
    };
    Some(Reply { answer, revision: value.get("revision").and_then(Value::as_u64) })
}

/// All responses to the same request must be equal.
fn answered_once(operations: &[Operation]) -> Vec<Broken> {
    let mut broken = Vec::new();
    let mut first: BTreeMap<String, (&Operation, Reply)> = BTreeMap::new();
    for operation in operations {
        let (Some(identity), Some(now)) = (identity(operation), reply_of(operation)) else { continue };
        let Some((before, then)) = first.get(&identity) else {
            first.insert(identity, (operation, now));
            continue;
        };
        let other = then.revision.zip(now.revision).is_some_and(|(then, now)| then != now);
        if then.answer != now.answer || other {
            let what = format!(
                "{identity} was answered {:?} at {:?} ({}), and {:?} at {:?} ({})",
                then.answer,
                then.revision,
                describe(before),
                now.answer,
                now.revision,
                describe(operation)
            );
            broken.push((Guarantee::Idempotent, what));
        }
    }
    broken
}

/// The log index that a response proves to be applied.
fn index_shown(operation: &Operation) -> Option<u64> {
    let revision = operation.result().and_then(|response| response.get("revision")?.as_u64());
    revision.or(token(operation).map(|token| token.index))
}

/// A read must be at least as new as every response before its invocation. Indexes are comparable only within one
/// epoch.
fn revisions(operations: &[Operation]) -> Vec<Broken> {
    let mut epochs = operations.iter().filter_map(token).map(|token| token.epoch);
    if epochs.next().is_some_and(|first| epochs.any(|other| other != first)) {
        return Vec::new();
    }
    let mut broken = Vec::new();
    let mut floors: BTreeMap<usize, (u64, u64)> = BTreeMap::new();
    // The newest index, and the event index of the operation that returned it.
    let mut newest = (0, 0);
    for (_, is_completion, operation) in moments(operations) {
        let Some(index) = index_shown(operation) else { continue };
        if !is_completion {
            floors.insert(operation.invoked, newest);
            continue;
        }
        let (floor, by) = floors.get(&operation.invoked).copied().unwrap_or_default();
        if matches!(operation.f.as_str(), "show" | "locks") && index < floor {
            let what =
                format!("{} read revision {index}, but [{by}] had already returned {floor}", describe(operation));
            broken.push((Guarantee::Linearizable, what));
        }
        newest = newest.max((index, operation.index));
    }
    broken
}

fn describe(operation: &Operation) -> String {
    let member = operation.result_str("member").map(|member| format!(" at {member}")).unwrap_or_default();
    format!("[{}] {} {} {}{member}", operation.index, operation.process, operation.f, operation.key)
}
