//! The `BackupService` handlers. A backup is streamed from an immutable view of the state, so it blocks no request. A
//! restored cluster stays suspended until it is reconciled and released.

use crate::consensus::core::Core;
use crate::read_scope;
use crate::request::call::Call;
use crate::request::resolve;
use crate::services::Context;
use crate::services::backup::reconcile::Reconciliation;
use bytes::Bytes;
use sdm_proto::limits::CHUNK_BYTES;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::create_backup_response::Message;
use sdm_raft_store::StateView;
use sdm_raft_store::backup::BackupFacts;
use sdm_raft_store::backup::Survivor;
use sdm_raft_store::backup::WrittenBackup;
use sdm_raft_store::backup::write_backup;
use sdm_raft_store::disk::FileWriter;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::tables::cluster::restore::Reconcile;
use std::io;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The most backups that a member writes at once. Each one retains a view of the state and occupies a core.
pub(in crate::services) const BACKUPS_MAX: usize = 2;

/// How long a release waits for workers to reach the adopted domains. Workers probe their domains every two seconds.
const REACHED_WITHIN: Duration = Duration::from_secs(6);

/// Backup chunks buffered for a slow client.
const CHUNKS_WAITING_MAX: usize = 4;

/// Domain reports buffered for a slow client.
const READINGS_WAITING_MAX: usize = 16;

pub(crate) async fn create_backup(
    context: &Context,
    _: v1::CreateBackupRequest,
) -> Result<ReceiverStream<Outgoing>, Refusal> {
    let core = &context.core;
    let slot = context.backup_slots.clone().try_acquire_owned().map_err(|_| {
        let message = format!("member {} is already writing {BACKUPS_MAX} backups", core.member_name());
        Refusal::new(Class::Exhausted, Reason::TooManyBackups, message)
            .hint("wait for one to finish, or use another member")
    })?;
    let view = Call::begin(core).read().await?;
    let survivor = if read_scope::is_stale() {
        Some(Survivor::read(StateView::clone(&view), core.inner.log.clone()).await)
    } else {
        None
    };
    let survivor = survivor.transpose().map_err(|error| interrupted(&error))?;
    let member = core.member_name().to_string();
    let (chunks, stream) = mpsc::channel(CHUNKS_WAITING_MAX);
    tokio::task::spawn_blocking(move || match survivor.map(Survivor::into_view) {
        Some((view, unconfirmed)) => send(&view, BackupFacts::now(member, Some(unconfirmed)), &chunks, slot),
        None => send(&view, BackupFacts::now(member, None), &chunks, slot),
    });
    Ok(ReceiverStream::new(stream))
}

pub(crate) async fn release_suspension(
    core: &Core,
    request: v1::ReleaseSuspensionRequest,
) -> Result<v1::ReleaseSuspensionResponse, Refusal> {
    let call = Call::begin(core);
    let view = call.read().await?;
    let without = request.without.iter().map(|text| resolve::domain(&view.state, text).map(|domain| domain.id));
    let without = without.collect::<Result<Vec<_>, _>>()?;
    let answered = call.propose(Command::Reconcile(Reconcile::Release { without })).await?;
    tracing::warn!(index = answered.index, "released the restored cluster from suspension");
    // Wait, so that the next request does not fail because no worker reaches its domain yet.
    _ = tokio::time::timeout(REACHED_WITHIN, reached(core)).await;
    let meta = &answered.view.state.meta;
    Ok(v1::ReleaseSuspensionResponse { epoch: meta.epoch, revision: answered.index })
}

/// Waits until each domain that was adopted is reached by a worker.
async fn reached(core: &Core) {
    let mut applied = core.watch();
    loop {
        applied.borrow_and_update();
        if all_reached(&core.view().state) || applied.changed().await.is_err() {
            return;
        }
    }
}

fn all_reached(state: &State) -> bool {
    let mut adopted = state.domains.values().filter(|domain| domain.adopted_epoch.is_some());
    adopted.all(|domain| state.workers_reaching(domain.id).next().is_some())
}

fn interrupted(error: &io::Error) -> Refusal {
    let message = format!("the backup could not be written: {error}");
    Refusal::new(Class::Unavailable, Reason::BackupInterrupted, message).hint("retry the backup")
}

type Outgoing = Result<v1::CreateBackupResponse, Status>;

fn send(view: &StateView, facts: BackupFacts, chunks: &mpsc::Sender<Outgoing>, _slot: OwnedSemaphorePermit) {
    let member = facts.member.clone();
    let out = Chunks { to: chunks.clone(), waiting: Vec::with_capacity(CHUNK_BYTES) };
    let last = match write_backup(view, facts, Box::new(out)) {
        Ok(written) => {
            tracing::info!(index = written.header.index, bytes = written.bytes, "sent a backup");
            Ok(v1::CreateBackupResponse { message: Some(Message::End(end(written, member))) })
        }
        Err(error) => {
            tracing::warn!(%error, "failed to send a backup");
            Err(to_status(&interrupted(&error)))
        }
    };
    // The client may have disconnected. Without the end message it treats the backup as incomplete.
    let _ = chunks.blocking_send(last);
}

fn end(written: WrittenBackup, member: String) -> v1::BackupEnd {
    let header = written.header;
    v1::BackupEnd {
        cluster_id: header.cluster_id.to_string(),
        pool_id: header.pool_id.to_string(),
        epoch: header.epoch,
        index: header.index,
        feature_level: header.feature_level,
        state_hash: header.state_hash,
        bytes: written.bytes,
        blake3: Bytes::copy_from_slice(&written.blake3),
        member,
    }
}

/// Sends the appended bytes in chunks, and blocks while the client is slow.
#[derive(Debug)]
struct Chunks {
    to: mpsc::Sender<Outgoing>,
    waiting: Vec<u8>,
}

impl FileWriter for Chunks {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.waiting.extend_from_slice(bytes);
        if self.waiting.len() >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.flush()
    }
}

impl Chunks {
    fn flush(&mut self) -> io::Result<()> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.waiting, Vec::with_capacity(CHUNK_BYTES));
        let message = v1::CreateBackupResponse { message: Some(Message::Piece(chunk.into())) };
        self.to
            .blocking_send(Ok(message))
            .map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client disconnected"))
    }
}

pub(crate) async fn reconcile(
    core: &Core,
    request: v1::ReconcileRequest,
) -> Result<ReceiverStream<Result<v1::ReconcileResponse, Status>>, Refusal> {
    let reconciliation = Reconciliation::begin(core.clone(), request).await?;
    let (to, stream) = mpsc::channel(READINGS_WAITING_MAX);
    core.spawn_query(reconciliation.run(to));
    Ok(ReceiverStream::new(stream))
}
