//! Histories in EDN, one operation map a line, as Knossos and Elle read them. A process that was not told how something
//! ended has crashed for them and never acts again, so it goes on under another number; names become numbers, except
//! the nemesis, an observer and whoever else asks for nothing, which become keywords. What is done on a key has the
//! value `[key value]`, as Jepsen's `independent` takes histories apart.

use super::event::Event;
use super::event::Kind;
use super::event::Process;
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fmt::Write;

/// Turns events into lines, one after the other.
#[derive(Debug)]
pub struct Edn {
    clients: BTreeSet<Process>,
    numbers: BTreeMap<Process, u64>,
    next: u64,
}

impl Edn {
    /// For these events: who asks for something is a client.
    pub fn new(events: &[Event]) -> Self {
        let asking = events.iter().filter(|event| event.kind == Kind::Invoke);
        Self { clients: asking.map(|event| event.process.clone()).collect(), numbers: BTreeMap::new(), next: 0 }
    }

    /// The line of this event.
    pub fn line(&mut self, event: &Event) -> String {
        let mut value = edn(&event.value);
        if self.clients.contains(&event.process) && !event.key.is_empty() {
            value = format!("[{} {value}]", quoted(&event.key));
        }
        self.line_as(event, &event.f, &value)
    }

    /// The same with another function, and another value in EDN.
    pub fn line_as(&mut self, event: &Event, f: &str, value: &str) -> String {
        let process = self.process(event);
        let kind = match event.kind {
            Kind::Invoke => ":invoke",
            Kind::Ok => ":ok",
            Kind::Fail => ":fail",
            Kind::Info => ":info",
        };
        format!(
            "{{:index {}, :time {}, :type {kind}, :process {process}, :f {}, :value {value}}}",
            event.index,
            event.time,
            keyword(f)
        )
    }

    fn process(&mut self, event: &Event) -> String {
        if !self.clients.contains(&event.process) {
            return keyword(&event.process.to_string());
        }
        let next = &mut self.next;
        let number = *self.numbers.entry(event.process.clone()).or_insert_with(|| {
            *next += 1;
            *next - 1
        });
        if event.kind == Kind::Info {
            self.numbers.remove(&event.process);
        }
        number.to_string()
    }
}

/// A keyword of whatever text.
fn keyword(text: &str) -> String {
    let sound = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '-' };
    format!(":{}", text.chars().map(sound).collect::<String>())
}

/// A string in EDN.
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

/// A JSON value in EDN; fields become keywords.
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
                let _ = write!(to, "{comma}{} {}", keyword(name), edn(value));
            }
            to.push('}');
            to
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn event(kind: Kind, process: &str, f: &str, value: Value) -> Event {
        Event { index: 4, time: 9, kind, process: Process::of(process), f: f.into(), key: "r".into(), value }
    }

    fn lines(events: &[Event]) -> Vec<String> {
        let mut edn = Edn::new(events);
        events.iter().map(|event| edn.line(event)).collect()
    }

    #[test]
    fn knossos_gets_op_maps_and_a_new_process_after_an_unknown_end() {
        let events = [
            event(Kind::Invoke, "a.0", "write", json!(3)),
            event(Kind::Info, "nemesis", "partition", json!({ "cut": ["m1"] })),
            event(Kind::Info, "a.0", "write", json!("no answer \"in time\"")),
            event(Kind::Invoke, "a.0", "read", json!(null)),
        ];
        assert_eq!(
            lines(&events),
            [
                r#"{:index 4, :time 9, :type :invoke, :process 0, :f :write, :value ["r" 3]}"#,
                r#"{:index 4, :time 9, :type :info, :process :nemesis, :f :partition, :value {:cut ["m1"]}}"#,
                r#"{:index 4, :time 9, :type :info, :process 0, :f :write, :value ["r" "no answer \"in time\""]}"#,
                r#"{:index 4, :time 9, :type :invoke, :process 1, :f :read, :value ["r" nil]}"#,
            ]
        );
    }
}
