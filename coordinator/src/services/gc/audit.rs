//! An audit of a domain: its storage is listed, listed again after a grace, and only then compared with
//! the catalog, by a read that is younger than both listings. What was being made meanwhile is thus
//! known to the catalog, or is not in both listings.

use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::mutation::Mutation;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use crate::request::worker_call;
use crate::request::worker_call::WorkerAddress;
use crate::services::gc::audit_findings::AuditFindings;
use crate::services::gc::audit_findings::Seen;
use crate::services::gc::audit_findings::parse_page;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::audit_domain_response::Message;
use sdm_raft_store::StateView;
use sdm_state::State;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::gc_spec::NAMED_MAX;
use sdm_state::tables::txn::gc_spec::Orphan;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::Status;

/// Longer than network file systems answer from what they remember (NFS: acdirmax, 60 s).
const GRACE_DEFAULT_MS: u64 = 65_000;

/// Longest grace: nobody waits longer for a command.
const GRACE_MAX_MS: u64 = 3_600_000;

type Outgoing = mpsc::Sender<Result<v1::AuditDomainResponse, Status>>;
type Listing = BTreeMap<String, Seen>;

/// What an audit is answered with.
pub(crate) enum Audit {
    /// What is found now.
    Look(Box<Look>),
    /// What became of the same request.
    Recorded(v1::AuditSummary),
}

/// One audit.
pub(crate) struct Look {
    core: Core,
    before: Arc<StateView>,
    domain: Domain,
    /// The domain as the user named it.
    asked: String,
    grace: Duration,
    apply: bool,
    header: v1::MutationHeader,
}

impl Audit {
    /// After a linearizable read.
    ///
    /// # Errors
    /// There is no such domain, nobody reaches it, or the request makes no sense.
    pub(crate) async fn begin(core: Core, request: v1::AuditDomainRequest) -> Result<Self, Refusal> {
        let grace_ms = if request.grace_ms == 0 { GRACE_DEFAULT_MS } else { request.grace_ms };
        if grace_ms > GRACE_MAX_MS {
            let message = format!("a grace of {} s is too long, at most {} s", grace_ms / 1000, GRACE_MAX_MS / 1000);
            return Err(Refusal::new(Class::Invalid, Reason::GraceTooLong, message).hint("the default is a good one"));
        }
        let header = request.header.unwrap_or_default();
        let apply = request.apply && !header.dry_run;
        // What is wrong with it is said before anybody waits.
        let mutation = mutation(header.clone(), &request.domain)?;
        let before = Call::begin(&core).read().await?;
        if let Some(id) = mutation.id().filter(|id| apply && before.state.txns.contains(id)) {
            // A repetition has its answer before any name is looked at.
            mutation.begin(&core, |state| Err(resolve::unknown_txn(state, id))).await?;
            let mut summary = v1::AuditSummary { domain: request.domain, recorded: true, ..Default::default() };
            tell_adopted(&before.state, id, &mut summary);
            return Ok(Self::Recorded(summary));
        }
        before.state.refuse_suspended()?;
        let domain = resolve::domain(&before.state, &request.domain)?.clone();
        let grace = Duration::from_millis(grace_ms);
        Ok(Self::Look(Box::new(Look { core, before, domain, asked: request.domain, grace, apply, header })))
    }

    /// Does it all, telling what is found.
    pub(crate) async fn run(self, to: Outgoing) {
        let summary = match self {
            Self::Look(look) => look.all(&to).await,
            Self::Recorded(summary) => Ok(summary),
        };
        let last = match summary {
            Ok(summary) => Ok(v1::AuditDomainResponse { message: Some(Message::Summary(summary)) }),
            Err(refusal) => Err(to_status(&refusal)),
        };
        // Whoever asked may be gone: it begins again.
        let _ = to.send(last).await;
    }
}

