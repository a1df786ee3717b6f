//! Lets an order wait inside a synchronous call, as it does on a real LUN.
//!
//! The order runs on a thread of its own, but only while the simulation's thread polls it and waits. So one thread runs
//! at a time, and the run stays deterministic.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::mpsc;
use std::task::Context;
use std::task::Poll;
use std::task::Waker;
use std::thread::JoinHandle;

/// Debug builds of the orders need a deep stack.
const STACK_BYTES: usize = 16 << 20;

/// The order's end of the channels.
struct Parking {
    parked: mpsc::Sender<()>,
    resumed: mpsc::Receiver<Waker>,
    waker: Waker,
    parks: u64,
}

thread_local! {
    static PARKING: RefCell<Option<Parking>> = const { RefCell::new(None) };
}

/// The simulation's end of the channels. Dropping it kills the order.
struct OrderThread<T> {
    resume: Option<mpsc::Sender<Waker>>,
    thread: Option<JoinHandle<T>>,
}

impl<T> Drop for OrderThread<T> {
    fn drop(&mut self) {
        self.resume = None;
        _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Runs a future that may call [`block_on`]. Returns `None` if it panics.
pub async fn run<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Option<T> {
    let ((resume, resumed), (parked, has_parked)) = (mpsc::channel(), mpsc::channel());
    let runtime = tokio::runtime::Handle::current();
    let body = move || {
        let waker = resumed.recv().unwrap_or_else(|_| Waker::noop().clone());
        PARKING.set(Some(Parking { parked, resumed, waker, parks: 0 }));
        let _context = runtime.enter();
        block_on(future)
    };
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(body).ok()?;
    let mut order = OrderThread { resume: Some(resume), thread: Some(thread) };
    std::future::poll_fn(move |context| {
        _ = order.resume.as_ref().map(|resume| resume.send(context.waker().clone()));
        match has_parked.recv() {
            Ok(()) => Poll::Pending,
            Err(mpsc::RecvError) => Poll::Ready(order.thread.take().and_then(|thread| thread.join().ok())),
        }
    })
    .await
}

/// Waits for a future while the simulation goes on. Only an order that [`run`] started may call it.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    loop {
        let (waker, parks) = with_parking(|parking| (parking.waker.clone(), parking.parks));
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        // An inner call that parked may have consumed a wake-up of this future.
        if with_parking(|parking| parking.parks == parks && !parking.park()) {
            // The host has crashed. This runs the order's destructors, and no panic hook.
            std::panic::resume_unwind(Box::new(()));
        }
    }
}

fn with_parking<T>(action: impl FnOnce(&mut Parking) -> T) -> T {
    PARKING.with_borrow_mut(|parking| action(parking.as_mut().expect("only an order's thread can block")))
}

impl Parking {
    /// Waits for the next poll. Returns false if the order was dropped instead.
    fn park(&mut self) -> bool {
        self.parks += 1;
        _ = self.parked.send(());
        self.resumed.recv().map(|waker| self.waker = waker).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::time::Duration;
    use tokio::time::sleep;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn blocked_order_lets_time_pass_and_loses_no_wake_up() {
        let blocks = async {
            block_on(sleep(Duration::from_secs(2)));
            std::future::pending::<()>().await;
        };
        let order = async {
            tokio::select! {
                biased;
                () = sleep(Duration::from_secs(1)) => {}
                () = blocks => {}
            }
        };
        assert_eq!(timeout(Duration::from_secs(3), run(order)).await, Ok(Some(())));
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_order_ends_inside_its_call() {
        let held = Arc::new(());
        let own = held.clone();
        let order = async move {
            block_on(std::future::pending::<()>());
            std::mem::forget(own);
        };
        assert!(timeout(Duration::from_secs(1), run(order)).await.is_err());
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
