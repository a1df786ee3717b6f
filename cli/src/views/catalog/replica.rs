//! The text forms of a replica and its points.

use crate::views::cells::health_fields;
use crate::views::cells::health_word;
use crate::views::list::omitted_text;
use sdm_proto::wire::v1;
use serde::Serialize;

use crate::output::Report;
use crate::output::Table;
use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::or_dash;
use crate::views::cells::limit_text;
use crate::views::cells::time_text;
use crate::views::list::Row;
use crate::views::list::fields_text;
use crate::views::list::unless_empty;

pub fn schedule_text(replica: &v1::Replica) -> String {
    match (&replica.settings, replica.next_sync_in_ms) {
        (Some(settings), Some(next_ms)) => interval_and_next_text(settings, next_ms),
        _ => "none".to_owned(),
    }
}

pub fn interval_and_next_text(settings: &v1::ReplicaSettings, next_ms: u64) -> String {
    let every = age_text(settings.every_seconds() * 1000);
    let hour = settings.at_seconds() / 3600;
    let minute = settings.at_seconds() / 60 % 60;
    let zone = settings.time_zone();
    format!("every {every} from {hour:02}:{minute:02} {zone}; the next one is in {}", age_text(next_ms))
}

fn is_copied(disk: &v1::ReplicaDisk) -> bool {
    disk.standing != "dropped" && disk.standing != "retired"
}

/// The present name of the source, or else the one that it had when the replica got it.
fn source_name(disk: &v1::ReplicaDisk) -> &str {
    if disk.source_name.is_empty() { &disk.source } else { &disk.source_name }
}

impl Row for v1::Replica {
    const HEADINGS: &'static [&'static str] =
        &["NAME", "STATE", "HEALTH", "DOMAIN", ">POINTS", ">AGE", ">NEXT", ">ALLOCATED", "~DISKS"];
    const EMPTY_TEXT: &'static str =
        "No replicas found. Create one with: sdm replica create NAME --disks DISK --to DOMAIN";

    fn cells(&self) -> Vec<String> {
        let [age, next] = [self.age_ms, self.next_sync_in_ms].map(|ms| or_dash(&ms.map(age_text).unwrap_or_default()));
        let disks: Vec<&str> = self.disks.iter().filter(|disk| is_copied(disk)).map(source_name).collect();
        vec![
            self.name.clone(),
            self.state.clone(),
            health_word(self.health.as_ref()),
            self.domain.clone(),
            self.points.iter().filter(|point| !point.expired).count().to_string(),
            age,
            next,
            bytes_text(self.allocated_bytes),
            disks.join(","),
        ]
    }
}

/// The state of a point's own files: the worst result, and the oldest check.
fn check_text(replica: &v1::Replica, point: &v1::ReplicaPoint) -> String {
    if point.damaged {
        return "damaged".to_owned();
    }
    let files = replica.files.iter().filter(|file| file.point == point.name);
    // `None` is the minimum, so one unchecked file makes the point unchecked.
    match files.map(|file| file.checked_unix_ms).min().flatten() {
        Some(checked_ms) => time_text(checked_ms),
        None => "not yet".to_owned(),
    }
}

fn point_notes(replica: &v1::Replica, point: &v1::ReplicaPoint) -> String {
    let mut notes = Vec::new();
    if point.held {
        notes.push("held".to_owned());
    }
    if point.expired {
        notes.push("expired".to_owned());
    }
    let sources = replica.disks.iter().filter(|disk| disk.standing != "retired").count();
    if !point.disks.is_empty() && point.disks.len() < sources {
        notes.push(format!("only {}", point.disks.join(",")));
    }
    if !point.damaged_sources.is_empty() {
        notes.push(format!("copied from damaged {}", point.damaged_sources.join(",")));
    }
    if !point.missing.is_empty() {
        notes.push(format!("lacks {}", point.missing.join(",")));
    }
    or_dash(&notes.join("; "))
}

fn points_table(replica: &v1::Replica, shows_expired: bool) -> String {
    let mut table = Table::new(&["POINT", "CREATED", ">ALLOCATED", "FROZEN", "VERIFIED", "!NOTES", "~METHOD"]);
    let shown: Vec<_> = replica.points.iter().filter(|point| shows_expired || !point.expired).collect();
    for point in &shown {
        let frozen = point.frozen.map_or("-", |frozen| if frozen { "yes" } else { "no" });
        let why = if point.method_reason.is_empty() { String::new() } else { format!(": {}", point.method_reason) };
        table.row([
            point.name.clone(),
            time_text(point.created_unix_ms),
            bytes_text(point.allocated_bytes),
            frozen.to_owned(),
            check_text(replica, point),
            point_notes(replica, point),
            format!("{}{why}", point.method),
        ]);
    }
    table.render() + &omitted_text(replica.points.len() - shown.len(), "expired point")
}

