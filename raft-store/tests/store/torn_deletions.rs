//! Tears a deleting batch after each of its changes. The log must open in the state before or after the batch.
//! Appending batches are tested in `log_on_a_simulated_disk`.

use crate::common::append;
use crate::common::blanks;
use crate::common::id;
use crate::common::indexes;
use crate::common::key;
use crate::common::open;
use crate::common::settle;
use crate::common::snapshot;
use crate::common::submit;
use futures_util::FutureExt;
use openraft::storage::RaftLogStorage;
use sdm_raft_store::OpenError;
use sdm_raft_store::log::LogStore;
use sdm_raft_store::log::RecordError;
use sdm_raft_store::log::RecoveryError;
use sdm_test_member::Crash;
use sdm_test_member::SimulatedDisk;

/// A log of the entries 0 to 9, and a snapshot of those up to 4.
async fn ten_entries(machine: &SimulatedDisk) -> LogStore {
    let mut opened = open(&machine.start(), 1).await.expect("opens");
    append(&mut opened.log_store, blanks(1, 0..10)).await;
    snapshot(&mut opened.state_machine, blanks(1, 0..5)).await;
    opened.log_store
}

async fn after(crash: Crash, machine: &SimulatedDisk) -> LogStore {
    settle().await;
    machine.crash(crash);
    let opened = open(&machine.start(), 1).await.unwrap_or_else(|error| panic!("after {crash:?}: {error}"));
    settle().await;
    opened.log_store
}

#[tokio::test]
async fn torn_purge_deletes_no_entry_without_purge_mark() {
    for (kept, purged, first) in [(0, None, 0), (1, Some(id(1, 4)), 5), (2, Some(id(1, 4)), 5)] {
        let machine = SimulatedDisk::new();
        let mut log = ten_entries(&machine).await;
        machine.hold_syncs();
        log.purge(id(1, 4)).await.expect("queued");
        let mut log = after(Crash::Tear(kept), &machine).await;
        assert_eq!(log.get_log_state().await.expect("known").last_purged_log_id, purged);
        assert_eq!(indexes(&mut log).await, Vec::from_iter(first..10));
        assert_eq!(machine.log_keys().first(), Some(&key(first)), "what the tear left is deleted");
    }
}

#[tokio::test]
async fn torn_truncation_is_not_treated_as_data_loss() {
    for (kept, end) in [(0, 10), (1, 7), (2, 7)] {
        let machine = SimulatedDisk::new();
        let mut log = ten_entries(&machine).await;
        machine.hold_syncs();
        assert!(log.truncate_after(Some(id(1, 6))).now_or_never().is_none(), "it waits for its sync");
        let mut log = after(Crash::Tear(kept), &machine).await;
        assert_eq!(indexes(&mut log).await, Vec::from_iter(0..end));
        assert!(!machine.log_keys().contains(&key(end)), "what the tear left is deleted");
    }
}

#[tokio::test]
async fn torn_mixed_batch_is_atomic() {
    // Three entries, the metadata, two deletions.
    for kept in 0..=6 {
        let machine = SimulatedDisk::new();
        let mut log = ten_entries(&machine).await;
        machine.hold_syncs();
        let _flushed = submit(&mut log, blanks(1, 10..13)).await;
        log.save_committed(Some(id(1, 10))).await.expect("noted");
        log.purge(id(1, 4)).await.expect("queued");
        assert!(log.truncate_after(Some(id(1, 11))).now_or_never().is_none(), "it waits for its sync");
        let mut log = after(Crash::Tear(kept), &machine).await;
        let (entries, committed) = if kept > 3 { (5..12, Some(id(1, 10))) } else { (0..10, None) };
        assert_eq!(indexes(&mut log).await, Vec::from_iter(entries), "{kept} kept");
        assert_eq!(log.read_committed().await.expect("known"), committed, "{kept} kept");
    }
}

#[tokio::test]
async fn unawaited_truncation_spares_later_queued_entries() {
    let machine = SimulatedDisk::new();
    let mut log = ten_entries(&machine).await;
    assert!(log.truncate_after(Some(id(1, 6))).now_or_never().is_none(), "it waits for its sync");
    submit(&mut log, blanks(2, 7..9)).await.await.expect("notified").expect("durable");
    let mut log = after(Crash::LoseUnsynced, &machine).await;
    assert_eq!(indexes(&mut log).await, Vec::from_iter(0..9));
}

#[tokio::test]
async fn unpurged_log_without_first_entry_is_refused_as_damaged() {
    let machine = SimulatedDisk::new();
    let _log = ten_entries(&machine).await;
    assert!(machine.lose_log_key(&key(0)));
    machine.crash(Crash::LoseUnsynced);
    let refused = open(&machine.start(), 1).await.expect_err("entry 0 is gone");
    assert!(matches!(refused, OpenError::Log(RecoveryError::Record(RecordError::Missing(0)))), "{refused}");
    assert!(refused.is_damage());
}