impl Look {
    async fn all(&self, to: &Outgoing) -> Result<v1::AuditSummary, Refusal> {
        let (first, _) = self.list().await?;
        let seconds = self.grace.as_secs_f32();
        tell(to, Message::Progress(format!("{} names listed; again in {seconds} s", first.len()))).await?;
        tokio::time::sleep(self.grace).await;
        let (second, worker) = self.list().await?;
        // Younger than the second listing: whatever was begun before that is known here.
        let view = Call::begin(&self.core).read().await?;
        let found = AuditFindings::compare(&self.before.state, &view.state, self.domain.id, &first, &second);
        let mut summary = found.summary;
        summary.domain = self.domain.name.to_string();
        summary.worker = self.before.state.worker_word(worker);
        summary.grace_ms = u64::try_from(self.grace.as_millis()).unwrap_or(u64::MAX);
        for finding in found.findings {
            tell(to, Message::Finding(finding)).await?;
        }
        if self.apply {
            self.adopt(&view.state, &found.orphans, &mut summary).await?;
        }
        Ok(summary)
    }

    /// Lists the domain, page by page, through the first worker that can.
    async fn list(&self) -> Result<(Listing, sdm_proto::ids::WorkerId), Refusal> {
        let view = self.core.view();
        let workers = worker_call::addresses(view.state.workers_reaching(self.domain.id));
        let mut last = None;
        for worker in workers {
            match self.list_through(&worker).await {
                Ok(listing) => return Ok((listing, worker.0)),
                Err(refusal) => {
                    tracing::warn!(worker = %worker.0, domain = %self.domain.name, %refusal, "a worker could not list it");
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
            let page =
                worker_call::ask(&self.core, *worker, address, async |mut client| client.inspect_domain(request).await)
                    .await?;
            if page.cluster_id != state.cluster_id().to_string() {
                let message = format!("domain {} is in the hands of cluster {}", self.domain.name, page.cluster_id);
                return Err(Refusal::new(Class::Denied, Reason::OtherClustersDomain, message)
                    .hint("what lies there is not this cluster's to judge"));
            }
            // Names rise from page to page, so this ends even with a worker that means harm.
            let next = page.next_after.clone();
            listing.extend(parse_page(state, page));
            if next <= after {
                return Ok(listing);
            }
            after = next;
        }
    }

    /// Makes garbage of orphans, in portions that one entry may do. `state` is younger than all that was looked at.
    async fn adopt(&self, state: &State, orphans: &[Orphan], summary: &mut v1::AuditSummary) -> Result<(), Refusal> {
        let mut first = mutation(self.header.clone(), &self.asked)?.id();
        // The same request may have been made through another member meanwhile.
        let is_known = first.is_some_and(|id| state.txns.contains(&id));
        for (at, orphans) in orphans.chunks(NAMED_MAX).enumerate().take_while(|_| !is_known) {
            let mut header = self.header.clone();
            if let Some(id) = first {
                header.request_id = portion(id, at).to_string();
            }
            let order = GarbageOrder::AdoptOrphans { domain: self.domain.id, orphans: orphans.to_vec() };
            let begun = mutation(header, &self.asked)?.begin(&self.core, |_| Ok(Spec::Garbage(order))).await?;
            first = first.or_else(|| begun.transaction?.id.parse().ok());
        }
        if let Some(first) = first {
            tell_adopted(&self.core.view().state, first, summary);
        }
        Ok(())
    }
}

/// The transaction of a portion of a request's orphans: the first is the request's own.
fn portion(request: TxnId, at: usize) -> TxnId {
    match at {
        0 => request,
        _ => TxnId::derive("portion of an audit", &[request.uuid().as_bytes(), &(at as u64).to_le_bytes()]),
    }
}

/// What became of the orphans of this request.
fn tell_adopted(state: &State, request: TxnId, summary: &mut v1::AuditSummary) {
    for txn in (0..).map_while(|at| state.txns.get(&portion(request, at))) {
        summary.adopted += txn.orphans_adopted();
        summary.transaction_ids.push(txn.id.to_string());
    }
}

/// The part of an audit that changes something.
fn mutation(header: v1::MutationHeader, domain: &str) -> Result<Mutation, Refusal> {
    Mutation::parse(Some(header), RequestHash::of("gc-audit").text("domain", domain))
}

async fn tell(to: &Outgoing, message: Message) -> Result<(), Refusal> {
    let sent = to.send(Ok(v1::AuditDomainResponse { message: Some(message) })).await;
    sent.map_err(|_| Refusal::new(Class::Aborted, Reason::NobodyListens, "whoever asked is gone"))
}
