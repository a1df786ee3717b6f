//! On the leader, begins the merges of deleted snapshots that are due. `apply` checks each proposal again.

use std::time::Duration;

use sdm_proto::ids::VolumeId;
use sdm_proto::runtime::unix_ms;
use sdm_state::Command;
use sdm_state::pending_merges::due_merge;
use sdm_state::pending_merges::volumes_from;

use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::disk_files::require_no_hidden_writer;
use crate::request::measure;

const PAUSE: Duration = Duration::from_secs(1);
/// Keeps a round short, however many snapshots wait for their clones.
const VOLUMES_PER_ROUND: usize = 1000;

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let rounds = async {
        let mut first = VolumeId::default();
        loop {
            tokio::time::sleep(PAUSE).await;
            let is_leader = core.leadership().borrow().own.is_some();
            if is_leader {
                first = round(&core, first).await;
            }
        }
    };
    core.closing().run_until_cancelled(rounds).await;
}

/// Begins at most one merge. Returns the volume with which the next round starts.
async fn round(core: &Core, first: VolumeId) -> VolumeId {
    let view = core.view();
    let state = &view.state;
    let due = volumes_from(state, first).take(VOLUMES_PER_ROUND).find_map(|row| Some((row.id, due_merge(state, row)?)));
    let Some((volume, spec)) = due else {
        return volumes_from(state, first).nth(VOLUMES_PER_ROUND).map(|row| row.id).unwrap_or_default();
    };
    let refusal = require_no_hidden_writer(core, state, &spec).await.err();
    measure::before_transaction(core, state, &spec, None).await;
    match Call::begin(core).propose(Command::BeginMerge { volume, unix_ms: unix_ms(), refusal }).await {
        Ok(_) => tracing::info!(event = "merge_proposed", %volume, "proposed the merge of a deleted snapshot"),
        Err(refusal) => tracing::warn!(%volume, %refusal, "cannot begin the merge of a deleted snapshot; trying again"),
    }
    first
}
