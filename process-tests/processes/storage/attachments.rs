//! Tests disk attachments: an attachment blocks conflicting operations, and stays unfenced after its session ends until
//! an operator confirms that the host has stopped writing.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::Path;

/// A cluster with host-1, share-1 and share-2, and the disk web-01 in share-1.
fn fixture() -> (Cluster, Sdm) {
    let cluster = Cluster::start(&Topology::three_members());
    cluster.make_domain("share-1");
    cluster.make_domain("share-2");
    let sdm = cluster.sdm();
    sdm.done(&["disk", "create", "web-01", "--domain", "share-1", "--size", "16MiB", "--format", "raw"]);
    (cluster, sdm)
}

fn codes(sdm: &Sdm) -> Vec<String> {
    let status = sdm.done(&["status"]);
    let checks = status["checks"].as_array().cloned().unwrap_or_default();
    checks.iter().map(|check| text_of(check, "code").to_owned()).collect()
}

#[test]
fn attached_disk_refuses_data_operations_until_detached() {
    let (_cluster, sdm) = fixture();
    let given = sdm.done(&["disk", "attach", "web-01", "--host", "host-1", "--reason", "vm web-01"]);
    let attachment = &given["attachment"];
    assert_eq!((text_of(attachment, "access"), text_of(attachment, "state")), ("write", "attached"));
    assert_eq!(text_of(attachment, "format"), "raw");
    assert!(Path::new(text_of(attachment, "path")).is_file(), "the attachment includes the path: {attachment}");
    for line in [
        &["disk", "move", "web-01", "--to", "share-2"][..],
        &["disk", "delete", "web-01"],
        &["disk", "resize", "web-01", "32MiB"],
        &["snapshot", "create", "web-01", "s1"],
        &["disk", "convert", "web-01", "--format", "qcow2"],
        &["disk", "copy", "web-01", "web-02", "--to", "share-2"],
        &["disk", "export", "web-01", "/tmp/never-written"],
    ] {
        let refused = sdm.refused(line);
        refused.says(5, "ATTACHED", &["host-1", "vm web-01"]);
        assert!(refused.hint().contains("sdm disk detach web-01 --host host-1"), "{line:?}: {}", refused.hint());
    }
    sdm.refused(&["disk", "attach", "web-01", "--host", "host-1"]).says(4, "ALREADY_ATTACHED", &["host-1"]);
    let shown = sdm.done(&["disk", "show", "web-01"]);
    for checksum in ["blake3", "digest"] {
        assert_eq!(shown["volumes"][0][checksum], Value::Null, "a guest may have written: {shown}");
    }
    let listed = sdm.done(&["disk", "attachments", "web-01"]);
    assert_eq!(listed["items"].as_array().map(Vec::len), Some(1), "{listed}");
    sdm.done(&["disk", "detach", "web-01", "--host", "host-1"]);
    sdm.done(&["disk", "move", "web-01", "--to", "share-2"]);
    sdm.refused(&["disk", "detach", "web-01"]).says(5, "NOT_ATTACHED", &["web-01"]);
}

#[test]
fn readers_share_a_disk_with_read_operations() {
    let (mut cluster, sdm) = fixture();
    cluster.add_worker("host-2", &[]);
    cluster.start_node("host-2");
    cluster.await_reach("share-1", &["host-1", "host-2"]);
    for host in ["host-1", "host-2"] {
        sdm.done(&["disk", "attach", "web-01", "--host", host, "--read-only"]);
    }
    sdm.refused(&["disk", "attach", "web-01", "--host", "host-1"]).says(4, "ALREADY_ATTACHED", &["read-only"]);
    sdm.refused(&["disk", "detach", "web-01"]).says(2, "HOST_NEEDED", &["2 hosts"]);
    sdm.done(&["disk", "copy", "web-01", "web-02", "--to", "share-2"]);
    sdm.refused(&["disk", "delete", "web-01"]).says(5, "ATTACHED", &["read-only"]);
    for host in ["host-1", "host-2"] {
        sdm.done(&["disk", "detach", "web-01", "--host", host]);
    }
    sdm.done(&["disk", "delete", "web-01"]);
}

