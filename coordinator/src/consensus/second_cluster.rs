//! Reports calls from another cluster, and stops a cluster that was bootstrapped by mistake.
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

/// How long `sdm status` shows the last call.
const SHOWN_MS: u64 = 60_000;

/// Handles a call from another cluster that expects its member `addressee` here. Stops this member if its own cluster
/// is young, was not restored, and has no other member and no storage.
pub(crate) fn on_foreign_call(core: &Core, addressee: &str, cause: &Refusal) {
    let state = &core.view().state;
    let alone = {
        // The applied state of a new member may date from when its cluster had one member.
        let leadership = core.inner.leadership.borrow();
        leadership.own.is_some() && leadership.raft_members.len() == 1
    };
    let is_restored = state.meta.restored.is_some();
    if is_restored || !alone || state.members.len() != 1 || !state.domains.is_empty() || state.meta.clock_ms > YOUNG_MS
    {
        let name = core.member_name();
        let cause = cause.message.as_str();
        let message =
            format!("another cluster expects its {addressee:.64} at the address of member {name}: {cause:.512}");
        let hint = if is_restored {
            "members from before the restore may be running: stop and disable them, and move their data directories away"
        } else {
            "stop that cluster, or remove the member from it: `sdm member list` there shows its id and name"
        };
        let problem = Refusal::new(Class::Precondition, Reason::SecondCluster, &*message).hint(hint);
        return core.inner.observations.record(&message, &problem, core.clock().now_ms(), SHOWN_MS);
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
