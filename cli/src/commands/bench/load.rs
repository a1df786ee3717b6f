//! Runs many clients concurrently, each repeating one operation until the time is up or the user interrupts.

use super::report::BenchReport;
use super::report::Tally;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use clap::Args;
use sdm_client::Cluster;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use std::future::Future;
use std::time::Duration;
use std::time::Instant;
use tokio::task::JoinSet;

/// A cluster allows 10,000 sessions, and a benchmark must not use all of them.
const CLIENTS_MAX: i64 = 4096;

const SECONDS_MAX: i64 = 24 * 3600;

/// Pause after a failed operation, so that a struggling cluster is not overloaded.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// How long operations may continue after the run. Longer than a leader change; without a worker, a transaction would
/// wait until its deadline.
const UNFINISHED_AFTER: Duration = Duration::from_secs(10);

/// Clients that are opened or closed concurrently.
pub const AT_ONCE: usize = 64;

#[derive(Args, Clone, Copy, Debug)]
pub struct LoadOptions {
    /// Run this many clients concurrently
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=CLIENTS_MAX))]
    pub clients: u32,
    /// Run for this many seconds
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX as u64))]
    pub seconds: u64,
}

/// One client of a load.
pub trait Client: Send + 'static {
    /// Runs one operation. The client must remain usable after a failure.
    fn operate(&mut self) -> impl Future<Output = Result<(), Failure>> + Send;
}

/// The result of a run.
pub struct Finished {
    pub report: BenchReport,
    /// Set if Ctrl-C or `--timeout` ended the run early.
    pub cut: Option<Failure>,
}

/// Returns a `Cluster` per client. They share `connections` connections and start at different endpoints.
pub fn clusters(context: &Context, clients: u32, connections: Option<u32>) -> Result<Vec<Cluster>, Failure> {
    let connections = connections.unwrap_or(clients).min(clients);
    let apart: Result<Vec<Cluster>, _> = (0..connections).map(|_| context.cluster.with_new_connections()).collect();
    let apart = apart?;
    let numbers = 0..clients as usize;
    Ok(apart.iter().cycle().zip(numbers).map(|(cluster, number)| cluster.starting_at(number)).collect())
}

/// Runs the clients until the time is up or `cancelled` completes. An operation that finishes after that is not counted;
/// one that does not finish soon counts as an error.
pub async fn run<C: Client>(clients: Vec<C>, seconds: u64, cancelled: impl Future<Output = Failure>) -> Finished {
    run_within(clients, seconds, cancelled, UNFINISHED_AFTER).await
}

/// When operations that are under way are given up, once the load is stopped.
type Stop = tokio::sync::watch::Receiver<Option<GiveUp>>;

#[derive(Clone, Copy)]
struct GiveUp {
    at: Instant,
    grace: Duration,
}

async fn run_within<C: Client>(
    clients: Vec<C>,
    seconds: u64,
    cancelled: impl Future<Output = Failure>,
    grace: Duration,
) -> Finished {
    let begun = Instant::now();
    let (stop, stopped) = tokio::sync::watch::channel(None);
    let mut working = JoinSet::new();
    let number = u32::try_from(clients.len()).unwrap_or(u32::MAX);
    for mut client in clients {
        let stopped = stopped.clone();
        working.spawn(async move { work(&mut client, &stopped).await });
    }
    let cut = tokio::select! {
        () = tokio::time::sleep(Duration::from_secs(seconds)) => None,
        failure = cancelled => Some(failure),
    };
    let time = begun.elapsed();
    // `--timeout` says when the command ends, and the clients' sessions are still to be closed.
    let timed_out = cut.as_ref().is_some_and(|failure| failure.exit_code == ExitCode::TimedOut);
    let grace = if timed_out { Duration::ZERO } else { grace };
    stop.send_replace(Some(GiveUp { at: Instant::now() + grace, grace }));
    let mut tally = Tally::default();
    while let Some(ended) = working.join_next().await {
        match ended {
            Ok(own) => tally.merge(own),
            Err(error) => tally.failed("INTERNAL", error.to_string()),
        }
    }
    Finished { report: tally.report(number, time), cut }
}

