//! A join token: one string with all that a new host or user needs to obtain a certificate.
//!
//! After the prefix comes URL-safe base64 of a checksum (4 bytes), the CA's fingerprint (32), the secret (16), and
//! three lines of text: the roles, the name and the endpoints. A token for a witness has the fourth line `witness`,
//! and one whose host is to get no admin identity has the fourth line `no-admin`.

use super::verifier::random;
use crate::principal::Role;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::str::FromStr;

const PREFIX: &str = "sdm1.";

const WITNESS_LINE: &str = "witness";

const NO_ADMIN_LINE: &str = "no-admin";

#[derive(Clone)]
pub struct JoinToken {
    /// The addresses of the members when the token was created.
    pub endpoints: Vec<String>,
    /// The roles that the token grants.
    pub roles: Vec<Role>,
    /// The name that the token is for. If `None`, its holder chooses the name.
    pub name: Option<String>,
    /// Whether the token is for a member that prefers not to lead.
    pub is_witness: bool,
    /// Whether `sdm join` is to issue no admin identity. This cannot bind a host that gets the CA's key.
    pub declines_admin: bool,
    pub(crate) ca_fingerprint: [u8; 32],
    pub(crate) secret: [u8; 16],
}

impl JoinToken {
    /// Creates a token with a new secret.
    pub fn new(
        ca_fingerprint: [u8; 32],
        endpoints: Vec<String>,
        roles: Vec<Role>,
        name: Option<String>,
    ) -> Result<Self, Refusal> {
        Ok(Self { endpoints, roles, name, is_witness: false, declines_admin: false, ca_fingerprint, secret: random()? })
    }

    /// The hash of the secret, which is all that the cluster stores.
    #[must_use]
    pub fn hash(&self) -> [u8; 32] {
        blake3::derive_key("sdm 2026 join token", &self.secret)
    }

    /// The string to paste. It contains the secret, so this type does not implement `Display`.
    #[must_use]
    pub fn encode(&self) -> String {
        let roles: Vec<String> = self.roles.iter().map(Role::to_string).collect();
        let name = self.name.as_deref().unwrap_or_default();
        let mut text = format!("{}\n{name}\n{}", roles.join(","), self.endpoints.join(","));
        if self.is_witness {
            text = format!("{text}\n{WITNESS_LINE}");
        } else if self.declines_admin {
            text = format!("{text}\n{NO_ADMIN_LINE}");
        }
        let body = [&self.ca_fingerprint[..], &self.secret[..], text.as_bytes()].concat();
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode([&checksum(&body)[..], &body[..]].concat()))
    }

    fn decode(encoded: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(encoded).ok()?;
        let (_, body) = bytes.split_first_chunk::<4>().filter(|(sum, body)| **sum == checksum(body))?;
        let (ca_fingerprint, rest) = body.split_first_chunk()?;
        let (secret, text) = rest.split_first_chunk()?;
        let mut lines = str::from_utf8(text).ok()?.split('\n');
        let roles = lines.next()?.split(',').map(|role| role.parse().ok()).collect::<Option<_>>()?;
        let name = Some(lines.next()?.to_owned()).filter(|name| !name.is_empty());
        let endpoints = lines.next()?.split(',').map(str::to_owned).collect();
        let last = lines.next();
        let (is_witness, declines_admin) = (last == Some(WITNESS_LINE), last == Some(NO_ADMIN_LINE));
        Some(Self {
            endpoints,
            roles,
            name,
            is_witness,
            declines_admin,
            ca_fingerprint: *ca_fingerprint,
            secret: *secret,
        })
    }
}

fn checksum(body: &[u8]) -> [u8; 4] {
    let [a, b, c, d, ..] = *blake3::hash(body).as_bytes();
    [a, b, c, d]
}

impl std::fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinToken").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

/// Ignores the line breaks, spaces and quotes that copying adds. Errors never repeat the text.
impl FromStr for JoinToken {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let text: String = text.chars().filter(|c| !c.is_whitespace() && !"\"'`\u{feff}".contains(*c)).collect();
        let bad = |message: &str| {
            Refusal::new(Class::Invalid, Reason::BadJoinToken, message)
                .hint("copy the whole token that `sdm cert token create` printed")
        };
        let encoded = text.strip_prefix(PREFIX).ok_or_else(|| bad("a join token starts with \"sdm1.\""))?;
        Self::decode(encoded).ok_or_else(|| bad("the join token is incomplete or mistyped"))
    }
}
