//! The error type of this crate.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Where a request failed. [`Error::refusal`] says why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// A member or worker refused the request, and another member would respond the same.
    Refused,
    /// No endpoint could serve the request. The refusal lists each endpoint as a blocker.
    Unavailable,
    /// The transaction ended as aborted or refused.
    TransactionFailed,
    /// The wait for a lock expired while another client still held the lock.
    LockWaitExpired,
    /// A response violated the protocol.
    Protocol,
    /// The failure is on this host, for example an invalid address or an unreadable file.
    Local,
}

/// A failed request.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{refusal}")]
pub struct Error {
    /// Where the request failed.
    pub kind: ErrorKind,
    /// The class, the stable reason code, and the message and hint for people.
    pub refusal: Box<Refusal>,
    /// The request id, which is also the transaction id. Set by the functions that are given a transaction.
    pub request_id: Option<String>,
    /// Whether the request may have been applied despite the error, for example because a response was lost. If false,
    /// this call certainly did not apply it. To find out, repeat the request with the same request id.
    pub outcome_unknown: bool,
}

impl Error {
    /// Creates an [`ErrorKind::Local`] error without a hint.
    #[must_use]
    pub fn local(class: Class, reason: Reason, message: impl Into<String>) -> Self {
        Refusal::new(class, reason, message).into()
    }

    pub(crate) fn new(kind: ErrorKind, refusal: Refusal) -> Self {
        // A cautious default: an earlier attempt may have been applied. `Cluster` tracks its attempts, and corrects it.
        let outcome_unknown = matches!(kind, ErrorKind::Refused | ErrorKind::Unavailable | ErrorKind::Protocol);
        Self { kind, refusal: Box::new(refusal), request_id: None, outcome_unknown }
    }

    pub(crate) fn protocol(reason: Reason, message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Protocol, Refusal::new(Class::Internal, reason, message))
    }

    /// Sets the request id.
    #[must_use]
    pub fn of_request(mut self, request_id: &str) -> Self {
        self.request_id = Some(request_id.to_owned());
        self
    }
}

/// Creates an [`ErrorKind::Local`] error.
impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Self::new(ErrorKind::Local, refusal)
    }
}
