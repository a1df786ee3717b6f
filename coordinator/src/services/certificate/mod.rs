//! `CertificateService`. A member signs a certificate first, and returns it only once the cluster has recorded it.
//!
//! - `api`: the handlers, and the calls that sign certificates.
//! - `revocation`: finds the certificates to revoke, and protects the caller and the members.
//! - `tokens`: join tokens and enrollment.
//! - `checks`: the status warnings about expiry and plain text.

mod api;
pub(crate) mod checks;
mod revocation;
mod tokens;

pub(crate) use api::*;
pub(crate) use revocation::*;
pub(crate) use tokens::*;

use crate::consensus::core::Core;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::Authority;
use sdm_proto::tls::Principal;
use sdm_proto::tls::Role;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::cluster::certificates::Certificate;
use std::sync::Arc;

/// A certificate is backdated by 15 minutes, so one that is signed this far ahead is valid at once.
const CLOCK_BEHIND_MAX_S: u64 = 600;

fn authority(core: &Core) -> Result<Arc<Authority>, Refusal> {
    let no_tls = || {
        Refusal::new(Class::Precondition, Reason::TlsNotEnabled, "this member runs without TLS")
            .hint("create a CA with `sdm cert ca DIR`; `sdm cert --help` shows the next steps")
    };
    let authority = core.transport().tls().ok_or_else(no_tls)?.authority();
    if authority.is_err() && core.inner.is_witness {
        // This class makes clients try the next member.
        let message = format!("member {} is a witness, and cannot sign certificates", core.member_name());
        let hint = "use another member as endpoint; if none is left, copy ca-key.pem from a former member's TLS directory \
                    into that of this one, and restart it";
        return Err(Refusal::new(Class::Unavailable, Reason::NoCaKey, message).hint(hint));
    }
    authority
}

/// The time of issue of a new certificate. It is after the principal's revocation, even if this member's clock is behind.
fn issue_time(state: &State, principal: &Principal) -> Result<u64, Refusal> {
    let now = tls::unix_now();
    let until = revoked_until(state, principal);
    if until < now + CLOCK_BEHIND_MAX_S {
        return Ok(now.max(until + 1));
    }
    let message =
        format!("{principal} is revoked until {}, which is ahead of this member's clock", tls::date_text(until));
    Err(Refusal::new(Class::Precondition, Reason::ClockSkew, message)
        .hint("correct this member's clock; if the clock was wrong at the revocation, use another name"))
}

fn revoked_until(state: &State, principal: &Principal) -> u64 {
    state.revoked_principals.get(&principal.to_string()).map_or(0, |row| row.issued_until_unix)
}

/// The addresses of the members or workers that act as this principal.
fn addresses_of<'a>(state: &'a State, Principal { role, name }: &Principal) -> Vec<&'a str> {
    let members = state.members.values().map(|member| (Role::Member, &member.name, &member.address));
    let workers = state.workers.values().map(|worker| (Role::Worker, &worker.identity.name, &worker.identity.address));
    let own = members.chain(workers).filter(|(of, named, _)| of == role && named.as_str() == name);
    own.map(|(_, _, address)| address.as_str()).collect()
}

/// The caller, for the audit log.
fn actor() -> String {
    tls::caller().map_or_else(|| "a client without TLS".to_owned(), |caller| caller.principal.to_string())
}

fn is_valid(row: &Certificate) -> bool {
    row.revoked.is_none() && row.facts.expires_unix > tls::unix_now()
}

pub(crate) fn present(row: &Certificate) -> v1::Certificate {
    let state = match &row.revoked {
        Some(_) => "revoked",
        None if is_valid(row) => "valid",
        None => "expired",
    };
    let (revoked_by, revocation_reason) =
        row.revoked.clone().map(|revocation| (revocation.by, revocation.reason)).unwrap_or_default();
    v1::Certificate {
        serial: row.facts.serial.clone(),
        name: row.facts.principal.name.clone(),
        role: row.facts.principal.role.to_string(),
        expires_unix: row.facts.expires_unix,
        state: state.to_owned(),
        issued_by: row.issued_by.clone(),
        revoked_by,
        revocation_reason,
        ca: row.facts.issuer.clone(),
    }
}
