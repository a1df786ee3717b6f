//! Tests pausing, limiting and cancelling jobs. A job that starts at `SLOW` would take hours, so it is certain to be
//! running until the test lifts the limit.

use crate::images::differing_bytes;
use crate::images::noise;
use crate::luns::Kind;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Shared;
use sdm_test_cluster::Started;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use serde_json::json;
use std::path::Path;

const SLOW: &str = "1KiB/s";

fn import_line<'a>(file: &'a Path, name: &'a str, domain: &'a str) -> [&'a str; 9] {
    ["disk", "import", text(file), "--name", name, "--domain", domain, "--format", "raw"]
}

#[track_caller]
fn holds(sdm: &Sdm, disk: &str, file: &Path) {
    let exported = file.with_extension("exported");
    sdm.done(&["disk", "export", disk, text(&exported), "--overwrite"]);
    assert_eq!(differing_bytes(file, &exported), None, "{disk} is not what was imported");
}

#[track_caller]
fn job_where(sdm: &Sdm, job: &str, what: &str, is: impl Fn(&Value) -> bool) -> Value {
    until(&format!("job {job}: {what}"), || {
        let shown = sdm.run(&["job", "show", job]);
        if shown.code != 0 {
            return Err(format!("{shown:?}"));
        }
        let shown = shown.result();
        if is(&shown) { Ok(shown) } else { Err(shown.to_string()) }
    })
}

/// Starts a command at `SLOW`, and returns it with its transaction's id when the worker has its job.
#[track_caller]
fn start_slowly(sdm: &Sdm, line: &[&str]) -> (Started, String) {
    let id = request_id(sdm);
    let command = sdm.start(&[line, &["--limit", SLOW, "--request-id", &id]].concat());
    job_where(sdm, &id, "it runs", |job| job["state"] == "running" && !job["progress"].is_null());
    (command, id)
}

/// Pauses a slow job and lifts its limit, so that only the pause holds it.
#[track_caller]
fn pause_unlimited(sdm: &Sdm, job: &str) {
    assert_eq!(sdm.done(&["job", "pause", job])["job"]["state"], "paused");
    let lifted = sdm.done(&["job", "limit", job, "none"]);
    assert_eq!(lifted["job"]["throttle"]["limit_bytes_per_second"], Value::Null, "{lifted}");
}

#[test]
fn every_kind_of_job_obeys_its_limit_and_a_pause() {
    control_every_kind_of_job("kinds", Kind::File);
}

#[test]
fn every_kind_of_job_obeys_its_limit_and_a_pause_in_block_domains() {
    control_every_kind_of_job("blocks", Kind::Block);
}

fn control_every_kind_of_job(disk: &str, kind: Kind) {
    if !ready("every_kind_of_job_obeys_its_limit_and_a_pause", &[Need::Tool("qemu-img")]) {
        return;
    }
    let cluster = Shared::cluster();
    let [first, second, witness] = &["1", "2", "witness"].map(|suffix| format!("{disk}-{suffix}"));
    kind.make_domain(&cluster, first, 56);
    kind.make_domain(&cluster, second, 80);
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let (file, exported) = (noise(files.path(), disk, 24), files.join("exported"));
    sdm.done(&import_line(&file, witness, first));
    let control = |line: &[&str]| {
        // The block domain has no room for the garbage of all earlier jobs.
        until("the garbage is collected", || {
            let collection = sdm.run(&["gc", "run", "--domain", second]);
            let garbage = items(&sdm.done(&["gc", "list", "--domain", second]));
            if garbage.is_empty() { Ok(()) } else { Err(format!("{garbage:?} {collection:?}")) }
        });
        let (mut command, id) = start_slowly(&sdm, line);
        pause_unlimited(&sdm, &id);
        // The same worker reads as much data in the meantime.
        holds(&sdm, witness, &file);
        assert_eq!(sdm.done(&["job", "show", &id])["state"], "paused", "{line:?}");
        assert!(command.is_running(), "{line:?}");
        sdm.done(&["job", "resume", &id]);
        command.finish().result();
        let ended = sdm.done(&["job", "show", &id]);
        assert_eq!((&ended["state"], &ended["attempt"]), (&json!("committed"), &json!(1)), "{line:?}");
    };
    control(&import_line(&file, disk, first));
    control(&["disk", "move", disk, "--to", second]);
    control(&["disk", "convert", disk, "--format", "qcow2"]);
    sdm.done(&["snapshot", "create", disk, "first"]);
    control(&["snapshot", "delete", disk, "first"]);
    sdm.done(&["snapshot", "create", disk, "second"]);
    control(&["snapshot", "delete", disk, "second", "--in-place"]);
    let leaf = sdm.done(&["disk", "show", disk])["volumes"][0].clone();
    control(&["volume", "accept", text_of(&leaf, "id"), "--reason", "test"]);
    control(&["disk", "export", disk, text(&exported)]);
    run("qemu-img", &["check", "-f", "qcow2", text(&exported)]);
    run("qemu-img", &["compare", "-f", "raw", "-F", "qcow2", text(&file), text(&exported)]);
}

