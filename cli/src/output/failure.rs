//! The failure of a command: a refusal, its request id and the exit code. It is printed on stderr as text or as one
//! JSON object.

use super::ExitCode;
use super::Format;
use super::one_line;
use super::printer::terminal_safe;
use sdm_client::ErrorKind;
use sdm_proto::human::humanize_sizes;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Blocker;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::word_of;
use sdm_proto::text::abridged;
use serde::Serialize;
use std::error::Error;
use std::fmt::Write as _;

/// A failed command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{refusal}")]
pub struct Failure {
    pub refusal: Box<Refusal>,
    pub request_id: Option<String>,
    pub exit_code: ExitCode,
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        let exit_code = refusal.class.into();
        Self { refusal: Box::new(refusal), request_id: None, exit_code }
    }
}

impl From<sdm_client::Error> for Failure {
    fn from(error: sdm_client::Error) -> Self {
        let exit_code = match (error.kind, error.refusal.class) {
            // Scripts get the same code for a held lock with or without a wait.
            (ErrorKind::LockWaitExpired, _) => ExitCode::Precondition,
            // The transaction has ended, so neither "it continues" nor "try another endpoint" applies.
            (ErrorKind::TransactionFailed, Class::Timeout | Class::Unavailable) => ExitCode::Aborted,
            (_, class) => class.into(),
        };
        Self { refusal: error.refusal, request_id: error.request_id, exit_code }
    }
}

impl Failure {
    /// Creates a failure without a hint.
    #[must_use]
    pub fn new(class: Class, reason: Reason, message: impl Into<String>) -> Self {
        Refusal::new(class, reason, message).into()
    }

    #[must_use]
    pub fn of_request(mut self, request_id: &str) -> Self {
        self.request_id = Some(request_id.to_owned());
        self
    }

    /// Overrides the exit code that the class implies.
    #[must_use]
    pub fn ending(mut self, exit_code: ExitCode) -> Self {
        self.exit_code = exit_code;
        self
    }

    /// Returns the text for stderr, with a final newline.
    #[must_use]
    pub fn render(&self, format: Format) -> String {
        let mut shown = self.clone();
        shown.refusal.message = abridged(self.refusal.message.as_str()).into();
        shown.refusal.hint = abridged(self.refusal.hint.as_str()).into();
        match format {
            Format::Table => humanize_sizes(&shown.text()),
            Format::Json | Format::Jsonl => terminal_safe(&shown.json()),
        }
    }

    fn text(&self) -> String {
        let Refusal { reason, message, hint, blockers, .. } = &*self.refusal;
        let mut text = format!("error: {}   [{}]\n", one_line(message.as_str()), one_line(reason));
        for blocker in blockers {
            let Blocker { kind, id, description } = blocker;
            _ = writeln!(text, "  - {}", one_line(&format!("{kind} {id}: {description}")));
        }
        if !hint.is_empty() {
            _ = writeln!(text, "hint: {}", one_line(hint.as_str()));
        }
        if let Some(request_id) = &self.request_id {
            _ = writeln!(text, "request {request_id}   exit {}", self.exit_code.number());
        }
        text
    }

    fn json(&self) -> String {
        let object = ErrorObject { error: self.into() };
        let text = serde_json::to_string(&object).unwrap_or_else(|error| format!("{{\"error\":\"{error}\"}}"));
        text + "\n"
    }
}

/// Joins an error and its causes, outermost first, without repetitions.
#[must_use]
pub fn causes_text(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let own = error.to_string();
        if !text.contains(&own) {
            text.push_str(": ");
            text.push_str(&own);
        }
        cause = error.source();
    }
    text
}

#[derive(Serialize)]
struct ErrorObject<'a> {
    error: ErrorView<'a>,
}

#[derive(Serialize)]
struct ErrorView<'a> {
    class: &'static str,
    reason: &'a str,
    message: &'a str,
    hint: &'a str,
    blockers: &'a [Blocker],
    request_id: Option<&'a str>,
    exit_code: u8,
}

