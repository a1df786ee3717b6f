//! Notifications for systemd (sd_notify): readiness, the watchdog and stopping. Without `NOTIFY_SOCKET` nothing is sent.
//!
//! They describe this process, never the cluster. A member without a quorum and a worker without a member are ready and
//! alive, because waiting for other hosts would block the boot and a restart would not bring those hosts back.

use crate::output::ExitCode;
use crate::output::Failure;
use crate::shutdown::Shutdown;
use futures_util::FutureExt;
use sd_notify::NotifyState;
use sdm_proto::reason::Reason;
use std::future::pending;
use std::time::Duration;
use tokio::sync::watch;

/// How long readiness waits for the member and the worker to start. Until then, a bad configuration or data directory
/// fails `systemctl start`. A new member that is waiting for its cluster must not block that command.
const START_WAIT: Duration = Duration::from_secs(10);

/// The packaged units set this variable to an exit code after which systemd does not restart them.
const NO_RESTART_VARIABLE: &str = "SDM_NO_RESTART_EXIT_CODE";

/// A member that stops for one of these reasons would stop again. Their exit codes are shared with passing failures.
const PERMANENT: [Reason; 6] = [
    Reason::RemovedMember,
    Reason::MemberNotFound,
    Reason::StateDiverged,
    Reason::OldCopy,
    Reason::SecondCluster,
    Reason::WrongCluster,
];

/// Gives a permanent failure the exit code that the unit asks for.
pub fn prevent_useless_restart(failure: Failure) -> Failure {
    let code = std::env::var(NO_RESTART_VARIABLE).ok().and_then(|code| code.parse::<std::num::NonZeroU8>().ok());
    match code {
        Some(code) if failure.refusal.is_any(&PERMANENT) => {
            Failure { exit_code: ExitCode::OfCommand(code.get()), ..failure }
        }
        _ => failure,
    }
}

/// Reports on the parts of this process: its member, its worker, or both.
#[derive(Default)]
pub struct ServiceManager {
    /// Each value becomes true when its part has started, and is sent again with each beat.
    parts: Vec<watch::Receiver<bool>>,
}

/// Shows that one part has started and is still running.
pub struct Heartbeat(watch::Sender<bool>);

impl ServiceManager {
    /// Adds a part.
    pub fn heartbeat(&mut self) -> Heartbeat {
        let (sender, receiver) = watch::channel(false);
        self.parts.push(receiver);
        Heartbeat(sender)
    }

    /// Sends notifications while `process` runs.
    pub async fn supervise<T>(mut self, shutdown: Shutdown, process: impl Future<Output = T>) -> T {
        let notifications = async {
            tokio::select! {
                never = self.report() => match never {},
                () = shutdown.clone().requested() => notify(NotifyState::Stopping),
            }
            // systemd now applies its stop timeout instead of the watchdog.
            pending::<!>().await
        };
        let result = tokio::select! {
            biased;
            never = notifications => match never {},
            result = process => result,
        };
        // The process can learn of the signal first, and end before the notification above. A second one is harmless.
        if shutdown.requested().now_or_never().is_some() {
            notify(NotifyState::Stopping);
        }
        result
    }

    async fn report(&mut self) -> ! {
        let started = async {
            for part in &mut self.parts {
                if part.wait_for(|started| *started).await.is_err() {
                    // The part failed to start, so the process is about to exit.
                    pending::<()>().await;
                }
            }
        };
        _ = tokio::time::timeout(START_WAIT, started).await;
        notify(NotifyState::Ready);
        loop {
            pause().await;
            self.next_beats().await;
            notify(NotifyState::Watchdog);
        }
    }

    /// Waits for a new beat of each part that is running.
    async fn next_beats(&mut self) {
        for part in &mut self.parts {
            let has_started = *part.borrow();
            if has_started {
                // An error means that the part has ended, which the process handles.
                _ = part.changed().await;
            }
        }
    }
}

impl Heartbeat {
    /// Beats while the task that polls this future makes progress.
    pub async fn beat(self) -> ! {
        loop {
            self.beat_once().await;
        }
    }

    /// Beats, and waits until the next beat is due.
    pub async fn beat_once(&self) {
        self.0.send_replace(true);
        pause().await;
    }
}

/// Waits for a quarter of the watchdog's timeout, or forever without a watchdog. A notification can be two pauses late.
async fn pause() {
    match sd_notify::watchdog_enabled() {
        Some(timeout) if !timeout.is_zero() => tokio::time::sleep(timeout / 4).await,
        _ => pending().await,
    }
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(&state)) {
        tracing::warn!(%state, %error, "cannot notify the service manager through NOTIFY_SOCKET");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watchdog_needs_a_beat_of_every_running_part() {
        let mut manager = ServiceManager::default();
        let (member, worker) = (manager.heartbeat(), manager.heartbeat());
        let mut is_alive = |beating: &[&Heartbeat]| {
            for part in beating {
                _ = part.0.send_replace(true);
            }
            manager.next_beats().now_or_never().is_some()
        };
        assert!(is_alive(&[&member]), "the worker has not started");
        assert!(is_alive(&[&member, &worker]));
        assert!(!is_alive(&[&member]), "the worker is stuck");
        assert!(!is_alive(&[&worker]), "the member is stuck");
        drop(worker);
        assert!(is_alive(&[&member]), "the worker has ended");
    }
}
