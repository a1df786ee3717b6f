//! Domains that were removed from the catalog without access to their storage. Their metadata still names this cluster,
//! so a domain that reappears must be refused: its contents can no longer be trusted.

use crate::state::State;
use crate::tables::domain_catalog::IMPORT_CHAIN_HINT;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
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

impl State {
    /// Returns `DOMAIN_FORGOTTEN` if the domain was forgotten.
    pub fn refuse_forgotten(&self, domain: DomainId) -> Result<(), Refusal> {
        let Some(row) = self.forgotten.get(&domain) else { return Ok(()) };
        let seconds = self.meta.clock_ms.saturating_sub(row.at_ms) / 1000;
        let by = if row.by.is_empty() { String::new() } else { format!(" by {}", row.by) };
        let message = format!(
            "domain {domain} ({}) was forgotten {seconds} s ago{by} ({}): the cluster no longer knows which \
                 of its files hold the current data of its disks",
            row.name, row.reason
        );
        Err(Refusal::new(Class::Precondition, Reason::DomainForgotten, message)
            .hint(format!(
                "the domain's files are unchanged; for each disk that you still need, {IMPORT_CHAIN_HINT}; then remove \
                 the domain's directory manually"
            ))
            .blocker("transaction", row.txn.to_string(), "forgot the domain"))
    }
}
