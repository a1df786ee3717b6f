//! Begins the transaction for a mutating request. The request id is looked up before any name is resolved, so that a
//! retry gets the recorded result even if the names have changed since. `apply` checks the id again.

use super::clusters;
use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::disk_files::require_no_hidden_writer;
use crate::request::measure;
use crate::request::ownership;
use crate::request::resolve;
use futures_util::future::BoxFuture;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::request_id;
use sdm_proto::runtime::unix_ms;
use sdm_proto::tls;
use sdm_proto::tls::attributed;
use sdm_proto::values::Rate;
use sdm_proto::values::labels::Labels;
use sdm_proto::values::labels::check_labels;
use sdm_proto::values::labels::labels_text;
use sdm_proto::wire::v1;
use sdm_raft_store::StateView;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::Touched;
use sdm_state::command::Begin;
use sdm_state::command::SessionRef;
use sdm_state::command::Under;
use sdm_state::dry_run;
use sdm_state::dry_run::Terms;
use sdm_state::dry_run::cautions;
use sdm_state::plan::conditions::Intent;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::Txn;
use sdm_state::tasks;
use std::collections::BTreeMap;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Turns the names of a request into an operation.
type Resolve<'a> = Box<dyn FnOnce(&State) -> Result<Spec, Refusal> + Send + 'a>;

/// The default lock wait.
const LOCK_WAIT_DEFAULT_MS: u64 = 5 * 60_000;

/// The longest lock wait. The cluster does not remember a request id for longer.
const LOCK_WAIT_MAX_MS: u64 = 24 * 3_600_000;

/// The longest wait for an outcome within the call. Only a watch notices that its member has lost the majority.
const OUTCOME_WAIT_MAX: Duration = Duration::from_secs(1);

/// A copy of a request that reaches the log later than this is refused as too old. It is long enough for an idle
/// cluster, whose clock is up to a minute stale and can jump by two minutes with the next entry. It is short enough
/// that no copy outlives the first copy's recorded result.
const LATE_COPY_MAX_MS: u64 = 10 * 60_000;

/// Longest initiator and reason, in bytes: every member keeps them in memory as long as the
/// transaction.
const INITIATOR_BYTES_MAX: usize = 256;
pub(crate) const REASON_BYTES_MAX: usize = 1024;

/// Detects the reuse of a request id for a different request. It excludes the initiator, the lock wait and the rate
/// limit, so a retry may change those.
pub(crate) struct RequestHash(blake3::Hasher);

impl RequestHash {
    pub(crate) fn of(kind: &str) -> Self {
        let hash = Self(blake3::Hasher::new_derive_key("sdm 2026 request hash"));
        hash.text("kind", kind)
    }

    pub(crate) fn text(mut self, field: &str, value: &str) -> Self {
        for part in [field, value] {
            self.0.update(&(part.len() as u64).to_le_bytes());
            self.0.update(part.as_bytes());
        }
        self
    }

    pub(crate) fn number(self, field: &str, value: u64) -> Self {
        self.text(field, &value.to_string())
    }

    pub(crate) fn flag(self, field: &str, value: bool) -> Self {
        self.number(field, value.into())
    }

    /// For a request whose other fields are many. It must have no header and no map, whose order is random.
    pub(crate) fn message(mut self, request: &impl prost::Message) -> Self {
        self.0.update(&request.encode_to_vec());
        self
    }

    pub(crate) fn map(self, field: &str, map: &HashMap<String, String>) -> Self {
        let sorted = BTreeMap::from_iter(map);
        self.text(field, &serde_json::to_string(&sorted).unwrap_or_default())
    }

    fn finish(self) -> [u8; 32] {
        *self.0.finalize().as_bytes()
    }
}

/// A validated mutation request.
pub(crate) struct Mutation {
    /// If `None`, the member generates an id.
    id: Option<TxnId>,
    request_hash: [u8; 32],
    initiator: String,
    reason: String,
    lock_wait_ms: u64,
    /// Until when the response may wait for the outcome.
    respond_by: Option<Instant>,
    dry_run: bool,
    under: Option<Under>,
    /// The cluster that granted the `under` lock, if the caller named it.
    granted_by: String,
    limit: Option<Rate>,
    discards_saves: bool,
    labels: Labels,
    /// The task that waits for this import.
    task: Option<TxnId>,
}

