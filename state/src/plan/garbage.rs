//! Plans garbage and trash requests: restore, purge, hold, collection plans and retention.

use super::Plan;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::Trashed;
use crate::tables::gc::plans::GcPlan;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::locks::joined;
use crate::tables::txn::gc_spec::GarbageOrder;
use crate::tables::txn::gc_spec::NAMED_MAX;
use crate::tables::txn::gc_spec::RETENTION_MAX_MS;
use sdm_proto::human::plural;
use sdm_proto::ids::DomainId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// Changed rows that a refusal names at most.
const CHANGED_SHOWN: usize = 8;

fn unlocked(summary: String, objects: Vec<String>) -> Plan {
    Plan { locks: joined(Vec::new()), summary, objects }
}

impl State {
    pub(crate) fn plan_garbage(&self, order: &GarbageOrder) -> Result<Plan, Refusal> {
        match order {
            GarbageOrder::RestoreDisk { garbage, name } => self.plan_restore(*garbage, name.as_ref()),
            GarbageOrder::PurgeTrash { garbage } => self.plan_purge(garbage),
            GarbageOrder::Hold { garbage, reason } => self.plan_hold(*garbage, reason),
            GarbageOrder::Unhold { garbage } => {
                let row = self.known_garbage(*garbage)?;
                Ok(unlocked(format!("release the hold on garbage {}", row.id), vec![garbage_word(row)]))
            }
            GarbageOrder::PlanCollection { domain, .. } => self.plan_collection(*domain),
            GarbageOrder::ApplyPlan { plan, skip_changed } => self.plan_apply(*plan, *skip_changed),
            GarbageOrder::AdoptOrphans { domain, orphans } => {
                check_named(orphans.len())?;
                let domain = self.known_domain(*domain)?;
                // Garbage is also collected during maintenance, because a domain must be empty before it is removed.
                let locks = joined(vec![(Resource::Domain(domain.id), Mode::IntentShared)]);
                let summary = format!("delete {} orphans in {}", orphans.len(), domain.name);
                Ok(Plan { locks, summary, objects: vec![format!("domain/{}", domain.name)] })
            }
            GarbageOrder::SetRetention { domain, retention_ms } => self.plan_retention(*domain, *retention_ms),
        }
    }

    pub fn known_garbage(&self, id: Token) -> Result<&Garbage, Refusal> {
        self.garbage.get(&id).ok_or_else(|| {
            let message = format!("garbage {id} does not exist; it may have been deleted or restored");
            Refusal::new(Class::NotFound, Reason::GarbageNotFound, message).hint("sdm gc list, sdm gc trash list")
        })
    }

    /// The next step towards the deletion of a garbage item that blocks a request.
    pub(super) fn deletion_hint(&self, garbage: &Garbage) -> String {
        let id = garbage.id;
        if garbage.held.is_some() {
            format!("sdm gc unhold {id}")
        } else if garbage.trash.is_some() && garbage.due_ms > self.meta.clock_ms && !garbage.is_deletion_assigned() {
            format!("sdm gc trash purge {id}")
        } else if garbage.due_ms > self.meta.clock_ms {
            format!("wait until it is due and deleted: sdm gc show {id}")
        } else if let Some(grant) = block::blocking_grant(self, garbage) {
            block::release_hint(self, grant.worker)
        } else {
            "wait for its deletion: sdm gc run".to_owned()
        }
    }

    fn plan_restore(&self, id: Token, name: Option<&Name>) -> Result<Plan, Refusal> {
        let row = self.known_garbage(id)?;
        let trashed = self.restorable(row)?;
        let domain = self.known_domain(row.place.domain)?;
        let name = name.unwrap_or(&trashed.disk.name);
        if let Some(other) = self.disk_named(name) {
            let message = format!("disk {name} already exists ({})", other.id);
            return Err(Refusal::new(Class::Conflict, Reason::DiskExists, message)
                .hint(format!("restore the disk under another name: sdm gc trash restore {id} --name NEW")));
        }
        if self.disks.len() as u64 >= self.meta.settings.disks_max {
            let message =
                format!("the disk limit is reached: the cluster has {}", plural(self.disks.len() as u64, "disk"));
            return Err(Refusal::new(Class::Exhausted, Reason::TooManyDisks, message).hint("delete unused disks first"));
        }
        let locks = joined(vec![
            (Resource::Domain(domain.id), Mode::IntentExclusive),
            (Resource::Name(format!("disk/{name}")), Mode::Exclusive),
            (Resource::Disk(trashed.disk.id), Mode::Exclusive),
        ]);
        let summary = format!("restore disk {name} in {} from trash {id}", domain.name);
        Ok(Plan { locks, summary, objects: vec![format!("disk/{name}"), garbage_word(row)] })
    }

