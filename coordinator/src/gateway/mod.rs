//! The worker gateway. Any member can serve any worker. Assignments are derived from the state, so a lost message or
//! member loses no work, and reports become commands. A broken stream does not end a session; only its lease does.
//!
//! ```text
//!  worker ── Hello ──▶ admission ── linearizable read, OpenSession ──▶ Core
//!         ◀─ Welcome ─┐
//!         ◀─ full set ┤ connection ◀── wakeups ◀── applied entries
//!         ◀─ Pong ────┤            ── keep_alive ─────────────────────▶ leader
//!         ── Report ──┘            ── ReportAttempt, ReportDomains ───▶ Core
//! ```
//!
//! - `hello`, `admission`: validate the first message, and open or resume the session.
//! - `clones`: tells a rebooted host from a clone.
//! - `connection`: the event loop of one stream.
//! - `wakeups`: wakes the connections that an entry affects.
//! - `full_set`: encodes what a worker is sent.
//! - `reports`, `catalog_findings`: decode and check reports.
//! - `lockspaces`: converts sanlock's lockspaces and their reports.
//! - `runs`: proposes the begin and the end of VMs' runs.
//! - `report_queue`, `domain_queue`, `delivery`: queue and propose reports.

mod admission;
mod catalog_findings;
mod clones;
mod connection;
mod delivery;
mod domain_queue;
mod full_set;
mod hello;
mod lockspaces;
mod report_queue;
mod reports;
mod runs;
mod wakeups;

pub(crate) use catalog_findings::mark_changed_disks_illegal;
pub(crate) use reports::is_bounded;

use crate::consensus::core::Core;
use clones::Newcomers;
use connection::Connection;
use connection::Stream as GatewayStream;
use sdm_proto::auth::Caller;
use sdm_proto::status::to_status;
use sdm_proto::wire::internal::v1::WorkerMessage;
use sdm_proto::wire::internal::v1::worker_gateway_service_server::WorkerGatewayService;
use std::sync::Arc;
use std::sync::PoisonError;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::Streaming;
use wakeups::Wakeups;

#[derive(Clone)]
pub struct WorkerGateway {
    core: Core,
    newcomers: Arc<Newcomers>,
    wakeups: Wakeups,
}

impl WorkerGateway {
    /// Starts a task that runs until the member shuts down.
    pub(crate) fn start(core: Core) -> Self {
        let wakeups = Wakeups::new(core.clone());
        tokio::spawn(wakeups.clone().run());
        Self { core, newcomers: Arc::default(), wakeups }
    }
}

#[tonic::async_trait]
impl WorkerGatewayService for WorkerGateway {
    type OpenSessionStream = GatewayStream;

    async fn open_session(
        &self,
        request: Request<Streaming<WorkerMessage>>,
    ) -> Result<Response<Self::OpenSessionStream>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let mut inbound = request.into_inner();
        let hello = hello::first_message(&mut inbound, caller.as_ref()).await.map_err(|refusal| to_status(&refusal))?;
        let abilities = hello.abilities;
        let requires_tls = hello.requires_tls;
        let admitted =
            admission::admit(&self.core, &self.newcomers, hello).await.map_err(|refusal| to_status(&refusal))?;
        if !requires_tls && self.core.transport().tls().is_some() {
            let mut workers = self.core.inner.plain_text_workers.lock().unwrap_or_else(PoisonError::into_inner);
            workers.insert(admitted.worker, admitted.session.id);
        }
        Ok(Response::new(Connection::start(self.core.clone(), self.wakeups.clone(), admitted, abilities, inbound)))
    }
}
