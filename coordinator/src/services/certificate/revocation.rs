//! Revokes certificates. It refuses to lock out the caller, and disconnects a member only on request.

use super::actor;
use super::is_valid;
use super::present;
use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::certificates::facts_of;
use crate::request::certificates::propose;
use crate::request::mutation::REASON_BYTES_MAX;
use crate::request::mutation::check_length;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::tls::Principal;
use sdm_proto::tls::Role;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::certificates::certificates_of;
use sdm_state::tables::cluster::certificates::CertificateChange;
use sdm_state::tables::cluster::certificates::CertificateFacts;
use sdm_state::tables::cluster::certificates::Revocation;
use std::collections::BTreeSet;

pub(crate) async fn revoke_certificate(
    core: &Core,
    request: v1::RevokeCertificateRequest,
) -> Result<v1::RevokeCertificateResponse, Refusal> {
    check_length("reason", &request.reason, REASON_BYTES_MAX, Reason::ReasonTooLong)?;
    let view = Call::begin(core).read().await?;
    let level = view.state.meta.feature_level;
    let (principal, only) = if request.certificate_pem.is_empty() {
        find(&view.state, request.target.trim())?
    } else {
        let facts = facts_of(&CertificateInfo::from_pem(&request.certificate_pem)?, level);
        (facts.principal.clone(), Some(facts))
    };
    let is_selected = |facts: &CertificateFacts| only.as_ref().is_none_or(|only| only.is_same(facts));
    if tls::caller().is_some_and(|caller| caller.principal == principal && is_selected(&facts_of(&caller, level))) {
        let message = format!("refusing to revoke the certificate of {principal} that this request uses");
        return Err(Refusal::new(Class::Precondition, Reason::RevokesItself, message).hint(format!(
            "create a new identity with `sdm cert issue {} --role admin --dir DIR`, and use it to revoke this one by \
             its serial number",
            principal.name
        )));
    }
    if !request.force && principal.role.is_server() {
        protect_member(&view.state, &principal, is_selected)?;
    }
    let revocation = Revocation { by: actor(), reason: request.reason };
    let change = match only.clone() {
        Some(certificate) => CertificateChange::Revoke { certificate, revocation },
        None => CertificateChange::RevokePrincipal { principal: principal.clone(), revocation },
    };
    let view = propose(core, change).await?;
    let rows = || certificates_of(&view.state, &principal);
    Ok(v1::RevokeCertificateResponse {
        revoked: rows().filter(|row| is_selected(&row.facts)).map(present).collect(),
        remaining: rows().filter(|row| is_valid(row)).map(present).collect(),
    })
}

/// Returns the principal, and one of its certificates if the target is a serial number.
fn find(state: &State, target: &str) -> Result<(Principal, Option<CertificateFacts>), Refusal> {
    // openssl and browsers print serial numbers in upper case, or with colons.
    let serial = target.trim_start_matches("cert/").replace(':', "").to_ascii_lowercase();
    match Vec::from_iter(state.certificates.values().filter(|row| row.facts.serial == serial)).as_slice() {
        [] => {}
        [row] => return Ok((row.facts.principal.clone(), Some(row.facts.clone()))),
        several => {
            let names: Vec<_> = several.iter().map(|row| row.facts.principal.to_string()).collect();
            let message = format!("several CAs have used the serial number {serial}, for {}", names.join(" and "));
            return Err(Refusal::new(Class::Invalid, Reason::Ambiguous, message)
                .hint("name the principal, or the certificate with `sdm cert revoke --file cert.pem`"));
        }
    }
    let principals = state.certificates.values().map(|row| &row.facts.principal);
    let named: BTreeSet<_> = principals.filter(|known| known.name == target || known.to_string() == target).collect();
    match Vec::from_iter(named).as_slice() {
        &[principal] => Ok((principal.clone(), None)),
        [] => {
            let message = format!("the cluster knows no certificate with the serial number or name {target:.128}");
            Err(Refusal::new(Class::NotFound, Reason::CertificateNotFound, message).hint(
                "see `sdm cert list`; revoke a certificate that is not listed with `sdm cert revoke --file cert.pem`",
            ))
        }
        several => {
            let names: Vec<_> = several.iter().map(ToString::to_string).collect();
            Err(Refusal::new(Class::Invalid, Reason::Ambiguous, format!("{target} has certificates for several roles"))
                .hint(format!("name one of {}", names.join(", "))))
        }
    }
}

/// A member uses its newest certificate, and keeps older connections open with its earlier one. `sdm serve` also
/// stops the member when the worker of the same name is refused.
fn protect_member(
    state: &State,
    principal: &Principal,
    is_selected: impl Fn(&CertificateFacts) -> bool,
) -> Result<(), Refusal> {
    let name = &principal.name;
    let newest = certificates_of(state, principal).filter(|row| is_valid(row)).max_by_key(|row| row.recorded_ms);
    let is_member = state.members.values().any(|member| member.name.as_str() == name);
    if !is_member || !newest.is_some_and(|row| is_selected(&row.facts)) {
        return Ok(());
    }
    let effect = match principal.role {
        Role::Member => format!("disconnect member {name}"),
        _ => format!("stop member {name} too if `sdm serve` runs both"),
    };
    let message = format!("revoking this certificate would {effect}, and could cost the quorum");
    Err(Refusal::new(Class::Precondition, Reason::CertificateInUse, message).hint(format!(
        "first run `sdm member remove {name}` or give the {} a new identity; or pass --force",
        principal.role
    )))
}
