//! Shutdown requests: SIGINT, SIGTERM, and the death of the parent process.
//!
//! The signal handlers are installed first, so that any later signal produces a message instead of a silent exit.

use crate::output::Failure;
use rustix::process::Signal;
use rustix::process::getppid;
use rustix::process::set_parent_process_death_signal;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use std::io;
use tokio::signal::unix::SignalKind;
use tokio::signal::unix::signal;
use tokio::sync::watch;

/// Counts the shutdown signals received. Clones share the count.
#[derive(Clone, Debug)]
pub struct Shutdown(watch::Receiver<Requests>);

#[derive(Clone, Copy, Debug, Default)]
struct Requests {
    times: u64,
    /// Whether the last signal was SIGINT.
    interrupted: bool,
}

impl Shutdown {
    /// Installs the signal handlers and listens on a dedicated thread. Call this once, before building any runtime:
    /// tokio installs a handler before it registers the listener, and another runtime that wakes in between would drop
    /// the signal. If this fails, the signals keep their default action.
    pub fn listen() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let (mut interrupt, mut terminate) = {
            let _entered = runtime.enter();
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
        };
        let (count, requests) = watch::channel(Requests::default());
        let listener = async move {
            loop {
                let interrupted = tokio::select! {
                    Some(()) = interrupt.recv() => true,
                    Some(()) = terminate.recv() => false,
                    else => return,
                };
                count.send_modify(|requests| *requests = Requests { times: requests.times + 1, interrupted });
            }
        };
        std::thread::Builder::new().name("signals".to_owned()).spawn(move || runtime.block_on(listener))?;
        Ok(Self(requests))
    }

    /// Returns a handle that is never triggered.
    pub fn never() -> Self {
        Self(watch::channel(Requests::default()).1)
    }

    /// Completes once shutdown has been requested.
    pub async fn requested(self) {
        self.requested_times(1).await;
    }

    /// Whether the last signal was SIGINT, which Ctrl-C sends to the whole foreground process group.
    #[must_use]
    pub fn was_interrupt(&self) -> bool {
        self.0.borrow().interrupted
    }

    /// Completes once shutdown has been requested `times` times.
    pub async fn requested_times(mut self, times: u64) {
        if self.0.wait_for(|requests| requests.times >= times).await.is_err() {
            // The listener is gone, so no request can arrive.
            std::future::pending::<()>().await;
        }
    }
}

/// Asks the kernel to kill this process when the thread that started it exits. Given the parent's process id, it fails
/// if the parent has already exited.
pub fn die_with_parent(expected_parent: Option<u32>) -> Result<(), Failure> {
    let refused = |why: String| Failure::new(Class::Internal, Reason::Orphaned, format!("--die-with-parent: {why}"));
    set_parent_process_death_signal(Some(Signal::KILL)).map_err(|error| refused(error.to_string()))?;
    // The parent may have exited just before the call above.
    let parent = getppid().and_then(|parent| u32::try_from(parent.as_raw_nonzero().get()).ok());
    match expected_parent {
        Some(_) if parent != expected_parent => Err(refused("the parent process has already exited".to_owned())),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::getpid;
    use rustix::process::kill_process;

    // Only one test may listen, because signals reach the whole test process.
    #[tokio::test]
    async fn an_early_signal_is_kept_and_a_second_one_is_counted() {
        let shutdown = Shutdown::listen().unwrap();
        kill_process(getpid(), Signal::INT).unwrap();
        shutdown.clone().requested().await;
        // Later callers also see the request.
        shutdown.clone().requested().await;
        let mut again = std::pin::pin!(shutdown.clone().requested_times(2));
        assert!(futures_util::poll!(&mut again).is_pending(), "it was asked once");
        assert!(shutdown.was_interrupt());
        kill_process(getpid(), Signal::TERM).unwrap();
        again.await;
        assert!(!shutdown.was_interrupt());
    }

    #[tokio::test]
    async fn never_stays_pending() {
        let mut never = std::pin::pin!(Shutdown::never().requested());
        assert!(futures_util::poll!(&mut never).is_pending());
    }
}
