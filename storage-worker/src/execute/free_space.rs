//! Stops an import that has no reservation before it fills its domain, because a full domain pauses the guests on it.

use super::classify_error::OrderError;
use super::classify_error::refused;
use crate::driver::DomainDriver;
use sdm_proto::reason::Reason;
use tokio::sync::watch;

/// The share of a file system that stays free. The cluster keeps the same share when it reserves space.
const FLOOR_PERCENT: u64 = 1;

/// Progress between two checks. On NFS, each check is a round trip.
const CHECK_BYTES: u64 = 8 << 20;

/// Checks the free space as `written` advances, and completes when too little is left.
pub(super) async fn keep_free(driver: &impl DomainDriver, mut written: watch::Receiver<u64>) -> OrderError {
    let mut next = CHECK_BYTES;
    while let Ok(done) = written.wait_for(|done| *done >= next).await.map(|done| *done) {
        next = done + CHECK_BYTES;
        // If the storage fails, the writes report it.
        let Ok(space) = driver.space().await else { continue };
        let floor = space.total_bytes / 100 * FLOOR_PERCENT;
        if space.free_bytes < floor {
            let message = format!(
                "the domain has no space left after {done} bytes of the image: {} bytes are free, and {floor} bytes \
                 must stay free",
                space.free_bytes
            );
            return refused(Reason::NoSpace, message, "free some space on the target, or choose another domain");
        }
    }
    std::future::pending().await
}
