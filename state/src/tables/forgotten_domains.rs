//! Domains that were removed from the catalog without access to their storage. Their metadata still names this cluster,
//! so a domain that reappears must be refused: its contents can no longer be trusted.

use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::names::Name;
use serde::Deserialize;
use serde::Serialize;

/// Row limit, ten times the domain limit. Rows are never evicted, because they never become obsolete.
pub(crate) const FORGOTTEN_MAX: usize = 10_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Forgotten {
    pub domain: DomainId,
    /// The domain's last name.
    pub name: Name,
    /// The domain's last path.
    pub path: String,
    /// When, on the cluster's clock.
    pub at_ms: u64,
    /// The operator, for display.
    pub by: String,
    pub reason: String,
    pub txn: TxnId,
}
