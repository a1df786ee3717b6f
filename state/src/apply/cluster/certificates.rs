//! Applies changes to certificates and join tokens. Each change also prunes both tables, which only grow here.

use crate::plan::certificates::check;
use crate::plan::certificates::key_of;
use crate::plan::certificates::obsolete;
use crate::state::State;
use crate::tables::cluster::certificates::Certificate;
use crate::tables::cluster::certificates::CertificateChange;
use crate::tables::cluster::certificates::CertificateFacts;
use crate::tables::cluster::certificates::JoinToken;
use crate::tables::cluster::certificates::Revocation;
use crate::tables::cluster::certificates::RevokedPrincipal;
use crate::tables::cluster::certificates::token_id;
use crate::tables::events::Kind;
use crate::tables::reply::Reply;
use sdm_proto::principal::Principal;
use sdm_proto::refusal::Refusal;

pub(in crate::apply) fn change_certificates(state: &mut State, change: &CertificateChange) -> Result<Reply, Refusal> {
    prune(state);
    check(state, change)?;
    match change {
        CertificateChange::Observe { certificates } => {
            for facts in certificates {
                record(state, facts, "");
                revoke_if_earlier(state, facts);
            }
        }
        CertificateChange::Issue { certificate, by } => record(state, certificate, by),
        CertificateChange::Renew { certificate, .. } => record(state, certificate, "renewal"),
        CertificateChange::Enroll { hash, enrollment, certificates } => {
            let id = token_id(hash);
            if let Some(token) = state.join_tokens.get(&id).cloned() {
                let by = format!("token {id} of {}", token.created_by);
                state.join_tokens.put(id, JoinToken { used: Some(enrollment.clone()), ..token });
                for facts in certificates {
                    record(state, facts, &by);
                }
            }
        }
        CertificateChange::Revoke { certificate, revocation } => {
            record(state, certificate, "");
            revoke(state, &key_of(state, certificate), revocation);
            for (key, _) in state.certificates.clone().iter().filter(|(_, row)| row.facts.ends_with(certificate)) {
                revoke(state, key, revocation);
            }
        }
        CertificateChange::RevokePrincipal { principal, revocation, issued_until_unix } => {
            for (key, _) in state.certificates.clone().iter().filter(|(_, row)| row.facts.principal == *principal) {
                revoke(state, key, revocation);
            }
            if let Some(issued_until_unix) = *issued_until_unix {
                revoke_principal(state, principal, revocation, issued_until_unix);
            }
        }
        CertificateChange::CreateToken { grant, ttl_ms, by } => {
            let id = token_id(&grant.hash);
            if !state.join_tokens.contains(&id) {
                let roles: Vec<_> = grant.roles.iter().map(ToString::to_string).collect();
                let text = format!("created for a {}, by {by}", roles.join(" and "));
                state.emit_event(Kind::TokenMade, format!("token/{id}"), None, text);
                let grant = grant.clone();
                let created_by = by.clone();
                let expires_ms = state.meta.clock_ms.saturating_add(*ttl_ms);
                state.join_tokens.put(id, JoinToken { grant, expires_ms, created_by, used: None, revoked: false });
            }
        }
        CertificateChange::RevokeToken { id, by } => revoke_token(state, id, by),
    }
    Ok(Reply::Done)
}

fn prune(state: &mut State) {
    let clock_ms = state.meta.clock_ms;
    for key in obsolete(state) {
        state.certificates.remove(&key);
    }
    for (id, _) in state.join_tokens.clone().iter().filter(|(_, row)| !row.is_kept(clock_ms)) {
        state.join_tokens.remove(id);
    }
}

fn record(state: &mut State, facts: &CertificateFacts, by: &str) {
    let key = key_of(state, facts);
    if let Some(row) = state.certificates.get(&key) {
        if row.facts.issuer.is_empty() && !facts.issuer.is_empty() {
            let mut row = row.clone();
            row.facts.issuer.clone_from(&facts.issuer);
            state.certificates.remove(&key);
            state.certificates.put(row.facts.id(), row);
        } else if row.facts.extends.is_empty() && !facts.extends.is_empty() {
            // It was recorded below level 12.
            let mut row = row.clone();
            row.facts.extends.clone_from(&facts.extends);
            state.certificates.put(key, row);
        }
        return;
    }
    let origin = if by.is_empty() { "signed outside the cluster".to_owned() } else { format!("issued by {by}") };
    let text = format!("for {}, {origin}", facts.principal);
    state.emit_event(Kind::CertificateAdded, format!("cert/{}", facts.serial), None, text);
    let row =
        Certificate { facts: facts.clone(), recorded_ms: state.meta.clock_ms, issued_by: by.to_owned(), revoked: None };
    state.certificates.put(key, row);
}

fn revoke(state: &mut State, key: &String, revocation: &Revocation) {
    let Some(row) = state.certificates.get(key).filter(|row| row.revoked.is_none()).cloned() else { return };
    let principal = &row.facts.principal;
    let text = revocation_text(principal, revocation);
    state.emit_event(Kind::CertificateRevoked, format!("cert/{}", row.facts.serial), None, text);
    // Repeating the enrollment would certify the revoked key again.
    for (id, token) in state.join_tokens.clone().iter() {
        let has_enrolled = token.used.as_ref().is_some_and(|used| used.name == principal.name);
        if has_enrolled && token.grant.roles.contains(&principal.role) && token.expires_ms > state.meta.clock_ms {
            revoke_token(state, id, &revocation.by);
        }
    }
    state.certificates.put(key.clone(), Certificate { revoked: Some(revocation.clone()), ..row });
}

fn revoke_principal(state: &mut State, principal: &Principal, revocation: &Revocation, issued_until_unix: u64) {
    let key = principal.to_string();
    // An unused token would give its holder a new certificate.
    for (id, token) in state.join_tokens.clone().iter().filter(|(_, token)| token.used.is_none()) {
        let grant = &token.grant;
        let is_for_principal = grant.name.as_ref() == Some(&principal.name) && grant.roles.contains(&principal.role);
        if is_for_principal || token.created_by == key {
            revoke_token(state, id, &revocation.by);
        }
    }
    if state.revoked_principals.get(&key).is_some_and(|row| row.issued_until_unix >= issued_until_unix) {
        return;
    }
    let text = format!("all {}", revocation_text(principal, revocation));
    state.emit_event(Kind::CertificateRevoked, format!("cert/{key}"), None, text);
    state.revoked_principals.put(key, RevokedPrincipal { principal: principal.clone(), issued_until_unix });
}

/// A member may record a certificate that connected just before its principal was revoked.
fn revoke_if_earlier(state: &mut State, facts: &CertificateFacts) {
    let Some(revoked) = state.revoked_principals.get(&facts.principal.to_string()) else { return };
    if facts.expires_unix.saturating_sub(facts.lifetime_ms / 1000) <= revoked.issued_until_unix {
        let revocation = Revocation { by: "the revocation of its name".to_owned(), reason: String::new() };
        revoke(state, &key_of(state, facts), &revocation);
    }
}

fn revocation_text(principal: &Principal, Revocation { by, reason }: &Revocation) -> String {
    let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    format!("of {principal}, revoked by {by}{reason}")
}

fn revoke_token(state: &mut State, id: &String, by: &str) {
    let Some(token) = state.join_tokens.get(id).filter(|token| !token.revoked).cloned() else { return };
    state.emit_event(Kind::TokenRevoked, format!("token/{id}"), None, format!("revoked by {by}"));
    state.join_tokens.put(id.clone(), JoinToken { revoked: true, ..token });
}
