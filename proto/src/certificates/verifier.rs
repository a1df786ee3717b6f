//! The rustls configurations, and the verification of certificates. Only TLS 1.3 is offered. Sessions are not resumed,
//! so every connection presents a certificate.

use super::authority::failed;
use super::authority::fingerprint;
use super::date_text;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use rustls::CertificateError;
use rustls::ClientConfig;
use rustls::DigitallySignedStruct;
use rustls::DistinguishedName;
use rustls::Error;
use rustls::RootCertStore;
use rustls::ServerConfig;
use rustls::SignatureScheme;
use rustls::client::Resumption;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::danger::ServerCertVerified;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::ServerName;
use rustls::pki_types::UnixTime;
use rustls::server::ParsedCertificate;
use rustls::server::danger::ClientCertVerified;
use rustls::server::danger::ClientCertVerifier;
use std::sync::Arc;
use std::sync::LazyLock;

#[expect(deprecated, reason = "ring has no post-quantum key exchange, which ADR 4 accepts")]
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

pub(crate) fn random<const N: usize>() -> Result<[u8; N], Refusal> {
    let mut bytes = [0; N];
    PROVIDER.secure_random.fill(&mut bytes).map_err(|_| failed("the system provides no random numbers"))?;
    Ok(bytes)
}

pub(crate) type ChainAndKey = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

pub(crate) fn client_config(trust: ServerTrust, own: Option<ChainAndKey>) -> Result<Arc<ClientConfig>, Error> {
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trust));
    let mut config = match own {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

pub(crate) fn server_config(roots: &RootCertStore, (chain, key): ChainAndKey) -> Result<ServerConfig, Error> {
    let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(KeyPossession { hints: roots.subjects() }))
        .with_single_cert(chain, key)?;
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// The methods that both kinds of verifier need to check that the peer has its certificate's private key.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &PROVIDER.signature_verification_algorithms;
            rustls::crypto::verify_tls12_signature(message, certificate, signed, algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &PROVIDER.signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

/// The CAs that a server's certificate must come from. The transport then checks the server's role instead of its host
/// name, because addresses change.
#[derive(Debug)]
pub(crate) enum ServerTrust {
    Roots(Arc<RootCertStore>),
    /// The CA with this fingerprint, which the server sends in its chain.
    Pinned([u8; 32]),
}

impl ServerCertVerifier for ServerTrust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut pinned = RootCertStore::empty();
        let roots: &RootCertStore = match self {
            Self::Roots(roots) => roots,
            Self::Pinned(wanted) => {
                let ca = chain.iter().find(|ca| fingerprint(ca) == *wanted);
                pinned.add(ca.ok_or(CertificateError::UnknownIssuer)?.clone())?;
                &pinned
            }
        };
        let certificate = ParsedCertificate::try_from(certificate)?;
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        rustls::client::verify_server_cert_signed_by_trust_anchor(&certificate, roots, chain, now, algorithms)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_checks!();
}

/// Checks only that a client has the key of the certificate that it presents. The transport verifies the certificate
/// right after the handshake, and then refuses each call with the cause. A TLS 1.3 client sees a failed handshake only
/// as a broken connection. An invalid certificate permits even less than no certificate, which enrollment needs.
#[derive(Debug)]
struct KeyPossession {
    hints: Vec<DistinguishedName>,
}

impl ClientCertVerifier for KeyPossession {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signature_checks!();
}

pub(crate) const NEW_IDENTITY: &str = "replace the identity; `sdm cert issue --help` shows how an admin creates one";

/// Explains why the certificate of `holder` failed verification.
pub(crate) fn refusal_of(error: &Error, holder: &str) -> Refusal {
    let (reason, fault, hint) = match error {
        Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }) => {
            (Reason::CertificateExpired, format!("expired at {}", date_text(not_after.as_secs())), NEW_IDENTITY)
        }
        Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. }) => {
            let fault = format!("is not valid before {}", date_text(not_before.as_secs()));
            (Reason::CertificateNotYetValid, fault, "check the clocks of both hosts")
        }
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            let hint = "check that the address and the identity or token belong to the same cluster; an identity that \
                        missed a replacement of the CA must be created again, as `sdm cert enroll --help` describes";
            (Reason::UnknownCa, "was issued by another CA".to_owned(), hint)
        }
        Error::InvalidCertificate(CertificateError::Revoked) => {
            (Reason::CertificateRevoked, "was revoked".to_owned(), NEW_IDENTITY)
        }
        Error::InvalidCertificate(CertificateError::InvalidPurposeContext { required, .. }) => {
            let hint = "members and workers need the extended key usages serverAuth and clientAuth, clients the latter";
            (Reason::WrongRole, format!("does not allow {required}"), hint)
        }
        error => (Reason::BadCertificate, format!("is not usable: {error}"), NEW_IDENTITY),
    };
    Refusal::new(Class::Denied, reason, format!("the certificate of {holder} {fault}")).hint(hint)
}
