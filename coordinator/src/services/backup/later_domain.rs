//! Adds a file domain to the catalog that the old cluster has created or attached after the backup. The reconciliation then
//! takes it over and adopts its disks, as in any other domain.

use crate::consensus::core::Core;
use crate::request::resolve;
use crate::request::worker_call;
use crate::services::backup::steps::propose_step;
use crate::services::domain::lifecycle::inspection;
use crate::services::domain::lifecycle::parse_attach;
use sdm_proto::ids::ClusterId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::tables::cluster::restore::Reconcile;

/// `from` has the clusters whose domains may be taken.
pub(super) async fn add(core: &Core, state: &State, later: v1::LaterDomain, from: &[ClusterId]) -> Result<(), Refusal> {
    let v1::LaterDomain { path, domain_id, local } = later;
    let mut request = v1::AttachDomainRequest { path, domain_id, local, ..Default::default() };
    let (id, ..) = parse_attach(&mut request)?;
    if !request.devices.is_empty() {
        return Err(Refusal::new(Class::Invalid, Reason::BadPath, "only a file domain can be added by its path")
            .hint("after the release, take the LUNs over with `sdm domain accept`"));
    }
    let page =
        read(core, state, wire::InspectDomainRequest { compare_catalog: false, ..inspection(state, &request, id) })
            .await?;
    let domain = page.domain_id.parse().unwrap_or(id);
    if state.domains.contains(&domain) {
        return Ok(());
    }
    if page.state() != wire::inspect_domain_response::State::Ours {
        return Err(Refusal::new(
            Class::Precondition,
            Reason::DomainReleased,
            format!("no cluster owns domain {domain}"),
        )
        .hint("after the release, attach it with `sdm domain attach`"));
    }
    if from.iter().all(|cluster| cluster.to_string() != page.cluster_id) {
        let message =
            format!("domain {domain} belongs to cluster {}, which is no ancestor of this one", page.cluster_id);
        let hint = format!("if that cluster is permanently gone, add --take-from {}", page.cluster_id);
        return Err(Refusal::new(Class::Denied, Reason::OtherClustersDomain, message).hint(hint));
    }
    let name = match resolve::new_name(&page.description) {
        Ok(name) if state.domains.values().all(|other| other.name != name) => name,
        Ok(_) | Err(_) => resolve::new_name(&format!("recovered-{:.8}", domain.to_string()))?,
    };
    let step = Reconcile::AddDomain { domain, name, path: request.path, local };
    propose_step(core, Command::Reconcile(step)).await.map(drop)
}

/// Asks the workers that own the path, until one answers.
async fn read(
    core: &Core,
    state: &State,
    request: wire::InspectDomainRequest,
) -> Result<wire::InspectDomainResponse, Refusal> {
    let path = request.domain.as_ref().map(|domain| domain.path.as_str()).unwrap_or_default();
    let mut last =
        Refusal::new(Class::Precondition, Reason::NoWorkerForPath, format!("no live worker owns the path {path}"))
            .hint("start a worker whose --reach covers the path (sdm worker list --verbose)");
    let owners = state.workers.values().filter(|worker| worker.is_live() && worker.owns_path(path));
    for (worker, address) in worker_call::addresses(owners) {
        let request = request.clone();
        match worker_call::ask(core, worker, &address, async |mut client| client.inspect_domain(request).await).await {
            Ok(page) => return Ok(page),
            Err(refusal) => last = refusal,
        }
    }
    Err(last)
}
