//! Reads the copied volumes of a placement back before that placement replaces its source.

use super::classify_error::OrderError;
use super::classify_error::refused;
use crate::domain::Attempt;
use sdm_host_io::copy::Copied;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::verify_file;
use sdm_host_io::driver::EntryStat;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Verification;
use sdm_host_io::order::VolumeReport;
use sdm_proto::reason::Reason;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use uuid::Uuid;

/// The volumes that their copy has read back already, each with its size and time before that.
#[derive(Default)]
pub(super) struct ReadBack(Mutex<BTreeMap<Uuid, EntryStat>>);

impl ReadBack {
    /// A copy that shares its source's blocks gets its checksums by reading the target.
    pub fn note(&self, volume: Uuid, copied: &Copied) {
        self.noted().extend(copied.read_back.map(|before| (volume, before)));
    }

    fn noted(&self) -> MutexGuard<'_, BTreeMap<Uuid, EntryStat>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// It opens each volume again, so that it also notices a replaced file. `heartbeat` is called regularly.
    pub async fn run(
        &self,
        attempt: &dyn Attempt,
        copied: &[VolumeReport],
        context: &OrderContext,
        heartbeat: impl Fn(),
    ) -> Result<(), OrderError> {
        let mut verified = Vec::new();
        for report in copied.iter().filter(|report| report.digest.is_some()) {
            let file = match attempt.resume_volume(report.volume).await {
                Err(error) if error.is_storage(StorageErrorKind::NotFound) => {
                    let message = format!("the copy of volume {} was removed", report.volume);
                    return Err(refused(Reason::PlacementMissing, message, "find out what else writes to the target"));
                }
                opened => opened?,
            };
            let before = file.stat()?;
            let is_read = self.noted().get(&report.volume).is_some_and(|noted| is_unchanged(noted, &before));
            if !is_read {
                let recorded = Checksums { digest: report.digest, blake3: None };
                let verification = Verification { recorded, digest_only: true };
                match verify_file(&file, verification, &context.cancel, |_, _| heartbeat()).await {
                    Err(CopyError::HashMismatch { .. }) => return Err(changed(report.volume)),
                    found => _ = found?,
                }
            }
            verified.push((report.volume, file, before));
        }
        // The reading takes long, and misses a write to what it has passed.
        for (volume, file, before) in verified {
            if !is_unchanged(&before, &file.stat()?) {
                return Err(changed(volume));
            }
        }
        Ok(())
    }
}

fn is_unchanged(before: &EntryStat, after: &EntryStat) -> bool {
    (after.bytes, after.modified) == (before.bytes, before.modified)
}

/// This reason makes the cluster drop the checkpoint. `HASH_MISMATCH` would blame the source.
fn changed(volume: Uuid) -> OrderError {
    refused(
        Reason::ResumeFailed,
        format!("the copy of volume {volume} differs from what was written to it"),
        "the next attempt starts from the beginning; check the target's storage, and what else writes there",
    )
}
