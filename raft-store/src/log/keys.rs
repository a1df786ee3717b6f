//! Keys of the log database. Entry keys sort by index, then by chunk. All other keys start with `m`.

/// The log's metadata; see [`super::metadata`].
pub(crate) const METADATA: &[u8] = b"mm";
/// The member that owns the log.
pub(crate) const OWNER: &[u8] = b"mo";

const ENTRY: u8 = b'l';

/// Start of the entry keys, inclusive.
pub(crate) const ENTRIES_FROM: &[u8] = b"l";
/// End of the entry keys, exclusive.
pub(crate) const ENTRIES_TO: &[u8] = b"m";

/// The key of one chunk of an entry.
pub(crate) fn chunk(index: u64, chunk: u16) -> [u8; 11] {
    let mut key = [ENTRY; 11];
    let (_, rest) = key.split_at_mut(1);
    let (high, low) = rest.split_at_mut(8);
    high.copy_from_slice(&index.to_be_bytes());
    low.copy_from_slice(&chunk.to_be_bytes());
    key
}

/// The key at which the chunks of this entry and all later ones begin.
pub(crate) fn entry(index: u64) -> [u8; 11] {
    chunk(index, 0)
}

/// Index and chunk of an entry's key.
pub(crate) fn parse(key: &[u8]) -> Option<(u64, u16)> {
    let (first, rest) = key.split_first()?;
    let (high, low) = rest.split_at_checked(8)?;
    if *first != ENTRY {
        return None;
    }
    Some((u64::from_be_bytes(high.try_into().ok()?), u16::from_be_bytes(low.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_keys_order_by_index_then_chunk_and_stay_in_their_range() {
        let keys = [chunk(0, 0), chunk(0, 1), chunk(255, 9), chunk(256, 0), chunk(u64::MAX, u16::MAX)];
        assert!(keys.is_sorted());
        for key in keys {
            assert!(key.as_slice() >= ENTRIES_FROM && key.as_slice() < ENTRIES_TO);
            let (index, number) = parse(&key).expect("an entry's key");
            assert_eq!(key, chunk(index, number));
        }
        assert_eq!(parse(METADATA), None);
    }
}
