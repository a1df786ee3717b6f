//! The cluster's certificate authority (CA), which signs certificates.

use super::CertificateInfo;
use super::NewIdentity;
use super::certificate;
use super::certificate::BACKDATE_S;
use super::certificate::EXTENDS_PREFIX;
use super::certificate::PREDECESSORS_MAX;
use super::certificate::PREDECESSORS_PREFIX;
use super::certificate::ROLE_PREFIX;
use super::directory;
use super::directory::CA;
use super::directory::CA_KEY;
use super::unix_now;
use super::verifier::random;
use crate::human::hex;
use crate::principal::Principal;
use crate::principal::Role;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use crate::wire::v1;
use rcgen::BasicConstraints;
use rcgen::CertificateParams;
use rcgen::DistinguishedName;
use rcgen::DnType;
use rcgen::ExtendedKeyUsagePurpose;
use rcgen::IsCa;
use rcgen::Issuer;
use rcgen::KeyPair;
use rcgen::KeyUsagePurpose;
use rcgen::PublicKeyData;
use rcgen::SubjectPublicKeyInfo;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::ServerName;
use rustls::pki_types::pem::PemObject;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

const YEAR_S: u64 = 365 * 86_400;

/// The lifetime of a certificate unless the operator chooses another.
pub const LIFETIME_DEFAULT: Duration = Duration::from_secs(YEAR_S);

/// The lifetime of the CA, which no certificate needs to exceed.
pub const LIFETIME_MAX: Duration = Duration::from_secs(10 * YEAR_S);

/// Keeps a certificate far below the size limit of a handshake.
const HOSTS_MAX: usize = 32;

/// A server's certificate is valid for `ROLE.sdm.internal`, so that a standard client can verify the role too.
const ROLE_DOMAIN: &str = ".sdm.internal";

/// The attribute `description` of X.520.
const DESCRIPTION_OID: [u64; 4] = [2, 5, 4, 13];

/// The attribute `name` of X.520.
const NAME_OID: [u64; 4] = [2, 5, 4, 41];

pub(crate) fn role_host(role: Role) -> String {
    format!("{role}{ROLE_DOMAIN}")
}

/// A CA with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    /// All trusted CAs. There are two while one replaces the other.
    ca_pem: String,
}

impl Authority {
    /// Creates a CA in `dir`, which must not hold one yet.
    pub fn create(dir: &Path) -> Result<Self, Refusal> {
        directory::refuse_existing(dir, CA)?;
        directory::refuse_existing(dir, CA_KEY)?;
        let key = new_key()?;
        let mut params =
            parameters(&format!("{}{}", certificate::OWN_CA_PREFIX, hex(&random::<4>()?)), unix_now(), LIFETIME_MAX)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(failed)?;
        directory::write(dir, CA_KEY, &key.serialize_pem())?;
        directory::write(dir, CA, &certificate.pem())?;
        Self::open(dir)
    }

