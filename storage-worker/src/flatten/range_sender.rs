//! Serves a chain for random reads: two maps, and then the data of each range that the reader requests.

use sdm_host_io::copy::Pipeline;
use sdm_host_io::copy::filled_chunk;
use tokio::sync::mpsc;

use super::FlattenError;
use super::chain::Chain;
use super::layer::Content;
use sdm_host_io::copy::CopyError;
use sdm_host_io::order::CHUNK_BYTES_MAX;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Chunk;

/// Sends the ranges that read as zeros, and those that no layer above the first `lower_layers` holds, each as a
/// volume of holes. Then it answers each hole from `requests` with its data, in order, until they end.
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
    // The reader has the map, and requests no holes.
    chain.ignore_raw_holes();
    let mut reads = Pipeline::new(chain.read_threads(CHUNK_BYTES_MAX));
    let mut has_reader = true;
    while has_reader || !reads.is_empty() {
        tokio::select! {
            biased;
            request = requests.recv(), if has_reader && !reads.is_full() => match request {
                Some(Chunk::Hole { offset, length }) => reads.push(planned(&mut chain, offset, length)?),
                Some(Chunk::Open { .. } | Chunk::Data { .. } | Chunk::Mark(_) | Chunk::End { .. }) | None => has_reader = false,
            },
            read = reads.next(), if !reads.is_empty() => {
                if let Some(chunk) = read? {
                    send(chunk?).await?;
                }
            }
        }
    }
    Ok(())
}

/// Returns the job that reads a requested range.
fn planned(
    chain: &mut Chain,
    offset: u64,
    length: u64,
) -> Result<impl FnOnce() -> Result<Chunk, FlattenError> + use<>, FlattenError> {
    let bytes = chain.virtual_bytes();
    let has_valid_length = (1..=CHUNK_BYTES_MAX as u64).contains(&length);
    let is_within_disk = offset.saturating_add(length) <= bytes;
    if !has_valid_length || !is_within_disk {
        let message = format!("{length} bytes at offset {offset} cannot be read from {bytes} bytes");
        return Err(FlattenError::Order(message));
    }
    let read = chain.plan_read(offset..offset + length)?;
    Ok(move || Ok(Chunk::Data { offset, bytes: filled_chunk(length as usize, |buffer| read.read_into(buffer))? }))
}
