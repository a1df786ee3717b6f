//! Corrupts bytes throughout a real data directory. Opening must either fail with a hint or return all data.

use crate::common::append;
use crate::common::blanks;
use crate::common::id;
use crate::common::large;
use crate::common::open;
use crate::common::saved_vote;
use crate::common::snapshot;
use crate::common::tick;
use crate::common::vote;
use openraft::storage::RaftLogReader;
use openraft::storage::RaftLogStorage;
use sdm_raft_store::LogEntry;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::Vote;
use sdm_test_support::TIMEOUT;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;

/// Default number of positions to corrupt in each file.
const PLACES: u64 = 60;
const PLACES_VARIABLE: &str = "SDM_TEST_PLACES";

/// The data that a member reads from its directory.
#[derive(Debug, PartialEq)]
struct Knows {
    vote: Option<Vote>,
    entries: Vec<LogEntry>,
    purged: Option<sdm_raft_store::LogId>,
    applied: Option<sdm_raft_store::LogId>,
    state: [u8; 32],
}

/// Opens a directory and reads all its data, or returns the error.
async fn knows(dir: &Path) -> Result<Knows, String> {
    let disk = MemberDisk::open(dir).await.map_err(|error| error.to_string())?;
    let mut opened = sdm_raft_store::open(&disk).await.map_err(|error| error.to_string())?;
    let view = opened.view.load();
    let log = &mut opened.log_store;
    let knows = Knows {
        vote: saved_vote(log).await,
        purged: log.get_log_state().await.map_err(|error| error.to_string())?.last_purged_log_id,
        entries: log.get_log_reader().await.try_get_log_entries(0..u64::MAX).await.map_err(|e| e.to_string())?,
        applied: view.applied,
        state: view.state.hash(),
    };
    let closed = opened.closed.clone();
    drop((opened, disk));
    closed.wait().await;
    Ok(knows)
}

/// Creates a member with votes, a truncation, snapshots, a purge and large entries.
async fn member(dir: &Path) -> Knows {
    let disk = MemberDisk::open(dir).await.expect("a new directory opens");
    let mut opened = open(&disk, 1).await.expect("opens");
    opened.log_store.save_vote(&vote(2)).await.expect("durable");
    for from in (0..3000).step_by(100) {
        append(&mut opened.log_store, blanks(2, from..from + 100)).await;
    }
    opened.log_store.truncate_after(Some(id(2, 2899))).await.expect("durable");
    opened.log_store.save_vote(&vote(3)).await.expect("durable");
    append(&mut opened.log_store, blanks(3, 2900..3100)).await;
    for index in [1000, 2000] {
        snapshot(&mut opened.state_machine, vec![tick(2, index)]).await;
    }
    opened.log_store.purge(id(2, 1500)).await.expect("accepted");
    append(&mut opened.log_store, (3100..3180).map(|index| large(3, index, 10_000)).collect()).await;
    opened.log_store.save_vote(&vote(4)).await.expect("durable");
    append(&mut opened.log_store, blanks(4, 3180..3200)).await;
    let closed = opened.closed.clone();
    drop((opened, disk));
    closed.wait().await;
    knows(dir).await.expect("it opens as it was left")
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("made");
    for entry in std::fs::read_dir(from).expect("listed") {
        let entry = entry.expect("listed");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("known").is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).expect("copied");
        }
    }
}

/// Collects the relative paths of all non-empty files.
fn files(dir: &Path, relative: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir.join(relative)).expect("listed") {
        let entry = entry.expect("listed");
        let path = relative.join(entry.file_name());
        if entry.file_type().expect("known").is_dir() {
            files(dir, &path, found);
        } else if path != Path::new("lock") {
            found.push(path);
        }
    }
    found.sort();
}

