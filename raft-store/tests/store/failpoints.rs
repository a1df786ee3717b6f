//! Crashes the process or fails the disk around each step of a write, and checks that acknowledged data survives. Needs
//! a debug build. Failpoints apply to a whole process, so the tests set them only in a child, which runs this program.

#![cfg(debug_assertions)]

use crate::common;
use crate::common::append;
use crate::common::blank;
use crate::common::indexes;
use crate::common::large;
use crate::common::open;
use crate::common::saved_vote;
use crate::common::tick;
use crate::common::vote;
use openraft::storage::RaftLogStorage;
use openraft::storage::RaftLogStorageExt;
use openraft::storage::RaftSnapshotBuilder;
use openraft::storage::RaftStateMachine;
use sdm_raft_store::IdentityFile;
use sdm_raft_store::MemberDisk;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Set in the process that is killed: the directory it writes to.
const CHILD: &str = "SDM_TEST_CHILD_DIRECTORY";

const POINTS: [&str; 16] = [
    "log.append.before",
    "log.append.after",
    "log.vote.before",
    "log.vote.after",
    "log.write.before",
    "log.write.after",
    "log.segment.before",
    "log.segment.after",
    "log.fdatasync.before",
    "log.fdatasync.after",
    "witness.write.before",
    "witness.write.after",
    "snapshot.write.before",
    "snapshot.write.after",
    "snapshot.rename.before",
    "snapshot.rename.after",
];

/// A snapshot that takes longer has failed; its first retry is within this time.
const SNAPSHOT_TIME: Duration = Duration::from_secs(1);

/// The child process writes votes, entries and occasional snapshots until its failpoint ends it.
#[tokio::test]
async fn child_writes_until_its_failpoint() {
    let Some(dir) = std::env::var_os(CHILD) else { return };
    let disk = MemberDisk::open(Path::new(&dir)).await.expect("the directory opens");
    let mut opened = open(&disk, 1).await.expect("opens");
    let mut next = indexes(&mut opened.log_store).await.last().map_or(0, |last| last + 1);
    for round in 0..200 {
        if opened.log_store.save_vote(&vote(next + 1)).await.is_err() {
            return;
        }
        println!("voted {}", next + 1);
        let entries = vec![large(next + 1, next, 100_000), blank(next + 1, next + 1)];
        if opened.log_store.blocking_append(entries).await.is_err() {
            return;
        }
        println!("durable {}", next + 1);
        if round % 5 == 0 {
            common::apply(&mut opened.state_machine, vec![tick(next + 1, next + 1)]).await;
            let mut builder = opened.state_machine.get_snapshot_builder().await;
            match tokio::time::timeout(SNAPSHOT_TIME, builder.build_snapshot()).await {
                Ok(Ok(_)) => {}
                // A failure to publish a written snapshot stops the member.
                Ok(Err(_)) => {
                    assert!(opened.fatal.get().is_some());
                    return;
                }
                // A failed snapshot write is retried while the log continues.
                Err(_) => {
                    let after = vec![blank(next + 1, next + 2)];
                    opened.log_store.blocking_append(after).await.expect("the log goes on");
                    println!("durable {}", next + 2);
                    assert!(opened.fatal.get().is_none(), "a failed snapshot is not fatal");
                    return;
                }
            }
            println!("snapshot {}", next + 1);
        }
        next += 2;
    }
    panic!("the failpoint did not end it");
}

/// The last number that the process printed after `prefix`.
fn last_reported(output: &str, prefix: &str) -> Option<u64> {
    let numbers = output.lines().filter_map(|line| line.split_once(prefix)?.1.trim().parse().ok());
    numbers.max()
}

