//! Hashes a file without copying it. Holes are not read.

use std::sync::Arc;

use super::BufferPool;
use super::CopyError;
use super::Pipeline;
use super::TreeHash;
use super::hash_unit;
use super::local::read_unit;
use super::units::Units;
use super::units::UnitsError;
use crate::driver::DomainFile;
use crate::order::CancelFlag;
use crate::order::FileHash;

/// Returns the hash of a file. `progress` gets the bytes done and the total after each unit.
///
/// # Errors
/// The file cannot be read, or `cancel` was set.
pub async fn hash_file<F: DomainFile>(
    file: &Arc<F>,
    threads: usize,
    cancel: &CancelFlag,
    progress: impl Fn(u64, u64),
) -> Result<FileHash, CopyError> {
    // The hole map is only accurate for synced data.
    file.sync().map_err(CopyError::Source)?;
    let bytes = file.stat().map_err(CopyError::Source)?.bytes;
    let mut units = Units::new(file.clone(), bytes).map_err(CopyError::Source)?;
    let (mut tree, mut pipeline, pool) = (TreeHash::new(bytes), Pipeline::new(threads), BufferPool::default());
    loop {
        while !pipeline.is_full() {
            if cancel.is_set() {
                return Err(CopyError::Cancelled);
            }
            let next = units.next(|_| Ok(()));
            let next = next.map_err(|(UnitsError::Map(error) | UnitsError::OnRun(error))| CopyError::Source(error));
            let Some(unit) = next? else { break };
            let (file, pool) = (file.clone(), pool.clone());
            pipeline.push(move || {
                if unit.data.is_empty() {
                    return Ok((hash_unit(&[], unit.index, bytes), unit));
                }
                let mut buffer = pool.take();
                read_unit(file.as_ref(), buffer.bytes_mut(), &unit)?;
                let data = buffer.bytes().get(..unit.length).unwrap_or_default();
                Ok::<_, CopyError>((hash_unit(data, unit.index, bytes), unit))
            });
        }
        let Some(hashed) = pipeline.next().await? else { break };
        let (hash, unit) = hashed?;
        tree.add(unit.index, hash);
        progress(unit.start + unit.length as u64, bytes);
    }
    tree.finish().ok_or(CopyError::ThreadLost)
}
