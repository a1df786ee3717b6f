//! Copies whose I/O process is killed in their middle while its supervisor lives, as an out-of-memory killer does it. A
//! local copy takes no simulated time, so no nemesis can come between two of its writes: its end is drawn when it begins.

use super::Runner;
use crate::sim::shared::Shared;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use sdm_storage_worker::order::CancelFlag;
use sdm_storage_worker::order::Order;
use sdm_storage_worker::order::Outcome;
use sdm_storage_worker::order::Ports;
use sdm_storage_worker::order::Source;
use sdm_storage_worker::process::InProcess;
use sdm_storage_worker::process::OrderRunner;
use serde_json::json;
use std::sync::Arc;
use std::sync::Weak;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Of so many copies one is struck, also of those that were resumed.
const STRUCK_ONE_OF: u32 = 2;

/// How long a struck copy believes each of its pieces to take: a checkpoint is due after each.
const PIECE_MS: u64 = 60_000;

/// Longest time between a checkpoint and the death; after a short one the supervisor has not heard of it.
const DEATH_AFTER_MS: u64 = 600;

/// Between two looks whether the kill has arrived.
const LOOK_EVERY: Duration = Duration::from_millis(4);

/// The I/O processes of this worker.
pub fn processes(worker: &str, shared: &Arc<Shared>) -> Arc<InProcess> {
    Arc::new_cyclic(|processes| {
        let (runner, processes) = (shared.storage.runner(worker), processes.clone());
        InProcess::new(Arc::new(Striking { runner, worker: worker.to_owned(), shared: shared.clone(), processes }))
    })
}

#[derive(Clone)]
struct Striking {
    runner: Runner,
    worker: String,
    shared: Arc<Shared>,
    processes: Weak<InProcess>,
}

impl OrderRunner for Striking {
    fn run(&self, order: Order, ports: Ports) -> BoxFuture<'static, Outcome> {
        let is_resumed = match &order {
            Order::BuildPlacement(copy) if matches!(copy.source, Source::Local(_)) => copy.resume.is_some(),
            _ => return self.runner.run(order, ports),
        };
        let this = self.clone();
        async move {
            let outcome = match this.shared.works() && rand::random_ratio(1, STRUCK_ONE_OF) {
                true => this.strike(order, ports).await,
                false => this.runner.run(order, ports).await,
            };
            if is_resumed && matches!(outcome, Outcome::Done(_)) {
                this.shared.coverage().count("copies-resumed");
            }
            outcome
        }
        .boxed()
    }
}

impl Striking {
    /// Runs the copy up to one of its first checkpoints, and kills all I/O processes of its worker. A short one gets away.
    async fn strike(&self, order: Order, mut ports: Ports) -> Outcome {
        let dead = CancelFlag::new();
        let (killed, tell, dies) = (ports.cancel.clone(), ports.checkpoint.clone(), dead.clone());
        let clock = AtomicU64::new(0);
        ports.now_ms = Arc::new(move || clock.fetch_add(PIECE_MS, Ordering::Relaxed));
        ports.checkpoint = Arc::new(move |checkpoint| {
            if !dies.is_set() {
                tell(checkpoint);
            }
            if rand::random() {
                dies.set();
            }
        });
        let outcome = self.runner.run_until(order, ports, Some(dead.clone())).await;
        if !dead.is_set() {
            return outcome;
        }
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..DEATH_AFTER_MS))).await;
        self.shared.coverage().count("struck-at-a-checkpoint");
        self.shared.history.event("info", "nemesis", "struck-at-a-checkpoint", &self.worker, json!(null));
        if let Some(processes) = self.processes.upgrade() {
            processes.kill_all();
        }
        // The dead say nothing.
        while !killed.is_set() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Outcome::Stopped
    }
}
