//! Records the digests of volumes that had only a BLAKE3, so that the next read skips holes.

use crate::command::VerifiedVolume;
use crate::measurement::is_in_transaction;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::reply::Reply;
use crate::tables::work::VolumeResult;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::refusal::Refusal;

/// Records what a check of the disk has verified. While a transaction holds the disk, a later check has to do that.
pub(in crate::apply) fn record_digests(
    state: &mut State,
    disk: DiskId,
    volumes: &[VerifiedVolume],
) -> Result<Reply, Refusal> {
    state.refuse_suspended()?;
    let domain = state.disks.get(&disk).and_then(|row| state.domain_of(row));
    if domain.is_some_and(|domain| !domain.state.is_hidden() && !is_in_transaction(state, disk, domain.id)) {
        let most = usize::try_from(state.meta.settings.work_per_entry).unwrap_or(usize::MAX);
        for verified in volumes.iter().take(most) {
            record_digest(state, verified);
        }
    }
    Ok(Reply::Done)
}

/// An equal BLAKE3 proves that the row still describes the bytes that were read.
pub(in crate::apply) fn record_digest(state: &mut State, verified: &VerifiedVolume) {
    let is_same = |row: &&Volume| row.blake3 == Some(verified.blake3) && row.digest.is_none();
    let row = state.volumes.get(&verified.volume).filter(is_same);
    if state.meta.feature_level >= LEVEL_8
        && let Some(row) = row
    {
        state.put_volume(Volume { digest: Some(verified.digest), ..row.clone() });
    }
}

/// Remembers the digest of a snapshot's whole export, so that a later increment can be applied to its import.
pub(in crate::apply) fn record_export(state: &mut State, volume: VolumeId, results: &[VolumeResult]) {
    /// Enough for both formats, before and after a merge below the snapshot.
    const EXPORTS_MAX: usize = 4;
    if state.meta.feature_level < LEVEL_9 {
        return;
    }
    let Some(mut row) = state.volumes.get(&volume).cloned() else { return };
    if let Some((snapshot, digest)) = row.snapshot.as_mut().zip(results.last().and_then(|result| result.digest)) {
        snapshot.exports.retain(|known| *known != digest);
        snapshot.exports.insert(0, digest);
        snapshot.exports.truncate(EXPORTS_MAX);
        state.put_volume(row);
    }
}
