//! Tests `sdm settings` against a cluster.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;

#[test]
fn a_change_takes_effect_once_and_is_recorded() {
    let cluster = Cluster::start(&Topology::three_members());
    cluster.make_domain("kept");
    let sdm = cluster.sdm();
    let retention = || sdm.done(&["domain", "show", "kept"])["retention_ms"].clone();
    let plan = sdm.done(&["settings", "set", "retention", "7d", "--dry-run"]);
    assert_eq!((text_of(&plan, "summary"), retention()), ("change setting retention from 0s to 7d", 0.into()));

    let id = request_id(&sdm);
    let set = ["settings", "set", "retention", "7d", "--request-id", &id];
    assert_eq!(sdm.done(&set)["setting"]["value"], 604_800_000);
    assert_eq!(retention(), 604_800_000);
    for member in cluster.member_names() {
        assert_eq!(cluster.sdm_at(&[&member]).done(&["settings", "get", "retention"])["value"], 604_800_000);
    }
    sdm.done(&["settings", "reset", "retention"]);
    assert_eq!(sdm.done(&set)["transaction"]["id"], id.as_str());
    assert_eq!(retention(), 0, "a repeated request changes nothing");
    let events = items(&sdm.done(&["events", "--kind", "setting-changed"]));
    assert_eq!(events.iter().filter(|event| text_of(event, "text").contains("retention")).count(), 2);
}

#[test]
fn every_setting_accepts_both_of_its_listed_bounds() {
    let cluster = Cluster::start(&Topology::standard());
    let sdm = cluster.sdm();
    let table = sdm.run_for_people(&["settings", "--verbose"]).stdout;
    let settings = items(&sdm.done(&["settings"]));
    assert!(settings.iter().any(|setting| setting["key"] == "commit_size_min" && setting["min"] == 0));
    for setting in settings.iter().filter(|setting| setting["read_only"] == false) {
        let key = text_of(setting, "key");
        let row = table.lines().find(|row| row.split(' ').next() == Some(key)).expect(key);
        let cells: Vec<&str> = row.split_whitespace().collect();
        let [_key, _value, _default, least, "to", most, ..] = cells[..] else { panic!("no bounds in {row:?}") };
        // The retry delays and this timeout constrain each other.
        let others: &[(&str, &str)] = match key {
            "no_worker_timeout" => &[("retry_delay_max", "30s")],
            "retry_delay_max" => &[("no_worker_timeout", "1d")],
            "retry_delay_first" => &[("no_worker_timeout", "1d"), ("retry_delay_max", "1h")],
            _ => &[],
        };
        for &(other, value) in others {
            sdm.done(&["settings", "set", other, value]);
        }
        for (bound, value) in [(least, &setting["min"]), (most, &setting["max"])] {
            assert_eq!(&sdm.done(&["settings", "set", key, bound])["setting"]["value"], value, "{key} {bound}");
        }
        sdm.done(&["settings", "reset", key]);
        for &(other, _) in others.iter().rev() {
            sdm.done(&["settings", "reset", other]);
        }
    }
    assert_eq!(sdm.done(&["settings", "set", "commit_size_min", "0"])["setting"]["value"], 0);
}

#[test]
fn values_are_read_as_people_type_them_and_unsafe_ones_are_refused() {
    let cluster = Shared::cluster();
    let sdm = cluster.sdm();
    for (key, text, value) in
        [("space_floor", "2.5%", 25), ("Events-Max", "20,000", 20_000), ("space_floor", "1 %", 10)]
    {
        assert_eq!(sdm.done(&["settings", "set", key, text])["setting"]["value"], value, "{key} {text}");
    }
    let refused = |key, value| sdm.refused(&["settings", "set", key, value]);
    refused("session_ttl_min", "1s").says(2, "BAD_SETTING", &["between 3s and 10s"]);
    refused("space_floor", "0.5").says(2, "BAD_SETTING", &["percentage"]);
    refused("disks_max", "1,5").says(2, "BAD_SETTING", &["whole number"]);
    refused("disks_max", "-1").says(2, "BAD_SETTING", &["whole number"]);
    refused("step_timeout", "300").says(2, "BAD_DURATION", &["step_timeout"]);
    refused("disk_size_max", "1T").says(2, "BAD_SETTING", &["read-only"]);
    refused("retry_delay_max", "20m").says(5, "SETTINGS_CONFLICT", &["no_worker_timeout (10m)"]);
    assert!(refused("retension", "1d").says(3, "SETTING_NOT_FOUND", &[]).hint().starts_with("did you mean retention?"));
    assert_eq!(items(&sdm.done(&["settings"])).len(), list(&sdm, "settings").len());
}
