//! Cleans up after a run: aborts transactions with an unknown outcome, deletes the disks, purges their trash, and waits
//! while garbage collection makes progress. It touches only this run's data: disks are deleted by name, and garbage is
//! matched by transaction id.

use super::made::RequestedDisks;
use super::no_transaction;
use super::outcome;
use crate::commands::garbage_of;
use crate::context::Context;
use crate::output::Failure;
use crate::output::Progress;
use futures_util::StreamExt;
use futures_util::stream;
use sdm_client::abort_transaction;
use sdm_client::initiator;
use sdm_client::new_request_id;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;
use sdm_proto::wire::v1::gc_service_client::GcServiceClient;
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;
use std::time::Instant;

/// Deletions asked for at once.
const AT_ONCE: usize = 32;

/// The most trash items that one request may name.
const PURGED_AT_ONCE: usize = 256;

const ASK_INTERVAL: Duration = Duration::from_millis(250);

/// How long to wait without progress. Covers the retry of a failed deletion and the restart of a worker.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of the cleanup.
#[derive(Debug, Default, Serialize)]
pub(super) struct Removed {
    /// Disks that were deleted.
    pub deleted: u64,
    /// Disks that could not be deleted.
    pub disks_left: u64,
    /// Rows of garbage that are still there.
    pub garbage_left: u64,
    pub cleanup_seconds: f64,
    /// The first error, or null.
    pub cleanup_error: Option<String>,
}

pub(super) struct Removal<'a> {
    context: &'a Context,
    domains: &'a [String],
    made: RequestedDisks,
    removed: Removed,
    /// Transactions whose garbage is this load's.
    ours: BTreeSet<String>,
}

/// How the deletion of one disk ended.
enum Deletion {
    /// The id of the deleting transaction.
    Done(String),
    Absent,
    Failed(Failure),
}

impl<'a> Removal<'a> {
    pub(super) fn new(context: &'a Context, domains: &'a [String], made: RequestedDisks) -> Self {
        Self { context, domains, made, removed: Removed::default(), ours: BTreeSet::new() }
    }

    pub(super) async fn run(mut self) -> Removed {
        let begun = Instant::now();
        let mut progress = Progress::begin("delete", self.context.printer.format);
        progress.state("the benchmark disks");
        self.delete_disks().await;
        if let Err(failure) = self.collect(&mut progress).await {
            self.note(&failure);
        }
        progress.end();
        self.removed.cleanup_seconds = (begun.elapsed().as_secs_f64() * 1000.0).round() / 1000.0;
        self.removed
    }

    fn note(&mut self, failure: &Failure) {
        self.removed.cleanup_error.get_or_insert_with(|| failure.refusal.to_string());
    }

    async fn delete_disks(&mut self) {
        let made = self.made.take();
        let context = self.context;
        // Abort first, so that no disk appears after its deletion was tried.
        let pending_txns: Vec<String> = made.values().flatten().cloned().collect();
        let ending =
            stream::iter(&pending_txns).map(|id| abort_transaction(&context.cluster, id, "the benchmark has ended"));
        ending.buffer_unordered(AT_ONCE).for_each(|_| std::future::ready(())).await;
        self.ours.extend(pending_txns);
        let mut deletions = stream::iter(made.into_keys()).map(|name| delete(context, name)).buffer_unordered(AT_ONCE);
        while let Some(deletion) = deletions.next().await {
            match deletion {
                Deletion::Done(txn) => {
                    self.removed.deleted += 1;
                    self.ours.insert(txn);
                }
                Deletion::Absent => {}
                Deletion::Failed(failure) => {
                    self.removed.disks_left += 1;
                    self.note(&failure);
                }
            }
        }
    }

    /// Purges the trash and waits until this run's garbage is gone or stops shrinking.
    async fn collect(&mut self, progress: &mut Progress) -> Result<(), Failure> {
        let mut fewest = usize::MAX;
        let mut shrunk_at = Instant::now();
        loop {
            let left = self.garbage().await?;
            self.removed.garbage_left = left.len() as u64;
            if left.len() < fewest {
                fewest = left.len();
                shrunk_at = Instant::now();
            }
            if left.is_empty() || shrunk_at.elapsed() >= STALL_TIMEOUT {
                return Ok(());
            }
            progress.state(&format!("garbage items left: {}", left.len()));
            let trash: Vec<String> = left.into_iter().filter(|row| row.state == "trash").map(|row| row.id).collect();
            for ids in trash.chunks(PURGED_AT_ONCE) {
                self.purge(ids).await?;
            }
            tokio::time::sleep(ASK_INTERVAL).await;
        }
    }

    /// This load's garbage.
    async fn garbage(&self) -> Result<Vec<v1::Garbage>, Failure> {
        let mut ours = Vec::new();
        let domains: BTreeSet<&String> = self.domains.iter().collect();
        for domain in domains {
            let wanted = v1::ListGarbageRequest { domain: domain.clone(), ..Default::default() };
            let list = garbage_of(self.context, &wanted);
            ours.extend(list.await?.items.into_iter().filter(|row| self.ours.contains(&row.transaction_id)));
        }
        Ok(ours)
    }

    async fn purge(&self, ids: &[String]) -> Result<(), Failure> {
        let request = v1::PurgeTrashRequest { header: Some(header()), ids: ids.to_vec(), ..Default::default() };
        let ask = self.context.cluster.call(async |link| GcServiceClient::new(link).purge_trash(request.clone()).await);
        outcome(&self.context.cluster, ask.await?.transaction.ok_or_else(no_transaction)?).await
    }
}

fn header() -> v1::MutationHeader {
    v1::MutationHeader {
        request_id: new_request_id(),
        initiator: initiator(),
        reason: "sdm bench disks".to_owned(),
        ..Default::default()
    }
}

async fn delete(context: &Context, name: String) -> Deletion {
    let request = v1::DeleteDiskRequest { header: Some(header()), disk: name };
    let call = context.cluster.call(async |link| DiskServiceClient::new(link).delete_disk(request.clone()).await);
    let txn = match call.await {
        Ok(answer) => answer.transaction.ok_or_else(no_transaction),
        Err(failure) if failure.refusal.class == Class::NotFound => return Deletion::Absent,
        Err(error) => Err(error.into()),
    };
    let ended = async {
        let txn = txn?;
        let id = txn.id.clone();
        outcome(&context.cluster, txn).await.map(|()| id)
    };
    ended.await.map_or_else(Deletion::Failed, Deletion::Done)
}
