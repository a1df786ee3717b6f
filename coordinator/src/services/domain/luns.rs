//! Drains domains and LUNs, and removes LUNs. Only the header says which extents a LUN has, so a worker reads it.

use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::ownership;
use crate::request::resolve;
use crate::request::worker_call;
use sdm_proto::block::LunExtents;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DomainId;
use sdm_proto::location::DomainRoot;
use sdm_proto::order::LunAnswer;
use sdm_proto::order::LunQuery;
use sdm_proto::order::QueryLuns;
use sdm_proto::order::wire::decoded;
use sdm_proto::order::wire::encoded;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1::QueryLunsRequest;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::luns;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tasks;

pub(crate) async fn drain_domain(core: &Core, mut request: v1::DrainDomainRequest) -> Result<MutationResult, Refusal> {
    let mutation = Mutation::parse(request.header.take(), RequestHash::of("domain-drain-task").message(&request))?;
    let v1::DrainDomainRequest { domain, to_domain, device, thin, .. } = request;
    if to_domain.is_empty() == device.is_empty() {
        return Err(Refusal::new(Class::Invalid, Reason::BadRequest, "a drain needs either a target domain or a LUN")
            .hint("pass --to or --device"));
    }
    let mut lun = None;
    if !device.is_empty() {
        ownership::require_admin("the removal of a LUN")?;
        lun = Some(find_lun(core, &domain, &device, true).await);
    }
    let spec = |state: &State| {
        let lun = lun.transpose()?.map(|(_, lun)| lun);
        let domain = resolve::domain(state, &domain)?.id;
        let to = if lun.is_some() { domain } else { resolve::domain(state, &to_domain)?.id };
        if thin && (block::layout(state, to).is_none() || block::layout(state, domain).is_some()) {
            let message = "only a drain from a file domain to a block domain can make disks thin";
            return Err(Refusal::new(Class::Invalid, Reason::BadRequest, message).hint("leave out --thin"));
        }
        Ok(Spec::Task(Box::new(tasks::drain_goal(state, domain, to, lun, thin))))
    };
    mutation.begin(core, spec).await
}

pub(crate) async fn drain_lun(core: &Core, request: v1::DrainLunRequest) -> Result<MutationResult, Refusal> {
    let v1::DrainLunRequest { header, domain, device, cancel } = request;
    let hash = RequestHash::of("domain-drain").text("domain", &domain).text("device", &device).flag("cancel", cancel);
    let mutation = Mutation::parse(header, hash)?;
    let found = find_lun(core, &domain, &device, false).await;
    let drain = |(domain, lun)| Spec::Domain(DomainChange::Drain { domain, lun, is_on: !cancel });
    mutation.begin(core, |_| found.map(drain)).await
}

pub(crate) async fn reduce_domain(core: &Core, request: v1::ReduceDomainRequest) -> Result<MutationResult, Refusal> {
    let v1::ReduceDomainRequest { header, domain, device, lost: is_lost } = request;
    let hash = RequestHash::of("domain-reduce").text("domain", &domain).text("device", &device).flag("lost", is_lost);
    let mutation = Mutation::parse(header, hash)?;
    let found = find_lun(core, &domain, &device, true).await;
    let reduce = |(domain, lun)| Spec::Domain(DomainChange::Reduce { domain, lun, is_lost });
    mutation.begin(core, |_| found.map(reduce)).await
}

