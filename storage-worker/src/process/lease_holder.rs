//! Runs an order in an I/O process while the process holds a lease.

use super::OrderRunner;
use super::frame::LeaseClaim;
use sdm_host_io::lease::HeldLease;
use sdm_host_io::lease::Lease;
use sdm_host_io::lease::LeaseDaemon;
use sdm_host_io::lease::LeaseError;
use sdm_host_io::lease::Resource;
use sdm_host_io::lease::check_generation;
use sdm_host_io::lease::lease_refusal;
use sdm_host_io::order::InitLeases;
use sdm_host_io::order::LeaseFiles;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_proto::failpoint;
use sdm_proto::location::Location;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often a waiting process checks that the daemon responds and is still in the lockspace.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct LeaseHolder {
    pub runner: Arc<dyn OrderRunner>,
    pub daemon: Arc<dyn LeaseDaemon>,
    /// Cancelled when the lease is lost. The process must then exit, because nothing else stops a thread at once.
    pub lost: CancellationToken,
}

impl LeaseHolder {
    /// Calls `waiting` with true every second until the lease is held, and then with false.
    pub(super) async fn run(
        self,
        claim: LeaseClaim,
        order: Order,
        context: OrderContext,
        waiting: impl Fn(bool),
    ) -> Outcome {
        let LeaseClaim { lease, attempt } = claim;
        // A volume's file may be older than the domain's lockspace. On a LUN, each volume is created with its lease.
        if let (Resource::Volume { placement, volume }, None) = (lease.resource, lease.offset) {
            let location = Location::File { path: lease.lockspace.path.display().to_string(), local: false };
            let domain = order.domain().identity().root(lease.lockspace.domain, location);
            let init = InitLeases { domain, files: LeaseFiles::Volume { placement, volume }, attempt };
            match self.runner.run(Order::InitLeases(init), OrderContext::silent()).await {
                Outcome::Done(_) => {}
                other => return other,
            }
        }
        let mut held = match self.acquire(&lease, &waiting).await {
            Ok(held) => held,
            Err(error) => return Outcome::Refused(lease_refusal(&lease, error)),
        };
        waiting(false);
        if failpoint::skips("plant.lease-released-early") {
            _ = held.release().await;
            return self.runner.run(order, context).await;
        }
        let mut running = self.runner.run(order, context);
        // A task of its own keeps the lease until the order has ended, even if this future is dropped.
        let holding = tokio::spawn(async move {
            let outcome = tokio::select! {
                biased;
                () = held.lost() => {
                    tracing::error!(?lease, "the lease is lost; the I/O process exits");
                    self.lost.cancel();
                    running.await;
                    return None;
                }
                outcome = &mut running => outcome,
            };
            // The order has synced its writes, or reports that it could not. The process's exit also releases the lease.
            if let Err(error) = held.release().await {
                tracing::warn!(?lease, %error, "cannot release a lease");
            }
            Some(outcome)
        });
        match holding.await {
            Ok(Some(outcome)) => outcome,
            // The supervisor reports the exit instead, once it has reaped the process.
            _ => std::future::pending().await,
        }
    }

    async fn acquire(&self, lease: &Lease, waiting: &impl Fn(bool)) -> Result<Box<dyn HeldLease>, LeaseError> {
        check_generation(lease, &*self.daemon).await?;
        let failure = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                waiting(true);
                if let Err(error) = check_generation(lease, &*self.daemon).await {
                    return error;
                }
            }
        };
        let held = tokio::select! {
            biased;
            held = self.daemon.acquire(lease.clone()) => held?,
            error = failure => return Err(error),
        };
        check_generation(lease, &*self.daemon).await?;
        Ok(held)
    }
}
