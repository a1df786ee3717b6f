//! Provides the provisioned and allocated space of each domain. A small catalog is summed up for each request. A large
//! one is summed up in the background, so that the cost of `status` does not grow with it.

use crate::consensus::core::Core;
use sdm_state::State;
use sdm_state::space::DomainTotals;
use sdm_state::space::domain_totals;
use std::sync::Arc;
use std::time::Duration;

/// The most volumes that a request sums up itself.
const SMALL_CATALOG_VOLUMES: usize = 2_000;

const PAUSE: Duration = Duration::from_secs(30);

/// The sums for `state`, or recent ones if the catalog is large.
pub(crate) fn recent(core: &Core, state: &State) -> Arc<DomainTotals> {
    if state.volumes.len() > SMALL_CATALOG_VOLUMES {
        return core.inner.domain_totals.borrow().clone();
    }
    Arc::new(domain_totals(state))
}

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let rounds = async {
        let mut summed = None;
        loop {
            let view = core.view();
            let hashes = Some((view.state.disks.sum(false), view.state.volumes.sum(false)));
            if std::mem::replace(&mut summed, hashes) == hashes {
                drop(view);
            } else if view.state.volumes.len() <= SMALL_CATALOG_VOLUMES {
                // These sums are shown if the catalog becomes large before the next round.
                core.inner.domain_totals.send_replace(Arc::new(domain_totals(&view.state)));
                drop(view);
            } else if let Ok(totals) = tokio::task::spawn_blocking(move || domain_totals(&view.state)).await {
                core.inner.domain_totals.send_replace(Arc::new(totals));
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    core.closing().run_until_cancelled(rounds).await;
}
