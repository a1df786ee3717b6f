//! Checks changes to certificates and join tokens. Members check before they propose, so that a refused caller cannot
//! add entries to the log.

use crate::state::State;
use crate::tables::cluster::certificates::CERTIFICATES_MAX;
use crate::tables::cluster::certificates::Certificate;
use crate::tables::cluster::certificates::CertificateChange;
use crate::tables::cluster::certificates::CertificateFacts;
use crate::tables::cluster::certificates::JOIN_TOKENS_MAX;
use crate::tables::cluster::certificates::JoinToken;
use crate::tables::cluster::certificates::TokenUse;
use crate::tables::cluster::certificates::token_id;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::principal::Principal;
use sdm_proto::principal::Role;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The live certificates that a principal can obtain without an admin, so that it cannot fill the table. Automatic
/// renewal needs two.
const PER_PRINCIPAL_MAX: usize = 16;

/// How long an expired token is kept, so that its holder learns why it is refused.
const TOKEN_KEPT_MS: u64 = 24 * 3_600_000;

const NEW_TOKEN: &str = "ask an admin for a new token; `sdm cert token create --help` shows how to create one";

impl JoinToken {
    pub(crate) fn is_kept(&self, clock_ms: u64) -> bool {
        clock_ms < self.expires_ms.saturating_add(TOKEN_KEPT_MS)
    }
}

/// Refuses a change that cannot be applied to this state.
pub fn check(state: &State, change: &CertificateChange) -> Result<(), Refusal> {
    match change {
        CertificateChange::Observe { certificates } => check_room(state, certificates, CERTIFICATES_MAX),
        CertificateChange::Issue { certificate, .. } => check_room(state, [certificate], CERTIFICATES_MAX),
        CertificateChange::Renew { old, certificate } => {
            if state.certificates.get(old).is_some_and(|row| row.revoked.is_some()) {
                let message = format!("the certificate of {} was revoked", certificate.principal);
                return Err(Refusal::new(Class::Denied, Reason::CertificateRevoked, message));
            }
            check_share(state, certificate)?;
            check_room(state, [certificate], CERTIFICATES_MAX)
        }
        CertificateChange::Enroll { hash, enrollment, certificates } => {
            check_enrollment(state, usable_token(state, hash)?, enrollment, certificates)?;
            check_room(state, certificates, CERTIFICATES_MAX)
        }
        // A full table must not prevent a revocation.
        CertificateChange::Revoke { certificate, .. } => check_room(state, [certificate], 2 * CERTIFICATES_MAX),
        CertificateChange::RevokePrincipal { principal, issued_until_unix, .. } => {
            let adds_row = issued_until_unix.is_some() && !state.revoked_principals.contains(&principal.to_string());
            if !adds_row || state.revoked_principals.len() < CERTIFICATES_MAX {
                return Ok(());
            }
            let message = format!("the limit of {CERTIFICATES_MAX} revoked names is reached");
            Err(Refusal::new(Class::Exhausted, Reason::TooManyCertificates, message)
                .hint("revoke each certificate by its serial number, which `sdm cert list` shows"))
        }
        CertificateChange::CreateToken { .. } => {
            if state.join_tokens.values().filter(|row| row.is_kept(state.meta.clock_ms)).count() < JOIN_TOKENS_MAX {
                return Ok(());
            }
            let message = format!("the limit of {JOIN_TOKENS_MAX} join tokens is reached");
            Err(Refusal::new(Class::Exhausted, Reason::TooManyCertificates, message)
                .hint("a token stops counting a day after it expires; until then, use `sdm cert issue`"))
        }
        CertificateChange::RevokeToken { id, .. } if state.join_tokens.contains(id) => Ok(()),
        CertificateChange::RevokeToken { .. } => {
            Err(Refusal::new(Class::NotFound, Reason::JoinTokenUnknown, "the cluster has no join token with this id")
                .hint("sdm cert token list"))
        }
    }
}

/// The key of a certificate's row, which is the id of the row's facts. It differs from the id of `facts` if only one of
/// the two has the issuer.
#[must_use]
pub fn key_of(state: &State, facts: &CertificateFacts) -> String {
    let mut rows = state.certificates.from_key(&facts.serial).take_while(|(_, row)| row.facts.serial == facts.serial);
    rows.find(|(_, row)| row.facts.is_same(facts)).map_or_else(|| facts.id(), |(key, _)| key.clone())
}

/// The certificates of a principal.
pub fn certificates_of<'a>(state: &'a State, principal: &'a Principal) -> impl Iterator<Item = &'a Certificate> {
    state.certificates.values().filter(move |row| row.facts.principal == *principal)
}

/// The certificate of each principal that expires last, unless it is revoked or belongs to a removed host. Something
/// depends on each of them, so `sdm status` reports their expiry.
#[must_use]
pub fn last_certificates(state: &State) -> Vec<&Certificate> {
    let mut last: BTreeMap<&Principal, &Certificate> = BTreeMap::new();
    for row in state.certificates.values().filter(|row| row.revoked.is_none()) {
        let known = last.entry(&row.facts.principal).or_insert(row);
        if row.facts.expires_unix > known.facts.expires_unix {
            *known = row;
        }
    }
    last.retain(|principal, _| !principal.role.is_server() || is_host(state, principal));
    last.into_values().collect()
}

