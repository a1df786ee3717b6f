//! The live progress of attempts. Attempts write it, and the data service reads it.

use crate::process::OrderState;
use sdm_proto::wire::v1::JobProgress;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// The shortest interval over which a rate is measured.
const RATE_STRETCH_MS: u64 = 500;

/// The weight of the newest interval in the moving average, which covers about three seconds.
const RATE_NEW_PERCENT: u64 = 20;

#[derive(Debug, Default)]
struct Row {
    shown: JobProgress,
    measured: Option<(u64, u64)>,
    awaits_lease: bool,
}

impl Row {
    fn progress(&self) -> JobProgress {
        let phase = if self.awaits_lease { "waiting for lease" } else { &self.shown.phase };
        JobProgress { phase: phase.to_owned(), ..self.shown.clone() }
    }

    fn advance(&mut self, state: &OrderState, now_ms: u64) {
        self.awaits_lease = state.awaits_lease;
        self.shown.done_bytes = state.done_bytes;
        self.shown.total_bytes = self.shown.total_bytes.max(state.total_bytes);
        self.shown.checkpoint_bytes = state.durable_bytes();
        // A resumed copy is about to skip to its checkpoint, which is no speed.
        if state.done_bytes < self.shown.checkpoint_bytes {
            return;
        }
        let Some((at_ms, bytes)) = self.measured.filter(|(_, bytes)| *bytes <= state.done_bytes) else {
            self.measured = Some((now_ms, state.done_bytes));
            return;
        };
        let stretch_ms = now_ms.saturating_sub(at_ms);
        if stretch_ms < RATE_STRETCH_MS {
            return;
        }
        let rate = (state.done_bytes - bytes).saturating_mul(1000) / stretch_ms;
        let before = self.shown.bytes_per_second;
        self.shown.bytes_per_second = if before == 0 {
            rate
        } else {
            (before.saturating_mul(100 - RATE_NEW_PERCENT)).saturating_add(rate.saturating_mul(RATE_NEW_PERCENT)) / 100
        };
        self.measured = Some((now_ms, state.done_bytes));
    }
}

/// Progress of all attempts of this worker.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProgressBoard(Arc<Mutex<BTreeMap<String, Row>>>);

/// One attempt's row, removed when dropped.
#[derive(Debug)]
pub(crate) struct ProgressRow {
    board: ProgressBoard,
    token: String,
}

impl ProgressBoard {
    fn rows(&self) -> MutexGuard<'_, BTreeMap<String, Row>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn row(&self, token: &str, attempt: u32, total_bytes: u64, phase: &str) -> ProgressRow {
        let shown = JobProgress { attempt, total_bytes, phase: phase.to_owned(), ..JobProgress::default() };
        self.rows().insert(token.to_owned(), Row { shown, measured: None, awaits_lease: false });
        ProgressRow { board: self.clone(), token: token.to_owned() }
    }

    pub(super) fn of(&self, tokens: impl IntoIterator<Item = String>) -> Vec<(String, JobProgress)> {
        let rows = self.rows();
        tokens.into_iter().filter_map(|token| rows.get(&token).map(|row| (token, row.progress()))).collect()
    }
}

impl ProgressRow {
    fn change(&self, change: impl FnOnce(&mut Row)) {
        if let Some(row) = self.board.rows().get_mut(&self.token) {
            change(row);
        }
    }

    pub(crate) fn advance(&self, state: &OrderState, now_ms: u64) {
        self.change(|row| row.advance(state, now_ms));
    }

    pub(crate) fn phase(&self, phase: &str) {
        self.change(|row| phase.clone_into(&mut row.shown.phase));
    }

    /// Resets the progress to zero.
    pub(crate) fn reset(&self, phase: &str) {
        self.change(|row| {
            row.shown = JobProgress {
                attempt: row.shown.attempt,
                total_bytes: row.shown.total_bytes,
                phase: phase.to_owned(),
                ..JobProgress::default()
            };
            row.measured = None;
        });
    }
}

impl Drop for ProgressRow {
    fn drop(&mut self) {
        self.board.rows().remove(&self.token);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(done_bytes: u64) -> OrderState {
        OrderState { done_bytes, total_bytes: 10_000, ..OrderState::default() }
    }

    #[test]
    fn rate_tracks_progress_and_survives_a_reset() {
        let board = ProgressBoard::default();
        let row = board.row("1-2-3", 1, 0, "copy");
        let shown = || board.of(["1-2-3".to_owned()]).pop().map(|(_, shown)| shown);
        row.advance(&state(0), 1_000);
        row.advance(&state(1_000), 2_000);
        assert_eq!(shown().map(|shown| shown.bytes_per_second), Some(1_000));
        row.advance(&state(3_000), 3_000);
        assert_eq!(shown().map(|shown| shown.bytes_per_second), Some(1_200));
        row.reset("waiting for sender");
        row.advance(&state(10), 4_000);
        assert_eq!(shown().map(|shown| (shown.done_bytes, shown.bytes_per_second)), Some((10, 0)));
        drop(row);
        assert_eq!(shown(), None);
    }
}
