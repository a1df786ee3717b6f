//! `sdm lock`: inspects and manages locks.
//!
//! - `list`, `admin`: list, show, release and break locks.
//! - `acquire`: runs a command under a lock; `child` and `subreaper` manage that command's processes.

pub(crate) mod acquire;
pub(crate) mod admin;
pub(crate) mod child;
pub(crate) mod list;
pub(crate) mod subreaper;

use crate::commands::explain::explain;
use crate::commands::lock::acquire::AcquireLock;
use crate::commands::lock::admin::BreakLock;
use crate::commands::lock::admin::ReleaseLock;
use crate::commands::lock::admin::show_lock;
use crate::commands::lock::list::list_locks;
use crate::commands::lock::list::show_locks_on;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::split_resource;
use clap::Subcommand;
use sdm_proto::refusal::Refusal;
use std::ffi::OsString;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum LockCommand {
    /// List held and waiting locks in request order
    List,
    /// Show a lock, or all locks on a resource
    #[command(after_help = "Examples: sdm lock show 812; sdm lock show disk/web-01")]
    Show {
        /// Lock id, or a resource such as disk/web-01, domain/nfs1 or user/backup (or just backup)
        #[arg(value_name = "LOCK")]
        what: String,
    },
    /// Explain a lock: why it is held, by whom, what it blocks, and how to release it safely
    Explain {
        /// Lock id, or a resource such as disk/web-01, domain/nfs1 or user/backup
        #[arg(value_name = "LOCK")]
        what: String,
    },
    /// Release a lock held by a client session
    Release(ReleaseLock),
    /// Forcibly remove a lock from its owner
    ///
    /// A user-defined lock (user/NAME) needs only a reason. Any other lock protects the storage, and can be broken only
    /// once its holder is proven unable to write; otherwise the error says what to do. A session notices a broken lock
    /// at its next lease renewal, and `sdm lock acquire` then terminates its command.
    Break(BreakLock),
    /// Run a command while holding a lock
    ///
    /// COMMAND gets the fencing token in SDM_LOCK_TOKEN, along with SDM_LOCK_RESOURCE, SDM_LOCK_SESSION, SDM_LOCK_EPOCH
    /// and SDM_LOCK_CLUSTER. The exit code is that of COMMAND. An sdm command inside COMMAND runs under this lock
    /// instead of taking its own, and is refused if the lock is lost or does not cover what it needs.
    ///
    /// SIGINT and SIGTERM terminate COMMAND and its descendants, then release the lock. If the session is lost, COMMAND
    /// is terminated and the exit code is 12. Without a terminal, COMMAND runs in its own process group. If sdm is
    /// killed with SIGKILL, only COMMAND itself dies: its descendants keep running without the lock.
    Acquire(AcquireLock),
    /// Execute the command of `lock acquire`, and die with the lock holder (internal)
    #[command(hide = true)]
    Become {
        /// Process id of the lock holder
        #[arg(long)]
        holder: u32,
        /// Command to execute
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
}

impl LockCommand {
    /// Runs any subcommand except `acquire` and `become`.
    pub async fn operate(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::List => list_locks(context).await,
            Self::Show { what } if is_lock(&what) => show_lock(context, &what).await,
            Self::Show { what } => show_locks_on(context, &split_resource(&what)?.0).await,
            Self::Explain { what } => explain(context, &object_of(&what)?).await,
            Self::Release(command) => command.run(context).await,
            Self::Break(command) => command.run(context).await,
            // `cli` runs these directly.
            Self::Acquire(_) | Self::Become { .. } => Ok(ExitCode::Internal),
        }
    }
}

/// Converts the argument to an object name for `explain`.
fn object_of(what: &str) -> Result<String, Refusal> {
    if is_lock(what) { Ok(format!("lock/{what}")) } else { Ok(format!("resource/{}", split_resource(what)?.0)) }
}

/// Whether the argument is a lock id or token, as opposed to a resource.
fn is_lock(what: &str) -> bool {
    what.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_selected_by_id_token_or_resource() {
        let object = |what: &str| object_of(what).unwrap();
        assert_eq!(object("812"), "lock/812");
        assert_eq!(object("1-812-0"), "lock/1-812-0");
        assert_eq!(object("disk/web-01"), "resource/disk/web-01");
        assert_eq!(object("backup"), "resource/user/backup");
        assert_eq!(object("domain/nfs1:IX"), "resource/domain/nfs1", "as `lock list` writes it");
        assert!(object_of("disks/web-01").is_err());
    }
}
