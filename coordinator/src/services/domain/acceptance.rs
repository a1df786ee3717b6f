//! Decides whether this cluster may accept LUNs, and under which identity (docs/adr/0040).

use super::block::with_devices;
use super::luns::bad_answer;
use super::luns::query;
use super::sanlock;
use crate::consensus::core::Core;
use crate::gateway::is_bounded;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use futures_util::future::BoxFuture;
use sdm_proto::block::BlockLayout;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PoolId;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::Location;
use sdm_proto::order::AcceptedLuns;
use sdm_proto::order::LunAnswer;
use sdm_proto::order::LunIdentity;
use sdm_proto::order::LunQuery;
use sdm_proto::order::Renaming;
use sdm_proto::order::StoredDisk;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::block::is_accepting;
use sdm_state::shared_storage::renaming::unproven_volumes;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::AcceptDomain;
use sdm_state::tables::txn::domain_spec::DomainChange;
use uuid::Uuid;

pub(crate) async fn accept_luns(core: &Core, request: v1::AcceptLunsRequest) -> Result<MutationResult, Refusal> {
    let mut hash = request_hash(&request)?;
    // A request without it keeps the hash that release 0.4 gave it.
    if request.reconcile {
        hash = hash.flag("reconcile", true);
    }
    let mutation = Mutation::parse(request.header.clone(), hash)?;
    let view = Call::begin(core).read().await?;
    let found = examine(core, &view.state, &request).await;
    let spec = |_: &State| {
        let accept = Box::new(found?.0);
        Ok(if request.reconcile {
            Spec::Task(Box::new(Goal::Accept(accept)))
        } else {
            Spec::Domain(DomainChange::Accept(accept))
        })
    };
    mutation.begin(core, spec).await
}

/// It also checks the devices.
pub(super) fn request_hash(request: &v1::AcceptLunsRequest) -> Result<RequestHash, Refusal> {
    let hash = RequestHash::of("domain-accept")
        .text("domain", &request.domain)
        .flag("clone", request.clone)
        .flag("lost", request.lost)
        .text("from-pool", &request.from_pool_id)
        .flag("no-sanlock", request.no_sanlock);
    with_devices(hash, &request.devices)
}

/// The root of a query about devices whose domain is not known.
pub(super) fn root_of(state: &State, devices: &[String]) -> DomainRoot {
    state.root_at(DomainId::default(), Location::Block { device: devices.first().cloned().unwrap_or_default() })
}

pub(super) async fn examine(
    core: &Core,
    state: &State,
    request: &v1::AcceptLunsRequest,
) -> Result<(AcceptDomain, LunIdentity), Refusal> {
    let known = match resolve::domain(state, &request.domain) {
        Err(refusal) if refusal.class == Class::NotFound && !request.devices.is_empty() => None,
        found => Some(found?),
    };
    let mut devices = request.devices.clone();
    if let Some(domain) = known {
        let Some(block) = &domain.block else {
            let message = format!("domain {} is a file domain, and has no LUNs", domain.name);
            return Err(Refusal::new(Class::Precondition, Reason::StorageUnsupported, message).hint("sdm domain list"));
        };
        if devices.is_empty() {
            devices = block
                .layout
                .luns
                .iter()
                .filter(|lun| !block.is_missing(&lun.wwid))
                .map(|lun| lun.path.clone())
                .collect();
        }
    }
    let identity = read_identity(core, state, devices).await?;
    if !is_bounded(&BlockLayout { luns: identity.luns.clone(), ..identity.layout.clone() }) {
        return Err(bad_answer());
    }
    Ok((decide(state, request, known, &identity)?, *identity))
}