/// The result of a mutation: the transaction, or the plan of a dry run.
#[derive(Debug, Default)]
pub(crate) struct MutationResult {
    pub transaction: Option<v1::Transaction>,
    /// Set for a dry run.
    pub plan: Option<v1::DryRun>,
    /// Set for the dry run of a task.
    pub preview: Option<v1::Task>,
}

impl MutationResult {
    pub(crate) fn of(transaction: v1::Transaction) -> Self {
        Self { transaction: Some(transaction), ..Self::default() }
    }
}

impl Mutation {
    /// Validates the header. `hash` covers the rest of the request.
    pub(crate) fn parse(header: Option<v1::MutationHeader>, hash: RequestHash) -> Result<Self, Refusal> {
        let header = header.unwrap_or_default();
        let id = if header.request_id.is_empty() { None } else { Some(request_id_of(&header.request_id)?) };
        check_length("initiator", &header.initiator, INITIATOR_BYTES_MAX, Reason::InitiatorTooLong)?;
        check_length("reason", &header.reason, REASON_BYTES_MAX, Reason::ReasonTooLong)?;
        let lock_wait_ms = match header.lock_wait_ms {
            _ if header.no_wait_lock => 0,
            0 => LOCK_WAIT_DEFAULT_MS,
            given if given > LOCK_WAIT_MAX_MS => {
                let message = format!("the lock wait is {} s, but the limit is 24 h", given / 1000);
                return Err(Refusal::new(Class::Invalid, Reason::BadLockWait, message).hint("use a shorter lock wait"));
            }
            given => given,
        };
        let initiator = attributed(header.initiator);
        let reason = header.reason;
        let dry_run = header.dry_run;
        let granted_by = header.under.as_ref().map(|under| under.cluster_id.clone()).unwrap_or_default();
        let under = header.under.map(under_of).transpose()?;
        let request_hash = hash.finish();
        let limit = Rate::from_wire(header.limit_bytes_per_second);
        let outcome_wait = Duration::from_millis(header.outcome_wait_ms.into()).min(OUTCOME_WAIT_MAX);
        Ok(Self {
            respond_by: (!outcome_wait.is_zero()).then(|| Instant::now() + outcome_wait),
            id,
            request_hash,
            initiator,
            reason,
            lock_wait_ms,
            dry_run,
            under,
            granted_by,
            limit,
            discards_saves: header.discard_saved,
            labels: Labels::new(),
            task: None,
        })
    }

    /// Validates and adds the labels of the disk that the transaction creates.
    pub(crate) fn with_labels(self, labels: HashMap<String, String>) -> Result<Self, Refusal> {
        // Request hashes are stored, so a request without labels must keep its hash.
        if labels.is_empty() {
            return Ok(self);
        }
        let labels = Labels::from_iter(labels);
        check_labels(&labels)?;
        let request = blake3::Hash::from(self.request_hash).to_hex();
        let request_hash = RequestHash::of(&request).text("labels", &labels_text(&labels)).finish();
        Ok(Self { request_hash, labels, ..self })
    }

    /// Makes an import a step of the task with this id, unless that is empty.
    pub(crate) fn with_task(self, id: &str) -> Result<Self, Refusal> {
        let task = if id.is_empty() { None } else { Some(resolve::txn_id(id)?) };
        Ok(Self { task, ..self })
    }

