//! Records of certificates and join tokens. They contain no private key and no secret.
//!
//! Certificates expire by the wall clock, which the state does not have. A row therefore lasts for the certificate's
//! whole lifetime on the cluster's clock, which never runs ahead, so a revocation outlasts its certificate.

use sdm_proto::human::hex;
use sdm_proto::principal::Principal;
use sdm_proto::principal::Role;
use sdm_proto::principal::certificate_id;
use serde::Deserialize;
use serde::Serialize;

/// Row limit: several certificates for each of the most workers that a cluster can have, and thousands of users.
pub const CERTIFICATES_MAX: usize = 10_000;

/// Row limit: one token for each host of a large cluster that is set up at once.
pub const JOIN_TOKENS_MAX: usize = 2_000;

/// What a certificate states.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CertificateFacts {
    /// In lower-case hex.
    pub serial: String,
    pub principal: Principal,
    /// When it expires, in seconds since 1970. `apply` never compares it.
    pub expires_unix: u64,
    /// The longest that it can still be valid.
    pub lifetime_ms: u64,
    /// The name of the CA that signed it. Empty below feature level 9.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub issuer: String,
    /// The serial numbers of the certificates that it replaces without the cluster's consent. From level 12 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extends: Vec<String>,
}

impl CertificateFacts {
    /// The key of its row, and what a revocation of it refuses.
    #[must_use]
    pub fn id(&self) -> String {
        certificate_id(&self.serial, &self.issuer)
    }

    /// Whether a revocation of `other` refuses this certificate.
    #[must_use]
    pub fn ends_with(&self, other: &Self) -> bool {
        self.is_same(other) || (self.principal == other.principal && self.extends.contains(&other.serial))
    }

    /// Whether both describe one certificate. Two CAs can use the same serial number.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        if self.serial != other.serial {
            return false;
        }
        if self.issuer.is_empty() || other.issuer.is_empty() {
            self.principal == other.principal && self.expires_unix == other.expires_unix
        } else {
            self.issuer == other.issuer
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Certificate {
    pub facts: CertificateFacts,
    /// On the cluster's clock.
    pub recorded_ms: u64,
    /// Empty if it was signed outside the cluster.
    pub issued_by: String,
    pub revoked: Option<Revocation>,
}

impl Certificate {
    /// Whether it is not revoked and may not have expired yet.
    #[must_use]
    pub fn is_live(&self, clock_ms: u64) -> bool {
        self.revoked.is_none() && clock_ms < self.recorded_ms.saturating_add(self.facts.lifetime_ms)
    }

    /// Whether the row is recent. An expired certificate is listed for a while: for an hour, which covers
    /// differences between clocks, and for its lifetime again, up to a week.
    #[must_use]
    pub fn is_kept(&self, clock_ms: u64) -> bool {
        const HOUR_MS: u64 = 3_600_000;
        let lifetime_ms = self.facts.lifetime_ms;
        let kept_ms = lifetime_ms.saturating_add(HOUR_MS + lifetime_ms.min(7 * 24 * HOUR_MS));
        clock_ms < self.recorded_ms.saturating_add(kept_ms)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Revocation {
    pub by: String,
    pub reason: String,
}

/// Refuses the earlier certificates of a principal, also those without a row. It is never pruned, because the lifetime
/// of such a certificate is unknown.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RevokedPrincipal {
    pub principal: Principal,
    /// The latest time of issue that is refused, in seconds since 1970.
    pub issued_until_unix: u64,
}

/// What a join token grants.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Grant {
    /// The hash of the token's secret.
    pub hash: [u8; 32],
    pub roles: Vec<Role>,
    /// The only name that may enroll; `None` allows any.
    pub name: Option<String>,
    /// Whether the member gets its identity without the CA's key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_witness: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JoinToken {
    pub grant: Grant,
    /// On the cluster's clock.
    pub expires_ms: u64,
    pub created_by: String,
    pub used: Option<TokenUse>,
    pub revoked: bool,
}

/// The enrollment that used a token. It may be repeated.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenUse {
    pub name: String,
    /// A hash of the roles and public keys.
    pub keys: [u8; 32],
}

/// The id of the token with this hash, which is the key of its row.
#[must_use]
pub fn token_id(hash: &[u8; 32]) -> String {
    hex(&hash[..6])
}

/// A change to the certificates or join tokens. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum CertificateChange {
    /// Records valid certificates that a member has seen in use.
    Observe {
        certificates: Vec<CertificateFacts>,
    },
    Issue {
        certificate: CertificateFacts,
        by: String,
    },
    /// The holder of the certificate with the key `old` obtains a successor.
    Renew {
        old: String,
        certificate: CertificateFacts,
    },
    /// Uses the token whose secret has this hash.
    Enroll {
        hash: [u8; 32],
        enrollment: TokenUse,
        certificates: Vec<CertificateFacts>,
    },
    /// Revokes one certificate, which need not have a row yet.
    Revoke {
        certificate: CertificateFacts,
        revocation: Revocation,
    },
    /// Revokes all certificates of a principal, including one that it has renewed since the request was made.
    RevokePrincipal {
        principal: Principal,
        revocation: Revocation,
        /// The time of the request, which also revokes the certificates that have no row. `None` below level 11.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        issued_until_unix: Option<u64>,
    },
    CreateToken {
        grant: Grant,
        ttl_ms: u64,
        by: String,
    },
    RevokeToken {
        id: String,
        by: String,
    },
}

impl CertificateChange {
    /// Whether it has a field that release 0.4 would ignore.
    pub(crate) fn needs_level_11(&self) -> bool {
        match self {
            Self::RevokePrincipal { issued_until_unix, .. } => issued_until_unix.is_some(),
            Self::CreateToken { grant, .. } => grant.is_witness,
            Self::Observe { .. }
            | Self::Issue { .. }
            | Self::Renew { .. }
            | Self::Enroll { .. }
            | Self::Revoke { .. }
            | Self::RevokeToken { .. } => false,
        }
    }

    /// Whether it has a certificate's issuer or the role `fence`, which release 0.2 does not know.
    pub(crate) fn needs_level_9(&self) -> bool {
        let is_new = |facts: &CertificateFacts| !facts.issuer.is_empty() || facts.principal.role == Role::Fence;
        match self {
            Self::Observe { certificates } | Self::Enroll { certificates, .. } => certificates.iter().any(is_new),
            Self::Issue { certificate, .. } | Self::Renew { certificate, .. } | Self::Revoke { certificate, .. } => {
                is_new(certificate)
            }
            Self::RevokePrincipal { principal, .. } => principal.role == Role::Fence,
            Self::CreateToken { grant, .. } => grant.roles.contains(&Role::Fence),
            Self::RevokeToken { .. } => false,
        }
    }
}
