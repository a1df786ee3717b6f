//! Tests for lock mode compatibility and for combining two modes of one owner.

use sdm_state::tables::locks::Mode::Exclusive as X;
use sdm_state::tables::locks::Mode::IntentExclusive as IX;
use sdm_state::tables::locks::Mode::IntentShared as IS;
use sdm_state::tables::locks::Mode::Shared as S;

#[test]
fn mode_compatibility_is_standard_and_symmetric() {
    let agreeing = [(IS, IS), (IS, IX), (IS, S), (IX, IX), (S, S)];
    for a in [IS, IX, S, X] {
        for b in [IS, IX, S, X] {
            let expected = agreeing.contains(&(a, b)) || agreeing.contains(&(b, a));
            assert_eq!(a.agrees_with(b), expected, "{a} with {b}");
        }
    }
}

#[test]
fn joined_mode_has_conflicts_of_both_modes() {
    for a in [IS, IX, S, X] {
        for b in [IS, IX, S, X] {
            for other in [IS, IX, S, X] {
                let joined = a.joined_with(b);
                assert!(
                    !joined.agrees_with(other) || (a.agrees_with(other) && b.agrees_with(other)),
                    "{a}+{b}={joined}"
                );
            }
        }
    }
    assert_eq!(IX.joined_with(S), X);
}
