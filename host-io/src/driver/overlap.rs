//! Runs independent calls to a storage at once, so that they share their waits for a server.

use super::file::IO_THREADS;
use futures_util::future::MaybeDone;
use futures_util::future::maybe_done;
use std::pin::Pin;
use std::pin::pin;
use std::task::Context;
use std::task::Waker;

/// How independent calls run. All of them run to their end, also if one fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// One after the other, for a simulation or a local disk.
    InTurn,
    /// Each on a thread, because the futures of a real driver block.
    Threads,
}

type Call<'c> = Pin<&'c mut (dyn Future<Output = ()> + Send)>;

impl Overlap {
    pub async fn both<A, B>(self, first: A, second: B) -> (A::Output, B::Output)
    where
        A: Future<Output: Send> + Send,
        B: Future<Output: Send> + Send,
    {
        let mut first = pin!(maybe_done(first));
        let mut second = pin!(maybe_done(second));
        self.finish(&mut [first.as_mut(), second.as_mut()]).await;
        (output_of(first), output_of(second))
    }

    /// The results are in the order of the calls.
    pub async fn all<F: Future<Output: Send> + Send>(self, calls: Vec<F>) -> Vec<F::Output> {
        let mut calls: Vec<_> = calls.into_iter().map(|call| Box::pin(maybe_done(call))).collect();
        for batch in calls.chunks_mut(IO_THREADS) {
            let mut batch: Vec<Call<'_>> = batch.iter_mut().map(|call| call.as_mut() as Call<'_>).collect();
            self.finish(&mut batch).await;
        }
        calls.iter_mut().map(|call| output_of(call.as_mut())).collect()
    }

    async fn finish(self, calls: &mut [Call<'_>]) {
        if self == Self::Threads {
            poll_on_threads(calls);
        }
        // What remains has waited for a speed limit, or has got no thread.
        for call in calls {
            call.await;
        }
    }
}

/// Polls each call once. Blocks.
fn poll_on_threads(calls: &mut [Call<'_>]) {
    let Some((own, others)) = calls.split_first_mut() else { return };
    let poll = |call: &mut Call<'_>| _ = call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    let runtime = tokio::runtime::Handle::try_current().ok();
    let runtime = runtime.as_ref();
    std::thread::scope(|scope| {
        for call in others {
            _ = std::thread::Builder::new().spawn_scoped(scope, move || {
                // A speed limit creates a timer.
                let _entered = runtime.map(tokio::runtime::Handle::enter);
                poll(call);
            });
        }
        poll(own);
    });
}

fn output_of<F: Future>(call: Pin<&mut MaybeDone<F>>) -> F::Output {
    call.take_output().expect("the call has finished")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;
    use std::time::Duration;

    #[tokio::test]
    async fn blocking_calls_run_at_once_and_their_results_keep_their_order() {
        let barrier = &Barrier::new(IO_THREADS);
        let call = |number| async move {
            barrier.wait();
            number
        };
        let numbers = Vec::from_iter(0..2 * IO_THREADS);
        assert_eq!(Overlap::Threads.all(numbers.iter().copied().map(call).collect()).await, numbers);
    }

    #[tokio::test]
    async fn a_call_that_waits_for_a_timer_finishes() {
        let call = |answer| async move {
            tokio::time::sleep(Duration::from_millis(5)).await;
            answer
        };
        for overlap in [Overlap::InTurn, Overlap::Threads] {
            assert_eq!(overlap.both(call(1), call(2)).await, (1, 2));
        }
    }
}
