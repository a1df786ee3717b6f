//! Verifies a stopped member's data directory by decoding all of it. Continues after a problem where it can.

use super::data_dir::StoppedDataDir;
use super::data_dir::StoppedError;
use super::inventory::each_entry;
use super::inventory::log_range;
use super::replay::snapshot_names;
use crate::snapshot::read_contents;
use crate::types::Payload;
use std::io;

/// Maximum number of broken invariants to report.
const NAMED_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Last index of each valid snapshot.
    pub snapshots: Vec<u64>,
    /// Entries that were read and decoded.
    pub entries: u64,
    /// The last decoded index, or else the last purged index.
    pub last: Option<u64>,
    pub problems: Vec<String>,
}

impl StoppedDataDir {
    /// Verifies the directory and reports the problems found. Fails only if the snapshots cannot be listed.
    pub async fn verify(&self) -> Result<VerifyReport, StoppedError> {
        let mut verdict = VerifyReport::default();
        let files = self.disk.snapshots.clone();
        let names = files.names().map_err(|source| self.log_read_error(source))?;
        for (index, name) in snapshot_names(&names) {
            let files = files.clone();
            let opened = name.clone();
            let checked = self.disk.blocking(move || {
                let file = files.open(&opened)?;
                let state = read_contents(file.as_ref()).map_err(io::Error::from)?.state;
                Ok(sdm_state::invariants::check(&state).err().unwrap_or_default())
            });
            match checked.await {
                Ok(broken) if broken.is_empty() => verdict.snapshots.push(index),
                Ok(broken) => verdict.problems.push(format!("snapshot {name}: {}", broken_text(broken))),
                Err(error) => verdict.problems.push(format!("snapshot {name}: {error}")),
            }
        }
        verdict.snapshots.sort_unstable();
        match self.opened().await {
            Err(error) => verdict.problems.push(error.to_string()),
            Ok(mut opened) => {
                let mut state = opened.view.load().state.clone();
                let covered = opened.view.load().applied_index();
                verdict.last = log_range(&mut opened.log_store).await.ok().and_then(|range| range.last);
                let mut read = 0;
                let walked = each_entry(&mut opened, 0, u64::MAX, |entry| {
                    read += 1;
                    let later = covered.is_none_or(|covered| entry.log_id.index > covered);
                    if let (true, Payload::Normal(command)) = (later, &entry.payload) {
                        state.apply(entry.log_id.index, command);
                    }
                    true
                });
                if let Err(error) = walked.await {
                    verdict.problems.push(format!("the log: {error}"));
                }
                verdict.entries = read;
                if let Err(broken) = sdm_state::invariants::check(&state) {
                    verdict.problems.push(format!("the state after the log: {}", broken_text(broken)));
                }
            }
        }
        Ok(verdict)
    }
}

fn broken_text(mut broken: Vec<String>) -> String {
    broken.truncate(NAMED_MAX);
    broken.join("; ")
}
