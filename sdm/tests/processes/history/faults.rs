//! A member keeps serving while its archive is damaged or full, repairs it from a peer, and reports what is gone.

use super::*;
use rustix::process::Signal;
use sdm_proto::wire::v1::Transaction;
use sdm_raft_store::archive::Query;
use sdm_raft_store::archive::Run;
use sdm_raft_store::archive::Selection;
use sdm_raft_store::archive::Series;
use sdm_raft_store::archive::Span;
use sdm_raft_store::archive::Spans;
use sdm_state::tables::cluster::settings::Settings;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::Stopped;
use sdm_test_processes::children_of;
use sdm_test_processes::ready;
use sdm_test_processes::send;
use serde_json::json;
use std::path::Path;

/// A short history keeps the many repairs fast.
const SHORT: Synthetic = Synthetic { transactions: 300, days: 30 };

pub(super) fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<_> =
        entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

pub(super) fn edit(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = std::fs::read(file).expect("the file is read");
    change(&mut bytes);
    std::fs::write(file, bytes).expect("the file is written");
}

fn flip_bits(bytes: &mut [u8]) {
    for byte in bytes.iter_mut().skip(700).step_by(1_000) {
        *byte ^= 4;
    }
}

#[track_caller]
fn answers_completely(sdm: &Sdm) {
    assert_eq!(column(sdm, "txn list", "id"), ids(0..SHORT.transactions));
    assert_eq!(column(sdm, "events --since 0 --kind disk", "transaction_id"), ids(0..SHORT.transactions));
}

/// Kills the member, and reads its archive without the help of a peer.
#[track_caller]
fn has_everything(cluster: &mut Cluster, member: &str) {
    cluster.kill(member);
    let (archive, all) =
        (synthetic_history::open_archive(&cluster.path(member)), Spans::between(0, SHORT.last_entry()));
    let mut selection =
        Selection::<Transaction>::new(Query { count: u32::MAX, with_history: true, ..Query::default() });
    assert_eq!(archive.search(&all, &mut selection), all);
    let expected: Vec<_> = (0..SHORT.transactions).map(|number| SHORT.transaction(number)).collect();
    assert!(selection.into_records() == expected, "{member} has other records");
}

#[test]
fn new_member_and_damaged_archives_are_repaired_from_a_peer() {
    let mut cluster = members(3);
    SHORT.seed(&cluster);
    start_members(&mut cluster);
    let (sdm, dir) = (cluster.sdm_at(&["node-c"]), archive_dir(&cluster, "node-c"));
    answers_completely(&sdm);
    await_repair(&cluster, "node-c", 0);
    assert!(cluster.read_log("node-c").contains("snapshot_installed"));

    // The query starts the sled process if it has ended.
    answers_completely(&sdm);
    for pid in children_of(cluster.pid("node-c")) {
        send(pid, Signal::KILL);
    }
    answers_completely(&sdm);
    let hung = Stopped::new(children_of(cluster.pid("node-c")));
    assert_eq!(hung.pids().len(), 1);
    assert_eq!(column(&sdm, "txn list --object vm-7", "id"), ids([14, 15]));
    hung.resume();
    let logged = cluster.read_log("node-c").len();
    std::fs::remove_dir_all(&dir).expect("the archive is deleted");
    answers_completely(&sdm);
    await_repair(&cluster, "node-c", logged);
    has_everything(&mut cluster, "node-c");

    let damages: [fn(&mut Vec<u8>); 2] = [|bytes| bytes.truncate(bytes.len().min(500)), |bytes| flip_bits(bytes)];
    for damage in damages {
        let logged = cluster.read_log("node-c").len();
        for file in files_below(&dir).iter().filter(|file| !file.ends_with("index")) {
            edit(file, damage);
        }
        cluster.start_node("node-c");
        cluster.await_members(3);
        answers_completely(&sdm);
        await_repair(&cluster, "node-c", logged);
        has_everything(&mut cluster, "node-c");
    }
}

