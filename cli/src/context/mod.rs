//! The state that all operator commands share.
//!
//! - `in_flight` records what a command has started, for the message after Ctrl-C or `--timeout`.
//! - `stale` handles `--stale`.
//! - `timeout_diagnosis` adds the cause to a timeout.

pub(crate) mod in_flight;
mod stale;
pub(crate) mod timeout_diagnosis;

pub use in_flight::Begun;
pub use in_flight::InFlight;
pub use in_flight::repeat_hint;
pub use stale::StaleUse;
pub use timeout_diagnosis::with_diagnosis;

use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Printer;
use crate::shutdown::Shutdown;
use crate::transfer::PartFiles;
use sdm_client::Cluster;
use sdm_client::DIAGNOSIS_TIMEOUT;
use sdm_client::diagnose;
use sdm_client::services;
use sdm_client::try_abort;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::net::Transport;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Backport;
use sdm_proto::wire::v1;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub struct Context {
    pub cluster: Cluster,
    pub printer: Printer,
    /// What continues in the cluster if the command ends early.
    pub in_flight: InFlight,
    /// Temporary files to remove when the command ends early.
    pub parts: Arc<PartFiles>,
    pub shutdown: Shutdown,
    /// What the configuration file declares for this host's worker.
    pub qemu_backports: Vec<Backport>,
    pub own_worker: Option<String>,
    pub configuration_file: Option<PathBuf>,
    /// The deadline and duration of `--timeout`.
    expires: Option<(Instant, Duration)>,
}

impl Context {
    /// Creates the context. Connections open on first use.
    pub fn new(
        addresses: &[String],
        secret: ClusterSecret,
        transport: Arc<dyn Transport>,
        printer: Printer,
        shutdown: Shutdown,
    ) -> Result<Self, Failure> {
        let cluster = Cluster::new(addresses, secret, transport)?;
        let in_flight = InFlight::default();
        let parts = Arc::default();
        Ok(Self {
            cluster,
            printer,
            in_flight,
            parts,
            shutdown,
            qemu_backports: Vec::new(),
            own_worker: None,
            configuration_file: None,
            expires: None,
        })
    }

    /// Sets a timeout that starts now.
    #[must_use]
    pub fn within(mut self, timeout: Option<Duration>) -> Self {
        self.expires = timeout.and_then(|timeout| Some((Instant::now().checked_add(timeout)?, timeout)));
        self
    }

    /// After Ctrl-C, aborts a transaction that needs this command's data, which releases its locks at once. A second
    /// Ctrl-C skips the wait.
    pub async fn abort_on_interrupt(&self, failure: Failure) -> Failure {
        if failure.exit_code != ExitCode::Interrupted {
            return failure;
        }
        let Some(id) = self.in_flight.transfer() else { return failure };
        let ended = tokio::select! {
            ended = try_abort(&self.cluster, &id, Reason::Interrupted.as_ref()) => ended,
            () = self.shutdown.clone().requested_times(2) => false,
        };
        if !ended {
            return failure;
        }
        let failure = self.in_flight.interrupted_and_aborted(&id);
        self.with_remaining_vms(failure, &id).await
    }

    /// Adds the VMs that an aborted task has completed to the failure of its command.
    pub async fn with_remaining_vms(&self, mut failure: Failure, id: &str) -> Failure {
        let request = v1::GetTransactionRequest { id: id.to_owned() };
        let get = self.cluster.call(async |link| services::transactions(link).get_transaction(request.clone()).await);
        let found = tokio::time::timeout(DIAGNOSIS_TIMEOUT, get).await.ok().and_then(Result::ok);
        let vms = found.and_then(|found| found.transaction?.task).unwrap_or_default().vms;
        if !vms.is_empty() {
            let names: Vec<String> = vms.into_iter().map(|vm| vm.name).collect();
            failure.refusal.message =
                format!("{}; these VMs are complete and stay: {}", failure.refusal.message, names.join(", ")).into();
            failure.refusal.hint = "to create the other VMs, repeat the command with only their names".into();
        }
        failure
    }

    /// Completes on Ctrl-C or `--timeout`, with a failure that says what continues.
    pub async fn cancelled(&self) -> Failure {
        tokio::select! {
            () = self.shutdown.clone().requested() => self.in_flight.interrupted(),
            (timeout, diagnosis) = self.expired() => with_diagnosis(self.in_flight.timed_out(timeout), diagnosis),
        }
    }

    pub fn timeout(&self) -> Option<Duration> {
        self.expires.map(|(_, timeout)| timeout)
    }

    /// Completes when `--timeout` expires, with its duration and a diagnosis made just before the deadline.
    pub async fn expired(&self) -> (Duration, Option<Refusal>) {
        let Some((at, timeout)) = self.expires else { return std::future::pending().await };
        tokio::time::sleep_until(at - timeout.min(DIAGNOSIS_TIMEOUT)).await;
        let diagnosis = diagnose(&self.cluster).await;
        tokio::time::sleep_until(at).await;
        (timeout, diagnosis)
    }
}
