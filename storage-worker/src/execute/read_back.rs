//! Reads the copied volumes of a placement back before that placement replaces its source.

use super::classify_error::OrderError;
use super::classify_error::refused;
use crate::domain::Attempt;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::verify_file;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Verification;
use sdm_host_io::order::VolumeReport;
use sdm_proto::reason::Reason;
use uuid::Uuid;

/// It opens each volume again, so that it also notices a replaced file. `heartbeat` is called regularly.
pub(super) async fn read_back(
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
        let recorded = Checksums { digest: report.digest, blake3: None };
        let verification = Verification { recorded, digest_only: true };
        match verify_file(&file, verification, &context.cancel, |_, _| heartbeat()).await {
            Ok(_) => verified.push((report.volume, file, before)),
            Err(CopyError::HashMismatch { .. }) => return Err(changed(report.volume)),
            Err(error) => return Err(error.into()),
        }
    }
    // The reading takes long, and misses a write to what it has passed.
    for (volume, file, before) in verified {
        let after = file.stat()?;
        if (after.bytes, after.modified) != (before.bytes, before.modified) {
            return Err(changed(volume));
        }
    }
    Ok(())
}

/// This reason makes the cluster drop the checkpoint. `HASH_MISMATCH` would blame the source.
fn changed(volume: Uuid) -> OrderError {
    refused(
        Reason::ResumeFailed,
        format!("the copy of volume {volume} differs from what was written to it"),
        "the next attempt starts from the beginning; check the target's storage, and what else writes there",
    )
}
