//! Audits a domain. The storage is listed twice, a grace period apart, and then compared with a view of the catalog
//! that is newer than both listings. So anything that was being created meanwhile is either in the catalog or missing
//! from one listing. The owner records of a block domain are compared too.

use crate::consensus::core::Core;
use crate::present::plural;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::RequestHash;
use crate::request::readings;
use crate::request::resolve;
use crate::request::stamps;
use crate::request::worker_call;
use crate::request::worker_call::WorkerAddress;
use crate::services::domain::records;
use crate::services::gc::audit_findings::AuditFindings;
use crate::services::gc::audit_findings::ListedEntry;
use crate::services::gc::audit_findings::parse_page;
use sdm_proto::batches::batches;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::unix_ms;
use sdm_proto::status::to_status;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::audit_domain_response::Message;
use sdm_raft_store::StateView;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::records_all_readings;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::records::ENTRY_WEIGHT_MAX;
use sdm_state::shared_storage::records::weight;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::gc::audits::AuditCounts;
use sdm_state::tables::gc::audits::AuditOutcome;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::gc_spec::NAMED_MAX;
use sdm_state::tables::txn::gc_spec::Orphan;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::Status;

/// Longer than a network file system caches a directory (NFS: acdirmax, 60 s).
pub(super) const GRACE_DEFAULT_MS: u64 = 65_000;

const GRACE_MAX_MS: u64 = 3_600_000;

type Outgoing = mpsc::Sender<Result<v1::AuditDomainResponse, Status>>;
type Listing = BTreeMap<String, ListedEntry>;

/// The source of an audit's response.
pub(crate) enum Audit {
    /// A new scan of the storage.
    Scan(Box<Scan>),
    /// The recorded result of an earlier request with the same id.
    Recorded(v1::AuditSummary),
}

/// One scan of a domain.
pub(crate) struct Scan {
    core: Core,
    before: Arc<StateView>,
    domain: Domain,
    /// The domain as the user named it.
    requested: String,
    grace: Duration,
    apply: bool,
    header: v1::MutationHeader,
}

impl Audit {
    pub(crate) async fn begin(core: Core, request: v1::AuditDomainRequest) -> Result<Self, Refusal> {
        let grace_ms = if request.grace_ms == 0 { GRACE_DEFAULT_MS } else { request.grace_ms };
        if grace_ms > GRACE_MAX_MS {
            let message =
                format!("a grace period of {} s is too long: the limit is {} s", grace_ms / 1000, GRACE_MAX_MS / 1000);
            return Err(
                Refusal::new(Class::Invalid, Reason::GraceTooLong, message).hint("use the default grace period")
            );
        }
        let header = request.header.unwrap_or_default();
        let apply = request.apply && !header.dry_run;
        // Validate the request before the grace period starts.
        let mutation = mutation(header.clone(), &request.domain)?;
        let before = Call::begin(&core).read().await?;
        if let Some(id) = mutation.id().filter(|id| apply && before.state.txns.contains(id)) {
            // A retried request gets its recorded result before any name is resolved.
            mutation.begin(&core, |state| Err(resolve::unknown_txn(state, id))).await?;
            let mut summary = v1::AuditSummary { domain: request.domain, recorded: true, ..Default::default() };
            summarize_adopted(&before.state, id, &mut summary);
            return Ok(Self::Recorded(summary));
        }
        before.state.refuse_suspended()?;
        let domain = resolve::domain(&before.state, &request.domain)?.clone();
        block::refuse_unmapped(&before.state, domain.id)?;
        let grace = Duration::from_millis(grace_ms);
        Ok(Self::Scan(Box::new(Scan { core, before, domain, requested: request.domain, grace, apply, header })))
    }

    /// Runs the audit and streams the findings.
    pub(crate) async fn run(self, to: Outgoing) {
        let summary = match self {
            Self::Scan(scan) => scan.all(&to).await,
            Self::Recorded(summary) => Ok(summary),
        };
        let last = match summary {
            Ok(summary) => Ok(v1::AuditDomainResponse { message: Some(Message::Summary(summary)) }),
            Err(refusal) => Err(to_status(&refusal)),
        };
        // The client may have disconnected.
        let _ = to.send(last).await;
    }
}

/// Audits a domain without marking any garbage.
pub(super) async fn count_findings(core: &Core, domain: DomainId, grace: Duration) -> Result<AuditCounts, Refusal> {
    let scan = Scan::reading(core, domain, grace).await?;
    let (first, _) = scan.list().await?;
    Ok(counts_of(core, &scan.compare(first).await?.0.summary))
}

