//! The `Transport` that adds mutual TLS to another. A listener tells TLS from plain text by the first byte, so that it
//! can serve both during the move from a shared secret, and say why it refuses plain text afterwards.

use super::Role;
use super::expiring::Expiring;
use crate::auth::ClusterSecret;
use crate::certificates::CertificateInfo;
use crate::certificates::Credential;
use crate::certificates::Tls;
use crate::certificates::authority::role_host;
use crate::certificates::handshake::refusal_in;
use crate::certificates::verifier;
use crate::net::Connection;
use crate::net::Incoming;
use crate::net::TcpTransport;
use crate::net::Transport;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::ServerName;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncBufReadExt;
use tokio::io::BufReader;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The first byte of a TLS connection. HTTP starts with a letter.
const HANDSHAKE_RECORD: u8 = 0x16;

/// A client that takes longer is stuck, and holds a file descriptor.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client without a certificate may stay connected. Enrollment may have to wait for an election.
const ANONYMOUS_TIME: Duration = Duration::from_secs(30);

/// How long a refused client may stay connected. It must reconnect to present a new certificate.
const REFUSED_TIME: Duration = Duration::from_secs(5);

/// rustls reads 4 KiB at a time. Without this buffer, a disk transfer makes a system call for each.
const READ_BUFFER_BYTES: usize = 64 << 10;

impl Tls {
    /// TLS over TCP. If the secret is set, plain text is accepted too, and used with peers that have no TLS yet.
    #[must_use]
    pub fn transport(&self, secret: &ClusterSecret) -> Arc<dyn Transport> {
        Arc::new(TlsTransport { tls: self.clone(), inner: Arc::new(TcpTransport), allows_plain_text: secret.is_set() })
    }
}

#[derive(Clone, Debug)]
pub(super) struct TlsTransport {
    pub tls: Tls,
    pub inner: Arc<dyn Transport>,
    pub allows_plain_text: bool,
}

impl TlsTransport {
    async fn connect_to(self, role: Role, address: String) -> io::Result<Connection> {
        // Errors of the inner transport pass unchanged, because failover depends on their kind.
        let connection = self.inner.connect(address.clone()).await?;
        match handshake(self.tls.current().client.clone(), connection, role).await {
            Ok((stream, certificate)) => {
                self.tls.refuse_revoked(&certificate).map_err(unreachable)?;
                Ok(Connection::new(Expiring::with_certificate(stream, &self.tls, Arc::new(certificate)), address))
            }
            Err(error) if self.allows_plain_text && refusal_in(&error).is_some_and(is_plain_text) => {
                self.inner.connect(address).await
            }
            Err(error) => Err(error),
        }
    }

    async fn listen_at(self, address: String) -> io::Result<(String, Incoming)> {
        let (bound, incoming) = self.inner.listen(address).await?;
        let handshakes = incoming.map(move |accepted| self.clone().try_accept(accepted, b"h2"));
        // Handshakes run concurrently. The inner listener limits the number of connections.
        Ok((bound, Box::pin(handshakes.buffer_unordered(usize::MAX).filter_map(std::future::ready))))
    }

    /// Returns `None` if the handshake fails, which is no failure of the listener.
    async fn try_accept(
        self,
        accepted: io::Result<Connection>,
        protocol: &'static [u8],
    ) -> Option<io::Result<Connection>> {
        let Ok(connection) = accepted else { return Some(accepted) };
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.accept(connection, protocol)).await;
        let connection = handshake.map_err(io::Error::from).flatten();
        connection.inspect_err(|error| tracing::debug!(%error, "a TLS handshake failed")).ok().map(Ok)
    }

    async fn accept(self, connection: Connection, protocol: &[u8]) -> io::Result<Connection> {
        let address = connection.peer().address.clone();
        let mut stream = BufReader::with_capacity(READ_BUFFER_BYTES, connection);
        let Some(&first) = stream.fill_buf().await?.first() else { return Err(io::ErrorKind::UnexpectedEof.into()) };
        if first != HANDSHAKE_RECORD && self.allows_plain_text {
            return Ok(Connection::new(stream, address));
        }
        if first != HANDSHAKE_RECORD {
            let refusal = Refusal::new(Class::Denied, Reason::TlsRequired, "this server accepts only TLS connections")
                .hint(
                    "pass an identity with --tls-dir (or SDM_TLS_DIR); with --endpoints, the configuration file's \
                 identity counts only with --config. To get one, have an admin run `sdm cert token \
                 create --role viewer --name NAME`, and then run `sdm cert enroll TOKEN --dir DIR` on this host",
                );
            let connection = Connection::new(Expiring::after(stream, REFUSED_TIME), address);
            return Ok(connection.with_credential(Credential::Refused(Arc::new(refusal))));
        }
        let loaded = self.tls.current();
        let mut config = loaded.server.clone();
        config.alpn_protocols = vec![protocol.to_vec()];
        let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
        let chain = stream.get_ref().1.peer_certificates();
        let verified = chain.map(|chain| self.tls.verify_client(&loaded, chain).map_err(|why| classified(why, chain)));
        let (stream, credential) = match verified {
            None => (Expiring::after(stream, ANONYMOUS_TIME), Credential::Anonymous),
            Some(Ok(certificate)) => {
                let stream = Expiring::with_certificate(stream, &self.tls, certificate.clone());
                (stream, Credential::Certificate(certificate))
            }
            Some(Err(refusal)) => {
                tracing::warn!(peer = address, reason = refusal.reason, "refused a client: {}", refusal.message);
                (Expiring::after(stream, REFUSED_TIME), Credential::Refused(Arc::new(refusal)))
            }
        };
        Ok(Connection::new(stream, address).with_credential(credential))
    }
}

