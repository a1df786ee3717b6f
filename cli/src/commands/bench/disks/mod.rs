//! `sdm bench disks`: creates raw sparse disks as fast as possible, then deletes them.
//!
//! - `made` tracks the requested disks.
//! - `removal` deletes them and waits for garbage collection.

mod made;
mod removal;

use super::load;
use super::load::Client;
use super::load::LoadOptions;
use super::report::BenchReport;
use crate::commands::common::submit::OUTCOME_WAIT_MS;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::output::plural;
use crate::values::parse_disk_size;
use crate::values::parse_reference;
use clap::Args;
use made::RequestedDisks;
use removal::Removal;
use removal::Removed;
use sdm_client::Cluster;
use sdm_client::initiator;
use sdm_client::new_request_id;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;
use serde::Serialize;
use std::fmt::Write as _;
use std::sync::Arc;

#[derive(Args, Debug)]
pub struct DisksBench {
    #[command(flatten)]
    load: LoadOptions,
    /// Create the disks in these domains (names or ids), in rotation
    #[arg(long, required = true, value_delimiter = ',', value_name = "D[,D2…]")]
    domain: Vec<String>,
    /// Set the size of each disk; the disks are sparse, or take one extent in a block domain
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    size: String,
    /// Share this many connections per member between the clients [default: one per client]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    connections: Option<u32>,
}

#[derive(Serialize)]
struct DisksReport<'a> {
    #[serde(flatten)]
    load: &'a BenchReport,
    #[serde(flatten)]
    removed: &'a Removed,
}

impl Report for DisksReport<'_> {
    fn text(&self) -> String {
        let Removed { deleted, disks_left, garbage_left, cleanup_seconds, cleanup_error } = self.removed;
        let mut text = self.load.text();
        _ = writeln!(text, "{} deleted in {cleanup_seconds:.1} s", plural(*deleted, "disk"));
        if disks_left + garbage_left > 0 {
            let left = plural(*disks_left, "disk");
            _ = writeln!(text, "left: {left} (sdm disk list), {} (sdm gc list)", plural(*garbage_left, "garbage item"));
        }
        if let Some(error) = cleanup_error {
            _ = writeln!(text, "first cleanup error: {}", one_line(error));
        }
        text
    }
}

impl DisksBench {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let size = parse_disk_size(context.printer, "--size", &self.size)?;
        let domains: Result<Vec<String>, _> =
            self.domain.iter().map(|text| parse_reference("--domain", text)).collect();
        let domains: Arc<[String]> = domains?.into();
        let made = RequestedDisks::default();
        // Another run may be in progress, so names are unique to this one.
        let run: u64 = rand::random();
        let clusters = load::clusters(context, self.load.clients, self.connections)?;
        let client = |(number, cluster)| DiskClient {
            cluster,
            domains: Arc::clone(&domains),
            size,
            prefix: format!("bench-{run:016x}-{number}"),
            number,
            created: 0,
            made: made.clone(),
        };
        let clients: Vec<DiskClient> = (0..).zip(clusters).map(client).collect();
        let finished = load::run(clients, self.load.seconds, context.cancelled()).await;
        let removed = Removal::new(context, &domains, made).run().await;
        let report = DisksReport { load: &finished.report, removed: &removed };
        let code = load::end_with(context, &finished, &report)?;
        let left = removed.disks_left + removed.garbage_left > 0;
        Ok(if left && code == ExitCode::Done { ExitCode::Aborted } else { code })
    }
}

/// One client, whose disks have names of its own.
struct DiskClient {
    cluster: Cluster,
    domains: Arc<[String]>,
    size: u64,
    prefix: String,
    number: usize,
    created: usize,
    made: RequestedDisks,
}

impl Client for DiskClient {
    async fn operate(&mut self) -> Result<(), Failure> {
        let name = format!("{}-{}", self.prefix, self.created);
        let request_id = new_request_id();
        let domain = self.domains.get((self.number + self.created) % self.domains.len().max(1));
        self.created += 1;
        let header = v1::MutationHeader {
            request_id: request_id.clone(),
            initiator: initiator(),
            reason: "sdm bench disks".to_owned(),
            outcome_wait_ms: OUTCOME_WAIT_MS,
            ..Default::default()
        };
        let request = v1::CreateDiskRequest {
            header: Some(header),
            name: name.clone(),
            domain: domain.cloned().unwrap_or_default(),
            size: self.size,
            format: v1::DiskFormat::Raw.into(),
            format_is_default: true,
            ..Default::default()
        };
        // Record the disk first, so that it is cleaned up even if the response is lost.
        self.made.begun(&name, &request_id);
        let answer = self.cluster.call(|link| {
            let request = request.clone();
            async move { DiskServiceClient::new(link).create_disk(request).await }
        });
        let txn = answer.await?.transaction.ok_or_else(no_transaction)?;
        outcome(&self.cluster, txn).await?;
        self.made.done(&name);
        Ok(())
    }
}

fn no_transaction() -> Failure {
    Failure::new(Class::Internal, Reason::EmptyAnswer, "the member's response contains no transaction")
}

/// Waits for the outcome of a transaction.
async fn outcome(cluster: &Cluster, txn: v1::Transaction) -> Result<(), Failure> {
    sdm_client::wait_for_outcome(cluster, txn, |_| {}).await?;
    Ok(())
}
