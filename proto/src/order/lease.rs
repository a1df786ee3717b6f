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
    /// The directory that contains the domain's directory.
    pub path: PathBuf,
    pub host_id: u32,
}

impl Lockspace {
    pub fn file(&self) -> PathBuf {
        self.path.join(format!("{}/dom_md/ids", self.domain))
    }
}

/// A lease that an order must hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub lockspace: Lockspace,
    /// The generation of the host id that the cluster recorded with the work.
    pub generation: u64,
    pub resource: Resource,
}

/// What a lease protects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    Domain,
    Volume { placement: Uuid, volume: Uuid },
}
