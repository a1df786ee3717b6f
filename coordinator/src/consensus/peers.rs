//! Connections to the other members: one shared channel per address and purpose, created on first use.

use crate::consensus::Acknowledgements;
use openraft::errors::Unreachable;
use sdm_proto::auth::CallCredentials;
use sdm_proto::auth::Caller;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::auth::OwnIdentity;
use sdm_proto::limits;
use sdm_proto::net::Transport;
use sdm_proto::net::channel;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1::member_service_client::MemberServiceClient;
use sdm_proto::wire::internal::v1::raft_service_client::RaftServiceClient;
use sdm_raft_store::NodeId;
use sdm_raft_store::TypeConfig;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;
use tonic::Request;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

/// A channel that carries this member's credentials.
pub(crate) type PeerChannel = InterceptedService<Channel, CallCredentials>;

/// What a channel is for. HTTP/2 shares flow control within a connection: a snapshot in the same
/// one would starve heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// Log entries.
    Replication,
    /// Heartbeats and votes.
    Heartbeat,
    /// Snapshots.
    Snapshot,
    /// Everything else between members.
    Member,
}

/// The consecutive failures before a peer is logged as unreachable. A single call may just be slow.
const MISSED_MIN: u32 = 3;

type Key = (NodeId, String, Purpose);

#[derive(Debug)]
struct Shared {
    transport: Arc<dyn Transport>,
    secret: ClusterSecret,
    identity: OwnIdentity,
    channels: Mutex<BTreeMap<Key, Channel>>,
    /// Calls of Raft that failed since the last one that was answered.
    missed: Mutex<BTreeMap<NodeId, u32>>,
    /// The addresses that members have reported since this process started.
    moved: Mutex<BTreeMap<NodeId, String>>,
    acknowledgements: Acknowledgements,
}

/// The other members. Clones share their channels.
#[derive(Clone, Debug)]
pub(crate) struct Peers(Arc<Shared>);

impl Peers {
    pub fn new(transport: Arc<dyn Transport>, secret: ClusterSecret, identity: OwnIdentity) -> Self {
        Self(Arc::new(Shared {
            transport,
            secret,
            identity,
            channels: Mutex::default(),
            missed: Mutex::default(),
            moved: Mutex::default(),
            acknowledgements: Acknowledgements::default(),
        }))
    }

    pub fn transport(&self) -> &Arc<dyn Transport> {
        &self.0.transport
    }

    pub fn secret(&self) -> &ClusterSecret {
        &self.0.secret
    }

    pub fn identity(&self) -> &OwnIdentity {
        &self.0.identity
    }

    /// What the followers acknowledged while this member was the leader.
    pub fn acknowledgements(&self) -> &Acknowledgements {
        &self.0.acknowledgements
    }

    /// Records an address that a member reported.
    pub fn set_address(&self, id: NodeId, address: &str) {
        let mut moved = self.0.moved.lock().unwrap_or_else(PoisonError::into_inner);
        moved.insert(id, address.to_owned());
    }

    /// The address that the member last reported.
    pub fn moved_to(&self, id: NodeId) -> Option<String> {
        self.0.moved.lock().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    /// Records a response, and logs once if the member was unreachable.
    pub fn reached(&self, id: NodeId, address: &str) {
        let mut missed = self.0.missed.lock().unwrap_or_else(PoisonError::into_inner);
        if missed.remove(&id).is_some_and(|times| times >= MISSED_MIN) {
            tracing::info!(member = id, address, "a member is reachable again");
        }
    }

    /// Records a failed call, and logs once per outage.
    pub fn missed(&self, id: NodeId, reason: &str) {
        let mut missed = self.0.missed.lock().unwrap_or_else(PoisonError::into_inner);
        let times = missed.entry(id).or_default();
        *times = times.saturating_add(1);
        if *times == MISSED_MIN {
            tracing::warn!(member = id, reason, "a member is unreachable");
        }
    }

    /// Channels are cached by member, address and purpose. Old addresses are few, so they are never evicted.
    fn channel(&self, id: NodeId, address: &str, purpose: Purpose) -> io::Result<PeerChannel> {
        let mut channels = self.0.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (id, address.to_owned(), purpose);
        let channel = match channels.get(&key) {
            Some(channel) => channel.clone(),
            None => {
                let made = channel(&self.0.transport, address)?;
                channels.insert(key, made.clone());
                made
            }
        };
        let to = format!("member/{id}");
        let credentials = CallCredentials::internal(self.0.secret.clone(), self.0.identity.clone(), to);
        Ok(InterceptedService::new(channel, credentials))
    }

    /// A client for Raft calls.
    pub fn raft(&self, id: NodeId, address: &str, purpose: Purpose) -> io::Result<RaftServiceClient<PeerChannel>> {
        let client = RaftServiceClient::new(self.channel(id, address, purpose)?);
        Ok(client
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(limits::MESSAGE_BYTES_MAX))
    }

    /// A client for all other calls between members.
    pub fn member(&self, id: NodeId, address: &str) -> Result<MemberServiceClient<PeerChannel>, Refusal> {
        let channel = self
            .channel(id, self.moved_to(id).as_deref().unwrap_or(address), Purpose::Member)
            .map_err(|error| bad_address(&error))?;
        Ok(limited(MemberServiceClient::new(channel)))
    }

    /// Like `member`, for an address whose member id is unknown. Not cached.
    pub fn unknown_member(&self, address: &str) -> Result<MemberServiceClient<PeerChannel>, Refusal> {
        let channel = channel(&self.0.transport, address).map_err(|error| bad_address(&error))?;
        let credentials = CallCredentials::internal(self.0.secret.clone(), self.0.identity.clone(), "");
        Ok(limited(MemberServiceClient::new(InterceptedService::new(channel, credentials))))
    }
}

fn limited(client: MemberServiceClient<PeerChannel>) -> MemberServiceClient<PeerChannel> {
    client.max_decoding_message_size(limits::MESSAGE_BYTES_MAX).max_encoding_message_size(limits::MESSAGE_BYTES_MAX)
}

fn bad_address(error: &io::Error) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadAddress, error.to_string()).hint("use the form HOST:PORT")
}

/// The prefix of a member's peer name. The member id follows it.
pub(crate) const MEMBER_PREFIX: &str = "member/";

/// Returns the member id in the caller's peer name, or `None` if the caller is not a member.
pub(crate) fn node_id_of(caller: &Caller) -> Option<u64> {
    caller.0.strip_prefix(MEMBER_PREFIX)?.parse().ok()
}

/// Builds the error that makes openraft back off and retry.
pub(crate) fn unreachable(reason: impl ToString) -> Unreachable<TypeConfig> {
    Unreachable::from_string(reason)
}

/// Wraps `message` in a request whose timeout the server also sees.
pub(crate) fn within<T>(message: T, time: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(time);
    request
}
