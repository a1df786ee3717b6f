//! gRPC interceptors for authentication. Without TLS, every call carries the cluster secret. Calls between members and
//! workers also carry the cluster id, the epoch, the sender and the intended receiver.

use crate::certificates::Credential;
use crate::net::Peer;
use crate::principal::Principal;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::stale::StaleReads;
use crate::status::to_status;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::PoisonError;
use std::sync::RwLock;
use tonic::Request;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;

pub use crate::grpc::secret::ClusterSecret;
pub use crate::grpc::secret::SECRET_BYTES_MIN;

const CLUSTER: &str = "sdm-cluster";
const EPOCH: &str = "sdm-epoch";
const FROM: &str = "sdm-from";
const TO: &str = "sdm-to";

/// The identity that internal calls carry and verify.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    pub cluster_id: String,
    pub epoch: u64,
    /// "member/3" or "worker/UUID".
    pub name: String,
}

/// The identity of this process once it has one, shared by all that check it.
#[derive(Clone, Debug, Default)]
pub struct OwnIdentity(Arc<RwLock<Option<PeerIdentity>>>);

impl OwnIdentity {
    #[must_use]
    pub fn get(&self) -> Option<PeerIdentity> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn set(&self, identity: PeerIdentity) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Some(identity);
    }
}

/// The cluster that a client's calls must go to, once it is known. Prevents renewing or closing a session with the same
/// number in another cluster. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct ExpectedCluster(Arc<OnceLock<String>>);

impl ExpectedCluster {
    /// Sets the cluster. Only the first call has an effect.
    pub fn set(&self, cluster_id: &str) {
        let _ = self.0.set(cluster_id.to_owned());
    }

    #[must_use]
    pub fn get(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }
}

/// Client side: puts the secret on every call, and the identity on internal ones.
#[derive(Clone, Debug)]
pub struct CallCredentials {
    secret: ClusterSecret,
    identity: Option<(OwnIdentity, String)>,
    meant: ExpectedCluster,
    stale: StaleReads,
}

impl CallCredentials {
    /// For public services: the secret alone.
    #[must_use]
    pub fn public(secret: ClusterSecret) -> Self {
        Self { secret, identity: None, meant: ExpectedCluster::default(), stale: StaleReads::default() }
    }

    /// Restricts calls to the given cluster.
    #[must_use]
    pub fn expect_cluster(self, meant: ExpectedCluster) -> Self {
        Self { meant, ..self }
    }

    /// Asks for stale reads once they are enabled in `stale`.
    #[must_use]
    pub fn with_stale_reads(self, stale: StaleReads) -> Self {
        Self { stale, ..self }
    }

    /// For internal services of this peer ("member/3"; empty when its name is not known yet).
    #[must_use]
    pub fn internal(secret: ClusterSecret, identity: OwnIdentity, to: impl Into<String>) -> Self {
        Self {
            secret,
            identity: Some((identity, to.into())),
            meant: ExpectedCluster::default(),
            stale: StaleReads::default(),
        }
    }
}

fn text(value: &str) -> Result<MetadataValue<tonic::metadata::Ascii>, Status> {
    value.parse().map_err(|_| Status::internal(format!("{value:?} is not a valid header value")))
}

impl Interceptor for CallCredentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        self.secret.put(metadata);
        self.stale.put(metadata);
        if let Some(cluster_id) = self.meant.0.get() {
            metadata.insert(CLUSTER, text(cluster_id)?);
        }
        if let Some((own, to)) = &self.identity {
            if let Some(identity) = own.get() {
                metadata.insert(CLUSTER, text(&identity.cluster_id)?);
                metadata.insert(EPOCH, text(&identity.epoch.to_string())?);
                metadata.insert(FROM, text(&identity.name)?);
            }
            metadata.insert(TO, text(to)?);
        }
        Ok(request)
    }
}

/// The sender of an internal call. [`Guard`] adds it to the request's extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller(pub String);

/// Server side: before reading a request, refuses it if it lacks the secret or names another cluster, epoch or
/// receiver.
#[derive(Clone, Debug)]
pub struct Guard {
    secret: ClusterSecret,
    identity: Option<OwnIdentity>,
    newcomers: bool,
    /// Of a member, for public services.
    member: Option<OwnIdentity>,
}

