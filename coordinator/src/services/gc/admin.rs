//! Operator requests about garbage and trash. Each one is an ordinary transaction, with a request id, a reason and a
//! dry run.

use crate::consensus::core::Core;
use crate::present;
use crate::request::mutation::Mutation;
use crate::request::mutation::MutationResult;
use crate::request::mutation::RequestHash;
use crate::request::resolve;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::gc::garbage::Kind;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::gc_spec::NAMED_MAX;

/// How long the answer to a restore waits for the stamp, and how often it looks.
const STAMP_WAIT_MS: u64 = 3_000;
const STAMP_POLL_MS: u64 = 10;

pub(crate) fn garbage_id(text: &str) -> Result<Token, Refusal> {
    text.parse().map_err(|_| {
        let shown = resolve::short(text);
        Refusal::new(Class::Invalid, Reason::BadGarbageId, format!("{shown:?} is not a valid garbage id"))
            .hint("an id looks like 1-4711-0; see sdm gc list, sdm gc trash list")
    })
}

/// Parses a kind filter. Empty means all kinds.
pub(crate) fn kind_of(text: &str) -> Result<Option<Kind>, Refusal> {
    if text.is_empty() {
        return Ok(None);
    }
    let known = Kind::ALL.into_iter().find(|kind| kind.as_str().eq_ignore_ascii_case(text));
    known.map(Some).ok_or_else(|| {
        let words: Vec<_> = Kind::ALL.iter().map(|kind| kind.as_str()).collect();
        let shown = resolve::short(text);
        Refusal::new(Class::Invalid, Reason::BadKind, format!("unknown garbage kind {shown:?}"))
            .hint(format!("valid kinds: {}", words.join(", ")))
    })
}

/// Resolves a garbage id, or the name or id of a disk in the trash. Trash that is due for deletion matches only if no
/// other trash does.
pub(crate) fn trash_id(state: &State, text: &str) -> Result<Token, Refusal> {
    let id = text.parse::<Token>().ok();
    let of_it = |disk: &Disk| disk.name.as_str() == text || disk.id.to_string() == text;
    let rows = state.garbage.values().filter_map(|row| Some((row, row.trash.as_ref()?)));
    let all = rows.filter(|(_, trash)| of_it(&trash.disk));
    // After a purge the name refers to the remaining disk, however long the deletion takes.
    let (waiting, going): (Vec<_>, Vec<_>) = all.partition(|(row, _)| resolve::waits(state, row));
    let found = if waiting.is_empty() { going } else { waiting };
    let shown = resolve::short(text);
    // A disk's name may equal another row's id. Do not guess between them.
    match (id, found.as_slice()) {
        (Some(id), []) => return Ok(id),
        (Some(id), [_, ..]) if state.garbage.get(&id).is_some() => {
            let message = format!("{shown} is both a garbage id and the name of a deleted disk");
            return Err(Refusal::new(Class::Invalid, Reason::AmbiguousName, message)
                .hint("use the disk id of the item that you mean: sdm gc trash list"));
        }
        _ => {}
    }
    match found.as_slice() {
        [(row, _)] => Ok(row.id),
        [] => Err(Refusal::new(
            Class::NotFound,
            Reason::TrashNotFound,
            format!("there is no disk {shown:?} in the trash"),
        )
        .hint("list the trash: sdm gc trash list (a domain without retention keeps no trash)")),
        several => {
            let message = format!("several deleted disks are named {shown}: specify one by id");
            let refusal = Refusal::new(Class::Invalid, Reason::AmbiguousName, message).hint("sdm gc trash list");
            Err(several.iter().take(SAME_NAME_SHOWN).fold(refusal, |refusal, (row, trash)| {
                let seconds = state.meta.clock_ms.saturating_sub(row.since_ms) / 1000;
                let words = format!("disk {} ({}), deleted {seconds} s ago", trash.disk.name, trash.disk.id);
                refusal.blocker("garbage", row.id.to_string(), words)
            }))
        }
    }
}

/// The most disks that an ambiguous-name refusal lists.
const SAME_NAME_SHOWN: usize = 8;

/// Resolves a domain filter. Empty means all domains.
pub(crate) fn domain_of(state: &State, text: &str) -> Result<Option<DomainId>, Refusal> {
    if text.is_empty() { Ok(None) } else { resolve::domain(state, text).map(|domain| Some(domain.id)) }
}

pub(crate) async fn restore_trash(core: &Core, request: v1::RestoreTrashRequest) -> Result<MutationResult, Refusal> {
    let name = Some(request.name.as_str()).filter(|name| !name.is_empty()).map(resolve::new_name).transpose()?;
    let hash = RequestHash::of("trash-restore").text("id", &request.id).text("name", &request.name);
    let mutation = Mutation::parse(request.header, hash)?;
    let restore = |state: &State| {
        let garbage = trash_id(state, &request.id)?;
        Ok(Spec::Garbage(GarbageOrder::RestoreDisk { garbage, name }))
    };
    let result = mutation.begin(core, restore).await?;
    let outcome = result.transaction.as_ref().and_then(|txn| txn.outcome.as_ref());
    if let Some(disk) = outcome.and_then(|outcome| outcome.disk_id.parse().ok()) {
        await_stamp(core, disk).await;
    }
    Ok(result)
}

