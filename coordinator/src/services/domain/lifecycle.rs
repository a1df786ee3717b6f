//! Domain maintenance, renaming, detaching, attaching and removal. Before an attach starts, a worker reads the catalog
//! stored in the detached domain; the state then decides whether it can be imported.

use super::block;
use crate::consensus::core::Core;
use crate::gateway::mark_changed_disks_illegal;
use crate::present;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use crate::request::stamps;
use crate::request::worker_call;
use crate::request::worker_call::WorkerAddress;
use crate::services::domain::sanlock;
use sdm_proto::block::BlockLayout;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PoolId;
use sdm_proto::names::Name;
use sdm_proto::names::check_domain_path;
use sdm_proto::names::is_device_path;
use sdm_proto::order::wire::read_findings;
use sdm_proto::ovirt::IMPORT_CHAIN_HINT;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::domain_catalog::DomainCatalog;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::Adoption;
use sdm_state::tables::txn::domain_spec::AttachDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::domain_spec::MoreSections;

/// The most locks, and the most attachments, that a maintenance response lists.
const RUNNING_NAMED_MAX: usize = 64;

/// Starts a change whose only parameter is the domain.
pub(crate) async fn change(
    core: &Core,
    header: Option<v1::MutationHeader>,
    kind: &str,
    domain: &str,
    change: impl FnOnce(DomainId) -> DomainChange + Send,
) -> Result<MutationResult, Refusal> {
    let mutation = Mutation::parse(header, RequestHash::of(kind).text("domain", domain))?;
    let resolve = |state: &State| Ok(Spec::Domain(change(resolve::domain(state, domain)?.id)));
    mutation.begin(core, resolve).await
}

/// Puts a domain into maintenance and lists what still uses it.
pub(crate) async fn maintain_domain(
    core: &Core,
    request: v1::MaintainDomainRequest,
) -> Result<v1::MaintainDomainResponse, Refusal> {
    let maintenance = |domain| DomainChange::Maintenance { domain };
    let begun = change(core, request.header, "domain-maintenance", &request.domain, maintenance).await?;
    let view = core.view();
    let state = &view.state;
    let still_running =
        resolve::domain(state, &request.domain).map(|row| running_in(state, row.id)).unwrap_or_default();
    let MutationResult { transaction, plan, .. } = begun;
    Ok(v1::MaintainDomainResponse { transaction, plan, still_running })
}

/// The locks on the domain, and the attachments of its disks.
fn running_in(state: &State, domain: DomainId) -> Vec<v1::Blocker> {
    let locks = state.domain_holders(domain).take(RUNNING_NAMED_MAX).map(|lock| v1::Blocker {
        kind: "lock".to_owned(),
        id: lock.id.to_string(),
        description: state.describe_lock_owner(lock),
    });
    let attached = state.attachments_in(domain).take(RUNNING_NAMED_MAX);
    let attached = attached.map(|at| {
        let shown = present::attachment(state, at);
        let description = format!("disk {} is {}", shown.disk, state.describe_attachment(at));
        v1::Blocker { kind: "attachment".to_owned(), id: at.token.to_string(), description }
    });
    locks.chain(attached).collect()
}

pub(crate) async fn rename_domain(core: &Core, request: v1::RenameDomainRequest) -> Result<MutationResult, Refusal> {
    let name = resolve::new_name(&request.new_name)?;
    let hash = RequestHash::of("domain-rename").text("domain", &request.domain).text("name", name.as_str());
    let resolve = |state: &_| {
        let domain = resolve::domain(state, &request.domain)?.id;
        Ok(Spec::Domain(DomainChange::Rename { domain, name }))
    };
    Mutation::parse(request.header, hash)?.begin(core, resolve).await
}

