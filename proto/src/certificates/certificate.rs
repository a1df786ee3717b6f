//! Reads what sdm needs from an X.509 certificate. The common name is the principal's name, and the organizational unit
//! `sdm-ROLE` is its role.

use super::authority::role_host;
use crate::human::hex;
use crate::principal::Principal;
use crate::principal::Role;
use crate::principal::certificate_id;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::net::IpAddr;
use std::time::Duration;
use std::time::SystemTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::x509::X509Name;

pub(crate) const ROLE_PREFIX: &str = "sdm-";

/// A new certificate is valid from this many seconds ago, so that hosts whose clocks are behind accept it.
pub(crate) const BACKDATE_S: u64 = 15 * 60;

/// The start of the common name of each CA that sdm creates.
pub(crate) const OWN_CA_PREFIX: &str = "sdm CA ";

/// The start of the subject's description in a certificate that was renewed without the cluster. A time follows it.
pub(crate) const EXTENDS_PREFIX: &str = "extends the certificate of ";

/// The start of the subject's name attribute in such a certificate. The serial numbers of its predecessors follow it.
pub(crate) const PREDECESSORS_PREFIX: &str = "extends the serial numbers ";

/// The most predecessors that a certificate names. The cluster refuses a successor of a revoked one at its first call.
pub(crate) const PREDECESSORS_MAX: usize = 8;

/// The limit of RFC 5280. Serial numbers are stored in the replicated state.
const SERIAL_BYTES_MAX: usize = 20;

/// Names of CAs are stored in the replicated state too.
const CA_NAME_CHARS_MAX: usize = 256;

/// The hosts that every server's certificate names, besides the one for its role.
pub(crate) const LOOPBACK_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The contents of a certificate. Parsing does not verify them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// In lower-case hex.
    pub serial: String,
    /// The name of the CA that signed it, such as `CN=sdm CA 1f2e3d4c`.
    pub issuer: String,
    pub principal: Principal,
    /// The DNS names and IP addresses that standard clients verify.
    pub hosts: Vec<String>,
    /// In seconds since 1970, like `not_after`.
    pub not_before: u64,
    pub not_after: u64,
    /// If it was renewed without the cluster: when the certificate that it extends was issued.
    pub extends_unix: Option<u64>,
    /// The serial numbers of the certificates that it extends, newest first. A revocation of one refuses it too.
    pub extends_serials: Vec<String>,
    /// The subject public key info, in DER.
    pub public_key: Vec<u8>,
}

