//! The `DomainService` handlers.

use crate::background::domain_totals;
use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::call::answer;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::page::Page;
use crate::request::resolve;
use crate::services::domain::check::CheckStream;
use crate::services::domain::check::DomainCheck;
use crate::services::domain::lifecycle;
use crate::services::domain::sanlock;
use crate::services::domain::survey;
use sdm_proto::ids::DomainId;
use sdm_proto::names::check_domain_path;
use sdm_proto::ownership::OwnershipRequest;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_server::DomainService;
use sdm_proto::wire::v1::set_domain_request::Retention;
use sdm_state::leases;
use sdm_state::tables::throttle::Rate;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use tonic::Request;
use tonic::Response;
use tonic::Status;

#[derive(Clone)]
pub struct DomainApi {
    core: Core,
}

impl DomainApi {
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self { core }
    }

    async fn create(&self, request: v1::CreateDomainRequest) -> Result<v1::CreateDomainResponse, Refusal> {
        let name = resolve::new_name(&request.name)?;
        check_domain_path(&request.path)?;
        let (path, local) = (request.path, request.local);
        let ownership = OwnershipRequest { user: request.owner, group: request.group, mode: request.mode }.checked()?;
        let mut hash = RequestHash::of("domain-create")
            .text("name", name.as_str())
            .text("path", &path)
            .number("local", u64::from(local));
        // A request without them keeps the hash that the first release gave it.
        if !ownership.is_default() {
            hash = hash
                .text("owner", &ownership.user)
                .text("group", &ownership.group)
                .number("mode", u64::from(ownership.mode));
        }
        let mutation = Mutation::parse(request.header, hash)?;
        let begun = mutation.begin(&self.core, |_| Ok(Spec::CreateDomain { name, ownership, path, local })).await?;
        let MutationResult { transaction, plan } = begun;
        Ok(v1::CreateDomainResponse { transaction, plan })
    }

    async fn set(&self, request: v1::SetDomainRequest) -> Result<v1::SetDomainResponse, Refusal> {
        let retention_ms = match request.retention {
            Some(Retention::RetentionMs(ms)) => Some(ms),
            Some(Retention::RetentionDefault(true)) => None,
            Some(Retention::RetentionDefault(false)) | None => {
                let refusal =
                    Refusal::new(Class::Invalid, Reason::NothingToSet, "the request specifies no setting to change");
                return Err(refusal.hint("sdm domain set NAME --retention 7d"));
            }
        };
        let words = retention_ms.map_or_else(|| "default".to_owned(), |ms| ms.to_string());
        let hash = RequestHash::of("domain-set").text("domain", &request.domain).text("retention", &words);
        let mutation = Mutation::parse(request.header, hash)?;
        let begun = mutation.begin(&self.core, |state| {
            let domain = resolve::domain(state, &request.domain)?.id;
            Ok(Spec::Garbage(GarbageOrder::SetRetention { domain, retention_ms }))
        });
        let MutationResult { transaction, plan } = begun.await?;
        Ok(v1::SetDomainResponse { transaction, plan })
    }

    async fn limit(&self, request: v1::LimitDomainRequest) -> Result<v1::LimitDomainResponse, Refusal> {
        let rate = request.limit_bytes_per_second;
        let hash = RequestHash::of("domain-limit").text("domain", &request.domain).number("limit", rate);
        let begun = Mutation::parse(request.header, hash)?.begin(&self.core, |state| {
            let domain = resolve::domain(state, &request.domain)?.id;
            Ok(Spec::Throttle(ThrottleChange::LimitDomain { domain, limit: Rate::from_wire(rate) }))
        });
        let MutationResult { transaction, plan } = begun.await?;
        Ok(v1::LimitDomainResponse { transaction, plan })
    }

    async fn get(&self, request: v1::GetDomainRequest) -> Result<v1::GetDomainResponse, Refusal> {
        let view = Call::begin(&self.core).read().await?;
        let domain = resolve::domain(&view.state, &request.domain)?;
        let totals = domain_totals::recent(&self.core, &view.state);
        let now_ms = self.core.display_clock_ms(&view.state);
        let mut shown = present::domain(&view.state, domain, &totals, now_ms);
        shown.storage = Some(present::storage(&view.state, domain, domain.last_probe.as_deref(), now_ms));
        if let Some((sanlock, lockspace)) = shown.sanlock.as_mut().zip(leases::enabled(&view.state, domain.id)) {
            sanlock.hosts = present::leases::hosts_in(&view.state, lockspace);
        }
        Ok(v1::GetDomainResponse { domain: Some(shown), revision: view.state.applied_index() })
    }

    async fn list(&self, request: v1::ListDomainsRequest) -> Result<v1::ListDomainsResponse, Refusal> {
        let page = Page::<DomainId>::parse("domains", request.page.as_ref())?;
        let view = Call::begin(&self.core).read().await?;
        let state = &view.state;
        let rows = state.domains.from_key(&page.first_key()).map(|(id, row)| (*id, row));
        let (rows, next) = page.take(rows, state.applied_index());
        let now_ms = self.core.display_clock_ms(state);
        let totals = domain_totals::recent(&self.core, state);
        let items = rows.into_iter().map(|row| present::domain(state, row, &totals, now_ms)).collect();
        Ok(v1::ListDomainsResponse { items, page: Some(next) })
    }
}

