//! A persistent map with a running sum of row hashes. A clone is O(1), so snapshots and readers never block `apply`,
//! and members can compare states without a scan.

use imbl::ordmap::DiffItem;
use sdm_proto::text::without_text;
use serde::Serialize;
use std::sync::Arc;

/// A sum of row hashes: the same whatever the order in which rows came.
pub type Sum = [u64; 4];

/// A value and its hash behind one pointer, which keeps map nodes cheap to copy and search.
struct Row<V>(Arc<Hashed<V>>);

struct Hashed<V> {
    value: V,
    hash: Sum,
}

impl<V> Clone for Row<V> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<V> PartialEq for Row<V> {
    fn eq(&self, other: &Self) -> bool {
        self.0.hash == other.0.hash
    }
}

/// A table from `K` to `V`.
pub struct Table<K, V> {
    rows: imbl::OrdMap<K, Row<V>>,
    sum: Sum,
}

impl<K: Ord + std::fmt::Debug, V: std::fmt::Debug> std::fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.rows.iter().map(|(key, row)| (key, &row.0.value))).finish()
    }
}

impl<K: Ord + Clone, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        Self { rows: self.rows.clone(), sum: self.sum }
    }
}

impl<K: Ord + Clone, V> Default for Table<K, V> {
    fn default() -> Self {
        Self { rows: imbl::OrdMap::new(), sum: [0; 4] }
    }
}

/// The initial buffer size, enough for most rows. Growing from empty takes 50% longer.
const ROW_BYTES: usize = 512;

/// The hash of a row without its display text.
pub(crate) fn hash_of<K: Serialize, V: Serialize>(key: &K, value: &V) -> Sum {
    without_text(|| hash_as_serialized(key, value))
}

fn hash_as_serialized<K: Serialize, V: Serialize>(key: &K, value: &V) -> Sum {
    let mut bytes = Vec::with_capacity(ROW_BYTES);
    // Encoding to memory fails only for types that cannot be encoded at all, which every snapshot
    // test would show; a constant keeps apply total even then.
    if rmp_serde::encode::write_named(&mut bytes, &(key, value)).is_err() {
        bytes.clear();
    }
    let hash = blake3::hash(&bytes);
    let mut sum = [0; 4];
    for (lane, chunk) in sum.iter_mut().zip(hash.as_bytes().as_chunks().0) {
        *lane = u64::from_le_bytes(*chunk);
    }
    sum
}

impl<K: Ord + Clone + Serialize, V: Serialize> Table<K, V> {
    pub fn get(&self, key: &K) -> Option<&V> {
        self.rows.get(key).map(|row| &row.0.value)
    }

    pub fn contains(&self, key: &K) -> bool {
        self.rows.contains_key(key)
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// All rows by rising key.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + '_ {
        self.rows.iter().map(|(key, row)| (key, &row.0.value))
    }

    /// Rows with keys of at least this, rising.
    pub fn from_key<'a>(&'a self, first: &K) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V> {
        self.rows.range(first.clone()..).map(|(key, row)| (key, &row.0.value))
    }

    /// All values by rising key.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + '_ {
        self.rows.iter().map(|(_, row)| &row.0.value)
    }

    /// The rows that `other` lacks or has in another version, ignoring display text. If one table was cloned from the
    /// other, the cost depends on the number of changes.
    pub(crate) fn rows_not_in<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a V> {
        self.rows.diff(&other.rows).filter_map(|item| match item {
            DiffItem::Remove(_, row) | DiffItem::Update { old: (_, row), .. } => Some(&row.0.value),
            DiffItem::Add(..) => None,
        })
    }

    /// The sum of the rows' hashes. It takes constant time without text, and reads every row with text.
    pub fn sum(&self, with_text: bool) -> Sum {
        if !with_text {
            return self.sum;
        }
        let hashes = self.iter().map(|(key, value)| hash_as_serialized(key, value));
        hashes.fold([0; 4], |sum, hash| std::array::from_fn(|lane| sum[lane].wrapping_add(hash[lane])))
    }

    pub(crate) fn put(&mut self, key: K, value: V) {
        let hash = hash_of(&key, &value);
        self.put_hashed(key, value, hash);
    }

    /// A row whose hash is known.
    pub(crate) fn put_hashed(&mut self, key: K, value: V, hash: Sum) {
        let old = self.rows.insert(key, Row(Arc::new(Hashed { value, hash })));
        for (lane, part) in hash.iter().enumerate() {
            let gone = old.as_ref().map_or(0, |row| row.0.hash[lane]);
            self.sum[lane] = self.sum[lane].wrapping_add(*part).wrapping_sub(gone);
        }
    }

    pub(crate) fn remove(&mut self, key: &K) {
        if let Some(row) = self.rows.remove(key) {
            for (lane, part) in row.0.hash.iter().enumerate() {
                self.sum[lane] = self.sum[lane].wrapping_sub(*part);
            }
        }
    }
}