    /// The rows that restoring this garbage would put back.
    ///
    /// # Errors
    /// The row is not a deleted disk, its deletion was assigned, or a volume of its chain has changed.
    pub fn restorable<'a>(&self, row: &'a Garbage) -> Result<&'a Trashed, Refusal> {
        let Some(trashed) = &row.trash else {
            let message = format!("garbage {} ({}) does not contain a restorable disk", row.id, row.kind.as_str());
            return Err(Refusal::new(Class::Precondition, Reason::NotRestorable, message)
                .hint("list the restorable disks: sdm gc trash list"));
        };
        if row.is_deletion_assigned() {
            return Err(self.deletion_assigned_refusal(row, trashed));
        }
        for volume in &trashed.volumes {
            let Some(live) = self.volumes.get(&volume.id) else {
                let message = format!(
                    "volume {} of disk {} is no longer in the catalog, and other disks may have changed it",
                    volume.id, trashed.disk.name
                );
                return Err(Refusal::new(Class::Precondition, Reason::VolumeMissing, message)
                    .hint("keep the files (`sdm gc hold`); they can be imported as a new disk"));
            };
            let same =
                (live.parent, live.format, live.virtual_size) == (volume.parent, volume.format, volume.virtual_size);
            if !same {
                let message = format!(
                    "volume {} of disk {} is shared, and was changed since the disk was deleted",
                    volume.id, trashed.disk.name
                );
                return Err(Refusal::new(Class::Precondition, Reason::VolumeChanged, message)
                    .hint("`sdm disk list` shows which disk uses the volume now"));
            }
        }
        Ok(trashed)
    }

    fn deletion_assigned_refusal(&self, row: &Garbage, trashed: &Trashed) -> Refusal {
        let given = row.deletion_start.map_or_else(String::new, |start| {
            let seconds = self.meta.clock_ms.saturating_sub(start.at_ms) / 1000;
            format!(" to worker {} {seconds} s ago", self.worker_label(start.worker))
        });
        let message = format!("disk {} can no longer be restored: its deletion was assigned{given}", trashed.disk.name);
        let message = if given.is_empty() { format!("{message} to a worker") } else { message };
        Refusal::new(Class::Precondition, Reason::DeletionAssigned, message)
            .hint("a longer retention keeps disks longer: sdm domain set NAME --retention 7d")
    }

    /// Dry-run warnings that name the disks of a purge.
    pub(crate) fn purge_warnings(&self, ids: &[Token]) -> Vec<String> {
        let disks = ids.iter().filter_map(|id| Some((id, &self.garbage.get(id)?.trash.as_ref()?.disk.name)));
        disks.map(|(id, name)| format!("disk {name} (trash {id}) will be lost")).collect()
    }

    fn plan_purge(&self, ids: &[Token]) -> Result<Plan, Refusal> {
        check_named(ids.len())?;
        let mut objects = Vec::new();
        for id in ids {
            let row = self.known_garbage(*id)?;
            if row.trash.is_none() {
                let message = format!("garbage {id} ({}) is not in the trash", row.kind.as_str());
                return Err(Refusal::new(Class::Precondition, Reason::NotInTrash, message)
                    .hint("it is deleted automatically when due; to list the trash: sdm gc trash list"));
            }
            self.refuse_held(row)?;
            objects.push(garbage_word(row));
        }
        objects.truncate(CHANGED_SHOWN);
        let summary = match ids {
            [one] => format!("permanently delete trash {one}"),
            _ => format!("permanently delete {} trash entries", ids.len()),
        };
        Ok(unlocked(summary, objects))
    }

    fn refuse_held(&self, row: &Garbage) -> Result<(), Refusal> {
        let Some(hold) = &row.held else { return Ok(()) };
        let seconds = self.meta.clock_ms.saturating_sub(hold.since_ms) / 1000;
        let message = format!("garbage {} has been held for {seconds} s by {}: {}", row.id, hold.by, hold.reason);
        Err(Refusal::new(Class::Precondition, Reason::GarbageHeld, message)
            .hint(format!("release the hold first: sdm gc unhold {}", row.id)))
    }

    fn plan_hold(&self, id: Token, reason: &str) -> Result<Plan, Refusal> {
        let row = self.known_garbage(id)?;
        if reason.is_empty() {
            return Err(Refusal::new(Class::Invalid, Reason::ReasonMissing, "a hold requires a reason")
                .hint(format!("sdm gc hold {id} --reason TEXT")));
        }
        if let Some(attempt) = &row.work.attempt {
            let seconds = self.meta.clock_ms.saturating_sub(attempt.assigned_ms) / 1000;
            let who = self.worker_label(attempt.worker);
            let message = format!("worker {who} has been deleting garbage {id} for {seconds} s");
            return Err(Refusal::new(Class::Precondition, Reason::DeletionAssigned, message)
                .hint("a running deletion cannot be cancelled"));
        }
        Ok(unlocked(format!("hold garbage {id}"), vec![garbage_word(row)]))
    }

    fn plan_collection(&self, domain: Option<DomainId>) -> Result<Plan, Refusal> {
        let objects: Vec<String> = domain
            .map(|id| self.known_domain(id))
            .transpose()?
            .map(|row| format!("domain/{}", row.name))
            .into_iter()
            .collect();
        let place = objects.first().map_or_else(String::new, |word| format!(" of {word}"));
        Ok(unlocked(format!("plan garbage collection{place}"), objects))
    }

    /// The plan with this id, if it can still be applied.
    ///
    /// # Errors
    /// `PLAN_NOT_FOUND`, `PLAN_EXPIRED`, `PLAN_APPLIED`.
    pub fn open_gc_plan(&self, id: u64) -> Result<&GcPlan, Refusal> {
        let again = "create a new plan: sdm gc plan";
        let plan = self.gc_plans.get(&id).ok_or_else(|| {
            let message = format!("plan {id} does not exist; only the most recent plans are kept");
            Refusal::new(Class::NotFound, Reason::PlanNotFound, message).hint(again)
        })?;
        if let Some(txn) = plan.applied {
            let message = format!("plan {id} was already applied in transaction {txn}");
            return Err(Refusal::new(Class::Precondition, Reason::PlanApplied, message).hint(again));
        }
        if plan.expires_ms <= self.meta.clock_ms {
            let seconds = (self.meta.clock_ms - plan.expires_ms) / 1000;
            let message = format!("plan {id} expired {seconds} s ago");
            return Err(Refusal::new(Class::Precondition, Reason::PlanExpired, message).hint(again));
        }
        Ok(plan)
    }

    fn plan_apply(&self, id: u64, skip_changed: bool) -> Result<Plan, Refusal> {
        let plan = self.open_gc_plan(id)?;
        let changed: Vec<(Token, String)> = self.changed_since(plan).collect();
        if !changed.is_empty() && !skip_changed {
            let message = format!(
                "{} of {} entries of plan {id} changed after it was created; nothing was deleted",
                changed.len(),
                plan.items.len()
            );
            let refusal = Refusal::new(Class::Precondition, Reason::PlanChanged, message).hint(format!(
                "create a new plan: sdm gc plan; or apply the unchanged entries: sdm gc apply {id} --skip-changed"
            ));
            let blockers = changed.into_iter().take(CHANGED_SHOWN);
            return Err(blockers.fold(refusal, |refusal, (id, why)| refusal.blocker("garbage", id.to_string(), why)));
        }
        Ok(unlocked(format!("apply garbage collection plan {id}"), vec![format!("gc-plan/{id}")]))
    }

    /// The plan's rows that have changed, each with a description. Rows that are deleted or being deleted do not count.
    pub fn changed_since<'a>(&'a self, plan: &'a GcPlan) -> impl Iterator<Item = (Token, String)> + 'a {
        plan.items.iter().filter_map(|item| {
            let Some(row) = self.garbage.get(&item.garbage) else {
                let is_back = item.placement.is_some_and(|placement| self.placements.contains(&placement));
                return is_back.then(|| (item.garbage, "it was restored".to_owned()));
            };
            if row.content_hash(self.is_level_7()) == item.hash {
                return None;
            }
            let why = row.held.as_ref().map_or_else(
                || "its due time or evidence changed".to_owned(),
                |hold| format!("it is held by {}: {}", hold.by, hold.reason),
            );
            Some((item.garbage, why))
        })
    }

    fn plan_retention(&self, domain: DomainId, retention_ms: Option<u64>) -> Result<Plan, Refusal> {
        let domain = self.known_domain(domain)?;
        if retention_ms.is_some_and(|ms| ms > RETENTION_MAX_MS) {
            let message = format!("the retention cannot exceed {} days", RETENTION_MAX_MS / 86_400_000);
            return Err(Refusal::new(Class::Invalid, Reason::RetentionTooLong, message)
                .hint("to keep a deleted disk indefinitely, hold it: sdm gc hold ID --reason TEXT"));
        }
        let words = retention_ms.map_or_else(|| "the cluster default".to_owned(), |ms| format!("{} s", ms / 1000));
        let summary = format!("set the retention of {} to {words}", domain.name);
        Ok(unlocked(summary, vec![format!("domain/{}", domain.name)]))
    }
}

fn garbage_word(row: &Garbage) -> String {
    format!("garbage/{}", row.id)
}

fn check_named(count: usize) -> Result<(), Refusal> {
    if (1..=NAMED_MAX).contains(&count) {
        return Ok(());
    }
    let message = format!("{count} entries were specified; the allowed range is 1 to {NAMED_MAX}");
    Err(Refusal::new(Class::Invalid, Reason::BadCount, message).hint("split the entries across several requests"))
}
