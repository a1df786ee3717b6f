//! Recognizes a volume that was never written, so that storage without a hole map does not have to read it.
//!
//! A block count of zero is not enough: some servers count no blocks, and tiered storage counts none for a file that it
//! has migrated.

use uuid::Uuid;

use crate::domain::DomainError;
use crate::domain::file::FileDomain;
use sdm_host_io::copy::is_zero;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;

/// How much is read at each end. It covers partition tables, superblocks and data that is stored in the inode.
const EDGE_BYTES: u64 = 128 << 10;

/// A smaller file is quicker to read than to examine.
const EXAMINED_BYTES_MIN: u64 = 4 << 20;

/// Makes the hole map of `file` empty if the file holds no data. The caller must have locked out writers.
pub(crate) async fn skip_if_empty<D: DomainDriver>(
    domain: &FileDomain<D>,
    placement: Uuid,
    volume: Uuid,
    file: &dyn DomainFile,
) -> Result<(), DomainError> {
    let stat = file.stat()?;
    // Storage without a hole map reports the whole file as data. A real hole map is better evidence than a block count.
    if stat.allocated_bytes > 0 || stat.bytes < EXAMINED_BYTES_MIN || file.next_data(0)? != Some(0..stat.bytes) {
        return Ok(());
    }
    let metadata = domain.placement(placement)?.join(&format!("{volume}.meta"))?;
    let counts_blocks = domain.driver().stat(&metadata).await?.is_some_and(|found| found.allocated_bytes > 0);
    if !counts_blocks {
        return Ok(());
    }
    // A read also recalls a migrated file, which then has blocks again.
    let mut edge = vec![0; EDGE_BYTES as usize];
    for offset in [0, stat.bytes - EDGE_BYTES] {
        if file.read_at(&mut edge, offset)? < edge.len() || !is_zero(&edge) {
            return Ok(());
        }
    }
    // Some file systems count the blocks of a write only after it has left the cache.
    file.sync()?;
    Ok(file.trust_block_count()?)
}
