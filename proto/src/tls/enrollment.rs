//! Obtains the first certificates of a host or user with a join token. The token is sent only to a member whose
//! certificate comes from the CA that the token pins.

use super::Principal;
use super::Role;
use super::transport::handshake;
use crate::certificates::CertificateInfo;
use crate::certificates::JoinToken;
use crate::certificates::NewIdentity;
use crate::certificates::authority::failed;
use crate::certificates::authority::fingerprint;
use crate::certificates::directory;
use crate::certificates::verifier;
use crate::certificates::verifier::ServerTrust;
use crate::limits;
use crate::net;
use crate::net::Connection;
use crate::net::Incoming;
use crate::net::TcpTransport;
use crate::net::Transport;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::status::from_status;
use crate::wire::v1;
use crate::wire::v1::certificate_service_client::CertificateServiceClient;
use futures_util::future::BoxFuture;
use rustls::ClientConfig;
use std::io;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use tonic::Response;
use tonic::Status;
use tonic::transport::Channel;

/// Creates one identity for each role, in its directory. `hosts` are the DNS names and IP addresses of a member or
/// worker. The keys are stored first, so that the call can be repeated with the same token if the reply is lost.
pub async fn enroll(
    token: &JoinToken,
    name: &str,
    hosts: &[String],
    directories: &[(Role, PathBuf)],
) -> Result<Vec<CertificateInfo>, Refusal> {
    // An earlier try may have been interrupted between two identities.
    let is_incomplete = directories.iter().any(|(_, dir)| !dir.join(directory::CERTIFICATE).exists());
    let mut identities = Vec::new();
    let mut requests = Vec::new();
    for (role, dir) in directories {
        Principal::new(*role, name)?;
        let new = if is_incomplete && trusts(dir, token) { NewIdentity::resume(dir) } else { NewIdentity::begin(dir) }?;
        requests.push(v1::RoleRequest { role: role.to_string(), request_pem: new.request.clone() });
        identities.push(new);
    }
    let request = v1::EnrollRequest { token: token.encode(), name: name.to_owned(), hosts: hosts.to_vec(), requests };
    let config = verifier::client_config(ServerTrust::Pinned(token.ca_fingerprint), None).map_err(failed)?;
    let transport: Arc<dyn Transport> = Arc::new(PinnedTransport(config));
    let response = ask_members(&transport, &token.endpoints, |mut client| {
        let request = request.clone();
        async move { client.enroll(request).await }
    });
    let signed = response.await?.identities;
    if signed.len() != identities.len() {
        return Err(Refusal::new(Class::Internal, Reason::BadAnswer, "the member returned too few certificates"));
    }
    identities.iter().zip(&signed).map(|(new, signed)| new.install(signed)).collect()
}

fn trusts(dir: &Path, token: &JoinToken) -> bool {
    let trusted = directory::read_certificates(dir, directory::CA);
    trusted.is_ok_and(|(_, cas)| cas.iter().any(|ca| fingerprint(ca) == token.ca_fingerprint))
}

/// Calls each member once, until one answers or refuses for a reason that holds at all members.
pub(super) async fn ask_members<T, F: Future<Output = Result<Response<T>, Status>>>(
    transport: &Arc<dyn Transport>,
    members: &[String],
    call: impl Fn(CertificateServiceClient<Channel>) -> F,
) -> Result<T, Refusal> {
    let mut failure = Refusal::new(Class::Unavailable, Reason::Unreachable, "cannot connect to any member")
        .hint("check that a member is running and that this host can reach its port");
    let mut blockers = Vec::new();
    for address in members {
        let answer = match net::channel(transport, address) {
            Ok(channel) => tokio::time::timeout(limits::CALL_TIMEOUT, call(CertificateServiceClient::new(channel)))
                .await
                .unwrap_or_else(|_| Err(Status::unavailable("no response"))),
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        let refusal = match answer {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => from_status(&status),
        };
        let is_local = matches!(refusal.class, Class::Unavailable | Class::Timeout)
            || refusal.is_any(&[Reason::NoCaKey, Reason::RpcFailed]);
        if !is_local {
            return Err(refusal);
        }
        blockers.push((address, refusal.message.to_string()));
        // A revoked member must not conclude from a later answer that it may sign its own certificate.
        if refusal.reason != Reason::Unreachable && failure.reason != Reason::CertificateRevoked {
            failure = refusal;
        }
    }
    Err(blockers.into_iter().fold(failure, |failure, (address, why)| failure.blocker("endpoint", address, why)))
}

/// TLS without a client certificate.
#[derive(Debug)]
struct PinnedTransport(Arc<ClientConfig>);

impl Transport for PinnedTransport {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        let config = self.0.clone();
        Box::pin(async move {
            let (stream, _) = handshake(config, TcpTransport.connect(address.clone()).await?, Role::Member).await?;
            Ok(Connection::new(stream, address))
        })
    }

    fn listen(&self, _address: String) -> BoxFuture<'static, io::Result<(String, Incoming)>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }
}
