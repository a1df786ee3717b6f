//! Holds the garbage that depends on log entries which may never have been committed.

use crate::apply::retirement::hold;
use crate::state::State;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::proof::Doubt;
use sdm_proto::token::Token;

impl State {
    /// Holds each row that the entries after `committed` created or may have released for deletion, and returns their
    /// number. If a later leader discarded those entries, such a row can name the only copy of a disk. This runs on the
    /// copy that becomes a backup, not as a log entry.
    pub fn hold_unconfirmed_garbage(&mut self, committed: &Self) -> u64 {
        let is_unconfirmed = |row: &&Garbage| match committed.garbage.get(&row.id) {
            None => true,
            Some(old) => old != *row && (old.held.is_some() || old.trash.is_some()),
        };
        let unheld = self.garbage.values().filter(|row| row.held.is_none());
        let ids: Vec<Token> = unheld.filter(is_unconfirmed).map(|row| row.id).collect();
        for id in &ids {
            hold(self, *id, &Doubt::UnconfirmedEntry);
        }
        ids.len() as u64
    }
}
