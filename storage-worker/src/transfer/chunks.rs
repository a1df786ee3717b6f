//! Converts chunks to and from wire messages without copying their bytes. Each message is validated alone; the receiver
//! validates the sequence.

use sdm_host_io::order::CHUNK_BYTES_MAX;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::FileHash;
use sdm_host_io::order::Mark;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1::PullMark;
use sdm_proto::wire::v1;

pub(super) fn invalid(problem: impl std::fmt::Display) -> Refusal {
    Refusal::new(Class::Invalid, Reason::StreamInvalid, format!("the stream of pieces is not valid: {problem}"))
        .hint("use the same version of sdm on both ends")
}

pub(super) fn chunk(chunk: v1::Piece) -> Result<Chunk, Refusal> {
    let v1::Piece { offset, data, hole_bytes } = chunk;
    match (data.len(), hole_bytes) {
        (0, 0) => Err(invalid("a piece is empty")),
        (0, length) => Ok(Chunk::Hole { offset, length }),
        (bytes, 0) if bytes <= CHUNK_BYTES_MAX => Ok(Chunk::Data { offset, bytes: data }),
        (bytes, 0) => Err(invalid(format!("a piece has {bytes} bytes, but the limit is {CHUNK_BYTES_MAX}"))),
        _ => Err(invalid("a piece is both data and a hole")),
    }
}

pub(super) fn mark(PullMark { offset, digest, stamp }: PullMark) -> Result<Chunk, Refusal> {
    let digest = digest.as_ref().try_into().map_err(|_| invalid("a checksum is not 32 bytes long"))?;
    Ok(Chunk::Mark(Mark { offset, digest: FileHash(digest), stamp }))
}

pub(super) fn end(end: &v1::TransferEnd) -> Result<Chunk, Refusal> {
    let hash =
        Checksums::from_wire(&end.blake3, &end.digest).ok_or_else(|| invalid("a checksum is not 32 bytes long"))?;
    Ok(Chunk::End { bytes: end.file_size, hash })
}

/// A chunk of data or a hole, and the end of a volume, for the wire.
pub(super) enum OnWire {
    Open { ordinal: u32, bytes: u64, digest_only: bool },
    Chunk(v1::Piece),
    Mark(PullMark),
    End(v1::TransferEnd),
}

pub(super) fn on_wire(chunk: Chunk) -> OnWire {
    match chunk {
        Chunk::Open { ordinal, bytes, digest_only } => OnWire::Open { ordinal, bytes, digest_only },
        Chunk::Data { offset, bytes } => OnWire::Chunk(v1::Piece { offset, data: bytes, hole_bytes: 0 }),
        Chunk::Hole { offset, length } => {
            OnWire::Chunk(v1::Piece { offset, hole_bytes: length, ..v1::Piece::default() })
        }
        Chunk::Mark(Mark { offset, digest, stamp }) => {
            OnWire::Mark(PullMark { offset, digest: digest.0.to_vec().into(), stamp })
        }
        Chunk::End { bytes, hash } => {
            let [blake3, digest] = hash.to_wire();
            OnWire::End(v1::TransferEnd { file_size: bytes, blake3, digest })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn invalid_chunk_message_is_refused() {
        let message = |data: &'static [u8], hole_bytes| v1::Piece { offset: 0, data: data.into(), hole_bytes };
        assert!(chunk(message(b"x", 0)).is_ok());
        assert!(chunk(message(b"", 7)).is_ok());
        assert!(chunk(message(b"", 0)).is_err());
        assert!(chunk(message(b"x", 7)).is_err());
        let large = v1::Piece { offset: 0, data: vec![0; CHUNK_BYTES_MAX + 1].into(), hole_bytes: 0 };
        assert!(chunk(large).is_err());
        assert!(
            end(&v1::TransferEnd { file_size: 1, blake3: Bytes::from_static(b"short"), digest: Bytes::new() }).is_err()
        );
    }
}