    /// Opens the CA in a directory from [`Authority::create`], or in a member's identity.
    pub fn open(dir: &Path) -> Result<Self, Refusal> {
        let (ca_pem, certificates) = directory::read_certificates(dir, CA)?;
        let key = KeyPair::from_pem(&directory::read(dir, CA_KEY)?)
            .map_err(|_| directory::unusable(dir, CA_KEY, "it is not an unencrypted PKCS #8 key"))?;
        let has_key = |der: &CertificateDer<'_>| {
            certificate::parse(der).is_ok_and(|ca| ca.public_key().raw == key.subject_public_key_info())
        };
        let certificate = certificates.into_iter().find(has_key);
        let certificate =
            certificate.ok_or_else(|| directory::unusable(dir, CA_KEY, "it matches no certificate in ca.pem"))?;
        let issuer =
            Issuer::from_ca_cert_der(&certificate, key).map_err(|error| directory::unusable(dir, CA, error))?;
        Ok(Self { issuer, certificate, ca_pem })
    }

    /// Creates an identity with a new key in `dir`, which must not hold one yet.
    pub fn issue(
        &self,
        dir: &Path,
        principal: &Principal,
        hosts: &[String],
        lifetime: Duration,
    ) -> Result<CertificateInfo, Refusal> {
        let new = NewIdentity::begin(dir)?;
        let (_, signed) = self.sign(&requested_key(&new.request)?, principal, hosts, lifetime)?;
        new.install(&signed)
    }

    /// Signs a certificate for a public key. For a member, the result includes the CA's key.
    pub fn sign(
        &self,
        public_key: &[u8],
        principal: &Principal,
        hosts: &[String],
        lifetime: Duration,
    ) -> Result<(CertificateInfo, v1::SignedIdentity), Refusal> {
        self.sign_at(unix_now(), public_key, principal, hosts, lifetime)
    }

    /// Like `sign`, on a host whose clock shows `now_unix`.
    pub fn sign_at(
        &self,
        now_unix: u64,
        public_key: &[u8],
        principal: &Principal,
        hosts: &[String],
        lifetime: Duration,
    ) -> Result<(CertificateInfo, v1::SignedIdentity), Refusal> {
        self.sign_extending(None, now_unix, public_key, principal, hosts, lifetime)
    }

    fn sign_extending(
        &self,
        extended: Option<&CertificateInfo>,
        now_unix: u64,
        public_key: &[u8],
        principal: &Principal,
        hosts: &[String],
        lifetime: Duration,
    ) -> Result<(CertificateInfo, v1::SignedIdentity), Refusal> {
        if lifetime.as_secs() == 0 || lifetime > LIFETIME_MAX {
            let message = "the lifetime of a certificate must be between one second and ten years";
            return Err(Refusal::new(Class::Invalid, Reason::BadDuration, message));
        }
        let key = SubjectPublicKeyInfo::from_der(public_key).map_err(|_| bad_request("its key type is unsupported"))?;
        let mut params = parameters(&principal.name, now_unix, lifetime)?;
        params.distinguished_name.push(DnType::OrganizationalUnitName, format!("{ROLE_PREFIX}{}", principal.role));
        if let Some(old) = extended {
            let issued = old.issued_unix();
            let description = DnType::CustomDnType(DESCRIPTION_OID.to_vec());
            params.distinguished_name.push(description, format!("{EXTENDS_PREFIX}{issued}"));
            let mut serials = vec![old.serial.clone()];
            serials.extend(old.extends_serials.iter().take(PREDECESSORS_MAX - 1).cloned());
            let name = DnType::CustomDnType(NAME_OID.to_vec());
            params.distinguished_name.push(name, format!("{PREDECESSORS_PREFIX}{}", serials.join(" ")));
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if principal.role.is_server() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            let names = CertificateParams::new(server_names(principal.role, hosts)?).map_err(failed)?;
            params.subject_alt_names = names.subject_alt_names;
        }
        let signed = params.signed_by(&key, &self.issuer).map_err(failed)?;
        let ca_key_pem = if principal.role == Role::Member { self.issuer.key().serialize_pem() } else { String::new() };
        let identity = v1::SignedIdentity { certificate_pem: signed.pem(), ca_pem: self.ca_pem.clone(), ca_key_pem };
        Ok((CertificateInfo::from_der(signed.der())?, identity))
    }

    /// Signs a successor with the same key, principal, hosts and lifetime, and returns it with its PEM text.
    ///
    /// The signer may not know the revocations. So the successor keeps the old time of issue and names the old
    /// serial number, and a revocation of either kind covers both.
    pub fn renew(&self, old: &CertificateInfo) -> Result<(CertificateInfo, String), Refusal> {
        let lifetime = old.lifetime().min(LIFETIME_MAX);
        let (new, signed) =
            self.sign_extending(Some(old), unix_now(), &old.public_key, &old.principal, &old.hosts, lifetime)?;
        Ok((new, signed.certificate_pem))
    }

    /// Like `renew`, for a signer that has checked the revocations. The successor is issued at `now_unix`.
    pub fn renew_at(&self, now_unix: u64, old: &CertificateInfo) -> Result<(CertificateInfo, String), Refusal> {
        let lifetime = old.lifetime().min(LIFETIME_MAX);
        let (new, signed) = self.sign_at(now_unix, &old.public_key, &old.principal, &old.hosts, lifetime)?;
        Ok((new, signed.certificate_pem))
    }

    /// The hash that a join token pins.
    #[must_use]
    pub fn fingerprint(&self) -> [u8; 32] {
        fingerprint(&self.certificate)
    }

    /// The name that its certificates have as their issuer.
    #[must_use]
    pub fn name(&self) -> String {
        certificate::parse(&self.certificate).map(|ca| certificate::ca_name(ca.subject())).unwrap_or_default()
    }

    /// Whether the CA exists by this host's clock. If not, the clock is wrong.
    pub(crate) fn has_begun(&self) -> bool {
        let begins = certificate::parse(&self.certificate).map(|ca| ca.validity().not_before.timestamp());
        begins.is_ok_and(|begins| u64::try_from(begins).unwrap_or(0) <= unix_now())
    }

    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }
}