#[test]
fn jobs_beyond_max_jobs_are_queued_and_steps_are_not() {
    let mut cluster = Cluster::prepare(&Topology::standard());
    cluster.add_options("host-1", &["--max-jobs", "1"]);
    cluster.start_node("node-a");
    cluster.await_members(1);
    cluster.start_node("host-1");
    cluster.await_worker("host-1");
    cluster.make_domain("slots");
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "image", 1);
    let (running, running_id) = start_slowly(&sdm, &import_line(&file, "first", "slots"));
    let [(cancelled, cancelled_id), (queued, queued_id)] = ["second", "third"].map(|disk| {
        let id = request_id(&sdm);
        let options = ["--limit", SLOW, "--request-id", &id];
        let command = sdm.start(&[&import_line(&file, disk, "slots")[..], &options].concat());
        job_where(&sdm, &id, "it is queued", |job| job["state"] == "queued");
        (command, id)
    });
    let worker = sdm.done(&["worker", "show", "host-1"]);
    assert_eq!((&worker["max_jobs"], &worker["started_jobs"]), (&json!(1), &json!(1)), "{worker}");
    sdm.done(&["disk", "create", "step", "--domain", "slots", "--size", "1M"]);

    sdm.done(&["job", "cancel", &cancelled_id]);
    assert_ne!(cancelled.finish().code, 0);
    sdm.done(&["job", "limit", &running_id, "none"]);
    running.finish().result();
    sdm.done(&["job", "limit", &queued_id, "none"]);
    queued.finish().result();
    assert_eq!(sdm.done(&["job", "show", &queued_id])["attempt"], 1);
    holds(&sdm, "third", &file);
}

#[test]
fn holes_do_not_count_against_a_limit() {
    let cluster = Shared::cluster();
    cluster.make_domain("holes-1");
    cluster.make_domain("holes-2");
    let sdm = cluster.sdm();
    sdm.done(&["disk", "create", "holes", "--domain", "holes-1", "--size", "100G", "--format", "raw"]);
    sdm.done(&["disk", "move", "holes", "--to", "holes-2", "--limit", "1M"]);
}

#[test]
fn a_job_is_shown_controlled_and_cancelled_by_any_of_its_names() {
    let cluster = Shared::cluster();
    cluster.make_domain("named-1");
    cluster.make_domain("named-2");
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "named", 8);
    sdm.done(&import_line(&file, "named", "named-1"));
    let (command, txn) = start_slowly(&sdm, &["disk", "move", "named", "--to", "named-2"]);
    let id = text_of(&sdm.done(&["job", "show", "named"]), "id").to_owned();
    let says = |line: &[&str], expected: &str| {
        let shown = sdm.run_for_people(line);
        assert!(shown.code == 0 && shown.stdout.contains(expected), "no {expected:?} in {shown:?}");
    };
    says(&["job", "list"], "1.0 KiB/s");
    says(&["job", "show", &txn[..30]], "running, limited to 1.0 KiB/s");
    says(&["txn", "show", &txn], "limited to 1.0 KiB/s");
    says(&["job", "pause", &id, "--dry-run"], &format!("pause job {id}"));
    assert_eq!(sdm.done(&["job", "show", &id])["state"], "running");

    // A late copy of a pause does not undo the resume.
    let request = request_id(&sdm);
    let pause = ["job", "pause", "named", "--reason", "office hours", "--request-id", &request];
    says(&pause, &format!("next: sdm job resume {id}"));
    says(&["txn", "show", &txn], "office hours");
    says(&["lock", "explain", "disk/named"], &format!("sdm job resume {id}"));
    says(&["explain", &format!("job/{id}")], &format!("sdm job resume {id}"));
    assert_eq!(txn_history(&sdm, &txn).0["standing"]["state"], "paused");
    sdm.done(&["job", "resume", &id]);
    assert_eq!(sdm.done(&pause)["job"]["state"], "running");

    sdm.refused(&["job", "limit", &id, "50"]).says(2, "BAD_RATE", &["1.0 KiB/s"]);
    sdm.refused(&["job", "pause", "99999999"]).says(3, "JOB_NOT_FOUND", &["99999999"]);
    sdm.done(&["job", "pause", &id]);
    let watch = sdm.start(&["job", "watch", &id]);
    assert_eq!(sdm.done(&["job", "cancel", &id, "--dry-run"])["dry_run"], true);
    for _ in 0..2 {
        assert_eq!(sdm.done(&["job", "cancel", &id, "--reason", "wrong disk"])["phase"], "aborted");
    }
    for waiting in [command, watch] {
        waiting.finish().refusal().says(8, "ABORTED", &["wrong disk"]);
    }
    sdm.refused(&["job", "resume", &id]).says(5, "JOB_ENDED", &["aborted"]);
    holds(&sdm, "named", &file);
}

