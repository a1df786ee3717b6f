//! What lost its place in the catalog: garbage, the trash among it, and plans of its collection.

use super::domain::domain_link;
use super::parts::events;
use super::parts::fact;
use super::parts::order_link;
use super::parts::txn_link;
use super::parts::way;
use super::parts::worker_links;
use crate::present;
use crate::services::cluster::status_checks::quoted;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::garbage::Garbage;

pub(super) fn of_garbage(state: &State, id: Token) -> v1::Explanation {
    let Some(garbage) = state.garbage.get(&id) else { return v1::Explanation::default() };
    let name = format!("garbage/{id}");
    let mut told = v1::Explanation {
        kind: "garbage".to_owned(),
        id: id.to_string(),
        title: format!("{}: {}", garbage.kind.word(), garbage.evidence),
        state: present::garbage_state(state, garbage).to_owned(),
        facts: vec![fact("bytes", garbage.bytes.to_string()), fact("made by token", garbage.made_by.to_string())],
        events: events(state, std::slice::from_ref(&name), None),
        name,
        ..Default::default()
    };
    told.facts.extend(garbage.placement.map(|placement| fact("folder", placement.to_string())));
    what_keeps_it(state, garbage, &mut told);
    way_back(state, garbage, &mut told);
    told.chain.push(txn_link(state, "left by", garbage.txn));
    told.chain.push(domain_link(state, "in", garbage.place.domain));
    told.facts.extend(garbage.work.last_error.iter().map(|error| fact("last error", error.clone())));
    match &garbage.work.attempt {
        Some(attempt) => told.chain.extend(worker_links(state, attempt)),
        None if garbage.held.is_none() => {
            told.ways_out.push(way("keep it until further notice", format!("sdm gc hold {id} --reason WHY")));
        }
        None => {}
    }
    told.ways_out.push(way("all garbage", "sdm gc list"));
    told
}

/// The disk that a restore would put back, and how, or why nothing does.
fn way_back(state: &State, garbage: &Garbage, told: &mut v1::Explanation) {
    let Some(kept) = &garbage.trash else { return };
    let (id, disk) = (garbage.id, &kept.disk);
    told.facts.push(fact("disk", format!("{}, id {}", disk.name, disk.id)));
    match state.restorable(garbage) {
        Err(refusal) => told.facts.push(fact("no way back", refusal.message)),
        Ok(_) if state.disk_named(&disk.name).is_some() => told.ways_out.push(way(
            "put the disk back, under a new name: another disk has its own by now",
            format!("sdm gc trash restore {id} --name NEW"),
        )),
        Ok(_) => told.ways_out.push(way("put the disk back", format!("sdm gc trash restore {id}"))),
    }
}

/// Why it is still there: somebody holds it, its time has not come, or something is in the way.
fn what_keeps_it(state: &State, garbage: &Garbage, told: &mut v1::Explanation) {
    let (id, left_ms) = (garbage.id, garbage.due_ms.saturating_sub(state.meta.clock_ms));
    if left_ms > 0 {
        told.facts.push(fact("kept for", format!("{} s more", left_ms.div_ceil(1000))));
    }
    if let Some(hold) = &garbage.held {
        told.chain.push(order_link("held by", hold.txn, hold.since_ms, quoted(&hold.by, &hold.reason)));
        told.ways_out
            .push(way("nobody needs it any more: have it deleted when it is due", format!("sdm gc unhold {id}")));
        return;
    }
    let obstacle = present::garbage_obstacle(state, garbage);
    if !obstacle.is_empty() {
        told.facts.push(fact("in its way", obstacle));
    }
}

