//! Every member answers the same from its archive, with all filters.

use super::*;
use sdm_proto::runtime::unix_ms;
use sdm_state::tables::cluster::settings::Settings;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::json;

#[test]
fn every_member_tells_who_deleted_a_disk_after_the_state_has_pruned_it() {
    let mut cluster = Cluster::prepare(&Topology::three_members());
    let settings = Settings { finished_txns_max: 4, events_max: 32, ..Settings::default() };
    Synthetic { transactions: 0, days: 0 }.seed_state(&cluster, settings);
    start_members(&mut cluster);
    cluster.start_node("host-1");
    cluster.await_worker("host-1");
    cluster.make_domain("d");
    let (sdm, started) = (cluster.sdm(), unix_ms());
    let create = |name: &str| ask(&sdm, &format!("disk create {name} --domain d --size 1MiB"));
    let kept = create("kept")["transaction"].clone();
    ask(&sdm, "snapshot create kept first");
    create("web-01");
    let deleted = sdm.done(&["disk", "delete", "web-01", "--reason", "replaced by web-02"])["transaction"].clone();
    until("a benchmark's transaction has finished in time", || {
        let finished = sdm.run(&["bench", "txns", "--clients", "1", "--seconds", "1"]);
        if finished.code == 0 { Ok(()) } else { Err(finished.stderr) }
    });

    // node-c comes back with an archive that is older than its state.
    let (dir, old) = (archive_dir(&cluster, "node-c"), cluster.path("old-archive"));
    cluster.kill("node-c");
    run("cp", &["-a", text(&dir), text(&old)]);
    cluster.start_node("node-c");
    for number in 0..10 {
        _ = create(&format!("other-{number}"));
    }
    ask(&cluster.sdm_at(&["node-c"]), "disk list");
    cluster.kill_members();
    std::fs::remove_dir_all(&dir).expect("the archive is deleted");
    std::fs::rename(&old, &dir).expect("the old archive is back");
    let logged = cluster.read_log("node-c").len();
    start_members(&mut cluster);

    let (id, actor) = (text_of(&deleted, "id"), text_of(&deleted, "initiator"));
    let last = ask(&sdm, "events")["revision"].as_u64();
    let mut answers = Vec::new();
    for member in cluster.member_names() {
        let sdm = cluster.sdm_at(&[&member]);
        let line = ["txn", "list", "--object", "web-01", "--kind", "DISK-DELETE", "--since", "yesterday", "-v"];
        let table = sdm.run_for_people(&line);
        for fact in [id, actor, text_of(&deleted, "began_at"), "replaced by web-02"] {
            assert!(table.stdout.contains(fact) && table.stdout.lines().count() == 2, "{fact}: {table:?}");
        }
        let shown = ask(&sdm, &format!("txn show {id}"));
        assert_eq!((&shown["reason"], &shown["history"]), (&deleted["reason"], &deleted["history"]));
        let gone = items(&ask(&sdm, &format!("events --object disk/web-01 --actor {actor} --since 1h")));
        assert_eq!((gone.len(), &gone[0]["kind"]), (1, &json!("disk-gone")), "{gone:?}");
        assert!((started..=unix_ms()).contains(&gone[0]["unix_ms"].as_u64().expect("a time")), "{gone:?}");
        let (log, mut events) = (ask(&sdm, "txn log --kind disk"), items(&ask(&sdm, "events --since 0")));
        assert_eq!((items(&log).len(), &log["gaps"]), (13, &json!([])));
        events.retain(|event| event["index"].as_u64() <= last);
        answers.push((items(&log), events));
    }
    assert!(answers.iter().all(|answer| *answer == answers[0]), "the members answer differently: {answers:#?}");
    await_repair(&cluster, "node-c", logged);

    assert_eq!(ask(&sdm, "disk show kept")["created_at"], kept["began_at"]);
    assert!(sdm.run_for_people(&["disk", "list", "-v"]).stdout.contains(text_of(&kept, "began_at")));
    assert!(column(&sdm, "snapshot list kept", "created_at")[0].as_str() >= text_of(&kept, "began_at"));
    cluster.kill("node-c");
    let mut noops =
        sdm_raft_store::archive::Selection::<sdm_proto::wire::v1::Transaction>::new(sdm_raft_store::archive::Query {
            kind_prefix: "noop".to_owned(),
            count: 1,
            ..Default::default()
        });
    let all = sdm_raft_store::archive::Spans::between(0, u64::MAX);
    assert!(!synthetic_history::open_archive(&cluster.path("node-c")).search(&all, &mut noops).is_empty());
    assert_eq!(noops.into_records(), []);
}

