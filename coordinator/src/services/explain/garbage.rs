//! Explains garbage, trash and collection plans.

use super::domain::domain_link;
use super::parts::ExplanationExt;
use super::parts::admin_request_link;
use super::parts::events;
use super::parts::fact;
use super::parts::outline;
use super::parts::suggestion;
use super::parts::suggestion_from;
use super::parts::txn_link;
use super::parts::worker_links;
use crate::present;
use crate::services::cluster::status_checks::attribution;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::block::release_hint;
use sdm_state::tables::gc::garbage::Garbage;

pub(super) fn of_garbage(state: &State, id: Token) -> v1::Explanation {
    let Some(garbage) = state.garbage.get(&id) else { return v1::Explanation::default() };
    let mut explanation = v1::Explanation {
        title: format!("{}: {}", garbage.kind.as_str(), garbage.evidence),
        state: present::garbage_state(state, garbage).to_owned(),
        facts: vec![fact("bytes", garbage.bytes.to_string()), fact("made by token", garbage.creator.to_string())],
        ..outline(state, "garbage", id, format!("garbage/{id}"))
    };
    let noun = if garbage.place.location.is_block() { "placement" } else { "folder" };
    explanation.facts.extend(garbage.placement.map(|placement| fact(noun, placement.to_string())));
    add_deletion_blockers(state, garbage, &mut explanation);
    add_restore_options(state, garbage, &mut explanation);
    explanation.chain.push(txn_link(state, "left by", garbage.txn));
    explanation.chain.push(domain_link(state, "in", garbage.place.domain));
    explanation.facts.extend(garbage.work.last_error.iter().map(|error| fact("last error", error.clone())));
    match &garbage.work.attempt {
        Some(attempt) => explanation.chain.extend(worker_links(state, attempt)),
        None if garbage.held.is_none() => {
            explanation.suggest("hold the garbage to prevent its deletion", format!("sdm gc hold {id} --reason WHY"));
        }
        None => {}
    }
    explanation.suggest("list all garbage", "sdm gc list");
    explanation
}

/// Adds the deleted disk, and how to restore it or why that is not possible.
fn add_restore_options(state: &State, garbage: &Garbage, explanation: &mut v1::Explanation) {
    let Some(kept) = &garbage.trash else { return };
    let id = garbage.id;
    let disk = &kept.disk;
    explanation.add_fact("disk", format!("{}, id {}", disk.name, disk.id));
    match state.restorable(garbage) {
        Err(refusal) => explanation.add_fact("no way back", refusal.message),
        Ok(_) if state.disk_named(&disk.name).is_some() => explanation.suggest(
            "restore the disk under a new name, because another disk now has its name",
            format!("sdm gc trash restore {id} --name NEW"),
        ),
        Ok(_) => explanation.suggest("restore the disk", format!("sdm gc trash restore {id}")),
    }
}

/// Adds why the garbage is not deleted yet: a hold, its retention time, or a blocker.
fn add_deletion_blockers(state: &State, garbage: &Garbage, explanation: &mut v1::Explanation) {
    let id = garbage.id;
    let left_ms = garbage.due_ms.saturating_sub(state.meta.clock_ms);
    if left_ms > 0 {
        explanation.add_fact("kept for", format!("{} s more", left_ms.div_ceil(1000)));
    }
    if let Some(hold) = &garbage.held {
        explanation.chain.push(admin_request_link(
            "held by",
            hold.txn,
            hold.since_ms,
            attribution(&hold.by, &hold.reason),
        ));
        explanation.suggest(
            "if it is no longer needed, release the hold so that it is deleted when due",
            format!("sdm gc unhold {id}"),
        );
        return;
    }
    let obstacle = present::garbage_blocker(state, garbage);
    if !obstacle.is_empty() {
        explanation.add_fact("in its way", obstacle);
    }
    let blocker = present::block::blocking_worker(state, garbage);
    explanation.ways_out.extend(blocker.map(|worker| suggestion_from(&release_hint(state, worker))));
}