#[test]
fn archive_stops_before_it_fills_the_file_system_and_catches_up() {
    if !ready(
        "history on a full file system",
        &[Need::Root, Need::Tool("mkfs.ext4"), Need::Device("/dev/loop-control")],
    ) {
        return;
    }
    let mut cluster = members(2);
    SHORT.seed(&cluster);
    let dir = cluster.scratch().dir("node-b").join("archive");
    let mount = Mount::small_ext4(&cluster.path("small"), 32 << 20);
    std::os::unix::fs::symlink(cluster.path("small"), &dir).expect("the archive is on the small file system");
    let space = rustix::fs::statvfs(&dir).expect("the file system is mounted");
    let filler = vec![1; usize::try_from(space.f_bavail * space.f_frsize).expect("it is small") - (4 << 20)];
    std::fs::write(dir.join("filler"), filler).expect("the file system is nearly full");
    start_members(&mut cluster);
    let sdm = cluster.sdm_at(&["node-b"]);
    await_checks(&cluster.sdm_at(&["node-a"]), &["ARCHIVE_WRITE_FAILED"]);
    answers_completely(&sdm);
    assert_eq!(files_below(&dir), [dir.join("filler")]);
    std::fs::remove_file(dir.join("filler")).expect("space is freed");
    await_repair(&cluster, "node-b", 0);
    has_everything(&mut cluster, "node-b");
    drop(mount);
}

#[test]
fn range_that_no_member_has_is_reported() {
    let mut cluster = members(1);
    HISTORY.seed_state(&cluster, Settings::default());
    let archive = synthetic_history::open_archive(&cluster.path("node-a"));
    HISTORY.write(&archive, 0..100);
    HISTORY.write(&archive, 1_100..1_200);
    drop(archive);
    // Index files are rebuilt without a peer.
    let files = files_below(&archive_dir(&cluster, "node-a"));
    for file in files.iter().filter(|file| file.ends_with("index")) {
        edit(file, |bytes| bytes[20] ^= 1);
    }
    start_members(&mut cluster);
    let sdm = cluster.sdm();
    await_checks(&sdm, &["HISTORY_GAP"]);
    let (from, until) = ("2020-01-05T22:48:00Z", "2020-02-25T00:00:00Z");
    let gaps = json!([{"first_index": 202, "last_index": 2201, "from": from, "until": until, "cause": "missing"}]);
    assert_eq!(column(&sdm, "txn list", "id"), ids((0..100).chain(1_100..1_200)));
    for line in
        ["txn list --object vm-300", "txn log --limit 101", "events --kind disk --limit 0", "events --since 2020-02"]
    {
        assert_eq!(ask(&sdm, line)["gaps"], gaps, "{line}");
        let warning = sdm.run_for_people(&line.split(' ').collect::<Vec<_>>()).stderr;
        assert!(warning.contains(&format!("between {from} and {until} is missing")), "{line}: {warning}");
    }
    for line in
        ["txn list --limit 99", "txn list --since 2020-02-27", "events --until 2020-01-03", "events --since 2201"]
    {
        assert_eq!(ask(&sdm, line)["gaps"], json!([]), "{line}");
    }
    let compacted = sdm.refused(&["events", "--since", "5"]);
    assert!(compacted.says(5, "COMPACTED", &["2201"]).hint().ends_with("sdm events --since 2201"));
    let unknown = sdm.refused(&["txn", "show", &ids([600])[0]]);
    assert!(unknown.says(3, "TXN_NOT_FOUND", &[]).blockers()[0].contains("202-2201"));

    cluster.kill("node-a");
    let damaged = archive_dir(&cluster, "node-a").join("transactions-000001");
    for file in files_below(&damaged).iter().filter(|file| !file.ends_with("index")) {
        edit(file, |bytes| bytes.fill(7));
    }
    start_members(&mut cluster);
    assert_eq!(column(&sdm, "txn list", "id"), ids(1_100..1_200));
    await_checks(&sdm, &["ARCHIVE_DAMAGED", "HISTORY_GAP"]);
    std::fs::remove_dir_all(damaged).expect("the loss is accepted");
    assert_eq!(ask(&sdm, "txn list")["gaps"][0]["first_index"], 1);
    await_checks(&sdm, &["HISTORY_GAP"]);
}

