//! The domain mark `dom_md/.sdm`, which records the cluster and epoch that own a domain.

use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainIdentity {
    pub pool: Uuid,
    pub cluster: Uuid,
    /// The cluster's epoch when it took the domain.
    pub epoch: u64,
    pub domain: Uuid,
    /// The token of the step that made it, or attached it.
    pub token: String,
    /// Set by a detach. The other fields then describe the last owner.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub released: bool,
    /// Pools that had it before, whose placements may still be in it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_pools: Vec<Uuid>,
    /// The hex BLAKE3 of the catalog that the last detach wrote. An attach succeeds only if it has read this catalog.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub catalog_blake3: String,
}

/// Precedes the hash after a detach that removed the placements' marks. A worker of the first release, which would not
/// restore them, then refuses the attach.
pub(crate) const MARKS_REMOVED: &str = "unmarked-";

impl DomainIdentity {
    /// The hash that an attach must present.
    pub(crate) fn catalog_hash(&self) -> &str {
        self.catalog_blake3.strip_prefix(MARKS_REMOVED).unwrap_or(&self.catalog_blake3)
    }
}
