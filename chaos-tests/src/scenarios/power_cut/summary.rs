//! The result line of `power-cut`: totals and violations over all clusters.

use super::PowerCut;
use super::campaign::Campaign;
use crate::checkers;
use crate::harness::loop_fs::FsKind;
use crate::history::Counts;
use crate::history::Guarantee;
use crate::history::Violation;
use std::fmt;
use std::path::PathBuf;
use std::time::Instant;

#[derive(Debug)]
pub struct Summary {
    begun: Instant,
    seed: u64,
    planted: Option<String>,
    ext4: u32,
    xfs: u32,
    all: u32,
    one: u32,
    twice: u32,
    counts: Counts,
    violations: Vec<Violation>,
    pub evidence: Option<PathBuf>,
}

impl Summary {
    pub fn new(plan: &PowerCut) -> Self {
        Self {
            begun: Instant::now(),
            seed: plan.seed,
            planted: plan.program.planted.clone(),
            ext4: 0,
            xfs: 0,
            all: 0,
            one: 0,
            twice: 0,
            counts: Counts::default(),
            violations: Vec::new(),
            evidence: None,
        }
    }

    pub fn cut(&mut self, kind: FsKind, all: bool, again: bool) {
        match kind {
            FsKind::Ext4 => self.ext4 += 1,
            FsKind::Xfs => self.xfs += 1,
        }
        *(if all { &mut self.all } else { &mut self.one }) += 1;
        self.twice += u32::from(again);
    }

    pub fn took(&mut self, campaign: &Campaign<'_>) {
        let counts = campaign.history().record().counts;
        self.counts.acknowledged += counts.acknowledged;
        self.counts.unknown += counts.unknown;
        self.counts.repeated += counts.repeated;
        self.counts.compared += counts.compared;
        self.counts.ordered += counts.ordered;
        self.counts.chunks += counts.chunks;
        self.counts.undecided += counts.undecided;
        self.violations.extend(campaign.violations());
    }

    pub fn is_broken(&self) -> bool {
        !self.violations.is_empty()
    }

    /// Whether the checkers reached a verdict often enough for a pass.
    pub fn is_decided(&self) -> bool {
        checkers::is_decided(self.counts.undecided, self.counts.chunks)
    }

    fn broken(&self, guarantees: &[Guarantee]) -> usize {
        self.violations.iter().filter(|violation| guarantees.contains(&violation.guarantee)).count()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match (&self.planted, self.is_broken()) {
            (None, false) if !self.is_decided() => "UNDECIDED".to_owned(),
            (None, false) => "PASSED".to_owned(),
            (None, true) => "BROKEN".to_owned(),
            (Some(planted), true) => format!("FOUND the planted {planted} at cut {}", self.ext4 + self.xfs),
            (Some(planted), false) => format!("MISSED the planted {planted}"),
        };
        write!(
            f,
            "power-cut: {verdict}: {} cuts ({} ext4, {} xfs; {} of all members, {} of them twice, {} of one), \
             {} operations acknowledged ({} when repeated), {} unknown, {} compared, \
             {} linearized, {} undecided; {} lost or changed, \
             {} phantoms, {} tokens wrong, {} repetitions wrong, {} members did not open, {} did not serve, \
             {} hash mismatches; {} s, seed {}",
            self.ext4 + self.xfs,
            self.ext4,
            self.xfs,
            self.all,
            self.twice,
            self.one,
            self.counts.acknowledged,
            self.counts.repeated,
            self.counts.unknown,
            self.counts.compared,
            self.counts.ordered,
            self.counts.undecided,
            self.broken(&[Guarantee::Kept]),
            self.broken(&[Guarantee::NoPhantom]),
            self.broken(&[Guarantee::Tokens]),
            self.broken(&[Guarantee::Idempotent]),
            self.broken(&[Guarantee::Opens]),
            self.broken(&[Guarantee::Serves]),
            self.broken(&[Guarantee::EqualStates]),
            self.begun.elapsed().as_secs(),
            self.seed,
        )?;
        match &self.evidence {
            Some(dir) => write!(f, "; evidence in {}", dir.display()),
            None => Ok(()),
        }
    }
}
