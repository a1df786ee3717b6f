//! Checks of a running cluster while the clients are paused: all members must serve and agree, and their state must
//! match the responses that the clients recorded.
//!
//! - `serving`: waits for service and compares state hashes
//! - `locks`, `txns`: compare listings with the clients' records
//! - `catalog`, `orphans`: compare the storage with the catalog
//! - `evidence`: saves images, logs and the history after a violation

mod catalog;
pub(crate) mod evidence;
mod locks;
mod orphans;
mod serving;
mod txns;

pub use catalog::SETTLE_TIME;
pub use catalog::all_disks;
pub use catalog::await_idle;
pub use catalog::domain_ids;
pub use catalog::first_page;
pub use catalog::storage_differs;
pub use orphans::collect_orphans;
pub use serving::Agreement;
pub use serving::await_agreement;
pub use serving::await_service;
pub use serving::status;
pub use txns::compare_archives;

use crate::checkers;
use crate::history::Guarantee;
use crate::history::History;
use crate::workload::Endpoints;
use crate::workload::load::Load;
use std::time::Duration;

/// How long a listing may take, including retries.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// The step limit of the linearizability search, per lock or disk.
const ORDER_STEPS: u64 = 300_000;

/// Compares the members' state with the clients' records, and adds violations to the history. The clients must be
/// paused, and the members at the same index.
pub async fn compare(load: &Load) {
    compare_members(load.members(), load.history()).await;
    checkers::check_chunk(load.history(), ORDER_STEPS);
}

/// Compares each of these members with the history.
pub async fn compare_members(mut members: Vec<Endpoints>, history: &History) {
    let mut first: Option<Vec<locks::Listed>> = None;
    for member in &mut members {
        let listed = match locks::list(member).await {
            Ok(listed) => listed,
            Err(why) => {
                history.violated(Guarantee::Serves, format!("{} cannot list locks: {why}", member.address()));
                continue;
            }
        };
        match &first {
            None => {
                locks::compare(history, &listed);
                first = Some(listed);
            }
            Some(first) if *first != listed => {
                let what = format!("{} and the first member list different locks", member.address());
                history.violated(Guarantee::EqualStates, what);
            }
            Some(_) => {}
        }
    }
    if let Some(member) = members.first_mut() {
        txns::compare(member, history).await;
    }
}
