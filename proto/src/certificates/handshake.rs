//! The result of a TLS handshake: what a client has proved, or why a server was refused.

use super::CertificateInfo;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use std::error::Error;
use std::io;
use std::sync::Arc;
use tonic::Status;

/// What the client of an accepted connection has proved.
#[derive(Clone, Debug)]
pub enum Credential {
    /// The listener accepts plain text, and the client used it. Only the cluster secret can authenticate it.
    PlainText,
    /// TLS without a client certificate.
    Anonymous,
    /// An invalid certificate, or plain text where TLS is required.
    Refused(Arc<Refusal>),
    /// A verified certificate.
    Certificate(Arc<CertificateInfo>),
}

pub(crate) fn refusal_in(error: &io::Error) -> Option<&Refusal> {
    error.get_ref()?.downcast_ref()
}

/// Why the TLS handshake for a call failed, if it did. The call was not sent then.
#[must_use]
pub fn handshake_failure(status: &Status) -> Option<Refusal> {
    let mut causes = std::iter::successors(status.source(), |&error| error.source());
    causes.find_map(|error| refusal_in(error.downcast_ref()?)).cloned()
}

pub(crate) fn no_certificate() -> Refusal {
    Refusal::new(Class::Denied, Reason::CertificateRequired, "the client presented no certificate")
        .hint("give the client cert.pem and key.pem of an identity; see `sdm cert issue --help`")
}
