//! Model test of the metadata plane. Users, guests, hosts, workers, collectors, audits, delayed requests and time act
//! in random order, and work orders run on a simulated storage.
//!
//! After each entry, every disk, snapshot and deleted disk must hold the data that its users expect, have no unexpected
//! writer, and every refusal must be justified. After the final recovery, the storage must match the catalog exactly.
//!
//! The quick form runs with all tests. The long form is
//! `SDM_HISTORIES=100000 cargo test --release --workspace --test state contents_model`.
//! A failure prints the seed and a minimal failing history; `SDM_SEED=… SDM_HISTORIES=1` reproduces it.

use crate::models::cluster_model;
use cluster_model::Coverage;
use cluster_model::Founded;
use cluster_model::History;
use cluster_model::shrunk;
use cluster_model::steps_of;

/// The number of histories needed to reach every case in `COVERED`.
const COVERING: u32 = 1000;

/// Steps of a history, before it is healed.
const STEPS: usize = 60;

/// Longest line of a failed history's trace.
const TRACE_LINE_MAX: usize = 600;

/// Cases that the histories must reach for the test to be meaningful.
const COVERED: &[&str] = &[
    "disk-create committed",
    "disk-import committed",
    "disk-export committed",
    "disk-move committed",
    "disk-delete committed",
    "disk-rename committed",
    "disk-describe committed",
    "disk-resize committed",
    "disk-copy committed",
    "template-make committed",
    "disk-clone committed",
    "disk-convert committed",
    "snapshot-create committed",
    "snapshot-delete committed",
    "snapshot-revert committed",
    "volume-legality committed",
    "projection-repair committed",
    "disk-attach committed",
    "disk-attach refused",
    "disk-detach committed",
    "disk-detach refused",
    "domain-create committed",
    "domain-maintenance committed",
    "domain-activate committed",
    "domain-rename committed",
    "domain-detach committed",
    "domain-attach committed",
    "domain-delete committed",
    "worker-drain committed",
    "worker-undrain committed",
    "worker-remove committed",
    "worker-confirm-down committed",
    "trash-restore committed",
    "trash-purge committed",
    "gc-hold committed",
    "gc-plan committed",
    "gc-apply committed",
    "gc-audit committed",
    "domain-set committed",
    "late execution",
    "guest writes",
];

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

#[test]
fn disk_contents_are_preserved_in_random_histories() {
    let base = Founded::new();
    let histories = u64::from(crate::histories::count(6, COVERING));
    let first = number("SDM_SEED").unwrap_or(1);
    let (mut entries, mut coverage) = (0, Coverage::new());
    for seed in first..first + histories {
        let mut history = History::new(&base);
        let steps = steps_of(seed, STEPS);
        if history.take_all(&steps).is_err() {
            let (left, trace, wrong) = shrunk(&base, steps);
            let trace = trace.iter().map(|line| line.chars().take(TRACE_LINE_MAX).collect::<String>());
            let trace = trace.collect::<Vec<_>>().join("\n");
            panic!("seed {seed}, {left} of its {STEPS} steps:\n{trace}\n\n{wrong}");
        }
        entries += history.trace.len();
        for (what, times) in history.coverage {
            *coverage.entry(what).or_default() += times;
        }
    }
    println!("{histories} histories, {entries} entries: {coverage:?}");
    let missing: Vec<_> = COVERED.iter().filter(|what| !coverage.contains_key(**what)).collect();
    assert!(histories < COVERING.into() || missing.is_empty(), "never done: {missing:?}");
}
