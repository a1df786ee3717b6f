//! Encodes a value with a checksum, so that a torn write or another program's data is never taken for it.
//!
//! ```text
//! kind (8 bytes) | version | length | CRC-32C of all other fields | MessagePack | zeros up to a multiple of 4 KiB
//! ```
//!
//! The three numbers have 4 bytes and are little-endian.

use super::Area;
use sdm_host_io::driver::StorageError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use sdm_host_io::driver::DIRECT_ALIGNMENT;

const VERSION: u32 = 1;

const CHECKSUM_OFFSET: usize = 16;
const BODY_OFFSET: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decoded<T> {
    /// All bytes are zero.
    Empty,
    Valid(T),
    Damaged,
}

impl<T> Decoded<T> {
    pub fn valid(self) -> Option<T> {
        match self {
            Self::Valid(value) => Some(value),
            Self::Empty | Self::Damaged => None,
        }
    }
}

/// `None` if the result has more than `bytes_max` bytes before it is padded. Up to 512 bytes are written atomically.
pub fn encode(kind: &[u8; 8], value: &impl Serialize, bytes_max: usize) -> Option<Vec<u8>> {
    let body = rmp_serde::to_vec_named(value).ok().filter(|body| BODY_OFFSET + body.len() <= bytes_max)?;
    let head = [&kind[..], &VERSION.to_le_bytes(), &u32::try_from(body.len()).ok()?.to_le_bytes()].concat();
    let mut bytes = vec![0; (BODY_OFFSET + body.len()).next_multiple_of(DIRECT_ALIGNMENT)];
    let fields = [&head[..], &checksum(&head, &body).to_le_bytes(), &body].concat();
    bytes[..fields.len()].copy_from_slice(&fields);
    Some(bytes)
}

/// Ignores what follows a valid value.
pub fn decode<T: DeserializeOwned>(kind: &[u8; 8], bytes: &[u8]) -> Decoded<T> {
    match decode_valid(kind, bytes) {
        Some(value) => Decoded::Valid(value),
        None if is_filled_with(bytes, 0) => Decoded::Empty,
        None => Decoded::Damaged,
    }
}

fn decode_valid<T: DeserializeOwned>(kind: &[u8; 8], bytes: &[u8]) -> Option<T> {
    let number = |offset: usize| Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?));
    if !bytes.starts_with(kind) || number(8)? != VERSION {
        return None;
    }
    let body = bytes.get(BODY_OFFSET..)?.get(..number(12)? as usize)?;
    if number(CHECKSUM_OFFSET)? != checksum(&bytes[..CHECKSUM_OFFSET], body) {
        return None;
    }
    sdm_proto::msgpack::decode(body).ok()
}

fn checksum(head: &[u8], body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(head), body)
}

/// Compares the bytes with themselves, which is quick also without optimization.
pub(super) fn is_filled_with(bytes: &[u8], byte: u8) -> bool {
    bytes.split_first().is_none_or(|(first, rest)| *first == byte && *rest == bytes[..rest.len()])
}

/// Reads only as much of the area as its value needs. `None` if it has no valid one.
pub(super) fn read_value<T: DeserializeOwned>(area: &Area, kind: &[u8; 8]) -> Result<Option<T>, StorageError> {
    let block_bytes = DIRECT_ALIGNMENT as u64;
    if area.bytes < block_bytes || area.offset.saturating_add(area.bytes) > area.lun.bytes() {
        return Ok(None);
    }
    let first = Area { bytes: block_bytes, ..area.clone() }.read()?;
    if !first.starts_with(kind) {
        return Ok(None);
    }
    let Some(length) = first[12..].first_chunk() else { return Ok(None) };
    let bytes = (BODY_OFFSET as u64 + u64::from(u32::from_le_bytes(*length))).next_multiple_of(block_bytes);
    Ok(decode_valid(kind, &Area { bytes: bytes.min(area.bytes), ..area.clone() }.read()?))
}

/// Writes durably. It fails if the value does not fit.
pub(super) fn write_value(area: &Area, kind: &[u8; 8], value: &impl Serialize) -> Result<(), StorageError> {
    let too_large = || StorageError::new("write", area.lun.path(), std::io::Error::other("the data exceeds its area"));
    area.write(&encode(kind, value, area.bytes as usize).ok_or_else(too_large)?)?;
    area.lun.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_changed_byte_damages_a_value() {
        let bytes = encode(b"SDM_TEST", &"text", 25).expect("it fits");
        assert_eq!((bytes.len(), encode(b"SDM_TEST", &"text", 24)), (4096, None));
        assert_eq!(decode(b"SDM_TEST", &bytes), Decoded::Valid("text".to_owned()));
        assert_eq!(decode::<String>(b"SDM_ELSE", &bytes), Decoded::Damaged);
        assert_eq!(decode::<String>(b"SDM_TEST", &[0; 4096]), Decoded::Empty);
        for index in 0..25 {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert_eq!(decode::<String>(b"SDM_TEST", &changed), Decoded::Damaged, "byte {index}");
        }
    }
}
