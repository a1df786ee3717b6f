//! The status warnings about block domains, and the notice about draining LUNs.

use super::status_checks::push_findings;
use crate::present;
use crate::present::health::block_domains;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_state::State;

pub(super) fn block_checks(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    push_findings(checks, state.domains.values().flat_map(|domain| block_domains::findings(state, domain)));
}

pub(super) fn draining_notices(state: &State) -> Vec<v1::HealthCheck> {
    let mut notices = Vec::new();
    for domain in state.domains.values().filter(|domain| !domain.state.is_hidden()) {
        let Some(block) = &domain.block else { continue };
        for lun in &block.layout.luns {
            if block.closed_lun(&lun.wwid).is_some() && !block.is_missing(&lun.wwid) {
                let message = format!("LUN {} of domain {} is draining, and takes no new data", lun.path, domain.name);
                let drain = format!("sdm domain drain {} --device {}", domain.name, shell_word(&lun.path));
                let hint = format!("finish with `{drain}`, or add --cancel to use the LUN again");
                notices.push(present::check(Reason::LunDraining, "info", message, hint));
            }
        }
    }
    notices
}
