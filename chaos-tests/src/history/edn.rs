//! Writes events as EDN, one operation map per line, for Knossos and Elle. Those tools treat a process with an unknown
//! outcome as crashed, so it continues under a new number. Process names become numbers in operations and keywords in
//! notes.

use super::event::Event;
use super::event::Kind;
use super::event::Process;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Write;

/// Turns the events of operations into lines, one after the other.
#[derive(Debug, Default)]
pub struct Edn {
    numbers: BTreeMap<Process, u64>,
    next: u64,
}

impl Edn {
    /// Formats an event with this function name and EDN value.
    pub fn line(&mut self, event: &Event, f: &str, value: &str) -> String {
        let fields = fields(event, &self.number(event).to_string(), f, value);
        match event.kind {
            Kind::Invoke | Kind::Ok => format!("{{{fields}}}"),
            Kind::Fail | Kind::Info => format!("{{{fields}, :error {}}}", edn(&event.value)),
        }
    }

    fn number(&mut self, event: &Event) -> u64 {
        let next = &mut self.next;
        let number = *self.numbers.entry(event.process.clone()).or_insert_with(|| {
            *next += 1;
            *next - 1
        });
        if event.kind == Kind::Info {
            self.numbers.remove(&event.process);
        }
        number
    }
}

/// Formats an event that belongs to no operation.
pub fn note(event: &Event) -> String {
    format!("{{{}}}", fields(event, &keyword(&event.process.to_string()), &event.f, &edn(&event.value)))
}

fn fields(event: &Event, process: &str, f: &str, value: &str) -> String {
    let kind = match event.kind {
        Kind::Invoke => ":invoke",
        Kind::Ok => ":ok",
        Kind::Fail => ":fail",
        Kind::Info => ":info",
    };
    let (index, time, f) = (event.index, event.time, keyword(f));
    format!(":index {index}, :time {time}, :type {kind}, :process {process}, :f {f}, :value {value}")
}

fn keyword(text: &str) -> String {
    let sound = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '-' };
    format!(":{}", text.chars().map(sound).collect::<String>())
}

/// A keyword if the name is a valid one. Otherwise a string, so that a lock name still equals its operation key.
fn field(name: &str) -> String {
    let keyword = keyword(name);
    if keyword.strip_prefix(':') == Some(name) { keyword } else { quoted(name) }
}

pub fn quoted(text: &str) -> String {
    let mut to = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => to.push_str("\\\""),
            '\\' => to.push_str("\\\\"),
            '\n' => to.push_str("\\n"),
            '\r' => to.push_str("\\r"),
            '\t' => to.push_str("\\t"),
            c => to.push(c),
        }
    }
    to.push('"');
    to
}

pub fn edn(value: &Value) -> String {
    match value {
        Value::Null => "nil".to_owned(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::String(text) => quoted(text),
        Value::Array(items) => format!("[{}]", items.iter().map(edn).collect::<Vec<_>>().join(" ")),
        Value::Object(fields) => {
            let mut to = String::from("{");
            for (number, (name, value)) in fields.iter().enumerate() {
                let comma = if number == 0 { "" } else { ", " };
                // Writing to a string does not fail.
                let _ = write!(to, "{comma}{} {}", field(name), edn(value));
            }
            to.push('}');
            to
        }
    }
}