    /// Begins the transaction, or finds the one with the request's id, and returns its current state. A dry run returns
    /// the plan, computed by the same code from the same view.
    pub(crate) fn begin<'a>(
        self,
        core: &'a Core,
        resolve: impl FnOnce(&State) -> Result<Spec, Refusal> + Send + 'a,
    ) -> BoxFuture<'a, Result<MutationResult, Refusal>> {
        Box::pin(self.resolve_and_begin(core, Box::new(resolve)))
    }

    /// `resolve` is boxed so that this is compiled once, and not once for each RPC.
    async fn resolve_and_begin(self, core: &Core, resolve: Resolve<'_>) -> Result<MutationResult, Refusal> {
        let view = Call::begin(core).read().await?;
        let state = &view.state;
        let id = self.id.unwrap_or_else(|| request_id::issue(state.meta.clock_ms, rand::random()));
        if let Some(recorded) = self.recorded(state, id) {
            return recorded.map(|transaction| self.of_known(state, transaction));
        }
        refuse_foreign_lock(state, self.under.is_some(), &self.granted_by)?;
        if let Some(under) = self.under {
            ownership::check_session(state, tls::caller().as_deref(), under.session.id)?;
        }
        if let Some(task) = self.task.and_then(|task| state.txns.get(&task)) {
            ownership::check_request_id(task)?;
        }
        if let Some(open) = self.same_open_task(state) {
            return Ok(MutationResult::of(ownership::transaction_for_caller(state, open)));
        }
        let spec = resolve(state)?;
        let intent = Intent { discards_saves: self.discards_saves, ..Intent::default() };
        if spec.goal().is_some() {
            state.check_feature_level(&Command::RenewTask { task: id })?;
        }
        let mut terms = Terms { under: self.under, limit: self.limit, intent, ..Terms::default() };
        let uncounted = Box::pin(self.count_clusters(core, state, &spec, &mut terms)).await?;
        let mut preview = None;
        if let Some(goal) = spec.goal() {
            preview = Some((goal, tasks::preview(state, goal, &terms)?));
        }
        if self.dry_run {
            let mut plan = match &preview {
                Some((_, preview)) => preview.plan.clone(),
                None => state.dry_run_with(&spec, &terms)?,
            };
            plan.warnings.extend(uncounted);
            let preview = preview.map(|(goal, preview)| present::task_preview(state, goal, &preview));
            state.check_feature_level(&Command::Begin(self.command(state, id, spec)))?;
            return Ok(MutationResult { transaction: None, plan: Some(present::dry_run(state, plan)), preview });
        }
        let warnings = match preview {
            Some((_, preview)) => preview.plan.cautions,
            None => cautions(state, &spec, intent),
        };
        require_no_hidden_writer(core, state, &spec).await?;
        measure::before_transaction(core, state, &spec, self.under).await;
        tracing::info!(txn = %id, kind = spec.kind(), initiator = self.initiator, "proposing a transaction");
        let respond_by = self.respond_by;
        let command = match self.task {
            Some(task) => Command::BeginUpload { task, begin: self.command(state, id, spec) },
            None => Command::Begin(self.command(state, id, spec)),
        };
        drop(view);
        // The workers' checks may have used up the deadline of the read.
        let mut view = Call::begin(core).propose(command).await?.view;
        if let Some(deadline) = respond_by {
            drop(view);
            view = wait_for_outcome(core, id, deadline).await;
        }
        let state = &view.state;
        let txn = state.txns.get(&id).ok_or_else(|| resolve::unknown_txn(state, id))?;
        ownership::check_request_id(txn)?;
        match &txn.phase {
            Phase::Refused(refusal) => Err(refusal.clone()),
            _ => Ok(MutationResult::of(v1::Transaction { warnings, ..ownership::transaction_for_caller(state, txn) })),
        }
    }

    /// Adds the counts of clusters to the terms, if a dry run shows them or they decide whether the operation fits.
    /// Returns the warning about those that are missing.
    async fn count_clusters(
        &self,
        core: &Core,
        state: &State,
        spec: &Spec,
        terms: &mut Terms,
    ) -> Result<Option<String>, Refusal> {
        let volumes = match spec.goal() {
            Some(goal) => tasks::volumes_to_count(state, goal),
            None => dry_run::volumes_to_count(state, spec),
        };
        if volumes.is_empty() {
            return Ok(None);
        }
        let lack_of_space = |terms: &Terms| {
            let causes: Vec<Refusal> = match spec.goal().map(|goal| tasks::preview(state, goal, terms)) {
                Some(Ok(preview)) => preview.left.into_iter().map(|left| left.cause).collect(),
                Some(Err(refusal)) => vec![refusal],
                None => Vec::from_iter(state.dry_run_with(spec, terms).err()),
            };
            causes.into_iter().find(|refusal| refusal.reason == Reason::NoSpace)
        };
        let worst = Terms { counts: clusters::most(state, &volumes).into(), ..terms.clone() };
        if !self.dry_run && lack_of_space(&worst).is_none() {
            return Ok(None);
        }
        terms.counts = clusters::count(core, state, &volumes).await.into();
        // The state machine has no counts, so it would admit the operation. A task is checked by its preview.
        if spec.goal().is_none()
            && !terms.counts.is_empty()
            && let Some(refusal) = lack_of_space(terms)
        {
            return Err(refusal);
        }
        Ok(clusters::warning(state, &volumes, &terms.counts))
    }

    /// The task of an equal request. A second one would only wait for it, so an operator who repeats an interrupted
    /// command gets the first one.
    fn same_open_task<'s>(&self, state: &'s State) -> Option<&'s Txn> {
        let is_same = |txn: &&Txn| {
            let is_repeatable = txn.spec.goal().is_some_and(Goal::is_repeatable);
            is_repeatable && txn.request_hash == self.request_hash && txn.pending_abort.is_none()
        };
        if self.dry_run { None } else { tasks::open_tasks(state).find(is_same) }
    }

    /// The result of a retried request. A dry run reports that nothing is left to do.
    fn of_known(&self, state: &State, transaction: v1::Transaction) -> MutationResult {
        if !self.dry_run {
            return MutationResult::of(transaction);
        }
        let known = format!(
            "request id {} was already used, and its transaction is {}: repeating the request changes \
                 nothing and returns that transaction",
            transaction.id, transaction.phase
        );
        let summary = transaction.summary;
        let objects = transaction.objects;
        let revision = state.applied_index();
        let plan = v1::DryRun { summary, objects, warnings: vec![known], revision, ..Default::default() };
        MutationResult { transaction: None, plan: Some(plan), preview: transaction.task }
    }

    /// The request id, if the caller gave one.
    pub(crate) fn id(&self) -> Option<TxnId> {
        self.id
    }

    /// Whether a transaction with this id exists, which makes the request a retry.
    pub(crate) fn is_known(&self, state: &State) -> bool {
        self.id.is_some_and(|id| state.txns.contains(&id))
    }

    pub(crate) fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    /// Begins a transaction without a read, and returns its id. The transaction must resolve no names and be safe to
    /// repeat after its result is forgotten.
    pub(crate) async fn begin_unread(self, core: &Core, spec: Spec) -> Result<TxnId, Refusal> {
        if let Some(under) = self.under {
            ownership::check_sessions(core, tls::caller().as_deref(), &[under.session]).await?;
        }
        let view = core.view();
        let id = self.id.unwrap_or_else(|| request_id::issue(view.state.meta.clock_ms, rand::random()));
        let begin = self.command(&view.state, id, spec);
        drop(view);
        let answered = Call::begin(core).propose(Command::Begin(begin)).await?;
        let state = &answered.view.state;
        state.txns.get(&id).map_or(Ok(()), ownership::check_request_id)?;
        match state.txns.get(&id).map(|txn| &txn.phase) {
            Some(Phase::Refused(refusal)) => Err(refusal.clone()),
            Some(_) => Ok(id),
            None => Err(resolve::unknown_txn(state, id)),
        }
    }

    fn command(self, state: &State, id: TxnId, spec: Spec) -> Begin {
        Begin {
            id,
            request_hash: self.request_hash,
            not_after_ms: not_after_ms(state),
            looked_up_ms: state.meta.clock_ms,
            unix_ms: unix_ms(),
            initiator: self.initiator,
            reason: self.reason,
            lock_wait_ms: self.lock_wait_ms,
            spec,
            under: self.under,
            limit: self.limit,
            labels: self.labels,
            discards_saves: self.discards_saves,
        }
    }

    /// The recorded result for this id, or `None` if the id is new.
    fn recorded(&self, state: &State, id: TxnId) -> Option<Result<v1::Transaction, Refusal>> {
        let known = state.txns.get(&id)?;
        if known.request_hash != self.request_hash {
            let message = format!("request id {id} was used for another request: {}", known.summary);
            return Some(Err(Refusal::new(Class::Conflict, Reason::RequestIdReused, message).hint(NEW_ID)));
        }
        Some(ownership::check_request_id(known).and_then(|()| match &known.phase {
            Phase::Refused(refusal) => Err(as_recorded(refusal)),
            _ => Ok(ownership::transaction_for_caller(state, known)),
        }))
    }
}

