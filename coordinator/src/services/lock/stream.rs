//! Serves Acquire and Release calls on one stream. Calls are independent, and answers that are ready together share a
//! message.
//!
//! The response stream does the work when it is polled, without a task of its own, so a client that stops reading also
//! stops its calls from being read. If the client disconnects, its calls are dropped, and it retries them with the same
//! sequence numbers on any member.

use super::acquire;
use crate::consensus::core::Core;
use crate::consensus::leader_routing::stopping;
use futures_util::FutureExt;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream;
use futures_util::stream::BoxStream;
use futures_util::stream::FuturesUnordered;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::tls;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::lock_answer::Outcome;
use sdm_proto::wire::v1::lock_call::Call;
use std::sync::Arc;
use tonic::Status;
use tonic::Streaming;

/// The most calls of one stream that run concurrently, including waits for locks. Further calls stay in the connection.
const IN_FLIGHT_MAX: usize = 1024;

/// Answers in one message. Each is small.
const BATCH_MAX: usize = 256;

pub(super) type Answers = BoxStream<'static, Result<v1::LockAnswers, Status>>;

struct CallStream {
    core: Core,
    /// Kept here, because a response stream runs outside its call.
    caller: Option<Arc<CertificateInfo>>,
    calls: Streaming<v1::LockCalls>,
    /// Whether the client may send more calls.
    more: bool,
    working: FuturesUnordered<BoxFuture<'static, v1::LockAnswer>>,
    over: bool,
}

/// Answers the calls of a stream.
pub(crate) async fn lock(core: &Core, calls: Streaming<v1::LockCalls>) -> Result<Answers, Refusal> {
    let call_stream = CallStream {
        core: core.clone(),
        caller: tls::caller(),
        calls,
        more: true,
        working: FuturesUnordered::new(),
        over: false,
    };
    let answers = stream::unfold(call_stream, |mut call_stream| async move {
        let message = call_stream.next().await?;
        Some((message, call_stream))
    });
    Ok(answers.boxed())
}

impl CallStream {
    /// The next message; None when the caller has no more calls and all are answered.
    async fn next(&mut self) -> Option<Result<v1::LockAnswers, Status>> {
        while !self.over && (self.more || !self.working.is_empty()) {
            tokio::select! {
                biased;
                Some(first) = self.working.next(), if !self.working.is_empty() => {
                    return Some(Ok(self.batch(first)));
                }
                message = self.calls.message(), if self.more && self.working.len() < IN_FLIGHT_MAX => match message {
                    Ok(Some(calls)) if calls.items.len() > IN_FLIGHT_MAX => {
                        self.over = true;
                        return Some(Err(to_status(&too_many(calls.items.len()))));
                    }
                    Ok(Some(calls)) => self.begin(calls),
                    Ok(None) => self.more = false,
                    // The client disconnected.
                    Err(_) => return None,
                },
                // Calls in progress are still answered.
                () = self.core.closing().cancelled(), if self.more => self.more = false,
            }
        }
        let closed = self.core.closing().is_cancelled() && !std::mem::replace(&mut self.over, true);
        closed.then(|| Err(to_status(&stopping(&self.core))))
    }

    fn begin(&mut self, calls: v1::LockCalls) {
        self.working
            .extend(calls.items.into_iter().map(|call| answer(self.core.clone(), self.caller.clone(), call).boxed()));
    }

    /// Batches `first` with all other answers that are ready.
    fn batch(&mut self, first: v1::LockAnswer) -> v1::LockAnswers {
        let mut items = vec![first];
        while items.len() < BATCH_MAX
            && let Some(Some(answer)) = self.working.next().now_or_never()
        {
            items.push(answer);
        }
        v1::LockAnswers { items }
    }
}

fn too_many(calls: usize) -> Refusal {
    let message = format!("too many calls in one message: {calls}, and the limit is {IN_FLIGHT_MAX}");
    Refusal::new(Class::Invalid, Reason::TooManyCalls, message).hint("send them in several messages")
}

async fn answer(
    core: Core,
    caller: Option<Arc<CertificateInfo>>,
    v1::LockCall { number, call }: v1::LockCall,
) -> v1::LockAnswer {
    let outcome = match call {
        Some(Call::Acquire(request)) => {
            acquire::acquire(&core, caller.as_deref(), request).await.map(Outcome::Acquired)
        }
        Some(Call::Release(request)) => {
            acquire::release(&core, caller.as_deref(), request).await.map(Outcome::Released)
        }
        None => Err(Refusal::new(
            Class::Unsupported,
            Reason::UnknownCall,
            "this member does not support the requested call",
        )
        .hint("upgrade the member to the client's release")),
    };
    v1::LockAnswer { number, outcome: Some(outcome.unwrap_or_else(|refusal| Outcome::Refused((&refusal).into()))) }
}
