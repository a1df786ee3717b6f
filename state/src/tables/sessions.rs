//! Sessions: the leases of clients and workers. Keepalives stay in the leader's memory; only open, close and expiry are
//! logged.

use crate::tables::reply::Reply;
use sdm_proto::ids::WorkerId;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Session {
    /// Index of the entry that first opened it.
    pub id: u64,
    /// Index of the entry that opened or resumed it last.
    pub epoch: u64,
    pub holder: Holder,
    /// Its lease, in milliseconds.
    pub ttl_ms: u64,
    /// When it was opened, on the cluster's clock.
    pub opened_ms: u64,
    /// Chosen by the client or worker that opened the session.
    pub nonce: String,
    /// Sequence number of the last applied request.
    pub last_sequence: u64,
    /// The reply to that request, returned on a retry.
    pub last_reply: Option<Reply>,
    /// The last few locks that operators broke. The holder learns of them when it renews its lease.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broken: Vec<BrokenLock>,
}

/// Broken locks kept per session. A few are enough to tell the holder to stop.
pub const BROKEN_KEPT: usize = 8;

/// A lock that was taken away from a session.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BrokenLock {
    pub lock: u64,
    /// When, on the cluster's clock.
    pub at_ms: u64,
    /// The operator, for display.
    pub by: String,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Holder {
    /// A client, with a display label.
    Client(String),
    Worker(WorkerId),
}

impl Session {
    /// A reference to the session's current epoch.
    #[must_use]
    pub fn reference(&self) -> SessionRef {
        SessionRef { id: self.id, epoch: self.epoch }
    }
}

/// Identifies a session and one of its epochs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionRef {
    /// Id: index of the entry that first opened it.
    pub id: u64,
    /// Index of the entry that opened or resumed it last.
    pub epoch: u64,
}

/// A client's lock under which a transaction is to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Under {
    pub session: SessionRef,
    /// The lock's fencing token.
    pub token: Token,
}
