//! Reconciles a restored cluster with its storage. Workers read every domain, the epoch is raised above all epochs
//! found, each domain is taken over, and then disks that are newer than the backup are adopted. Every step is
//! idempotent, so an interrupted reconciliation can be restarted on any member.
//!
//! A block domain is read again after its takeover. Until then the old cluster can claim extents, and every extent that
//! the reading does not show becomes free.
//!
//! The same steps read a domain that has accepted LUNs, in any cluster. Its transaction has taken it over already.

use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::resolve;
use crate::request::worker_call;
use crate::request::worker_call::WorkerAddress;
use crate::request::worker_call::target;
use crate::services::backup::inventory::DomainInventory;
use crate::services::backup::later_domain;
use crate::services::backup::recovery::Choices;
use crate::services::backup::recovery::Recovery;
use crate::services::backup::steps::propose_step;
use crate::services::backup::steps::step_in;
use crate::services::domain::records::differences;
use crate::services::domain::sanlock;
use futures_util::stream::StreamExt;
use sdm_proto::batches::batches;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::WorkerId;
use sdm_proto::location::Location;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::text::shell_word;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::reconcile_response::Message;
use sdm_raft_store::StateView;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::records;
use sdm_state::shared_storage::records::Differences;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::cluster::restore::MARKED_DISKS_MAX;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::shared_storage::extents::Acceptance;
use sdm_state::tables::shared_storage::extents::AcceptanceStage;
use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::Status;

/// Domains that are read concurrently.
const CONCURRENT_READS: usize = 4;

/// A change can have two names, so an entry takes fewer changes than volumes.
const CHANGES_PER_ENTRY: usize = 256;

/// The most clusters that `--take-from` may name.
const TAKE_FROM_MAX: usize = 64;

type Outgoing = mpsc::Sender<Result<v1::ReconcileResponse, Status>>;

pub(crate) struct Reconciliation {
    core: Core,
    view: Arc<StateView>,
    dry_run: bool,
    /// Clusters that domains may be taken from.
    from: Vec<ClusterId>,
    choices: Choices,
    domains: Vec<Domain>,
    /// Those of them that were read, and that this cluster may take.
    read_domains: BTreeSet<DomainId>,
}

/// The result of reading one domain.
struct DomainResult {
    domain: Domain,
    outcome: Result<(DomainInventory, WorkerAddress), Refusal>,
}

impl Reconciliation {
    pub(crate) async fn begin(core: Core, request: v1::ReconcileRequest) -> Result<Self, Refusal> {
        let mut view = Call::begin(&core).read().await?;
        view.state.refuse_rolled_back()?;
        let from = takeable_clusters(&view.state, &request.take_from_cluster_ids)?;
        if request.add_domain.is_some() && request.dry_run {
            return Err(Refusal::new(Class::Invalid, Reason::Usage, "a dry run cannot add a domain"));
        }
        if let Some(later) = request.add_domain
            && view.state.meta.restored.is_some()
        {
            later_domain::add(&core, &view.state, later, &from).await?;
            view = Call::begin(&core).read().await?;
        }
        let restored = view.state.meta.restored.as_ref();
        let mut domains: Vec<Domain> = match request.domain.as_str() {
            "" => view.state.domains.values().cloned().collect(),
            name => vec![resolve::domain(&view.state, name)?.clone()],
        };
        domains.retain(|domain| restored.is_some() || block::acceptance(&view.state, domain.id).is_some());
        if restored.is_none() && domains.is_empty() {
            let message = "cannot reconcile: this cluster was not restored from a backup";
            return Err(Refusal::new(Class::Precondition, Reason::NotRestored, message).hint(
                "reconcile applies to a cluster created by `sdm backup restore`; check that --endpoints \
                     names its members; after an array has restored a LUN, use `sdm domain accept`",
            ));
        }
        let adopt = parse_ids(&request.adopt_placement_ids)?;
        let mut discard = parse_ids(&request.discard_placement_ids)?;
        // The request may be a repetition.
        discard.retain(|id| view.state.garbage.values().all(|row| row.placement != Some(*id)));
        Ok(Self {
            core,
            view,
            dry_run: request.dry_run,
            from,
            choices: Choices { adopt, discard },
            domains,
            read_domains: BTreeSet::new(),
        })
    }

