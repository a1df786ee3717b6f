//! The text of values that several views show.

use crate::output::or_dash;
use sdm_proto::human::known_utc_text;
use sdm_proto::values::Rate;
use sdm_proto::values::labels;
use sdm_proto::wire::v1;
use std::collections::HashMap;

/// The state of a disk, a snapshot or a volume.
pub(super) fn legality(legal: bool, health: Option<&v1::Health>) -> String {
    if !legal {
        return "illegal".to_owned();
    }
    if health.is_some_and(v1::Health::is_damaged) { "damaged" } else { "legal" }.to_owned()
}

/// A member before release 0.6 reports no health.
pub(super) fn health_word(health: Option<&v1::Health>) -> String {
    health.map_or("unknown", |health| &health.state).to_owned()
}

/// The health with its evidence, or with its cause and remedy.
pub(super) fn health_fields(health: Option<&v1::Health>) -> Vec<(&'static str, String)> {
    let Some(health) = health else { return Vec::new() };
    let v1::Health { state, evidence, checked_unix_ms, code, message, hint } = health;
    if !message.is_empty() {
        return vec![("health", format!("{state}: {message} [{code}]")), ("remedy", hint.clone())];
    }
    let text = match (evidence.is_empty(), *checked_unix_ms) {
        (true, _) => format!("{state}: there is no recent reading"),
        (false, 0) => format!("{state} ({evidence}, now)"),
        (false, at_ms) => format!("{state} ({evidence}, {})", time_text(at_ms)),
    };
    vec![("health", text)]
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
