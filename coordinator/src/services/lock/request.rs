//! Validates the fields of lock requests before they cost a log entry.

use crate::request::resolve;
use sdm_proto::names::LOCK_NAME_BYTES_MAX;
use sdm_proto::names::is_lock_name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::command::SessionRef;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Resource;

/// Limits the reason, because every member keeps it in memory with the lock.
const WHY_BYTES_MAX: usize = 256;

/// Limits on a session's label and nonce, which every member keeps in memory with the session.
const LABEL_BYTES_MAX: usize = 128;
const NONCE_BYTES_MAX: usize = 128;

/// A bound on parsing work. It is above the size that any cluster allows for a lock set.
const RESOURCES_READ_MAX: usize = 256;

/// The same limit as for a transaction that waits for its locks.
const WAIT_MAX_MS: u64 = 24 * 3_600_000;

/// The most sessions in one keepalive request.
const SESSIONS_MAX: usize = 1_000;

pub(super) fn session(key: Option<v1::SessionKey>) -> Result<SessionRef, Refusal> {
    let key = key.filter(|key| key.id > 0);
    key.map(|key| SessionRef { id: key.id, epoch: key.epoch }).ok_or_else(|| {
        Refusal::new(Class::Invalid, Reason::BadSession, "the request specifies no session")
            .hint("open a session with OpenSession")
    })
}

pub(super) fn sessions(keys: Vec<v1::SessionKey>) -> Result<Vec<SessionRef>, Refusal> {
    if keys.len() > SESSIONS_MAX {
        let message = format!("too many sessions in one keepalive: {}, and the limit is {SESSIONS_MAX}", keys.len());
        return Err(Refusal::new(Class::Invalid, Reason::TooManySessions, message)
            .hint("split the sessions over several requests"));
    }
    keys.into_iter().map(|key| session(Some(key))).collect()
}

/// Validates a sequence number. 0 is reserved for "no request yet".
pub(super) fn sequence(sequence: u64) -> Result<u64, Refusal> {
    if sequence > 0 {
        return Ok(sequence);
    }
    Err(Refusal::new(Class::Invalid, Reason::BadSequence, "sequence numbers start at 1")
        .hint("give each request of a session a higher number than the previous one"))
}

pub(super) fn lock_id(text: &str) -> Result<u64, Refusal> {
    text.parse().ok().filter(|id| *id > 0).ok_or_else(|| {
        let shown = resolve::short(text);
        Refusal::new(Class::Invalid, Reason::BadLockId, format!("{shown:?} is not a valid lock id"))
            .hint("use the lock_id that Acquire returned; see sdm lock list")
    })
}

/// Parses a lock set of user-defined names.
pub(super) fn lock_set(resources: &[v1::LockedResource]) -> Result<Vec<(Resource, Mode)>, Refusal> {
    lock_set_size(resources.len())?;
    resources.iter().map(|wanted| Ok((resource(&wanted.resource)?, mode(&wanted.mode)?))).collect()
}

pub(super) fn lock_set_size(resources: usize) -> Result<(), Refusal> {
    if resources == 0 || resources > RESOURCES_READ_MAX {
        let message = format!("a lock set must have 1 to {RESOURCES_READ_MAX} resources, not {resources}");
        return Err(Refusal::new(Class::Invalid, Reason::BadLockSet, message)
            .hint("specify at least one resource, and no more than the limit"));
    }
    Ok(())
}

/// Parses a user-defined name.
pub(super) fn resource(text: &str) -> Result<Resource, Refusal> {
    let shown = resolve::short(text);
    let Some(name) = text.strip_prefix("user/") else {
        let message = format!("cannot lock {shown:?}: the resource kind is missing or unknown");
        return Err(Refusal::new(Class::Invalid, Reason::BadResource, message).hint(
            "the kinds are user/NAME (user-defined), disk/NAME, domain/NAME, name/disk/NAME and name/domain/NAME",
        ));
    };
    // A colon separates the mode on the command line, so a name that contains one is a mistake.
    if !is_lock_name(name) || name.contains(':') {
        return Err(Refusal::new(
            Class::Invalid,
            Reason::BadResource,
            format!("cannot lock {shown:?}: the name is invalid"),
        )
        .hint(format!("a name is user/ followed by 1 to {LOCK_NAME_BYTES_MAX} letters, digits and ._@+-/")));
    }
    Ok(Resource::User(name.to_owned()))
}

pub(super) fn mode(text: &str) -> Result<Mode, Refusal> {
    match text {
        "X" => Ok(Mode::Exclusive),
        "S" => Ok(Mode::Shared),
        "IX" => Ok(Mode::IntentExclusive),
        "IS" => Ok(Mode::IntentShared),
        other => {
            let message = format!("{:?} is not a lock mode", other.chars().take(16).collect::<String>());
            Err(Refusal::new(Class::Invalid, Reason::BadMode, message)
                .hint("use X (exclusive), S (shared), IX (intent exclusive) or IS (intent shared)"))
        }
    }
}

