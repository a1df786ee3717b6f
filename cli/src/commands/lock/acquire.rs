//! `sdm lock acquire`: opens a session, acquires a lock, and runs a command while the lock is held. Whichever of them
//! ends first, the others are shut down in order.

use crate::commands::common::LOCK_CLUSTER_VARIABLE;
use crate::commands::common::LOCK_EPOCH_VARIABLE;
use crate::commands::common::LOCK_SESSION_VARIABLE;
use crate::commands::common::LOCK_TOKEN_VARIABLE;
use crate::commands::lock::child::GRACE;
use crate::commands::lock::child::HeldCommand;
use crate::commands::lock::child::exit_code;
use crate::context::Context;
use crate::context::with_diagnosis;
use crate::options::GlobalOptions;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::age_text;
use crate::shutdown::Shutdown;
use crate::values::milliseconds;
use crate::values::parse_duration;
use crate::values::split_resource;
use clap::Args;
use clap::ValueEnum;
use sdm_client::LockSession;
use sdm_proto::limits::SESSION_TTL;
use sdm_proto::limits::lease_kept_ms;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::BootClock;
use sdm_proto::wire::v1;
use std::cell::OnceCell;
use std::ffi::OsString;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

/// Closing the session is given little time, because its lease expires anyway.
const CLOSE_WITHIN: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LockMode {
    /// Exclusive
    #[value(name = "X")]
    Exclusive,
    /// Shared: compatible with other S locks
    #[value(name = "S")]
    Shared,
    /// Intent exclusive: compatible with IX and IS
    #[value(name = "IX")]
    IntentExclusive,
    /// Intent shared: compatible with all modes except X
    #[value(name = "IS")]
    IntentShared,
}

impl LockMode {
    fn as_str(self) -> &'static str {
        match self {
            Self::Exclusive => "X",
            Self::Shared => "S",
            Self::IntentExclusive => "IX",
            Self::IntentShared => "IS",
        }
    }
}

#[derive(Args, Debug)]
pub struct AcquireLock {
    /// Resources to lock atomically, each with an optional mode (domain/nfs2:IX): user/NAME or just NAME for a
    /// user-defined lock; disk/NAME or domain/NAME, which also block the cluster's own operations; or name/disk/NAME.
    /// Locking a disk also locks its domain
    #[arg(required = true, value_name = "RESOURCE[:MODE]")]
    resources: Vec<String>,
    /// Mode for resources that do not specify one: exclusive, shared, intent exclusive or intent shared
    #[arg(
        long,
        value_enum,
        ignore_case = true,
        default_value = "X",
        value_name = "X|S|IX|IS",
        hide_possible_values = true
    )]
    mode: LockMode,
    /// How long to wait for the lock [default: do not wait]
    #[arg(long, value_name = "DURATION")]
    wait: Option<String>,
    /// How long the lock survives without a renewal from this process; the cluster limits it, by default to between 3s and 10m [default: 10s]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<String>,
    /// Reason for the lock, shown to clients that wait for it
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Command to run while the lock is held
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Why the command is being terminated.
enum StopReason {
    Lost(Refusal),
    Signalled,
    TimedOut(Duration),
}

impl AcquireLock {
    pub async fn run(self, global: &GlobalOptions, shutdown: Shutdown) -> Result<ExitCode, Failure> {
        crate::logging::begin_quiet(global.log_format);
        let timeout = global.timeout()?;
        let wait = self.wait.as_deref().map(|text| parse_duration("--wait", text)).transpose()?;
        let ttl = self.ttl.as_deref().map(|text| parse_duration("--ttl", text)).transpose()?;
        let wanted: Vec<v1::LockedResource> =
            self.resources.iter().map(|text| wanted_of(text, self.mode)).collect::<Result<_, _>>()?;
        let context = global.context(shutdown)?.within(timeout);
        global.warn_of_secret(&context.printer);
        let mut cancelled = std::pin::pin!(context.shutdown.clone().requested());
        let mut expired = std::pin::pin!(context.expired());
        let opening = LockSession::open(&context.cluster, ttl.unwrap_or(SESSION_TTL), Arc::new(BootClock));
        let mut session = tokio::select! {
            session = opening => session?,
            () = &mut cancelled => return Err(gave_up("interrupted", ExitCode::Interrupted)),
            (after, why) = &mut expired => return Err(gave_up_in_time(after, why)),
        };
        let outcome = self.hold(&context, &mut session, wanted, wait.unwrap_or_default(), cancelled, expired).await;
        close(&context, &session).await;
        outcome
    }

