//! Stops a copy before it fills its domain, because a full domain pauses the guests on it. The cluster's reservation is
//! not enough: an import may have none, and the catalog can miss what a guest wrote.

use super::classify_error::OrderError;
use super::classify_error::no_space;
use super::classify_error::refused;
use crate::domain::Domain;
use sdm_proto::reason::Reason;
use tokio::sync::watch;

/// The share of a file system that stays free. The cluster keeps the same share when it reserves space.
const FLOOR_PERCENT: u64 = 1;

/// Progress between two checks. On NFS, each check is a round trip.
const CHECK_BYTES: u64 = 8 << 20;

pub(super) const HINT: &str =
    "free some space on the target (`sdm gc run`); for a copy, you can also choose another domain";

/// The space that must stay free.
pub(crate) fn floor_bytes(total_bytes: u64) -> u64 {
    total_bytes / 100 * FLOOR_PERCENT
}

/// Refuses a copy whose sources take more space than is free now.
pub(super) async fn require_room(domain: &dyn Domain, needed: u64) -> Result<(), OrderError> {
    if needed == 0 {
        return Ok(());
    }
    // If the storage fails, the writes report it.
    let Ok(space) = domain.space().await else { return Ok(()) };
    if space.total_bytes == 0 || needed <= space.free_bytes {
        return Ok(());
    }
    let free = space.free_bytes;
    let missing = needed - space.free_bytes;
    let message = format!("the target lacks {missing} bytes: {needed} bytes are needed and {free} bytes are free");
    Err(no_space(message, HINT, missing))
}

/// Checks the free space as `written` advances, and completes when too little is left.
pub(super) async fn keep_free(domain: &dyn Domain, mut written: watch::Receiver<u64>) -> OrderError {
    let mut next = CHECK_BYTES;
    while let Ok(done) = written.wait_for(|done| *done >= next).await.map(|done| *done) {
        next = done + CHECK_BYTES;
        // If the storage fails, the writes report it.
        let Ok(space) = domain.space().await else { continue };
        let floor = floor_bytes(space.total_bytes);
        if space.free_bytes < floor {
            let message = format!(
                "the domain has no space left after {done} bytes of the image: {} bytes are free, and {floor} bytes \
                 must stay free",
                space.free_bytes
            );
            return refused(Reason::NoSpace, message, HINT);
        }
    }
    std::future::pending().await
}
