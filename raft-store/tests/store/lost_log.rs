//! A member must refuse to start if its log database silently lost data or rolled back.

use crate::common::append;
use crate::common::blank;
use crate::common::blanks;
use crate::common::close;
use crate::common::id;
use crate::common::indexes;
use crate::common::key;
use crate::common::large;
use crate::common::open;
use crate::common::snapshot;
use crate::common::until;
use crate::common::vote;
use openraft::storage::RaftLogStorage;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::OpenError;
use sdm_raft_store::log::RecordError;
use sdm_raft_store::log::RecoveryError;
use sdm_test_member::Crash;
use sdm_test_member::SimulatedDisk;

#[tokio::test]
async fn database_missing_newest_batch_is_refused() {
    for last in ["entries", "a vote", "a truncation", "a purge"] {
        let machine = SimulatedDisk::new();
        let mut opened = open(&machine.start(), 1).await.expect("opens");
        let log = &mut opened.log_store;
        append(log, blanks(1, 0..10)).await;
        snapshot(&mut opened.state_machine, vec![blank(1, 8)]).await;
        let log = &mut opened.log_store;
        match last {
            "entries" => append(log, blanks(1, 10..12)).await,
            "a vote" => log.save_vote(&vote(3)).await.expect("durable"),
            "a truncation" => log.truncate_after(Some(id(1, 8))).await.expect("durable"),
            _ => log.purge(id(1, 5)).await.expect("accepted"),
        }
        close(opened).await;
        assert_eq!(machine.lose_log_end(1), 1);
        let refused = open(&machine.start(), 1).await.expect_err("a log that went back is refused");
        assert!(matches!(refused, OpenError::Log(RecoveryError::RolledBack { .. })), "{last}: {refused}");
        assert!(refused.to_string().contains("witness") && refused.to_string().contains("replace"), "{refused}");
        // A second start is refused too.
        assert!(open(&machine.start(), 1).await.is_err());
    }
}

#[tokio::test]
async fn a_vote_is_witnessed_before_it_is_answered() {
    let machine = SimulatedDisk::new();
    let mut log = open(&machine.start(), 1).await.expect("opens").log_store;
    append(&mut log, blanks(1, 0..3)).await;
    log.save_vote(&vote(2)).await.expect("durable");
    machine.crash(Crash::LoseUnsynced);
    assert_eq!(machine.lose_log_end(1), 1);
    let refused = open(&machine.start(), 1).await.expect_err("the vote is gone");
    assert!(matches!(refused, OpenError::Log(RecoveryError::RolledBack { .. })), "{refused}");
}

#[tokio::test]
async fn entries_are_witnessed_lazily_and_earlier_crash_is_harmless() {
    let machine = SimulatedDisk::new();
    let mut log = open(&machine.start(), 1).await.expect("opens").log_store;
    append(&mut log, blanks(1, 0..3)).await;
    append(&mut log, blanks(1, 3..5)).await;
    machine.crash(Crash::LoseUnsynced);
    let mut log = open(&machine.start(), 1).await.expect("a witness that lags is right").log_store;
    assert_eq!(indexes(&mut log).await, [0, 1, 2, 3, 4]);
    let before = machine.durable_file("witness");
    append(&mut log, blanks(1, 5..6)).await;
    until(|| async { machine.durable_file("witness") != before }).await;
    machine.crash(Crash::LoseUnsynced);
    assert_eq!(machine.lose_log_end(1), 1);
    let refused = open(&machine.start(), 1).await.expect_err("by now it was witnessed");
    assert!(matches!(refused, OpenError::Log(RecoveryError::RolledBack { .. })), "{refused}");
}

#[tokio::test]
async fn missing_or_damaged_witness_is_refused() {
    let clear: fn(&mut Vec<u8>) = |bytes| bytes.clear();
    let flip_bits: fn(&mut Vec<u8>) = |bytes| {
        for byte in bytes {
            *byte ^= 1;
        }
    };
    for damage in [clear, flip_bits] {
        let machine = SimulatedDisk::new();
        let mut opened = open(&machine.start(), 1).await.expect("opens");
        append(&mut opened.log_store, blanks(1, 0..3)).await;
        close(opened).await;
        assert!(machine.damage_file("witness", damage));
        let refused = open(&machine.start(), 1).await.expect_err("refused");
        assert!(matches!(refused, OpenError::Log(RecoveryError::WitnessDamaged(_))), "{refused}");
        assert!(machine.lose_file("witness"));
        let refused = open(&machine.start(), 1).await.expect_err("refused");
        assert!(matches!(refused, OpenError::Log(RecoveryError::WitnessMissing)), "{refused}");
        assert!(refused.to_string().contains("complete the move"), "{refused}");
    }
}

