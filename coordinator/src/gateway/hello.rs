//! Receives a worker's first message with a timeout, and validates it before any of it is proposed.

use sdm_proto::auth::Caller;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1;
use sdm_proto::wire::internal::v1::worker_message::Message;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use std::collections::VecDeque;
use std::time::Duration;
use tonic::Streaming;

/// The timeout for the hello, which a worker sends with the call.
const HELLO_WITHIN: Duration = Duration::from_secs(5);

/// Longest label, id or version in a hello, in bytes.
const FIELD_BYTES_MAX: usize = 256;

/// Limits on the number and length of prefixes, because every member keeps them in memory.
const PREFIXES_MAX: usize = 64;
const PREFIX_BYTES_MAX: usize = 1024;

/// A validated hello.
#[derive(Debug)]
pub(super) struct CheckedHello {
    pub identity: WorkerIdentity,
    /// The cluster id that the worker has stored. Empty at its first start.
    pub cluster_id: String,
    /// The session to resume.
    pub session: Option<SessionRef>,
    /// The last session that the worker got from its cluster, or 0.
    pub last_session: u64,
    /// The highest log index that the worker's process has seen, or 0.
    pub seen_index: u64,
    pub abilities: Abilities,
    pub requires_tls: bool,
}

/// What the worker's process can do. Its identity cannot say so, because a session may be older than the feature level.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Abilities {
    obeys_limits: bool,
    pub runs_vms: bool,
    pub encoded_orders: bool,
    max_jobs: u32,
}

impl Abilities {
    /// The commands that record them, by rising feature level. The state's defaults need none, and neither do the job
    /// slots that the worker's row has already.
    pub(super) fn introduction(self, session: SessionRef, row: Option<&Worker>) -> VecDeque<Command> {
        let mut commands = VecDeque::new();
        if !self.obeys_limits {
            commands.push_back(Command::ReportOldWorker { session });
        }
        if self.runs_vms {
            commands.push_back(Command::ReportVmHost { session });
        }
        if self.max_jobs != row.map_or(0, |row| row.max_jobs) {
            commands.push_back(Command::ReportJobSlots { session, max_jobs: self.max_jobs });
        }
        commands
    }
}

/// Waits for the hello and checks it.
pub(super) async fn first_message(
    inbound: &mut Streaming<v1::WorkerMessage>,
    caller: Option<&Caller>,
) -> Result<CheckedHello, Refusal> {
    let first = match tokio::time::timeout(HELLO_WITHIN, inbound.message()).await {
        Ok(Ok(first)) => first,
        Ok(Err(status)) => {
            return Err(Refusal::new(Class::Unavailable, Reason::WorkerGone, format!("the stream failed: {status}")));
        }
        Err(_) => {
            let message = format!("the worker sent no hello within {} s", HELLO_WITHIN.as_secs());
            return Err(Refusal::new(Class::Timeout, Reason::NoHello, message).hint("reconnect"));
        }
    };
    match first.and_then(|message| message.message) {
        Some(Message::Hello(hello)) => check(hello, caller),
        _ => Err(wrong("the first message of a session must be a hello")),
    }
}

fn check(hello: v1::Hello, caller: Option<&Caller>) -> Result<CheckedHello, Refusal> {
    let id = hello.worker_id.parse().map_err(|error| wrong(format!("worker id: {error}")))?;
    let own_name = format!("worker/{id}");
    if let Some(Caller(caller)) = caller.filter(|Caller(caller)| !caller.is_empty() && *caller != own_name) {
        let message = format!("the caller is {caller}, but its hello names {own_name}");
        return Err(Refusal::new(Class::Denied, Reason::WrongPeer, message).hint("a worker must send its own id"));
    }
    let name = hello.name.parse().map_err(|error: sdm_proto::names::BadName| {
        Refusal::new(Class::Invalid, Reason::BadName, error.to_string()).hint("choose another --name for the worker")
    })?;
    let fields = [
        ("machine id", &hello.machine_id),
        ("boot id", &hello.boot_id),
        ("process nonce", &hello.process_nonce),
        ("address", &hello.address),
    ];
    for (field, text) in fields {
        if text.is_empty() {
            return Err(wrong(format!("the {field} is missing")));
        }
    }
    for (field, text) in fields.into_iter().chain([("version", &hello.version)]) {
        if text.len() > FIELD_BYTES_MAX {
            return Err(wrong(format!("the {field} is {} bytes long, but the limit is {FIELD_BYTES_MAX}", text.len())));
        }
    }
    check_address(&hello.address)?;
    check_reach(&hello.reach)?;
    let session = session_of(&hello.session_id, hello.session_epoch)?;
    let identity = WorkerIdentity {
        id,
        name,
        address: hello.address,
        reach: hello.reach,
        machine_id: hello.machine_id,
        boot_id: hello.boot_id,
        process_nonce: hello.process_nonce,
        version: hello.version,
        feature_level: hello.feature_level,
    };
    Ok(CheckedHello {
        identity,
        cluster_id: hello.cluster_id,
        session,
        last_session: hello.last_session,
        seen_index: hello.seen_index,
        abilities: Abilities {
            obeys_limits: hello.obeys_limits,
            runs_vms: hello.runs_vms,
            encoded_orders: hello.encoded_orders,
            max_jobs: hello.max_jobs.min(limits::JOB_SLOTS_MAX),
        },
        requires_tls: hello.requires_tls,
    })
}

