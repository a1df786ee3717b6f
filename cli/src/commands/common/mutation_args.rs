//! The options that all mutations share, and the header that is built from them.

use crate::options::HelpOrder;
use crate::values::milliseconds;
use crate::values::parse_duration;
use crate::values::parse_rate;
use crate::values::parse_request_id;
use clap::Args;
use sdm_client::initiator;
use sdm_client::new_request_id;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1::MutationHeader;
use sdm_proto::wire::v1::UnderToken;

// Options of every command that changes something.
#[derive(Args, Debug, Clone, Default)]
#[command(global_options_last())]
pub struct Mutation {
    /// Set the request id. Repeating a command with the same id is safe for one day or 10,000 changes; after that, ids
    /// from `sdm request-id` are refused [default: random]
    #[arg(long, value_name = "UUID", help_heading = "Change options")]
    request_id: Option<String>,
    /// Record this reason in the audit log
    #[arg(long, value_name = "TEXT", help_heading = "Change options")]
    reason: Option<String>,
    /// Wait this long for locks that others hold [default: 5m]
    #[arg(long, value_name = "DURATION", conflicts_with = "no_wait_lock", help_heading = "Change options")]
    wait_lock: Option<String>,
    /// Fail at once and name the holder instead of waiting for a lock
    #[arg(long, help_heading = "Change options")]
    no_wait_lock: bool,
    /// Go on although a saved VM can then no longer be restored
    #[arg(long, hide_short_help = true, help_heading = "Change options")]
    discard_saved: bool,
    /// Print the locks, steps, space and blockers without changing anything
    #[arg(long, help_heading = "Change options")]
    dry_run: bool,
}

// Options of every command that can start a job.
#[derive(Args, Debug, Clone, Default)]
pub struct JobMutation {
    /// Limit the job to this many bytes per second, such as 50M; `sdm job limit` changes it later
    #[arg(long, value_name = "RATE", help_heading = "Change options")]
    limit: Option<String>,
    #[command(flatten)]
    mutation: Mutation,
}

impl JobMutation {
    /// The header, with the rate limit.
    pub fn header(&self) -> Result<MutationHeader, Refusal> {
        let limit_bytes_per_second = self.limit.as_deref().map_or(Ok(0), |text| parse_rate("--limit", text))?;
        Ok(MutationHeader { limit_bytes_per_second, ..self.mutation.header()? })
    }
}

impl std::ops::Deref for JobMutation {
    type Target = Mutation;

    fn deref(&self) -> &Mutation {
        &self.mutation
    }
}

/// The environment variable in which `sdm lock acquire` passes the lock's fencing token to its command.
pub const LOCK_TOKEN_VARIABLE: &str = "SDM_LOCK_TOKEN";

/// The variable for the session that holds the lock.
pub const LOCK_SESSION_VARIABLE: &str = "SDM_LOCK_SESSION";

/// The variable for that session's epoch.
pub const LOCK_EPOCH_VARIABLE: &str = "SDM_LOCK_EPOCH";

/// The variable for the cluster that granted the lock.
pub const LOCK_CLUSTER_VARIABLE: &str = "SDM_LOCK_CLUSTER";

/// Every member keeps the reason in memory as long as the transaction.
const REASON_BYTES_MAX: usize = 1024;

impl Mutation {
    /// Whether the user gave the id, so that an earlier command may have used it.
    #[must_use]
    pub fn is_repetition(&self) -> bool {
        self.request_id.is_some()
    }

    /// The header, with a fresh request id if none was given.
    pub fn header(&self) -> Result<MutationHeader, Refusal> {
        let lock_wait_ms = match &self.wait_lock {
            Some(text) => milliseconds(parse_duration("--wait-lock", text)?),
            None => 0,
        };
        let reason = self.reason.clone().unwrap_or_default();
        if reason.len() > REASON_BYTES_MAX {
            let message = format!("--reason: {} bytes exceed the limit of {REASON_BYTES_MAX}", reason.len());
            return Err(Refusal::new(Class::Invalid, Reason::ReasonTooLong, message));
        }
        Ok(MutationHeader {
            request_id: match &self.request_id {
                Some(text) => parse_request_id(text)?,
                None => new_request_id(),
            },
            lock_wait_ms,
            // On the wire, 0 means the default wait.
            no_wait_lock: self.no_wait_lock || (self.wait_lock.is_some() && lock_wait_ms == 0),
            initiator: initiator(),
            reason,
            dry_run: self.dry_run,
            discard_saved: self.discard_saved,
            under: under_token()?,
            ..Default::default()
        })
    }
}

/// Returns the lock under which `sdm lock acquire` runs this command, if any.
fn under_token() -> Result<Option<UnderToken>, Refusal> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let Some(token) = variable(LOCK_TOKEN_VARIABLE) else { return Ok(None) };
    let session = variable(LOCK_SESSION_VARIABLE).and_then(|text| text.parse().ok());
    let epoch = variable(LOCK_EPOCH_VARIABLE).and_then(|text| text.parse().ok());
    let Some(session_id) = session else {
        let message = format!("{LOCK_TOKEN_VARIABLE} is set, but {LOCK_SESSION_VARIABLE} is not a session id");
        return Err(Refusal::new(Class::Invalid, Reason::BadLockToken, message)
            .hint("`sdm lock acquire` sets both; unset both to run without the lock"));
    };
    let cluster_id = variable(LOCK_CLUSTER_VARIABLE).unwrap_or_default();
    Ok(Some(UnderToken { token, session_id, session_epoch: epoch.unwrap_or(session_id), cluster_id }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_uses_given_values_and_generates_the_rest() {
        let header = Mutation::default().header().unwrap();
        assert!(parse_request_id(&header.request_id).is_ok());
        assert_eq!((header.lock_wait_ms, header.no_wait_lock), (0, false));
        let mutation =
            Mutation { wait_lock: Some("30s".into()), reason: Some("disk swap".into()), ..Default::default() };
        let header = mutation.header().unwrap();
        assert_eq!((header.lock_wait_ms, header.reason.as_str()), (30_000, "disk swap"));
    }

    #[test]
    fn zero_wait_means_no_wait() {
        let mutation = Mutation { wait_lock: Some("0s".into()), ..Default::default() };
        assert!(mutation.header().unwrap().no_wait_lock);
    }

    #[test]
    fn bad_options_are_refused_by_name() {
        let bad_id = Mutation { request_id: Some("x".into()), ..Default::default() };
        assert_eq!(bad_id.header().unwrap_err().reason, "BAD_REQUEST_ID");
        let bad_wait = Mutation { wait_lock: Some("5".into()), ..Default::default() };
        assert!(bad_wait.header().unwrap_err().message.as_str().starts_with("--wait-lock"));
    }
}