impl Guard {
    /// For public services: the secret alone.
    #[must_use]
    pub fn public(secret: ClusterSecret) -> Self {
        Self { secret, identity: None, newcomers: false, member: None }
    }

    /// For a member's public services: also refuses calls that name another cluster.
    #[must_use]
    pub fn of_member(secret: ClusterSecret, member: OwnIdentity) -> Self {
        Self { member: Some(member), ..Self::public(secret) }
    }

    /// For internal services: the caller's cluster must be ours.
    #[must_use]
    pub fn internal(secret: ClusterSecret, identity: OwnIdentity) -> Self {
        Self { secret, identity: Some(identity), newcomers: false, member: None }
    }

    /// For internal services that also take callers which belong to no cluster yet (a joining
    /// member, a worker's first start).
    #[must_use]
    pub fn with_newcomers(secret: ClusterSecret, identity: OwnIdentity) -> Self {
        Self { secret, identity: Some(identity), newcomers: true, member: None }
    }

    fn check_cluster(own: &OwnIdentity, metadata: &MetadataMap) -> Result<(), Refusal> {
        let meant = metadata.get(CLUSTER).and_then(|value| value.to_str().ok()).unwrap_or_default();
        match own.get() {
            Some(identity) if !meant.is_empty() && meant != identity.cluster_id => {
                let message = format!(
                    "the caller expects cluster {meant}, but this is {} of cluster {}",
                    identity.name, identity.cluster_id
                );
                // Unavailable, because another endpoint may belong to the right cluster.
                Err(Refusal::new(Class::Unavailable, Reason::WrongCluster, message)
                    .hint("pass --endpoints of a single cluster; `sdm status` shows an endpoint's cluster id"))
            }
            _ => Ok(()),
        }
    }

    fn check_identity(&self, own: &OwnIdentity, metadata: &MetadataMap) -> Result<Caller, Refusal> {
        let field = |key: &str| metadata.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let cluster = field(CLUSTER);
        let epoch = field(EPOCH);
        let from = field(FROM);
        let to = field(TO);
        if cluster.is_empty() && self.newcomers {
            return Ok(Caller(from.to_owned()));
        }
        let Some(identity) = own.get() else {
            return Err(Refusal::new(
                Class::Unavailable,
                Reason::NotAMemberYet,
                "this process has not joined a cluster yet",
            )
            .hint("try another endpoint, or retry after the process has joined"));
        };
        if cluster != identity.cluster_id {
            let message = format!(
                "{from:?} belongs to cluster {cluster:?}, but this is {} of cluster {}",
                identity.name, identity.cluster_id
            );
            return Err(Refusal::new(Class::Denied, Reason::WrongCluster, message)
                .hint("check the address: two clusters must not share one"));
        }
        if epoch != identity.epoch.to_string() {
            let message = format!("{from:?} is in epoch {epoch:?}, but this cluster is in epoch {}", identity.epoch);
            return Err(Refusal::new(Class::Denied, Reason::WrongEpoch, message)
                .hint("one process runs on an old copy of its data directory; restart it on the most recent one"));
        }
        if !to.is_empty() && to != identity.name {
            let message = format!("the call is for {to}, but this is {}", identity.name);
            return Err(Refusal::new(Class::Denied, Reason::WrongPeer, message)
                .hint("another process now uses this address; check the addresses in `sdm member list`"));
        }
        Ok(Caller(from.to_owned()))
    }
}

/// Whether the call reached the wrong peer, whose guard refused it unread. A retry is safe.
#[must_use]
pub fn is_wrong_peer(refusal: &Refusal) -> bool {
    refusal.class == Class::Denied
        && matches!(refusal.reason.parse(), Ok(Reason::WrongCluster | Reason::WrongEpoch | Reason::WrongPeer))
}