/// Removes a domain whose storage is lost from the catalog.
pub(crate) async fn forget_domain(core: &Core, request: v1::ForgetDomainRequest) -> Result<MutationResult, Refusal> {
    let reason = request.header.as_ref().map(|header| header.reason.as_str()).unwrap_or_default();
    if reason.is_empty() {
        let message = "a reason is required to forget a domain, to record why its disks are gone";
        return Err(Refusal::new(Class::Invalid, Reason::ReasonMissing, message)
            .hint(format!("sdm domain forget {0} --reason TEXT --confirm {0}", request.domain)));
    }
    let mutation = Mutation::parse(request.header, RequestHash::of("domain-forget").text("domain", &request.domain))?;
    let begun = mutation.begin(core, |state| {
        let domain = match resolve::domain(state, &request.domain) {
            Ok(known) => known.id,
            // A deleted domain has only garbage left, so only its id identifies it.
            Err(refusal) => {
                let id: DomainId = request.domain.parse().map_err(|_| refusal.clone())?;
                state.garbage_in(id).next().map(|_| id).ok_or(refusal)?
            }
        };
        Ok(Spec::Domain(DomainChange::Forget { domain }))
    });
    begun.await
}

/// Validates an attach request, and returns its domain id, name and former pool. The path of a block domain
/// becomes its first device.
pub(crate) fn parse_attach(
    request: &mut v1::AttachDomainRequest,
) -> Result<(DomainId, Option<Name>, Option<PoolId>), Refusal> {
    if is_device_path(&request.path) || (!request.path.is_empty() && !request.devices.is_empty()) {
        request.devices.insert(0, request.path.clone());
    }
    request.path = request.devices.first().unwrap_or(&request.path).clone();
    check_domain_path(&request.path)?;
    block::with_devices(RequestHash::of(""), &request.devices)?;
    // The nil id asks the worker for the only domain under the path.
    let id = if request.domain_id.is_empty() { Ok(DomainId::default()) } else { request.domain_id.parse() };
    let id = id.map_err(|_| {
        let message = format!("{} is not a valid domain id", quoted(&request.domain_id));
        Refusal::new(Class::Invalid, Reason::BadDomainId, message)
            .hint("the id is the name of the domain's directory under the path")
    })?;
    let name = if request.name.is_empty() { None } else { Some(resolve::new_name(&request.name)?) };
    let from_pool =
        (!request.from_pool_id.is_empty()).then(|| request.from_pool_id.parse()).transpose().map_err(|_| {
            let message = format!("{} is not a valid pool id", quoted(&request.from_pool_id));
            Refusal::new(Class::Invalid, Reason::BadRequest, message)
                .hint("use POOL_UUID from the domain's dom_md/metadata")
        })?;
    Ok((id, name, from_pool))
}

/// Attaches a detached domain.
pub(crate) async fn attach_domain(
    core: &Core,
    mut request: v1::AttachDomainRequest,
) -> Result<MutationResult, Refusal> {
    let (id, name, from_pool) = parse_attach(&mut request)?;
    let hash = RequestHash::of("domain-attach")
        .text("path", &request.path)
        .text("id", &id.to_string())
        .flag("local", request.local)
        .text("name", &request.name)
        .text("prefix", &request.rename_prefix);
    // Request hashes are stored, so a request without this field must keep its hash.
    let hash = if from_pool.is_some() { hash.text("from-pool", &request.from_pool_id) } else { hash };
    let hash = block::with_devices(hash, &request.devices)?;
    let mutation = Mutation::parse(request.header.clone(), sanlock::hash_attach(hash, &request))?;
    let call = Call::begin(core);
    let view = call.read().await?;
    // A retried request gets its recorded result, although the domain is no longer detached.
    let known = mutation.is_known(&view.state);
    let found = if known { None } else { Some(read_catalog(core, &view.state, &request, id).await?) };
    let warnings = found.as_ref().map(|found| found.warnings.clone()).unwrap_or_default();
    let begun = mutation.begin(core, |_| {
        let found = found.ok_or_else(|| {
            Refusal::new(
                Class::Unavailable,
                Reason::TryAgain,
                "the recorded result of this request expired during the retry",
            )
        })?;
        let attach = attached(&request, name, from_pool, found)?;
        Ok(Spec::Domain(DomainChange::Attach(Box::new(attach))))
    });
    let mut begun = begun.await?;
    if let Some(plan) = &mut begun.plan {
        plan.warnings.extend(warnings);
    }
    Ok(begun)
}

/// The head of a detached domain's catalog.
pub(super) struct FoundCatalog {
    /// Disks that differ from the storage are illegal in it.
    catalog: DomainCatalog,
    /// The hash of the text as it was read. The worker that takes the domain verifies that the mark still has this
    /// hash.
    blake3: String,
    /// One for each disk that differs.
    warnings: Vec<String>,
    /// Whether the attach also adopts disks that oVirt created or changed.
    adopts: bool,
    /// Set for a block domain.
    layout: Option<BlockLayout>,
    /// The worker that read it.
    pub worker: WorkerAddress,
}