/// Waits until the oldest history has expired, and returns the number of the oldest transaction that is left.
fn await_expiry(sdm: &Sdm, history: Synthetic) -> u64 {
    until("the oldest history expires", || {
        let gaps = &ask(sdm, "txn list --object vm-0")["gaps"];
        let is_expired = gaps.as_array().is_some_and(|gaps| gaps.len() == 1) && gaps[0]["cause"] == "expired";
        let oldest = gaps[0]["last_index"].as_u64().filter(|_| is_expired).ok_or_else(|| gaps.to_string())? / 2;
        let left = column(sdm, "txn list --object nfs0 --kind disk-create", "id");
        let expected = ids((oldest..history.transactions).filter(|number| number % 8 == 0));
        if left == expected { Ok(oldest) } else { Err(format!("{} transactions after {gaps}", left.len())) }
    })
}

#[test]
fn retention_deletes_old_history_and_a_new_member_does_not_miss_it() {
    let mut cluster = members(2);
    HISTORY.seed(&cluster);
    cluster.add_options("node-a", &["--history-retention", "20 days"]);
    cluster.start_node("node-a");
    let sdm = cluster.sdm_at(&["node-a"]);
    until("node-a serves", || cluster.status());
    let oldest = await_expiry(&sdm, HISTORY);
    assert!((1..=800).contains(&oldest), "the last 20 days start at transaction 800, but {oldest} is the oldest");
    let oldest_database = archive_dir(&cluster, "node-a").join("transactions-000001");
    until("the oldest database is deleted", || {
        if oldest_database.exists() { Err("it exists".to_owned()) } else { Ok(()) }
    });
    sdm.refused(&["events", "--since", "0"]).says(5, "COMPACTED", &[]);
    assert_eq!(sdm.run_for_people(&["txn", "list", "--limit", "0"]).stderr, "");
    assert!(sdm.run_for_people(&["txn", "list", "--since", "2020-01"]).stderr.contains("has expired"));
    cluster.start_node("node-b");
    cluster.await_members(2);
    assert_eq!(await_expiry(&cluster.sdm_at(&["node-b"]), HISTORY), oldest);
    await_checks(&sdm, &[]);
}

#[test]
fn transaction_that_ran_for_longer_than_the_retention_expires_nothing() {
    let (scratch, history) = (Scratch::new("history-long"), Synthetic { transactions: 100, days: 400 });
    let (archive, now_ms, last) =
        (synthetic_history::open_archive(&scratch.dir("member")), 400 * synthetic_history::DAY_MS, 202);
    history.write(&archive, 99..100);
    let long = Transaction { revision: last, finished_ms: now_ms, ..history.transaction(0) };
    let run = Run { entries: Span { first: last, last }, records: vec![long] };
    archive.append(&[run], now_ms).expect("the transaction is archived");
    archive.maintain(now_ms, last);
    let series = Series::Transactions;
    assert_eq!((archive.expired(series), archive.coverage(series)), (0, Spans::between(199, last)));
    archive.maintain(now_ms + 366 * synthetic_history::DAY_MS, last);
    assert_eq!((archive.expired(series), archive.coverage(series)), (last, Spans::default()));
}

#[test]
fn size_limit_deletes_the_oldest_history() {
    let (mut cluster, history) = (members(1), Synthetic { transactions: 9_000, days: 200 });
    history.seed(&cluster);
    let dir = archive_dir(&cluster, "node-a");
    let bytes = || -> u64 {
        let files = files_below(&dir).into_iter().flat_map(std::fs::metadata);
        files.map(|file| std::os::unix::fs::MetadataExt::blocks(&file) * 512).sum()
    };
    assert!(bytes() > 4 << 20, "{}", bytes());
    cluster.add_options("node-a", &["--history-max-size", "4MiB"]);
    start_members(&mut cluster);
    assert!(await_expiry(&cluster.sdm(), history) < history.transactions);
    until("the archive is within its limit", || if bytes() <= 4 << 20 { Ok(()) } else { Err(bytes().to_string()) });
}
