//! Streams the state of one lock set until it is gone. A change to its own row, such as a grant, is sent immediately.
//! Changes to its blockers may be reported a few seconds late.

use super::request;
use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use futures_util::Stream;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::v1;
use sdm_raft_store::RowWatch;
use sdm_state::Touched;
use std::pin::Pin;
use std::time::Duration;
use tonic::Status;

/// The longest silence. After it, a linearizable read proves that this member still has a majority, and the lock is
/// sent again.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type LockStream = Pin<Box<dyn Stream<Item = Result<v1::WatchLockResponse, Status>> + Send>>;

struct LockWatch {
    core: Core,
    id: u64,
    changes: RowWatch,
    has_responded: bool,
    ended: bool,
}

pub(crate) async fn watch_lock(core: &Core, request: v1::WatchLockRequest) -> Result<LockStream, Refusal> {
    let id = request::lock_id(&request.id)?;
    let changes = core.watch_row(Touched::Lock(id));
    Call::begin(core).read().await?.state.known_lock(id)?;
    let watch = LockWatch { core: core.clone(), id, changes, has_responded: false, ended: false };
    Ok(Box::pin(futures_util::stream::unfold(watch, |mut watch| async move {
        let response = watch.next().await?;
        watch.ended |= response.is_err();
        Some((response.map_err(|refusal| to_status(&refusal)), watch))
    })))
}

impl LockWatch {
    async fn next(&mut self) -> Option<Result<v1::WatchLockResponse, Refusal>> {
        if self.ended {
            return None;
        }
        if std::mem::replace(&mut self.has_responded, true) {
            let closing = self.core.closing().clone();
            tokio::select! {
                biased;
                () = closing.cancelled() => return Some(Err(stopping())),
                () = self.changes.changed() => {}
                () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {
                    if let Err(refusal) = Call::begin(&self.core).read().await {
                        return Some(Err(refusal));
                    }
                }
            }
        }
        let view = self.core.view();
        let state = &view.state;
        let lock = state.locks.get(&self.id).map(|row| present::lock(state, row, self.core.display_clock_ms(state)));
        self.ended = lock.is_none();
        Some(Ok(v1::WatchLockResponse { lock, revision: state.applied_index() }))
    }
}

fn stopping() -> Refusal {
    Refusal::new(Class::Unavailable, Reason::MemberStops, "this member is shutting down; the lock is not affected")
        .hint("retry on another member")
}
