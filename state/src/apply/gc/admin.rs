//! Applies operator requests about garbage. Each transaction commits in the entry that begins it.

use crate::apply::ApplyContext;
use crate::apply::block::grants::RELEASE_WAIT_MS;
use crate::apply::retirement;
use crate::apply::stamps;
use crate::plan::domain::block_space;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::Hold;
use crate::tables::gc::garbage::Kind;
use crate::tables::gc::plans::GcPlan;
use crate::tables::gc::plans::PlanItem;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use crate::tables::txn::gc_spec::GarbageOrder;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::ids::DomainId;
use sdm_proto::token::Token;

/// The rows selected for a plan.
struct PlannedRows<'s> {
    /// By rising id.
    rows: Vec<&'s Garbage>,
    /// Matching rows that did not fit.
    left_out: u64,
    /// Whether the scan stopped early.
    cut: bool,
}

impl State {
    /// Commits a request that was validated in this same entry.
    pub(in crate::apply) fn commit_garbage_order(
        &mut self,
        context: &mut ApplyContext,
        mut txn: Txn,
        order: GarbageOrder,
    ) {
        let outcome = match order {
            GarbageOrder::RestoreDisk { garbage, name } => self.restore_trash(txn.id, garbage, name),
            GarbageOrder::PurgeTrash { garbage } => self.purge_trash(context, &mut txn, &garbage),
            GarbageOrder::Hold { garbage, reason } => self.hold_garbage(&txn, garbage, Some(reason)),
            GarbageOrder::Unhold { garbage } => self.hold_garbage(&txn, garbage, None),
            GarbageOrder::PlanCollection { domain, kind, trash } => self.make_gc_plan(&mut txn, domain, kind, trash),
            GarbageOrder::ApplyPlan { plan, .. } => self.apply_gc_plan(context, &mut txn, plan),
            GarbageOrder::AdoptOrphans { domain, orphans } => self.adopt_orphans(context, &mut txn, domain, &orphans),
            GarbageOrder::SetRetention { domain, retention_ms } => self.set_retention(domain, retention_ms),
        };
        self.note(&mut txn, "committed");
        self.end(context, txn, Phase::Committed(outcome));
    }

    fn hold_garbage(&mut self, txn: &Txn, id: Token, reason: Option<String>) -> Outcome {
        let Some(mut row) = self.garbage.get(&id).cloned() else { return Outcome::default() };
        match reason {
            // Repeating a hold with the same reason changes nothing.
            Some(reason) if row.held.as_ref().is_some_and(|known| known.reason == reason) => {}
            Some(reason) => {
                row.held = Some(Hold::of_operator(reason, txn.initiator.clone(), txn.id, self.meta.clock_ms))
            }
            None => retirement::release(&mut row),
        }
        let domain = if row.place.whole_domain { None } else { Some(row.place.domain) };
        let held_trash = row.placement.filter(|_| row.trash.is_some() && row.held.is_some());
        self.put_garbage(row);
        if let Some(placement) = held_trash {
            stamps::order_kept(self, placement, txn.id);
        }
        Outcome { domain, ..Outcome::default() }
    }

    fn set_retention(&mut self, id: DomainId, retention_ms: Option<u64>) -> Outcome {
        let Some(mut domain) = self.domains.get(&id).cloned() else { return Outcome::default() };
        domain.retention_ms = retention_ms;
        self.put_domain(domain);
        Outcome { domain: Some(id), ..Outcome::default() }
    }

    fn make_gc_plan(&mut self, txn: &mut Txn, domain: Option<DomainId>, kind: Option<Kind>, trash: bool) -> Outcome {
        let now = self.meta.clock_ms;
        let settings = &self.meta.settings;
        let plans_max = settings.gc_plans_max;
        let items_max = settings.gc_plan_items_max;
        let expires_ms = now.saturating_add(settings.gc_plan_kept_ms);
        let most = usize::try_from(items_max).unwrap_or(usize::MAX);
        let PlannedRows { rows, left_out, cut } = self.rows_for_plan(domain, kind, trash, most);
        let bytes = rows.iter().map(|row| row.bytes).fold(0, u64::saturating_add);
        let item = |row: &&Garbage| PlanItem {
            garbage: row.id,
            placement: row.placement,
            hash: row.content_hash(self.is_level_7()),
        };
        let items: Vec<PlanItem> = rows.iter().map(item).collect();
        let ids: Vec<u64> = self.gc_plans.values().filter(|plan| plan.expires_ms > now).map(|plan| plan.id).collect();
        let kept = usize::try_from(plans_max).unwrap_or(usize::MAX).saturating_sub(1);
        let first_kept = ids.len().saturating_sub(kept);
        let keep = ids.get(first_kept..).unwrap_or_default();
        for id in self.gc_plans.values().map(|plan| plan.id).filter(|id| !keep.contains(id)).collect::<Vec<_>>() {
            self.remove_gc_plan(id);
        }
        let id = self.meta.applied_index;
        let least = if cut { "at least " } else { "" };
        self.note(txn, format!("plan {id}: items: {}, bytes: {bytes}, omitted: {least}{left_out}", items.len()));
        let made_ms = now;
        let applied = None;
        let plan = GcPlan { id, txn: txn.id, made_ms, expires_ms, domain, kind, trash, items, left_out, cut, applied };
        self.put_gc_plan(plan);
        Outcome { domain, bytes, ..Outcome::default() }
    }

