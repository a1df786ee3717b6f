//! Model test of the metadata plane. Users, guests, hosts, workers, collectors, audits, delayed requests and time act
//! in random order, and work orders run on a simulated storage.
//!
//! After each entry, every disk, snapshot and deleted disk must hold the data that its users expect, have no unexpected
//! writer, and every refusal must be justified. After the final recovery, the storage must match the catalog exactly.
//!
//! The quick form runs with all tests. The long form is
//! `SDM_HISTORIES=100000 cargo test --release --workspace --test state contents_model`.

use crate::histories;
use crate::histories::Driver;
use crate::histories::Log;
use crate::histories::Weights;
use crate::models::cluster_model::ContentsHistory;
use crate::models::cluster_model::Founded;
use crate::models::cluster_model::actions::WEIGHTS;

/// The number of histories needed to reach every case in `COVERED`.
const COVERING: u32 = 1000;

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
    "merge in the background",
    "late execution",
    "guest writes",
];

#[test]
fn disk_contents_are_preserved_in_random_histories() {
    let base = Founded::new();
    let histories = histories::count(6, COVERING);
    let driver = Driver { histories, steps: 75..76, weights: vec![Weights::of(WEIGHTS)] };
    let coverage = driver.run(|_| ContentsHistory::new(&base));
    if histories >= COVERING {
        coverage.assert_reached(COVERED);
    }
}

/// Histories for `golden::histories` to record.
pub fn logs() -> Vec<Log> {
    let base = Founded::new();
    let driver = Driver { histories: 6, steps: 75..76, weights: vec![Weights::of(WEIGHTS)] };
    let logs = driver.logs(|_| ContentsHistory::new(&base));
    // Each history continues a fork of the founded cluster.
    logs.into_iter().map(|log| [base.entries(), &log].concat()).collect()
}
