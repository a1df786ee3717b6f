//! The lock table. A lock set is granted atomically and never extended. It waits only for conflicting holders and
//! earlier conflicting waiters, which prevents deadlock, starvation and convoys behind a hung domain.

use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// How a resource is locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Mode {
    /// The owner will read a child resource.
    IntentShared,
    /// The owner will modify a child resource.
    IntentExclusive,
    /// Reads.
    Shared,
    /// Changes.
    Exclusive,
}

impl Mode {
    /// Whether two owners may hold the resource in these modes together.
    #[must_use]
    pub fn agrees_with(self, other: Self) -> bool {
        use Mode::Exclusive;
        use Mode::IntentExclusive;
        use Mode::Shared;
        !matches!(
            (self, other),
            (Exclusive, _) | (_, Exclusive) | (IntentExclusive, Shared) | (Shared, IntentExclusive)
        )
    }

    /// The weakest mode that allows what both allow (IX and S make X: there is no SIX here).
    #[must_use]
    pub fn joined_with(self, other: Self) -> Self {
        use Mode::Exclusive;
        use Mode::IntentExclusive;
        use Mode::Shared;
        match (self, other) {
            (IntentExclusive, Shared) | (Shared, IntentExclusive) => Exclusive,
            (a, b) => a.max(b),
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::IntentShared => "IS",
            Self::IntentExclusive => "IX",
            Self::Shared => "S",
            Self::Exclusive => "X",
        })
    }
}

/// What can be locked. Volumes are locked through their disk.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    Domain(DomainId),
    Disk(DiskId),
    /// A name that is being assigned ("disk/web-01", "domain/nfs2", "path//srv/a").
    Name(String),
    /// A user-defined resource.
    User(String),
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Domain(id) => write!(f, "domain/{id}"),
            Self::Disk(id) => write!(f, "disk/{id}"),
            Self::Name(name) => write!(f, "name/{name}"),
            Self::User(name) => write!(f, "user/{name}"),
        }
    }
}

/// Who holds a lock set or waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Owner {
    /// A client's session.
    Session(u64),
    Txn(TxnId),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LockSet {
    /// The index of the requesting entry, which is also the position in every queue.
    pub id: u64,
    pub owner: Owner,
    /// One combined mode per resource.
    pub resources: BTreeMap<Resource, Mode>,
    /// The purpose, for display.
    pub why: Text,
    /// When it was asked for, on the cluster's clock.
    #[serde(rename = "asked_ms")]
    pub requested_ms: u64,
    /// When the wait times out.
    pub deadline_ms: u64,
    /// Set once it is held.
    pub granted: Option<Granted>,
    /// For a session's lock set, the transaction that runs under it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub txn: Option<TxnId>,
}

/// The grant of a lock set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Granted {
    /// Fencing token.
    pub token: Token,
    pub at_ms: u64,
}

/// Combines the requested modes of each resource.
pub fn joined(resources: impl IntoIterator<Item = (Resource, Mode)>) -> BTreeMap<Resource, Mode> {
    let mut set: BTreeMap<Resource, Mode> = BTreeMap::new();
    for (resource, mode) in resources {
        set.entry(resource).and_modify(|have| *have = have.joined_with(mode)).or_insert(mode);
    }
    set
}

/// Limit of blockers in a refusal, which is stored with the transaction and must fit into response headers.
pub const BLOCKERS_SHOWN: usize = 8;

/// Maximum number of resources named in a message.
const RESOURCES_SHOWN: usize = 3;

impl LockSet {
    /// Lists the first few resources.
    #[must_use]
    pub fn describe_resources(&self) -> String {
        describe_resources(self.resources.keys())
    }
}

/// Lists the first few resources.
pub fn describe_resources<'a>(resources: impl ExactSizeIterator<Item = &'a Resource>) -> String {
    let more = resources.len().saturating_sub(RESOURCES_SHOWN);
    let mut words: Vec<String> = resources.take(RESOURCES_SHOWN).map(Resource::to_string).collect();
    if more > 0 {
        words.push(format!("{more} more"));
    }
    words.join(", ")
}

/// A resource whose waiters were not all checked after a release, because the work per entry is limited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unsettled {
    pub resource: Resource,
    /// The first lock set that has not been checked.
    pub from: u64,
    /// Another lock was released during the scan, so the scan must be repeated.
    pub again: bool,
}
