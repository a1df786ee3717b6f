//! Holds the garbage that depends on log entries which may never have been committed.

use crate::state::State;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::Hold;

impl State {
    /// Holds each row that the entries after `committed` created or may have released for deletion, and returns their
    /// number. If a later leader discarded those entries, such a row can name the only copy of a disk. This runs on the
    /// copy that becomes a backup, not as a log entry.
    pub fn hold_unconfirmed_garbage(&mut self, committed: &Self) -> u64 {
        let is_unconfirmed = |row: &&Garbage| match committed.garbage.get(&row.id) {
            None => true,
            Some(old) => old != *row && (old.held.is_some() || old.trash.is_some()),
        };
        let rows: Vec<Garbage> =
            self.garbage.values().filter(|row| row.held.is_none()).filter(is_unconfirmed).cloned().collect();
        let count = rows.len() as u64;
        for mut row in rows {
            row.held = Some(Hold {
                reason: "it depends on a log entry that may not have been committed; check that no disk needs it"
                    .to_owned(),
                by: "a backup without a quorum".to_owned(),
                txn: row.txn,
                since_ms: self.meta.clock_ms,
            });
            // A held row has no attempt. The count of attempts still shows that a deletion was assigned.
            row.work.attempt = None;
            self.put_garbage(row);
        }
        count
    }
}
