//! Decides whether an endpoint's error is final or a reason to try the next endpoint. Retrying at another member is
//! safe because mutations carry a request id, so every error that may be specific to one endpoint is retried.

use crate::Error;
use crate::ErrorKind;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::stale::STALE_HINT;
use sdm_proto::status::from_status;
use sdm_proto::tls::handshake_failure;
use std::error::Error as StdError;
use std::io;
use std::time::Duration;
use tonic::Code;
use tonic::Status;

/// An endpoint that could not serve a request.
#[derive(Debug, Clone)]
pub(crate) struct Skipped {
    pub address: String,
    /// The endpoint's refusal, or the reason why there was no response.
    pub refusal: Refusal,
    /// Whether a member responded, in which case a retry may succeed soon.
    pub alive: bool,
}

impl Skipped {
    pub fn silent(address: &str, waited: Duration) -> Self {
        let message = format!("no response within {:.0} s", waited.as_secs_f64());
        let refusal = Refusal::new(Class::Unavailable, Reason::Unreachable, message);
        Self { address: address.to_owned(), refusal, alive: false }
    }
}

/// What to do after a failed attempt.
pub(crate) enum Verdict {
    /// Return this refusal to the caller.
    Final(Refusal),
    /// Try the next endpoint.
    Skip(Skipped),
}

/// Whether sdm sent the refusal. `from_status` makes up the others for broken connections and foreign servers.
pub(crate) fn is_from_sdm(refusal: &Refusal) -> bool {
    refusal.reason != Reason::Unreachable && refusal.reason != Reason::RpcFailed
}

pub(crate) fn classify(address: &str, status: &Status) -> Verdict {
    if let Some(refusal) = handshake_failure(status) {
        return Verdict::Skip(Skipped { address: address.to_owned(), refusal, alive: false });
    }
    let mut refusal = from_status(status);
    let alive = is_from_sdm(&refusal);
    if alive {
        // If this member is behind, the others may be up to date.
        if refusal.class != Class::Unavailable && refusal.reason != Reason::MemberBehind {
            return Verdict::Final(refusal);
        }
    } else if status.code() == Code::Unimplemented {
        let message = "the endpoint responds but is not a member; it may be a worker";
        refusal = Refusal::new(Class::Unavailable, Reason::NotAMember, message);
    } else {
        refusal.message = root_cause(status).into();
        if matches!(status.code(), Code::InvalidArgument | Code::OutOfRange | Code::ResourceExhausted) {
            return Verdict::Final(refusal);
        }
    }
    Verdict::Skip(Skipped { address: address.to_owned(), refusal, alive })
}

/// Whether a member refused the request or the connection or its handshake failed.
pub(crate) fn was_not_applied(status: &Status) -> bool {
    let refusal = from_status(status);
    let mut io_errors = causes(status).filter_map(|error| error.downcast_ref::<io::Error>());
    io_errors.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        || handshake_failure(status).is_some()
        || (is_from_sdm(&refusal) && refusal.class != Class::Unavailable)
}

/// Returns the innermost cause of a failed call: "Connection refused" instead of "transport error".
pub(crate) fn root_cause(status: &Status) -> String {
    match causes(status).map(ToString::to_string).filter(|text| !text.is_empty()).last() {
        Some(text) => text,
        None if status.message().is_empty() => format!("{:?}", status.code()),
        None => status.message().to_owned(),
    }
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}

