//! The `grpc.health.v1` status: `SERVING` while this member can serve linearizable reads. A periodic probe lets an idle
//! follower notice that its leader is gone.

use crate::consensus::core::Core;
use sdm_server::reflection;
use std::time::Duration;
use tokio::time::Instant;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// The interval between probes. Each costs a round of heartbeats.
const PROBE_EVERY: Duration = Duration::from_secs(5);

const PROBE_TIME: Duration = Duration::from_secs(3);

pub(crate) async fn begin(reporter: &HealthReporter) {
    report(reporter, ServingStatus::NotServing).await;
}

async fn report(reporter: &HealthReporter, status: ServingStatus) {
    let public = reflection::MEMBER.names.iter().map(String::as_str).filter(|name| name.starts_with("sdm.v1."));
    // The empty name stands for the member itself.
    let services: Vec<&str> = public.chain([""]).collect();
    for service in services {
        reporter.set_service_status(service, status).await;
    }
}

/// Updates the status until the member shuts down.
pub(crate) async fn run(core: Core, reporter: HealthReporter) {
    let mut leadership = core.leadership().clone();
    let mut served = false;
    let probing = async {
        loop {
            leadership.borrow_and_update();
            // A linearizable read: a leader is known, a quorum follows it, this member is up to date.
            let serves = core.read(Instant::now() + PROBE_TIME.max(core.inner.ping_timeout)).await.is_ok();
            if serves != served {
                tracing::info!(serves, "health status changed");
                let status = if serves { ServingStatus::Serving } else { ServingStatus::NotServing };
                report(&reporter, status).await;
                served = serves;
            }
            tokio::select! {
                () = tokio::time::sleep(PROBE_EVERY) => {}
                changed = leadership.changed() => if changed.is_err() { return },
            }
        }
    };
    tokio::select! {
        () = probing => {}
        () = core.closing().cancelled() => {}
    }
    report(&reporter, ServingStatus::NotServing).await;
}
