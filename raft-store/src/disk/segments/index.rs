//! The in-memory index of the log database: the location of each pair, and the number of live pairs per segment.

use super::record::Unreadable;
use super::record::Written;
use super::record::each_change;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::ops::Range;

/// Maximum key length. Keys are stored inline, because a log may have a million pairs.
const KEY_BYTES_MAX: usize = 15;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    // Zero-padded and compared first. The length breaks ties.
    bytes: [u8; KEY_BYTES_MAX],
    length: u8,
}

impl Key {
    /// Returns `None` if the key is too long.
    pub(super) fn new(key: &[u8]) -> Option<Self> {
        let mut bytes = [0; KEY_BYTES_MAX];
        bytes.get_mut(..key.len())?.copy_from_slice(key);
        Some(Key { bytes, length: u8::try_from(key.len()).ok()? })
    }

    pub(super) fn bytes(&self) -> &[u8] {
        self.bytes.get(..usize::from(self.length)).unwrap_or_default()
    }
}

/// The location of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    /// Counted from the first segment that was ever indexed.
    segment: u32,
    pub(super) offset: u32,
    pub(super) length: u32,
}

#[derive(Default)]
pub(super) struct Index {
    places: BTreeMap<Key, Place>,
    base: u64,
    /// Number of live pairs in each non-empty segment.
    live: BTreeMap<u64, usize>,
}

impl std::fmt::Debug for Index {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Index").field("pairs", &self.places.len()).field("live", &self.live).finish()
    }
}

impl Index {
    /// Creates an index for segment `base` and later ones.
    pub(super) fn new(base: u64) -> Self {
        Index { base, ..Index::default() }
    }

    pub(super) fn segment(&self, place: &Place) -> u64 {
        self.base + u64::from(place.segment)
    }

    /// Indexes the changes of a record at `offset` in `segment`. Fails if they are malformed or out of range.
    pub(super) fn take(&mut self, segment: u64, offset: u64, changes: &[u8]) -> Result<(), Unreadable> {
        let mut fits = true;
        each_change(changes, |change| match change {
            Written::Put { key, value } => match self.place(segment, offset, &value) {
                Some(place) => fits &= self.put(key, segment, place),
                None => fits = false,
            },
            Written::DeleteRange { from, to } => fits &= self.delete(from, to),
        })?;
        if fits { Ok(()) } else { Err(Unreadable::Damaged) }
    }

    fn place(&self, segment: u64, offset: u64, value: &Range<usize>) -> Option<Place> {
        Some(Place {
            segment: u32::try_from(segment.checked_sub(self.base)?).ok()?,
            offset: u32::try_from(offset + value.start as u64).ok()?,
            length: u32::try_from(value.len()).ok()?,
        })
    }

    fn put(&mut self, key: &[u8], segment: u64, place: Place) -> bool {
        let Some(key) = Key::new(key) else { return false };
        *self.live.entry(segment).or_default() += 1;
        if let Some(before) = self.places.insert(key, place) {
            self.gone(&before);
        }
        true
    }

    fn gone(&mut self, place: &Place) {
        let segment = self.base + u64::from(place.segment);
        if let Some(live) = self.live.get_mut(&segment) {
            *live -= 1;
            if *live == 0 {
                self.live.remove(&segment);
            }
        }
    }

    fn delete(&mut self, from: &[u8], to: &[u8]) -> bool {
        let (Some(from), Some(to)) = (Key::new(from), Key::new(to)) else { return false };
        let keys: Vec<Key> =
            if from < to { self.places.range(from..to).map(|(key, _)| *key).collect() } else { Vec::new() };
        for key in keys {
            if let Some(place) = self.places.remove(&key) {
                self.gone(&place);
            }
        }
        true
    }

    /// Returns the first `most` pairs of a range, in order.
    pub(super) fn range(&self, from: Bound<Key>, to: Key, most: usize) -> Vec<(Key, u64, Place)> {
        if matches!(from, Bound::Included(from) | Bound::Excluded(from) if from >= to) {
            return Vec::new();
        }
        let pairs = self.places.range((from, Bound::Excluded(to))).take(most);
        pairs.map(|(key, place)| (*key, self.segment(place), *place)).collect()
    }

    /// Returns the oldest segment that must be kept if at most `most` pairs are copied forward, and those pairs.
    pub(super) fn carried(&self, most: usize) -> (Option<u64>, Vec<(Key, u64, Place)>) {
        let mut pairs = 0;
        let mut oldest = None;
        for (segment, live) in &self.live {
            if pairs + live > most {
                oldest = Some(*segment);
                break;
            }
            pairs += live;
        }
        let before = |place: &Place| oldest.is_none_or(|oldest| self.segment(place) < oldest);
        // The oldest pairs are at the two ends of the key range (entries first, the log's own records last), so no full
        // scan is needed.
        let mut found = Vec::with_capacity(pairs);
        let mut all = self.places.iter();
        while found.len() < pairs {
            let ends = [all.next(), all.next_back()];
            if ends == [None, None] {
                break;
            }
            let old = ends.into_iter().flatten().filter(|(_, place)| before(place));
            found.extend(old.map(|(key, place)| (*key, self.segment(place), *place)));
        }
        (oldest, found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(text: &str) -> Key {
        Key::new(text.as_bytes()).expect("short")
    }

    #[test]
    fn keys_sort_in_byte_order() {
        let texts = ["", "a", "a\0", "a\0\0", "a\0b", "aa", "b", "\u{7f}"];
        let keys: Vec<Key> = texts.iter().map(|text| key(text)).collect();
        assert!(keys.is_sorted() && keys.iter().zip(texts).all(|(key, text)| key.bytes() == text.as_bytes()));
        assert!(Key::new(&[1; KEY_BYTES_MAX]).is_some() && Key::new(&[1; KEY_BYTES_MAX + 1]).is_none());
    }

    #[test]
    fn segment_is_needed_while_it_has_many_live_pairs() {
        let mut index = Index::new(5);
        let place = |segment: u32| Place { segment, offset: 30, length: 1 };
        index.put(b"owner", 5, place(0));
        for number in 0..10_u8 {
            index.put(&[b'l', number], 5 + u64::from(number / 5), place(u32::from(number / 5)));
        }
        assert_eq!(index.carried(3).0, Some(5), "six pairs live in the first");
        index.delete(&[b'l', 0], &[b'l', 4]);
        let (oldest, carried) = index.carried(3);
        assert_eq!(oldest, Some(6));
        let keys: Vec<&[u8]> = carried.iter().map(|(key, ..)| key.bytes()).collect();
        assert_eq!(keys, [&[b'l', 4][..], b"owner"]);
        let from = Bound::Included(key("l"));
        assert_eq!(index.range(from, key("m"), 2).len(), 2);
        assert_eq!(index.range(from, key("l"), 2), []);
        assert_eq!(index.carried(100).0, None, "everything is rewritten");
    }
}
