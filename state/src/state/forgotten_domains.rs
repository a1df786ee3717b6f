//! Refuses a forgotten domain that reappears.

use crate::state::State;
use sdm_proto::ids::DomainId;
use sdm_proto::ovirt::IMPORT_CHAIN_HINT;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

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

    /// Like `refuse_forgotten`, for a block domain. The row does not record the domain's kind.
    pub fn refuse_forgotten_luns(&self, domain: DomainId) -> Result<(), Refusal> {
        let hint = "the LUNs are unchanged; accept a copy under a new id with `sdm domain accept NAME --clone \
                    --device PATH`, or copy the disks out with `sdm offline recover`; if they are detached, first \
                    attach them in another cluster";
        self.refuse_forgotten(domain).map_err(|refusal| refusal.hint(hint))
    }
}