/// Lists a domain once, which suspends a cluster that has forgotten one of its placements.
pub(super) async fn look_for_rollback(core: &Core, domain: DomainId) -> Result<(), Refusal> {
    Scan::reading(core, domain, Duration::ZERO).await?.list().await.map(drop)
}

fn counts_of(core: &Core, summary: &v1::AuditSummary) -> AuditCounts {
    let v1::AuditSummary { revision, orphans, lost, unknown, .. } = *summary;
    let unix_ms = if records_all_readings(&core.view().state) { unix_ms() } else { 0 };
    AuditCounts { revision, orphans, lost, unknown, unix_ms }
}

/// Stores the result as the domain's last audit. If that fails, the next scheduled audit replaces it.
pub(super) async fn record(core: &Core, domain: DomainId, outcome: AuditOutcome) {
    if let Err(refusal) = Call::begin(core).propose(Command::RecordAudit { domain, outcome }).await {
        tracing::warn!(%domain, %refusal, "cannot record the result of an audit");
    }
}

impl Scan {
    async fn reading(core: &Core, domain: DomainId, grace: Duration) -> Result<Self, Refusal> {
        let requested = domain.to_string();
        let before = Call::begin(core).read().await?;
        let domain = resolve::domain(&before.state, &requested)?.clone();
        let header = v1::MutationHeader::default();
        Ok(Self { core: core.clone(), before, domain, requested, grace, apply: false, header })
    }

    /// Lists the domain again after the grace period, and compares both listings with the view that it returns.
    async fn compare(&self, first: Listing) -> Result<(AuditFindings, Arc<StateView>), Refusal> {
        tokio::time::sleep(self.grace).await;
        let (second, worker) = self.list().await?;
        let differences = records::differences(&self.core, &self.before, &self.domain, &worker).await?;
        // This view is newer than the second listing, so it knows every transaction that started before the listing.
        let view = Call::begin(&self.core).read().await?;
        let before = Arc::clone(&self.before);
        let after = Arc::clone(&view);
        let domain = self.domain.clone();
        let items = second.len().max(view.state.volumes.len());
        let compare =
            move || AuditFindings::compare(&before.state, &after.state, &domain, &first, &second, &differences);
        let mut found = records::compute(items, compare).await?;
        // On a block domain, a lost volume has wrong records, which `sdm domain check` examines.
        if self.domain.block.is_none() && !self.header.dry_run {
            readings::record_lost(&self.core, &view.state, &found.findings).await;
        }
        found.summary.domain = self.domain.name.to_string();
        found.summary.worker = self.before.state.worker_label(worker.0);
        found.summary.grace_ms = u64::try_from(self.grace.as_millis()).unwrap_or(u64::MAX);
        Ok((found, view))
    }

    async fn all(&self, to: &Outgoing) -> Result<v1::AuditSummary, Refusal> {
        let (first, _) = self.list().await?;
        let seconds = self.grace.as_secs_f32();
        send(to, Message::Progress(format!("{} listed; listing again in {seconds} s", plural(first.len(), "name"))))
            .await?;
        let (found, view) = self.compare(first).await?;
        let mut summary = found.summary;
        for finding in found.findings {
            send(to, Message::Finding(finding)).await?;
        }
        let mut counts = counts_of(&self.core, &summary);
        if self.apply {
            self.adopt(&view.state, &found.orphans, &mut summary).await?;
            // Each orphan is garbage now, or has turned out not to be one.
            counts = AuditCounts { revision: self.core.view().state.applied_index(), orphans: 0, ..counts };
        }
        // Replace the result of a scheduled audit, so that its warning clears when the operator has acted. A loss is
        // always recorded, so that the status shows it, and so is a clean result, which is evidence of health.
        let has_result = view.state.domains.get(&self.domain.id).is_some_and(|domain| domain.last_audit.is_some());
        let is_evidence = counts.unix_ms > 0 && counts.orphans == 0;
        if (has_result || counts.lost > 0 || is_evidence) && !self.header.dry_run {
            record(&self.core, self.domain.id, AuditOutcome::Completed(counts)).await;
        }
        Ok(summary)
    }

