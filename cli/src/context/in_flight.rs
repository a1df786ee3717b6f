//! Records what a command has started, so that the message after Ctrl-C or `--timeout` can say what continues and how
//! to check it.

use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::age_text;
use crate::values::milliseconds;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;

/// What continues after the command ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Begun {
    /// A transaction that no member has confirmed yet.
    Requested(String),
    /// A transaction that completes without this command.
    Transaction(String),
    /// A transaction that aborts unless a client sends or receives its data.
    Transfer {
        id: String,
        /// The user gave the id with `--request-id`.
        is_id_given: bool,
    },
    /// The task of this replica.
    ReplicaTask(String),
    /// The syncs of several VMs.
    Backups,
    /// The exports that the restore of a file reads.
    FileRestore,
    /// Garbage collection.
    Collection,
    /// A repeatable change without a transaction, with the command that shows its result.
    Change(String),
    /// A data directory that this command is creating.
    Directory(String),
}

#[derive(Debug, Default)]
pub struct InFlight {
    begun: Mutex<Option<Begun>>,
}

impl InFlight {
    pub fn set(&self, begun: Begun) {
        *self.begun.lock().unwrap_or_else(PoisonError::into_inner) = Some(begun);
    }

    fn get(&self) -> Option<Begun> {
        self.begun.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the transaction that needs this command's data.
    #[must_use]
    pub fn transfer(&self) -> Option<String> {
        match self.get() {
            Some(Begun::Transfer { id, .. }) => Some(id),
            _ => None,
        }
    }

    /// The failure after Ctrl-C when the transaction was ended, too.
    #[must_use]
    pub fn interrupted_and_aborted(&self, id: &str) -> Failure {
        let message = format!("interrupted; transaction {id} was aborted, and its locks are released");
        let hint = match self.get() {
            Some(Begun::Transfer { is_id_given: true, .. }) => {
                "to start again, repeat the command with a new request id"
            }
            _ => "to start again, repeat the command",
        };
        let refusal = Refusal::new(Class::Unavailable, Reason::Interrupted, message).hint(hint);
        Failure::from(refusal).of_request(id).ending(ExitCode::Interrupted)
    }

    /// The failure after Ctrl-C.
    #[must_use]
    pub fn interrupted(&self) -> Failure {
        self.ended("interrupted", Class::Unavailable, Reason::Interrupted).ending(ExitCode::Interrupted)
    }

    /// The failure after `--timeout`.
    #[must_use]
    pub fn timed_out(&self, after: Duration) -> Failure {
        let what = format!("timed out after {}", age_text(milliseconds(after)));
        self.ended(&what, Class::Timeout, Reason::TimedOut)
    }

    fn ended(&self, what: &str, class: Class, reason: Reason) -> Failure {
        let (status, hint, request_id) = match self.get() {
            None => {
                let hint = "repeat the command; `sdm status` shows whether the members respond";
                ("; nothing was started".to_owned(), hint.to_owned(), None)
            }
            Some(Begun::Change(look)) => {
                let hint = format!("check: {look}; or repeat the command, which is safe");
                ("; it is unknown whether the change was applied".to_owned(), hint, None)
            }
            Some(Begun::Directory(dir)) => {
                let hint = format!("check {dir}; if it contains nothing else, remove it and repeat the command");
                (format!("; {dir} may contain incomplete data"), hint, None)
            }
            Some(Begun::ReplicaTask(name)) => {
                ("; the cluster continues".to_owned(), format!("check: sdm replica show {name}"), None)
            }
            Some(Begun::Backups) => {
                let hint = "check: sdm vm backups; repeat the command for the other VMs".to_owned();
                ("; the backups that have started continue".to_owned(), hint, None)
            }
            Some(Begun::FileRestore) => {
                let hint = "repeat the command; if libguestfs does not start, run libguestfs-test-tool".to_owned();
                ("; no file was restored, and the exports of the disks abort in a minute".to_owned(), hint, None)
            }
            Some(Begun::Collection) => ("; the deletion continues".to_owned(), "check: sdm gc list".to_owned(), None),
            Some(Begun::Requested(id)) => {
                let hint = format!("check: sdm txn show {id}, or {}", repeat_hint(&id));
                (format!("; it is unknown whether transaction {id} has started"), hint, Some(id))
            }
            Some(Begun::Transaction(id)) => {
                let hint = format!("check: sdm txn show {id}; abort it: sdm txn abort {id}");
                (format!("; transaction {id} continues"), hint, Some(id))
            }
            Some(Begun::Transfer { id, .. }) => {
                let hint = format!(
                    "abort it now: sdm txn abort {id}; or resume it by repeating the command with --request-id {id}"
                );
                (
                    format!("; transaction {id} aborts in a minute, unless it has all data, is resumed or is queued"),
                    hint,
                    Some(id),
                )
            }
        };
        let mut failure = Failure::from(Refusal::new(class, reason, format!("{what}{status}")).hint(hint));
        failure.request_id = request_id;
        failure
    }
}

/// Returns the hint for a safe retry.
#[must_use]
pub fn repeat_hint(id: &str) -> String {
    format!("repeat the command soon with --request-id {id}, which prevents a duplicate")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_exit_reports_that_nothing_started() {
        let failure = InFlight::default().interrupted();
        assert_eq!(failure.exit_code.number(), 130);
        assert!(failure.refusal.message.as_str().contains("nothing was started") && !failure.refusal.hint.is_empty());
    }

    #[test]
    fn repeatable_change_is_reported_as_uncertain() {
        let in_flight = InFlight::default();
        in_flight.set(Begun::Change("sdm member list".into()));
        let failure = in_flight.interrupted();
        assert_eq!(failure.refusal.message.as_str(), "interrupted; it is unknown whether the change was applied");
        assert!(failure.refusal.hint.as_str().contains("sdm member list"), "{failure:?}");
    }

    #[test]
    fn unconfirmed_request_is_not_reported_as_continuing() {
        let in_flight = InFlight::default();
        in_flight.set(Begun::Requested("6b1e".into()));
        let failure = in_flight.interrupted();
        assert_eq!(failure.refusal.message.as_str(), "interrupted; it is unknown whether transaction 6b1e has started");
        assert!(failure.refusal.hint.as_str().contains("--request-id 6b1e"));
    }

    #[test]
    fn an_aborted_transfer_needs_a_new_request_id_only_if_it_was_given_one() {
        for is_id_given in [false, true] {
            let in_flight = InFlight::default();
            in_flight.set(Begun::Transfer { id: "6b1e".into(), is_id_given });
            let hint = in_flight.interrupted_and_aborted("6b1e").refusal.hint;
            assert_eq!(hint.as_str().contains("request"), is_id_given, "{hint}");
        }
    }

    #[test]
    fn continuing_operation_is_named_with_a_hint() {
        let in_flight = InFlight::default();
        in_flight.set(Begun::Transaction("6b1e".into()));
        let failure = in_flight.timed_out(Duration::from_secs(30));
        assert_eq!(failure.exit_code.number(), 9);
        assert_eq!(failure.refusal.message.as_str(), "timed out after 30s; transaction 6b1e continues");
        assert_eq!(failure.refusal.hint.as_str(), "check: sdm txn show 6b1e; abort it: sdm txn abort 6b1e");
        assert_eq!(failure.request_id.as_deref(), Some("6b1e"));
    }
}
