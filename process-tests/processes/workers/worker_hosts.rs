//! Tests workers whose hosts are cloned or behind a firewall, and the space that their running jobs reserve.

use crate::images::differing_bytes;
use crate::images::noise;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::children_of;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;

/// Waits until `sdm status` has a check with this code, and returns it.
pub fn await_check(status: impl Fn() -> Value, code: &str) -> Value {
    until(code, || {
        let status = status();
        let found = status["checks"].as_array().into_iter().flatten().find(|check| check["code"] == code);
        found.cloned().ok_or_else(|| status["checks"].to_string())
    })
}

fn status(sdm: &Sdm) -> impl Fn() -> Value {
    || sdm.done(&["status"])
}

#[test]
fn transfers_leave_a_worker_whose_port_is_blocked_and_status_names_it() {
    let mut cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    cluster.add_worker("host-2", &[]);
    // The address belongs to a worker that never starts.
    cluster.add_worker("unused", &[]);
    let closed = cluster.address_of("unused").to_owned();
    cluster.add_options("host-2", &["--advertise", &closed]);
    cluster.start_node("host-2");
    cluster.await_reach("share-1", &["host-2"]);
    let (file, exported) = (noise(files.path(), "image", 1), files.join("exported"));
    let import = ["disk", "import", text(&file), "--name", "a", "--domain", "share-1", "--format", "raw"];
    for line in [&import[..], &["disk", "export", "a", text(&exported)]] {
        sdm.done(&["worker", "drain", "host-1"]);
        let id = request_id(&sdm);
        let command = sdm.start(&[line, &["--request-id", &id]].concat());
        until("host-2 has the transfer", || {
            let shown = sdm.run(&["txn", "show", &id]).stdout;
            if shown.contains("host-2") { Ok(()) } else { Err(shown) }
        });
        sdm.done(&["worker", "undrain", "host-1"]);
        command.finish().result();
        let (history, cause) = (txn_history(&sdm, &id).1, format!("cannot connect to worker host-2 at {closed}"));
        assert!(history.iter().any(|line| line.contains(&cause)), "{history:#?}");
    }
    assert_eq!(differing_bytes(&file, &exported), None);
    let check = await_check(status(&sdm), "WORKER_UNREACHABLE");
    assert!(text_of(&check, "message").contains(&format!("worker host-2 at {closed}")), "{check}");
    assert!(text_of(&check, "hint").contains("firewall"), "{check}");
}

/// Direct I/O from small pages takes twice as long, and the allocator's options can disable huge pages.
#[test]
fn io_processes_may_use_huge_pages() {
    let setting = |process: &str| {
        let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
        status.lines().find(|line| line.starts_with("THP_enabled:")).map(str::to_owned)
    };
    let cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let worker = cluster.pid("host-1");
    let of_child = until("the worker has an I/O process", || {
        children_of(worker).first().and_then(|child| setting(&child.to_string())).ok_or_else(String::new)
    });
    assert_eq!(Some(of_child), setting("self"));
    assert_eq!(setting(&worker.to_string()), setting("self"));
}

#[test]
fn new_boot_at_a_new_address_waits_for_confirm_down() {
    if !ready("new_boot_at_a_new_address_waits_for_confirm_down", &[Need::Root]) {
        return;
    }
    let mut cluster = Cluster::start(&Topology::standard());
    cluster.make_domain("share-1");
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    sdm.done(&["disk", "create", "a", "--size", "1M", "--domain", "share-1"]);
    sdm.done(&["disk", "attach", "a", "--host", "host-1"]);
    let before = sdm.done(&["worker", "show", "host-1"]);
    cluster.kill("host-1");
    let boot_id = files.join("boot_id");
    std::fs::write(&boot_id, "0f0f0f0f-1111-4222-8333-444444444444\n").unwrap();
    let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;
    cluster.set_launcher("host-1", ["unshare", "-m", "sh", "-c", script, text(&boot_id)].map(str::to_owned).into());
    cluster.add_worker("unused", &[]);
    let (old, new) = (cluster.address_of("host-1").to_owned(), cluster.address_of("unused").to_owned());
    for word in cluster.arguments_mut("host-1").iter_mut().filter(|word| **word == old) {
        word.clone_from(&new);
    }
    cluster.start_node("host-1");
    let check = await_check(status(&sdm), "WORKER_CLONED");
    assert_eq!(sdm.done(&["worker", "show", "host-1"])["boot_id"], before["boot_id"]);
    let confirm = format!("worker confirm-down host-1 --session {} --reason TEXT", text_of(&before, "session_id"));
    assert!(text_of(&check, "hint").contains(&confirm), "{check}");
    sdm.done(&confirm.split(' ').collect::<Vec<_>>());
    cluster.await_worker("host-1");
}

#[test]
fn space_that_a_running_move_has_allocated_is_not_reserved_too() {
    let cluster = Cluster::start(&Topology::standard());
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    for domain in ["share-1", "share-2"] {
        cluster.make_domain(domain);
    }
    let file = noise(files.path(), "image", 32);
    sdm.done(&["disk", "import", text(&file), "--name", "a", "--domain", "share-1", "--format", "raw"]);
    sdm.done(&["disk", "move", "a", "--to", "share-2", "--limit", "100K", "--no-wait"]);
    until("the reservation is gone", || {
        let reserved = sdm.done(&["domain", "show", "share-2"])["reserved_bytes"].as_u64().unwrap();
        if reserved < 1 << 20 { Ok(()) } else { Err(reserved.to_string()) }
    });
    let job = sdm.done(&["job", "show", "a"]);
    assert!(job["reserved_bytes"].as_u64() >= Some(32 << 20), "the move still runs: {job}");
}
