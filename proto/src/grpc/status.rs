//! Converts refusals to and from `google.rpc.Status`: `ErrorInfo` carries the reason and the hint, and
//! `PreconditionFailure` carries one violation per blocker.

use crate::reason::Reason;
use crate::refusal::Blocker;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::text::abridged;
use crate::wire::v1;
use std::collections::HashMap;
use tonic::Code;
use tonic::Status;
use tonic_types::ErrorDetails;
use tonic_types::PreconditionViolation;
use tonic_types::StatusExt;

/// `ErrorInfo.domain` of every refusal.
pub const ERROR_DOMAIN: &str = "sdm";

const CODES: &[(Class, Code, &str)] = &[
    (Class::Invalid, Code::InvalidArgument, "invalid"),
    (Class::NotFound, Code::NotFound, "not_found"),
    (Class::Conflict, Code::AlreadyExists, "conflict"),
    (Class::Precondition, Code::FailedPrecondition, "precondition"),
    (Class::Denied, Code::PermissionDenied, "denied"),
    (Class::Exhausted, Code::ResourceExhausted, "exhausted"),
    (Class::Aborted, Code::Aborted, "aborted"),
    (Class::Timeout, Code::DeadlineExceeded, "timeout"),
    (Class::Unavailable, Code::Unavailable, "unavailable"),
    (Class::Unsupported, Code::Unimplemented, "unsupported"),
    (Class::Internal, Code::Internal, "internal"),
];

/// The gRPC code of a class.
#[must_use]
pub fn code_of(class: Class) -> Code {
    CODES.iter().find(|(of, _, _)| *of == class).map_or(Code::Unknown, |(_, code, _)| *code)
}

/// The name of a class in JSON and in `v1::Refusal`.
#[must_use]
pub fn word_of(class: Class) -> &'static str {
    CODES.iter().find(|(of, _, _)| *of == class).map_or("internal", |(_, _, word)| *word)
}

/// The class of a gRPC code.
#[must_use]
pub fn class_of(code: Code) -> Class {
    match code {
        Code::Unauthenticated => Class::Denied,
        Code::OutOfRange => Class::Invalid,
        Code::Cancelled => Class::Unavailable,
        code => CODES.iter().find(|(_, of, _)| *of == code).map_or(Class::Internal, |(class, _, _)| *class),
    }
}

/// A refusal as a gRPC status with details.
#[must_use]
pub fn to_status(refusal: &Refusal) -> Status {
    let mut metadata = HashMap::new();
    metadata.insert("hint".to_owned(), abridged(refusal.hint.as_str()));
    let mut details = ErrorDetails::with_error_info(refusal.reason.clone(), ERROR_DOMAIN, metadata);
    if !refusal.blockers.is_empty() {
        let violations = refusal.blockers.iter();
        details.set_precondition_failure(
            violations
                .map(|b| PreconditionViolation::new(b.kind.clone(), b.id.clone(), b.description.clone()))
                .collect::<Vec<_>>(),
        );
    }
    Status::with_error_details(code_of(refusal.class), abridged(refusal.message.as_str()), details)
}

/// The refusal in a gRPC status. `None` means that the status did not come from sdm (a broken connection, a deadline,
/// another server), so the call may or may not have taken effect.
#[must_use]
pub fn refusal_in(status: &Status) -> Option<Refusal> {
    let details = status.get_error_details();
    let info = details.error_info().filter(|info| info.domain == ERROR_DOMAIN)?;
    let blockers = details.precondition_failure().map_or_else(Vec::new, |failure| {
        let violations = failure.violations.iter();
        violations
            .map(|v| Blocker {
                kind: v.r#type.clone(),
                id: v.subject.clone(),
                description: v.description.clone().into(),
            })
            .collect()
    });
    Some(Refusal {
        class: class_of(status.code()),
        reason: info.reason.clone(),
        message: status.message().into(),
        hint: info.metadata.get("hint").cloned().unwrap_or_default().into(),
        blockers,
    })
}

/// Like [`refusal_in`], but falls back to the cause of a failed TLS handshake, to UNREACHABLE for other connection
/// errors, and to RPC_FAILED for the rest.
#[must_use]
pub fn from_status(status: &Status) -> Refusal {
    refusal_in(status).or_else(|| crate::certificates::handshake_failure(status)).unwrap_or_else(|| {
        let message = format!("{} ({:?})", status.message(), status.code());
        match status.code() {
            // A connection reset during a call can produce any of these codes.
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal => {
                Refusal::new(Class::Unavailable, Reason::Unreachable, message)
            }
            code => Refusal::new(class_of(code), Reason::RpcFailed, message),
        }
    })
}

impl From<&Refusal> for v1::Refusal {
    fn from(refusal: &Refusal) -> Self {
        Self {
            class: word_of(refusal.class).to_owned(),
            reason: refusal.reason.clone(),
            message: refusal.message.to_string(),
            hint: refusal.hint.to_string(),
            blockers: refusal.blockers.iter().map(v1::Blocker::from).collect(),
        }
    }
}

impl From<&Blocker> for v1::Blocker {
    fn from(blocker: &Blocker) -> Self {
        Self { kind: blocker.kind.clone(), id: blocker.id.clone(), description: blocker.description.to_string() }
    }
}

impl From<&v1::Refusal> for Refusal {
    fn from(refusal: &v1::Refusal) -> Self {
        let blockers = refusal.blockers.iter();
        Self {
            class: CODES
                .iter()
                .find(|(_, _, word)| *word == refusal.class)
                .map_or(Class::Internal, |(class, _, _)| *class),
            reason: refusal.reason.clone(),
            message: refusal.message.clone().into(),
            hint: refusal.hint.to_string().into(),
            blockers: blockers
                .map(|b| Blocker { kind: b.kind.clone(), id: b.id.clone(), description: b.description.clone().into() })
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(class: Class) -> Refusal {
        Refusal::new(class, Reason::Locked, "disk web-01 cannot be deleted: job-3 copies it")
            .hint("sdm job list")
            .blocker("job", "job-3", "copies it to nfs2")
            .blocker("lock", "17", "held since 4 s")
    }

    #[test]
    fn every_class_round_trips() {
        for (class, _, _) in CODES {
            assert_eq!(from_status(&to_status(&sample(*class))), sample(*class));
            assert_eq!(Refusal::from(&v1::Refusal::from(&sample(*class))), sample(*class));
            // `Text` always compares equal, so compare the display form too.
            assert_eq!(from_status(&to_status(&sample(*class))).to_string(), sample(*class).to_string());
            assert_eq!(Refusal::from(&v1::Refusal::from(&sample(*class))).to_string(), sample(*class).to_string());
        }
    }

    #[test]
    fn foreign_status_becomes_refusal_with_same_message() {
        let refusal = from_status(&Status::unavailable("tcp connect error"));
        assert_eq!(refusal.class, Class::Unavailable);
        assert!(refusal.message.as_str().contains("tcp connect error"));
    }

    #[test]
    fn broken_connection_is_distinguished_from_refusal() {
        for status in
            [Status::unknown("h2"), Status::cancelled("reset"), Status::internal("h2"), Status::unavailable("x")]
        {
            assert_eq!(refusal_in(&status), None, "{status:?}");
            let refusal = from_status(&status);
            assert_eq!((refusal.class, refusal.reason.as_str()), (Class::Unavailable, "UNREACHABLE"), "{status:?}");
        }
        let ours = sample(Class::Internal);
        assert_eq!(refusal_in(&to_status(&ours)), Some(ours));
        assert_eq!(from_status(&Status::unimplemented("x")).reason, "RPC_FAILED");
    }
}
