//! The `DomainService` handlers.

use crate::background::domain_totals;
use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::page::Page;
use crate::request::resolve;
use crate::services::domain::check::CheckStream;
use crate::services::domain::check::DomainCheck;
use crate::services::domain::lifecycle;
use sdm_proto::ids::DomainId;
use sdm_proto::names::check_domain_path;
use sdm_proto::names::is_device_path;
use sdm_proto::ownership::OwnershipRequest;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::values::Rate;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::set_domain_request::Retention;
use sdm_state::shared_storage::lockspaces;
use sdm_state::tables::throttle::ThrottleChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;

pub(crate) async fn create_domain(core: &Core, request: v1::CreateDomainRequest) -> Result<MutationResult, Refusal> {
    let name = resolve::new_name(&request.name)?;
    check_domain_path(&request.path)?;
    let path = request.path;
    let local = request.local;
    if is_device_path(&path) {
        let message = format!("{path} is among the devices in /dev, but a file domain needs a directory");
        let hint = format!("for a block domain on a LUN: sdm domain create {name} --device {}", shell_word(&path));
        return Err(Refusal::new(Class::Invalid, Reason::BadPath, message).hint(hint));
    }
    let ownership = OwnershipRequest { user: request.owner, group: request.group, mode: request.mode }.checked()?;
    let mut hash =
        RequestHash::of("domain-create").text("name", name.as_str()).text("path", &path).flag("local", local);
    // A request without them keeps the hash that the first release gave it.
    if !ownership.is_default() {
        hash = hash
            .text("owner", &ownership.user)
            .text("group", &ownership.group)
            .number("mode", u64::from(ownership.mode));
    }
    let mutation = Mutation::parse(request.header, hash)?;
    mutation.begin(core, |_| Ok(Spec::CreateDomain { name, ownership, path, local })).await
}

pub(crate) async fn set_domain(core: &Core, request: v1::SetDomainRequest) -> Result<MutationResult, Refusal> {
    if request.discard.is_some() || request.erase.is_some() {
        return super::block::set_disposal(core, request).await;
    }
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
    let resolve = |state: &_| {
        let domain = resolve::domain(state, &request.domain)?.id;
        Ok(Spec::Garbage(GarbageOrder::SetRetention { domain, retention_ms }))
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn limit_domain(core: &Core, request: v1::LimitDomainRequest) -> Result<MutationResult, Refusal> {
    let rate = request.limit_bytes_per_second;
    let hash = RequestHash::of("domain-limit").text("domain", &request.domain).number("limit", rate);
    let resolve = |state: &_| {
        let domain = resolve::domain(state, &request.domain)?.id;
        Ok(Spec::Throttle(ThrottleChange::LimitDomain { domain, limit: Rate::from_wire(rate) }))
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

pub(crate) async fn get_domain(core: &Core, request: v1::GetDomainRequest) -> Result<v1::GetDomainResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let domain = resolve::domain(&view.state, &request.domain)?;
    let totals = domain_totals::recent(core, &view.state);
    let now_ms = core.display_clock_ms(&view.state);
    let mut shown = present::domain(&view.state, domain, &totals, now_ms);
    shown.storage = Some(present::storage(&view.state, domain, domain.last_probe.as_deref(), now_ms));
    if let Some((sanlock, lockspace)) = shown.sanlock.as_mut().zip(lockspaces::enabled(&view.state, domain.id)) {
        sanlock.hosts = present::leases::hosts_in(&view.state, lockspace);
    }
    Ok(v1::GetDomainResponse { domain: Some(shown), revision: view.state.applied_index() })
}

pub(crate) async fn list_domains(
    core: &Core,
    request: v1::ListDomainsRequest,
) -> Result<v1::ListDomainsResponse, Refusal> {
    let page = Page::<DomainId>::parse("domains", request.page.as_ref())?;
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let rows = state.domains.from_key(&page.first_key()).map(|(id, row)| (*id, row));
    let now_ms = core.display_clock_ms(state);
    let totals = domain_totals::recent(core, state);
    let (items, next) = page.take(rows, state.applied_index(), |row| present::domain(state, row, &totals, now_ms));
    Ok(v1::ListDomainsResponse { items, page: Some(next) })
}

pub(crate) async fn check_domain(core: &Core, request: v1::CheckDomainRequest) -> Result<CheckStream, Refusal> {
    DomainCheck::of_domain(core.clone(), request).await.map(DomainCheck::start)
}

pub(crate) async fn disable_sanlock(
    core: &Core,
    request: v1::DisableSanlockRequest,
) -> Result<MutationResult, Refusal> {
    let v1::DisableSanlockRequest { header, domain } = request;
    let disable = |domain| DomainChange::DisableSanlock { domain };
    lifecycle::change(core, header, "domain-sanlock-disable", &domain, disable).await
}

pub(crate) async fn activate_domain(
    core: &Core,
    request: v1::ActivateDomainRequest,
) -> Result<MutationResult, Refusal> {
    let activate = |domain| DomainChange::Activate { domain };
    lifecycle::change(core, request.header, "domain-activate", &request.domain, activate).await
}

pub(crate) async fn detach_domain(core: &Core, request: v1::DetachDomainRequest) -> Result<MutationResult, Refusal> {
    let detach = |domain| DomainChange::Detach { domain };
    lifecycle::change(core, request.header, "domain-detach", &request.domain, detach).await
}

pub(crate) async fn delete_domain(core: &Core, request: v1::DeleteDomainRequest) -> Result<MutationResult, Refusal> {
    let delete = |domain| DomainChange::Delete { domain };
    lifecycle::change(core, request.header, "domain-delete", &request.domain, delete).await
}