fn disk_text(disk: &v1::ReplicaDisk) -> String {
    let note = match disk.standing.as_str() {
        "dropped" => "; no longer synced",
        "missing" => "; not in the cluster",
        "retired" => "; an earlier chain",
        _ => "",
    };
    // Points and the options of a restore keep the first name.
    let first_name =
        if source_name(disk) == disk.source { String::new() } else { format!(", {} in the points", disk.source) };
    format!("{} ({}{first_name}), stored in {}{note}", source_name(disk), disk.format, or_dash(&disk.disk))
}

fn interval_text(seconds: u64, otherwise: &str) -> String {
    if seconds == 0 { otherwise.to_owned() } else { age_text(seconds * 1000) }
}

/// The fields that say what needs attention.
fn problems(replica: &v1::Replica) -> Vec<(&'static str, String)> {
    let last = replica.last_task.clone().unwrap_or_default();
    let sync_error = replica.sync_error.clone().or(last.error);
    let mut fields = Vec::new();
    for (label, error) in [
        ("damage", &replica.damage),
        ("split", &replica.split),
        ("last error", &sync_error),
        ("cleanup error", &last.cleanup_error),
    ] {
        let Some(error) = error else { continue };
        fields.push((label, format!("{} [{}]", error.message, error.reason)));
        fields.extend(unless_empty("hint", &error.hint));
    }
    for file in replica.files.iter().filter(|file| file.result == "damaged") {
        fields.push(("damaged file", format!("volume {} of {}: {}", file.volume_id, file.disk, file.message)));
    }
    for omission in &replica.omissions {
        fields.extend([("left out", omission.text.clone()), ("hint", omission.hint.clone())]);
    }
    for id in &replica.held_garbage {
        fields.push((
            "held garbage",
            format!("has the points that a repair has dropped; to delete it: sdm gc unhold {id}"),
        ));
    }
    if replica.diverged {
        fields.push((
            "diverged",
            "the source has lost writes, or points before the last comparison have wrong data".to_owned(),
        ));
    }
    fields
}

#[derive(Serialize)]
#[serde(transparent)]
pub struct ReplicaDetail {
    pub replica: v1::Replica,
    #[serde(skip)]
    pub shows_expired: bool,
}

impl Report for ReplicaDetail {
    fn text(&self) -> String {
        let replica = &self.replica;
        let settings = replica.settings.clone().unwrap_or_default();
        let mut fields =
            vec![("name", replica.name.clone()), ("state", replica.state.clone()), ("domain", replica.domain.clone())];
        fields.extend(health_fields(replica.health.as_ref()));
        fields.extend(unless_empty("directory", &replica.directory));
        if replica.vm.is_empty() {
            fields.extend(unless_empty("vm", &replica.vm_id));
        } else {
            fields.push(("vm", format!("{} ({})", replica.vm, replica.vm_id)));
        }
        fields.extend(replica.disks.iter().map(|disk| ("disk", disk_text(disk))));
        fields.extend(unless_empty("excluded", &replica.excluded.join(", ")));
        fields.extend([
            ("schedule", schedule_text(replica)),
            ("keep", settings.keep().to_owned()),
            ("verify every", interval_text(settings.verify_every_seconds(), "never")),
            ("keep replaced", interval_text(settings.keep_replaced_seconds(), "none")),
            ("limit", limit_text(settings.limit_bytes_per_second())),
            ("anchor", if settings.anchor() { "yes" } else { "no" }.to_owned()),
            ("newest point", replica.age_ms.map_or("none".to_owned(), |ms| format!("{} old", age_text(ms)))),
            ("allocated", bytes_text(replica.allocated_bytes)),
        ]);
        if let Some(unix_ms) = replica.mirrored_unix_ms {
            fields.push(("mirrored", format!("{}, up to point {}", time_text(unix_ms), replica.mirrored_point)));
        }
        if let Some(task) = &replica.task {
            fields.extend(unless_empty("transaction", &task.transaction_id));
        }
        fields.extend(problems(replica));
        let points = if replica.points.is_empty() {
            String::new()
        } else {
            format!("\n{}", points_table(replica, self.shows_expired))
        };
        fields_text(&fields) + &points
    }
}
