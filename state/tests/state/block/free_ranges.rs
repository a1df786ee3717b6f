//! Compares the index of a block domain's free numbers with a set.

use proptest::prelude::*;
use sdm_proto::block::ExtentRange;
use sdm_state::index::free_ranges::FreeRanges;
use std::collections::BTreeSet;

#[derive(Clone, Debug)]
enum Step {
    Grow(u32),
    Take { count: u32, next: Option<u32> },
    Give(usize),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        1 => (0..120_u32).prop_map(Step::Grow),
        5 => (1..12_u32, prop::option::of(0..120_u32)).prop_map(|(count, next)| Step::Take { count, next }),
        4 => any::<usize>().prop_map(Step::Give),
    ]
}

fn runs_of(set: &BTreeSet<u32>) -> Vec<ExtentRange> {
    let numbers: Vec<u32> = set.iter().copied().collect();
    numbers.chunk_by(|a, b| a + 1 == *b).map(|run| ExtentRange { first: run[0], count: run.len() as u32 }).collect()
}

fn expected_choice(set: &BTreeSet<u32>, count: u32, next: Option<u32>) -> Option<ExtentRange> {
    let runs = runs_of(set);
    let key = |run: &&ExtentRange| (run.count, run.first);
    let adjacent = runs.iter().find(|run| Some(run.first) == next);
    let run =
        adjacent.or(runs.iter().filter(|run| run.count >= count).min_by_key(key)).or(runs.iter().max_by_key(key))?;
    Some(ExtentRange { first: run.first, count: count.min(run.count) })
}

proptest! {
    #![proptest_config(crate::histories::config(crate::histories::count(64, 2_000)))]

    #[test]
    fn free_runs_agree_with_a_set(steps in prop::collection::vec(step(), 1..100)) {
        let (mut runs, mut set, mut size, mut taken) = (FreeRanges::default(), BTreeSet::new(), 0, Vec::new());
        for step in steps {
            match step {
                Step::Grow(to) => {
                    runs.grow_to(to);
                    set.extend(size..to);
                    size = size.max(to);
                }
                Step::Take { count, next } => {
                    let chosen = runs.choose(count, next);
                    prop_assert_eq!(chosen, expected_choice(&set, count, next));
                    let Some(run) = chosen else { continue };
                    runs.take(run);
                    set.retain(|number| !run.extents().contains(number));
                    taken.push(run);
                }
                Step::Give(_) if taken.is_empty() => {}
                Step::Give(which) => {
                    let run = taken.swap_remove(which % taken.len());
                    runs.give(run);
                    set.extend(run.extents());
                }
            }
            prop_assert_eq!((runs.free() as usize, runs.lowest()), (set.len(), set.first().copied()));
        }
        // A member that loads a snapshot takes the runs in another order.
        let mut loaded = FreeRanges::default();
        loaded.grow_to(size);
        for run in taken.iter().rev() {
            loaded.take(*run);
        }
        prop_assert_eq!(loaded, runs);
    }
}
