//! Copies a file with both ends on this host.

use crate::driver::StorageError;
use std::ops::Range;
use std::sync::Arc;

use sdm_proto::runtime::Buffer;

use crate::driver::DIRECT_ALIGNMENT;
use crate::driver::DomainFile;
use crate::driver::EntryStat;
use crate::order::Checksums;
use crate::order::Verification;

use super::CopyContext;
use super::CopyError;
use super::FileHasher;
use super::Hashing;
use super::UNIT_BYTES;
use super::UnitHashes;
use super::checkpoint::Checkpoints;
use super::is_zero;
use super::pipeline::Pipeline;
use super::units::Unit;
use super::units::Units;
use super::units::data_bytes;
use super::verify_file;

/// The most that one reflink call shares, so that the copy of a fragmented file shows activity and can be cancelled.
const CLONE_BYTES: u64 = 1 << 30;

/// The most that an NFS server copies in one call. Each call ends with an NFS COMMIT, and the calls of one file
/// are serialized.
const SERVER_COPY_BYTES: u64 = 64 << 20;

#[derive(Debug, Clone, Copy)]
pub struct CopyOptions {
    pub verification: Verification,
    /// A preallocated target must not share blocks, because a write to a shared block needs new space.
    pub may_share_blocks: bool,
}

/// A finished copy. Its data is durable, and the caller syncs the target's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Copied {
    /// Size of both files.
    pub bytes: u64,
    pub checksums: Checksums,
    /// Set if the checksums come from reading the synced target. It describes the target before that.
    pub read_back: Option<EntryStat>,
}

/// Copies `source` to `target`, which is new and empty or holds the prefix `context.done`. Holes stay holes, and zeros may
/// become holes.
///
/// # Errors
/// See [`CopyError`]. No thread touches either file after it returned.
pub async fn copy_file(
    source: Arc<dyn DomainFile>,
    target: Arc<dyn DomainFile>,
    options: CopyOptions,
    context: CopyContext<'_>,
) -> Result<Copied, CopyError> {
    let CopyOptions { verification, may_share_blocks } = options;
    // The hole map is only accurate for synced data.
    source.sync().map_err(CopyError::Source)?;
    let stat = source.stat().map_err(CopyError::Source)?;
    let bytes = stat.bytes;
    // Each run of the hole map is a wait for the storage, so the missing bytes are counted only if space runs out.
    let write_failed = |error, at| match CopyError::target(error, 0) {
        CopyError::NoSpace { source: error, .. } => CopyError::target(error, data_bytes(source.as_ref(), at)),
        error => error,
    };
    // Writes that extend a file are serialized, so set the size first.
    target.extend_to(bytes).map_err(|error| write_failed(error, 0))?;
    if may_share_blocks && context.done.is_none() && share_blocks(source.as_ref(), target.as_ref(), bytes, context)? {
        target.sync().map_err(|error| CopyError::target(error, 0))?;
        // No byte was moved, so reading the file serves only to verify a recorded checksum.
        if !verification.recorded.is_known() && !verification.needs_blake3() {
            return Ok(Copied { bytes, checksums: Checksums::default(), read_back: None });
        }
        let before = target.stat().map_err(CopyError::Target)?;
        let checksums = verify_file(&target, verification, context.cancel, context.progress).await?;
        return Ok(Copied { bytes, checksums, read_back: Some(before) });
    }
    let done = context.done.cloned().unwrap_or_default();
    let hashing = Hashing::of_file(bytes, verification.needs_blake3());
    let mut hasher = FileHasher::resume(hashing, &done)?;
    let mut units = Units::new(source.clone(), bytes, done.offset..bytes, hashing.blake3)?;
    let mut checkpoints = Checkpoints::new(&target, context, done.data_bytes);
    let mut data_done = done.data_bytes;
    let mut allocated_bytes = done.data_bytes;
    let mut copied_until = done.offset;
    let mut pipeline = Pipeline::new(source.io_threads().min(target.io_threads()));
    // A server that copies halves the traffic: the data is still read for its hash, but not sent back.
    let on_server = may_share_blocks && server_copies(source.as_ref(), target.as_ref())?;
    let mut uncopied = 0..0;
    let copy_range = |range: Range<u64>| -> Result<(), CopyError> {
        if range.is_empty() {
            return Ok(());
        }
        let is_copied = target.copy_on_server(source.as_ref(), range).map_err(|error| CopyError::target(error, 0))?;
        if is_copied { Ok(()) } else { Err(CopyError::ServerRefused) }
    };
    loop {
        while !pipeline.is_full() {
            if context.cancel.is_set() {
                return Err(CopyError::Cancelled);
            }
            let unit = units.next(|run| {
                // Without a hole map the whole file counts as data, and reserving that would fill the target's holes.
                // More data than allocated bytes reveals that case.
                let with_run = allocated_bytes.saturating_add(run.end - run.start);
                if source.has_holes() && with_run <= stat.allocated_bytes.saturating_add(UNIT_BYTES as u64) {
                    target.allocate(run.clone()).map_err(|error| write_failed(error, copied_until))?;
                    allocated_bytes = with_run;
                    (context.allocated)(context.volume, allocated_bytes);
                }
                Ok(())
            });
            let Some(unit) = unit? else { break };
            let source = source.clone();
            let target = (!on_server).then(|| target.clone());
            pipeline.push(move || copy_unit(source.as_ref(), target.as_deref(), unit, hashing));
        }
        let Some(result) = checkpoints.next_of(&mut pipeline).await? else { break };
        let (unit, hashes) = match result {
            Ok(copied) => copied,
            Err(UnitFailed::Read(error)) => return Err(error),
            Err(UnitFailed::Write(error)) => return Err(write_failed(error, copied_until)),
        };
        hasher.add(hashes);
        if on_server {
            for run in &unit.data {
                let run = unit.start + run.start as u64..unit.start + run.end as u64;
                if run.start != uncopied.end || run.end - uncopied.start > SERVER_COPY_BYTES {
                    copy_range(std::mem::replace(&mut uncopied, run.clone()))?;
                }
                uncopied.end = run.end;
            }
        }
        data_done = data_done.saturating_add(unit.data.iter().map(|run| run.len() as u64).sum());
        let end = unit.start + unit.length as u64;
        copied_until = end;
        (context.progress)(end, bytes);
        if end < bytes && checkpoints.is_due(data_done) {
            copy_range(std::mem::replace(&mut uncopied, end..end))?;
            checkpoints.begin(hasher.prefix(end, data_done)).await?;
        }
    }
    drop(pipeline);
    checkpoints.finish().await?;
    copy_range(uncopied)?;
    (context.progress)(bytes, bytes);
    target.sync().map_err(|error| CopyError::target(error, 0))?;
    let (_of_stream, of_file) = hasher.finish()?;
    Ok(Copied { bytes, checksums: of_file.verify(verification.recorded)?, read_back: None })
}