impl<'a> From<&'a Failure> for ErrorView<'a> {
    fn from(failure: &'a Failure) -> Self {
        Self {
            class: word_of(failure.refusal.class),
            reason: &failure.refusal.reason,
            message: failure.refusal.message.as_str(),
            hint: failure.refusal.hint.as_str(),
            blockers: &failure.refusal.blockers,
            request_id: failure.request_id.as_deref(),
            exit_code: failure.exit_code.number(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::reason::Reason;
    use sdm_proto::wire::v1;

    fn in_use() -> Failure {
        let message = "disk web-01 cannot be deleted: 1 thing uses it";
        let refusal = Refusal::new(Class::Precondition, Reason::VolumeInUse, message).hint("sdm job list").blocker(
            "job",
            "job-3",
            "copies it to nfs2",
        );
        Failure::from(refusal).of_request("6b1e")
    }

    #[test]
    fn text_names_the_reason_each_blocker_the_hint_and_the_request() {
        let expected = "error: disk web-01 cannot be deleted: 1 thing uses it   [VOLUME_IN_USE]\n  \
                        - job job-3: copies it to nfs2\nhint: sdm job list\nrequest 6b1e   exit 5\n";
        assert_eq!(in_use().render(Format::Table), expected);
    }

    #[test]
    fn text_omits_empty_fields() {
        let failure = Failure::new(Class::Invalid, Reason::BadSize, "--size: no");
        assert_eq!(failure.render(Format::Table), "error: --size: no   [BAD_SIZE]\n");
    }

    #[test]
    fn json_is_one_object_that_omits_nothing() {
        let json: serde_json::Value = serde_json::from_str(&in_use().render(Format::Json)).unwrap();
        let expected = serde_json::json!({"error": {
            "class": "precondition",
            "reason": "VOLUME_IN_USE",
            "message": "disk web-01 cannot be deleted: 1 thing uses it",
            "hint": "sdm job list",
            "blockers": [{"kind": "job", "id": "job-3", "description": "copies it to nfs2"}],
            "request_id": "6b1e",
            "exit_code": 5,
        }});
        assert_eq!(json, expected);
        let bare = Failure::new(Class::Internal, Reason::Aborted, "").render(Format::Json);
        let json: serde_json::Value = serde_json::from_str(&bare).unwrap();
        assert!(json["error"]["request_id"].is_null());
        assert_eq!(json["error"]["blockers"], serde_json::json!([]));
        assert_eq!(json["error"]["hint"], "");
    }

    #[test]
    fn failed_transaction_uses_its_refusal_exit_code() {
        let code = |phase: &str, refusal: Option<(&str, &str)>| {
            let refusal = refusal.map(|(class, reason)| v1::Refusal {
                class: class.into(),
                reason: reason.into(),
                ..Default::default()
            });
            let outcome =
                sdm_client::outcome_of(&v1::Transaction { phase: phase.into(), refusal, ..Default::default() });
            outcome.map(|outcome| outcome.err().map_or(0, |error| Failure::from(error).exit_code.number()))
        };
        assert_eq!(code("running", None), None);
        assert_eq!(code("waiting", None), None);
        assert_eq!(code("committed", None), Some(0));
        assert_eq!(code("aborted", None), Some(8));
        assert_eq!(code("aborted", Some(("exhausted", "X"))), Some(7));
        assert_eq!(code("refused", Some(("precondition", "X"))), Some(5));
        assert_eq!(code("aborted", Some(("unavailable", "X"))), Some(8));
        assert_eq!(code("aborted", Some(("timeout", "X"))), Some(8));
        assert_eq!(code("refused", Some(("timeout", "LOCK_WAIT_OVER"))), Some(5));
    }

    #[test]
    fn explicit_exit_code_overrides_the_class() {
        let failure = Failure::new(Class::Unavailable, Reason::Interrupted, "").ending(ExitCode::Interrupted);
        assert_eq!(failure.exit_code.number(), 130);
    }
}
