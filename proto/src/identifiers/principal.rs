//! Principals: the role and name that a certificate states.

use crate::names::NAME_BYTES_MAX;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;
use std::fmt;
use std::str::FromStr;

/// What the holder of a certificate may do. Stored in the log: add variants, but never rename one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    Member,
    Worker,
    Admin,
    Operator,
    Viewer,
    /// May only look up workers and confirm them down.
    Fence,
}

impl Role {
    pub const ALL: [Self; 6] = [Self::Member, Self::Worker, Self::Admin, Self::Operator, Self::Viewer, Self::Fence];

    /// Whether processes with this role accept connections.
    #[must_use]
    pub fn is_server(self) -> bool {
        matches!(self, Self::Member | Self::Worker)
    }
}

impl FromStr for Role {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        Self::ALL.into_iter().find(|role| role.to_string().eq_ignore_ascii_case(text.trim())).ok_or_else(|| {
            let shown: String = text.chars().take(64).collect();
            Refusal::new(Class::Invalid, Reason::BadRole, format!("{shown:?} is not a role"))
                .hint("the roles are member, worker, admin, operator, viewer and fence")
        })
    }
}

/// Identifies a certificate, whose serial number is unique only for its issuer (RFC 5280, 4.1.2.2). Without an issuer,
/// the id stands for every certificate with that serial number. It is stored in the state, so it must never change.
#[must_use]
pub fn certificate_id(serial: &str, issuer: &str) -> String {
    match issuer {
        "" => serial.to_owned(),
        _ => format!("{serial}-{:.16}", blake3::hash(issuer.as_bytes()).to_hex().as_str()),
    }
}

/// An authenticated caller. It is displayed as `role/name`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Principal {
    pub role: Role,
    pub name: String,
}

impl Principal {
    /// Validates the name. Unlike the name of an object, it may be an email address.
    pub fn new(role: Role, name: &str) -> Result<Self, Refusal> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
        let starts_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
        if starts_well && name.len() <= NAME_BYTES_MAX && name.bytes().all(allowed) {
            return Ok(Self { role, name: name.to_owned() });
        }
        let shown: String = name.chars().take(NAME_BYTES_MAX).collect();
        Err(Refusal::new(Class::Invalid, Reason::BadName, format!("{shown:?} is not a valid name for a certificate"))
            .hint(format!(
                "use up to {NAME_BYTES_MAX} letters, digits, '.', '_', '-' and '@', and start with a letter or digit"
            )))
    }

    /// The principal at the start of a recorded actor, such as `admin/ann (root@kvm1:4711)`. `None` without TLS.
    #[must_use]
    pub fn of_actor(actor: &str) -> Option<Self> {
        let (role, name) = actor.split(' ').next()?.split_once('/')?;
        Self::new(role.parse().ok()?, name).ok()
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.role, self.name)
    }
}