    /// Runs the reconciliation and streams the result for each domain.
    pub(crate) async fn run(mut self, to: Outgoing) {
        let last = match self.all(&to).await {
            Ok(summary) => Ok(v1::ReconcileResponse { message: Some(Message::Summary(summary)) }),
            Err(refusal) => Err(to_status(&refusal)),
        };
        // The client may have disconnected.
        let _ = to.send(last).await;
    }

    /// The readings of accepted LUNs are compared with a state that has no old maps and no old garbage.
    async fn forget_old_maps(&mut self) -> Result<(), Refusal> {
        for domain in self.domains.iter().map(|domain| domain.id) {
            while let Some(Acceptance { token, stage: AcceptanceStage::Forgetting, .. }) =
                block::acceptance(&self.view.state, domain)
            {
                let command =
                    Command::ReconcileAccepted { domain, acceptance: token, step: Reconcile::Forget { domain } };
                self.view = propose_step(&self.core, command).await?.view;
            }
        }
        self.domains =
            self.domains.iter().filter_map(|domain| self.view.state.domains.get(&domain.id)).cloned().collect();
        Ok(())
    }

    async fn all(&mut self, to: &Outgoing) -> Result<v1::ReconcileSummary, Refusal> {
        if !self.dry_run {
            self.forget_old_maps().await?;
        }
        let (hidden, domains): (Vec<Domain>, Vec<Domain>) =
            self.domains.iter().cloned().partition(|domain| domain.state.is_hidden());
        let mut read: Vec<DomainResult> = futures_util::stream::iter(domains)
            .map(|domain| async {
                let state = &self.view.state;
                let is_final =
                    self.dry_run || !block::is_unmapped(state, domain.id) || block::is_accepting(state, domain.id);
                let outcome = self.read(&domain, is_final).await;
                DomainResult { domain, outcome }
            })
            .buffer_unordered(CONCURRENT_READS)
            .collect()
            .await;
        let is_usable =
            |result: &&DomainResult| result.outcome.as_ref().is_ok_and(|(reading, _)| self.may_take(reading.cluster));
        self.read_domains = read.iter().filter(is_usable).map(|result| result.domain.id).collect();
        for (reading, _) in read.iter_mut().filter_map(|result| result.outcome.as_mut().ok()) {
            reading.compare_metadata(&self.view.state, &self.read_domains);
        }
        if !self.choices.adopt.is_empty() || !self.choices.discard.is_empty() {
            // A wrong choice must change nothing.
            let mut preview = Recovery::default();
            for result in &read {
                self.add_candidates(&mut preview, result);
            }
            preview.check_choices(&self.choices)?;
        }
        if !self.dry_run {
            self.raise_epoch(&read).await?;
        }
        let mut recovery = Recovery::default();
        let mut adopted = 0;
        let domains = read.len() as u64;
        let mut failed = 0;
        let mut accepted = Vec::new();
        for mut result in read {
            let domain = &result.domain;
            let report = match &mut result.outcome {
                Ok((reading, _)) if self.dry_run => reading.report(domain, "read"),
                Ok((reading, worker)) => match self.adopt_domain(domain, reading, worker).await {
                    Ok(()) => reading.report(domain, "adopted"),
                    Err(refusal) => with_refusal(reading.report(domain, "failed"), refusal),
                },
                Err(refusal) => with_refusal(unread(domain), with_detach_hint(domain, refusal.clone())),
            };
            if block::is_accepting(&self.view.state, domain.id) && report.state == "adopted" {
                accepted.push(domain.id);
            }
            self.add_candidates(&mut recovery, &result);
            adopted += u64::from(report.state == "adopted");
            failed += u64::from(report.state == "failed");
            let message = v1::ReconcileResponse { message: Some(Message::Domain(report)) };
            if to.send(Ok(message)).await.is_err() {
                return Err(Refusal::new(Class::Aborted, Reason::NobodyListens, "the client disconnected"));
            }
        }
        for domain in &hidden {
            let message = v1::ReconcileResponse { message: Some(Message::Domain(left_out(domain))) };
            let _ = to.send(Ok(message)).await;
        }
        recovery.check_choices(&self.choices)?;
        for disk in recovery.run(&self.core, &self.view.state, &self.choices, self.dry_run).await? {
            let _ = to.send(Ok(v1::ReconcileResponse { message: Some(Message::Disk(disk)) })).await;
        }
        // The cluster is not suspended, so these domains stay unmapped until their disks have the right chains.
        for domain in accepted {
            self.propose_in(domain, Reconcile::Mapped { domain }).await?;
        }
        let view = self.core.view();
        let state = &view.state;
        Ok(v1::ReconcileSummary {
            suspended: state.is_suspended(),
            epoch: state.meta.epoch,
            domains,
            adopted,
            failed,
            illegal_disks: state.disks.values().filter(|disk| !state.is_legal(disk)).count() as u64,
            revision: state.applied_index(),
            backup_cluster_id: self.backup_cluster().map(|id| id.to_string()).unwrap_or_default(),
        })
    }

