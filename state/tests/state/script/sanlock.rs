//! Script commands for SANLock. Each prints the last transaction, the attempts, and the leases with their outlook.

use super::Script;
use super::operators::seconds;
use crate::world::enable_sanlock;
use crate::world::lease_held;
use sdm_state::plan::shared_storage::leases;
use sdm_state::shared_storage::forecasts;
use sdm_state::tables::shared_storage::leases::HostState;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::shared_storage::leases::Sanlock;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use std::fmt::Write as _;

impl Script {
    /// Returns `None` for other commands.
    pub(super) fn sanlock(&mut self, words: &[&str]) -> Option<String> {
        let ["sanlock", words @ ..] = words else { return None };
        let domain = self.domain(words.get(1).copied().unwrap_or("none"));
        let number = |word: &str| word.parse::<u64>().expect("a number");
        match *words {
            ["on", _] => self.last = Some(self.world.begin(enable_sanlock(domain))),
            ["on", _, timeout] => {
                let sanlock = Sanlock { io_timeout_s: u32::try_from(seconds(timeout) / 1000).expect("a timeout") };
                self.last = Some(self.world.begin(Spec::Domain(DomainChange::EnableSanlock { domain, sanlock })));
            }
            ["off", _] => self.last = Some(self.world.begin(Spec::Domain(DomainChange::DisableSanlock { domain }))),
            ["join", _, worker, generation] => self.world.join(worker, domain, number(generation), true),
            ["fail", _, worker] => self.world.fail_to_join(worker, domain),
            ["view", _, observer, worker, generation, state] => {
                let (state, dead_at_ms) = match state {
                    "live" => (HostState::Live, 0),
                    "dead" => (HostState::Dead, 0),
                    left => (HostState::Silent, seconds(left)),
                };
                self.world.see(
                    observer,
                    domain,
                    worker,
                    HostView { generation: number(generation), state, dead_at_ms },
                );
            }
            ["held"] => self.world.end_attempt(self.last.expect("a transaction"), Some(lease_held())),
            ["show"] => {}
            _ => panic!("no command {words:?}"),
        }
        let mut out = String::new();
        self.outcome(&mut out);
        let state = &self.world.state;
        for (_, worker, lease) in leases::holders(state) {
            let (name, host) = (state.worker_label(worker), lease.host);
            _ = writeln!(out, "    lease of {name}: host {}, generation {}", host.id, host.generation);
        }
        for (_, _, lease) in leases::lost_holders(state) {
            _ = writeln!(out, "    {}", forecasts::forecast(state, lease).describe(state.meta.clock_ms));
        }
        Some(out)
    }
}
