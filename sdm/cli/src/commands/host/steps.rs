//! The steps of a host's preparation, and their report.

use crate::output::Report;
use crate::output::one_line;
use serde::Serialize;
use std::io;

#[derive(Serialize)]
pub struct Steps {
    prepared: bool,
    items: Vec<Step>,
    #[serde(skip)]
    may_change: bool,
    /// The command that makes the changes.
    #[serde(skip)]
    prepare: String,
}

#[derive(Serialize)]
struct Step {
    name: &'static str,
    state: State,
    /// What a prepared host has, or what a warning is about.
    requirement: String,
    hint: Option<String>,
}

#[derive(Serialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Ok,
    Changed,
    Missing,
    /// The host works, but at a risk.
    Warning,
}

impl Steps {
    pub fn new(may_change: bool, prepare: String) -> Self {
        Self { prepared: true, items: Vec::new(), may_change, prepare }
    }

    pub fn is_prepared(&self) -> bool {
        self.prepared
    }

    /// Records a step. An error is the hint for what is missing. Returns whether the requirement is met.
    pub fn record(&mut self, name: &'static str, requirement: &str, result: Result<State, String>) -> bool {
        // Several LUNs have requirements in common.
        if let Some(known) = self.items.iter().find(|step| step.name == name && step.requirement == requirement) {
            return known.state != State::Missing;
        }
        let (state, hint) = match result {
            Ok(state) => (state, None),
            Err(hint) => (State::Missing, Some(hint)),
        };
        self.prepared &= state != State::Missing;
        self.items.push(Step { name, state, requirement: requirement.to_owned(), hint });
        state != State::Missing
    }

    /// A requirement that only the operator can meet.
    pub fn require(&mut self, name: &'static str, requirement: &str, is_met: bool, hint: &str) -> bool {
        self.record(name, requirement, if is_met { Ok(State::Ok) } else { Err(hint.to_owned()) })
    }

    /// A risk that only the operator can end. The host still counts as prepared.
    pub fn warn(&mut self, name: &'static str, risk: String, hint: String) {
        self.items.push(Step { name, state: State::Warning, requirement: risk, hint: Some(hint) });
    }

    /// A requirement that `change` meets.
    pub fn ensure(
        &mut self,
        name: &'static str,
        requirement: &str,
        is_met: bool,
        change: impl FnOnce() -> io::Result<()>,
    ) -> bool {
        let result = if is_met {
            Ok(State::Ok)
        } else if self.may_change {
            change().map(|()| State::Changed).map_err(|error| error.to_string())
        } else {
            Err(self.prepare.clone())
        };
        self.record(name, requirement, result)
    }
}

impl Report for Steps {
    fn text(&self) -> String {
        let mut text = String::new();
        for Step { state, requirement, hint, .. } in &self.items {
            let state = match state {
                State::Ok => "ok",
                State::Changed => "changed",
                State::Missing => "MISSING",
                State::Warning => "WARNING",
            };
            text += &format!("{state:<8} {}\n", one_line(requirement));
            if let Some(hint) = hint {
                text += &format!("{:<8} hint: {}\n", "", one_line(hint));
            }
        }
        text + if self.prepared { "this host is prepared\n" } else { "this host is not prepared\n" }
    }
}
