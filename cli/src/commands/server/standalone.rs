//! The single-node cluster that `sdm serve` runs on a host without a configuration.

use super::member_address;
use crate::configuration::Configuration;
use crate::configuration::places;
use crate::context::Context;
use crate::options::DEFAULT_ENDPOINT;
use crate::options::GlobalOptions;
use crate::output::Failure;
use crate::output::Report;
use crate::shutdown::Shutdown;
use futures_util::future::LocalBoxFuture;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

pub const DIRECTORY_NAME: &str = "standalone";

const MEMBER: &str = "standalone";

const DOMAIN: &str = "local";

/// The cluster is normally usable within a second or two; the margin is for loaded machines.
const START_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Serialize)]
pub struct Standalone {
    directory: PathBuf,
    endpoint: String,
    /// Whether this start created the cluster.
    created: bool,
    /// Whether commands reach the cluster without `--endpoints`.
    #[serde(skip)]
    is_default: bool,
}

/// Where the standalone cluster keeps everything. A cluster from `sdm init` never uses this directory.
pub fn directory() -> Option<PathBuf> {
    Some(places::user_data_dir()?.join(DIRECTORY_NAME))
}

/// Whether the command's cluster is a single-node cluster of `sdm serve`. False if no member answers.
pub async fn is_contacted(context: &Context) -> bool {
    let list = async |link| services::cluster(link).list_members(v1::ListMembersRequest::default()).await;
    match context.cluster.call(list).await {
        Ok(members) => matches!(members.items.as_slice(), [only] if only.name == MEMBER),
        Err(_) => false,
    }
}

impl Standalone {
    /// Adds the standalone cluster's values as defaults.
    pub fn configure(configuration: &mut Configuration) -> Result<Self, Failure> {
        let directory = directory().ok_or_else(|| {
            Refusal::new(Class::Invalid, Reason::BadConfiguration, "there is no configuration and no home directory")
                .hint("set XDG_DATA_HOME or HOME, or pass --config FILE")
        })?;
        // The names are fixed, because the host's name can change.
        configuration.set_default("member.name", MEMBER);
        configuration.set_default("member.listen", DEFAULT_ENDPOINT);
        configuration.set_default("member.data_dir", directory.join("member"));
        configuration.set_default("worker.name", "localhost");
        configuration.set_default("worker.listen", "127.0.0.1:7500");
        configuration.set_default("worker.data_dir", directory.join("worker"));
        let endpoint = member_address(configuration).unwrap_or_default();
        let contacted = configuration.get("endpoints").map_or(DEFAULT_ENDPOINT.to_owned(), |value| value.text());
        let is_default = contacted == endpoint && places::default_file().is_none_or(|file| !file.exists());
        Ok(Self { created: !directory.join("storage").exists(), directory, endpoint, is_default })
    }

    /// Prepares the first start. The storage directory records that this was done, so a member directory that is lost
    /// later does not lead to a new cluster on the old storage.
    pub async fn create_once(
        &self,
        prepare_member: impl AsyncFnOnce(&Path) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if !self.created {
            return Ok(());
        }
        let unusable = |error| {
            let message = format!("cannot create {}: {error}", self.directory.display());
            Refusal::new(Class::Precondition, Reason::FolderUnusable, message)
                .hint("set XDG_DATA_HOME to a directory that you can write")
        };
        std::fs::DirBuilder::new().recursive(true).mode(0o755).create(&self.directory).map_err(unusable)?;
        prepare_member(&self.directory.join("member")).await?;
        Ok(std::fs::create_dir_all(self.directory.join("storage")).map_err(unusable)?)
    }

    /// Creates the local domain if there is none, waits until disks can be created, and says so.
    pub fn announce<'a>(
        &'a self,
        global: &'a GlobalOptions,
        admitted: &'a CancellationToken,
    ) -> LocalBoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let global = GlobalOptions { endpoints: vec![self.endpoint.clone()], ..global.clone() };
            let context = global.context(Shutdown::never())?;
            let late = |_| {
                let message = format!("domain {DOMAIN} is not usable after {} s", START_TIMEOUT.as_secs());
                Refusal::new(Class::Timeout, Reason::TimedOut, message).hint("sdm status")
            };
            let usable = async {
                // After a crash, the state shows the previous worker process as live until the new one is admitted.
                admitted.cancelled().await;
                self.await_domain(&context).await
            };
            tokio::time::timeout(START_TIMEOUT, usable).await.map_err(late)??;
            context.printer.print(self).map(drop)
        })
    }

    async fn await_domain(&self, context: &Context) -> Result<(), Failure> {
        let cluster = &context.cluster;
        loop {
            let list = async |link| services::workers(link).list_workers(v1::ListWorkersRequest::default()).await;
            let has_worker = cluster.call(list).await?.items.iter().any(|worker| worker.state == "live");
            let list = async |link| services::domains(link).list_domains(v1::ListDomainsRequest::default()).await;
            let domains = cluster.call(list).await?.items;
            if has_worker && domains.is_empty() {
                let request = v1::CreateDomainRequest {
                    header: Some(cluster.new_header()),
                    name: DOMAIN.to_owned(),
                    path: self.directory.join("storage").to_string_lossy().into_owned(),
                    local: true,
                    ..Default::default()
                };
                let create = async |link| services::domains(link).create_domain(request.clone()).await;
                let txn = sdm_client::transaction_in(cluster.call(create).await?)?;
                sdm_client::wait_for_outcome(cluster, txn, |_| ()).await?;
            } else if has_worker && !domains.iter().any(|one| one.name == DOMAIN && one.state == "unreachable") {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Report for Standalone {
    fn text(&self) -> String {
        let Self { endpoint, .. } = self;
        let verb = if self.created { "created" } else { "resumed" };
        let options = if self.is_default { String::new() } else { format!(" --endpoints {endpoint}") };
        format!(
            "ready: there is no configuration file, so sdm {verb} a single-node cluster\n  \
             address  {endpoint}\n  \
             data     {}\n\
             next, in another terminal: sdm disk create web-01 --size 1G{options}\n\
             Ctrl-C stops the cluster and keeps its data. For several hosts, see `sdm init --help`.\n",
            self.directory.display()
        )
    }
}
