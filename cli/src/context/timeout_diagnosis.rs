//! Adds the cause to a `--timeout` failure when no member could serve: which endpoints were tried, and their responses.

use crate::output::Failure;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;

/// Adds the result of [`sdm_client::diagnose`] to a timeout. If members responded but none could serve, their reason and
/// exit code replace those of the timeout.
#[must_use]
pub fn with_diagnosis(mut failure: Failure, diagnosis: Option<Refusal>) -> Failure {
    let Some(diagnosis) = diagnosis else { return failure };
    let refusal = &mut failure.refusal;
    refusal.message = format!("{}; {}", refusal.message, diagnosis.message).into();
    refusal.blockers.extend(diagnosis.blockers);
    if diagnosis.reason != Reason::Unreachable {
        refusal.hint = format!("{}; then {}", diagnosis.hint, refusal.hint).into();
        refusal.reason = diagnosis.reason;
        refusal.class = diagnosis.class;
        failure.exit_code = refusal.class.into();
    }
    failure
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::refusal::Class;

    fn timed_out() -> Failure {
        Refusal::new(Class::Timeout, Reason::TimedOut, "timed out after 2.0s").hint("check: sdm txn list").into()
    }

    fn diagnosed(reason: Reason) -> Failure {
        let diagnosis = Refusal::new(Class::Unavailable, reason, "no leader").hint("start the members");
        with_diagnosis(timed_out(), Some(diagnosis.blocker("endpoint", "a:1", "no response")))
    }

    #[test]
    fn a_timeout_without_a_leader_becomes_no_quorum() {
        let Failure { refusal, exit_code, .. } = diagnosed(Reason::NoQuorum);
        assert_eq!((refusal.reason.as_str(), exit_code.number(), refusal.blockers.len()), ("NO_QUORUM", 20, 1));
        assert_eq!(refusal.message.as_str(), "timed out after 2.0s; no leader");
        assert_eq!(refusal.hint.as_str(), "start the members; then check: sdm txn list");
    }

    #[test]
    fn a_timeout_without_any_response_stays_a_timeout_and_lists_the_endpoints() {
        let Failure { refusal, exit_code, .. } = diagnosed(Reason::Unreachable);
        assert_eq!((refusal.reason.as_str(), exit_code.number(), refusal.blockers.len()), ("TIMED_OUT", 9, 1));
        assert_eq!(with_diagnosis(timed_out(), None).to_string(), timed_out().to_string());
    }
}