/// The acceptance with the volumes that need new ids. The leader reads the LUNs for it, because that can take longer
/// than a client waits for an answer.
pub(crate) fn with_renaming(core: Core, mut accept: AcceptDomain) -> BoxFuture<'static, Result<AcceptDomain, Refusal>> {
    Box::pin(async move {
        let view = core.view();
        let state = &view.state;
        let devices: Vec<String> = accept.found.luns.iter().map(|lun| lun.path.clone()).collect();
        let identity = read_identity(&core, state, devices.clone()).await?;
        if identity.pending_domain.is_some() {
            // The header has the list of the interrupted acceptance, and an older worker would ignore it.
            accept.found.renaming = Some(Renaming { salt: random_id(), volumes: Default::default() });
            return Ok(accept);
        }
        // A clone replaces all ids.
        if identity.domain != accept.domain.uuid() {
            return Ok(accept);
        }
        let volumes = unproven_volumes(state, &accept, &read_disks(&core, state, &devices).await?)?;
        accept.found.renaming = (!volumes.is_empty()).then(|| Renaming { salt: random_id(), volumes });
        Ok(accept)
    })
}

async fn read_identity(core: &Core, state: &State, devices: Vec<String>) -> Result<Box<LunIdentity>, Refusal> {
    let root = root_of(state, &devices);
    let answer = query(core, state, root, LunQuery::Identity { devices, needs_absence: false }).await?;
    let LunAnswer::Identity(identity) = answer else { return Err(bad_answer()) };
    Ok(identity)
}

pub(super) async fn read_disks(core: &Core, state: &State, devices: &[String]) -> Result<Vec<StoredDisk>, Refusal> {
    let mut stored: Vec<StoredDisk> = Vec::new();
    loop {
        let after = stored.last().map(|disk| disk.placement);
        let page = LunQuery::Disks { devices: devices.to_vec(), after };
        let LunAnswer::Disks { disks, is_last } = query(core, state, root_of(state, devices), page).await? else {
            return Err(bad_answer());
        };
        stored.extend(disks);
        if is_last {
            return Ok(stored);
        }
        if stored.last().map(|disk| disk.placement) <= after {
            return Err(bad_answer());
        }
    }
}

fn random_id() -> Uuid {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid()
}

/// Whether this cluster owns the LUNs, or descends from their owner. Their tokens are then all older than its own.
fn is_own(state: &State, identity: &LunIdentity) -> bool {
    let cluster = ClusterId::from_uuid(identity.cluster);
    let is_ancestor = state.meta.restored.as_ref().is_some_and(|restored| restored.ancestors.contains(&cluster));
    cluster == state.cluster_id() || (is_ancestor && identity.epoch < state.meta.epoch)
}

/// The number of LUNs that have another WWID than the header records.
fn count_copies(identity: &LunIdentity) -> usize {
    identity.luns.iter().zip(&identity.layout.luns).filter(|(lun, former)| lun.wwid != former.wwid).count()
}

fn decide(
    state: &State,
    request: &v1::AcceptLunsRequest,
    known: Option<&Domain>,
    identity: &LunIdentity,
) -> Result<AcceptDomain, Refusal> {
    let found_id = DomainId::from_uuid(identity.pending_domain.unwrap_or(identity.domain));
    let is_own = is_own(state, identity);
    if let Some(domain) = known {
        require_same_domain(state, request, domain, identity, found_id)?;
    }
    // An interrupted clone keeps the id that some of its records already have.
    let is_new_clone = request.clone && known.is_none() && identity.pending_domain.is_none();
    if let Some(other) = state.domains.get(&found_id)
        && known.is_none()
        && !is_new_clone
    {
        let name = &other.name;
        let hint =
            format!("add --clone to keep both; or, if these LUNs replace those of {name}, name that domain instead");
        let message = format!("the LUNs hold domain {name}, which this cluster has");
        return Err(Refusal::new(Class::Conflict, Reason::DomainExists, message).hint(hint));
    }
    let is_clone = is_new_clone || found_id.uuid() != identity.domain;
    if !is_own {
        require_right_to_take(request, identity, is_clone && request.clone)?;
    }
    require_one_set(state, request, known, identity)?;
    let found = AcceptedLuns {
        luns: identity.luns.clone(),
        cluster: identity.cluster,
        generation: identity.generation,
        signature: (is_new_clone || !is_own).then(random_id),
        needs_absence: !is_own && !is_clone,
        renaming: None,
    };
    Ok(AcceptDomain {
        domain: if is_new_clone { DomainId::from_uuid(random_id()) } else { found_id },
        found,
        name: match known {
            Some(domain) => domain.name.clone(),
            None => resolve::new_name(&request.domain)?,
        },
        sanlock: (!request.no_sanlock).then(|| sanlock::setting(0, None)),
    })
}