impl Transport for TlsTransport {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        Box::pin(self.clone().connect_to(Role::Member, address))
    }

    fn connect_worker(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        Box::pin(self.clone().connect_to(Role::Worker, address))
    }

    fn probe(&self, address: String) -> BoxFuture<'static, io::Result<()>> {
        self.inner.probe(address)
    }

    fn listen(&self, address: String) -> BoxFuture<'static, io::Result<(String, Incoming)>> {
        Box::pin(self.clone().listen_at(address))
    }

    fn listen_plain(&self, address: String) -> BoxFuture<'static, io::Result<(String, Incoming)>> {
        self.inner.listen(address)
    }

    fn accept_https(&self, connection: Connection) -> BoxFuture<'static, Option<Connection>> {
        // HTTP has no shared secret that could authenticate plain text.
        let strict = Self { allows_plain_text: false, ..self.clone() };
        Box::pin(async move { strict.try_accept(Ok(connection), b"http/1.1").await?.ok() })
    }

    fn tls(&self) -> Option<&Tls> {
        Some(&self.tls)
    }
}

/// A member passes refusals on to its own clients and workers. If the member itself is refused, they must try another
/// one instead of giving up.
fn classified(refusal: Refusal, chain: &[CertificateDer<'_>]) -> Refusal {
    let claimed = chain.first().and_then(|der| CertificateInfo::from_der(der).ok());
    match claimed.map(|certificate| certificate.principal.role) {
        Some(Role::Member) => Refusal { class: Class::Unavailable, ..refusal },
        _ => refusal,
    }
}

/// Starts TLS as a client, and checks the server's role before any request is sent.
pub(super) async fn handshake(
    config: Arc<ClientConfig>,
    connection: Connection,
    role: Role,
) -> io::Result<(TlsStream<BufReader<Connection>>, CertificateInfo)> {
    let server = format!("the server at {}", connection.peer().address);
    let name = ServerName::try_from(role_host(role)).map_err(io::Error::other)?;
    let connecting = TlsConnector::from(config).connect(name, BufReader::with_capacity(READ_BUFFER_BYTES, connection));
    let stream = connecting.await.map_err(|error| explained(error, &server))?;
    let first = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = CertificateInfo::from_der(first.map_or(&[], |der| der.as_ref())).map_err(unreachable)?;
    if certificate.principal.role != role {
        let message = format!("{server} is {}, not a {role}", certificate.principal);
        let hint = format!("check the address; `sdm {role} list` shows the addresses");
        return Err(unreachable(Refusal::new(Class::Denied, Reason::WrongRole, message).hint(hint)));
    }
    Ok((stream, certificate))
}

fn explained(error: io::Error, server: &str) -> io::Error {
    let Some(cause) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else { return error };
    unreachable(match cause {
        rustls::Error::InvalidCertificate(_) => verifier::refusal_of(cause, server),
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            Refusal::new(Class::Denied, Reason::TlsNotEnabled, format!("{server} does not use TLS"))
                .hint("leave out --tls-dir (and SDM_TLS_DIR), or add --secret-file while the cluster moves to TLS")
        }
        _ => Refusal::new(Class::Denied, Reason::TlsFailed, format!("the TLS handshake with {server} failed: {cause}")),
    })
}

fn is_plain_text(refusal: &Refusal) -> bool {
    refusal.reason == Reason::TlsNotEnabled
}

/// A server that cannot be trusted counts as unavailable, so callers try another one.
fn unreachable(refusal: Refusal) -> io::Error {
    io::Error::other(Refusal { class: Class::Unavailable, ..refusal })
}
