//! A process's identity. Its files are checked before each handshake, so new ones take effect without a restart.

use super::Authority;
use super::CertificateInfo;
use super::certificate;
use super::directory;
use super::directory::CA;
use super::directory::CA_KEY;
use super::directory::CERTIFICATE;
use super::directory::KEY;
use super::revocations::Revoked;
use super::unix_now;
use super::verifier;
use super::verifier::PROVIDER;
use super::verifier::ServerTrust;
use crate::principal::Principal;
use crate::principal::Role;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::wire::internal::v1::CaNames;
use crate::wire::internal::v1::Revocations;
use rustls::CertificateError;
use rustls::ClientConfig;
use rustls::RootCertStore;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::UnixTime;
use rustls::pki_types::pem::PemObject;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use tokio::sync::Notify;
use tokio::sync::watch;

/// Certificates that wait for a member to record them. Any others are recorded at their next connection.
const SEEN_MAX: usize = 1024;

/// A loaded identity. Clones share it.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    dir: PathBuf,
    loaded: Mutex<(Versions, Arc<Loaded>)>,
    revoked: watch::Sender<Revoked>,
    seen: Mutex<BTreeMap<String, Arc<CertificateInfo>>>,
    has_seen: Notify,
}

/// The inode, change time and size of each file.
type Versions = [Option<(u64, i64, i64, u64)>; 4];

fn versions(dir: &Path) -> Versions {
    [CA, CA_KEY, CERTIFICATE, KEY].map(|file| {
        let metadata = std::fs::metadata(dir.join(file)).ok()?;
        Some((metadata.ino(), metadata.ctime(), metadata.ctime_nsec(), metadata.len()))
    })
}

/// The contents of the files at one time.
pub(crate) struct Loaded {
    pub client: Arc<ClientConfig>,
    pub server: ServerConfig,
    verifier: Arc<dyn ClientCertVerifier>,
    chain: Vec<CertificateDer<'static>>,
    certificate: Arc<CertificateInfo>,
    ca_not_after: u64,
    ca_names: CaNames,
    authority: Option<Arc<Authority>>,
}

impl Loaded {
    fn read(dir: &Path) -> Result<Self, Refusal> {
        let (text, mut chain) = directory::read_certificates(dir, CERTIFICATE)?;
        let certificate = CertificateInfo::from_pem(&text).map_err(|refusal| {
            let message = format!("{}: {}", dir.join(CERTIFICATE).display(), refusal.message);
            Refusal { message: message.into(), ..refusal }
        })?;
        let key = PrivateKeyDer::from_pem_slice(directory::read(dir, KEY)?.as_bytes())
            .map_err(|_| directory::unusable(dir, KEY, "it is not an unencrypted private key in PEM format"))?;
        let mut roots = RootCertStore::empty();
        let mut ca_not_after = 0;
        let issuers = chain.iter().filter_map(|der| Some(certificate::ca_name(certificate::parse(der).ok()?.issuer())));
        let mut ca_names = CaNames { issuers: issuers.collect(), ..CaNames::default() };
        for ca in directory::read_certificates(dir, CA)?.1 {
            ca_not_after = certificate::parse(&ca)?.validity().not_after.timestamp().max(ca_not_after);
            ca_names.trusted.push(certificate::ca_name(certificate::parse(&ca)?.subject()));
            roots.add(ca).map_err(|error| directory::unusable(dir, CA, error))?;
        }
        let roots = Arc::new(roots);
        let authority = dir.join(CA_KEY).exists().then(|| Authority::open(dir).map(Arc::new)).transpose()?;
        ca_names.signer = authority.as_ref().map(|authority| authority.name()).unwrap_or_default();
        // A host that enrolls knows only the CA's fingerprint.
        chain.extend(authority.iter().map(|authority| authority.certificate().clone()));
        let bad_key = |error: rustls::Error| match error {
            rustls::Error::InconsistentKeys(_) => directory::unusable(dir, KEY, "it is not the key of cert.pem"),
            rustls::Error::InvalidCertificate(_) => directory::unusable(dir, CERTIFICATE, error),
            error => directory::unusable(dir, KEY, error),
        };
        let own = || (chain.clone(), key.clone_key());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), PROVIDER.clone()).build();
        Ok(Self {
            client: verifier::client_config(ServerTrust::Roots(roots.clone()), Some(own())).map_err(bad_key)?,
            server: verifier::server_config(&roots, own()).map_err(bad_key)?,
            verifier: verifier.map_err(|error| directory::unusable(dir, CA, error))?,
            chain,
            certificate: Arc::new(certificate),
            ca_not_after: ca_not_after.try_into().unwrap_or(0),
            ca_names,
            authority,
        })
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Tls").field(&self.0.dir).finish()
    }
}