pub(super) fn wait_ms(wait_ms: u64) -> Result<u64, Refusal> {
    if wait_ms <= WAIT_MAX_MS {
        return Ok(wait_ms);
    }
    let message = format!("the wait for a lock is limited to 24 h, but {} s was requested", wait_ms / 1000);
    Err(Refusal::new(Class::Invalid, Reason::BadLockWait, message).hint("use a shorter wait"))
}

pub(super) fn why(text: String) -> Result<String, Refusal> {
    line("reason", text, WHY_BYTES_MAX, Reason::ReasonTooLong, Reason::BadReason)
}

pub(super) fn label(text: String) -> Result<String, Refusal> {
    line("label", text, LABEL_BYTES_MAX, Reason::LabelTooLong, Reason::BadLabel)
}

/// Validates the nonce that makes opening a session idempotent. The prefix keeps it distinct from a worker's nonce.
pub(super) fn nonce(text: &str) -> Result<String, Refusal> {
    if !text.is_empty() && text.len() <= NONCE_BYTES_MAX {
        return Ok(format!("client/{text}"));
    }
    let message = format!("a session nonce must be 1 to {NONCE_BYTES_MAX} bytes long, not {}", text.len());
    Err(Refusal::new(Class::Invalid, Reason::BadNonce, message).hint("generate a random nonce for each session"))
}

fn line(field: &str, text: String, most: usize, too_long: Reason, invalid: Reason) -> Result<String, Refusal> {
    if text.len() > most {
        let message = format!("the {field} is too long: {} bytes, and the limit is {most}", text.len());
        return Err(Refusal::new(Class::Invalid, too_long, message).hint(format!("shorten the {field}")));
    }
    if text.chars().any(char::is_control) {
        let message = format!("the {field} contains a line break or another control character");
        return Err(Refusal::new(Class::Invalid, invalid, message).hint(format!("give the {field} as one line")));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(resource: &str, mode: &str) -> v1::LockedResource {
        v1::LockedResource { resource: resource.to_owned(), mode: mode.to_owned() }
    }

    fn reason_of<T: std::fmt::Debug>(outcome: Result<T, Refusal>) -> String {
        let refusal = outcome.unwrap_err();
        assert!(!refusal.hint.is_empty(), "{refusal} says what to do");
        refusal.reason
    }

    #[test]
    fn user_lock_names_and_modes_are_accepted() {
        let set = lock_set(&[wanted("user/backup/db-1", "X"), wanted("user/a", "IS")]).unwrap();
        let expected = [("backup/db-1", Mode::Exclusive), ("a", Mode::IntentShared)];
        assert_eq!(set, expected.map(|(name, mode)| (Resource::User(name.to_owned()), mode)));
    }

    #[test]
    fn other_resources_bad_names_and_modes_are_refused() {
        for text in
            ["disk/x", "domain/x", "name/x", "backup", "", "user/", "user/a b", "user/a\n", "user/\u{e4}", "user/a:s"]
        {
            assert_eq!(reason_of(lock_set(&[wanted(text, "X")])), "BAD_RESOURCE", "{text:?}");
        }
        let long = format!("user/{}", "x".repeat(LOCK_NAME_BYTES_MAX + 1));
        assert_eq!(reason_of(lock_set(&[wanted(&long, "X")])), "BAD_RESOURCE");
        assert_eq!(reason_of(lock_set(&[wanted("user/a", "x")])), "BAD_MODE");
        assert_eq!(reason_of(lock_set(&[])), "BAD_LOCK_SET");
    }

    #[test]
    fn sessions_numbers_and_texts_have_limits() {
        assert_eq!(reason_of(session(None)), "BAD_SESSION");
        assert_eq!(reason_of(sequence(0)), "BAD_SEQUENCE");
        assert_eq!(reason_of(wait_ms(WAIT_MAX_MS + 1)), "BAD_LOCK_WAIT");
        assert_eq!(reason_of(why("x".repeat(WHY_BYTES_MAX + 1))), "REASON_TOO_LONG");
        assert_eq!(reason_of(label("a\u{1b}[31m".to_owned())), "BAD_LABEL");
        assert_eq!(reason_of(nonce("")), "BAD_NONCE");
        let key = v1::SessionKey { id: 1, epoch: 1 };
        assert_eq!(reason_of(sessions(vec![key; SESSIONS_MAX + 1])), "TOO_MANY_SESSIONS");
    }

    #[test]
    fn client_nonce_never_equals_worker_nonce() {
        assert_eq!(nonce("7").unwrap(), "client/7");
    }
}
