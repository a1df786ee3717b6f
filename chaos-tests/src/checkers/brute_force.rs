//! A reference checker for small histories that tries every order. It shares only the models with the real search.

use super::intervals::Ends;
use super::intervals::Interval;
use super::intervals::Model;

/// Whether the model accepts some order of these operations, each within its interval.
pub fn is_linearizable<M: Model>(model: &M, ops: &[Interval<M::Op>]) -> bool {
    continues(model, ops, &mut vec![false; ops.len()], 0, &model.initial())
}

/// `latest` is the latest start among the operations taken so far, and so a lower bound on the current time.
fn continues<M: Model>(
    model: &M,
    ops: &[Interval<M::Op>],
    taken: &mut Vec<bool>,
    latest: u64,
    state: &M::State,
) -> bool {
    let must = |op: &Interval<M::Op>| matches!(op.ends, Ends::At(_));
    if ops.iter().zip(taken.iter()).all(|(op, taken)| *taken || !must(op)) {
        return true;
    }
    for next in 0..ops.len() {
        if taken[next] {
            continue;
        }
        // Any operation that completed before this one began must come first.
        let first = |(op, taken): (&Interval<M::Op>, &bool)| match op.ends {
            Ends::At(place) => !*taken && place < ops[next].begins,
            _ => false,
        };
        let moment = latest.max(ops[next].begins);
        let is_late = match ops[next].ends {
            Ends::At(place) | Ends::LapsesAt(place) => place < moment,
            Ends::Never => false,
        };
        if is_late || ops.iter().zip(taken.iter()).any(first) {
            continue;
        }
        if let Some(after) = model.apply(state, &ops[next].op) {
            taken[next] = true;
            if continues(model, ops, taken, moment, &after) {
                return true;
            }
            taken[next] = false;
        }
    }
    false
}
