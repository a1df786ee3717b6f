//! The text of values that several views show.

use crate::output::or_dash;
use sdm_proto::human::known_utc_text;
use sdm_proto::values::Rate;
use sdm_proto::values::labels;
use sdm_proto::wire::v1;
use std::collections::HashMap;

pub(super) fn legality(legal: bool) -> String {
    if legal { "legal" } else { "illegal" }.to_owned()
}

pub(super) fn time_text(unix_ms: u64) -> String {
    or_dash(&known_utc_text(unix_ms).unwrap_or_default())
}

/// The API writes "no limit" as 0.
pub(super) fn limit_text(bytes_per_second: u64) -> String {
    if bytes_per_second == 0 { "none".to_owned() } else { Rate(bytes_per_second).to_string() }
}

pub(super) fn labels_text(labels: &HashMap<String, String>) -> String {
    or_dash(&labels::labels_text(&labels.clone().into_iter().collect()))
}

/// The path of a disk, a snapshot or a volume.
pub(super) fn path_text(path: &str) -> String {
    if path.is_empty() { "none (block domain)" } else { path }.to_owned()
}

pub(super) fn reference_text(disk: &v1::DiskReference) -> String {
    if disk.name.is_empty() { format!("{} (deleted)", disk.id) } else { disk.name.clone() }
}