fn check_address(address: &str) -> Result<(), Refusal> {
    let host_and_port = address.rsplit_once(':').filter(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0) && !host.contains(['/', '@', ' '])
    });
    if host_and_port.is_some() {
        return Ok(());
    }
    Err(Refusal::new(Class::Invalid, Reason::BadAddress, format!("{address:?} is not HOST:PORT")).hint(
        "start the worker with --advertise HOST:PORT, using an address that members, clients and other \
             workers can reach",
    ))
}

fn check_reach(reach: &[String]) -> Result<(), Refusal> {
    if reach.len() > PREFIXES_MAX {
        return Err(wrong(format!("the worker has {} --reach paths, but the limit is {PREFIXES_MAX}", reach.len())));
    }
    let plain = |prefix: &&String| prefix.starts_with('/') && prefix.len() <= PREFIX_BYTES_MAX;
    match reach.iter().find(|prefix| !plain(prefix)) {
        None => Ok(()),
        Some(prefix) => {
            let shown: String = prefix.chars().take(256).collect();
            Err(Refusal::new(
                Class::Invalid,
                Reason::BadPath,
                format!("{shown:?} is not an absolute path of a directory or a LUN"),
            )
            .hint("pass absolute paths to --reach"))
        }
    }
}

/// Parses an optional session. The id and the epoch must be given together.
fn session_of(id: &str, epoch: u64) -> Result<Option<SessionRef>, Refusal> {
    if id.is_empty() {
        return Ok(None);
    }
    let id =
        id.parse().map_err(|_| wrong(format!("{:?} is not a session id", id.chars().take(64).collect::<String>())))?;
    Ok(Some(SessionRef { id, epoch }))
}

fn wrong(message: impl Into<String>) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadHello, message).hint("run the same sdm release on workers and members")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::identity;

    fn hello() -> v1::Hello {
        let identity = identity("a");
        v1::Hello {
            obeys_limits: true,
            requires_tls: false,
            runs_vms: false,
            encoded_orders: false,
            max_jobs: 0,
            worker_id: identity.id.to_string(),
            name: identity.name.to_string(),
            address: identity.address,
            reach: vec!["/srv".to_owned()],
            machine_id: identity.machine_id,
            boot_id: identity.boot_id,
            process_nonce: identity.process_nonce,
            version: identity.version,
            feature_level: 0,
            cluster_id: String::new(),
            session_id: String::new(),
            session_epoch: 0,
            last_session: 0,
            seen_index: 0,
        }
    }

    fn reason(hello: v1::Hello) -> String {
        check(hello, None).unwrap_err().reason
    }

    #[test]
    fn valid_hello_yields_identity_and_session_to_resume() {
        let first = check(hello(), None).unwrap();
        assert_eq!((first.identity.id, first.session), (identity("a").id, None));
        let resumed = check(v1::Hello { session_id: "12".into(), session_epoch: 12, ..hello() }, None).unwrap();
        assert_eq!(resumed.session, Some(SessionRef { id: 12, epoch: 12 }));
    }

    #[test]
    fn the_identity_has_the_reported_level() {
        for feature_level in [0, 11, 12] {
            let checked = check(v1::Hello { feature_level, ..hello() }, None).unwrap();
            assert_eq!(checked.identity.feature_level, feature_level);
        }
    }

    #[test]
    fn each_wrong_field_is_refused() {
        assert_eq!(reason(v1::Hello { worker_id: "a".into(), ..hello() }), "BAD_HELLO");
        assert_eq!(reason(v1::Hello { name: "a b".into(), ..hello() }), "BAD_NAME");
        assert_eq!(reason(v1::Hello { process_nonce: String::new(), ..hello() }), "BAD_HELLO");
        assert_eq!(reason(v1::Hello { version: "v".repeat(257), ..hello() }), "BAD_HELLO");
        assert_eq!(reason(v1::Hello { session_id: "x".into(), ..hello() }), "BAD_HELLO");
        assert_eq!(reason(v1::Hello { reach: vec!["srv".into()], ..hello() }), "BAD_PATH");
        assert_eq!(reason(v1::Hello { reach: vec!["/srv".into(); 65], ..hello() }), "BAD_HELLO");
        for address in ["7401", "host", "host:", ":7401", "host:0", "http://host:1", "host:70000"] {
            assert_eq!(reason(v1::Hello { address: address.into(), ..hello() }), "BAD_ADDRESS", "{address}");
        }
    }

    #[test]
    fn hello_for_another_worker_is_refused() {
        let caller = |text: &str| Caller(text.to_owned());
        let own = format!("worker/{}", identity("a").id);
        assert!(check(hello(), Some(&caller(&own))).is_ok());
        assert!(check(hello(), Some(&caller(""))).is_ok());
        assert_eq!(check(hello(), Some(&caller("member/1"))).unwrap_err().reason, "WRONG_PEER");
    }
}
