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
}

impl Location {
    /// Where hosts find the volumes of a placement.
    #[must_use]
    pub fn placement_path(&self, domain: DomainId, placement: impl fmt::Display) -> String {
        match self {
            Self::File { path, .. } => format!("{}/{domain}/images/{placement}", path.trim_end_matches('/')),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { path, .. } => formatter.write_str(path),
        }
    }
}