pub(super) fn of_plan(state: &State, id: u64) -> v1::Explanation {
    let Some(plan) = state.gc_plans.get(&id) else { return v1::Explanation::default() };
    let name = format!("gc-plan/{id}");
    let left_ms = plan.expires_ms.saturating_sub(state.meta.clock_ms);
    let mut told = v1::Explanation {
        kind: "gc-plan".to_owned(),
        id: id.to_string(),
        title: format!("a plan to delete {} rows of garbage", plan.items.len()),
        chain: vec![txn_link(state, "made by", plan.txn)],
        ways_out: vec![way("see it row by row", format!("sdm gc show-plan {id}"))],
        events: events(state, std::slice::from_ref(&name), Some(plan.txn)),
        name,
        ..Default::default()
    };
    let again = || way("make another one", "sdm gc plan");
    let (word, next) = match plan.applied {
        Some(txn) => {
            told.chain.push(txn_link(state, "done by", txn));
            ("applied", again())
        }
        None if left_ms == 0 => ("expired", again()),
        None => {
            told.facts.push(fact("expires in", format!("{} s", left_ms.div_ceil(1000))));
            match state.changed_since(plan).count() {
                0 => ("open", way("delete exactly that", format!("sdm gc apply {id}"))),
                changed => {
                    told.facts.push(fact("changed", format!("{changed} rows are not what they were")));
                    ("changed", way("delete the others", format!("sdm gc apply {id} --skip-changed")))
                }
            }
        }
    };
    told.state = word.to_owned();
    told.ways_out.push(next);
    told
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::tables::txn::Spec;
    use sdm_state::tables::txn::gc_spec::GarbageOrder;

    fn commands(told: &v1::Explanation) -> Vec<&str> {
        told.ways_out.iter().map(|way| way.command.as_str()).collect()
    }

    #[test]
    fn trash_says_how_its_disk_comes_back_and_how_long_it_can() {
        let mut sample = Sample::with_disk();
        let id = sample.delete_to_trash("web-01");
        let told = of_garbage(&sample.state, id);
        assert_eq!(told.state, "trash");
        assert!(told.facts.iter().any(|fact| fact.name == "kept for" && fact.value == "60 s more"), "{told:?}");
        assert_eq!(commands(&told)[0], format!("sdm gc trash restore {id}"));
        sample.make_disk("web-01");
        assert_eq!(commands(&of_garbage(&sample.state, id))[0], format!("sdm gc trash restore {id} --name NEW"));
        sample.pass(60_000);
        sample.collect();
        let told = of_garbage(&sample.state, id);
        assert_eq!((told.state.as_str(), commands(&told)), ("deleting", vec!["sdm gc list"]));
        assert!(told.facts.iter().any(|fact| fact.name == "no way back"), "{told:?}");
    }

    #[test]
    fn held_garbage_says_who_holds_it_why_and_how_it_is_let_go() {
        let mut sample = Sample::with_disk();
        let id = sample.delete_to_trash("web-01");
        let reason = "the auditors look at it".to_owned();
        let txn = sample.begin(Spec::Garbage(GarbageOrder::Hold { garbage: id, reason }));
        sample.pass(120_000);
        let told = of_garbage(&sample.state, id);
        let holder = &told.chain[0];
        assert_eq!((told.state.as_str(), holder.role.as_str(), &holder.id), ("held", "held by", &txn.to_string()));
        assert_eq!(holder.text, "by op@example:1 (the auditors look at it)");
        assert!(holder.since_ms > 0 && commands(&told).contains(&format!("sdm gc unhold {id}").as_str()), "{told:?}");
    }

    #[test]
    fn a_plan_names_the_command_that_carries_it_out_as_long_as_one_does() {
        let mut sample = Sample::with_disk();
        let garbage = sample.delete_to_trash("web-01");
        let plan = sample.plan_collection();
        let told = of_plan(&sample.state, plan);
        assert_eq!((told.state.as_str(), commands(&told)[1]), ("open", format!("sdm gc apply {plan}").as_str()));
        sample.begin(Spec::Garbage(GarbageOrder::Hold { garbage, reason: "wait".to_owned() }));
        let told = of_plan(&sample.state, plan);
        assert_eq!(told.state, "changed");
        assert_eq!(commands(&told)[1], format!("sdm gc apply {plan} --skip-changed"));
        sample.begin(Spec::Garbage(GarbageOrder::ApplyPlan { plan, skip_changed: true }));
        let told = of_plan(&sample.state, plan);
        assert_eq!((told.state.as_str(), commands(&told)[1]), ("applied", "sdm gc plan"));
    }
}
