//! `--stale`: the commands that accept it, the warning after a stale answer, and the hints that point to it.

use super::Context;
use crate::output::Failure;
use crate::output::age_text;
use clap::ArgMatches;
use clap::parser::ValueSource;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The names of the subcommands that only read the cluster's state.
const READS: [&str; 11] =
    ["attachments", "events", "explain", "get", "list", "log", "settings", "show", "show-plan", "status", "tree"];

/// Options with which a read waits for a change, which needs a quorum.
const WAITS: [&str; 2] = ["follow", "wait"];

/// What `--stale` means for a command. It is checked here too, because older members would run a mutation.
#[derive(Debug)]
pub enum StaleUse {
    Read,
    Backup,
    /// The command contacts no member.
    Ignored,
    /// Holds the command as it is named in the refusal.
    Refused(String),
}

impl StaleUse {
    pub fn of(mut matches: &ArgMatches) -> Self {
        let mut words = Vec::new();
        while let Some((word, inner)) = matches.subcommand() {
            words.push(word);
            matches = inner;
        }
        let is_given = |id: &&str| WAITS.contains(id) && matches.value_source(id) == Some(ValueSource::CommandLine);
        match (words.as_slice(), matches.ids().map(clap::Id::as_str).find(is_given)) {
            (["backup", "create"], _) => Self::Backup,
            (["backup", "verify"] | ["offline", ..] | ["version" | "exit-codes"], _) => Self::Ignored,
            ([.., last], None) if READS.contains(last) => Self::Read,
            ([.., last], Some(option)) if READS.contains(last) => {
                Self::Refused(format!("{} --{option}", words.join(" ")))
            }
            _ => Self::Refused(words.join(" ")),
        }
    }

    /// Fails if the command does not accept `--stale`.
    pub fn require_allowed(&self) -> Result<(), Failure> {
        let Self::Refused(command) = self else { return Ok(()) };
        let message = format!("`{command}` does not accept --stale, which only shows a member's present state");
        Err(Refusal::new(Class::Invalid, Reason::StaleNotAllowed, message)
            .hint("nothing was changed; remove --stale")
            .into())
    }

    /// Adds what still works to a failure that a lost quorum can cause.
    #[must_use]
    pub fn with_hint(&self, mut failure: Failure, was_stale: bool) -> Failure {
        let advice = match (self, failure.refusal.reason.parse(), was_stale) {
            (Self::Read, Ok(Reason::NoQuorum | Reason::TimedOut), false) => {
                "without a quorum, add --stale to read one member's own state, which may be out of date"
            }
            (Self::Read, Ok(Reason::NoQuorum), true) => "members of the first release ignore --stale",
            (Self::Backup, Ok(Reason::NoQuorum | Reason::TimedOut), false) => {
                "to back up a surviving member without a quorum, run: sdm backup create FILE --stale"
            }
            (Self::Backup, Ok(Reason::NoQuorum), true) => {
                "members of the first release ignore --stale, so stop the member and run: sdm backup create FILE \
                 --data-dir DIR"
            }
            (Self::Backup, Ok(Reason::Unreachable), _) => {
                "to back up a stopped member, run: sdm backup create FILE --data-dir DIR"
            }
            _ => return failure,
        };
        let hint = &mut failure.refusal.hint;
        *hint = if hint.is_empty() { advice.to_owned() } else { format!("{hint}; {advice}") }.into();
        failure
    }
}

impl Context {
    /// Asks for stale reads, and adds their label to JSON results.
    #[must_use]
    pub fn with_stale_reads(mut self) -> Self {
        let reads = self.cluster.stale_reads();
        reads.enable();
        // A process runs one command, and the leak keeps `Printer` copyable.
        self.printer.stale = Some(Box::leak(Box::new(reads.clone())));
        self
    }

    /// Prints a warning if any answer was stale.
    pub fn warn_of_stale_reads(&self) {
        let Some(label) = self.cluster.stale_reads().oldest() else { return };
        let age = age_text(label.without_leader_ms);
        let leader = if label.since_start {
            format!("has had no leader since it started {age} ago")
        } else {
            format!("last had contact with a leader {age} ago")
        };
        let unconfirmed = match label.unconfirmed_entries {
            0 => String::new(),
            1 => "; it does not know whether 1 later log entry was committed".to_owned(),
            count => format!("; it does not know whether {count} later log entries were committed"),
        };
        let message =
            format!("stale read: member {} is at revision {} and {leader}{unconfirmed}", label.member, label.revision);
        self.printer.warn(&message, "no quorum confirmed this answer, so it may lack the newest changes");
    }
}
