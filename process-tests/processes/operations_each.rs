//! Runs every operation end to end: as a dry run, aborted, normally, repeated, and sent to several members at once.
//! The operations on stopped disks also run in block domains, and between both kinds of domain.

use crate::luns::Kind;
use crate::operations::OPERATIONS;
use crate::operations::Operation;
use crate::operations::World;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::Stopped;
use sdm_test_processes::ready;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::PathBuf;

/// Tools that verify the results.
const TOOLS: &[Need] = &[Need::Tool("qemu-img"), Need::Tool("qemu-io"), Need::Tool("sha1sum")];

/// Operations that take no lock, because their target is never reused or they complete in one entry.
const UNLOCKED: [&str; 5] = ["gc apply", "trash purge", "trash hold", "domain set", "setting of thin disks"];

const FILES: [Kind; 2] = [Kind::File; 2];
const BLOCKS: [Kind; 2] = [Kind::Block; 2];

/// How many clusters share the rows of the table, so that a test does not outlast all others.
const PARTS: usize = 3;

type Test = fn(&Cluster, &mut World, &Operation, &str);

/// Runs a test for every operation.
fn over_all(topology: &Topology, name: &str, kinds: [Kind; 2], test: Test) {
    if !ready(name, TOOLS) {
        return;
    }
    std::thread::scope(|scope| {
        for part in 0..PARTS {
            scope.spawn(move || over_part(topology, name, kinds, test, part));
        }
    });
}

/// Runs a test for one part of the operations, on separate disks in the same two domains. The cluster is not shared,
/// because some tests stop its worker and all check that nothing is left open.
fn over_part(topology: &Topology, name: &str, kinds: [Kind; 2], test: Test, part: usize) {
    let cluster = Cluster::start(topology);
    let mut world = World::with_kinds(&cluster, name, kinds);
    for (number, operation) in OPERATIONS.iter().enumerate() {
        if number % PARTS != part || !world.runs(operation) || !operation.is_selected() {
            continue;
        }
        eprintln!("---- {}", operation.name);
        let disk = format!("{name}-{number}");
        world.prepare(operation, &disk);
        test(&cluster, &mut world, operation, &disk);
    }
    nothing_is_open(&world.sdm);
}

