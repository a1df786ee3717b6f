//! Tests changes of cluster settings. The world checks the indexes against a fresh snapshot after every entry.

use crate::world::World;
use sdm_state::Reply;
use sdm_state::tables::cluster::setting_keys::SETTINGS;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::events::Kind;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;

fn change(key: &str, value: u64) -> Spec {
    Spec::ChangeSetting { key: key.to_owned(), value }
}

/// The reason of the refusal, or "committed".
fn outcome(world: &mut World, key: &str, value: u64) -> String {
    let id = world.begin(change(key, value));
    match world.phase(id) {
        Phase::Refused(refusal) => refusal.reason.clone(),
        phase => phase.as_str().to_owned(),
    }
}

#[test]
fn every_setting_accepts_exactly_its_range_and_has_its_own_field() {
    assert!(SETTINGS.is_sorted_by_key(|setting| setting.key));
    for setting in SETTINGS {
        let (mut world, key) = (World::founded(), setting.key);
        let Some(allowed) = setting.allowed.clone() else {
            assert_eq!(outcome(&mut world, key, setting.default_value()), "BAD_SETTING", "{key}");
            continue;
        };
        let (least, most) = allowed.into_inner();
        for value in least.checked_sub(1).into_iter().chain([most + 1, u64::MAX]) {
            assert_eq!(outcome(&mut world, key, value), "BAD_SETTING", "{key} {value}");
        }
        for value in [least, most] {
            match outcome(&mut world, key, value).as_str() {
                "committed" => assert_eq!((setting.get)(&world.state.meta.settings), value, "{key}"),
                reason => assert_eq!(reason, "SETTINGS_CONFLICT", "{key}"),
            }
            let mut others = SETTINGS.iter().filter(|other| other.key != key);
            assert!(others.all(|other| (other.get)(&world.state.meta.settings) == other.default_value()), "{key}");
        }
        assert_eq!(outcome(&mut world, key, setting.default_value()), "committed", "{key}");
        assert_eq!(world.state.meta.settings, Settings::default());
    }
}

#[test]
fn retry_delays_stay_below_the_timeout_for_a_worker() {
    let mut world = World::founded();
    assert_eq!(outcome(&mut world, "retry_delay_max", 600_000), "SETTINGS_CONFLICT");
    assert_eq!(outcome(&mut world, "no_worker_timeout", 60_000), "SETTINGS_CONFLICT");
    assert_eq!(outcome(&mut world, "retry_delay_first", 61_000), "SETTINGS_CONFLICT");
    assert_eq!(outcome(&mut world, "no_worker_timeout", 601_000), "committed");
    assert_eq!(outcome(&mut world, "retry_delay_max", 600_000), "committed");
    assert_eq!(outcome(&mut world, "nothing", 1), "SETTING_NOT_FOUND");
    assert_eq!(world.state.events_after(0).filter(|event| event.kind == Kind::SettingChanged).count(), 2);
}

#[test]
fn a_new_timeout_applies_to_running_work() {
    for (timeout_ms, passed_ms, is_retried) in [(60_000, 61_000, true), (600_000, 301_000, false)] {
        let mut world = World::founded();
        world.with_domain("w1", "d1");
        world.begin(Spec::Noop { resource: "bench/1".to_owned() });
        let first = world.assignments("w1")[0].token;
        assert_eq!(outcome(&mut world, "step_timeout", timeout_ms), "committed");
        world.pass(passed_ms);
        assert_eq!(world.assignments("w1").first().map(|assignment| assignment.token) != Some(first), is_retried);
    }
}

#[test]
fn level_7_refuses_a_change() {
    let reply = World::founded_at(7).begin_as(crate::world::request(1), change("retention", 1_000), 0);
    assert!(matches!(&reply, Reply::Refused(refusal) if refusal.reason == "FEATURE_LEVEL"), "{reply}");
}