#[test]
fn pauses_and_shared_limits_outlast_a_leader_and_a_worker() {
    let mut cluster = Cluster::start(&Topology::two_hosts().members(3));
    cluster.make_domain("share-1");
    cluster.make_domain("share-2");
    let (sdm, files) = (cluster.sdm(), Scratch::new("files"));
    let file = noise(files.path(), "pulled", 48);
    sdm.done(&import_line(&file, "pulled", "share-1"));
    sdm.done(&import_line(&file, "copied", "share-1"));
    assert_eq!(sdm.done(&["domain", "limit", "share-1", "8k"])["domain"]["limit_bytes_per_second"], 8192);
    assert_eq!(sdm.done(&["worker", "limit", "host-2", "2k"])["worker"]["limit_bytes_per_second"], 2048);
    sdm.done(&["disk", "move", "pulled", "--to", "share-2", "--no-wait"]);
    sdm.done(&["disk", "convert", "copied", "--format", "qcow2", "--no-wait"]);
    let share = |job: &str| {
        let throttle = sdm.done(&["job", "show", job])["throttle"].clone();
        json!([throttle["allowed_bytes_per_second"], throttle["limited_by"]])
    };
    assert_eq!(share("pulled"), json!([2048, "worker/host-2"]));
    assert_eq!(share("copied"), json!([6144, "domain/share-1"]));
    let has_begun = |job: &Value| job["progress"]["phase"] == "pull";
    let id = text_of(&job_where(&sdm, "pulled", "it has begun", has_begun), "id").to_owned();
    sdm.done(&["job", "pause", &id]);
    assert_eq!(share("copied"), json!([8192, "domain/share-1"]));
    let drained = sdm.run_for_people(&["worker", "drain", "host-2"]).stdout;
    assert!(drained.contains("before you stop it"), "{drained}");
    sdm.done(&["worker", "undrain", "host-2"]);

    let leader = cluster.leader();
    cluster.kill(&leader);
    cluster.leader_other_than(&leader);
    assert_eq!(share("copied"), json!([8192, "domain/share-1"]));
    sdm.done(&["domain", "limit", "share-1", "none"]);
    sdm.done(&["worker", "limit", "host-2", "none"]);
    until("the conversion has ended", || {
        let jobs = list(&sdm, "job");
        if jobs.len() == 1 { Ok(()) } else { Err(format!("{jobs:?}")) }
    });
    assert_eq!(sdm.done(&["job", "show", &id])["state"], "paused");

    cluster.kill("host-2");
    cluster.start_node("host-2");
    cluster.await_reach("share-2", &["host-2"]);
    job_where(&sdm, &id, "the new process has it", has_begun);
    sdm.done(&["disk", "convert", "copied", "--format", "raw"]);
    assert_eq!(sdm.done(&["job", "show", &id])["state"], "paused");
    sdm.done(&["job", "resume", &id]);
    assert_eq!(sdm.done(&["job", "watch", &id])["phase"], "committed");
    nothing_is_open(&sdm);
    holds(&sdm, "pulled", &file);
    holds(&sdm, "copied", &file);
}