    fn add_candidates(&self, recovery: &mut Recovery, DomainResult { domain, outcome }: &DomainResult) {
        if let Some((reading, _)) = outcome.as_ref().ok().filter(|(reading, _)| self.may_take(reading.cluster)) {
            recovery.add(&self.view.state, domain, reading);
        }
    }

    fn backup_cluster(&self) -> Option<ClusterId> {
        self.view.state.meta.restored.as_ref()?.ancestors.last().copied()
    }

    /// Raises the epoch above that of every domain that will be taken over.
    async fn raise_epoch(&self, read: &[DomainResult]) -> Result<(), Refusal> {
        let own = self.view.state.cluster_id();
        let needed = |(reading, _): &(DomainInventory, WorkerAddress)| {
            let above = u64::from(reading.cluster != own);
            self.may_take(reading.cluster).then(|| reading.epoch.saturating_add(above))
        };
        let found = read.iter().filter_map(|read| read.outcome.as_ref().ok());
        let Some(epoch) = found.filter_map(needed).max().filter(|epoch| *epoch > self.view.state.meta.epoch) else {
            return Ok(());
        };
        tracing::warn!(epoch, "raising the epoch above the epoch found on the storage");
        self.propose(Reconcile::RaiseEpoch { epoch }).await
    }

    fn may_take(&self, cluster: ClusterId) -> bool {
        cluster == self.view.state.cluster_id() || self.from.contains(&cluster)
    }

    /// Reads a domain, page by page, through the first worker that can. Only a final reading scans the owner records.
    async fn read(&self, domain: &Domain, is_final: bool) -> Result<(DomainInventory, WorkerAddress), Refusal> {
        let workers = worker_call::owners(&self.view.state, domain);
        self.try_workers(domain, workers, |worker, address| async move {
            let name = self.view.state.worker_label(worker);
            let mut reading = DomainInventory::begin(&self.view.state, domain.id, name);
            let mut after = String::new();
            loop {
                let request = wire::InspectDomainRequest {
                    domain: Some(target(domain)),
                    pool_id: self.view.state.meta.pool_id.to_string(),
                    after: after.clone(),
                    volumes: true,
                    ..Default::default()
                };
                let within = worker_call::page_within(domain);
                let page = worker_call::ask_for(within, &self.core, worker, &address, async |mut client| {
                    client.inspect_domain(request).await
                })
                .await?;
                // The cursor must increase from page to page, so the loop ends if a faulty worker repeats a page.
                let next = page.next_after.clone();
                reading.add_page(&self.view.state, page)?;
                if next <= after {
                    break;
                }
                after = next;
            }
            let mut reading = reading.finish(&self.view.state);
            let worker = (worker, address);
            if is_final {
                let differences = differences(&self.core, &self.view, domain, &worker).await?;
                reading.add_differences(&self.view.state, domain, differences);
            }
            Ok((reading, worker))
        })
        .await
    }