impl Tls {
    /// Loads the identity in `dir`.
    pub fn open(dir: &Path) -> Result<Self, Refusal> {
        let loaded = Mutex::new((versions(dir), Arc::new(Loaded::read(dir)?)));
        let (revoked, seen, has_seen) = Default::default();
        Ok(Self(Arc::new(Shared { dir: dir.to_owned(), loaded, revoked, seen, has_seen })))
    }

    /// Reloads changed files. If they are unusable, as during a replacement, the old ones stay in use.
    pub(crate) fn current(&self) -> Arc<Loaded> {
        let mut loaded = self.0.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let now = versions(&self.0.dir);
        if std::mem::replace(&mut loaded.0, now) != now {
            match Loaded::read(&self.0.dir) {
                Ok(new) => {
                    let serial = &new.certificate.serial;
                    let expires = super::date_text(new.certificate.not_after);
                    tracing::info!(serial, expires, "reloaded the TLS identity");
                    self.note_seen(&new.certificate);
                    loaded.1 = Arc::new(new);
                }
                Err(refusal) => tracing::warn!("keeping the previous TLS identity: {}", refusal.message),
            }
        }
        loaded.1.clone()
    }

    /// The directory of the identity.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// This process's certificate.
    #[must_use]
    pub fn certificate(&self) -> Arc<CertificateInfo> {
        self.current().certificate.clone()
    }

    /// When the last trusted CA expires, in seconds since 1970.
    #[must_use]
    pub fn ca_not_after(&self) -> u64 {
        self.current().ca_not_after
    }

    /// The CAs in the identity's files, which `sdm status` compares among the processes.
    #[must_use]
    pub fn ca_names(&self) -> CaNames {
        self.current().ca_names.clone()
    }

    /// The CA, if this identity has its key.
    pub fn authority(&self) -> Result<Arc<Authority>, Refusal> {
        self.current().authority.clone().ok_or_else(|| {
            let message = "this member cannot sign certificates, because its --tls-dir has no ca-key.pem";
            Refusal::new(Class::Precondition, Reason::NoCaKey, message)
                .hint("copy ca-key.pem from another member or, if you run your own CA, get the certificate from it")
        })
    }

    /// Checks at startup that this is a valid identity for a member or worker. A member replaces its certificate if it
    /// is not valid now.
    pub fn check_server(&self, role: Role, name: &str) -> Result<(), Refusal> {
        self.check_server_with(role, name, self)
    }

    /// Like `check_server`, but `signer` renews the certificate if it has the CA's key.
    pub fn check_server_with(&self, role: Role, name: &str, signer: &Self) -> Result<(), Refusal> {
        self.inspect_server(role, name, signer)?;
        self.renew_if_invalid(signer)?;
        self.verify_own()
    }

    /// Like `check_server`, but changes nothing. It accepts a certificate that `signer` would renew.
    pub fn inspect_server(&self, role: Role, name: &str, signer: &Self) -> Result<(), Refusal> {
        let own = self.certificate();
        let needed = Principal::new(role, name)?;
        if own.principal != needed {
            let reason = if own.principal.role == role { Reason::WrongPrincipal } else { Reason::WrongRole };
            let message = format!("{} is the identity of {}, not of {needed}", self.dir().display(), own.principal);
            return Err(Refusal::new(Class::Invalid, reason, message).hint(format!(
                "check --name and --tls-dir, or create the identity: sdm cert issue {name} --role {role} --dir DIR"
            )));
        }
        if self.needs_signature_of(signer) { Ok(()) } else { self.verify_own() }
    }

    /// Whether the certificate has expired or is not valid yet, and `signer` has the CA's key to replace it. The latter
    /// happens if it was signed while the clock was ahead.
    #[must_use]
    pub fn needs_signature_of(&self, signer: &Self) -> bool {
        let own = self.certificate();
        (own.remaining().is_zero() || own.not_before > unix_now())
            && signer.authority().is_ok_and(|authority| authority.has_begun())
    }

    /// Replaces the certificate without the cluster, if it [needs that](Self::needs_signature_of).
    pub fn renew_if_invalid(&self, signer: &Self) -> Result<(), Refusal> {
        if self.needs_signature_of(signer) {
            let old = self.certificate();
            self.refuse_revoked(&old)?;
            self.replace_certificate(&signer.authority()?.renew(&old)?.1)?;
            let [from, until] = [old.not_before, old.not_after].map(super::date_text);
            tracing::warn!(principal = %old.principal, from, until, "replaced a certificate that is not valid by this host's clock");
        }
        Ok(())
    }