async fn check(dir: &Path, output: &str, point: &str) {
    let disk = MemberDisk::open(dir).await.unwrap_or_else(|error| panic!("{point}: {error}"));
    let mut opened = open(&disk, 1).await.unwrap_or_else(|error| panic!("{point}: {error}"));
    let log = &mut opened.log_store;
    let found = indexes(log).await;
    assert_eq!(found, (0..found.len() as u64).collect::<Vec<_>>(), "{point}");
    assert!(found.last().copied() >= last_reported(output, "durable "), "{point}: an entry is lost");
    let voted = saved_vote(log).await.map(|vote| vote.leader_id.term);
    assert!(voted >= last_reported(output, "voted "), "{point}: a vote is lost");
    let snapshot = opened.view.load().applied_index();
    assert!(snapshot >= last_reported(output, "snapshot "), "{point}: a snapshot is lost");
    let next = found.len() as u64;
    append(log, vec![blank(next + 1, next)]).await;
    let closed = opened.closed.clone();
    drop((opened, disk));
    closed.wait().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn durable_data_survives_every_failpoint() {
    for point in POINTS {
        for action in ["abort", "eio", "enospc"] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let mut output = String::new();
            for call in [3, 1] {
                let ended = Command::new(std::env::current_exe().expect("this test"))
                    .args(["--exact", "failpoints::child_writes_until_its_failpoint", "--nocapture"])
                    .env(CHILD, dir.path())
                    .env("SDM_FAILPOINTS", format!("{point}={action}@{call}"))
                    .output()
                    .expect("started");
                output += &String::from_utf8_lossy(&ended.stdout);
                let complaint = String::from_utf8_lossy(&ended.stderr);
                assert!(!complaint.contains("panicked"), "{point}={action}: {complaint}");
                check(dir.path(), &output, point).await;
            }
        }
    }
}

#[tokio::test]
async fn crash_during_identity_write_leaves_identity_or_allows_fresh_start() {
    for (point, is_written) in [("identity.write.before", false), ("identity.write.after", true)] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let ended = Command::new(std::env::current_exe().expect("this test"))
            .args(["--exact", "failpoints::child_writes_until_its_failpoint"])
            .env(CHILD, dir.path())
            .env("SDM_FAILPOINTS", format!("{point}=abort"))
            .output()
            .expect("started");
        assert_eq!(ended.status.code(), None, "{point}: no signal ended it");
        let disk = MemberDisk::open(dir.path()).await.expect("the directory opens");
        let file = IdentityFile::of(&disk);
        assert_eq!(file.read().await.expect("it is not half there").is_some(), is_written, "{point}");
        file.refuse_leftover_data().await.expect("nothing of a member comes before its identity");
        append(&mut open(&disk, 1).await.expect("opens").log_store, vec![blank(1, 0)]).await;
    }
}

/// The files of a directory's log, and how long each is.
fn log_files(dir: &Path) -> Vec<(String, u64)> {
    let entries = std::fs::read_dir(dir.join("log")).expect("listed");
    let known = entries.map(|entry| entry.expect("listed")).map(|entry| (entry.metadata().expect("known"), entry));
    let files = known.filter(|(metadata, _)| metadata.is_file());
    let mut found: Vec<_> =
        files.map(|(metadata, entry)| (entry.file_name().to_string_lossy().into_owned(), metadata.len())).collect();
    found.sort();
    found
}

/// The child process prints why its data directory cannot be reopened.
#[tokio::test]
async fn child_prints_open_result() {
    let Some(dir) = std::env::var_os(CHILD) else { return };
    match MemberDisk::open(Path::new(&dir)).await {
        Ok(_) => println!("opened"),
        Err(error) => println!("refused {error}"),
    }
}

#[tokio::test]
async fn startup_drops_cached_witness_and_log_before_opening_database() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let disk = MemberDisk::open(dir.path()).await.expect("the directory opens");
    let mut opened = open(&disk, 1).await.expect("opens");
    append(&mut opened.log_store, vec![blank(1, 0)]).await;
    let closed = opened.closed.clone();
    drop((opened, disk));
    closed.wait().await;
    let before = log_files(dir.path());
    let run = |call: usize| {
        let ended = Command::new(std::env::current_exe().expect("this test"))
            .args(["--exact", "failpoints::child_prints_open_result", "--nocapture"])
            .env(CHILD, dir.path())
            .env("SDM_FAILPOINTS", format!("folder.drop_cached.before=eio@{call}"))
            .output()
            .expect("started");
        String::from_utf8_lossy(&ended.stdout).into_owned()
    };
    // The witness, and then each file of the log.
    for call in 1..=1 + before.len() {
        let printed = run(call);
        assert!(printed.contains("refused") && printed.contains("Input/output error"), "{call}: {printed}");
        assert_eq!(log_files(dir.path()), before, "{call}: the database opened before all files were reread");
    }
    let printed = run(2 + before.len());
    assert!(printed.contains("opened"), "{printed}");
}
