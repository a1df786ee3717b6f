//! What must hold when the clients pause: all members serve and agree, and what they say is what the
//! clients were told.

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

use crate::checkers;
use crate::history::History;
use crate::history::Promise;
use crate::workload::Endpoints;
use crate::workload::load::Load;
use std::time::Duration;

/// How long a list may take, with its repetitions.
const LIST_PATIENCE: Duration = Duration::from_secs(30);

/// Operations that are tried on one lock or disk to find an order.
const ORDER_STEPS: u64 = 300_000;

/// Compares what the members say with what the clients were told. The clients pause and the members
/// agree on an index. What does not hold is noted in the history.
pub async fn compare(load: &Load) {
    compare_members(load.members(), load.history()).await;
    checkers::judge_piece(load.history(), ORDER_STEPS);
}

/// The same of these members, one by one.
pub async fn compare_members(mut members: Vec<Endpoints>, history: &History) {
    let mut first: Option<Vec<locks::Listed>> = None;
    for member in &mut members {
        let listed = match locks::list(member).await {
            Ok(listed) => listed,
            Err(why) => {
                history.violated(Promise::Serves, format!("{} does not list the locks: {why}", member.address()));
                continue;
            }
        };
        match &first {
            None => {
                locks::compare(history, &listed);
                first = Some(listed);
            }
            Some(first) if *first != listed => {
                let what = format!("{} lists other locks than the first member", member.address());
                history.violated(Promise::EqualStates, what);
            }
            Some(_) => {}
        }
    }
    if let Some(member) = members.first_mut() {
        txns::compare(member, history).await;
    }
}
