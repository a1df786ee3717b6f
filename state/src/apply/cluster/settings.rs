//! Changes a cluster setting, and updates the indexes and rows that depend on it.

use crate::apply::ApplyContext;
use crate::index::deadlines;
use crate::index::deadlines::Due;
use crate::state::State;
use crate::tables::cluster::setting_keys::Setting;
use crate::tables::events::Kind;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;

impl State {
    /// The plan has validated the key and the value.
    pub(in crate::apply) fn commit_setting(&mut self, context: &mut ApplyContext, txn: Txn, key: &str, value: u64) {
        if let Ok(setting) = Setting::named(key) {
            (setting.set)(&mut self.meta.settings, value);
        }
        self.recompute_work_deadlines();
        self.index.extents.changed_reserves.extend(self.reserves.values().map(|row| (row.domain, row.worker)));
        self.remove_gc_plans_over_limits();
        self.emit_event(Kind::SettingChanged, "cluster".to_owned(), Some(txn.id), txn.summary.clone());
        self.end(context, txn, Phase::Committed(Outcome::default()));
    }

    /// Timeouts are part of the deadline index, which must equal the one that a member builds from a snapshot. Only
    /// open work has deadlines, so the limits on transactions and attempts bound this loop.
    fn recompute_work_deadlines(&mut self) {
        let mut due = imbl::OrdSet::new();
        for &(at, what) in &self.index.due {
            match what {
                Due::Work(owner) => {
                    let deadlines = |work| deadlines::of_work(owner, work, &self.meta.settings);
                    due.extend(self.work_of(owner).map(deadlines).unwrap_or_default());
                }
                Due::LockWait(_) | Due::Leaving(_) | Due::Release(_) | Due::Task(_) => _ = due.insert((at, what)),
            }
        }
        self.index.due = due;
    }

    /// Keeps the newest plans that fit. A plan changes nothing until it is applied, so it can be made again.
    fn remove_gc_plans_over_limits(&mut self) {
        let mut room = self.meta.settings.gc_plans_max;
        let rows_max = self.meta.settings.gc_plan_items_max;
        let plans: Vec<(u64, usize)> = self.gc_plans.values().map(|plan| (plan.id, plan.items.len())).collect();
        for (id, rows) in plans.into_iter().rev() {
            if room > 0 && rows as u64 <= rows_max {
                room -= 1;
            } else {
                self.remove_gc_plan(id);
            }
        }
    }
}
