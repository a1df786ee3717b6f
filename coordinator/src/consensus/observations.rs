//! Problems that only one member sees, such as a caller that it refused. They are kept in memory for a limited time, and
//! reach `sdm status` on any member through the pings.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1::Observation;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// The entries are limited, because remote callers choose the subjects, and every ping carries all entries.
const ENTRIES_MAX: usize = 64;

/// By reason and subject, each with the time at which it expires.
type Entries = BTreeMap<(String, String), (u64, Observation)>;

#[derive(Debug, Default)]
pub(crate) struct Observations(Mutex<Entries>);

impl Observations {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a problem for `kept_ms`. It is logged only if it is new, because its cause may repeat many times a second.
    pub fn record(&self, subject: &str, problem: &Refusal, now_ms: u64, kept_ms: u64) {
        let mut entries = self.entries();
        entries.retain(|_, (until_ms, _)| *until_ms > now_ms);
        let key = (problem.reason.clone(), subject.to_owned());
        if !entries.contains_key(&key) {
            if entries.len() >= ENTRIES_MAX {
                return;
            }
            tracing::warn!(reason = problem.reason, "{}; {}", problem.message, problem.hint);
        }
        let observation = Observation {
            reason: problem.reason.clone(),
            message: problem.message.to_string(),
            hint: problem.hint.to_string(),
        };
        entries.insert(key, (now_ms.saturating_add(kept_ms), observation));
    }

    pub fn clear(&self, reason: Reason, subject: &str) {
        self.entries().remove(&(reason.to_string(), subject.to_owned()));
    }

    pub fn current(&self, now_ms: u64) -> Vec<Observation> {
        let entries = self.entries();
        entries.values().filter(|(until_ms, _)| *until_ms > now_ms).map(|(_, entry)| entry.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::refusal::Class;

    #[test]
    fn a_problem_is_listed_once_until_it_expires_or_is_cleared() {
        let observations = Observations::default();
        let problem = Refusal::new(Class::Denied, Reason::SecondCluster, "it calls");
        for (subject, now_ms) in [("a", 0), ("b", 0), ("a", 50)] {
            observations.record(subject, &problem, now_ms, 100);
        }
        assert_eq!([99, 100, 150].map(|now_ms| observations.current(now_ms).len()), [2, 1, 0]);
        observations.clear(Reason::SecondCluster, "a");
        assert_eq!(observations.current(100), []);
    }
}
