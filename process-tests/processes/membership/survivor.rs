//! Tests what works after two of three members are lost: stale reads, and backups of the running or stopped survivor.

use crate::commands::offline::fingerprint;
use crate::membership::backup::await_reach;
use crate::membership::backup::await_worker;
use crate::membership::backup::image;
use crate::membership::backup::restore;
use sdm_client::services;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::stale::Staleness;
use sdm_proto::status::from_status;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Finished;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;

/// Kills a follower, runs `last` on the other two members, and kills the leader. Returns the survivor, which has
/// stored everything that was acknowledged.
fn lose_two(cluster: &mut Cluster, last: &[&str]) -> String {
    let leader = cluster.leader();
    let followers: Vec<String> = cluster.member_names().into_iter().filter(|name| *name != leader).collect();
    cluster.kill(&followers[0]);
    cluster.sdm_at(&[&followers[1]]).done(last);
    cluster.kill(&leader);
    followers[1].clone()
}

#[track_caller]
fn assert_warns(finished: &Finished, expected: &str) {
    let is_it = |line: &str| line.starts_with("{\"warning\"") && line.contains(expected);
    assert!(finished.stderr.lines().any(is_it), "no warning with {expected:?}: {finished:?}");
}

fn lock_token(sdm: &Sdm) -> Token {
    let locked = sdm.run_for_people(&["lock", "acquire", "fence", "--", "printenv", "SDM_LOCK_TOKEN"]);
    locked.stdout.trim().parse().unwrap_or_else(|_| panic!("{locked:?}"))
}

#[test]
fn backups_of_a_survivor_keep_acknowledged_changes_and_restore() {
    let mut cluster = Cluster::start(&Topology::three_members());
    cluster.make_domain("share-1");
    let (sdm, image) = (cluster.sdm(), image(&cluster));
    sdm.done(&["disk", "import", text(&image), "--name", "web", "--domain", "share-1", "--format", "raw"]);
    let old_token = lock_token(&sdm);
    // This change is a single entry. A member saves its commit index only with a later one.
    let survivor = lose_two(&mut cluster, &["domain", "set", "share-1", "--retention", "7d"]);
    cluster.kill("host-1");
    let (dir, files) = (cluster.path(&survivor), ["running", "stopped", "restarted"].map(|name| cluster.path(name)));
    let [running, stopped, restarted] = [0, 1, 2].map(|at| text(&files[at]));

    let plain = sdm.start(&["backup", "create", running, "--timeout", "3s"]);
    let status = sdm.done(&["status"]);
    let check = status["checks"].as_array().into_iter().flatten().find(|check| check["code"] == "NO_QUORUM");
    assert!(text_of(check.expect("no quorum"), "hint").contains("sdm backup create FILE --stale"), "{status}");
    assert!(plain.finish().refusal().hint().contains("sdm backup create FILE --stale"));
    let offline = ["backup", "create", stopped, "--data-dir", text(&dir)];
    assert!(Sdm::default().refused(&offline).says(5, "MEMBER_RUNNING", &[]).hint().contains("--stale"));
    let first = sdm.run(&["backup", "create", running, "--stale"]);
    assert_warns(&first, "no quorum confirmed this backup");
    let first = first.result();

    cluster.kill(&survivor);
    assert!(sdm.refused(&["backup", "create", stopped]).hint().contains("--data-dir DIR"));
    let before = fingerprint(&dir);
    let second = Sdm::default().run(&offline);
    assert_warns(&second, "does not know whether they were committed");
    assert_eq!(fingerprint(&dir), before, "the data directory was modified");

    cluster.start_node(&survivor);
    let label = until("the survivor answers", || {
        let listed = sdm.run(&["--stale", "disk", "list"]);
        if listed.code == 0 { Ok(listed.result()["stale"].clone()) } else { Err(listed.stderr) }
    });
    assert!(label["since_start"] == true && label["unconfirmed_entries"].as_u64() > Some(0), "{label}");
    let third = sdm.done(&["backup", "create", restarted, "--stale"]);
    for backup in [second.result(), third] {
        assert!(backup["unconfirmed"]["committed_index"].as_u64() < backup["index"].as_u64(), "{backup}");
        assert_eq!((&backup["index"], &backup["state_hash"]), (&first["index"], &first["state_hash"]));
        let verified = Sdm::default().done(&["backup", "verify", text_of(&backup, "file")]);
        assert_eq!(verified["unconfirmed"], backup["unconfirmed"]);
    }
    cluster.kill(&survivor);

    // All three files hold the same state, so one restore covers them.
    let id = restore(&mut cluster, stopped, "node-r");
    cluster.readmit("host-1", "node-r", &id);
    cluster.start_node("host-1");
    let sdm = cluster.sdm_at(&["node-r"]);
    await_worker(&sdm, "host-1");
    assert_eq!(sdm.done(&["backup", "reconcile"])["illegal_disks"], 0);
    sdm.done(&["backup", "reconcile", "--release"]);
    await_reach(&sdm, "share-1", true);
    assert_eq!(sdm.done(&["gc", "status"])["domains"][0]["retention_ms"], 7 * 86_400_000, "the last change is lost");
    assert!(lock_token(&sdm) > old_token);
    let exported = cluster.path("exported.raw");
    sdm.done(&["disk", "export", "web", text(&exported)]);
    assert!(std::fs::read(&exported).expect("exported") == std::fs::read(&image).expect("the image"), "other bytes");
}