/// Returns the error for a request that no endpoint could serve.
pub(crate) fn unavailable(skipped: &[Skipped]) -> Error {
    let alive = skipped.iter().filter(|endpoint| endpoint.alive).count();
    let total = skipped.len();
    let any = |reason: Reason| skipped.iter().any(|endpoint| endpoint.refusal.reason == reason);
    let responded = format!("{alive} of {total} {} responded", if total == 1 { "endpoint" } else { "endpoints" });
    let without_quorum = skipped.iter().find(|endpoint| endpoint.refusal.reason == Reason::NoQuorum);
    let (reason, message, hint) = if let Some(endpoint) = without_quorum {
        // The member has measured the cause. This client has its own option for stale reads.
        let hint = endpoint.refusal.hint.as_str().trim_end_matches(STALE_HINT);
        let hint = if hint.is_empty() { "`sdm status` shows the state of each member" } else { hint };
        (Reason::NoQuorum, format!("no leader: {responded}, and none got an answer from a majority"), hint)
    } else if any(Reason::WrongCluster) {
        let hint = "start the members of the expected cluster, or list them in --endpoints; to use the other cluster \
                    instead, pass its id with --cluster-id";
        (Reason::Unavailable, format!("no endpoint of the expected cluster can serve the request: {responded}"), hint)
    } else if alive > 0 {
        let mut hints = skipped.iter().filter(|endpoint| endpoint.alive).map(|endpoint| endpoint.refusal.hint.as_str());
        let hint = if any(Reason::NotAMemberYet) {
            "a member that is joining serves requests as soon as it has joined"
        } else {
            hints.find(|hint| !hint.is_empty()).unwrap_or("retry, or use other members with --endpoints")
        };
        (Reason::Unavailable, format!("no endpoint can serve the request: {responded}"), hint)
    } else if any(Reason::NotAMember) {
        let hint = "--endpoints and SDM_ENDPOINTS take members, not workers; `sdm member list` shows their addresses";
        (Reason::Unreachable, format!("no endpoint is a responding member ({total} tried)"), hint)
    } else {
        let hint = "specify running members with --endpoints A,B,C or SDM_ENDPOINTS";
        (Reason::Unreachable, format!("cannot connect: {responded}"), hint)
    };
    // sdm's own refusal without a response is a failed TLS handshake, which says more than "cannot connect".
    let mut refusals = skipped.iter().map(|endpoint| &endpoint.refusal);
    let handshake = refusals.find(|refusal| alive == 0 && is_from_sdm(refusal) && refusal.reason != Reason::NotAMember);
    let mut refusal =
        handshake.cloned().unwrap_or_else(|| Refusal::new(Class::Unavailable, reason, message).hint(hint));
    for endpoint in skipped {
        let Refusal { reason, message, .. } = &endpoint.refusal;
        let description = if endpoint.alive { format!("{message} [{reason}]") } else { message.to_string() };
        refusal = refusal.blocker("endpoint", &endpoint.address, description);
    }
    Error::new(ErrorKind::Unavailable, refusal)
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::status::to_status;

    fn skipped(status: &Status) -> Option<Skipped> {
        match classify("a:1", status) {
            Verdict::Final(_) => None,
            Verdict::Skip(skipped) => Some(skipped),
        }
    }

    #[test]
    fn a_members_decision_is_final_and_its_unavailability_is_not() {
        let refusal = |class, reason: Reason| to_status(&Refusal::new(class, reason, "said the member"));
        for class in [Class::NotFound, Class::Precondition, Class::Timeout, Class::Internal, Class::Denied] {
            assert!(skipped(&refusal(class, Reason::Aborted)).is_none(), "{class:?}");
        }
        assert!(skipped(&refusal(Class::Unavailable, Reason::NotAMemberYet)).is_some_and(|s| s.alive));
        assert!(skipped(&refusal(Class::Unavailable, Reason::NoQuorum)).is_some_and(|s| s.alive));
        assert!(skipped(&refusal(Class::Timeout, Reason::MemberBehind)).is_some_and(|s| s.alive));
    }

    #[test]
    fn only_a_joining_member_gets_the_hint_to_wait() {
        let hint = |reason: Reason| {
            let status = to_status(&Refusal::new(Class::Unavailable, reason, "refused").hint("replace the identity"));
            unavailable(&[skipped(&status).unwrap()]).refusal.hint.to_string()
        };
        assert_eq!(hint(Reason::CertificateExpired), "replace the identity");
        assert!(hint(Reason::NotAMemberYet).contains("joining"));
    }

    #[test]
    fn errors_that_no_member_sent_are_retried() {
        for status in [Status::unavailable("x"), Status::unknown("x"), Status::internal("h2"), Status::cancelled("x")] {
            assert!(skipped(&status).is_some_and(|s| !s.alive), "{status:?}");
        }
        let foreign = skipped(&Status::unimplemented("a foreign server")).unwrap();
        assert!(foreign.refusal.message.as_str().contains("not a member"), "{}", foreign.refusal.message);
        let refusal = unavailable(&[foreign]).refusal;
        assert_eq!(refusal.reason, "UNREACHABLE");
        assert!(!refusal.message.as_str().contains("cannot connect"), "it did connect: {}", refusal.message);
    }

    #[test]
    fn the_error_lists_each_endpoint_with_its_response() {
        let dead = Skipped {
            address: "a:1".into(),
            refusal: Refusal::new(Class::Unavailable, Reason::Unreachable, "Connection refused"),
            alive: false,
        };
        let isolated = Skipped {
            address: "b:1".into(),
            refusal: Refusal::new(Class::Unavailable, Reason::NoQuorum, "1 of 3 voters reachable"),
            alive: true,
        };
        let refusal = unavailable(&[dead.clone(), isolated]).refusal;
        assert_eq!(refusal.reason, "NO_QUORUM");
        assert_eq!(refusal.blockers.len(), 2);
        assert_eq!(refusal.blockers[0].description.as_str(), "Connection refused");
        assert_eq!(refusal.blockers[1].description.as_str(), "1 of 3 voters reachable [NO_QUORUM]");
        assert_eq!(unavailable(&[dead]).refusal.reason, "UNREACHABLE");
    }
}