fn with<'a>(line: &'a [String], more: &[&'a str]) -> Vec<&'a str> {
    line.iter().map(String::as_str).chain(more.iter().copied()).collect()
}

/// The transaction in a command's result. A restore prints one for each disk.
#[track_caller]
fn transaction_of(result: &Value) -> &Value {
    result.get("transaction").unwrap_or(&result["disks"][0]["transaction"])
}

/// The request id in a command's result. A restore is a task, whose transactions have ids of their own.
#[track_caller]
fn request_of(result: &Value) -> &Value {
    result.get("task_id").unwrap_or(&transaction_of(result)["id"])
}

#[test]
fn each_operation_is_dry_run_aborted_run_and_repeated() {
    over_all(&Topology::standard(), "plainly", FILES, run_in_each_way);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn each_operation_has_the_same_results_in_block_domains() {
    over_all(&Topology::standard(), "plainly", BLOCKS, run_in_each_way);
}

/// The preparation moves each disk in the other direction.
#[test]
fn disks_are_moved_and_copied_from_block_to_file_domains() {
    over_all(&Topology::standard(), "plainly", [Kind::Block, Kind::File], run_in_each_way);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn disks_are_moved_and_copied_from_file_to_block_domains() {
    over_all(&Topology::standard(), "plainly", [Kind::File, Kind::Block], run_in_each_way);
}

/// A dry run and an abort change nothing, so one preparation also serves the real run.
fn run_in_each_way(cluster: &Cluster, world: &mut World, operation: &Operation, disk: &str) {
    let (mut disk, id) = (disk.to_owned(), request_id(&world.sdm));
    run_dry(world, operation, &disk, &id);
    let mut is_committed = false;
    if operation.waits {
        is_committed = abort(cluster, world, operation, &disk) == Ending::Committed;
    }
    if is_committed {
        (operation.done)(world, &disk);
    }
    world.check();
    if is_committed {
        disk += "-again";
        world.prepare(operation, &disk);
    }
    run_and_repeat(world, operation, &disk, &id);
}

fn run_and_repeat(world: &mut World, operation: &Operation, disk: &str, id: &str) {
    let line = (operation.line)(world, disk);
    let first = world.sdm.done(&with(&line, &["--request-id", id]));
    (operation.done)(world, disk);
    world.check();
    let again = world.sdm.done(&with(&line, &["--request-id", id]));
    assert_eq!(request_of(&again), id);
    assert_eq!(transaction_of(&again)["outcome"], transaction_of(&first)["outcome"], "{}", operation.name);
    world.check();
}

fn run_dry(world: &World, operation: &Operation, disk: &str, id: &str) {
    let line = (operation.line)(world, disk);
    let plan = world.sdm.done(&with(&line, &["--request-id", id, "--dry-run"]));
    assert_eq!(plan["dry_run"], true, "{plan}");
    assert!(UNLOCKED.contains(&operation.name) || !items_of(&plan, "locks").is_empty(), "{}: {plan}", operation.name);
    assert_eq!(items_of(&plan, "would_wait_for"), Vec::<Value>::new(), "{plan}");
    assert_eq!(items_of(&plan, "steps").is_empty(), operation.is_of_the_catalog(), "{}: {plan}", operation.name);
    assert!(plan["log_entries"].as_u64().is_some_and(|entries| entries > 0), "{plan}");
    world.sdm.refused(&["txn", "show", id]).says(3, "TXN_NOT_FOUND", &[id]);
    let response = world.sdm.run_for_people(&with(&line, &["--dry-run"]));
    assert!(response.stdout.ends_with("dry run: nothing was changed\n"), "{response:?}");
}

#[track_caller]
fn items_of(plan: &Value, key: &str) -> Vec<Value> {
    plan[key].as_array().unwrap_or_else(|| panic!("no {key} in {plan}")).clone()
}

#[derive(Debug, PartialEq, Eq)]
enum Ending {
    Aborted,
    Committed,
}

/// Aborts the operation while the worker is paused, so that it cannot pass its first step.
fn abort(cluster: &Cluster, world: &World, operation: &Operation, disk: &str) -> Ending {
    let (line, id) = ((operation.line)(world, disk), sdm_client::new_request_id());
    let stopped = Stopped::new(vec![cluster.pid(world.host)]);
    let begun = world.sdm.done(&with(&line, &["--request-id", &id, "--no-wait"]));
    assert_eq!(begun["transaction"]["phase"], "running", "{begun}");
    let aborted = world.sdm.run(&["txn", "abort", &id, "--reason", "a test"]);
    stopped.resume();
    if !operation.in_place || aborted.code == 0 {
        assert_eq!(aborted.result()["phase"], "aborted");
        return Ending::Aborted;
    }
    // An abort waits for an in-place writer, which may complete the operation.
    aborted.refusal().says(5, "ABORT_RECORDED", &[&id]);
    until("the transaction has ended", || {
        let txn = world.sdm.done(&["txn", "show", &id]);
        match text_of(&txn, "phase") {
            "aborted" => Ok(Ending::Aborted),
            "committed" => Ok(Ending::Committed),
            _ => Err(txn.to_string()),
        }
    })
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn each_operation_sent_to_all_members_is_one_transaction() {
    over_all(&Topology::three_members(), "twice", FILES, send_to_all_members);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn each_operation_in_block_domains_sent_to_all_members_is_one_transaction() {
    over_all(&Topology::three_members(), "twice", BLOCKS, send_to_all_members);
}

fn send_to_all_members(cluster: &Cluster, world: &mut World, operation: &Operation, disk: &str) {
    let (line, id) = ((operation.line)(world, disk), request_id(&world.sdm));
    let line = with(&line, &["--request-id", &id]);
    let members: Vec<Sdm> = ["node-a", "node-b", "node-c"].iter().map(|name| cluster.sdm_at(&[name])).collect();
    let started: Vec<_> = members.iter().map(|sdm| sdm.start(&line)).collect();
    let results: Vec<Value> = started.into_iter().map(|command| command.finish().result()).collect();
    for result in &results {
        assert_eq!(request_of(result), id.as_str());
        assert_eq!(transaction_of(result)["id"], transaction_of(&results[0])["id"], "{}", operation.name);
        assert_eq!(transaction_of(result)["outcome"], transaction_of(&results[0])["outcome"], "{}", operation.name);
    }
    (operation.done)(world, disk);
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