/// Only the first LUN names the owner. So a copy of it says nothing about the other originals, which another cluster may
/// have taken since, unless this cluster still reaches the original too.
fn require_one_set(
    state: &State,
    request: &v1::AcceptLunsRequest,
    known: Option<&Domain>,
    identity: &LunIdentity,
) -> Result<(), Refusal> {
    let refusal = |reason, message: String| Refusal::new(Class::Precondition, reason, message);
    if let Some(lun) = identity.absent.first()
        && !request.lost
    {
        let message = format!(
            "the domain has another LUN, which was at `{}` and had the WWID {}",
            lun.path.escape_debug(),
            lun.wwid.escape_debug()
        );
        return Err(refusal(Reason::LunMissing, message).hint(
            "name every LUN with --device, also one that was drained since; if that one will never return, add --lost",
        ));
    }
    let is_copy =
        identity.luns.first().zip(identity.layout.luns.first()).is_some_and(|(lun, former)| lun.wwid != former.wwid);
    let is_proven = known.is_some_and(|domain| {
        let own = domain.block.as_ref().map_or(&[][..], |block| &block.layout.luns);
        let has_originals = identity.layout.luns == own && state.workers_reaching(domain.id).next().is_some();
        let is_repetition = identity.luns == own && is_accepting(state, domain.id);
        has_originals || is_repetition
    });
    if is_copy && count_copies(identity) < identity.luns.len() && !is_proven {
        let message =
            "the first LUN is a copy, but another one is an original, whose owner is therefore unknown".to_owned();
        return Err(
            refusal(Reason::LunCloned, message).hint("name a copy of every LUN, or present the original first LUN too")
        );
    }
    Ok(())
}

fn require_same_domain(
    state: &State,
    request: &v1::AcceptLunsRequest,
    domain: &Domain,
    identity: &LunIdentity,
    found_id: DomainId,
) -> Result<(), Refusal> {
    let name = &domain.name;
    let is_repetition = is_accepting(state, domain.id) && count_copies(identity) == 0;
    if request.clone && !is_repetition {
        let message = format!("domain {name} already exists");
        let hint = format!(
            "give the clone a name of its own; if the array has refreshed the clone {name}, first \
             run `sdm domain forget {name}`"
        );
        return Err(Refusal::new(Class::Conflict, Reason::DomainExists, message).hint(hint));
    }
    if domain.id != found_id {
        let found = identity.name.escape_debug();
        let message = format!("the LUNs hold domain {found} ({found_id}), and not domain {name} ({})", domain.id);
        return Err(Refusal::new(Class::Precondition, Reason::DomainMissing, message)
            .hint("check the devices, or choose a new name"));
    }
    Ok(())
}

/// Another cluster never writes to a copy. An original needs the operator's word, and a silent lockspace proves nothing
/// about an original if it is on a copy.
fn require_right_to_take(
    request: &v1::AcceptLunsRequest,
    identity: &LunIdentity,
    is_clone: bool,
) -> Result<(), Refusal> {
    let LunIdentity { pool, cluster, .. } = identity;
    let denied = |message: String| Refusal::new(Class::Denied, Reason::OtherClustersDomain, message);
    let copies = count_copies(identity);
    if copies < identity.luns.len() && (is_clone || copies > 0) {
        let message = format!("some of the LUNs are not copies, but the originals of cluster {cluster}");
        return Err(denied(message).hint("name a copy of every LUN, or take all originals over without --clone"));
    }
    if !is_clone && request.from_pool_id.trim().parse::<PoolId>().ok() != Some(PoolId::from_uuid(*pool)) {
        let message = format!("domain {} belongs to cluster {cluster} of pool {pool}", identity.name.escape_debug());
        return Err(denied(message).hint(format!(
            "if that cluster still exists, detach the domain there, or accept a copy with --clone; if it is lost and all of \
             its hosts and VMs are stopped, add: --from-pool {pool}"
        )));
    }
    Ok(())
}
