//! The scope in which the port runs each read-only call. It records whether the caller has asked for a stale read.

use sdm_proto::stale::Staleness;
use std::cell::Cell;

pub(crate) struct ReadScope {
    pub is_stale: bool,
    /// Set by the handler's read, so a call that fails authentication gets no label.
    pub label: Cell<Option<Staleness>>,
}

tokio::task_local! {
    pub(crate) static SCOPE: ReadScope;
}

/// Whether the current call is a stale read.
pub(crate) fn is_stale() -> bool {
    SCOPE.try_with(|scope| scope.is_stale).unwrap_or(false)
}