impl CertificateInfo {
    /// Parses the first certificate in a PEM text.
    pub fn from_pem(pem: &str) -> Result<Self, Refusal> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes());
        Self::from_der(&der.map_err(|_| unusable("it is not a certificate in PEM format"))?)
    }

    pub(crate) fn from_der(der: &[u8]) -> Result<Self, Refusal> {
        let certificate = parse(der)?;
        let subject = certificate.subject();
        let units = subject.iter_organizational_unit().filter_map(|unit| unit.as_str().ok());
        let roles: Vec<Role> = units.filter_map(|unit| unit.strip_prefix(ROLE_PREFIX)?.parse().ok()).collect();
        let names: Vec<&str> = subject.iter_common_name().filter_map(|name| name.as_str().ok()).collect();
        let (&[role], &[name]) = (roles.as_slice(), names.as_slice()) else {
            return Err(unusable("its subject must have one name (CN) and one role (OU)"));
        };
        let serial: Vec<u8> = certificate.raw_serial().iter().copied().skip_while(|byte| *byte == 0).collect();
        if serial.is_empty() || serial.len() > SERIAL_BYTES_MAX {
            return Err(unusable("its serial number must be positive and at most 20 bytes long"));
        }
        let alternatives = certificate.subject_alternative_name().ok().flatten();
        let alternatives = alternatives.iter().flat_map(|extension| &extension.value.general_names);
        let validity = certificate.validity();
        let texts = || subject.iter_attributes().filter_map(|attribute| attribute.as_str().ok());
        let extends_unix = texts().find_map(|text| text.strip_prefix(EXTENDS_PREFIX)?.parse::<u64>().ok());
        let predecessors = texts().find_map(|text| text.strip_prefix(PREDECESSORS_PREFIX)).unwrap_or_default();
        let predecessors = predecessors.split_whitespace().filter(|serial| serial.len() <= 2 * SERIAL_BYTES_MAX);
        Ok(Self {
            extends_unix,
            extends_serials: predecessors.take(PREDECESSORS_MAX).map(str::to_owned).collect(),
            serial: hex(&serial),
            issuer: ca_name(certificate.issuer()),
            principal: Principal::new(role, name)?,
            hosts: alternatives.filter_map(host_of).collect(),
            not_before: validity.not_before.timestamp().try_into().unwrap_or(0),
            not_after: validity.not_after.timestamp().try_into().unwrap_or(0),
            public_key: certificate.public_key().raw.to_vec(),
        })
    }

    /// Identifies it among the certificates of all CAs.
    #[must_use]
    pub fn id(&self) -> String {
        certificate_id(&self.serial, &self.issuer)
    }

    /// The host of a `host:port` address, if the certificate was issued for other hosts only. A certificate that was
    /// issued for no host is not meant to be verified by address.
    #[must_use]
    pub fn missing_host(&self, address: &str) -> Option<String> {
        let host = host_name(address.rsplit_once(':')?.0);
        let host = host.parse::<IpAddr>().map_or(host, |address| address.to_string());
        let is_standard =
            |name: &String| LOOPBACK_HOSTS.contains(&name.as_str()) || *name == role_host(self.principal.role);
        let is_named = self.hosts.iter().any(|name| name.eq_ignore_ascii_case(&host));
        (!is_named && !self.hosts.iter().all(is_standard)).then_some(host)
    }

    /// When it, or the certificate that it extends, was signed, in seconds since 1970. Only sdm's own CA is known to
    /// backdate its certificates.
    #[must_use]
    pub fn issued_unix(&self) -> u64 {
        let is_backdated = self.issuer.strip_prefix("CN=").is_some_and(|name| name.starts_with(OWN_CA_PREFIX));
        let signed = if is_backdated { self.not_before.saturating_add(BACKDATE_S) } else { self.not_before };
        signed.min(self.extends_unix.unwrap_or(signed))
    }

    /// The time from issue to expiry.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        let valid = self.not_after.saturating_sub(self.not_before);
        Duration::from_secs(if valid > BACKDATE_S { valid - BACKDATE_S } else { valid })
    }

    /// The time until expiry; zero afterwards.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        let expiry = SystemTime::UNIX_EPOCH + Duration::from_secs(self.not_after);
        expiry.duration_since(SystemTime::now()).unwrap_or_default()
    }
}

pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Refusal> {
    let parsed = x509_parser::parse_x509_certificate(der);
    parsed.map(|(_, certificate)| certificate).map_err(|error| unusable(&error.to_string()))
}

pub(crate) fn ca_name(name: &X509Name<'_>) -> String {
    name.to_string().chars().filter(|c| !c.is_control()).take(CA_NAME_CHARS_MAX).collect()
}

/// A host as a certificate names it.
pub(crate) fn host_name(host: &str) -> String {
    host.trim().trim_start_matches('[').trim_end_matches([']', '.']).to_ascii_lowercase()
}

fn host_of(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            address.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

fn unusable(why: &str) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadCertificate, format!("the certificate is not usable: {why}"))
        .hint("sdm needs an X.509 v3 certificate with a subject such as CN=ann, OU=sdm-operator")
}

/// The wall clock in seconds since 1970. Certificates are the only thing that sdm compares with it.
#[must_use]
pub fn unix_now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Formats seconds since 1970 as in RFC 3339.
#[must_use]
pub fn date_text(unix: u64) -> String {
    let time = i64::try_from(unix).ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    time.map_or_else(|| "the end of 9999".to_owned(), |time| time.to_string())
}