pub(super) fn attached(
    request: &v1::AttachDomainRequest,
    name: Option<Name>,
    from_pool: Option<PoolId>,
    FoundCatalog { catalog, blake3, adopts, layout, .. }: FoundCatalog,
) -> Result<AttachDomain, Refusal> {
    let DomainCatalog { domain, name: old_name, mut contents, sections, detached_at, .. } = catalog;
    contents.sanlock = sanlock::for_attach(request, contents.sanlock);
    if !request.rename_prefix.is_empty() {
        if adopts {
            resolve::new_name(&format!("{}disk", request.rename_prefix))?;
        }
        for disk in &mut contents.disks {
            disk.name = resolve::new_name(&format!("{}{}", request.rename_prefix, disk.name))?;
        }
    }
    Ok(AttachDomain {
        domain,
        name: name.unwrap_or(old_name),
        path: layout.iter().flat_map(|layout| &layout.luns).next().map_or(&request.path, |lun| &lun.path).clone(),
        local: request.local,
        block: layout,
        contents,
        renamed: !request.rename_prefix.is_empty(),
        catalog: blake3,
        adoption: adopts.then_some(Adoption { from_pool }),
        more: (sections > 0 || adopts).then(|| MoreSections {
            sections,
            detached_at,
            prefix: request.rename_prefix.clone(),
        }),
    })
}

pub(crate) fn inspection(state: &State, request: &v1::AttachDomainRequest, id: DomainId) -> wire::InspectDomainRequest {
    let domain_id = id.to_string();
    let path = request.path.clone();
    let local = request.local;
    wire::InspectDomainRequest {
        domain: Some(wire::DomainTarget {
            domain_id,
            path,
            local,
            block: !request.devices.is_empty(),
            ..Default::default()
        }),
        devices: request.devices.clone(),
        pool_id: state.meta.pool_id.to_string(),
        free_too: true,
        compare_catalog: true,
        include_changed: state.adopts_changed_disks(),
        from_pool_id: request.from_pool_id.clone(),
        ..Default::default()
    }
}

/// Has a worker that owns the path read the catalog and compare it with the storage.
pub(super) async fn read_catalog(
    core: &Core,
    state: &State,
    request: &v1::AttachDomainRequest,
    id: DomainId,
) -> Result<FoundCatalog, Refusal> {
    state.refuse_suspended()?;
    let is_block = !request.devices.is_empty();
    refuse_known(state, id, is_block)?;
    let is_able = |worker: &&Worker| worker.takes_work() && (!is_block || worker.supports(LEVEL_9));
    let owners = || state.workers.values().filter(is_able).filter(|worker| worker.owns_path(&request.path));
    // An old worker takes a directory without a mark for a damaged one. The state refuses the attach if all are old.
    let has_new = owners().any(|worker| worker.supports(LEVEL_8));
    let owners = worker_call::addresses(owners().filter(|worker| !has_new || worker.supports(LEVEL_8)));
    let no_owner = || {
        Refusal::new(
            Class::Precondition,
            Reason::NoWorkerForPath,
            format!("no live worker owns the path {}", request.path),
        )
        .hint("start a worker whose --reach covers the path (sdm worker list --verbose)")
    };
    let mut last = no_owner();
    for (worker, address) in owners {
        let inspect = inspection(state, request, id);
        let call = worker_call::ask(core, worker, &address, async |mut client| client.inspect_domain(inspect).await);
        match call.await {
            Ok(page) => {
                let id = page.domain_id.parse().unwrap_or(id);
                refuse_known(state, id, is_block)?;
                // This page has no placements of a block domain, and only the first ones of a file domain.
                stamps::require_remembered(core, &page.images).await?;
                let blake3 =
                    (!page.catalog.is_empty()).then(|| blake3::hash(page.catalog.as_bytes()).to_hex().to_string());
                let mut catalog = parse_catalog(state, id, &page)?;
                let result = is_block.then(|| block::read_layout(&page.layout)).transpose()?;
                if page.catalog.is_empty() && result.as_ref().is_some_and(|result| result.has_sanlock) {
                    catalog.contents.sanlock = Some(sanlock::setting(0, None));
                }
                let layout = result.map(|result| result.layout);
                let findings = read_findings(&page.catalog_findings);
                let changed = mark_changed_disks_illegal(&mut catalog.contents, &findings, state.meta.clock_ms);
                let rereads = state.adopts_changed_disks() && !changed.is_empty();
                let effect = if rereads { "read again" } else { "illegal" };
                let warnings =
                    changed.iter().map(|(disk, why)| format!("disk {disk} would be {effect}: {why}")).collect();
                // Below that level, a domain with a catalog is attached as before. Any other is refused by the state.
                let may_adopt = state.meta.feature_level >= LEVEL_8 || blake3.is_none();
                let blake3 = blake3.unwrap_or_default();
                let adopts = rereads || (page.needs_adoption && may_adopt);
                return Ok(FoundCatalog { catalog, blake3, warnings, adopts, layout, worker: (worker, address) });
            }
            // Every worker that sees the domain would say the same, and one that does not see it would hide this.
            Err(refusal)
                if refusal.is_any(&[
                    Reason::DomainTaken,
                    Reason::DomainNotSupported,
                    Reason::DomainNotDetached,
                    Reason::LunInUse,
                ]) =>
            {
                return Err(refusal);
            }
            // A worker of the first release does not search the path.
            Err(refusal) if refusal.reason == Reason::DomainMissing && request.domain_id.is_empty() && !is_block => {
                last = refusal.hint("pass the domain's own directory, PATH/ID");
            }
            Err(refusal) => last = refusal,
        }
    }
    Err(last)
}