    /// Records the findings in the catalog, and writes this cluster's id and epoch to the domain.
    async fn adopt_domain(
        &self,
        domain: &Domain,
        reading: &mut DomainInventory,
        worker: &WorkerAddress,
    ) -> Result<(), Refusal> {
        self.check_owner(domain, reading)?;
        if block::is_accepting(&self.view.state, domain.id) {
            // This is refused unless the old maps are gone.
            self.propose_in(domain.id, Reconcile::Maps { domain: domain.id, placements: Vec::new() }).await?;
            self.record_maps(domain, &reading.differences).await?;
            return self.record_volumes(domain.id, reading).await;
        }
        // In a cluster that was not restored, a later reconcile only decides disks.
        if self.view.state.meta.restored.is_none() {
            return Ok(());
        }
        // This comes first, because the takeover erases who the owner was.
        self.hold_garbage_of_sibling(domain.id, reading.cluster).await?;
        let epoch = if block::is_unmapped(&self.view.state, domain.id) {
            let epoch = self.take_over(domain, worker).await?;
            let (mut second, _) = self.read(domain, true).await?;
            if second.cluster != self.view.state.cluster_id() {
                let message = format!("cluster {} took domain {} over at the same time", second.cluster, domain.name);
                return Err(Refusal::new(Class::Denied, Reason::OtherClustersDomain, message)
                    .hint("two clusters were restored from one backup: keep only one of them"));
            }
            // The report names the owner that was found.
            second.cluster = reading.cluster;
            second.epoch = reading.epoch;
            second.compare_metadata(&self.view.state, &self.read_domains);
            *reading = second;
            self.record_maps(domain, &reading.differences).await?;
            self.record_volumes(domain.id, reading).await?;
            self.propose_in(domain.id, Reconcile::Mapped { domain: domain.id }).await?;
            epoch
        } else {
            self.record_volumes(domain.id, reading).await?;
            self.take_over(domain, worker).await?
        };
        self.propose(Reconcile::Adopted { domain: domain.id, epoch }).await
    }

    /// Garbage never returns within one line of restores, but another line may have had it as a disk.
    async fn hold_garbage_of_sibling(&self, domain: DomainId, owner: ClusterId) -> Result<(), Refusal> {
        let view = self.core.view();
        let state = &view.state;
        let is_ancestor = state.meta.restored.as_ref().is_some_and(|restored| restored.ancestors.contains(&owner));
        if is_ancestor || owner == state.cluster_id() || state.meta.feature_level < LEVEL_11 {
            return Ok(());
        }
        let unheld: Vec<_> = state.garbage_in(domain).filter(|row| !row.awaits_operator()).map(|row| row.id).collect();
        for garbage in unheld.chunks(MARKED_DISKS_MAX) {
            self.propose(Reconcile::HoldGarbage { garbage: garbage.to_vec() }).await?;
        }
        Ok(())
    }

    fn check_owner(&self, domain: &Domain, reading: &DomainInventory) -> Result<(), Refusal> {
        if !self.may_take(reading.cluster) {
            let message = format!(
                "cannot adopt domain {}: it belongs to cluster {} (epoch {}), which is not an ancestor of \
                     this cluster",
                domain.name, reading.cluster, reading.epoch
            );
            return Err(Refusal::new(Class::Denied, Reason::OtherClustersDomain, message).hint(format!(
                "two clusters were restored from one backup: keep only one of them; if the other cluster is \
                     permanently gone: sdm backup reconcile --take-from {}",
                reading.cluster
            )));
        }
        let state = &self.view.state;
        let is_mapped = domain.block.as_ref().is_some_and(|block| block.is_mapped);
        if reading.cluster != state.cluster_id() && (is_mapped || block::maps_in(state, domain.id).next().is_some()) {
            let message = format!(
                "cannot adopt domain {}: cluster {} has had it since this cluster read its extents",
                domain.name, reading.cluster
            );
            return Err(Refusal::new(Class::Denied, Reason::OtherClustersDomain, message).hint(format!(
                "if that cluster is permanently gone, read the extents again: sdm domain accept {} --from-pool {}",
                domain.name, state.meta.pool_id
            )));
        }
        Ok(())
    }