/// Returns the view in which the transaction has ended, or the one at the deadline.
async fn wait_for_outcome(core: &Core, id: TxnId, deadline: Instant) -> Arc<StateView> {
    let mut changes = core.watch_row(Touched::Txn(id));
    let ended = async {
        while core.view().state.txns.get(&id).is_some_and(|txn| !txn.phase.is_final()) {
            changes.changed().await;
        }
    };
    _ = tokio::time::timeout_at(deadline, ended).await;
    core.view()
}

/// Parses the client lock that the transaction runs under.
fn under_of(under: v1::UnderToken) -> Result<Under, Refusal> {
    let token = under.token.parse().map_err(|_| {
        let shown = resolve::short(&under.token);
        Refusal::new(Class::Invalid, Reason::BadToken, format!("{shown:?} is not a fencing token")).hint(
            "a token has the form epoch-index-ordinal, as returned by Acquire; `sdm lock acquire` sets it in \
                 SDM_LOCK_TOKEN",
        )
    })?;
    Ok(Under { session: SessionRef { id: under.session_id, epoch: under.session_epoch }, token })
}

/// Two clusters restored from one backup issue the same tokens and session ids, so a restored cluster requires the
/// optional cluster id of the lock.
fn refuse_foreign_lock(state: &State, under: bool, granted_by: &str) -> Result<(), Refusal> {
    let own = state.cluster_id().to_string();
    if !under || granted_by == own || (granted_by.is_empty() && state.meta.restored.is_none()) {
        return Ok(());
    }
    let shown = resolve::short(granted_by);
    let whose = if shown.is_empty() { "an unspecified cluster".to_owned() } else { format!("cluster {shown}") };
    let message = format!("the request's lock was granted by {whose}, but this is cluster {own}");
    Err(Refusal::new(Class::Precondition, Reason::WrongCluster, message)
        .hint("pass the --endpoints of the cluster that `sdm lock acquire` used, or run the command outside the lock"))
}

