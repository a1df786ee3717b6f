//! `apply` is total: no command makes it panic, whatever its numbers and whenever it arrives. The commands are those of
//! the golden log, which has every kind.

use crate::golden::recordings::recorded_entries;
use crate::histories;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::TestRunner;
use sdm_state::Entry;
use sdm_state::State;
use sdm_state::encoding::envelope::decode_entry;
use sdm_state::encoding::envelope::encode_entry;
use sdm_state::invariants;
use serde_json::Value;
use std::collections::BTreeSet;

/// Each recorded entry with the state that it was applied to.
fn recorded_steps() -> Vec<(State, Entry)> {
    let mut state = State::default();
    let mut steps = Vec::new();
    for entry in recorded_entries() {
        steps.push((state.clone(), entry.clone()));
        state.apply(state.applied_index() + 1, &entry);
    }
    steps
}

/// Applies an entry as a follower does, after its way through the log.
fn apply_encoded(state: &State, entry: &Entry) -> State {
    assert_eq!(decode_entry(&encode_entry(entry)).as_ref(), Ok(entry));
    let mut state = state.clone();
    state.apply(state.applied_index() + 1, entry);
    state
}

/// Collects the JSON pointers of the numbers in a value. It skips byte strings, such as hashes.
fn find_numbers(value: &Value, pointer: &str, found: &mut Vec<String>) {
    match value {
        Value::Number(_) => found.push(pointer.to_owned()),
        Value::Array(items) if items.len() >= 16 && items.iter().all(Value::is_number) => {}
        Value::Array(items) => {
            for (position, item) in items.iter().enumerate() {
                find_numbers(item, &format!("{pointer}/{position}"), found);
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                find_numbers(field, &format!("{pointer}/{key}"), found);
            }
        }
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
}

/// Copies of an entry in which one number is zero, or the largest value of its type, and that number's place.
fn with_extreme_numbers(entry: &Entry) -> Vec<(String, Entry)> {
    let original = serde_json::to_value(entry).expect("an entry has a JSON form");
    let mut pointers = Vec::new();
    find_numbers(&original, "", &mut pointers);
    let mut copies = Vec::new();
    for pointer in pointers {
        let with = |number: u64| {
            let mut changed = original.clone();
            *changed.pointer_mut(&pointer)? = number.into();
            let copy: Entry = serde_json::from_value(changed).ok()?;
            // A founding entry below the lowest level is rejected before `apply` sees it.
            decode_entry(&encode_entry(&copy)).is_ok().then(|| (format!("{pointer} = {number}"), copy))
        };
        let largest = [u64::MAX, u32::MAX.into(), u16::MAX.into(), u8::MAX.into()].into_iter().find_map(with);
        copies.extend(largest);
        copies.extend(with(0));
    }
    copies
}

#[test]
fn no_extreme_number_in_a_command_makes_apply_panic() {
    let (mut recorded, mut changed) = (BTreeSet::new(), BTreeSet::new());
    let mut panics = BTreeSet::new();
    for (state, entry) in recorded_steps() {
        recorded.insert(entry.command.kind());
        for (change, copy) in with_extreme_numbers(&entry) {
            changed.insert(copy.command.kind());
            if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| apply_encoded(&state, &copy))).is_err() {
                panics.insert(change);
            }
        }
    }
    assert_eq!(changed, recorded, "some kinds of command were never changed");
    assert!(panics.is_empty(), "{panics:#?}");
}

#[test]
fn a_command_at_any_other_place_in_the_log_keeps_the_invariants() {
    let steps = recorded_steps();
    let mut runner = TestRunner::new(histories::config(histories::count(500, 5_000)));
    let result = runner.run(&any::<(Index, Index)>(), |(place, command)| {
        let (state, displaced) = place.get(&steps);
        let entry = Entry { stamp_ms: displaced.stamp_ms, ..command.get(&steps).1.clone() };
        let checked = invariants::check(&apply_encoded(state, &entry));
        prop_assert!(checked.is_ok(), "{checked:?} from {entry:?} after entry {}", state.applied_index());
        Ok(())
    });
    result.unwrap();
}
