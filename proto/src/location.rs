//! Where a storage domain is. Code that depends on the kind of domain matches on [`Location`], so the compiler finds
//! all of it when a kind is added.

use crate::ids::DomainId;
use serde::Deserialize;
use serde::Serialize;
use std::fmt;

/// Rows flatten it into their own fields and store no tag, so each variant needs a field that no other one has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Location {
    /// A directory that is named after the domain's id.
    File {
        /// The parent of that directory.
        path: String,
        /// Whether the path need not be a mount point.
        local: bool,
    },
    /// A volume group on shared LUNs.
    Block {
        /// The first LUN, whose header names the others.
        device: String,
    },
}

impl Location {
    /// What a worker opens first, and what its `--reach` must cover.
    #[must_use]
    pub fn path(&self) -> &str {
        match self {
            Self::File { path, .. } | Self::Block { device: path } => path,
        }
    }

    #[must_use]
    pub fn is_block(&self) -> bool {
        match self {
            Self::File { .. } => false,
            Self::Block { .. } => true,
        }
    }

    /// What messages call the storage of a placement.
    #[must_use]
    pub fn placement_noun(&self) -> &'static str {
        if self.is_block() { "placement" } else { "directory" }
    }

    /// Where hosts find the volumes of a placement. Those of a block domain have no path.
    #[must_use]
    pub fn placement_path(&self, domain: DomainId, placement: impl fmt::Display) -> Option<String> {
        match self {
            Self::File { path, .. } => Some(format!("{}/{domain}/images/{placement}", path.trim_end_matches('/'))),
            Self::Block { .. } => None,
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.path())
    }
}