    fn verify_own(&self) -> Result<(), Refusal> {
        let loaded = self.current();
        let Err(refusal) = self.verify_client(&loaded, &loaded.chain) else { return Ok(()) };
        let dir = self.dir().to_string_lossy();
        let steps = replacement_steps(&loaded.certificate.principal, "HOST", &crate::text::shell_word(&dir));
        let hint = match refusal.reason.parse() {
            Ok(Reason::UnknownCa) => {
                format!("ca.pem lacks {}. If that CA was replaced, {steps}", loaded.certificate.issuer)
            }
            Ok(Reason::CertificateExpired | Reason::CertificateNotYetValid) => {
                format!("this host's clock shows {}. If that is right, {steps}", super::date_text(unix_now()))
            }
            _ => refusal.hint.to_string(),
        };
        Err(Refusal { message: format!("{dir}: {}", refusal.message).into(), ..refusal }.hint(hint))
    }

    /// Stores a renewed certificate, which must be for the same key.
    pub fn replace_certificate(&self, pem: &str) -> Result<CertificateInfo, Refusal> {
        let new = CertificateInfo::from_pem(pem)?;
        if new.public_key != self.certificate().public_key {
            return Err(directory::unusable(self.dir(), KEY, "it is not the key of the renewed certificate"));
        }
        directory::write(self.dir(), CERTIFICATE, pem)?;
        self.current();
        Ok(new)
    }

    /// Verifies a client's chain of certificates.
    pub(crate) fn verify_client(
        &self,
        loaded: &Loaded,
        chain: &[CertificateDer<'_>],
    ) -> Result<Arc<CertificateInfo>, Refusal> {
        let Some((first, rest)) = chain.split_first() else { return Err(super::handshake::no_certificate()) };
        let certificate = CertificateInfo::from_der(first);
        if let Err(error) = loaded.verifier.verify_client_cert(first, rest, UnixTime::now()) {
            let holder = certificate.map_or_else(|_| "the client".to_owned(), |known| known.principal.to_string());
            return Err(verifier::refusal_of(&error, &holder));
        }
        let certificate = Arc::new(certificate.map_err(|refusal| Refusal { class: Class::Denied, ..refusal })?);
        self.refuse_revoked(&certificate)?;
        self.note_seen(&certificate);
        Ok(certificate)
    }

    pub(crate) fn refuse_revoked(&self, certificate: &CertificateInfo) -> Result<(), Refusal> {
        if !self.0.revoked.borrow().contains(certificate) {
            return Ok(());
        }
        Err(verifier::refusal_of(&CertificateError::Revoked.into(), &certificate.principal.to_string()))
    }

    /// Refuses these certificates from now on, and closes their connections.
    pub fn revoke(&self, revocations: Revocations) {
        self.0.revoked.send_if_modified(|revoked| revoked.add(revocations));
    }

    pub(crate) fn revocations(&self) -> watch::Receiver<Revoked> {
        self.0.revoked.subscribe()
    }

    fn note_seen(&self, certificate: &Arc<CertificateInfo>) {
        let mut seen = self.0.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if seen.len() < SEEN_MAX {
            seen.insert(certificate.id(), certificate.clone());
        }
        self.0.has_seen.notify_one();
    }

    /// Waits for certificates that this process has loaded or accepted since the last call. Members record them, so
    /// that certificates that were signed elsewhere can be listed and revoked too.
    pub async fn take_seen(&self) -> Vec<Arc<CertificateInfo>> {
        self.0.has_seen.notified().await;
        std::mem::take(&mut *self.0.seen.lock().unwrap_or_else(PoisonError::into_inner)).into_values().collect()
    }
}

/// The hint for a member or worker that cannot renew its certificate.
#[must_use]
pub fn replacement_steps(Principal { role, name }: &Principal, host: &str, dir: &str) -> String {
    let mut witness = String::new();
    let mut without_quorum = String::new();
    if *role == Role::Member {
        without_quorum = format!(
            ". Without a quorum, create the new directory on another member's host with `sdm cert issue {name} --role \
             member --host {host} --ca-dir MEMBER_TLS_DIR --dir NEW`; for a witness, delete its ca-key.pem before you \
             copy it"
        );
        witness = format!(", or for a witness `sdm cert token create --witness --name {name}`");
    }
    format!(
        "have an admin run `sdm cert token create --role {role} --name {name}`{witness}. On the {role}'s host, move {dir} away, \
         run `sdm cert enroll TOKEN --host {host} --dir {dir}`, give the new directory the old one's owner, and start \
         the {role}{without_quorum}"
    )
}