/// Until the disk's stamp is on the storage, an older copy of the log would delete the disk. The restore itself must also
/// work while that storage is absent.
async fn await_stamp(core: &Core, disk: DiskId) {
    let is_awaited = |state: &State| {
        let placement = state.disks.get(&disk).and_then(|disk| state.placements.get(&disk.placement));
        placement.is_some_and(|placement| {
            !placement.stamps.ordered.is_empty()
                && state.projections.get(&placement.id).is_some_and(|row| row.work.last_error.is_none())
        })
    };
    let clock = core.clock();
    let deadline_ms = clock.now_ms() + STAMP_WAIT_MS;
    while is_awaited(&core.view().state) && clock.now_ms() < deadline_ms {
        clock.sleep_until(clock.now_ms() + STAMP_POLL_MS).await;
    }
}

pub(crate) async fn purge_trash(
    core: &Core,
    request: v1::PurgeTrashRequest,
) -> Result<v1::PurgeTrashResponse, Refusal> {
    if request.all != request.ids.is_empty() {
        let refusal = Refusal::new(Class::Invalid, Reason::WhatToPurge, "specify either ids or --all, but not both");
        return Err(refusal.hint("sdm gc trash purge ID, or --all"));
    }
    let mut hash = RequestHash::of("trash-purge").flag("all", request.all).text("domain", &request.domain);
    for id in &request.ids {
        hash = hash.text("id", id);
    }
    let mutation = Mutation::parse(request.header, hash)?;
    let mut more = false;
    let begun = mutation.begin(core, |state| {
        let mut garbage = Vec::new();
        for id in &request.ids {
            garbage.push(trash_id(state, id)?);
        }
        if request.all {
            let domain = domain_of(state, &request.domain)?;
            garbage = all_trash(state, domain);
            more = garbage.len() > NAMED_MAX;
            garbage.truncate(NAMED_MAX);
            if garbage.is_empty() {
                let refusal = Refusal::new(Class::NotFound, Reason::NoTrash, "there is no trash to purge");
                return Err(refusal.hint("`sdm gc trash list` shows what is held or being deleted"));
            }
        }
        Ok(Spec::Garbage(GarbageOrder::PurgeTrash { garbage }))
    });
    let MutationResult { transaction, plan, .. } = begun.await?;
    Ok(v1::PurgeTrashResponse { transaction, plan, more })
}

/// Trash that is neither due nor held. Returns up to `NAMED_MAX + 1` ids, so the caller can tell whether more remains.
fn all_trash(state: &State, domain: Option<DomainId>) -> Vec<Token> {
    let now = state.meta.clock_ms;
    let waits = state.garbage.values().filter(|row| {
        let here = domain.is_none_or(|domain| row.place.domain == domain);
        here && row.trash.is_some() && row.held.is_none() && row.work.attempt.is_none() && row.due_ms > now
    });
    waits.map(|row| row.id).take(NAMED_MAX + 1).collect()
}

pub(crate) async fn hold_garbage(core: &Core, request: v1::HoldGarbageRequest) -> Result<MutationResult, Refusal> {
    let garbage = garbage_id(&request.id)?;
    let reason = request.header.as_ref().map(|header| header.reason.clone()).unwrap_or_default();
    let hash = RequestHash::of("gc-hold").text("id", &request.id).text("reason", &reason);
    let mutation = Mutation::parse(request.header, hash)?;
    mutation.begin(core, |_| Ok(Spec::Garbage(GarbageOrder::Hold { garbage, reason }))).await
}

pub(crate) async fn unhold_garbage(core: &Core, request: v1::UnholdGarbageRequest) -> Result<MutationResult, Refusal> {
    let garbage = garbage_id(&request.id)?;
    let mutation = Mutation::parse(request.header, RequestHash::of("gc-unhold").text("id", &request.id))?;
    mutation.begin(core, |_| Ok(Spec::Garbage(GarbageOrder::Unhold { garbage }))).await
}

pub(crate) async fn plan_collection(
    core: &Core,
    request: v1::PlanCollectionRequest,
) -> Result<v1::PlanCollectionResponse, Refusal> {
    let kind = kind_of(&request.kind)?;
    let hash = RequestHash::of("gc-plan")
        .text("domain", &request.domain)
        .text("kind", &request.kind)
        .flag("trash", request.trash);
    let mutation = Mutation::parse(request.header, hash)?;
    let trash = request.trash;
    let begun = mutation.begin(core, |state| {
        let domain = domain_of(state, &request.domain)?;
        Ok(Spec::Garbage(GarbageOrder::PlanCollection { domain, kind, trash }))
    });
    let MutationResult { transaction, plan, .. } = begun.await?;
    let view = core.view();
    let id = transaction.as_ref().map(|txn| txn.id.clone()).unwrap_or_default();
    let made = view.state.gc_plans.values().find(|plan| plan.txn.to_string() == id);
    let collection = made.map(|made| present::collection_plan(&view.state, made));
    Ok(v1::PlanCollectionResponse { transaction, plan, collection })
}

pub(crate) async fn apply_collection_plan(
    core: &Core,
    request: v1::ApplyCollectionPlanRequest,
) -> Result<MutationResult, Refusal> {
    let plan = request.id;
    let skip_changed = request.skip_changed;
    let hash = RequestHash::of("gc-apply").number("id", plan).flag("skip-changed", skip_changed);
    let mutation = Mutation::parse(request.header, hash)?;
    mutation.begin(core, |_| Ok(Spec::Garbage(GarbageOrder::ApplyPlan { plan, skip_changed }))).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_and_ids_are_parsed_or_refused_with_valid_values() {
        assert_eq!(kind_of(""), Ok(None));
        assert_eq!(kind_of("orphan"), Ok(Some(Kind::Orphan)));
        assert!(kind_of("junk").unwrap_err().hint.as_str().contains("closed-attempt"));
        assert!(garbage_id("1-4711-0").is_ok());
        assert_eq!(garbage_id("web-01").unwrap_err().reason, "BAD_GARBAGE_ID");
    }
}
