//! `sdm lock show`, `release` and `break`, for a single lock.

use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::views::Shown;
use clap::Args;
use sdm_client::initiator;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::lock_service_client::LockServiceClient;
use serde::Serialize;

/// The result of `release` or `break`.
#[derive(Serialize)]
pub struct LockResult {
    done: &'static str,
    #[serde(skip)]
    next: &'static str,
    dry_run: bool,
    would: Vec<String>,
    lock: Option<v1::Lock>,
}

impl Report for LockResult {
    fn text(&self) -> String {
        if self.dry_run {
            let lines = self.would.iter().map(|line| format!("{}\n", one_line(line)));
            return lines.chain(["dry run: nothing was changed\n".to_owned()]).collect();
        }
        let Some(lock) = &self.lock else { return format!("{}\n", self.done) };
        let id = &lock.id;
        let names = lock.names.join(", ");
        let holder = one_line(&lock.holder);
        format!("lock {id} on {names} was {} ({holder})\nnext: {}\n", self.done, self.next)
    }
}

const GONE: Reason = Reason::LockNotFound;

/// Printed if a retry at another member finds the lock already gone.
const GONE_ALREADY: &str =
    "the lock no longer exists: an earlier attempt of this command removed it, or it was already gone";

fn empty() -> Failure {
    Failure::new(Class::Internal, Reason::EmptyAnswer, "the member's response contains no lock")
}

pub async fn show_lock(context: &Context, id: &str) -> Result<ExitCode, Failure> {
    let request = v1::GetLockRequest { id: id.to_owned() };
    let answer = context.cluster.call(async |link| LockServiceClient::new(link).get_lock(request.clone()).await);
    let lock = answer.await?.lock.ok_or_else(empty)?;
    context.printer.print(&Shown(lock))
}

#[derive(Args, Debug)]
pub struct ReleaseLock {
    /// Lock id
    id: String,
    /// Session that owns the lock, as ID or ID/EPOCH (see `sdm lock show`); without it, the command is refused and
    /// names the owner
    #[arg(long, value_name = "SESSION", env = "SDM_LOCK_SESSION")]
    session: Option<String>,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args, Debug)]
pub struct BreakLock {
    /// Lock id
    id: String,
    /// Reason for breaking the lock, recorded in the events
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Show what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
}

fn session_of(text: &str) -> Result<v1::SessionKey, Refusal> {
    let (id, epoch) = text.split_once('/').unwrap_or((text, text));
    match (id.parse(), epoch.parse()) {
        (Ok(id), Ok(epoch)) => Ok(v1::SessionKey { id, epoch }),
        _ => Err(Refusal::new(Class::Invalid, Reason::BadSession, format!("--session: {text:?} is not a session id"))
            .hint("a session is a number, given as ID or ID/EPOCH; to find it, run: sdm lock list")),
    }
}

impl ReleaseLock {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let session = self.session.as_deref().map(session_of).transpose()?;
        let request = v1::ReleaseLockOfRequest { id: self.id.clone(), session, dry_run: self.dry_run };
        context.in_flight.set(Begun::Change(format!("sdm lock show {}", self.id)));
        let release = async |link| LockServiceClient::new(link).release_lock_of(request.clone()).await;
        let answer = context.cluster.call_without_id(GONE, self.dry_run, release).await?;
        let done = if answer.is_some() { "released" } else { GONE_ALREADY };
        let v1::ReleaseLockOfResponse { lock, would } = answer.unwrap_or_default();
        let next = "sdm lock list";
        context.printer.print(&LockResult { done, next, dry_run: self.dry_run, would, lock })
    }
}

impl BreakLock {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let request = v1::BreakLockRequest {
            id: self.id.clone(),
            reason: self.reason.clone(),
            initiator: initiator(),
            dry_run: self.dry_run,
        };
        context.in_flight.set(Begun::Change(format!("sdm lock show {}", self.id)));
        let break_it = async |link| LockServiceClient::new(link).break_lock(request.clone()).await;
        let answer = context.cluster.call_without_id(GONE, self.dry_run, break_it).await?;
        let done = if answer.is_some() { "broken" } else { GONE_ALREADY };
        let v1::BreakLockResponse { lock, would } = answer.unwrap_or_default();
        let next = "sdm events --kind lock";
        context.printer.print(&LockResult { done, next, dry_run: self.dry_run, would, lock })
    }
}
