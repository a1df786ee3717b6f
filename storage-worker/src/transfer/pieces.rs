//! Converts pieces to and from wire messages without copying their bytes. Each message is validated alone; the receiver
//! validates the sequence.

use crate::order::Checksums;
use crate::order::FileHash;
use crate::order::Mark;
use crate::order::PIECE_BYTES_MAX;
use crate::order::Piece;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1::PullMark;
use sdm_proto::wire::v1;

pub(super) fn invalid(problem: impl std::fmt::Display) -> Refusal {
    Refusal::new(Class::Invalid, Reason::StreamInvalid, format!("the stream of pieces is not valid: {problem}"))
        .hint("use the same version of sdm on both ends")
}

pub(super) fn piece(piece: v1::Piece) -> Result<Piece, Refusal> {
    let v1::Piece { offset, data, hole_bytes } = piece;
    match (data.len(), hole_bytes) {
        (0, 0) => Err(invalid("a piece is empty")),
        (0, length) => Ok(Piece::Hole { offset, length }),
        (bytes, 0) if bytes <= PIECE_BYTES_MAX => Ok(Piece::Data { offset, bytes: data }),
        (bytes, 0) => Err(invalid(format!("a piece has {bytes} bytes, but the limit is {PIECE_BYTES_MAX}"))),
        _ => Err(invalid("a piece is both data and a hole")),
    }
}

pub(super) fn mark(PullMark { offset, digest, stamp }: PullMark) -> Result<Piece, Refusal> {
    let digest = digest.as_ref().try_into().map_err(|_| invalid("a checksum is not 32 bytes long"))?;
    Ok(Piece::Mark(Mark { offset, digest: FileHash(digest), stamp }))
}

pub(super) fn end(end: &v1::TransferEnd) -> Result<Piece, Refusal> {
    let hash =
        Checksums::from_wire(&end.blake3, &end.digest).ok_or_else(|| invalid("a checksum is not 32 bytes long"))?;
    Ok(Piece::End { bytes: end.file_size, hash })
}

/// A piece of data or a hole, and the end of a volume, for the wire.
pub(super) enum OnWire {
    Open { ordinal: u32, bytes: u64, digest_only: bool },
    Piece(v1::Piece),
    Mark(PullMark),
    End(v1::TransferEnd),
}

pub(super) fn on_wire(piece: Piece) -> OnWire {
    match piece {
        Piece::Open { ordinal, bytes, digest_only } => OnWire::Open { ordinal, bytes, digest_only },
        Piece::Data { offset, bytes } => OnWire::Piece(v1::Piece { offset, data: bytes, hole_bytes: 0 }),
        Piece::Hole { offset, length } => {
            OnWire::Piece(v1::Piece { offset, hole_bytes: length, ..v1::Piece::default() })
        }
        Piece::Mark(Mark { offset, digest, stamp }) => {
            OnWire::Mark(PullMark { offset, digest: digest.0.to_vec().into(), stamp })
        }
        Piece::End { bytes, hash } => {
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
    fn invalid_piece_message_is_refused() {
        let message = |data: &'static [u8], hole_bytes| v1::Piece { offset: 0, data: data.into(), hole_bytes };
        assert!(piece(message(b"x", 0)).is_ok());
        assert!(piece(message(b"", 7)).is_ok());
        assert!(piece(message(b"", 0)).is_err());
        assert!(piece(message(b"x", 7)).is_err());
        let large = v1::Piece { offset: 0, data: vec![0; PIECE_BYTES_MAX + 1].into(), hole_bytes: 0 };
        assert!(piece(large).is_err());
        assert!(
            end(&v1::TransferEnd { file_size: 1, blake3: Bytes::from_static(b"short"), digest: Bytes::new() }).is_err()
        );
    }
}