#[tokio::test]
async fn vanished_log_is_not_treated_as_new() {
    let machine = SimulatedDisk::new();
    let mut opened = open(&machine.start(), 1).await.expect("opens");
    opened.log_store.save_vote(&vote(5)).await.expect("durable");
    append(&mut opened.log_store, blanks(5, 0..3)).await;
    close(opened).await;
    for key in machine.log_keys() {
        machine.lose_log_key(&key);
    }
    let refused = open(&machine.start(), 1).await.expect_err("refused");
    assert!(matches!(refused, OpenError::Log(RecoveryError::RolledBack { found: 0, .. })), "{refused}");
}

#[tokio::test]
async fn entry_resurrected_after_truncation_is_detected() {
    for back in [6, 7, 8] {
        let machine = SimulatedDisk::new();
        let mut opened = open(&machine.start(), 1).await.expect("opens");
        append(&mut opened.log_store, blanks(1, 0..10)).await;
        let old = machine.log_value(&key(back)).expect("there");
        opened.log_store.truncate_after(Some(id(1, 5))).await.expect("durable");
        append(&mut opened.log_store, blanks(2, 6..12)).await;
        close(opened).await;
        machine.put_log_value(&key(back), &old);
        let refused = open(&machine.start(), 1).await.expect_err("refused");
        let found = matches!(refused, OpenError::Log(RecoveryError::Record(_)));
        assert!(found, "entry {back}: {refused}");
    }
}

#[tokio::test]
async fn chunk_resurrected_after_truncation_is_detected() {
    let machine = SimulatedDisk::new();
    let mut opened = open(&machine.start(), 1).await.expect("opens");
    append(&mut opened.log_store, vec![blank(1, 0), large(1, 1, 10_000)]).await;
    let chunk = [key(1)[..9].to_vec(), vec![0, 1]].concat();
    let old = machine.log_value(&chunk).expect("there");
    opened.log_store.truncate_after(Some(id(1, 0))).await.expect("durable");
    // The same number of chunks, other bytes.
    let mut newer = large(2, 14, 10_000);
    newer.log_id = id(2, 1);
    append(&mut opened.log_store, vec![newer]).await;
    assert_ne!(machine.log_value(&chunk), Some(old.clone()));
    close(opened).await;
    machine.put_log_value(&chunk, &old);
    let refused = open(&machine.start(), 1).await.expect_err("refused");
    assert!(matches!(refused, OpenError::Log(RecoveryError::Record(RecordError::Checksum(_)))), "{refused}");
}

#[tokio::test]
async fn vanished_log_and_witness_are_detected_by_snapshot() {
    for whole in [true, false] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = MemberDisk::open(dir.path()).await.expect("the directory opens");
        let mut opened = open(&disk, 1).await.expect("opens");
        opened.log_store.save_vote(&vote(5)).await.expect("durable");
        append(&mut opened.log_store, blanks(5, 0..3)).await;
        snapshot(&mut opened.state_machine, vec![blank(5, 2)]).await;
        drop(disk);
        close(opened).await;
        std::fs::remove_dir_all(dir.path().join("log")).expect("removed");
        std::fs::remove_file(dir.path().join("witness")).expect("removed");
        if !whole {
            std::fs::write(dir.path().join("snapshots/snap-5-1-2"), "not a snapshot").expect("written");
        }
        // The refusal must not create anything that lets a later start succeed.
        for _ in 0..2 {
            let disk = MemberDisk::open(dir.path()).await.expect("the directory opens");
            let refused = open(&disk, 1).await.expect_err("the vote is gone");
            assert!(matches!(refused, OpenError::LogMissing), "{refused}");
            assert!(refused.to_string().contains("sdm member replace"), "{refused}");
            let closed = disk.closed();
            drop(disk);
            closed.wait().await;
        }
    }
}