fn refuse_known(state: &State, id: DomainId, is_block: bool) -> Result<(), Refusal> {
    if is_block {
        state.refuse_forgotten_luns(id)?;
    } else {
        state.refuse_forgotten(id)?;
    }
    let Some(known) = state.domains.get(&id) else { return Ok(()) };
    let message = format!("domain {id} is already attached as {}", known.name);
    let name = &known.name;
    let hint = if is_block {
        format!(
            "sdm domain show {name}; if the array has restored its LUNs to before the attach, do not forget the \
             domain: attach them in a temporary cluster, stop that cluster, and run `sdm domain accept {name}` here"
        )
    } else {
        format!("sdm domain show {name}")
    };
    Err(Refusal::new(Class::Conflict, Reason::DomainExists, message).hint(hint))
}

/// The catalog of a domain that only oVirt has used. The domain keeps oVirt's name if that is valid here.
fn empty_catalog(state: &State, id: DomainId, description: &str) -> Result<DomainCatalog, Refusal> {
    let name =
        resolve::new_name(description).or_else(|_| resolve::new_name(&format!("ovirt-{:.8}", id.to_string())))?;
    Ok(DomainCatalog {
        version: state.domain_catalog_version(),
        pool: state.meta.pool_id,
        cluster: state.cluster_id(),
        epoch: state.meta.epoch,
        domain: id,
        detached_at: 0,
        name,
        contents: Default::default(),
        section: 0,
        sections: 0,
    })
}