async fn work<C: Client>(client: &mut C, stopped: &Stop) -> Tally {
    let mut tally = Tally::default();
    let mut overdue = std::pin::pin!(overdue(stopped.clone()));
    while stopped.borrow().is_none() {
        let begun = Instant::now();
        let outcome = tokio::select! {
            biased;
            outcome = client.operate() => outcome,
            grace = &mut overdue => {
                let message = format!(
                    "an operation was abandoned {} s after the end of the run; its work in the cluster \
                     ends by itself",
                    grace.as_secs()
                );
                tally.failed("UNFINISHED", message);
                break;
            }
        };
        let took = begun.elapsed();
        if stopped.borrow().is_some() {
            break;
        }
        match outcome {
            Ok(()) => tally.latencies.add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX)),
            Err(failure) => {
                tally.failed(&failure.refusal.reason, failure.refusal.to_string());
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    }
    tally
}

/// Completes when the grace period after the run expires, and returns its length.
async fn overdue(mut stopped: Stop) -> Duration {
    // A closed channel counts as a stop.
    let stop = stopped.wait_for(Option::is_some).await.ok().and_then(|stop| *stop);
    let Some(GiveUp { at, grace }) = stop else { return Duration::ZERO };
    tokio::time::sleep_until(at.into()).await;
    grace
}

/// Prints the figures and ends the command.
pub fn end(context: &Context, finished: &Finished) -> Result<ExitCode, Failure> {
    end_with(context, finished, &finished.report)
}

/// Like `end`, with an extended report.
pub fn end_with(context: &Context, finished: &Finished, printed: &impl Report) -> Result<ExitCode, Failure> {
    let Finished { report, cut } = finished;
    if report.ops == 0 && cut.is_none() {
        let cause = report.first_error.as_deref().unwrap_or("none finished in time");
        let message = format!("no operation succeeded in {} s: {cause}", report.seconds);
        return Err(Failure::new(Class::Aborted, Reason::NothingDone, message));
    }
    context.printer.print(printed)?;
    Ok(cut.as_ref().map_or(ExitCode::Done, |failure| failure.exit_code))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering;
    use tokio::sync::Notify;

    /// Fails every third operation.
    struct Counting(Arc<AtomicU64>);

    impl Client for Counting {
        async fn operate(&mut self) -> Result<(), Failure> {
            tokio::task::yield_now().await;
            let done = self.0.fetch_add(1, Ordering::Relaxed) + 1;
            if done.is_multiple_of(3) {
                Err(Failure::new(Class::Internal, Reason::Aborted, "the third"))
            } else {
                Ok(())
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn every_operation_is_counted_as_done_or_failed() {
        let done = Arc::new(AtomicU64::new(0));
        let clients = vec![Counting(done.clone()), Counting(done.clone())];
        let Finished { report, cut } = run(clients, 1, std::future::pending()).await;
        let done = done.load(Ordering::Relaxed);
        // Each client's last operation may have ended after the time was over.
        assert!((done - 2..=done).contains(&(report.ops + report.errors)), "{done} and {}", report.ops + report.errors);
        assert!(report.ops >= 4 && report.errors_by_reason["ABORTED"] == report.errors && cut.is_none());
    }

    /// Begins an operation and never finishes it.
    struct Stuck(Arc<Notify>);

    impl Client for Stuck {
        async fn operate(&mut self) -> Result<(), Failure> {
            self.0.notify_one();
            std::future::pending().await
        }
    }

    async fn cut_when_stuck(failure: Failure, grace: Duration) -> Finished {
        let begun = Arc::new(Notify::new());
        let clients = vec![Stuck(begun.clone())];
        let over = async {
            begun.notified().await;
            failure
        };
        let running = run_within(clients, 3600, over, grace);
        tokio::time::timeout(Duration::from_secs(30), running).await.expect("it ends")
    }

    #[tokio::test]
    async fn unfinished_operations_are_abandoned_and_counted() {
        let interrupted = Failure::new(Class::Unavailable, Reason::Interrupted, "").ending(ExitCode::Interrupted);
        let finished = cut_when_stuck(interrupted, Duration::from_millis(50)).await;
        assert_eq!((finished.report.ops, finished.report.errors_by_reason["UNFINISHED"]), (0, 1));
        assert_eq!(finished.cut.unwrap().exit_code, ExitCode::Interrupted);
    }

    #[tokio::test]
    async fn command_timeout_reports_results_without_waiting() {
        let over = Failure::new(Class::Timeout, Reason::TimedOut, "timed out after 1s");
        let finished = cut_when_stuck(over, Duration::from_secs(3600)).await;
        assert_eq!(finished.report.errors_by_reason["UNFINISHED"], 1);
        assert_eq!(finished.cut.unwrap().exit_code, ExitCode::TimedOut);
    }
}
