//! Runs the order that releases a closed attempt's extents. Its result lets the cluster give them to another volume.

use super::attempt::Attempt;
use super::domain_process::DomainProcess;
use super::write_queue::WriteTarget;
use crate::assignment::report;
use crate::process::OrderEnd;
use sdm_host_io::order::KeyChange;
use sdm_host_io::order::LiveAction;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::ReleaseExtents;
use sdm_proto::report::Report;

/// The pause after a failed probe.
const PROBE_AGAIN_MS: u64 = 1_000;

/// How long a block job waits for the reserve from which its target grows. In a full domain, the job may fit without it.
const GROWTH_WAIT_MS: u64 = 5_000;

impl Attempt {
    pub(super) async fn release(&self, order: &ReleaseExtents, domain: &DomainProcess) {
        let target = WriteTarget::Attempt(order.attempt);
        let paths = self.assignment.paths();
        if self.stop.run_until_cancelled(self.context.write_queue.take(target, &paths)).await.is_none() {
            return;
        }
        if self.await_devices().await.is_err() {
            return;
        }
        let clock = &self.context.clock;
        while order.probe && !self.probe(order, domain).await {
            if self.stop.run_until_cancelled(clock.sleep_until(clock.now_ms() + PROBE_AGAIN_MS)).await.is_none() {
                return;
            }
        }
        tracing::info!(token = self.token, attempt = %order.attempt, "released the extents of a closed attempt");
        self.report(Report::Done { volumes: Vec::new(), bytes: 0 }).await;
    }

    /// Pauses after a failed order on keys. A fenced host also waits until its old attempts can no longer write.
    pub(super) async fn await_turn_for_keys(&self) -> Result<(), Report> {
        let Order::ChangeKeys(order) = &self.assignment.order else { return Ok(()) };
        let wait = async {
            self.context.clock.sleep_until(self.context.clock.now_ms() + order.delay_ms).await;
            if let KeyChange::Register { fenced_attempts: Some(attempts) } = &order.change {
                for attempt in attempts {
                    self.context.write_queue.take(WriteTarget::Attempt(*attempt), &self.assignment.paths()).await;
                }
            }
        };
        self.stop.run_until_cancelled(wait).await.ok_or(Report::Stopped)
    }

    /// Waits until this host has the devices that the order needs, or has removed those that it releases or seals.
    pub(super) async fn await_devices(&self) -> Result<(), Report> {
        let Some(volumes) = &self.volumes else { return Ok(()) };
        let order = &self.assignment.order;
        let wait = async {
            if let Order::ReleaseExtents(order) = order {
                volumes.await_release(order.domain.domain, &order.devices).await;
            } else if let Order::SealVolume(order) = order {
                volumes.await_release(order.domain.domain, &[order.allocation.id]).await;
            } else if let Order::Live(order) = order
                && !order.cancel
                && order.action != LiveAction::Unplug
            {
                let disks: Vec<_> = order.disks.iter().map(|disk| disk.disk).collect();
                volumes.require_devices(&disks, false).await.map_err(report::refused)?;
                // A block job fails if it fills its target before that grows.
                let starts_job = [LiveAction::Mirror, LiveAction::Pull, LiveAction::Commit, LiveAction::CommitLeaves];
                if starts_job.contains(&order.action) {
                    let clock = &self.context.clock;
                    tokio::select! {
                        biased;
                        () = volumes.await_planned_sizes(&disks) => {}
                        () = clock.sleep_until(clock.now_ms() + GROWTH_WAIT_MS) => {}
                    }
                }
            }
            Ok(())
        };
        self.stop.run_until_cancelled(wait).await.unwrap_or(Err(Report::Stopped))
    }

    /// Whether the LUNs answer. If they hang, the domain's own probes time out and end this one with its process.
    async fn probe(&self, order: &ReleaseExtents, domain: &DomainProcess) -> bool {
        let Some(_slot) = self.stop.run_until_cancelled(domain.slot()).await else { return false };
        let Ok(mut running) = domain.run(Order::ProbeDomain(order.domain.clone())).await else { return false };
        matches!(running.ended().await, OrderEnd::Outcome(Outcome::Done(_)))
    }
}
