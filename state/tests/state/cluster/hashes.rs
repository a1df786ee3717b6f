//! Tests for comparing the state hashes of members: which member diverged, and when that cannot be determined.

use crate::crafted::Row;
use crate::crafted::with_rows;
use sdm_state::State;
use sdm_state::tables::cluster::state_hashes::Hash;
use sdm_state::tables::cluster::state_hashes::HashPoint;
use sdm_state::tables::cluster::state_hashes::Parted;
use sdm_state::tables::cluster::state_hashes::Verdict;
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
fn minority_is_diverged_and_majority_continues() {
    let reports = [(1, A), (2, A), (3, B)];
    assert_eq!(verdict(&state(A, &reports), &[1, 2, 3]), Verdict::Agrees);
    let parted = Verdict::Parted(Parted { index: 64, own: B, majority: A, with: vec![1, 2] });
    assert_eq!(verdict(&state(B, &reports), &[1, 2, 3]), parted);
    assert_eq!(verdict(&state(B, &reports[..2]), &[1, 2, 3]), parted, "its own report is not needed");
}

#[test]
fn split_without_majority_lasts_until_vote_or_voter_removal() {
    let two = state(A, &[(1, A), (2, B)]);
    let Verdict::Split(split) = verdict(&two, &[1, 2]) else { panic!("not split") };
    assert_eq!(split.hashes, BTreeMap::from([(A, vec![1]), (B, vec![2])]));
    assert_eq!(verdict(&two, &[1]), Verdict::Agrees);
    assert!(matches!(verdict(&two, &[1, 2, 3]), Verdict::Split(_)), "the third may take either side");
    assert!(matches!(verdict(&state(A, &[(1, A), (2, B), (3, C)]), &[1, 2, 3]), Verdict::Split(_)));
    assert!(matches!(verdict(&state(A, &[(1, A), (2, B), (3, A)]), &[1, 2, 3]), Verdict::Agrees));
}

#[test]
fn learner_can_diverge_but_does_not_decide() {
    let reports = [(1, A), (4, B), (5, B)];
    assert_eq!(verdict(&state(A, &reports), &[1]), Verdict::Agrees);
    assert!(matches!(verdict(&state(B, &reports), &[1]), Verdict::Parted(_)));
}

#[test]
fn only_majority_at_later_entry_settles_earlier_points() {
    let with =
        |later: &[(u64, Hash)]| with_rows(&State::default(), &[point(64, A, &[(1, A), (2, B)]), point(128, C, later)]);
    assert!(matches!(verdict(&with(&[(1, C)]), &[1, 2, 3]), Verdict::Split(split) if split.index == 64));
    assert_eq!(verdict(&with(&[(1, C), (3, C)]), &[1, 2, 3]), Verdict::Agrees);
    assert!(matches!(verdict(&with(&[(1, C), (3, B)]), &[1, 2, 3]), Verdict::Split(split) if split.index == 128));
}

#[test]
fn half_of_voters_is_not_a_majority() {
    let reports = [(1, A), (2, A), (3, B), (4, B)];
    assert!(matches!(verdict(&state(A, &reports), &[1, 2, 3, 4]), Verdict::Split(_)));
}
