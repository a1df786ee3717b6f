//! Tests `sdm gc audit`: only this cluster's orphans become garbage and unknown entries are kept, even if a process is
//! killed during the audit. Also tests the scheduled audits.

use crate::membership::scheduled_backups::await_check;
use crate::operations::Cast;
use crate::operations::Entries;
use crate::operations::Victim;
use crate::storage::garbage::collected;
use crate::storage::garbage::create;
use crate::storage::garbage::dir_of;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::Scratch;
use serde_json::Value;
use std::path::Path;
use std::path::PathBuf;

/// Creates the orphan that a late worker would leave. It is named after a losing attempt of the transaction that
/// created this placement.
fn late_dir(images: &Path, placement: &Path, ordinal: usize) -> PathBuf {
    let mark = std::fs::read(placement.join(".sdm")).expect("it has a mark");
    let mark: Value = serde_json::from_slice(&mark).expect("the mark is JSON");
    let (token, owner) = (text_of(&mark, "token"), text_of(&mark, "cluster"));
    let (attempt, _) = token.rsplit_once('-').expect("epoch, index and ordinal");
    let late = images.join(format!(".sdm-{attempt}-{ordinal}-{}", &owner[..8]));
    std::fs::create_dir(&late).expect("the directory is new");
    late
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).expect("the directory is new");
    for entry in std::fs::read_dir(from).expect("it is there").flatten() {
        std::fs::copy(entry.path(), to.join(entry.file_name())).expect("a file is copied");
    }
}

/// Kind and name of each finding.
fn found(audit: &Value) -> Vec<(String, String)> {
    let findings = audit["findings"].as_array().cloned().unwrap_or_default();
    findings.iter().map(|f| (text_of(f, "kind").to_owned(), text_of(f, "name").to_owned())).collect()
}

#[test]
fn audit_distinguishes_orphaned_foreign_and_missing_entries() {
    let cluster = Cluster::start(&Topology::standard());
    let domain_dir = cluster.make_domain("share");
    let (sdm, aside) = (cluster.sdm(), Scratch::new("aside"));
    create(&sdm, "there", "share");
    let missing = create(&sdm, "missing", "share");
    let lost = create(&sdm, "lost", "share");
    let (copy, images) = (aside.path().join("lost"), domain_dir.join("images"));
    copy_dir(&lost, &copy);
    sdm.done(&["disk", "delete", "lost"]);
    collected(&sdm, &[&domain_dir]);
    // Set up a late worker's orphan, a formerly committed directory, a foreign directory, a file and a missing disk.
    let late = late_dir(&images, &copy, 77);
    copy_dir(&copy, &lost);
    let strange = images.join("6e3f3c1c-5f0a-4d7b-9d5e-0a1b2c3d4e5f");
    copy_dir(&copy, &strange);
    std::fs::write(images.join("notes.txt"), "mine").expect("a file is written");
    std::fs::rename(&missing, aside.path().join("missing")).expect("it is taken away");

    let name = |path: &Path| path.file_name().expect("a name").to_string_lossy().into_owned();
    let audit = sdm.done(&["gc", "audit", "share", "--grace", "200ms"]);
    let of = |kind: &str, name: String| (kind.to_owned(), name);
    let mut expected = vec![
        of("orphan", name(&late)),
        of("unknown", name(&lost)),
        of("unknown", name(&strange)),
        of("unknown", "notes.txt".to_owned()),
        of("lost", name(&missing)),
    ];
    let mut findings = found(&audit);
    findings.sort();
    expected.sort();
    assert_eq!(findings, expected, "{audit:#}");
    let finding = |kind: &str| audit["findings"].as_array().and_then(|all| all.iter().find(|f| f["kind"] == kind));
    assert_eq!(finding("lost").expect("it is reported")["disk"], "missing");
    let evidence = |path: &Path| {
        let of_it = audit["findings"].as_array().and_then(|all| all.iter().find(|f| f["name"] == name(path)));
        text_of(of_it.expect("it is reported"), "evidence").to_owned()
    };
    assert!(evidence(&lost).contains("committed"), "{audit:#}");
    assert!(late.is_dir() && list(&sdm, "gc").is_empty(), "an audit changes nothing");

    let audit = sdm.done(&["gc", "audit", "share", "--grace", "200ms", "--apply"]);
    assert_eq!(audit["adopted"], 1, "{audit:#}");
    sdm.done(&["gc", "run"]);
    assert!(!late.exists(), "the orphan is there");
    assert!(lost.is_dir() && strange.is_dir() && images.join("notes.txt").is_file(), "a foreign entry was modified");
    std::fs::rename(aside.path().join("missing"), &missing).expect("it is brought back");
    let audit = sdm.done(&["gc", "audit", "share", "--grace", "200ms"]);
    assert!(found(&audit).iter().all(|(kind, _)| kind == "unknown"), "{audit:#}");

    // A member compares a large listing on another thread.
    for at in 0..2_100 {
        std::fs::write(images.join(format!("file-{at}")), "").expect("a file is written");
    }
    let large = sdm.done(&["gc", "audit", "share", "--grace", "200ms"]);
    assert_eq!(large["unknown"], found(&audit).len() + 2_100);
    assert_eq!(large["known"], 2);
}