/// The intended receiver of an internal call (`member/3`, `worker/UUID`). Empty if the caller does not know it.
#[must_use]
pub fn addressee(metadata: &MetadataMap) -> &str {
    metadata.get(TO).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Refuses a sender that claims another role than its certificate has.
fn check_sender(principal: &Principal, metadata: &MetadataMap) -> Result<(), Refusal> {
    let Some(from) = metadata.get(FROM) else { return Ok(()) };
    if from.as_bytes().starts_with(format!("{}/", principal.role).as_bytes()) {
        return Ok(());
    }
    Err(Refusal::new(Class::Denied, Reason::WrongPrincipal, format!("{principal} may not call as {from:?}")))
}

impl Interceptor for Guard {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        match request.extensions().get::<Peer>().map(|peer| &peer.credential) {
            None | Some(Credential::PlainText) => self.secret.check(&request),
            Some(Credential::Certificate(certificate)) => check_sender(&certificate.principal, request.metadata()),
            // The server's `AccessLayer` passes only an enrollment.
            Some(Credential::Anonymous) => Ok(()),
            Some(Credential::Refused(refusal)) => Err(Refusal::clone(refusal)),
        }
        .map_err(|refusal| to_status(&refusal))?;
        if let Some(own) = &self.member {
            Self::check_cluster(own, request.metadata()).map_err(|refusal| to_status(&refusal))?;
        }
        if let Some(own) = &self.identity {
            let caller = self.check_identity(own, request.metadata()).map_err(|refusal| to_status(&refusal))?;
            request.extensions_mut().insert(caller);
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::from_status;

    fn identity(cluster: &str, epoch: u64, name: &str) -> OwnIdentity {
        let own = OwnIdentity::default();
        own.set(PeerIdentity { cluster_id: cluster.to_owned(), epoch, name: name.to_owned() });
        own
    }

    fn outcome(mut credentials: CallCredentials, mut guard: Guard) -> Result<(), String> {
        let request = credentials.call(Request::new(())).map_err(|status| from_status(&status).reason)?;
        guard.call(request).map(|_| ()).map_err(|status| from_status(&status).reason)
    }

    fn secret(text: &str) -> ClusterSecret {
        ClusterSecret::from_bytes(text.as_bytes()).unwrap()
    }

    #[test]
    fn only_the_clusters_secret_is_accepted() {
        let door = || Guard::public(secret("correct horse battery"));
        assert_eq!(outcome(CallCredentials::public(secret("correct horse battery\n")), door()), Ok(()));
        assert_eq!(outcome(CallCredentials::public(secret("wrong horse battery!")), door()), Err("BAD_SECRET".into()));
        assert_eq!(outcome(CallCredentials::public(ClusterSecret::default()), door()), Err("BAD_SECRET".into()));
    }

    #[test]
    fn a_short_secret_is_refused() {
        assert!(ClusterSecret::from_bytes(b"  fifteen bytes.  ").is_err());
    }

    #[test]
    fn another_cluster_epoch_or_addressee_is_refused() {
        let none = ClusterSecret::default();
        let guard = || Guard::internal(none.clone(), identity("c1", 1, "member/2"));
        let call = |own, to: &str| CallCredentials::internal(none.clone(), own, to);
        assert_eq!(outcome(call(identity("c1", 1, "member/1"), "member/2"), guard()), Ok(()));
        assert_eq!(outcome(call(identity("c2", 1, "member/1"), "member/2"), guard()), Err("WRONG_CLUSTER".into()));
        assert_eq!(outcome(call(identity("c1", 2, "member/1"), "member/2"), guard()), Err("WRONG_EPOCH".into()));
        assert_eq!(outcome(call(identity("c1", 1, "member/1"), "member/3"), guard()), Err("WRONG_PEER".into()));
    }

    #[test]
    fn a_client_bound_to_one_cluster_is_refused_by_another() {
        let none = ClusterSecret::default();
        let (guard, meant) =
            (Guard::of_member(none.clone(), identity("c1", 1, "member/2")), ExpectedCluster::default());
        let call = || CallCredentials::public(none.clone()).expect_cluster(meant.clone());
        assert_eq!(outcome(call(), guard.clone()), Ok(()), "it has none yet");
        meant.set("c2");
        assert_eq!(outcome(call(), guard), Err("WRONG_CLUSTER".into()));
        assert_eq!(outcome(call(), Guard::of_member(none.clone(), identity("c2", 1, "member/2"))), Ok(()));
    }

    #[test]
    fn newcomers_are_accepted_only_where_allowed() {
        let none = ClusterSecret::default();
        let call = || CallCredentials::internal(none.clone(), OwnIdentity::default(), "");
        let own = identity("c1", 1, "member/2");
        assert_eq!(outcome(call(), Guard::with_newcomers(none.clone(), own.clone())), Ok(()));
        assert_eq!(outcome(call(), Guard::internal(none.clone(), own)), Err("WRONG_CLUSTER".into()));
    }
}
