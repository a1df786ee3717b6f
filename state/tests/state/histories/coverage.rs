//! Counts the cases that histories reach. Histories in which nothing of interest happens would prove nothing.

use std::collections::BTreeMap;

/// Each case, with the number of histories that reached it.
#[derive(Debug, Default)]
pub struct Coverage(BTreeMap<String, u64>);

impl Coverage {
    /// Records a case of one history.
    pub fn reach(&mut self, case: impl Into<String>) {
        self.0.insert(case.into(), 1);
    }

    pub fn has_reached(&self, case: &str) -> bool {
        self.0.contains_key(case)
    }

    pub fn merge(&mut self, other: Self) {
        for (case, histories) in other.0 {
            *self.0.entry(case).or_default() += histories;
        }
    }

    #[track_caller]
    pub fn assert_reached(&self, cases: &[&str]) {
        let missing: Vec<_> = cases.iter().filter(|case| !self.0.contains_key(**case)).collect();
        assert!(missing.is_empty(), "no history has reached {missing:?}: {:?}", self.0);
    }
}
