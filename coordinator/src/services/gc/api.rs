//! The `GcService` handlers. A collection only assigns deletions; workers perform them in the background.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::page::Page;
use crate::services::gc::admin;
use crate::services::gc::audit::Audit;
use crate::services::gc::status;
use sdm_proto::ids::DomainId;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls::with_caller;
use sdm_proto::token::Token;
use sdm_proto::values::labels::LabelFilter;
use sdm_proto::values::labels::Labels;
use sdm_proto::wire::v1;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::replicas;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::gc::plans::GcPlan;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Audit findings buffered for a slow client.
const FINDINGS_WAITING_MAX: usize = 64;

pub(crate) async fn list_garbage(
    core: &Core,
    request: v1::ListGarbageRequest,
) -> Result<v1::ListGarbageResponse, Refusal> {
    let page = Page::<Token>::parse("garbage", request.page.as_ref())?;
    let kind = admin::kind_of(&request.kind)?;
    let filter = LabelFilter::parse(&request.label_filter)?;
    let no_labels = Labels::new();
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let domain = admin::domain_of(state, &request.domain)?;
    let wanted = |row: &Garbage| {
        let here = domain.is_none_or(|domain| row.place.domain == domain && !row.place.whole_domain);
        let labels = row.trash.as_ref().map_or(&no_labels, |trash| &trash.disk.labels);
        here && kind.is_none_or(|kind| row.kind == kind)
            && (!request.trash || row.trash.is_some())
            && filter.matches(labels)
    };
    let rows = state.garbage.from_key(&page.first_key()).filter(|(_, row)| wanted(row));
    let (items, next) =
        page.take(rows.map(|(id, row)| (*id, row)), state.applied_index(), |row| present::garbage(state, row));
    Ok(v1::ListGarbageResponse { items, page: Some(next) })
}

pub(crate) async fn get_garbage(
    core: &Core,
    request: v1::GetGarbageRequest,
) -> Result<v1::GetGarbageResponse, Refusal> {
    let id = admin::garbage_id(&request.id)?;
    let view = Call::begin(core).read().await?;
    let state = &core.display_state(&view.state);
    let garbage = Some(present::garbage(state, state.known_garbage(id)?));
    Ok(v1::GetGarbageResponse { garbage, clock_ms: state.meta.clock_ms, revision: state.applied_index() })
}

pub(crate) async fn get_collection_plan(
    core: &Core,
    request: v1::GetCollectionPlanRequest,
) -> Result<v1::GetCollectionPlanResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let by_txn = |plan: &&GcPlan| plan.txn.to_string() == request.transaction_id;
    let known = state.gc_plans.get(&request.id).or_else(|| state.gc_plans.values().find(by_txn));
    let plan = match known {
        Some(plan) => plan,
        None => state.open_gc_plan(request.id)?,
    };
    let collection = Some(present::collection_plan(state, plan));
    Ok(v1::GetCollectionPlanResponse { collection, revision: state.applied_index() })
}

pub(crate) async fn run_collection(
    core: &Core,
    request: v1::RunCollectionRequest,
) -> Result<v1::RunCollectionResponse, Refusal> {
    let call = Call::begin(core);
    let mut view = call.read().await?;
    view.state.refuse_suspended()?;
    let (due, awaiting_release) =
        without_blocked(&view.state, due(&view.state, admin::domain_of(&view.state, &request.domain)?));
    let batches = batches(&view.state, &due);
    for garbage in batches {
        view = call.propose(Command::Collect { garbage }).await?.view;
    }
    tracing::info!(garbage = due.len(), "garbage collection requested");
    // Omit garbage that is already deleted, so that the client does not wait for it.
    let garbage_ids = due.iter().filter(|id| view.state.garbage.contains(id)).map(ToString::to_string).collect();
    Ok(v1::RunCollectionResponse { garbage_ids, awaiting_release, revision: view.state.applied_index() })
}

