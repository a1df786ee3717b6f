//! Tests that the generator of large benchmark catalogs produces a valid state.

use sdm_proto::ids::ClusterId;
use sdm_proto::ids::PoolId;
use sdm_state::command::AddMember;
use sdm_state::command::Found;
use sdm_state::fill::Fill;
use sdm_state::fill::FillError;
use sdm_state::fill::disk_name;
use sdm_state::tables::cluster::settings::Settings;

fn found() -> Found {
    Found {
        cluster_id: ClusterId::derive("fill test", &[]),
        pool_id: PoolId::derive("fill test", &[]),
        epoch: 1,
        member: AddMember {
            name: "m1".parse().expect("a name"),
            address: "m1:7400".to_owned(),
            incarnation: "1".to_owned(),
            version: "0".to_owned(),
            feature_level_max: 7,
        },
        settings: Settings::default(),
    }
}

#[test]
fn filled_state_is_valid_and_has_requested_rows() {
    let fill = Fill { volumes: 205, disks: 20, domains: 3, waiting: 7 };
    let state = fill.state(found()).expect("a state");
    sdm_state::invariants::check(&state).expect("the invariants");
    assert_eq!((state.volumes.len(), state.disks.len(), state.domains.len()), (205, 20, 3));
    assert_eq!((state.placements.len(), state.locks.len()), (20, 8));
    let named = state.disk_named(&disk_name(4).parse().expect("a name")).expect("the disk");
    assert_eq!(named.volumes.len(), 11);
    let again = fill.state(found()).expect("a state");
    assert_eq!(state.hash(), again.hash(), "the same numbers make the same state");
}

#[test]
fn fill_refuses_disks_without_volumes_and_counts_over_limits() {
    let fill = Fill { volumes: 5, disks: 6, domains: 1, waiting: 0 };
    assert!(matches!(fill.state(found()), Err(FillError::Shape { .. })));
    let fill = Fill { volumes: 2_000_000, disks: 1_000_001, domains: 1, waiting: 0 };
    assert!(matches!(fill.state(found()), Err(FillError::TooMany { what: "disks", .. })));
}