    async fn record_maps(&self, domain: &Domain, differences: &Differences) -> Result<(), Refusal> {
        if let Some(layout) = differences.layout.clone() {
            self.propose_in(domain.id, Reconcile::Layout { domain: domain.id, layout }).await?;
        }
        let chunks = differences.unmapped.iter().flat_map(records::chunks);
        for placements in batches(chunks, records::ENTRY_WEIGHT_MAX, records::weight) {
            self.propose_in(domain.id, Reconcile::Maps { domain: domain.id, placements }).await?;
        }
        Ok(())
    }

    async fn record_volumes(&self, domain: DomainId, reading: &DomainInventory) -> Result<(), Refusal> {
        for garbage in reading.used_garbage.chunks(MARKED_DISKS_MAX) {
            self.propose(Reconcile::DropGarbage { garbage: garbage.to_vec() }).await?;
        }
        for directories in reading.unfinished.chunks(MARKED_DISKS_MAX) {
            self.propose(Reconcile::HoldUnfinished { domain, directories: directories.to_vec() }).await?;
        }
        for volumes in reading.changed_volumes(&self.view.state).chunks(MARKED_DISKS_MAX) {
            self.propose_in(domain, Reconcile::MarkVolumes { volumes: volumes.to_vec() }).await?;
        }
        for grown in reading.grown.chunks(MARKED_DISKS_MAX) {
            self.propose_in(domain, Reconcile::GrownVolumes { volumes: grown.to_vec() }).await?;
        }
        for changes in reading.later_changes.chunks(CHANGES_PER_ENTRY) {
            self.propose(Reconcile::RecordChanges { changes: changes.to_vec() }).await?;
        }
        Ok(())
    }

    /// Returns the epoch that was written.
    async fn take_over(&self, domain: &Domain, worker: &WorkerAddress) -> Result<u64, Refusal> {
        let view = self.core.view();
        let cluster = view.state.cluster_id();
        let epoch = view.state.meta.epoch;
        // Try the worker that read the domain first. It is alive even if raising the epoch has ended its session.
        let others = worker_call::owners(&view.state, domain).into_iter().filter(|other| other != worker);
        let workers = match domain.sanlock {
            Some(setting) => sanlock::joined_workers(&self.core, domain, setting).await?,
            None => std::iter::once(worker.clone()).chain(others).collect(),
        };
        self.try_workers(domain, workers, |worker, address| async move {
            let request = wire::AdoptDomainRequest {
                domain: Some(target(domain)),
                pool_id: self.view.state.meta.pool_id.to_string(),
                cluster_id: cluster.to_string(),
                epoch,
                from_cluster_ids: self.from.iter().map(ToString::to_string).collect(),
                lease: sanlock::domain_lease(&self.core.view().state, domain.id, worker)?,
            };
            worker_call::ask(&self.core, worker, &address, async |mut client| client.adopt_domain(request).await)
                .await
                .map(drop)
        })
        .await?;
        Ok(epoch)
    }

    /// Like `propose`, for a step that depends on a reading of the domain.
    async fn propose_in(&self, domain: DomainId, step: Reconcile) -> Result<(), Refusal> {
        propose_step(&self.core, step_in(&self.view.state, domain, step)).await.map(drop)
    }

    async fn propose(&self, step: Reconcile) -> Result<(), Refusal> {
        propose_step(&self.core, Command::Reconcile(step)).await.map(drop)
    }