#[tonic::async_trait]
impl DomainService for DomainApi {
    async fn create_domain(
        &self,
        request: Request<v1::CreateDomainRequest>,
    ) -> Result<Response<v1::CreateDomainResponse>, Status> {
        answer(self.create(request.into_inner()).await)
    }

    async fn set_domain(
        &self,
        request: Request<v1::SetDomainRequest>,
    ) -> Result<Response<v1::SetDomainResponse>, Status> {
        answer(self.set(request.into_inner()).await)
    }

    async fn limit_domain(
        &self,
        request: Request<v1::LimitDomainRequest>,
    ) -> Result<Response<v1::LimitDomainResponse>, Status> {
        answer(self.limit(request.into_inner()).await)
    }

    async fn enable_sanlock(
        &self,
        request: Request<v1::EnableSanlockRequest>,
    ) -> Result<Response<v1::EnableSanlockResponse>, Status> {
        let begun = sanlock::enable(&self.core, request.into_inner()).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::EnableSanlockResponse { transaction, plan }))
    }

    async fn disable_sanlock(
        &self,
        request: Request<v1::DisableSanlockRequest>,
    ) -> Result<Response<v1::DisableSanlockResponse>, Status> {
        let v1::DisableSanlockRequest { header, domain } = request.into_inner();
        let disable = |domain| DomainChange::DisableSanlock { domain };
        let begun = lifecycle::change(&self.core, header, "domain-sanlock-disable", &domain, disable).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::DisableSanlockResponse { transaction, plan }))
    }

    async fn get_domain(
        &self,
        request: Request<v1::GetDomainRequest>,
    ) -> Result<Response<v1::GetDomainResponse>, Status> {
        answer(self.get(request.into_inner()).await)
    }

    async fn maintain_domain(
        &self,
        request: Request<v1::MaintainDomainRequest>,
    ) -> Result<Response<v1::MaintainDomainResponse>, Status> {
        answer(lifecycle::maintain(&self.core, request.into_inner()).await)
    }

    async fn activate_domain(
        &self,
        request: Request<v1::ActivateDomainRequest>,
    ) -> Result<Response<v1::ActivateDomainResponse>, Status> {
        let request = request.into_inner();
        let activate = |domain| DomainChange::Activate { domain };
        let begun = lifecycle::change(&self.core, request.header, "domain-activate", &request.domain, activate).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::ActivateDomainResponse { transaction, plan }))
    }

    async fn rename_domain(
        &self,
        request: Request<v1::RenameDomainRequest>,
    ) -> Result<Response<v1::RenameDomainResponse>, Status> {
        let begun = lifecycle::rename(&self.core, request.into_inner()).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::RenameDomainResponse { transaction, plan }))
    }

    async fn detach_domain(
        &self,
        request: Request<v1::DetachDomainRequest>,
    ) -> Result<Response<v1::DetachDomainResponse>, Status> {
        let request = request.into_inner();
        let detach = |domain| DomainChange::Detach { domain };
        let begun = lifecycle::change(&self.core, request.header, "domain-detach", &request.domain, detach).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::DetachDomainResponse { transaction, plan }))
    }

    async fn delete_domain(
        &self,
        request: Request<v1::DeleteDomainRequest>,
    ) -> Result<Response<v1::DeleteDomainResponse>, Status> {
        let request = request.into_inner();
        let delete = |domain| DomainChange::Delete { domain };
        let begun = lifecycle::change(&self.core, request.header, "domain-delete", &request.domain, delete).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::DeleteDomainResponse { transaction, plan }))
    }

    async fn forget_domain(
        &self,
        request: Request<v1::ForgetDomainRequest>,
    ) -> Result<Response<v1::ForgetDomainResponse>, Status> {
        let begun = lifecycle::forget(&self.core, request.into_inner()).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::ForgetDomainResponse { transaction, plan }))
    }

    async fn attach_domain(
        &self,
        request: Request<v1::AttachDomainRequest>,
    ) -> Result<Response<v1::AttachDomainResponse>, Status> {
        let begun = lifecycle::attach(&self.core, request.into_inner()).await;
        answer(begun.map(|MutationResult { transaction, plan }| v1::AttachDomainResponse { transaction, plan }))
    }

    type SurveyDomainStream = survey::SurveyStream;

    async fn survey_domain(
        &self,
        request: Request<v1::SurveyDomainRequest>,
    ) -> Result<Response<Self::SurveyDomainStream>, Status> {
        answer(survey::start(&self.core, request.into_inner().attach.unwrap_or_default()).await)
    }

    type CheckDomainStream = CheckStream;

    async fn check_domain(
        &self,
        request: Request<v1::CheckDomainRequest>,
    ) -> Result<Response<Self::CheckDomainStream>, Status> {
        answer(DomainCheck::of_domain(self.core.clone(), request.into_inner()).await.map(DomainCheck::start))
    }

    async fn list_domains(
        &self,
        request: Request<v1::ListDomainsRequest>,
    ) -> Result<Response<v1::ListDomainsResponse>, Status> {
        answer(self.list(request.into_inner()).await)
    }
}
