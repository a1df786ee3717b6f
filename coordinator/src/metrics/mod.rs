//! The member's Prometheus metrics. docs/operate/monitoring.md lists them.
//!
//! - `raft`: the log, the leader and the other members.
//! - `backups`: this member's scheduled backups.
//! - `history`: this member's history archive.
//! - `cluster`: gauges of the replicated state.
//! - `health`: the health of each object.
//! - `activity`: counters of events and finished transactions.

mod activity;
mod backups;
mod cluster;
mod health;
mod history;
mod raft;

use crate::background::domain_totals;
use crate::config::MemberConfig;
use crate::consensus::core::Core;
use crate::services;
use activity::Activity;
use cluster::GarbageSums;
use sdm_proto::wire::v1;
use sdm_server::metrics::GrpcMetrics;
use sdm_server::metrics::Scrape;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

/// The sources of a member's metrics.
#[derive(Debug)]
pub(crate) struct MemberMetrics {
    core: Core,
    data_dir: PathBuf,
    grpc: GrpcMetrics,
    activity: Activity,
    garbage: GarbageSums,
}

impl MemberMetrics {
    pub fn new(core: &Core, config: &MemberConfig, grpc: &GrpcMetrics) -> Arc<Self> {
        Arc::new(Self {
            core: core.clone(),
            data_dir: config.data_dir.clone(),
            grpc: grpc.clone(),
            activity: Activity::default(),
            garbage: GarbageSums::default(),
        })
    }

    /// Keeps the counters of `activity` current until the member closes.
    pub async fn run(self: Arc<Self>) {
        self.core.closing().run_until_cancelled(self.activity.follow(&self.core)).await;
    }

    /// Uses the answer of `sdm status`, so that both agree. Like that command, it waits a second for silent members.
    pub async fn scrape(self: Arc<Self>) -> Option<Scrape> {
        let queries = self.core.inner.queries.clone();
        let scraping = async move {
            let status = services::cluster::status(&self.core).await;
            self.collect(&status)
        };
        queries.run(scraping).await.ok()
    }

    fn collect(&self, status: &v1::GetStatusResponse) -> Scrape {
        let mut scrape = Scrape::of_process(&**self.core.transport());
        scrape.data_dir(&self.data_dir);
        raft::collect(&mut scrape, &self.core, status);
        backups::collect(&mut scrape, &self.core);
        history::collect(&mut scrape, &self.core);
        let checks = status.checks.iter().chain(&status.notices);
        let checks: BTreeSet<_> = checks.map(|check| [&*check.code, &*check.severity]).collect();
        let active = checks.into_iter().map(|labels| (labels, 1_u64));
        scrape.gauges("sdm_health_check_active", "The checks that `sdm status` reports", ["check", "severity"], active);
        // Without a quorum the state may be stale, and would contradict that of the other members.
        if status.has_quorum {
            let state = &self.core.view().state;
            cluster::collect(&mut scrape, state, &domain_totals::recent(&self.core, state), status.clock_ms);
            health::collect(&mut scrape, &self.core.display_state(state), &status.members);
            self.garbage.collect(&mut scrape, state);
        }
        self.activity.collect(&mut scrape);
        self.grpc.collect(&mut scrape);
        scrape
    }
}
