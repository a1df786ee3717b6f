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
use sdm_proto::feature_level::LEVEL_11;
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

/// The principal that `sdm init` creates for the first host.
const FIRST_ADMIN: &str = "admin/admin";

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
    let is_selected = |facts: &CertificateFacts| only.as_ref().is_none_or(|only| facts.ends_with(only));
    if tls::caller().is_some_and(|caller| caller.principal == principal && is_selected(&facts_of(&caller, level))) {
        let message = format!("refusing to revoke the certificate of {principal} that this request uses");
        return Err(Refusal::new(Class::Precondition, Reason::RevokesItself, message).hint(format!(
            "create a new identity with `sdm cert issue {} --role admin --dir DIR`, and use it to revoke this one by \
             its serial number",
            principal.name
        )));
    }
    if !request.force && principal.role.is_server() {
        protect_member(&view.state, &principal, only.as_ref())?;
    }
    let revocation = Revocation { by: actor(), reason: request.reason };
    let issued_until_unix = (only.is_none() && level >= LEVEL_11).then(tls::unix_now);
    let change = match only.clone() {
        Some(certificate) => CertificateChange::Revoke { certificate, revocation },
        None => CertificateChange::RevokePrincipal { principal: principal.clone(), revocation, issued_until_unix },
    };
    let view = propose(core, change).await?;
    let rows = || certificates_of(&view.state, &principal);
    Ok(v1::RevokeCertificateResponse {
        revoked: rows().filter(|row| is_selected(&row.facts)).map(present).collect(),
        remaining: rows().filter(|row| is_valid(row)).map(present).collect(),
        principal: principal.to_string(),
        issued_until_unix: issued_until_unix.unwrap_or_default(),
        host_clients: if only.is_none() { host_clients(&view.state, &principal) } else { Vec::new() },
    })
}

/// The clients that the manual creates on the host of a member or worker, such as `admin/kvm3` and
/// `fence/pacemaker-kvm3`. The cluster does not know which host has `admin/admin`.
fn host_clients(state: &State, server: &Principal) -> Vec<String> {
    if !server.role.is_server() {
        return Vec::new();
    }
    let suffix = format!("-{}", server.name);
    let mut found = BTreeSet::new();
    for client in state.certificates.values().filter(|row| is_valid(row)).map(|row| &row.facts.principal) {
        let is_named = client.name == server.name || client.name.ends_with(&suffix);
        if !client.role.is_server() && (is_named || client.to_string() == FIRST_ADMIN) {
            found.insert(client.to_string());
        }
    }
    found.into_iter().collect()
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
            // A restored cluster does not know the principals that were created after its backup.
            if state.meta.feature_level >= LEVEL_11
                && let Some((role, name)) = target.split_once('/')
                && let Ok(role) = role.parse()
            {
                return Ok((Principal::new(role, name)?, None));
            }
            let message = format!("the cluster knows no certificate with the serial number or name {target:.128}");
            Err(Refusal::new(Class::NotFound, Reason::CertificateNotFound, message).hint(
                "see `sdm cert list`; revoke a certificate that is not listed by its ROLE/NAME, or with \
                 `sdm cert revoke --file cert.pem`",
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
fn protect_member(state: &State, principal: &Principal, only: Option<&CertificateFacts>) -> Result<(), Refusal> {
    let name = &principal.name;
    let newest = certificates_of(state, principal).filter(|row| is_valid(row)).max_by_key(|row| row.recorded_ms);
    let is_member = state.members.values().any(|member| member.name.as_str() == name);
    let is_in_use = match (newest, only) {
        (Some(newest), Some(only)) => newest.facts.ends_with(only),
        (Some(_), None) => true,
        (None, Some(_)) => false,
        // The member may use a certificate that is not recorded yet.
        (None, None) => principal.role == Role::Member && certificates_of(state, principal).next().is_none(),
    };
    if !is_member || !is_in_use {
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
