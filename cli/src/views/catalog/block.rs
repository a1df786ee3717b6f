//! The text forms of a block domain's LUNs, slots and blocked space.

use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::one_line;
use crate::output::or_dash;
use sdm_proto::wire::v1;

type Field = (&'static str, String);

pub(in crate::views) fn layout_fields(block: &v1::BlockStorage) -> Vec<Field> {
    let mut fields: Vec<Field> = Vec::new();
    for lun in &block.luns {
        fields.push(("LUN", format!("{}   {}   WWID {}", lun.path, bytes_text(lun.bytes), or_dash(&lun.wwid))));
        if !lun.other_path_workers.is_empty() {
            fields.push(("", format!("found by its WWID at another path on {}", lun.other_path_workers.join(", "))));
        }
        // A member of release 0.3 sends no state.
        if !["", "active"].contains(&lun.state.as_str()) {
            let more = if lun.disk_count > lun.disks.len() as u64 { ", ..." } else { "" };
            let disks = lun.disks.join(", ");
            let used = bytes_text(lun.used_bytes);
            fields.push((
                "",
                format!("{}; {used} are in use; disks ({}): {}{more}", lun.state, lun.disk_count, or_dash(&disks)),
            ));
        }
    }
    fields.extend([("extent size", bytes_text(block.extent_bytes)), ("volume slots", block.slots_text())]);
    for (setting, is_on) in [("discard", block.discard), ("erase", block.erase)] {
        fields.push((setting, if is_on { "on" } else { "off" }.to_owned()));
    }
    for reserve in &block.reserves {
        let size = format!("{} of {}", bytes_text(reserve.bytes), bytes_text(reserve.target_bytes));
        fields.push(("reserve", format!("{size} on host {}", reserve.worker)));
    }
    if let Some(v1::ScsiFencing { state, problem, keys }) = &block.fencing {
        let with_problem = |text: String, problem: &str| {
            if problem.is_empty() { text } else { format!("{text}: {}", one_line(problem)) }
        };
        fields.push(("storage fencing", with_problem(state.clone(), problem)));
        for key in keys {
            let text = format!("{} of host {}, {}", key.key, key.worker, key.state);
            fields.push(("key", with_problem(text, &key.error)));
        }
    }
    for warning in &block.warnings {
        fields.push(("warning", format!("{} [{}]", one_line(&warning.message), warning.code)));
        fields.push(("", format!("-> {}", one_line(&warning.hint))));
    }
    fields
}

/// The second line says how to free the space.
pub(in crate::views) fn blocked_fields(space: &v1::BlockedSpace) -> [Field; 2] {
    let v1::BlockedSpace { domain, cause, hint, .. } = space;
    let text = format!("{} of {domain}, for {}: {cause}", space.amount_text(), age_text(space.age_ms));
    [("blocked", text), ("", format!("-> {hint}"))]
}