    /// Lists the domain, page by page, through the first worker that can.
    async fn list(&self) -> Result<(Listing, WorkerAddress), Refusal> {
        let view = self.core.view();
        let workers = worker_call::addresses(view.state.workers_reaching(self.domain.id));
        let mut last = None;
        for worker in workers {
            match self.list_through(&worker).await {
                Ok(listing) => return Ok((listing, worker)),
                Err(refusal) => {
                    tracing::warn!(worker = %worker.0, domain = %self.domain.name, %refusal, "a listing failed");
                    last = Some(refusal);
                }
            }
        }
        Err(last.unwrap_or_else(|| {
            let message = format!("no live worker reaches domain {}", self.domain.name);
            Refusal::new(Class::Precondition, Reason::DomainUnreachable, message)
                .hint(format!("sdm domain show {}; start a worker that reaches it", self.domain.name))
        }))
    }

    async fn list_through(&self, (worker, address): &WorkerAddress) -> Result<Listing, Refusal> {
        let state = &self.before.state;
        let mut listing = Listing::new();
        let mut after = String::new();
        loop {
            let request = wire::InspectDomainRequest {
                domain: Some(worker_call::target(&self.domain)),
                pool_id: state.meta.pool_id.to_string(),
                after: after.clone(),
                ..Default::default()
            };
            let inspect = async |mut client: worker_call::WorkerClient| client.inspect_domain(request).await;
            let within = worker_call::page_within(&self.domain);
            let page = worker_call::ask_for(within, &self.core, *worker, address, inspect).await?;
            if page.cluster_id != state.cluster_id().to_string() {
                let message =
                    format!("cannot audit domain {}: it belongs to cluster {}", self.domain.name, page.cluster_id);
                return Err(Refusal::new(Class::Denied, Reason::OtherClustersDomain, message)
                    .hint("only the cluster that owns a domain can audit it"));
            }
            stamps::require_remembered(&self.core, &page.images).await?;
            // The cursor must increase from page to page, so the loop ends if a faulty worker repeats a page.
            let next = page.next_after.clone();
            listing.extend(parse_page(state, page));
            if next <= after {
                return Ok(listing);
            }
            after = next;
        }
    }

    /// Records orphans as garbage, in batches that fit into one log entry. `state` is newer than both listings.
    async fn adopt(&self, state: &State, orphans: &[Orphan], summary: &mut v1::AuditSummary) -> Result<(), Refusal> {
        let mut first = mutation(self.header.clone(), &self.requested)?.id();
        // The same request may have been made through another member meanwhile.
        let is_known = first.is_some_and(|id| state.txns.contains(&id));
        let batches = batches(orphans.iter().cloned(), ENTRY_WEIGHT_MAX, |orphan| {
            orphan.records.as_deref().map_or(0, weight).max(ENTRY_WEIGHT_MAX / NAMED_MAX)
        });
        for (at, orphans) in batches.into_iter().enumerate().take_while(|_| !is_known) {
            let mut header = self.header.clone();
            if let Some(id) = first {
                header.request_id = batch_txn_id(id, at).to_string();
            }
            let order = GarbageOrder::AdoptOrphans { domain: self.domain.id, orphans };
            let begun = mutation(header, &self.requested)?.begin(&self.core, |_| Ok(Spec::Garbage(order))).await?;
            first = first.or_else(|| begun.transaction?.id.parse().ok());
        }
        if let Some(first) = first {
            summarize_adopted(&self.core.view().state, first, summary);
        }
        Ok(())
    }
}

/// The transaction id of a batch. The first batch uses the request id.
fn batch_txn_id(request: TxnId, at: usize) -> TxnId {
    match at {
        0 => request,
        _ => TxnId::derive("portion of an audit", &[request.uuid().as_bytes(), &(at as u64).to_le_bytes()]),
    }
}

/// Adds the results of the request's transactions to the summary.
fn summarize_adopted(state: &State, request: TxnId, summary: &mut v1::AuditSummary) {
    for txn in (0..).map_while(|at| state.txns.get(&batch_txn_id(request, at))) {
        summary.adopted += txn.orphans_adopted();
        summary.transaction_ids.push(txn.id.to_string());
    }
}

/// The mutation that `--apply` performs.
fn mutation(header: v1::MutationHeader, domain: &str) -> Result<Mutation, Refusal> {
    Mutation::parse(Some(header), RequestHash::of("gc-audit").text("domain", domain))
}

async fn send(to: &Outgoing, message: Message) -> Result<(), Refusal> {
    let sent = to.send(Ok(v1::AuditDomainResponse { message: Some(message) })).await;
    sent.map_err(|_| Refusal::new(Class::Aborted, Reason::NobodyListens, "the client disconnected"))
}