fn parse_catalog(state: &State, id: DomainId, page: &wire::InspectDomainResponse) -> Result<DomainCatalog, Refusal> {
    use wire::inspect_domain_response::State as Found;
    let ours = page.state() == Found::Ours;
    let half_taken = ours && page.cluster_id == state.cluster_id().to_string() && !state.domains.contains(&id);
    if ours && !half_taken {
        let message = format!("domain {id} is not detached: it belongs to cluster {}", page.cluster_id);
        let restored = state.meta.restored.as_ref();
        let before = restored.is_some_and(|at| at.ancestors.iter().any(|id| id.to_string() == page.cluster_id));
        let hint = if before {
            "this cluster was restored from a backup of that cluster; if that cluster is gone, take the domain over: sdm \
             backup reconcile --add-domain DIR"
                .to_owned()
        } else {
            "detach the domain from that cluster first: sdm domain maintenance NAME, sdm domain detach NAME".to_owned()
        };
        return Err(Refusal::new(Class::Precondition, Reason::DomainNotDetached, message).hint(hint));
    }
    if page.catalog.is_empty() && page.needs_adoption {
        return empty_catalog(state, id, &page.description);
    }
    if page.catalog.is_empty() {
        let message = format!("domain {id} contains no catalog of its disks");
        let hint = match page.state() {
            Found::Free => {
                "upgrade the workers that reach it (sdm worker list), which can then adopt its disks".to_owned()
            }
            _ => format!("import each of its disks instead: {IMPORT_CHAIN_HINT}"),
        };
        return Err(Refusal::new(Class::Unsupported, Reason::NoDomainCatalog, message).hint(hint));
    }
    let bad = |why: String| {
        let message = format!("cannot read the catalog stored in domain {id}: {why}");
        Refusal::new(Class::Precondition, Reason::BadDomainCatalog, message).hint("the domain was not changed")
    };
    let catalog: DomainCatalog = serde_json::from_str(&page.catalog).map_err(|error| bad(error.to_string()))?;
    if catalog.version > state.domain_catalog_version() {
        let why = format!("a newer release wrote it, in version {}", catalog.version);
        return Err(bad(why).hint("upgrade all members of this cluster (sdm status), then retry"));
    }
    if catalog.version == 0 || catalog.domain != id || catalog.section != 0 {
        let DomainCatalog { version, domain, section, .. } = catalog;
        return Err(bad(format!("unexpected header: version {version}, domain {domain}, piece {section}")));
    }
    Ok(catalog)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use wire::inspect_domain_response::State as Found;

    fn page(sample: &Sample, found: Found, catalog: &str) -> wire::InspectDomainResponse {
        let cluster_id = sample.state.cluster_id().to_string();
        wire::InspectDomainResponse {
            cluster_id,
            state: found.into(),
            catalog: catalog.to_owned(),
            ..Default::default()
        }
    }

    fn reason(sample: &Sample, id: DomainId, page: &wire::InspectDomainResponse) -> String {
        parse_catalog(&sample.state, id, page).unwrap_err().reason
    }

    #[test]
    fn only_detached_domain_with_catalog_can_be_attached() {
        let sample = Sample::with_disk();
        let known = sample.domain("nfs1").id;
        assert_eq!(reason(&sample, known, &page(&sample, Found::Ours, "")), "DOMAIN_NOT_DETACHED");
        let id = DomainId::derive("test", &[]);
        let mut others = page(&sample, Found::Ours, "{}");
        others.cluster_id = "0f0f0f0f-1111-4222-8333-444444444444".to_owned();
        assert_eq!(reason(&sample, id, &others), "DOMAIN_NOT_DETACHED");
        assert_eq!(reason(&sample, id, &page(&sample, Found::Free, "")), "NO_DOMAIN_CATALOG");
        assert_eq!(reason(&sample, id, &page(&sample, Found::Released, "{")), "BAD_DOMAIN_CATALOG");
        let catalog = DomainCatalog {
            version: sample.state.domain_catalog_version(),
            pool: sample.state.meta.pool_id,
            cluster: sample.state.cluster_id(),
            epoch: 1,
            domain: id,
            detached_at: 7,
            name: "nfs9".parse().unwrap(),
            contents: Default::default(),
            section: 0,
            sections: 0,
        };
        let text = serde_json::to_string(&catalog).unwrap();
        assert_eq!(parse_catalog(&sample.state, id, &page(&sample, Found::Released, &text)), Ok(catalog.clone()));
        // An attach that this cluster started and did not finish.
        assert_eq!(parse_catalog(&sample.state, id, &page(&sample, Found::Ours, &text)), Ok(catalog));
        assert_eq!(reason(&sample, known, &page(&sample, Found::Released, &text)), "BAD_DOMAIN_CATALOG");
    }

    #[test]
    fn a_path_in_dev_is_a_lun_unless_it_is_a_directory_in_memory() {
        let devices = |path: &str| {
            let mut request = v1::AttachDomainRequest { path: path.into(), ..Default::default() };
            parse_attach(&mut request).unwrap();
            request.devices
        };
        assert_eq!(devices("/dev/mapper/san1"), ["/dev/mapper/san1"]);
        assert!(["/dev/shm", "/dev/shm/images", "/devices"].into_iter().all(|path| devices(path).is_empty()));
    }
}