#[test]
fn audit_during_disk_creation_finds_no_orphan() {
    let cluster = Cluster::start(&Topology::standard());
    let domain_dir = cluster.make_domain("share");
    let sdm = cluster.sdm();
    for round in 0..3 {
        let audit = sdm.start(&["gc", "audit", "share", "--grace", "1s", "--apply"]);
        let names: Vec<String> = (0..12).map(|n| format!("made-{round}-{n}")).collect();
        for disk in &names {
            create(&sdm, disk, "share");
        }
        let audit = audit.finish().result();
        assert_eq!(
            (&audit["orphans"], &audit["lost"], &audit["adopted"]),
            (&0.into(), &0.into(), &0.into()),
            "{audit:#}"
        );
        for disk in &names {
            assert!(dir_of(&sdm, disk).is_dir(), "{disk}");
            sdm.done(&["disk", "delete", disk]);
        }
    }
    collected(&sdm, &[&domain_dir]);
}

#[test]
fn killed_audit_records_each_orphan_as_garbage_once() {
    let mut cluster = Cluster::start(&Topology::three_members());
    let domain_dir = cluster.make_domain("share");
    let sdm = cluster.sdm();
    let stays = create(&sdm, "stays", "share");
    // The audit's entries mark the orphan as garbage, assign its deletion and record the result.
    let cases =
        [(Victim::Initiator, 0), (Victim::Worker, 0), (Victim::Leader, 1), (Victim::Worker, 1), (Victim::Leader, 2)];
    for (number, (victim, after)) in cases.into_iter().enumerate() {
        eprintln!("---- {victim:?} killed after entry {after}");
        let late = late_dir(&domain_dir.join("images"), &stays, 77 + number);
        let cast = Cast::of(&cluster);
        let mut entries = Entries::of(&cluster, &cast.observer);
        let id = request_id(&sdm);
        let line = ["gc", "audit", "share", "--grace", "200ms", "--apply", "--request-id", &id];
        let command = cast.operator(&cluster).start(&line);
        entries.await_entry(after);
        let victim = cast.victim(victim, "host-1");
        cluster.kill(&victim);
        cluster.start_node(&victim);
        let finished = command.finish();
        if finished.code != 0 {
            assert_eq!(victim, "host-1", "{finished:?}");
            // The member finds the worker's port closed, or its successor without domains.
            let refused = finished.refusal();
            assert!(refused.error["class"] == "unavailable" || refused.reason() == "DOMAIN_UNREACHABLE", "{refused:?}");
        }
        cluster.await_members(3);
        cluster.await_worker("host-1");
        cluster.await_reach("share", &["host-1"]);
        // Repeating the request reports its outcome, whether or not it had completed.
        let audit = sdm.done(&line);
        assert_eq!(audit["adopted"], 1, "{audit:#}");
        let again = sdm.done(&line);
        assert_eq!((&again["recorded"], &again["adopted"]), (&true.into(), &1.into()), "{again:#}");
        collected(&sdm, &[&domain_dir]);
        assert!(!late.exists() && stays.is_dir());
    }
}

#[test]
fn scheduled_audits_report_orphans_once_per_interval_and_collect_nothing() {
    const INTERVAL_MS: u64 = 1_000;
    let mut cluster = Cluster::start(&Topology::three_members());
    let domain_dir = cluster.make_domain("share");
    let sdm = cluster.sdm();
    let (images, stays) = (domain_dir.join("images"), create(&sdm, "stays", "share"));
    let late = late_dir(&images, &stays, 77);
    let audit_of = |sdm: &Sdm| sdm.done(&["gc", "status"])["domains"][0]["last_audit"].clone();
    assert_eq!(audit_of(&sdm), Value::Null);
    sdm.done(&["settings", "set", "audit_interval", "1s"]);
    for member in cluster.member_names() {
        let sdm = cluster.sdm_at(&[&member]);
        assert_eq!(await_check(&sdm, "ORPHANS_FOUND", true)["hint"], "sdm gc audit share --apply");
        assert_eq!(audit_of(&sdm)["orphans"], 1);
    }
    assert!(late.is_dir() && list(&sdm, "gc").is_empty(), "a scheduled audit only reports");

    // The next leader continues the schedule, and notices that the orphan is gone and a disk is missing.
    let leader = cluster.leader();
    cluster.kill(&leader);
    cluster.leader_other_than(&leader);
    std::fs::remove_dir(&late).expect("it is empty");
    std::fs::rename(&stays, cluster.path("aside")).expect("it is taken away");
    await_check(&sdm, "VOLUME_MISSING", true);
    await_check(&sdm, "ORPHANS_FOUND", false);
    std::fs::rename(cluster.path("aside"), &stays).expect("it is brought back");
    let late = late_dir(&images, &stays, 78);
    await_check(&sdm, "ORPHANS_FOUND", true);
    let events = items(&sdm.done(&["events", "--kind", "domain-audited"]));
    let times: Vec<u64> = events.iter().map(|event| event["at_ms"].as_u64().expect("a time")).collect();
    assert!(times.len() >= 3 && times.windows(2).all(|pair| pair[1] - pair[0] >= INTERVAL_MS), "{times:?}");

    // With no further audit due, only the hinted command can clear the warning.
    sdm.done(&["settings", "reset", "audit_interval"]);
    assert_eq!(sdm.done(&["gc", "audit", "share", "--apply", "--grace", "200ms"])["adopted"], 1);
    assert_eq!(audit_of(&sdm)["orphans"], 0);
    await_check(&sdm, "ORPHANS_FOUND", false);
    await_check(&sdm, "VOLUME_MISSING", false);
    collected(&sdm, &[&domain_dir]);
    assert!(!late.exists());
}
