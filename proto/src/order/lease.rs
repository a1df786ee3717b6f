//! The sanlock lease that an order holds while it writes.

use serde::Deserialize;
use serde::Serialize;
use std::path::PathBuf;
use uuid::Uuid;

/// A domain's lockspace, as one host joins it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lockspace {
    /// Also the name of the lockspace.
    pub domain: Uuid,
    /// The directory that contains the domain's directory, or the first LUN.
    pub path: PathBuf,
    pub host_id: u32,
    /// Set for a block domain: the offset of the lockspace on the LUN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
}

impl Lockspace {
    pub fn file(&self) -> PathBuf {
        match self.offset {
            Some(_) => self.path.clone(),
            None => self.path.join(format!("{}/dom_md/ids", self.domain)),
        }
    }
}

/// A lease that an order must hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub lockspace: Lockspace,
    /// The generation of the host id that the cluster recorded with the work.
    pub generation: u64,
    pub resource: Resource,
    /// Set for a block domain: the offset of the lease on the lockspace's LUN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
}

/// What a lease protects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    Domain,
    Volume { placement: Uuid, volume: Uuid },
}