/// The keys of the rows to prune. From level 11, a principal's last certificate stays until it is replaced or revoked.
pub(crate) fn obsolete(state: &State) -> Vec<String> {
    let old = state.certificates.iter().filter(|(_, row)| !row.is_kept(state.meta.clock_ms) && !may_return(state, row));
    let mut keys: Vec<String> = old.map(|(key, _)| key.clone()).collect();
    if state.meta.feature_level >= LEVEL_11 && !keys.is_empty() {
        let last: BTreeSet<String> = last_certificates(state).iter().map(|row| row.facts.id()).collect();
        keys.retain(|key| !last.contains(key));
    }
    keys
}

/// Whether only this row refuses a successor. A host that has the CA's key renews an expired certificate by itself.
fn may_return(state: &State, row: &Certificate) -> bool {
    let facts = &row.facts;
    let issued_unix = facts.expires_unix.saturating_sub(facts.lifetime_ms / 1000);
    let by_name = state.revoked_principals.get(&facts.principal.to_string());
    let is_revoked_by_name = by_name.is_some_and(|revoked| issued_unix <= revoked.issued_until_unix);
    state.meta.feature_level >= LEVEL_12
        && row.revoked.is_some()
        && facts.principal.role.is_server()
        && !is_revoked_by_name
}

/// The token whose secret has this hash, if it has neither expired nor been revoked.
pub fn usable_token<'a>(state: &'a State, hash: &[u8; 32]) -> Result<&'a JoinToken, Refusal> {
    let (reason, message) = match state.join_tokens.get(&token_id(hash)).filter(|row| row.grant.hash == *hash) {
        None => (Reason::JoinTokenUnknown, "the cluster does not know this join token; it may have expired long ago"),
        Some(row) if row.revoked => (Reason::JoinTokenRevoked, "the join token was revoked"),
        Some(row) if row.expires_ms <= state.meta.clock_ms => (Reason::JoinTokenExpired, "the join token has expired"),
        Some(row) => return Ok(row),
    };
    Err(Refusal::new(Class::Denied, reason, message).hint(NEW_TOKEN))
}

fn check_enrollment(
    state: &State,
    token: &JoinToken,
    enrollment: &TokenUse,
    certificates: &[CertificateFacts],
) -> Result<(), Refusal> {
    if let Some(used) = token.used.as_ref().filter(|used| *used != enrollment) {
        let message = format!("the join token was already used by {}", used.name);
        return Err(Refusal::new(Class::Denied, Reason::JoinTokenUsed, message).hint(NEW_TOKEN));
    }
    if let Some(name) = token.grant.name.as_ref().filter(|name| **name != enrollment.name) {
        let message = format!("the join token is for {name}, not for {}", enrollment.name);
        return Err(Refusal::new(Class::Denied, Reason::WrongPrincipal, message).hint(format!("pass --name {name}")));
    }
    for certificate in certificates {
        let principal = &certificate.principal;
        if !token.grant.roles.contains(&principal.role) {
            let message = format!("the join token does not grant the role {}", principal.role);
            return Err(Refusal::new(Class::Denied, Reason::RoleDenied, message).hint(NEW_TOKEN));
        }
        // Otherwise the holder of any token could pose as an existing host. An admin who names the host intends it.
        let chooses_name = token.used.is_none() && token.grant.name.is_none();
        if chooses_name && is_taken(state, principal) {
            let message = format!("the name {principal} is in use");
            return Err(Refusal::new(Class::Conflict, Reason::CertificateExists, message).hint(format!(
                "choose another --name; to reinstall that host, create a token for it: sdm cert token create --name {}",
                principal.name
            )));
        }
        check_share(state, certificate)?;
    }
    Ok(())
}

/// A running host may have no recorded certificate yet, or may still use the shared secret.
fn is_taken(state: &State, principal: &Principal) -> bool {
    is_host(state, principal) || certificates_of(state, principal).any(|row| row.is_live(state.meta.clock_ms))
}

/// Whether a member or worker of the cluster acts as this principal.
fn is_host(state: &State, principal: &Principal) -> bool {
    match principal.role {
        Role::Member => state.members.values().any(|member| member.name.as_str() == principal.name),
        Role::Worker => state.workers.values().any(|worker| worker.identity.name.as_str() == principal.name),
        Role::Admin | Role::Operator | Role::Viewer | Role::Fence => false,
    }
}

fn check_share(state: &State, new: &CertificateFacts) -> Result<(), Refusal> {
    let principal = &new.principal;
    let others = certificates_of(state, principal).filter(|row| row.facts.serial != new.serial);
    if others.filter(|row| row.is_live(state.meta.clock_ms)).count() < PER_PRINCIPAL_MAX {
        return Ok(());
    }
    let message = format!("{principal} already has {PER_PRINCIPAL_MAX} valid certificates");
    Err(Refusal::new(Class::Exhausted, Reason::TooManyCertificates, message)
        .hint("ask an admin to revoke those that are not in use; `sdm cert list` shows them"))
}

fn check_room<'a>(
    state: &State,
    certificates: impl IntoIterator<Item = &'a CertificateFacts>,
    limit: usize,
) -> Result<(), Refusal> {
    let new = certificates.into_iter().filter(|facts| !state.certificates.contains(&key_of(state, facts))).count();
    if new == 0 || new + state.certificates.len() - obsolete(state).len() <= limit {
        return Ok(());
    }
    let message = format!("the limit of {limit} certificates is reached");
    Err(Refusal::new(Class::Exhausted, Reason::TooManyCertificates, message).hint(
        "revoke expired certificates; one that is replaced or revoked stops counting about a week after it expires",
    ))
}