#[test]
fn a_dry_run_of_an_attach_attaches_nothing() {
    let (_cluster, sdm) = fixture();
    let plan = sdm.done(&["disk", "attach", "web-01", "--host", "host-1", "--dry-run"]);
    assert!(plan.to_string().contains("attach disk web-01 to host host-1 for writing"), "{plan}");
    assert_eq!(sdm.done(&["disk", "attachments"])["items"].as_array().map(Vec::len), Some(0));
    sdm.refused(&["disk", "attach", "web-01", "--host", "nobody", "--dry-run"]).says(
        3,
        "WORKER_NOT_FOUND",
        &["nobody"],
    );
}

#[test]
fn attach_repeated_at_another_member_attaches_once() {
    let (cluster, sdm) = fixture();
    let id = request_id(&sdm);
    let line = ["disk", "attach", "web-01", "--host", "host-1", "--request-id", &id];
    let first = cluster.sdm_at(&["node-a"]).done(&line);
    let again = cluster.sdm_at(&["node-b"]).done(&line);
    assert_eq!(text_of(&first["attachment"], "token"), text_of(&again["attachment"], "token"));
    assert_eq!(sdm.done(&["disk", "attachments"])["items"].as_array().map(Vec::len), Some(1));
}

#[test]
fn lost_client_attachment_stays_unfenced_until_confirmed() {
    let (_cluster, sdm) = fixture();
    // The session belongs to a `lock acquire` command, and expires when that command is killed.
    let holder = sdm.start(&["lock", "acquire", "user/vm-agent", "--ttl", "8s", "--", "sleep", "600"]);
    let mut session = String::new();
    until("the agent has its session", || {
        let locks = list(&sdm, "lock");
        let own = locks.iter().find(|lock| lock.to_string().contains("vm-agent") && lock["token"] != Value::Null);
        session = own.map(|lock| text_of(lock, "owner_id").to_owned()).unwrap_or_default();
        if session.is_empty() { Err(format!("{locks:?}")) } else { Ok(()) }
    });
    sdm.done(&["disk", "attach", "web-01", "--host", "host-1", "--session", &session, "--reason", "vm web-01"]);
    holder.kill();
    until("the session is over", || {
        let items = sdm.done(&["disk", "attachments"]);
        if items["items"][0]["state"] == "unfenced" { Ok(()) } else { Err(items.to_string()) }
    });
    assert!(codes(&sdm).contains(&"ATTACHMENT_UNFENCED".to_owned()), "{:?}", codes(&sdm));
    let refused = sdm.refused(&["disk", "delete", "web-01"]);
    refused.says(5, "ATTACHED", &["unfenced"]);
    assert!(refused.hint().contains("--stopped"), "{}", refused.hint());
    sdm.refused(&["disk", "detach", "web-01"]).says(5, "FENCE_REQUIRED", &["the host may still be writing"]);
    sdm.refused(&["disk", "detach", "web-01", "--stopped"]).says(2, "REASON_NEEDED", &[]);
    sdm.done(&["disk", "detach", "web-01", "--stopped", "--reason", "looked: no qemu there"]);
    assert!(!codes(&sdm).contains(&"ATTACHMENT_UNFENCED".to_owned()));
    sdm.done(&["disk", "delete", "web-01"]);
}

#[test]
fn disk_with_missing_or_truncated_file_is_not_attached() {
    let (_cluster, sdm) = fixture();
    let path = |sdm: &Sdm| text_of(&sdm.done(&["disk", "show", "web-01"])["volumes"][0], "path").to_owned();
    let file = path(&sdm);
    let attach = ["disk", "attach", "web-01", "--host", "host-1"];
    let aside = format!("{file}.aside");
    std::fs::rename(&file, &aside).expect("it is renamed");
    for line in [&attach[..], &[&attach[..], &["--read-only"]].concat(), &[&attach[..], &["--dry-run"]].concat()] {
        let refused = sdm.refused(line);
        refused.says(5, "VOLUME_MISSING", &["web-01", "not intact"]);
        assert!(refused.hint().contains("sdm domain check share-1"), "{refused:?}");
    }
    std::fs::rename(&aside, &file).expect("it is renamed back");
    std::fs::File::options().write(true).open(&file).expect("it is there").set_len(4096).expect("it is cut");
    sdm.refused(&attach).says(5, "VOLUME_MISSING", &["SIZE_WRONG"]);
    assert!(sdm.done(&["disk", "attachments", "web-01"])["items"].as_array().is_some_and(Vec::is_empty));
    std::fs::File::options().write(true).open(&file).expect("it is there").set_len(16 << 20).expect("it is whole");
    sdm.done(&attach);
}