#[test]
fn stale_reads_need_no_quorum_and_are_labelled() {
    let mut cluster = Cluster::start(&Topology::three_members());
    cluster.make_domain("share-1");
    let sdm = cluster.sdm();
    sdm.done(&["disk", "create", "web", "--domain", "share-1", "--size", "1M"]);
    let current = sdm.run(&["disk", "show", "web"]);
    assert_eq!(current.stderr, "");
    let current = current.result();
    assert!(current.get("stale").is_none(), "{current}");
    for line in ["disk delete web", "gc run", "events --follow", "lock acquire x -- true", "gc audit share-1"] {
        let line: Vec<&str> = ["--stale"].into_iter().chain(line.split(' ')).collect();
        sdm.refused(&line).says(2, "STALE_NOT_ALLOWED", &["--stale"]);
    }
    assert_members_check_the_header(&sdm);
    assert_eq!(names(&list(&sdm, "disk")), ["web"]);

    let survivor = lose_two(&mut cluster, &["snapshot", "create", "web", "before"]);
    let plain = sdm.start(&["disk", "show", "web", "--timeout", "3s"]);
    let reads = "status, member list, worker list, worker show host-1, domain list, domain show share-1, disk list, \
        disk show web, disk tree web, disk attachments, snapshot list web, snapshot show web before, template list, \
        lock list, txn list, txn log, job list, gc status, gc list, gc trash list, events, explain web, backup list, \
        settings";
    for line in reads.split(", ") {
        let finished = sdm.run(&line.split(' ').chain(["--stale"]).collect::<Vec<_>>());
        assert_warns(&finished, &format!("stale read: member {survivor} is at revision"));
        assert_eq!(finished.result()["stale"]["member"], survivor.as_str(), "{line}");
    }
    let shown = sdm.done(&["disk", "show", "web", "--stale"]);
    assert!(std::path::Path::new(text_of(&shown, "path")).is_dir(), "{shown}");
    assert!(shown["stale"]["without_leader_ms"].as_u64() > Some(0), "{shown}");
    let lines = sdm.run_for_people(&["--stale", "-o", "jsonl", "disk", "list"]).stdout;
    assert!(serde_json::from_str::<Value>(&lines).expect("one line")["stale"].is_object(), "{lines}");
    // The disk may exist in a newer state, so this refusal is labelled too.
    let missing = sdm.run(&["disk", "show", "db", "--stale"]);
    assert_warns(&missing, "stale read");
    missing.refusal().states(3, "DISK_NOT_FOUND", &[]);
    assert!(plain.finish().refusal().hint().contains("add --stale"));
}

/// A gRPC client gets the label in the metadata, and cannot combine the header with a mutation.
fn assert_members_check_the_header(sdm: &Sdm) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let cluster = sdm_client::Cluster::connect(&sdm.endpoints, ClusterSecret::default()).expect("addresses");
        let mut disks = services::disks(cluster.worker(&sdm.endpoints[0]).expect("an address"));
        fn stale<T>(message: T) -> tonic::Request<T> {
            let mut request = tonic::Request::new(message);
            request.metadata_mut().insert("sdm-stale", "true".parse().expect("a value"));
            request
        }
        let listed = disks.list_disks(stale(v1::ListDisksRequest::default())).await.expect("a list");
        let label = Staleness::read(listed.metadata()).expect("a label");
        assert_eq!(Some(label.revision), listed.get_ref().page.as_ref().map(|page| page.revision));
        let listed = disks.list_disks(v1::ListDisksRequest::default()).await.expect("a list");
        assert_eq!(Staleness::read(listed.metadata()), None);
        let delete = v1::DeleteDiskRequest { header: Some(cluster.new_header()), disk: "web".to_owned() };
        let refused = disks.delete_disk(stale(delete)).await.expect_err("a mutation");
        assert_eq!(from_status(&refused).reason, "STALE_NOT_ALLOWED");
    });
}
