//! Feeds `receive_file` a sequence of chunks. It must accept exactly the valid sequences, and write exactly their bytes.
//!
//! Each eight bytes of input describe a chunk: its kind, flags, and two numbers. `End` gets the right checksums unless
//! its flags say otherwise.

use std::sync::Arc;
use std::sync::LazyLock;

use bytes::Bytes;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::copy::HeadGate;
use sdm_host_io::copy::ReceiveOptions;
use sdm_host_io::copy::receive_file;
use sdm_host_io::order::CHUNK_BYTES_MAX;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::FileHash;
use sdm_host_io::order::Mark;
use sdm_host_io::order::Verification;

use crate::fixture::checksums;
use crate::fixture::noise;

const OPEN: u8 = 0;
const DATA: u8 = 1;
const HOLE: u8 = 2;
const END: u8 = 3;

/// Flags of `Open`.
const DIGEST_ONLY: u8 = 1;
/// Turns a `Hole` into a `Mark`.
const MARK: u8 = 1;
/// Flags of `End`.
const NO_BLAKE3: u8 = 1;
const NO_DIGEST: u8 = 2;
const WRONG: u8 = 4;

/// Three units of the copy engine.
const BYTES_MAX: u64 = 3 << 20;
const ROUND_TO: usize = 4096;
const HEAD_BYTES: usize = 600;

/// Noise, with a run of zeros that is long enough to become a hole.
static PAYLOAD: LazyLock<Bytes> =
    LazyLock::new(|| [noise(8192, 1), vec![0; 200_000], noise(CHUNK_BYTES_MAX, 2)].concat().into());

pub fn seeds() -> Vec<Vec<u8>> {
    let record = |(kind, flags, first, second): (u8, u8, u32, u32)| {
        [&[kind, flags], &first.to_le_bytes()[..3], &second.to_le_bytes()[..3]].concat()
    };
    let small = [(OPEN, 0, 5000, 0), (DATA, 0, 0, 100), (HOLE, 0, 100, 900), (DATA, 9, 4090, 910), (END, 0, 5000, 0)];
    let large = [(OPEN, DIGEST_ONLY, 3_000_000, 0), (DATA, 0, 1_000_000, 250_000), (END, NO_BLAKE3, 3_000_000, 0)];
    [&small[..], &large[..]].map(|chunks| chunks.iter().copied().flat_map(record).collect()).into()
}

/// The largest numbers stand for those near `u64::MAX`.
fn number(bytes: &[u8]) -> u64 {
    let number = u64::from(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]));
    if number >= 0xFF_0000 { number | !0xFF_FFFF } else { number }
}

/// Returns the chunks up to the first that ends the volume or is invalid, their bytes, and whether they are a volume.
fn decode(input: &[u8]) -> (Vec<Chunk>, Vec<u8>, bool) {
    let (mut chunks, mut volume, mut received, mut is_digest_only) = (Vec::new(), Vec::new(), 0, false);
    for record in input.as_chunks::<8>().0 {
        let (flags, first, second) = (record[1], number(&record[2..]), number(&record[5..]));
        let size = volume.len() as u64;
        let fits = |length: u64| length > 0 && first >= received && first.saturating_add(length) <= size;
        let (chunk, is_valid) = match record[0] % 4 {
            OPEN => (
                Chunk::Open { ordinal: second as u32, bytes: first, digest_only: flags & DIGEST_ONLY != 0 },
                chunks.is_empty() && second == 0 && (1..=BYTES_MAX).contains(&first),
            ),
            DATA => {
                let length = second.min(CHUNK_BYTES_MAX as u64 + 1);
                let bytes = PAYLOAD.slice(usize::from(flags)..).slice(..length as usize);
                (Chunk::Data { offset: first, bytes }, fits(length) && length <= CHUNK_BYTES_MAX as u64)
            }
            HOLE if flags & MARK != 0 => {
                let is_valid = first == received && first < size && first % (1 << 20) == 0;
                (Chunk::Mark(Mark { offset: first, digest: FileHash([7; 32]), stamp: second }), is_valid)
            }
            HOLE => (Chunk::Hole { offset: first, length: second }, fits(second)),
            _ => {
                let mut hash = checksums(&volume);
                let stated = |hash: Option<FileHash>, absent: u8| {
                    if flags & absent != 0 {
                        return None;
                    }
                    hash.map(|hash| if flags & WRONG == 0 { hash } else { FileHash([7; 32]) })
                };
                (hash.blake3, hash.digest) = (stated(hash.blake3, NO_BLAKE3), stated(hash.digest, NO_DIGEST));
                let needed = if is_digest_only { NO_DIGEST } else { NO_BLAKE3 };
                (Chunk::End { bytes: first, hash }, size > 0 && first == size && flags & (needed | WRONG) == 0)
            }
        };
        chunks.push(chunk.clone());
        match chunk {
            _ if !is_valid => break,
            Chunk::Open { digest_only, .. } => (volume, is_digest_only) = (vec![0; first as usize], digest_only),
            Chunk::Data { bytes, .. } => {
                received = first + bytes.len() as u64;
                volume[first as usize..received as usize].copy_from_slice(&bytes);
            }
            Chunk::Hole { .. } => received = first + second,
            Chunk::Mark(_) => {}
            Chunk::End { .. } => return (chunks, volume, true),
        }
    }
    (chunks, volume, false)
}

pub async fn run(input: &[u8]) -> bool {
    let (chunks, mut volume, is_valid) = decode(input);
    let (sender, mut incoming) = tokio::sync::mpsc::channel(chunks.len() + 1);
    for chunk in &chunks {
        sender.try_send(chunk.clone()).expect("the channel has room");
    }
    drop(sender);
    let target = Arc::new(super::put(&super::storage(), "volume", &[]).await);
    let is_wanted = |head: &[u8], bytes: u64| {
        assert!(bytes == volume.len() as u64 && head == &volume[..volume.len().min(HEAD_BYTES)], "the head differs");
        true
    };
    let options = ReceiveOptions {
        ordinal: 0,
        round_to: ROUND_TO as u64,
        bytes_max: BYTES_MAX,
        bytes: None,
        open_ended: false,
        stamp: &Default::default(),
        head: Some(HeadGate { bytes: HEAD_BYTES, is_wanted: &is_wanted }),
        verification: Verification { digest_only: true, ..Default::default() },
        hashed: &|_| {},
    };
    let progress = |done, total| assert!(done <= total);
    let cancel = CancelFlag::new();
    let received = receive_file(target.clone(), options, &mut incoming, CopyContext::plain(&progress, &cancel)).await;
    assert_eq!(received.is_ok(), is_valid, "{received:?}");
    let Ok(received) = received else { return false };
    volume.resize(volume.len().next_multiple_of(ROUND_TO), 0);
    assert!(super::content(&target) == volume, "the file differs from the stream");
    let expected = checksums(&volume);
    assert_eq!(received.checksums.digest, expected.digest);
    assert!(received.checksums.blake3.is_none() || received.checksums.blake3 == expected.blake3);
    true
}
