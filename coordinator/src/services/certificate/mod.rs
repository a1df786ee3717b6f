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
use crate::request::call::Call;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::Authority;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::tls::Principal;
use sdm_proto::tls::Role;
use sdm_proto::wire::v1;
use sdm_raft_store::StateView;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::certificates::check;
use sdm_state::feature_level::LEVEL_9;
use sdm_state::tables::cluster::certificates::Certificate;
use sdm_state::tables::cluster::certificates::CertificateChange;
use sdm_state::tables::cluster::certificates::CertificateFacts;
use std::sync::Arc;

pub(crate) fn facts_of(certificate: &CertificateInfo, feature_level: u32) -> CertificateFacts {
    // More than its lifetime remains if it is not valid yet.
    let seconds = certificate.lifetime().max(certificate.remaining()).as_secs();
    CertificateFacts {
        serial: certificate.serial.clone(),
        principal: certificate.principal.clone(),
        expires_unix: certificate.not_after,
        lifetime_ms: seconds.saturating_mul(1000),
        issuer: if feature_level >= LEVEL_9 { certificate.issuer.clone() } else { String::new() },
    }
}

/// Proposes a change that the current state allows, and returns a view that contains it.
pub(crate) async fn propose(core: &Core, change: CertificateChange) -> Result<Arc<StateView>, Refusal> {
    let call = Call::begin(core);
    let view = call.read().await?;
    check(&view.state, &change)?;
    let command = Command::Certificates(change);
    // A leader of an older release could not decode the command, and would not name the members to upgrade.
    view.state.check_feature_level(&command)?;
    Ok(call.propose(command).await?.view)
}

fn authority(core: &Core) -> Result<Arc<Authority>, Refusal> {
    let no_tls = || {
        Refusal::new(Class::Precondition, Reason::TlsNotEnabled, "this member runs without TLS")
            .hint("create a CA with `sdm cert ca DIR`; `sdm cert --help` shows the next steps")
    };
    core.transport().tls().ok_or_else(no_tls)?.authority()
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
