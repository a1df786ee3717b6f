//! Tests for comparing the state hashes of members: which member diverged, and when that cannot be determined.

use crate::crafted::Row;
use crate::crafted::with_rows;
use sdm_state::State;
use sdm_state::tables::state_hashes::Hash;
use sdm_state::tables::state_hashes::HashPoint;
use sdm_state::tables::state_hashes::Parted;
use sdm_state::tables::state_hashes::Verdict;
use std::collections::BTreeMap;

const A: Hash = [1; 32];
const B: Hash = [2; 32];
const C: Hash = [3; 32];

fn point(index: u64, own: Hash, reports: &[(u64, Hash)]) -> Row {
    Row::HashPoint(HashPoint { index, own, reports: reports.iter().copied().collect() })
}

fn state(own: Hash, reports: &[(u64, Hash)]) -> State {
    with_rows(&State::default(), &[point(64, own, reports)])
}

fn verdict(state: &State, voters: &[u64]) -> Verdict {
    state.hash_verdict(|| voters.iter().copied().collect())
}

#[test]
fn the_minority_has_parted_and_the_majority_goes_on() {
    let reports = [(1, A), (2, A), (3, B)];
    assert_eq!(verdict(&state(A, &reports), &[1, 2, 3]), Verdict::Agrees);
    let parted = Verdict::Parted(Parted { index: 64, own: B, majority: A, with: vec![1, 2] });
    assert_eq!(verdict(&state(B, &reports), &[1, 2, 3]), parted);
    assert_eq!(verdict(&state(B, &reports[..2]), &[1, 2, 3]), parted, "its own report is not needed");
}

#[test]
fn without_a_majority_it_is_a_split_until_a_vote_decides_or_a_voter_is_removed() {
    let two = state(A, &[(1, A), (2, B)]);
    let Verdict::Split(split) = verdict(&two, &[1, 2]) else { panic!("not split") };
    assert_eq!(split.hashes, BTreeMap::from([(A, vec![1]), (B, vec![2])]));
    assert_eq!(verdict(&two, &[1]), Verdict::Agrees);
    assert!(matches!(verdict(&two, &[1, 2, 3]), Verdict::Split(_)), "the third may take either side");
    assert!(matches!(verdict(&state(A, &[(1, A), (2, B), (3, C)]), &[1, 2, 3]), Verdict::Split(_)));
    assert!(matches!(verdict(&state(A, &[(1, A), (2, B), (3, A)]), &[1, 2, 3]), Verdict::Agrees));
}

#[test]
fn who_does_not_vote_decides_nothing_and_may_have_parted_all_the_same() {
    let reports = [(1, A), (4, B), (5, B)];
    assert_eq!(verdict(&state(A, &reports), &[1]), Verdict::Agrees);
    assert!(matches!(verdict(&state(B, &reports), &[1]), Verdict::Parted(_)));
}

#[test]
fn a_majority_at_a_later_entry_settles_what_was_before_and_a_minority_does_not() {
    let with =
        |later: &[(u64, Hash)]| with_rows(&State::default(), &[point(64, A, &[(1, A), (2, B)]), point(128, C, later)]);
    assert!(matches!(verdict(&with(&[(1, C)]), &[1, 2, 3]), Verdict::Split(split) if split.index == 64));
    assert_eq!(verdict(&with(&[(1, C), (3, C)]), &[1, 2, 3]), Verdict::Agrees);
    assert!(matches!(verdict(&with(&[(1, C), (3, B)]), &[1, 2, 3]), Verdict::Split(split) if split.index == 128));
}

#[test]
fn half_of_the_voters_are_no_majority() {
    let reports = [(1, A), (2, A), (3, B), (4, B)];
    assert!(matches!(verdict(&state(A, &reports), &[1, 2, 3, 4]), Verdict::Split(_)));
}
