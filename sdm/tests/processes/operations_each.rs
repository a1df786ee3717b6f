//! Runs every operation end to end: normally, repeated, sent to several members at once, aborted, and as a dry run.
//! The operations on stopped disks also run in block domains, and between both kinds of domain.

use crate::cluster::Cluster;
use crate::cluster::Sdm;
use crate::cluster::Topology;
use crate::cluster::nothing_is_open;
use crate::cluster::request_id;
use crate::cluster::text_of;
use crate::host;
use crate::host::Need;
use crate::host::Stopped;
use crate::host::ready;
use crate::luns::Kind;
use crate::operations::OPERATIONS;
use crate::operations::Operation;
use crate::operations::World;
use serde_json::Value;
use std::path::PathBuf;

/// Tools that verify the results.
const TOOLS: &[Need] = &[Need::Tool("qemu-img"), Need::Tool("qemu-io"), Need::Tool("sha1sum")];

/// Operations that take no lock, because their target is never reused or they complete in one entry.
const UNLOCKED: [&str; 4] = ["gc apply", "trash purge", "trash hold", "domain set"];

const FILES: [Kind; 2] = [Kind::File; 2];
const BLOCKS: [Kind; 2] = [Kind::Block; 2];

/// Runs a test for every operation, on separate disks in the same two domains. The cluster is not shared, because some
/// tests stop its worker and all check that nothing is left open.
fn over_all(name: &str, kinds: [Kind; 2], test: impl Fn(&Cluster, &mut World, &Operation, &str)) {
    if !ready(name, TOOLS) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard());
    let mut world = World::with_kinds(&cluster, name, kinds);
    for (number, operation) in OPERATIONS.iter().enumerate() {
        if !world.runs(operation) {
            continue;
        }
        eprintln!("---- {}", operation.name);
        let disk = format!("{name}-{number}");
        world.prepare(operation, &disk);
        test(&cluster, &mut world, operation, &disk);
    }
    world.check();
    nothing_is_open(&world.sdm);
}

