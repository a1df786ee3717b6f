//! Runs all checks on a history.
//!
//! An unanswered operation may take effect later or never, but not after a later response in its session. A run fails
//! if all searches, or more than one in 50, are undecided. A kept history of more than 100,000 events is truncated, and
//! therefore undecided.

use super::catalog_history::disks_of;
use super::catalog_model::CatalogModel;
use super::intervals::Interval;
use super::intervals::Model;
use super::lock_history::locks_of;
use super::lock_model::LockModel;
use super::oracles;
use super::oracles::Broken;
use super::verdict::Verdict;
use super::wgl;
use crate::history::Event;
use crate::history::Guarantee;
use crate::history::History;
use crate::history::pair;
use serde_json::json;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub struct CheckOutcome {
    pub broken: Vec<Broken>,
    /// The checks that were undecided, and why.
    pub unknown: Vec<String>,
    pub operations: usize,
    /// How many locks and disk groups were linearized.
    pub in_order: usize,
    /// How many operations those had.
    pub ordered: usize,
}

/// At most one history in this many may be undecided.
const UNDECIDED_ONE_OF: u64 = 50;

/// Whether enough histories (seeds, or chunks of one run) were decided for a pass.
pub fn is_decided(undecided: u64, histories: u64) -> bool {
    undecided == 0 || (undecided < histories && undecided <= histories.div_ceil(UNDECIDED_ONE_OF))
}

/// Checks the events since the last call, and records the findings. All clients must be paused.
pub fn check_chunk(history: &History, steps_max: u64) {
    history.record().counts.chunks += 1;
    let Some(events) = history.take_chunk() else {
        history.record().counts.undecided += 1;
        return;
    };
    let check_outcome = check_events(&events, steps_max);
    for (guarantee, what) in check_outcome.broken {
        history.violated(guarantee, what);
    }
    for what in &check_outcome.unknown {
        history.event("info", "checker", "undecided", "", json!(what));
    }
    let counts = &mut history.record().counts;
    counts.ordered += u64::try_from(check_outcome.ordered).unwrap_or(u64::MAX);
    counts.undecided += u64::from(!check_outcome.unknown.is_empty());
}

/// Checks a history, with at most `steps_max` search steps per lock or disk group.
pub fn check_history(events: &[Event], steps_max: u64) -> CheckOutcome {
    if let Some(first) = events.first().filter(|first| first.index != 0) {
        let unknown = vec![format!("the history starts at event {}, so earlier events are missing", first.index)];
        return CheckOutcome { unknown, ..CheckOutcome::default() };
    }
    check_events(events, steps_max)
}

fn check_events(events: &[Event], steps_max: u64) -> CheckOutcome {
    let mut check_outcome = CheckOutcome::default();
    let operations = match pair(events) {
        Ok(operations) => operations,
        // The recorder has a bug, so no other check is meaningful.
        Err(error) => {
            check_outcome.broken.push((Guarantee::Linearizable, format!("malformed history: {error}")));
            return check_outcome;
        }
    };
    check_outcome.operations = operations.len();
    check_outcome.broken = oracles::look(&operations);
    check_outcome.order("lock", &LockModel, locks_of(events, &operations), steps_max);
    check_outcome.order("disks", &CatalogModel, disks_of(&operations), steps_max);
    check_outcome
}

impl CheckOutcome {
    fn order<M: Model>(
        &mut self,
        what: &str,
        model: &M,
        objects: BTreeMap<String, Vec<Interval<M::Op>>>,
        steps_max: u64,
    ) {
        for (name, intervals) in objects {
            match wgl::search(model, &intervals, steps_max) {
                Verdict::Linearizable => {
                    self.in_order += 1;
                    self.ordered += intervals.len();
                }
                Verdict::Violated(why) => self.broken.push((Guarantee::Linearizable, format!("{what} {name}: {why}"))),
                Verdict::Unknown { steps } => {
                    let count = intervals.len();
                    self.unknown.push(format!("{what} {name}: {count} operations, undecided after {steps} steps"));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Grant;
    use sdm_proto::token::Token;

    const STEPS: u64 = 1_000;

    fn granted(history: &History, client: &str, session: u64, index: u64) {
        let token = Token { epoch: 1, index, ordinal: 0 };
        history.event("invoke", client, "acquire", "user/a", json!({ "session": session, "sequence": 1 }));
        let response = json!({ "lock": index.to_string(), "token": token.to_string() });
        history.event("ok", client, "acquire", "user/a", response);
    }

    #[test]
    fn undecided_result_passes_only_as_an_exception() {
        assert!(is_decided(0, 1) && is_decided(1, 5) && is_decided(2, 100));
        assert!(!is_decided(1, 1) && !is_decided(2, 50) && !is_decided(3, 100));
    }

    #[test]
    fn lock_holder_carries_over_to_the_next_chunk() {
        let history = History::new(2);
        granted(&history, "1", 7, 4);
        let token = Token { epoch: 1, index: 4, ordinal: 0 };
        let grant = Grant { lock: "4".to_owned(), token, resource: "user/a".to_owned() };
        history.record().sessions[0].held.insert("4".to_owned(), grant);
        check_chunk(&history, STEPS);
        assert_eq!((history.violations().len(), history.record().counts.ordered), (0, 1));
        // The first client never released it.
        granted(&history, "2", 8, 5);
        check_chunk(&history, STEPS);
        let broken: Vec<Guarantee> = history.violations().iter().map(|violation| violation.guarantee).collect();
        assert_eq!(broken, [Guarantee::Linearizable]);
    }
}