    /// Selects the rows for a plan with a bounded scan.
    fn rows_for_plan(&self, domain: Option<DomainId>, kind: Option<Kind>, trash: bool, most: usize) -> PlannedRows<'_> {
        let now = self.meta.clock_ms;
        let waiting = &self.index.waiting_garbage;
        // Rows in retry backoff are still due, but the index sorts them by their retry time.
        let until = if trash { u64::MAX } else { now.saturating_add(self.meta.settings.retry_max_ms) };
        let wanted = |row: &&Garbage| {
            let is_due = row.due_ms <= now || (trash && row.trash.is_some());
            let in_place = domain.is_none_or(|domain| row.place.domain == domain);
            is_due && in_place && row.held.is_none()
        };
        let places = || waiting.places().filter(|place| domain.is_none() || place.is_none() || *place == domain);
        let between = |from_ms: u64, until_ms: u64| {
            let at = move |place| waiting.of_kind(kind, place, from_ms).take_while(move |(ms, _)| *ms <= until_ms);
            places().flat_map(at)
        };
        let mut rows = between(0, now).chain(between(now.saturating_add(1), until));
        let looked_at = rows.by_ref().take(most.saturating_mul(SCANNED_ROWS_PER_ITEM));
        let mut found: Vec<&Garbage> = looked_at.filter_map(|(_, id)| self.garbage.get(&id)).filter(wanted).collect();
        let left_out = found.len().saturating_sub(most) as u64;
        found.truncate(most);
        found.sort_unstable_by_key(|row| row.id);
        PlannedRows { rows: found, left_out, cut: rows.next().is_some() }
    }

    fn apply_gc_plan(&mut self, context: &mut ApplyContext, txn: &mut Txn, id: u64) -> Outcome {
        let Some(mut plan) = self.gc_plans.get(&id).cloned() else { return Outcome::default() };
        let changed: Vec<Token> = self.changed_since(&plan).map(|(id, _)| id).collect();
        let ids: Vec<Token> = plan.items.iter().map(|item| item.garbage).filter(|id| !changed.contains(id)).collect();
        let bytes = ids.iter().filter_map(|id| self.garbage.get(id)).map(|row| row.bytes).fold(0, u64::saturating_add);
        let (assigned, left) = self.make_due(context, &ids);
        let gone = ids.len().saturating_sub(assigned).saturating_sub(left);
        self.note(
            txn,
            format!(
                "plan items: {}, deletions assigned: {assigned}, queued: {left}, already started or done: \
                     {gone}, skipped: {}",
                plan.items.len(),
                changed.len()
            ),
        );
        plan.applied = Some(txn.id);
        self.put_gc_plan(plan);
        Outcome { bytes, ..Outcome::default() }
    }

    /// Makes rows due and assigns as many deletions as one entry allows. Returns the number assigned and the number
    /// left to the collectors.
    pub(in crate::apply) fn make_due(&mut self, context: &mut ApplyContext, ids: &[Token]) -> (usize, usize) {
        let most = usize::try_from(self.meta.settings.work_per_entry).unwrap_or(usize::MAX);
        let mut assigned = 0;
        let mut left = 0;
        for id in ids {
            let Some(mut row) = self.garbage.get(id).cloned().filter(|row| row.work.attempt.is_none()) else {
                continue;
            };
            if row.due_ms > self.meta.clock_ms {
                row.due_ms = self.meta.clock_ms;
                self.put_garbage(row);
            }
            if assigned < most && self.collect_one(context, *id) {
                assigned += 1;
            } else {
                left += 1;
            }
        }
        (assigned, left)
    }

    /// Whether a retry must wait because space is short and earlier attempts of its transaction left garbage. Starts
    /// the deletion of that garbage.
    pub(crate) fn frees_own_space(&mut self, context: &mut ApplyContext, owner: Owner, work: &Work) -> bool {
        let Some(txn) = self.txn_of(owner) else { return false };
        let kept = work.checkpoint.as_ref().map(|checkpoint| checkpoint.token);
        let own: Vec<Token> =
            self.attempt_garbage(txn).filter(|row| Some(row.creator) != kept).map(|row| row.id).collect();
        if own.is_empty() || !self.lacks_space(owner, work) {
            return false;
        }
        let awaits_release = self.meta.clock_ms < work.unassigned_since_ms.saturating_add(RELEASE_WAIT_MS);
        let mut waits = false;
        for id in own {
            self.collect_one(context, id);
            let may_go =
                |row: &&Garbage| row.held.is_none() && (awaits_release || block::blocking_grant(self, row).is_none());
            let tried = self.garbage.get(&id).filter(may_go).map(|row| row.work.attempts);
            // Garbage that cannot be deleted must not block the work forever.
            waits |= tried.is_some_and(|tried| tried <= OWN_GARBAGE_TRIES_MAX);
        }
        waits
    }

    /// A job in a file domain has a reservation. In a block domain, each attempt gets extents of its own.
    fn lacks_space(&self, owner: Owner, work: &Work) -> bool {
        if let Some((domain, needed)) = self.owning_txn(owner).and_then(|txn| block_space::demand(self, txn)) {
            return !block::free_room(self, domain).covers(needed);
        }
        let Owner::Job(id) = owner else { return false };
        let target = self.jobs.get(&id).and_then(|job| job.target);
        // A move that has added a leaf copies the frozen volumes for the second time.
        let has_added_leaf = self.owning_txn(owner).and_then(Txn::live).is_some_and(|live| live.frozen_leaf.is_some());
        (work.attempts > 0 || has_added_leaf)
            && !self.needs_result(owner)
            && target.is_some_and(|target| self.check_space(target, 1).is_err())
    }
}

/// Rows scanned per row that a plan can hold.
const SCANNED_ROWS_PER_ITEM: usize = 8;

/// How many deletion attempts of its own garbage a job waits for.
const OWN_GARBAGE_TRIES_MAX: u32 = 2;