fn with<'a>(line: &'a [String], more: &[&'a str]) -> Vec<&'a str> {
    line.iter().map(String::as_str).chain(more.iter().copied()).collect()
}

#[test]
fn each_operation_has_its_expected_result_and_is_idempotent() {
    over_all("plainly", FILES, run_and_repeat);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn each_operation_has_the_same_result_in_block_domains() {
    over_all("plainly", BLOCKS, run_and_repeat);
}

/// The preparation moves each disk in the other direction.
#[test]
fn disks_are_moved_and_copied_from_block_to_file_domains() {
    over_all("plainly", [Kind::Block, Kind::File], run_and_repeat);
}

fn run_and_repeat(_: &Cluster, world: &mut World, operation: &Operation, disk: &str) {
    let (line, id) = ((operation.line)(world, disk), request_id(&world.sdm));
    let first = world.sdm.done(&with(&line, &["--request-id", &id]));
    (operation.done)(world, disk);
    world.check();
    let again = world.sdm.done(&with(&line, &["--request-id", &id]));
    assert_eq!(again["transaction"]["id"], id.as_str());
    assert_eq!(again["transaction"]["outcome"], first["transaction"]["outcome"], "{}", operation.name);
    world.check();
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn dry_run_of_each_operation_shows_its_plan_and_changes_nothing() {
    over_all("dryly", FILES, run_dry);
}

fn run_dry(_: &Cluster, world: &mut World, operation: &Operation, disk: &str) {
    let (line, id) = ((operation.line)(world, disk), request_id(&world.sdm));
    let plan = world.sdm.done(&with(&line, &["--request-id", &id, "--dry-run"]));
    assert_eq!(plan["dry_run"], true, "{plan}");
    assert!(UNLOCKED.contains(&operation.name) || !items_of(&plan, "locks").is_empty(), "{}: {plan}", operation.name);
    assert_eq!(items_of(&plan, "would_wait_for"), Vec::<Value>::new(), "{plan}");
    assert_eq!(items_of(&plan, "steps").is_empty(), operation.is_of_the_catalog(), "{}: {plan}", operation.name);
    assert!(plan["log_entries"].as_u64().is_some_and(|entries| entries > 0), "{plan}");
    let unknown = world.sdm.refused(&["txn", "show", &id]);
    unknown.says(3, "TXN_NOT_FOUND", &[&id]);
    let response = world.sdm.run_for_people(&with(&line, &["--dry-run"]));
    assert!(response.stdout.ends_with("dry run: nothing was changed\n"), "{response:?}");
}

#[track_caller]
fn items_of(plan: &Value, key: &str) -> Vec<Value> {
    plan[key].as_array().unwrap_or_else(|| panic!("no {key} in {plan}")).clone()
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn each_operation_sent_to_two_members_is_one_transaction() {
    over_all("twice", FILES, send_to_all_members);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn each_operation_in_block_domains_has_a_dry_run_and_is_one_transaction() {
    over_all("twice", BLOCKS, |cluster, world, operation, disk| {
        run_dry(cluster, world, operation, disk);
        send_to_all_members(cluster, world, operation, disk);
        world.check();
    });
}

fn send_to_all_members(cluster: &Cluster, world: &mut World, operation: &Operation, disk: &str) {
    let (line, id) = ((operation.line)(world, disk), request_id(&world.sdm));
    let line = with(&line, &["--request-id", &id]);
    let members: Vec<Sdm> = ["node-a", "node-b", "node-c"].iter().map(|name| cluster.sdm_at(&[name])).collect();
    let started: Vec<_> = members.iter().map(|sdm| sdm.start(&line)).collect();
    let results: Vec<Value> = started.into_iter().map(|command| command.finish().result()).collect();
    for result in &results {
        assert_eq!(result["transaction"]["id"], id.as_str());
        assert_eq!(result["transaction"]["outcome"], results[0]["transaction"]["outcome"], "{}", operation.name);
    }
    (operation.done)(world, disk);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn each_operation_that_is_aborted_leaves_nothing() {
    over_all("in-vain", FILES, abort);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn each_operation_that_is_aborted_leaves_nothing_in_block_domains() {
    for kinds in [BLOCKS, [Kind::Block, Kind::File], [Kind::File, Kind::Block]] {
        over_all("in-vain", kinds, abort);
    }
}

fn abort(cluster: &Cluster, world: &mut World, operation: &Operation, disk: &str) {
    if !operation.waits {
        return;
    }
    let (line, id) = ((operation.line)(world, disk), request_id(&world.sdm));
    // The worker is paused, so the operation cannot pass its first step.
    let stopped = Stopped::new(vec![cluster.pid("host-1")]);
    let begun = world.sdm.done(&with(&line, &["--request-id", &id, "--no-wait"]));
    assert_eq!(begun["transaction"]["phase"], "running", "{begun}");
    let aborted = world.sdm.run(&["txn", "abort", &id, "--reason", "a test"]);
    stopped.resume();
    if operation.in_place {
        // An abort waits for an in-place writer, which may have completed the operation.
        let ended = host::until("the transaction has ended", || {
            let txn = world.sdm.done(&["txn", "show", &id]);
            let phase = text_of(&txn, "phase").to_owned();
            if ["committed", "aborted"].contains(&phase.as_str()) { Ok(phase) } else { Err(txn.to_string()) }
        });
        if ended == "committed" {
            (operation.done)(world, disk);
        }
    } else {
        assert_eq!(aborted.result()["phase"], "aborted");
    }
    world.check();
}

#[test]
fn chain_or_snapshot_is_exported_as_one_flat_file() {
    if !ready("what_a_guest_sees_of_a_chain_or_a_snapshot_is_exported", TOOLS) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard());
    let mut world = World::new(&cluster, "sent");
    let disk = "sent-a";
    world.written(disk, "raw");
    world.snapshot(disk, "one");
    world.guest_writes(disk, 256, 512, 0x33);
    world.snapshot(disk, "two");
    world.guest_writes(disk, 3100, 100, 0x44);
    let file = world.file_of(disk);
    let line = ["disk", "export", disk, World::text(&file), "--overwrite"];
    let refused = world.sdm.refused(&line);
    refused.says(5, "CHAIN_TOO_LONG", &[disk, "3 volumes"]);
    assert!(refused.hint().contains("--collapse"), "{refused:?}");
    let then = |at: usize| world.model[disk].snapshots[at].content.clone();
    let cases: [(&[&str], PathBuf); 3] = [
        (&["--collapse"], world.model[disk].content.clone()),
        (&["--snapshot", "two", "--collapse"], then(1)),
        // A single volume is exported unchanged.
        (&["--snapshot", "one"], then(0)),
    ];
    for (options, content) in cases {
        let response = world.sdm.done(&with(&line.map(str::to_owned), options));
        let sent = std::fs::read(&file).expect("it was written");
        assert!(sent == std::fs::read(content).expect("the model's file is there"), "{options:?}");
        assert_eq!(text_of(&response, "blake3"), blake3::hash(&sent).to_hex().as_str());
    }
    world.check();
    nothing_is_open(&world.sdm);
}
