//! Kills the I/O process in the middle of a copy while its supervisor survives, as the OOM killer would. A local copy
//! takes no simulated time, so the nemesis cannot interrupt it; the kill is decided when the copy starts.

use super::Runner;
use super::order_thread::block_on;
use crate::sim::hypervisor::Libvirtd;
use crate::sim::shared::Shared;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::ExtentSupply;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_storage_worker::process::OrderRunner;
use sdm_test_worker::InProcess;
use serde_json::json;
use std::sync::Arc;
use std::sync::Weak;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// One copy in this many is killed, including resumed ones.
const KILLED_ONE_OF: u32 = 2;

/// The apparent duration of each chunk of such a copy, so that a checkpoint follows every chunk.
const CHUNK_MS: u64 = 60_000;

/// The longest delay between a checkpoint and the kill. After a short one the supervisor has not seen the checkpoint.
const DEATH_AFTER_MS: u64 = 600;

const POLL_INTERVAL: Duration = Duration::from_millis(4);

const SUPPLY_INTERVAL: Duration = Duration::from_millis(40);

pub fn processes(worker: &str, shared: &Arc<Shared>) -> Arc<InProcess> {
    Arc::new_cyclic(|processes| {
        let (runner, processes) = (shared.storage.runner(worker), processes.clone());
        let runner = KillingRunner { runner, worker: worker.to_owned(), shared: shared.clone(), processes };
        let processes = InProcess::new(Arc::new(runner)).with_lease_daemon(shared.sanlock.daemon(worker));
        if !shared.plan.workload.has_vms() {
            return processes;
        }
        let libvirtd = Libvirtd::of(shared, worker);
        processes.with_run_dir(libvirtd.run_dir().clone()).with_hypervisor(Arc::new(libvirtd))
    })
}

#[derive(Clone)]
struct KillingRunner {
    runner: Runner,
    worker: String,
    shared: Arc<Shared>,
    processes: Weak<InProcess>,
}

impl OrderRunner for KillingRunner {
    fn run(&self, order: Order, mut context: OrderContext) -> BoxFuture<'static, Outcome> {
        context.extents = self.waiting_supply(context.extents);
        // The I/O process reads the kernel's clock directly, so a busy machine would add checkpoints to a copy.
        context.now_ms = Arc::new(|| 0);
        if order.resumable_placement().is_none() {
            return self.runner.run(order, context);
        }
        let is_resumed = order.resume_point().is_some();
        let this = self.clone();
        async move {
            let outcome = if this.shared.works() && rand::random_ratio(1, KILLED_ONE_OF) {
                this.strike(order, context).await
            } else {
                this.runner.run(order, context).await
            };
            if is_resumed && matches!(outcome, Outcome::Done(_)) {
                this.shared.coverage().count("copies-resumed");
            }
            outcome
        }
        .boxed()
    }
}

impl KillingRunner {
    /// Repeats a request for extents until the cluster has answered. A simulated process cannot wait for that, and
    /// returns a shortage without a hint instead.
    fn waiting_supply(&self, ask: ExtentSupply) -> ExtentSupply {
        let shared = self.shared.clone();
        Arc::new(move |wanted| {
            loop {
                match ask(wanted) {
                    Err(Some(shortage)) if shortage.hint.is_empty() => block_on(tokio::time::sleep(SUPPLY_INTERVAL)),
                    answer => {
                        shared.coverage().count(if answer.is_ok() {
                            "extents-granted-on-request"
                        } else {
                            "extents-denied"
                        });
                        return answer;
                    }
                }
            }
        })
    }

    /// Runs the copy to one of its first checkpoints, then kills all I/O processes of the worker. A short copy may
    /// finish.
    async fn strike(&self, order: Order, mut context: OrderContext) -> Outcome {
        let dead = CancelFlag::new();
        let (killed, tell, dies) = (context.cancel.clone(), context.checkpoint.clone(), dead.clone());
        let clock = AtomicU64::new(0);
        context.now_ms = Arc::new(move || clock.fetch_add(CHUNK_MS, Ordering::Relaxed));
        context.checkpoint = Arc::new(move |checkpoint| {
            if !dies.is_set() {
                tell(checkpoint);
            }
            if rand::random() {
                dies.set();
            }
        });
        let outcome = self.runner.run_until(order, context, Some(dead.clone())).await;
        if !dead.is_set() {
            return outcome;
        }
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..DEATH_AFTER_MS))).await;
        self.shared.coverage().count("struck-at-a-checkpoint");
        self.shared.history.event("info", "nemesis", "struck-at-a-checkpoint", &self.worker, json!(null));
        if let Some(processes) = self.processes.upgrade() {
            processes.kill_all();
        }
        // A killed process reports nothing.
        while !killed.is_set() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Outcome::Stopped
    }
}