/// All garbage that is due, including rows that are being deleted, in backoff or unreachable. A client waits for all of
/// it. Held garbage is excluded unless its deletion has started.
fn due(state: &State, domain: Option<DomainId>) -> Vec<Token> {
    let now = state.meta.clock_ms;
    let is_due = |row: &Garbage| row.due_ms <= now && (row.held.is_none() || row.work.attempt.is_some());
    match domain {
        Some(domain) => state.garbage_in(domain).filter(|row| is_due(row)).map(|row| row.id).collect(),
        None => state.garbage.iter().filter(|(_, row)| is_due(row)).map(|(id, _)| *id).collect(),
    }
}

/// Removes blocked garbage, for which a client could wait forever. Also counts the part of it that live workers are
/// about to release.
fn without_blocked(state: &State, mut due: Vec<Token>) -> (Vec<Token>, u64) {
    let mut awaiting_release = 0;
    due.retain(|id| {
        let worker = state.garbage.get(id).and_then(|row| present::block::blocking_worker(state, row));
        awaiting_release += u64::from(worker.is_some_and(|worker| !present::block::is_lost(state, worker)));
        worker.is_none() && !state.garbage.get(id).is_some_and(|row| replicas::is_read_by_sync(state, row))
    });
    (due, awaiting_release)
}

/// The garbage that can be assigned now, in batches that fit into one log entry.
fn batches(state: &State, due: &[Token]) -> Vec<Vec<Token>> {
    let most = usize::try_from(state.meta.settings.work_per_entry).unwrap_or(usize::MAX).max(1);
    let collectable = |id: &&Token| state.garbage.get(id).is_some_and(|row| state.is_collectable(row));
    let collectable: Vec<Token> = due.iter().filter(collectable).copied().collect();
    collectable.chunks(most).map(<[Token]>::to_vec).collect()
}

pub(crate) async fn get_garbage_status(
    core: &Core,
    _: v1::GetGarbageStatusRequest,
) -> Result<v1::GetGarbageStatusResponse, Refusal> {
    Call::begin(core).read().await.map(|view| status::of(&view.state))
}

pub(crate) async fn audit_domain(
    core: &Core,
    request: v1::AuditDomainRequest,
) -> Result<ReceiverStream<Result<v1::AuditDomainResponse, Status>>, Refusal> {
    let audit = Audit::begin(core.clone(), request).await?;
    let (to, stream) = mpsc::channel(FINDINGS_WAITING_MAX);
    core.spawn_query(with_caller(audit.run(to)));
    Ok(ReceiverStream::new(stream))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn run_waits_for_running_deletions_and_assigns_the_rest() {
        let mut sample = Sample::with_disk();
        sample.delete("web-01");
        let all = due(&sample.state, None);
        assert_eq!(all.len(), 1);
        let (here, other) = (sample.domain("nfs1").id, sample.domain("nfs2").id);
        assert_eq!((due(&sample.state, Some(here)), due(&sample.state, Some(other))), (all.clone(), Vec::new()));
        assert_eq!(batches(&sample.state, &all), std::slice::from_ref(&all));
        sample.collect();
        assert_eq!(due(&sample.state, None), all);
        assert_eq!(batches(&sample.state, &all), Vec::<Vec<Token>>::new());
    }

    #[test]
    fn run_respects_per_entry_limit() {
        let mut sample = Sample::with_disk();
        for round in 0..3 {
            sample.begin_import(&format!("db-{round}"), "nfs1");
            sample.lose("a");
            sample.arrive("a");
            sample.see("a", "nfs1", None);
        }
        sample.state.meta.settings.work_per_entry = 2;
        let all = due(&sample.state, None);
        assert!(all.len() >= 3);
        let batches = batches(&sample.state, &all);
        assert!(batches.iter().all(|batch| batch.len() <= 2));
        assert_eq!(batches.concat(), all);
    }

    #[test]
    fn run_awaits_the_release_by_a_live_worker_but_not_by_a_lost_one() {
        let mut sample = Sample::with_block_domain();
        let run = |sample: &Sample| without_blocked(&sample.state, due(&sample.state, None));
        sample.leave_blocked_garbage();
        assert_eq!(run(&sample), (Vec::new(), 1));
        sample.lose("a");
        assert_eq!(run(&sample), (Vec::new(), 0));
        sample.arrive("a");
        sample.release_extents();
        assert_eq!(run(&sample), (vec![sample.only_garbage().id], 0));
    }
}