/// Tests with the first block of data whether the files' server copies between them.
fn server_copies(source: &dyn DomainFile, target: &dyn DomainFile) -> Result<bool, CopyError> {
    let copy = |range| target.copy_on_server(source, range).map_err(|error| CopyError::target(error, 0));
    // An empty range tests only that both files are on one such server.
    if !copy(0..0)? {
        return Ok(false);
    }
    let Some(run) = source.next_data(0).map_err(CopyError::Source)? else { return Ok(false) };
    copy(run.start..run.end.min(run.start + DIRECT_ALIGNMENT as u64))
}

/// Reflinks all data. Returns `false` if the file system refuses; the target then holds only bytes of the source.
fn share_blocks(
    source: &dyn DomainFile,
    target: &dyn DomainFile,
    bytes: u64,
    context: CopyContext<'_>,
) -> Result<bool, CopyError> {
    let mut at = 0;
    while let Some(run) = source.next_data(at).map_err(CopyError::Source)? {
        if context.cancel.is_set() {
            return Err(CopyError::Cancelled);
        }
        let start = run.start - run.start % UNIT_BYTES as u64;
        at = start.saturating_add(CLONE_BYTES).min(bytes);
        let is_beyond_length = run.start >= at;
        if is_beyond_length
            || !target.clone_from(source, start, at - start, start).map_err(|error| CopyError::target(error, 0))?
        {
            return Ok(false);
        }
        (context.progress)(0, bytes);
    }
    // Without data, nothing has shown that reflinks work.
    Ok(at > 0)
}

/// Why a unit failed. The caller, which collects the results, adds the number of missing bytes.
#[derive(Debug)]
enum UnitFailed {
    Read(CopyError),
    Write(StorageError),
}

/// Without a target, the unit is only hashed.
fn copy_unit(
    source: &dyn DomainFile,
    target: Option<&dyn DomainFile>,
    unit: Unit,
    hashing: Hashing,
) -> Result<(Unit, UnitHashes), UnitFailed> {
    if unit.data.is_empty() {
        let hash = hashing.unit(unit.index, &[]);
        return Ok((unit, hash));
    }
    let mut buffer = Buffer::take();
    read_unit(source, buffer.bytes_mut(), &unit).map_err(UnitFailed::Read)?;
    let data = buffer.bytes().get(..unit.length).unwrap_or_default();
    for run in &unit.data {
        let run_bytes = data.get(run.clone()).unwrap_or_default();
        // The target has only ever received the source's bytes, so unwritten ranges read as zeros.
        if let Some(target) = target
            && !is_zero(run_bytes)
        {
            target.write_at(run_bytes, unit.start + run.start as u64).map_err(UnitFailed::Write)?;
        }
    }
    let hash = hashing.unit(unit.index, data);
    Ok((unit, hash))
}

/// Reads a unit into a buffer and zeroes its holes.
pub(super) fn read_unit(source: &dyn DomainFile, buffer: &mut [u8], unit: &Unit) -> Result<(), CopyError> {
    let mut filled = 0;
    for run in &unit.data {
        buffer.get_mut(filled..run.start).unwrap_or_default().fill(0);
        let offset = unit.start + run.start as u64;
        let part = buffer.get_mut(run.clone()).unwrap_or_default();
        let wanted = part.len();
        let read = source.read_at(part, offset).map_err(CopyError::Source)?;
        if read < wanted {
            return Err(CopyError::SourceCut { entry: source.entry().to_owned(), at: offset + read as u64 });
        }
        filled = run.end;
    }
    buffer.get_mut(filled..unit.length).unwrap_or_default().fill(0);
    Ok(())
}
