//! Typed UUIDs, so that the id of a disk cannot be passed as the id of a volume.

use serde::Deserialize;
use serde::Serialize;
use std::cmp::Ordering;
use std::fmt;
use std::hash::Hash;
use std::hash::Hasher;
use std::marker::PhantomData;
use std::str::FromStr;
use uuid::Uuid;

/// A UUID that names a `K`.
#[derive(Serialize, Deserialize)]
#[serde(transparent, bound = "")]
pub struct Id<K> {
    uuid: Uuid,
    #[serde(skip)]
    kind: PhantomData<fn() -> K>,
}

/// Marks the id of a cluster: new at every bootstrap and every restore.
pub enum Cluster {}
/// Marks the id of a pool: it outlives a restore.
pub enum Pool {}
/// Marks the id of a storage domain.
pub enum Domain {}
/// Marks the id of a disk.
pub enum Disk {}
/// Marks the id of a volume.
pub enum Volume {}
/// Marks the id of a placement: used once, derived from its attempt's token.
pub enum Placement {}
/// Marks the id of a transaction: the id of the request that began it.
pub enum Txn {}
/// Marks the identity of a worker.
pub enum Worker {}

pub type ClusterId = Id<Cluster>;
pub type PoolId = Id<Pool>;
pub type DomainId = Id<Domain>;
pub type DiskId = Id<Disk>;
pub type VolumeId = Id<Volume>;
pub type PlacementId = Id<Placement>;
pub type TxnId = Id<Txn>;
pub type WorkerId = Id<Worker>;

impl<K> Id<K> {
    #[must_use]
    pub const fn from_uuid(uuid: Uuid) -> Self {
        Self { uuid, kind: PhantomData }
    }

    #[must_use]
    pub const fn uuid(self) -> Uuid {
        self.uuid
    }

    #[must_use]
    pub const fn bytes(&self) -> &[u8] {
        self.uuid.as_bytes()
    }

    /// Derives an id from `purpose` and `parts`. The result is stored, so this function must never change. The id is
    /// marked as a version 4 UUID, which oVirt's tools expect.
    #[must_use]
    pub fn derive(purpose: &str, parts: &[&[u8]]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("sdm 2026 derived ids");
        hasher.update(&(purpose.len() as u64).to_le_bytes());
        hasher.update(purpose.as_bytes());
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
        let mut bytes = [0; 16];
        hasher.finalize_xof().fill(&mut bytes);
        Self::from_uuid(uuid::Builder::from_random_bytes(bytes).into_uuid())
    }
}

impl<K> Clone for Id<K> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<K> Copy for Id<K> {}
impl<K> PartialEq for Id<K> {
    fn eq(&self, other: &Self) -> bool {
        self.uuid == other.uuid
    }
}
impl<K> Eq for Id<K> {}
impl<K> PartialOrd for Id<K> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<K> Ord for Id<K> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.uuid.cmp(&other.uuid)
    }
}
impl<K> Hash for Id<K> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.uuid.hash(state);
    }
}
impl<K> Default for Id<K> {
    fn default() -> Self {
        Self::from_uuid(Uuid::nil())
    }
}
impl<K> fmt::Display for Id<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.uuid.hyphenated().fmt(f)
    }
}
impl<K> fmt::Debug for Id<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a UUID")]
pub struct NotAnId {
    text: String,
}

impl<K> FromStr for Id<K> {
    type Err = NotAnId;

    fn from_str(text: &str) -> Result<Self, NotAnId> {
        Uuid::try_parse(text).map(Self::from_uuid).map_err(|_| NotAnId { text: text.chars().take(64).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_ids_depend_on_purpose_and_part_boundaries() {
        let id = |purpose, parts: &[&[u8]]| PlacementId::derive(purpose, parts);
        assert_eq!(id("a", &[b"xy"]), id("a", &[b"xy"]));
        assert_ne!(id("a", &[b"xy"]), id("b", &[b"xy"]));
        assert_ne!(id("a", &[b"xy"]), id("a", &[b"x", b"y"]));
    }

    #[test]
    fn derived_ids_are_version_4_uuids() {
        assert_eq!(DiskId::derive("disk", &[b"1"]).uuid().get_version_num(), 4);
    }
}