/// With `is_removal`, the header may lack the LUN already.
pub(in crate::services) async fn find_lun(
    core: &Core,
    domain: &str,
    device: &str,
    is_removal: bool,
) -> Result<(DomainId, LunExtents), Refusal> {
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let domain = resolve::domain(state, domain)?;
    let name = &domain.name;
    let Some((row, root)) = domain.block.as_ref().zip(state.root(domain.id)) else {
        let message = format!("domain {name} is a file domain, and has no LUNs");
        let hint = format!("sdm domain drain {name} --to DOMAIN");
        return Err(Refusal::new(Class::Precondition, Reason::StorageUnsupported, message).hint(hint));
    };
    block::refuse_unmapped(state, domain.id)?;
    let Some(lun) = row.layout.luns.iter().find(|lun| lun.path == device || lun.wwid == device) else {
        let paths: Vec<&str> = row.layout.luns.iter().map(|lun| lun.path.as_str()).collect();
        let message = format!("domain {name} has no LUN {:?}", format!("{device:.256}"));
        return Err(Refusal::new(Class::NotFound, Reason::LunMissing, message)
            .hint(format!("its LUNs are {}", paths.join(", "))));
    };
    // The operator may mean the LUN to which that path leads now.
    if let Some(worker) =
        luns::workers_with_other_path(state, domain.id, &lun.wwid).next().filter(|_| lun.wwid != device)
    {
        let host = &worker.identity.name;
        let message =
            format!("on host {host}, the path {} no longer leads to the LUN with the WWID {}", lun.path, lun.wwid);
        return Err(Refusal::new(Class::Invalid, Reason::LunUnsuitable, message)
            .hint(format!("give --device the WWID of the LUN that you mean: sdm domain show {name}")));
    }
    let path = (lun.wwid != device).then(|| lun.path.clone());
    match query(core, state, root, LunQuery::Extents { wwid: lun.wwid.clone(), path }).await {
        Ok(LunAnswer::Extents(found)) => Ok((domain.id, found)),
        Ok(LunAnswer::Identity(_) | LunAnswer::Disks { .. } | LunAnswer::Sample(_)) => Err(bad_answer()),
        Err(refusal) => match row.closed_lun(&lun.wwid) {
            Some(known) if is_removal && refusal.is_any(&[Reason::LayoutWrong]) => Ok((domain.id, known.clone())),
            // The probes have not reported the missing LUN yet. A client retries this class by itself.
            Some(_) | None
                if refusal.is_any(&[Reason::LunMissing]) && state.workers_reaching(domain.id).next().is_some() =>
            {
                Err(Refusal { class: Class::Unavailable, ..refusal })
            }
            Some(_) | None => Err(refusal),
        },
    }
}

pub(super) fn bad_answer() -> Refusal {
    Refusal::new(Class::Internal, Reason::BadMessage, "a worker gave no valid answer about the LUNs")
        .hint("use the same version of sdm on all hosts")
}

/// Asks the workers that may use the path until one answers. Those that reach the domain come first.
pub(super) async fn query(
    core: &Core,
    state: &State,
    domain: DomainRoot,
    query: LunQuery,
) -> Result<LunAnswer, Refusal> {
    let owners =
        state.workers.values().filter(|row| row.is_live() && row.supports(LEVEL_10) && row.owns(&domain.location));
    let mut owners: Vec<_> = owners.collect();
    owners.sort_by_key(|row| !row.reaches(DomainId::from_uuid(domain.domain)));
    let message = format!("no live worker of this release may use the path {}", domain.location);
    let request = QueryLunsRequest { order: encoded(&QueryLuns { domain, query }) };
    let mut refusals = Vec::new();
    for (worker, address) in worker_call::addresses(owners.into_iter()) {
        let call = async |mut client: worker_call::WorkerClient| client.query_luns(request.clone()).await;
        match worker_call::ask_for(worker_call::READ_WITHIN, core, worker, &address, call).await {
            Ok(response) => return decoded(&response.answer).map_err(|_| bad_answer()),
            Err(refusal) if refusal.is_any(&[Reason::DomainInUse]) => return Err(refusal),
            Err(refusal) => refusals.push(refusal),
        }
    }
    // A host that has the devices gives the better explanation.
    let best = refusals.into_iter().min_by_key(|refusal| refusal.is_any(&[Reason::PathMissing, Reason::Unreachable]));
    Err(best.unwrap_or_else(|| {
        Refusal::new(Class::Precondition, Reason::NoWorkerForPath, message).hint("sdm host prepare --lun DEVICE")
    }))
}
