//! Records the measured sizes of leaves that guests write or have written.

use crate::apply::ApplyContext;
use crate::command::Measurement;
use crate::measurement::measured_volume;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::events::Kind;
use crate::tables::reply::Reply;
use sdm_proto::refusal::Refusal;

/// Skips measurements that are void, and those beyond the work of one entry. Their leaves are measured again later.
pub(in crate::apply) fn record_measurements(
    state: &mut State,
    context: &mut ApplyContext,
    measurements: &[Measurement],
) -> Result<Reply, Refusal> {
    state.refuse_suspended()?;
    let most = usize::try_from(state.meta.settings.work_per_entry).unwrap_or(usize::MAX);
    for measurement in measurements.iter().take(most) {
        let Some(volume) = measured_volume(state, measurement) else { continue };
        let leaf = measurement.leaf;
        let size = volume.virtual_size;
        state.put_volume(volume);
        if let Some(disk) = state.disks.get(&leaf.disk).filter(|disk| disk.unmeasured_since.is_some()).cloned() {
            state.put_disk(Disk { unmeasured_since: None, ..disk });
        }
        if size != leaf.virtual_size {
            let text = format!("grown on its host from {} to {size} bytes", leaf.virtual_size);
            state.emit_event(Kind::DiskChanged, state.disk_label(leaf.disk), None, text);
            state.project(context, leaf.placement);
        }
    }
    Ok(Reply::Done)
}