#[test]
fn filters_limits_and_pages_select_the_right_records() {
    let mut cluster = members(1);
    HISTORY.seed(&cluster);
    start_members(&mut cluster);
    let sdm = cluster.sdm();
    // There are 20 transactions per day.
    for (filter, expected) in [
        ("--limit 0", ids(0..1_200)),
        ("--limit 3", ids(1_197..1_200)),
        ("--limit 1100", ids(100..1_200)),
        ("--object vm-7", ids([14, 15])),
        ("--object disk/vm-7 --kind Disk-Delete", ids([15])),
        ("--object domain/vm-7", ids([])),
        ("--actor rare@", ids([21])),
        ("--since 2020-01-02T00:00:00Z --until 2020-01-02T23:59:59Z", ids(20..40)),
        ("--until 2020-01-10T23:59Z --object nfs1 --limit 2", ids([194, 195])),
        ("--since 35h", ids(1_171..1_200)),
        ("--open", ids([])),
    ] {
        assert_eq!(column(&sdm, &format!("txn list {filter}"), "id"), expected, "{filter}");
    }
    let local_day = ["txn", "list", "--since", "2020-01-02", "--until", "2020-01-02"];
    let day = sdm.start_with(&["-o", "json"], &local_day, |command| _ = command.env("TZ", "EET-2")).finish().result();
    assert_eq!(items(&day).iter().map(|txn| text_of(txn, "id")).collect::<Vec<_>>(), ids(19..39));
    for limit in [100, 250, 1_199, 1_200, 5_000] {
        let (log, first) = (ask(&sdm, &format!("txn log --limit {limit}")), 1_200_u64.saturating_sub(limit));
        let found = items(&log);
        assert_eq!(found.iter().map(|txn| text_of(txn, "id")).collect::<Vec<_>>(), ids(first..1_200), "{limit}");
        assert!(found.iter().all(|txn| txn["history"].as_array().is_some_and(|lines| lines.len() == 3)), "{limit}");
        assert_eq!(log["truncated"], first > 0, "{limit}");
    }
    assert_eq!([1_199, 1_200].map(|n| ask(&sdm, &format!("txn list --limit {n}"))["truncated"] == true), [true, false]);
    let table = sdm.run_for_people(&["txn", "list", "-v"]);
    assert_eq!(table.stdout.lines().count(), 1 + 100);
    assert!(table.stderr.contains("only the newest 100 matches"), "{}", table.stderr);

    assert_eq!(column(&sdm, "events --since 0 --kind txn-finished", "transaction_id"), ids(0..1_200));
    assert_eq!(column(&sdm, "events --kind DISK --limit 700", "transaction_id"), ids(500..1_200));
    assert_eq!(column(&sdm, "events --until 2020-01-01T00:00:00Z --limit 2", "kind"), ["disk-made", "txn-finished"]);
    assert_eq!(column(&sdm, "events --object vm-7 --since 2020-01", "kind"), ["disk-made", "disk-gone"]);

    for command in [&["txn", "list"][..], &["txn", "log"], &["events"]] {
        let refused = |filter: &[&str]| sdm.refused(&[command, filter].concat());
        refused(&["--kind", "disks"]).says(2, "BAD_KIND", &["disks"]);
        refused(&["--until", "2020-02-30"]).says(2, "BAD_DURATION", &["--until", "2020-02-30"]);
        refused(&["--since", "2020-02", "--until", "2020-01"]).says(2, "BAD_DURATION", &["before --since"]);
    }
}
