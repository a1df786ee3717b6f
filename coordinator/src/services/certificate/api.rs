//! The `CertificateService` handlers.

use super::actor;
use super::addresses_of;
use super::authority;
use super::facts_of;
use super::present;
use super::propose;
use super::revocation;
use super::tokens;
use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::call::answer;
use crate::request::page::Page;
use sdm_proto::net::Peer;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::tls::Credential;
use sdm_proto::tls::Principal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::certificate_service_server::CertificateService;
use sdm_state::certificates::key_of;
use sdm_state::tables::certificates::CertificateChange;
use std::time::Duration;
use tonic::Request;
use tonic::Response;
use tonic::Status;

#[derive(Clone, Debug)]
pub(crate) struct CertificateApi {
    core: Core,
}

impl CertificateApi {
    pub fn new(core: Core) -> Self {
        Self { core }
    }

    async fn issue(&self, asked: v1::IssueCertificateRequest) -> Result<v1::IssueCertificateResponse, Refusal> {
        let principal = Principal::new(asked.role.parse()?, &asked.name)?;
        let authority = authority(&self.core)?;
        // Anyone who can read plain text has the secret, and must not turn it into access that outlasts the move to TLS.
        tls::caller().ok_or_else(|| needs_tls("issuing a certificate"))?;
        let lifetime = match asked.lifetime_seconds {
            0 => tls::LIFETIME_DEFAULT,
            seconds => Duration::from_secs(seconds),
        };
        let key = tls::requested_key(&asked.request_pem)?;
        let (certificate, identity) = authority.sign(&key, &principal, &asked.hosts, lifetime)?;
        let certificate = facts_of(&certificate, self.core.view().state.meta.feature_level);
        propose(&self.core, CertificateChange::Issue { certificate, by: actor() }).await?;
        Ok(v1::IssueCertificateResponse { identity: Some(identity) })
    }

    async fn renew(&self, asked: v1::RenewCertificateRequest) -> Result<v1::RenewCertificateResponse, Refusal> {
        let old = tls::caller().ok_or_else(|| needs_tls("renewal"))?;
        let authority = authority(&self.core)?;
        let view = Call::begin(&self.core).read().await?;
        let (state, level) = (&view.state, view.state.meta.feature_level);
        // The holder cannot choose hosts: it gets only the one at which the cluster calls it.
        let addresses = addresses_of(state, &old.principal);
        if !asked.address.is_empty() && !addresses.contains(&asked.address.as_str()) {
            let message =
                format!("the cluster has not recorded the address {:.256} of {}", asked.address, old.principal);
            return Err(
                Refusal::new(Class::Unavailable, Reason::BadAddress, message).hint("retry once it has connected")
            );
        }
        let mut moved = CertificateInfo::clone(&old);
        moved.hosts.extend(addresses.iter().filter_map(|address| old.missing_host(address)));
        let (new, certificate_pem) = match authority.renew(&moved) {
            // A host that cannot be added must not let the certificate expire.
            Err(_) if asked.address.is_empty() => authority.renew(&old),
            renewed => renewed,
        }?;
        let old = key_of(state, &facts_of(&old, level));
        propose(&self.core, CertificateChange::Renew { old, certificate: facts_of(&new, level) }).await?;
        Ok(v1::RenewCertificateResponse { certificate_pem })
    }

    async fn list(&self, asked: v1::ListCertificatesRequest) -> Result<v1::ListCertificatesResponse, Refusal> {
        let page = Page::<String>::parse("certificates", asked.page.as_ref())?;
        let view = Call::begin(&self.core).read().await?;
        let rows = view.state.certificates.from_key(&page.first_key());
        let rows = rows.map(|(serial, row)| (serial.clone(), present(row)));
        let (items, page) = page.take(rows, view.state.applied_index());
        Ok(v1::ListCertificatesResponse { items, page: Some(page) })
    }
}

pub(super) fn needs_tls(what: &str) -> Refusal {
    Refusal::new(Class::Denied, Reason::TlsRequired, format!("{what} needs a TLS connection"))
        .hint("pass an identity with --tls-dir (or SDM_TLS_DIR), and use a member that has TLS")
}

#[tonic::async_trait]
impl CertificateService for CertificateApi {
    async fn issue_certificate(
        &self,
        request: Request<v1::IssueCertificateRequest>,
    ) -> Result<Response<v1::IssueCertificateResponse>, Status> {
        answer(self.issue(request.into_inner()).await)
    }

    async fn renew_certificate(
        &self,
        request: Request<v1::RenewCertificateRequest>,
    ) -> Result<Response<v1::RenewCertificateResponse>, Status> {
        answer(self.renew(request.into_inner()).await)
    }

    async fn list_certificates(
        &self,
        request: Request<v1::ListCertificatesRequest>,
    ) -> Result<Response<v1::ListCertificatesResponse>, Status> {
        answer(self.list(request.into_inner()).await)
    }

    async fn revoke_certificate(
        &self,
        request: Request<v1::RevokeCertificateRequest>,
    ) -> Result<Response<v1::RevokeCertificateResponse>, Status> {
        answer(revocation::revoke(&self.core, request.into_inner()).await)
    }

    async fn create_join_token(
        &self,
        request: Request<v1::CreateJoinTokenRequest>,
    ) -> Result<Response<v1::CreateJoinTokenResponse>, Status> {
        answer(tokens::create(&self.core, request.into_inner()).await)
    }

    async fn list_join_tokens(
        &self,
        request: Request<v1::ListJoinTokensRequest>,
    ) -> Result<Response<v1::ListJoinTokensResponse>, Status> {
        answer(tokens::list(&self.core, request.into_inner()).await)
    }

    async fn revoke_join_token(
        &self,
        request: Request<v1::RevokeJoinTokenRequest>,
    ) -> Result<Response<v1::RevokeJoinTokenResponse>, Status> {
        answer(tokens::revoke(&self.core, request.into_inner()).await)
    }

    async fn enroll(&self, request: Request<v1::EnrollRequest>) -> Result<Response<v1::EnrollResponse>, Status> {
        if request.extensions().get::<Peer>().is_none_or(|peer| matches!(peer.credential, Credential::PlainText)) {
            return answer(Err(needs_tls("enrollment")));
        }
        answer(tokens::enroll(&self.core, request.into_inner()).await)
    }
}