pub(super) fn of_plan(state: &State, id: u64) -> v1::Explanation {
    let Some(plan) = state.gc_plans.get(&id) else { return v1::Explanation::default() };
    let name = format!("gc-plan/{id}");
    let left_ms = plan.expires_ms.saturating_sub(state.meta.clock_ms);
    let mut explanation = v1::Explanation {
        kind: "gc-plan".to_owned(),
        id: id.to_string(),
        title: format!("a plan to delete {}", present::plural(plan.items.len(), "garbage item")),
        chain: vec![txn_link(state, "made by", plan.txn)],
        ways_out: vec![suggestion("list the items in the plan", format!("sdm gc show-plan {id}"))],
        events: events(state, std::slice::from_ref(&name), Some(plan.txn)),
        name,
        ..Default::default()
    };
    let again = || suggestion("create a new plan", "sdm gc plan");
    let (word, next) = match plan.applied {
        Some(txn) => {
            explanation.chain.push(txn_link(state, "done by", txn));
            ("applied", again())
        }
        None if left_ms == 0 => ("expired", again()),
        None => {
            explanation.add_fact("expires in", format!("{} s", left_ms.div_ceil(1000)));
            match state.changed_since(plan).count() {
                0 => ("open", suggestion("delete exactly these items", format!("sdm gc apply {id}"))),
                changed => {
                    explanation.add_fact(
                        "changed",
                        format!("{} changed since the plan was created", present::plural(changed, "item")),
                    );
                    (
                        "changed",
                        suggestion("delete only the unchanged items", format!("sdm gc apply {id} --skip-changed")),
                    )
                }
            }
        }
    };
    explanation.state = word.to_owned();
    explanation.ways_out.push(next);
    explanation
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::tables::txn::Spec;
    use sdm_state::tables::txn::gc_spec::GarbageOrder;

    fn commands(explanation: &v1::Explanation) -> Vec<&str> {
        explanation.ways_out.iter().map(|suggestion| suggestion.command.as_str()).collect()
    }

    #[test]
    fn trash_shows_restore_command_and_deadline() {
        let mut sample = Sample::with_disk();
        let id = sample.delete_to_trash("web-01");
        let explanation = of_garbage(&sample.state, id);
        assert_eq!(explanation.state, "trash");
        assert!(
            explanation.facts.iter().any(|fact| fact.name == "kept for" && fact.value == "60 s more"),
            "{explanation:?}"
        );
        assert_eq!(commands(&explanation)[0], format!("sdm gc trash restore {id}"));
        sample.make_disk("web-01");
        assert_eq!(commands(&of_garbage(&sample.state, id))[0], format!("sdm gc trash restore {id} --name NEW"));
        sample.pass(60_000);
        sample.collect();
        let explanation = of_garbage(&sample.state, id);
        assert_eq!((explanation.state.as_str(), commands(&explanation)), ("deleting", vec!["sdm gc list"]));
        assert!(explanation.facts.iter().any(|fact| fact.name == "no way back"), "{explanation:?}");
    }

    #[test]
    fn held_garbage_shows_holder_reason_and_release_command() {
        let mut sample = Sample::with_disk();
        let id = sample.delete_to_trash("web-01");
        let reason = "the auditors look at it".to_owned();
        let txn = sample.begin(Spec::Garbage(GarbageOrder::Hold { garbage: id, reason }));
        sample.pass(120_000);
        let explanation = of_garbage(&sample.state, id);
        let holder = &explanation.chain[0];
        assert_eq!(
            (explanation.state.as_str(), holder.role.as_str(), &holder.id),
            ("held", "held by", &txn.to_string())
        );
        assert_eq!(holder.text, "by op@example:1 (the auditors look at it)");
        assert!(
            holder.since_ms > 0 && commands(&explanation).contains(&format!("sdm gc unhold {id}").as_str()),
            "{explanation:?}"
        );
    }

    #[test]
    fn plan_shows_apply_command_while_applicable() {
        let mut sample = Sample::with_disk();
        let garbage = sample.delete_to_trash("web-01");
        let plan = sample.plan_collection();
        let explanation = of_plan(&sample.state, plan);
        assert_eq!(
            (explanation.state.as_str(), commands(&explanation)[1]),
            ("open", format!("sdm gc apply {plan}").as_str())
        );
        sample.begin(Spec::Garbage(GarbageOrder::Hold { garbage, reason: "wait".to_owned() }));
        let explanation = of_plan(&sample.state, plan);
        assert_eq!(explanation.state, "changed");
        assert_eq!(commands(&explanation)[1], format!("sdm gc apply {plan} --skip-changed"));
        sample.begin(Spec::Garbage(GarbageOrder::ApplyPlan { plan, skip_changed: true }));
        let explanation = of_plan(&sample.state, plan);
        assert_eq!((explanation.state.as_str(), commands(&explanation)[1]), ("applied", "sdm gc plan"));
    }
}
