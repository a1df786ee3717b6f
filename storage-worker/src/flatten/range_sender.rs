//! Serves a chain for random reads: two maps, and then the data of each range that the reader requests.

use bytes::Bytes;
use sdm_proto::runtime::Buffer;
use tokio::sync::mpsc;

use super::FlattenError;
use super::chain::Chain;
use super::chain::Content;
use crate::copy::CopyError;
use crate::order::CHUNK_BYTES_MAX;
use crate::order::Checksums;
use crate::order::Chunk;

/// Sends the ranges that read as zeros, and those that no layer above the first `lower_layers` holds, each as a
/// volume of holes. Then it answers each hole from `requests` with its data, until they end.
///
/// # Errors
/// See [`FlattenError`].
pub async fn send_ranges(
    mut chain: Chain,
    lower_layers: usize,
    mut requests: mpsc::Receiver<Chunk>,
    outgoing: &mpsc::Sender<Chunk>,
) -> Result<(), FlattenError> {
    let send = async |chunk| outgoing.send(chunk).await.map_err(|_| CopyError::Cancelled);
    let bytes = chain.virtual_bytes();
    for (ordinal, lowest) in (0..).zip([0, lower_layers]) {
        send(Chunk::Open { ordinal, bytes, digest_only: true }).await?;
        // Without lower layers, the second map has no ranges.
        let is_empty_map = ordinal == 1 && lower_layers == 0;
        let mut at = if is_empty_map { bytes } else { 0 };
        let mut hole_start = None;
        while at < bytes {
            let (content, length) = chain.look(lowest, at, bytes - at)?;
            let is_hole = content == Content::Unallocated || (lowest == 0 && content == Content::Zero);
            if is_hole {
                hole_start.get_or_insert(at);
            } else if let Some(offset) = hole_start.take() {
                send(Chunk::Hole { offset, length: at - offset }).await?;
            }
            at += length.max(1);
        }
        if let Some(offset) = hole_start {
            send(Chunk::Hole { offset, length: bytes - offset }).await?;
        }
        send(Chunk::End { bytes, hash: Checksums::default() }).await?;
    }
    while let Some(Chunk::Hole { offset, length }) = requests.recv().await {
        let has_valid_length = (1..=CHUNK_BYTES_MAX as u64).contains(&length);
        let is_within_disk = offset.saturating_add(length) <= bytes;
        if !has_valid_length || !is_within_disk {
            return Err(FlattenError::Order(format!(
                "{length} bytes at offset {offset} cannot be read from {bytes} bytes"
            )));
        }
        let mut buffer = Buffer::take();
        let length = length as usize;
        chain.read(buffer.bytes_mut().get_mut(..length).unwrap_or_default(), offset)?;
        send(Chunk::Data { offset, bytes: Bytes::from_owner(buffer).slice(..length) }).await?;
    }
    Ok(())
}
