//! Script commands for block domains.

use super::Script;
use super::size_word;
use crate::world::block::create_block;
use sdm_state::shared_storage::block;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;

impl Script {
    /// `block DOMAIN DEVICE...` and `extend DOMAIN DEVICE...`.
    pub(super) fn block_spec(&self, words: &[&str]) -> Spec {
        let devices = words[2..].iter().map(ToString::to_string).collect();
        if words[0] == "block" {
            return create_block(words[1], devices, 8);
        }
        Spec::Domain(DomainChange::Extend { domain: self.domain(words[1]), devices })
    }

    /// Prints the space of a domain, and the extents of each volume.
    pub(super) fn extents(&mut self, domain: &str) -> String {
        let (state, domain) = (self.world.state.clone(), self.domain(domain));
        let capacity = block::capacity(&state, domain).expect("a block domain");
        let mut out = format!("  {} of {} free\n", size_word(capacity.free_bytes), size_word(capacity.total_bytes));
        for row in state.allocations.values().filter(|row| row.domain == domain).map(|row| &row.allocation) {
            let runs: Vec<_> = row.runs.iter().map(|run| run.extents()).collect();
            out += &format!("    {}: slot {}, extents {runs:?}\n", self.volume_label(row.volume), row.slot);
        }
        for blocked in block::blocked_space(&state, domain) {
            out += &format!("  {} blocked by {}\n", size_word(blocked.bytes), state.worker_label(blocked.worker));
        }
        out
    }
}
