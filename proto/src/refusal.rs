//! A refusal says why a request was refused, what blocks it and what to do next. The state records it, gRPC carries it
//! as `google.rpc.Status` details (see `status`), and the command line prints it.

use crate::reason::Reason;
use crate::text::Text;
use serde::Deserialize;
use serde::Serialize;
use std::fmt;

/// The way out for a cluster whose log was rolled back.
pub const ROLLBACK_HINT: &str = "stop all members, and start them on the data directories that they used last; if those \
    are lost, run `sdm backup create FILE --data-dir DIR`, then `sdm backup restore` and `sdm backup reconcile`";

/// The hint for a worker whose port does not accept connections.
pub const WORKER_PORT_HINT: &str =
    "check that no firewall blocks that port, and that the worker's --advertise address is right";

/// The category of a refusal. Stored in the log: add variants, but never rename one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Class {
    /// The request itself is wrong.
    Invalid,
    /// The named object does not exist.
    NotFound,
    /// It exists already, with other content.
    Conflict,
    /// Locked, in use, or in the wrong state.
    Precondition,
    /// No permission, or no credentials.
    Denied,
    /// No space, or over a limit.
    Exhausted,
    /// Ended by an abort.
    Aborted,
    /// The wait timed out; the operation may still be running.
    Timeout,
    /// The service cannot answer now; retry later.
    Unavailable,
    /// This version does not support the request.
    Unsupported,
    /// A bug in sdm.
    Internal,
}

/// An object that blocks a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocker {
    /// "lock", "transaction", "job", "worker", "domain", "disk" ...
    pub kind: String,
    /// Its id or name.
    pub id: String,
    /// How the object blocks the request.
    pub description: Text,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub struct Refusal {
    pub class: Class,
    /// Stable code in SCREAMING_SNAKE.
    pub reason: String,
    /// One sentence: what was refused, and why.
    pub message: Text,
    /// The next command, or what to change. May be empty.
    pub hint: Text,
    #[serde(serialize_with = "crate::text::serialize_list")]
    pub blockers: Vec<Blocker>,
}

impl Refusal {
    /// A refusal without blockers or hint.
    #[must_use]
    pub fn new(class: Class, reason: Reason, message: impl Into<String>) -> Self {
        Self {
            class,
            reason: reason.into(),
            message: message.into().into(),
            hint: Text::default(),
            blockers: Vec::new(),
        }
    }

    /// Whether the reason code is one of these.
    #[must_use]
    pub fn is_any(&self, reasons: &[Reason]) -> bool {
        reasons.iter().any(|reason| self.reason == *reason)
    }

    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into().into();
        self
    }

    #[must_use]
    pub fn blocker(mut self, kind: &str, id: impl Into<String>, description: impl Into<String>) -> Self {
        self.blockers.push(Blocker { kind: kind.to_owned(), id: id.into(), description: description.into().into() });
        self
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}]", self.message, self.reason)?;
        for blocker in &self.blockers {
            write!(f, "; {} {}: {}", blocker.kind, blocker.id, blocker.description)?;
        }
        if !self.hint.is_empty() {
            write!(f, " (hint: {})", self.hint)?;
        }
        Ok(())
    }
}

/// The reasons for which a worker refuses a file that has changed or is gone.
const DAMAGE: [Reason; 11] = [
    Reason::HashMismatch,
    Reason::VolumeMissing,
    Reason::PlacementMissing,
    Reason::Qcow2Invalid,
    Reason::Qcow2Corrupt,
    Reason::Qcow2Truncated,
    Reason::Qcow2BackingFile,
    Reason::Qcow2DataFile,
    Reason::Qcow2Encrypted,
    Reason::Qcow2Unsupported,
    Reason::Qcow2Dirty,
];

/// Whether this refusal of a replica's file means that the file is damaged. A sync writes only plain, clean images.
/// `apply` decides by it, so a change needs a feature level.
#[must_use]
pub fn means_damage(refusal: &Refusal) -> bool {
    refusal.is_any(&DAMAGE)
}
