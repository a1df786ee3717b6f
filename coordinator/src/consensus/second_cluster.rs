//! Stops a cluster that was bootstrapped by mistake.
//!
//! A member that is started with `--bootstrap` on an emptied or unmounted data directory founds a second cluster at its
//! old address. Clients could then get locks from both clusters. The first cluster keeps calling that address, which
//! reveals the mistake.

use crate::consensus::core::Core;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The age on the cluster clock up to which a cluster may be a mistake. A wrong address in another cluster's
/// configuration must not stop an older one.
const YOUNG_MS: u64 = 10 * 60 * 1000;

/// Handles a call from another cluster that expects its member `addressee` here. Stops this member if its own cluster
/// is young, has no other member and has no storage.
pub(crate) fn on_foreign_call(core: &Core, addressee: &str, cause: &Refusal) {
    let state = &core.view().state;
    let alone = {
        // The applied state of a new member may date from when its cluster had one member.
        let leadership = core.inner.leadership.borrow();
        leadership.own.is_some() && leadership.raft_members.len() == 1
    };
    if !alone || state.members.len() != 1 || !state.domains.is_empty() || state.meta.clock_ms > YOUNG_MS {
        tracing::warn!("another cluster expects its {addressee} at this address: {}", cause.message);
        return;
    }
    let message = format!(
        "this member bootstrapped a new cluster at an address where another cluster expects its {addressee}: {}",
        cause.message
    );
    core.inner.stop_reason.set(Refusal::new(Class::Precondition, Reason::SecondCluster, message).hint(
        "if this host's member lost its data directory, start it on an empty one with --join ADDR and without \
         --bootstrap; to create a new cluster, use another port, or first remove that member from the other cluster \
         (`sdm member list` there shows its id and name)",
    ));
}