    /// Tries the workers that own the domain's path until one answers. The state cannot tell which of them reach the
    /// domain: until it is adopted, they all report it as another cluster's.
    async fn try_workers<T, F: Future<Output = Result<T, Refusal>>>(
        &self,
        domain: &Domain,
        workers: Vec<WorkerAddress>,
        ask: impl Fn(WorkerId, String) -> F,
    ) -> Result<T, Refusal> {
        let mut last = None;
        for (worker, address) in workers {
            match ask(worker, address).await {
                Ok(answer) => return Ok(answer),
                Err(refusal) => {
                    tracing::warn!(%worker, domain = %domain.name, %refusal, "a call to a worker failed");
                    last = Some(refusal);
                }
            }
        }
        Err(last.unwrap_or_else(|| {
            let message = format!("no live worker owns the path {} of domain {}", domain.location, domain.name);
            Refusal::new(Class::Precondition, Reason::NoWorkerForPath, message).hint(format!(
                "readmit a worker by adding --readmit {} to its usual command; then run: sdm worker list --wait 1",
                self.view.state.cluster_id()
            ))
        }))
    }
}

/// The ancestors of this cluster, and the clusters that the operator has named.
fn takeable_clusters(state: &State, named: &[String]) -> Result<Vec<ClusterId>, Refusal> {
    if named.len() > TAKE_FROM_MAX {
        let message = format!("at most {TAKE_FROM_MAX} clusters can be specified");
        return Err(Refusal::new(Class::Invalid, Reason::TooManyClusters, message));
    }
    let mut from = state.meta.restored.as_ref().map(|restored| restored.ancestors.clone()).unwrap_or_default();
    for text in named {
        let id = text.parse().map_err(|_| {
            let shown = resolve::short(text);
            Refusal::new(Class::Invalid, Reason::BadClusterId, format!("{shown:?} is not a valid cluster id"))
                .hint("`sdm backup reconcile --dry-run` shows which cluster owns each domain")
        })?;
        from.push(id);
    }
    Ok(from)
}

/// The usual hint is for a detach of this cluster.
fn with_detach_hint(domain: &Domain, refusal: Refusal) -> Refusal {
    if refusal.reason != Reason::DomainReleased || domain.adopted_epoch.is_some() {
        return refusal;
    }
    refusal.hint(format!(
        "it was detached after the backup; adopt the undecided disks that have left it, run `sdm backup reconcile \
         --release --without {0}` and `sdm domain forget {0} --reason detached --confirm {0}`, and then attach it if you need it",
        domain.name
    ))
}

fn parse_ids(placements: &[String]) -> Result<Vec<PlacementId>, Refusal> {
    let parse = |text: &String| {
        text.parse().map_err(|_| {
            let message = format!("{:?} is not a valid placement id", format!("{text:.64}"));
            Refusal::new(Class::Invalid, Reason::BadCandidate, message)
                .hint("`sdm backup reconcile --dry-run` lists the candidates of each disk")
        })
    };
    placements.iter().map(parse).collect()
}

fn unread(domain: &Domain) -> v1::DomainReading {
    v1::DomainReading {
        domain_id: domain.id.to_string(),
        name: domain.name.to_string(),
        path: domain.location.to_string(),
        state: "failed".to_owned(),
        ..Default::default()
    }
}

/// Reports a domain that was entering or leaving the catalog when the backup was made.
fn left_out(domain: &Domain) -> v1::DomainReading {
    let path = domain.location.to_string();
    let local = matches!(domain.location, Location::File { local: true, .. });
    let directory = shell_word(&format!("{path}/{}", domain.id));
    let local = if local { " --local" } else { "" };
    let message = "the domain was being attached, detached or forgotten when the backup was made: it is removed from \
         the catalog after the release, and its storage is not changed";
    let hint = format!(
        "after that, attach the domain if its ownership mark says that it was released: `sdm domain attach \
             {directory}{local}`"
    );
    let refusal = Refusal::new(Class::Precondition, Reason::DomainLeftOut, message).hint(hint);
    with_refusal(v1::DomainReading { state: "left out".to_owned(), ..unread(domain) }, refusal)
}

fn with_refusal(report: v1::DomainReading, refusal: Refusal) -> v1::DomainReading {
    v1::DomainReading { reason: refusal.reason, message: refusal.message.into(), hint: refusal.hint.into(), ..report }
}
