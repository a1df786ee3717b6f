//! The steps of a host's preparation, and their report.

use crate::output::Report;
use crate::output::one_line;
use serde::Serialize;
use std::io;
use std::time::Duration;
use std::time::Instant;

/// A daemon may apply a change shortly after its command has ended.
const EFFECT_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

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

    /// A path that was never connected, as after a failure at boot, is in no list of paths.
    pub fn warn_of_single_path(&mut self, device: &str, paths: usize, hint: &str) {
        if paths == 1 {
            self.warn("single_path", format!("{device} has only one path"), format!("if it should have more: {hint}"));
        }
    }

    /// A requirement that `change` meets. `is_met` examines the host, before the change and after it.
    pub fn ensure(
        &mut self,
        name: &'static str,
        requirement: &str,
        is_met: impl Fn() -> bool,
        change: impl FnOnce() -> io::Result<()>,
    ) -> bool {
        let result = if is_met() {
            Ok(State::Ok)
        } else if !self.may_change {
            Err(self.prepare.clone())
        } else if let Err(error) = change() {
            Err(error.to_string())
        } else if becomes_true(EFFECT_WAIT, is_met) {
            Ok(State::Changed)
        } else {
            Err("the change was made, but has no effect; another setting may override it, or `journalctl -e` shows a \
                 service that failed"
                .to_owned())
        };
        self.record(name, requirement, result)
    }

    /// The command that makes the changes.
    pub fn prepare_command(&self) -> String {
        self.prepare.clone()
    }
}

/// Polls a condition until it holds, or the time is over.
pub fn becomes_true(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + limit;
    while !condition() {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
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