/// Opens a changed copy of the directory and checks the outcome. Returns whether it was refused.
async fn refused(dir: &Path, before: &Knows, what: &str, change: impl FnOnce(&Path)) -> bool {
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let damaged = scratch.path().join("member");
    copy(dir, &damaged);
    change(&damaged);
    match tokio::time::timeout(TIMEOUT, knows(&damaged)).await {
        Err(_) => panic!("{what}: opening hangs"),
        Ok(Ok(after)) => {
            assert!(after == *before, "{what}: it opened, and is not what it was");
            false
        }
        Ok(Err(reason)) => {
            let says_what_next =
                ["sdm member replace", "newer version of sdm", "restore identity.json", "development build"];
            assert!(says_what_next.iter().any(|next| reason.contains(next)), "{what}: {reason}");
            assert!(!reason.contains("panicked"), "{what}: {reason}");
            // A second start must be refused too.
            let again = tokio::time::timeout(TIMEOUT, knows(&damaged)).await.expect("it does not hang");
            assert!(again.is_err(), "{what}: refused ({reason}), and then opened");
            true
        }
    }
}

fn change_file(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = std::fs::read(path).expect("readable");
    change(&mut bytes);
    std::fs::write(path, bytes).expect("written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_byte_anywhere_is_refused_or_does_no_harm() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let dir = parent.path().join("member");
    let before = member(&dir).await;
    let mut names = Vec::new();
    files(&dir, Path::new(""), &mut names);
    let places = std::env::var(PLACES_VARIABLE).ok().and_then(|places| places.parse().ok()).unwrap_or(PLACES);
    for name in names {
        let length = std::fs::metadata(dir.join(&name)).expect("there").len();
        let step = (length / places).max(1);
        let mut found = 0;
        let mut tried = 0;
        for place in (0..length).step_by(usize::try_from(step).expect("small")) {
            let what = format!("{} at {place} of {length}", name.display());
            let flip = |damaged: &Path| {
                change_file(&damaged.join(&name), |bytes| bytes[place as usize] ^= 0x11);
            };
            found += u64::from(refused(&dir, &before, &what, flip).await);
            tried += 1;
        }
        println!("{}: {found} of {tried} changed bytes were refused", name.display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_or_missing_file_is_refused_or_harmless() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let dir = parent.path().join("member");
    let before = member(&dir).await;
    let mut names = Vec::new();
    files(&dir, Path::new(""), &mut names);
    for name in names {
        let length = std::fs::metadata(dir.join(&name)).expect("there").len();
        for tenth in 0..10 {
            let keep = length * tenth / 10;
            let what = format!("{} cut from {length} to {keep}", name.display());
            refused(&dir, &before, &what, |damaged| {
                change_file(&damaged.join(&name), |bytes| bytes.truncate(keep as usize));
            })
            .await;
        }
        // A missing identity causes a different error.
        if name != Path::new("identity.json") {
            let what = format!("{} gone", name.display());
            refused(&dir, &before, &what, |damaged| {
                std::fs::remove_file(damaged.join(&name)).expect("removed");
            })
            .await;
        }
    }
}

#[tokio::test]
async fn log_corruption_stops_running_member_and_is_never_served() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let disk = MemberDisk::open(parent.path()).await.expect("a new directory opens");
    let mut opened = open(&disk, 1).await.expect("opens");
    // More than the member keeps in memory, so that the first ones are read from the file.
    let entries: Vec<_> = (0..40).map(|index| large(1, index, 100_000)).collect();
    append(&mut opened.log_store, entries.clone()).await;
    let mut reader = opened.log_store.get_log_reader().await;
    assert_eq!(reader.try_get_log_entries(0..2).await.expect("whole"), entries[..2]);
    let mut names = Vec::new();
    files(parent.path(), Path::new("log"), &mut names);
    let segment = parent.path().join(names.first().expect("a segment"));
    let file = std::fs::File::options().read(true).write(true).open(segment).expect("opened");
    let mut byte = [0];
    file.read_exact_at(&mut byte, 50_000).expect("in the first entry");
    file.write_all_at(&[byte[0] ^ 0x11], 50_000).expect("changed");
    let refused = reader.try_get_log_entries(0..2).await.expect_err("a damaged entry is not served");
    assert!(refused.to_string().contains("sdm member replace"), "{refused}");
    let fatal = opened.fatal.get().expect("a fatal error is set");
    assert!(fatal.to_string().contains("reading the log"), "{fatal}");
}
