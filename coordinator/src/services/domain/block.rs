//! Creates, extends and repairs block domains, and discards their free space.

use crate::consensus::core::Core;
use crate::gateway::is_bounded;
use crate::request::expected_files::check_request;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use crate::request::worker_call;
use crate::services::domain::sanlock;
use futures_util::future::join_all;
use sdm_proto::block::BlockOptions;
use sdm_proto::block::EXTENT_BYTES;
use sdm_proto::block::LUNS_MAX;
use sdm_proto::block::LayoutResult;
use sdm_proto::ids::DomainId;
use sdm_proto::names::check_domain_path;
use sdm_proto::order::wire::decoded;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::luns;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::shared_storage::extents::Suspicion;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::tasks::Repair;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::CreateBlockDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use std::time::Duration;

/// A worker that takes longer to open a device does not hold up an extension.
const OPEN_WITHIN: Duration = Duration::from_secs(3);

/// Two intervals of a worker's probes.
const LABEL_PROBE_WAIT: Duration = Duration::from_secs(4);

pub(crate) async fn create_block_domain(
    core: &Core,
    request: v1::CreateBlockDomainRequest,
) -> Result<MutationResult, Refusal> {
    let (create, hash) = parse_creation(&request)?;
    let spec = Spec::Domain(DomainChange::CreateBlock(Box::new(create)));
    Mutation::parse(request.header, hash)?.begin(core, |_| Ok(spec)).await
}

/// Each copy of a request draws another domain id, so the id is not hashed. The copy that is applied first wins.
fn parse_creation(request: &v1::CreateBlockDomainRequest) -> Result<(CreateBlockDomain, RequestHash), Refusal> {
    let name = resolve::new_name(&request.name)?;
    let options = BlockOptions {
        devices: request.devices.clone(),
        extent_bytes: if request.extent_bytes == 0 { EXTENT_BYTES } else { request.extent_bytes },
        volumes: request.volumes,
        io_timeout_s: sanlock::setting(request.io_timeout_s, None).io_timeout_s.try_into().unwrap_or(u16::MAX),
    };
    let hash = RequestHash::of("domain-create-block")
        .text("name", name.as_str())
        .number("extent-bytes", request.extent_bytes)
        .text("volumes", &request.volumes.map(|volumes| volumes.to_string()).unwrap_or_default())
        .flag("no-sanlock", request.no_sanlock)
        .number("io", request.io_timeout_s.into());
    let hash = with_devices(hash, &request.devices)?;
    let domain = DomainId::from_uuid(uuid::Builder::from_random_bytes(rand::random()).into_uuid());
    Ok((CreateBlockDomain { domain, name, options, sanlock: !request.no_sanlock }, hash))
}

pub(crate) async fn extend_domain(core: &Core, request: v1::ExtendDomainRequest) -> Result<MutationResult, Refusal> {
    let v1::ExtendDomainRequest { header, domain, devices } = request;
    let hash = with_devices(RequestHash::of("domain-extend").text("domain", &domain), &devices)?;
    let mutation = Mutation::parse(header, hash)?;
    let view = core.view();
    if !mutation.is_known(&view.state) {
        require_visible(core, &view.state, &domain, &devices).await?;
    }
    drop(view);
    let resolve = |state: &_| {
        let domain = resolve::domain(state, &domain)?.id;
        Ok(Spec::Domain(DomainChange::Extend { domain, devices }))
    };
    mutation.begin(core, resolve).await
}

pub(crate) async fn repair_domain(core: &Core, request: v1::RepairDomainRequest) -> Result<MutationResult, Refusal> {
    let mut hash = RequestHash::of("domain-repair").text("domain", &request.domain);
    // A request without it keeps the hash that release 0.4 gave it.
    if request.trust_catalog {
        hash = hash.flag("trust-catalog", true);
    } else {
        await_label_probe(core, &request.domain).await;
    }
    let resolve = |state: &State| {
        let domain = resolve::domain(state, &request.domain)?.id;
        // A second such task would find the suspicion cleared, and take itself for the operator's verdict.
        let is_implied = block::current_suspicion(state, domain) == Suspicion::Overwritten
            && !luns::is_catalog_trusted(state, domain);
        Ok(if request.trust_catalog || is_implied {
            Spec::Task(Box::new(Goal::Repair(Repair::Domain(domain))))
        } else {
            Spec::Domain(DomainChange::Repair { domain, trusts_catalog: false })
        })
    };
    Mutation::parse(request.header.clone(), hash)?.begin(core, resolve).await
}

/// A check of the LUNs can find a lost label before the workers' probes have reported it.
async fn await_label_probe(core: &Core, domain: &str) {
    let is_unconfirmed = |state: &State| {
        let Ok(domain) = resolve::domain(state, domain) else { return false };
        let was_lost =
            domain.block.as_ref().is_some_and(|row| row.outdated.is_some() && row.suspicion == Suspicion::Overwritten);
        was_lost && block::current_suspicion(state, domain.id) != Suspicion::Overwritten
    };
    let mut applied = core.watch();
    let confirmed = async { while is_unconfirmed(&core.view().state) && applied.changed().await.is_ok() {} };
    _ = tokio::time::timeout(LABEL_PROBE_WAIT, confirmed).await;
}

pub(crate) async fn discard_domain(core: &Core, request: v1::DiscardDomainRequest) -> Result<MutationResult, Refusal> {
    let discard = |domain| DomainChange::Discard { domain };
    super::lifecycle::change(core, request.header, "domain-discard", &request.domain, discard).await
}