pub(crate) fn fingerprint(certificate: &[u8]) -> [u8; 32] {
    *blake3::hash(certificate).as_bytes()
}

fn parameters(name: &str, now_unix: u64, lifetime: Duration) -> Result<CertificateParams, Refusal> {
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now_unix);
    let mut serial = random::<16>()?;
    // A positive number without a leading zero.
    serial[0] = (serial[0] & 0x3f) | 0x40;
    let mut params = CertificateParams::default();
    params.not_before = now - Duration::from_secs(BACKDATE_S);
    params.not_after = now + lifetime;
    params.serial_number = Some(serial.to_vec().into());
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    Ok(params)
}

/// Validates the hosts, and adds the names that every server has.
fn server_names(role: Role, hosts: &[String]) -> Result<Vec<String>, Refusal> {
    let own = role_host(role);
    let mut names = BTreeSet::from(certificate::LOOPBACK_HOSTS.map(str::to_owned));
    names.insert(own.clone());
    for host in hosts {
        let name = certificate::host_name(host);
        if ServerName::try_from(name.as_str()).is_err() || (name.ends_with(ROLE_DOMAIN) && name != own) {
            let shown: String = host.chars().take(256).collect();
            return Err(Refusal::new(Class::Invalid, Reason::BadAddress, format!("{shown:?} is not a usable host"))
                .hint("give a DNS name or an IP address, without a port; names in sdm.internal are reserved"));
        }
        names.insert(name);
    }
    if names.len() > HOSTS_MAX {
        let message = format!("a certificate can name at most {HOSTS_MAX} hosts, including four standard ones");
        return Err(Refusal::new(Class::Invalid, Reason::BadAddress, message));
    }
    Ok(names.into_iter().collect())
}

/// Verifies a certificate signing request (CSR) in PEM format, and returns its public key. The rest of it is ignored.
pub fn requested_key(request: &str) -> Result<Vec<u8>, Refusal> {
    let der = CertificateSigningRequestDer::from_pem_slice(request.as_bytes());
    let der = der.map_err(|_| bad_request("it is not in PEM format"))?;
    let (_, request) = X509CertificationRequest::from_der(&der).map_err(|_| bad_request("it is malformed"))?;
    request.verify_signature().map_err(|_| bad_request("its signature is invalid"))?;
    Ok(request.certification_request_info.subject_pki.raw.to_vec())
}

fn bad_request(why: &str) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadCertificate, format!("the certificate request is not usable: {why}"))
}

/// P-256 is as strong as the key exchange. With rcgen's default, P-384, each handshake takes several milliseconds.
pub(super) fn new_key() -> Result<KeyPair, Refusal> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)
}

pub(crate) fn failed(error: impl std::fmt::Display) -> Refusal {
    Refusal::new(Class::Internal, Reason::TlsFailed, format!("a cryptographic operation failed: {error}"))
}
