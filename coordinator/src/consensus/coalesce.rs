//! Batches concurrent requests to the leader. All callers that are waiting when a round starts share its result. Only
//! one round is in flight at a time, so the cost does not grow with the number of callers.

use sdm_proto::refusal::Refusal;
use std::future::Future;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The queue length. Further callers wait for a free slot.
const WAITING_MAX: usize = 4096;

pub(crate) struct Waiter<Q, A> {
    question: Q,
    deadline: Instant,
    answer: oneshot::Sender<Result<A, Refusal>>,
}

/// The callers' end of the queue.
pub(crate) struct Coalescer<Q, A> {
    queue: mpsc::Sender<Waiter<Q, A>>,
}

/// The receiving end of the queue, for `drive`.
pub(crate) type Waiters<Q, A> = mpsc::Receiver<Waiter<Q, A>>;

impl<Q, A> Coalescer<Q, A> {
    pub fn new() -> (Self, Waiters<Q, A>) {
        let (queue, waiters) = mpsc::channel(WAITING_MAX);
        (Self { queue }, waiters)
    }

    /// Joins the next round. Returns `None` if the deadline passes or the member shuts down.
    pub async fn ask(&self, question: Q, deadline: Instant) -> Option<Result<A, Refusal>> {
        let (answer, answered) = oneshot::channel();
        let asking = async {
            self.queue.send(Waiter { question, deadline, answer }).await.ok()?;
            answered.await.ok()
        };
        tokio::time::timeout_at(deadline, asking).await.ok().flatten()
    }
}

/// Runs rounds until the member shuts down. A round gets all waiting requests and their latest deadline.
pub(crate) async fn drive<Q, A, F, R>(mut waiters: Waiters<Q, A>, closing: CancellationToken, round: R)
where
    A: Clone,
    F: Future<Output = Result<A, Refusal>>,
    R: Fn(Vec<Q>, Instant) -> F,
{
    let serve = async {
        while let Some(first) = waiters.recv().await {
            let mut deadline = first.deadline;
            let mut questions = vec![first.question];
            let mut answers = vec![first.answer];
            while let Ok(next) = waiters.try_recv() {
                deadline = deadline.max(next.deadline);
                questions.push(next.question);
                answers.push(next.answer);
            }
            answers.retain(|answer| !answer.is_closed());
            if answers.is_empty() {
                continue;
            }
            let outcome = round(questions, deadline).await;
            for answer in answers {
                // The caller may have timed out.
                let _ = answer.send(outcome.clone());
            }
        }
    };
    tokio::select! {
        () = serve => {}
        () = closing.cancelled() => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering;
    use std::time::Duration;
    use tokio::sync::Semaphore;

    #[tokio::test]
    async fn concurrent_callers_share_a_round_but_never_an_earlier_one() {
        let (rounds, waiters) = Coalescer::<u32, usize>::new();
        let (started, go) = (Arc::new(AtomicUsize::new(0)), Arc::new(Semaphore::new(0)));
        let round = {
            let (started, go) = (started.clone(), go.clone());
            move |_questions: Vec<u32>, _| {
                let number = started.fetch_add(1, Ordering::SeqCst) + 1;
                let go = go.clone();
                async move {
                    go.acquire().await.unwrap().forget();
                    Ok(number)
                }
            }
        };
        let closing = CancellationToken::new();
        tokio::spawn(drive(waiters, closing.clone(), round));
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut first = Box::pin(rounds.ask(1, deadline));
        while started.load(Ordering::SeqCst) == 0 {
            assert!(futures_util::poll!(&mut first).is_pending());
            tokio::task::yield_now().await;
        }
        let mut later = Box::pin(futures_util::future::join(rounds.ask(2, deadline), rounds.ask(3, deadline)));
        assert!(futures_util::poll!(&mut later).is_pending());
        go.add_permits(2);
        assert_eq!(first.await, Some(Ok(1)));
        assert_eq!(later.await, (Some(Ok(2)), Some(Ok(2))));
    }

    #[tokio::test]
    async fn a_caller_whose_deadline_passes_gets_no_answer() {
        let (rounds, waiters) = Coalescer::<(), ()>::new();
        tokio::spawn(drive(waiters, CancellationToken::new(), |_, _| std::future::pending()));
        assert_eq!(rounds.ask((), Instant::now()).await, None);
    }
}