pub(super) async fn set_disposal(core: &Core, request: v1::SetDomainRequest) -> Result<MutationResult, Refusal> {
    let v1::SetDomainRequest { header, domain, retention, discard: discards, erase: erases } = request;
    if retention.is_some() {
        let message = "a request cannot set the retention together with `discard` or `erase`";
        return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("set the retention separately"));
    }
    let word = |value: Option<bool>| value.map(|is_on| is_on.to_string()).unwrap_or_default();
    let hash = RequestHash::of("domain-set")
        .text("domain", &domain)
        .text("discard", &word(discards))
        .text("erase", &word(erases));
    let resolve = |state: &State| {
        let domain = resolve::domain(state, &domain)?.id;
        Ok(Spec::Domain(DomainChange::SetDisposal { domain, discards, erases }))
    };
    Mutation::parse(header, hash)?.begin(core, resolve).await
}

/// Refuses a device that only some of the domain's hosts have, because the others would no longer reach the domain. The
/// transaction reports all other faults.
async fn require_visible(core: &Core, state: &State, domain: &str, devices: &[String]) -> Result<(), Refusal> {
    let Some(domain) = resolve::domain(state, domain).ok().filter(|row| row.block.is_some()) else { return Ok(()) };
    let workers: Vec<&Worker> = state.workers_reaching(domain.id).collect();
    if workers.len() <= 1 {
        return Ok(());
    }
    for path in devices {
        // A probe of a device that is not the domain's first LUN is refused, for a reason that says whether it exists.
        let mut request = wire::CheckPlacementsRequest { probe: true, ..check_request(state, domain, Vec::new()) };
        if let Some(target) = &mut request.domain {
            target.path.clone_from(path);
        }
        let mut probes = Vec::new();
        for worker in &workers {
            let identity = &worker.identity;
            let request = request.clone();
            let call = async move |mut client: worker_call::WorkerClient| client.check_placements(request).await;
            probes.push(worker_call::ask_for(OPEN_WITHIN, core, identity.id, &identity.address, call));
        }
        let mut lacking = Vec::new();
        for (worker, answer) in workers.iter().zip(join_all(probes).await) {
            let is_missing = answer.is_err_and(|refusal| refusal.is_any(&[Reason::PathMissing]));
            if is_missing {
                lacking.push(worker.identity.name.to_string());
            }
        }
        let is_partly_visible = !lacking.is_empty() && lacking.len() < workers.len();
        if is_partly_visible {
            let message = format!("the device {path} does not exist on the host of worker {}", lacking.join(", "));
            return Err(Refusal::new(Class::Precondition, Reason::LunMissing, message).hint(
                "make the LUN visible at that path on every host of the domain, and retry; nothing was changed",
            ));
        }
    }
    Ok(())
}

/// Adds the devices to a hash. It also bounds them, because the log stores a request that the state refuses.
pub(super) fn with_devices(hash: RequestHash, devices: &[String]) -> Result<RequestHash, Refusal> {
    if devices.len() > LUNS_MAX {
        let message = format!("a block domain has at most {LUNS_MAX} LUNs, and the request names {}", devices.len());
        return Err(Refusal::new(Class::Invalid, Reason::BadLayout, message).hint("use fewer, larger LUNs"));
    }
    devices.iter().try_fold(hash, |hash, path| check_domain_path(path).map(|()| hash.text("device", path)))
}

/// The layout that a worker found for a detached domain.
pub(super) fn read_layout(encoded: &[u8]) -> Result<LayoutResult, Refusal> {
    let result = decoded::<LayoutResult>(encoded).ok().filter(|result| is_bounded(&result.layout));
    result.ok_or_else(|| {
        Refusal::new(Class::Internal, Reason::BadMessage, "a worker reported no valid layout for the block domain")
            .hint("use the same version of sdm on all hosts")
    })
}

pub(crate) async fn set_fencing(core: &Core, request: v1::SetFencingRequest) -> Result<MutationResult, Refusal> {
    let v1::SetFencingRequest { header, domain, enabled: is_on } = request;
    let kind = if is_on { "domain-fencing-enable" } else { "domain-fencing-disable" };
    super::lifecycle::change(core, header, kind, &domain, |domain| DomainChange::SetFencing { domain, is_on }).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(devices: &[&str]) -> Result<CreateBlockDomain, Refusal> {
        let devices = devices.iter().map(ToString::to_string).collect();
        let request = v1::CreateBlockDomainRequest { name: "san1".into(), devices, ..Default::default() };
        parse_creation(&request).map(|(create, _)| create)
    }

    #[test]
    fn a_creation_gets_the_defaults_and_a_new_id() {
        let [first, second] = [(); 2].map(|()| parsed(&["/dev/mapper/a"]).unwrap());
        let BlockOptions { extent_bytes, volumes, io_timeout_s, .. } = first.options;
        assert_eq!((extent_bytes, volumes, io_timeout_s, first.sanlock), (128 << 20, None, 10, true));
        assert_ne!(first.domain, second.domain);
    }

    #[test]
    fn bad_devices_are_refused_before_they_reach_the_log() {
        assert_eq!(parsed(&["/dev/mapper/a", "sdb"]).unwrap_err().reason, "BAD_PATH");
        assert_eq!(parsed(&["/dev/mapper/a"; LUNS_MAX + 1]).unwrap_err().reason, "BAD_LAYOUT");
    }
}