const NEW_ID: &str = "retry with a new request id (sdm request-id)";

/// Extends the hint of a recorded refusal, which every retry with the same request id gets again.
fn as_recorded(refusal: &Refusal) -> Refusal {
    if refusal.hint.as_str().contains("new request id") {
        return refusal.clone();
    }
    let again = "this is the recorded result for this request id (get a new request id with `sdm request-id`)";
    let hint = if refusal.hint.is_empty() { again.to_owned() } else { format!("{}; {again}", refusal.hint) };
    refusal.clone().hint(hint)
}

/// The latest time at which this copy may enter the log: within the retention time of results, counted from a read that
/// did not find the id.
fn not_after_ms(state: &State) -> u64 {
    let window = state.meta.settings.request_window_ms;
    state.meta.clock_ms.saturating_add(LATE_COPY_MAX_MS.min(window / 2))
}

fn request_id_of(text: &str) -> Result<TxnId, Refusal> {
    text.parse().map_err(|_| {
        let shown = resolve::short(text);
        Refusal::new(Class::Invalid, Reason::BadRequestId, format!("{shown:?} is not a request id"))
            .hint("a request id is a UUID; generate one with `sdm request-id`, or omit it")
    })
}

pub(crate) fn check_length(field: &str, text: &str, most: usize, reason: Reason) -> Result<(), Refusal> {
    if text.len() <= most {
        return Ok(());
    }
    let message = format!("the {field} is {} bytes long, but the limit is {most}", text.len());
    Err(Refusal::new(Class::Invalid, reason, message).hint(format!("shorten the {field}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::tables::cluster::restore::Restored;
    use sdm_state::tables::txn::Txn;

    fn hash() -> RequestHash {
        RequestHash::of("disk-create").text("name", "a").number("size", 7)
    }

    fn refused(header: v1::MutationHeader) -> String {
        Mutation::parse(Some(header), hash()).map(|_| ()).unwrap_err().reason
    }

    #[test]
    fn lock_token_must_name_its_cluster_when_ambiguous() {
        let mut state = Sample::with_disk().state;
        let own = state.cluster_id().to_string();
        assert!(
            refuse_foreign_lock(&state, true, "").is_ok(),
            "the field is optional in a cluster that was never restored"
        );
        state.meta.restored = Some(Restored {
            ancestors: Vec::new(),
            epoch: 1,
            index: 9,
            clock_ms: 0,
            suspended: false,
            fenced_hosts: [].into(),
        });
        assert_eq!(
            refuse_foreign_lock(&state, true, "").map_err(|refusal| refusal.reason),
            Err("WRONG_CLUSTER".into())
        );
        assert!(refuse_foreign_lock(&state, true, &own).is_ok());
        assert!(refuse_foreign_lock(&state, false, "").is_ok(), "it runs under no lock");
    }

    #[test]
    fn hash_depends_on_kind_fields_and_field_boundaries() {
        let same = hash().finish();
        assert_eq!(same, hash().finish());
        for other in [
            RequestHash::of("disk-import").text("name", "a").number("size", 7),
            RequestHash::of("disk-create").text("name", "b").number("size", 7),
            RequestHash::of("disk-create").text("name", "a").number("size", 8),
            RequestHash::of("disk-create").text("namea", "").number("size", 7),
            RequestHash::of("disk-create").text("name", "a"),
        ] {
            assert_ne!(same, other.finish());
        }
    }

    #[test]
    fn bad_headers_are_refused_by_reason() {
        let header = v1::MutationHeader::default;
        assert_eq!(refused(v1::MutationHeader { request_id: "7".into(), ..header() }), "BAD_REQUEST_ID");
        assert_eq!(refused(v1::MutationHeader { initiator: "x".repeat(257), ..header() }), "INITIATOR_TOO_LONG");
        assert_eq!(refused(v1::MutationHeader { reason: "x".repeat(1025), ..header() }), "REASON_TOO_LONG");
        assert_eq!(refused(v1::MutationHeader { lock_wait_ms: u64::MAX, ..header() }), "BAD_LOCK_WAIT");
    }

    #[test]
    fn waiting_for_locks_has_a_default_and_can_be_declined() {
        let wait = |lock_wait_ms, no_wait_lock| {
            let header = v1::MutationHeader { lock_wait_ms, no_wait_lock, ..Default::default() };
            Mutation::parse(Some(header), hash()).unwrap().lock_wait_ms
        };
        assert_eq!(wait(0, false), LOCK_WAIT_DEFAULT_MS);
        assert_eq!(wait(7, false), 7);
        assert_eq!(wait(7, true), 0);
    }

    fn mutation_like(txn: &Txn) -> Mutation {
        let mut mutation = Mutation::parse(None, hash()).unwrap();
        mutation.request_hash = txn.request_hash;
        mutation
    }

    #[test]
    fn repeated_request_gets_recorded_transaction_and_reused_id_does_not() {
        let sample = Sample::with_disk();
        let txn = sample.state.txns.values().next().unwrap();
        let mutation = mutation_like(txn);
        let recorded = mutation.recorded(&sample.state, txn.id).unwrap().unwrap();
        assert_eq!((recorded.id, recorded.phase.as_str()), (txn.id.to_string(), "committed"));
        let other = Mutation::parse(None, hash()).unwrap();
        let refusal = other.recorded(&sample.state, txn.id).unwrap().unwrap_err();
        assert_eq!(refusal.reason, "REQUEST_ID_REUSED");
        assert!(mutation.recorded(&sample.state, TxnId::default()).is_none());
    }

    #[test]
    fn a_recorded_refusal_explains_that_a_retry_needs_a_new_id() {
        let refusal = Refusal::new(Class::Conflict, Reason::DiskExists, "there is one").hint("choose another name");
        let recorded = as_recorded(&refusal);
        assert!(recorded.hint.as_str().starts_with("choose another name; "));
        assert!(recorded.hint.as_str().contains("new request id"));
    }
}
