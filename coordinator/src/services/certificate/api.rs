//! The `CertificateService` handlers.

use super::actor;
use super::addresses_of;
use super::authority;
use super::issue_time;
use super::present;
use super::revoked_until;
use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::certificates::facts_of;
use crate::request::certificates::propose;
use crate::request::page::Page;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::tls::Principal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::certificates::key_of;
use sdm_state::tables::cluster::certificates::CertificateChange;
use std::time::Duration;

pub(crate) async fn issue_certificate(
    core: &Core,
    request: v1::IssueCertificateRequest,
) -> Result<v1::IssueCertificateResponse, Refusal> {
    let principal = Principal::new(request.role.parse()?, &request.name)?;
    let authority = authority(core)?;
    // Anyone who can read plain text has the secret, and must not turn it into access that outlasts the move to TLS.
    tls::caller().ok_or_else(|| needs_tls("issuing a certificate"))?;
    let lifetime = match request.lifetime_seconds {
        0 => tls::LIFETIME_DEFAULT,
        seconds => Duration::from_secs(seconds),
    };
    let key = tls::requested_key(&request.request_pem)?;
    let view = Call::begin(core).read().await?;
    let now_unix = issue_time(&view.state, &principal)?;
    let (certificate, identity) = authority.sign_at(now_unix, &key, &principal, &request.hosts, lifetime)?;
    let certificate = facts_of(&certificate, view.state.meta.feature_level);
    propose(core, CertificateChange::Issue { certificate, by: actor() }).await?;
    Ok(v1::IssueCertificateResponse { identity: Some(identity) })
}

pub(crate) async fn renew_certificate(
    core: &Core,
    request: v1::RenewCertificateRequest,
) -> Result<v1::RenewCertificateResponse, Refusal> {
    let old = tls::caller().ok_or_else(|| needs_tls("renewal"))?;
    let authority = authority(core)?;
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let level = view.state.meta.feature_level;
    refuse_revoked(state, &old)?;
    // The holder cannot choose hosts: it gets only the one at which the cluster calls it.
    let addresses = addresses_of(state, &old.principal);
    if !request.address.is_empty() && !addresses.contains(&request.address.as_str()) {
        let message = format!("the cluster has not recorded the address {:.256} of {}", request.address, old.principal);
        return Err(Refusal::new(Class::Unavailable, Reason::BadAddress, message).hint("retry once it has connected"));
    }
    let mut moved = CertificateInfo::clone(&old);
    moved.hosts.extend(addresses.iter().filter_map(|address| old.missing_host(address)));
    let now_unix = issue_time(state, &old.principal)?;
    let (new, certificate_pem) = match authority.renew_at(now_unix, &moved) {
        // A host that cannot be added must not let the certificate expire.
        Err(_) if request.address.is_empty() => authority.renew_at(now_unix, &old),
        renewed => renewed,
    }?;
    let key = key_of(state, &facts_of(&old, level));
    let view = propose(core, CertificateChange::Renew { old: key, certificate: facts_of(&new, level) }).await?;
    // The state checks only certificates that have a row, and a revocation may have committed meanwhile.
    refuse_revoked(&view.state, &old)?;
    Ok(v1::RenewCertificateResponse { certificate_pem })
}

fn refuse_revoked(state: &State, certificate: &CertificateInfo) -> Result<(), Refusal> {
    if certificate.issued_unix() > revoked_until(state, &certificate.principal) {
        return Ok(());
    }
    let message = format!("the certificate of {} was revoked", certificate.principal);
    Err(Refusal::new(Class::Denied, Reason::CertificateRevoked, message))
}

pub(crate) async fn list_certificates(
    core: &Core,
    request: v1::ListCertificatesRequest,
) -> Result<v1::ListCertificatesResponse, Refusal> {
    let page = Page::<String>::parse("certificates", request.page.as_ref())?;
    let view = Call::begin(core).read().await?;
    let rows = view.state.certificates.from_key(&page.first_key());
    let rows = rows.map(|(serial, row)| (serial.clone(), row));
    let (items, page) = page.take(rows, view.state.applied_index(), present);
    Ok(v1::ListCertificatesResponse { items, page: Some(page) })
}

pub(super) fn needs_tls(what: &str) -> Refusal {
    Refusal::new(Class::Denied, Reason::TlsRequired, format!("{what} needs a TLS connection"))
        .hint("pass an identity with --tls-dir (or SDM_TLS_DIR), and use a member that has TLS")
}