    /// Acquires the lock and runs the command to its end.
    async fn hold(
        &self,
        context: &Context,
        session: &mut LockSession,
        wanted: Vec<v1::LockedResource>,
        wait: Duration,
        mut cancelled: impl Future<Output = ()> + Unpin,
        mut expired: impl Future<Output = (Duration, Option<Refusal>)> + Unpin,
    ) -> Result<ExitCode, Failure> {
        let mut lost = std::pin::pin!(session.lost());
        let resource = wanted.iter().map(|wanted| wanted.resource.as_str()).collect::<Vec<_>>().join(" ");
        let why = self.reason.clone().unwrap_or_else(|| self.command_summary());
        let granted = tokio::select! {
            granted = session.acquire(wanted, wait, why) => granted?,
            why = &mut lost => return Err(lost_before(why)),
            () = &mut cancelled => return Err(gave_up("interrupted", ExitCode::Interrupted)),
            (after, why) = &mut expired => return Err(gave_up_in_time(after, why)),
        };
        tracing::info!(session = session.id(), lock = granted.lock_id, token = granted.token, "the lock is held");
        let environment = [
            (LOCK_TOKEN_VARIABLE, granted.token),
            ("SDM_LOCK_RESOURCE", resource),
            (LOCK_SESSION_VARIABLE, session.id().to_string()),
            (LOCK_EPOCH_VARIABLE, session.epoch().to_string()),
            (LOCK_CLUSTER_VARIABLE, session.cluster_id().to_owned()),
        ];
        let mut command = HeldCommand::start(&self.command, &environment, context.printer.format)?;
        let ending = tokio::select! {
            biased;
            why = &mut lost => StopReason::Lost(why),
            status = command.ended() => return status.map(exit_code),
            () = &mut cancelled => StopReason::Signalled,
            (after, _) = &mut expired => StopReason::TimedOut(after),
        };
        // The lease is still renewed while the command shuts down.
        let times = if matches!(ending, StopReason::Signalled) { 2 } else { 1 };
        // A lost session's lease is about to expire, and the command must exit before another client gets the lock.
        let was_lost = matches!(ending, StopReason::Lost(_));
        let grace = if was_lost { session.stop_margin().min(GRACE) } else { GRACE };
        let interrupted = matches!(ending, StopReason::Signalled) && context.shutdown.was_interrupt();
        let lost_meanwhile = OnceCell::new();
        // Cut the grace period short on another signal, or if the lease expires first.
        let no_time = async {
            let lease_ends = async {
                if was_lost {
                    std::future::pending::<()>().await;
                }
                _ = lost_meanwhile.set((&mut lost).await);
                tokio::time::sleep(session.stop_margin()).await;
            };
            tokio::select! {
                () = context.shutdown.clone().requested_times(times) => {}
                () = lease_ends => {}
            }
        };
        let status = command.end(grace, interrupted, no_time).await?;
        if let Some(why) = lost_meanwhile.into_inner() {
            return Err(lost_under(why));
        }
        match ending {
            StopReason::Signalled => Ok(exit_code(status)),
            StopReason::Lost(why) => Err(lost_under(why)),
            StopReason::TimedOut(after) => {
                Err(gave_up(&format!("{}; the command was terminated", timed_out(after)), ExitCode::TimedOut))
            }
        }
    }

    /// The command line, truncated for use as the lock's default reason.
    fn command_summary(&self) -> String {
        let words: Vec<String> = self.command.iter().map(|word| word.to_string_lossy().into_owned()).collect();
        let line = words.join(" ");
        line.chars().map(|c| if c.is_control() { ' ' } else { c }).take(WHY_CHARACTERS).collect()
    }
}

/// Length limit of the default reason. Even at four bytes per character it fits the members' limit.
const WHY_CHARACTERS: usize = 60;

/// Parses a resource, using `mode` if it specifies none.
fn wanted_of(text: &str, mode: LockMode) -> Result<v1::LockedResource, Refusal> {
    let (resource, own) = split_resource(text)?;
    Ok(v1::LockedResource { resource, mode: own.unwrap_or(mode.as_str()).to_owned() })
}

fn gave_up_in_time(after: Duration, diagnosis: Option<Refusal>) -> Failure {
    with_diagnosis(gave_up(&timed_out(after), ExitCode::TimedOut), diagnosis)
}

fn timed_out(after: Duration) -> String {
    format!("timed out after {}", age_text(milliseconds(after)))
}

fn gave_up(what: &str, code: ExitCode) -> Failure {
    let (class, reason) = match code {
        ExitCode::TimedOut => (Class::Timeout, Reason::TimedOut),
        _ => (Class::Aborted, Reason::Interrupted),
    };
    let message = format!("{what}; the lock was released, or the request for it was cancelled");
    let hint = "check with: sdm lock list; if no member was reachable, the lock expires with its lease (--ttl)";
    Failure::from(Refusal::new(class, reason, message).hint(hint)).ending(code)
}

fn lost_before(why: Refusal) -> Failure {
    let hint = "the command was not run; check that the members are reachable (sdm status) and retry";
    Failure::from(why.hint(hint)).ending(ExitCode::SessionLost)
}

fn lost_under(mut why: Refusal) -> Failure {
    why.message = format!("{}; the command was terminated", why.message).into();
    let hint = "a longer --ttl survives longer outages; if this host was suspended or the lock was broken, another \
         client may have held the lock while the command ran, so have the systems that the command writes to \
         check SDM_LOCK_TOKEN";
    Failure::from(why.hint(hint)).ending(ExitCode::SessionLost)
}

/// Closes the session, which releases the lock. If no member is reachable, the lease expires instead.
async fn close(context: &Context, session: &LockSession) {
    if let Err(failure) = session.close(CLOSE_WITHIN).await {
        let warning = format!("the lock could not be released: {}", failure.refusal.message);
        let ttl_ms = u64::try_from(session.ttl().as_millis()).unwrap_or(u64::MAX);
        let hint = format!("the lock expires automatically within {} s", lease_kept_ms(ttl_ms).div_ceil(1_000));
        context.printer.warn(&warning, &hint);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_may_override_the_mode() {
        let wanted = |text: &str| {
            let wanted = wanted_of(text, LockMode::Exclusive).unwrap();
            (wanted.resource, wanted.mode)
        };
        assert_eq!(wanted("domain/nfs2:IX"), ("domain/nfs2".to_owned(), "IX".to_owned()));
        assert_eq!(wanted("backup"), ("user/backup".to_owned(), "X".to_owned()));
        assert!(wanted_of("user/z:q", LockMode::Shared).is_err());
    }
}
