//! The text forms of a replica and its points.

use sdm_proto::wire::v1;
use serde::Serialize;

use super::cells::limit_text;
use super::cells::time_text;
use super::list::Row;
use super::list::fields_text;
use super::list::table_of;
use super::list::unless_empty;
use crate::output::Report;
use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::or_dash;

pub fn schedule_text(replica: &v1::Replica) -> String {
    let (Some(settings), Some(next_ms)) = (&replica.settings, replica.next_sync_in_ms) else {
        return "none".to_owned();
    };
    let (every, at, zone) = (age_text(settings.every_seconds() * 1000), settings.at_seconds(), settings.time_zone());
    format!("every {every} from {:02}:{:02} {zone}; the next sync is in {}", at / 3600, at / 60 % 60, age_text(next_ms))
}

impl Row for v1::Replica {
    const HEADINGS: &'static [&'static str] =
        &["NAME", "STATE", "DOMAIN", ">POINTS", ">AGE", ">NEXT", ">ALLOCATED", "DISKS"];
    const EMPTY_TEXT: &'static str =
        "No replicas found. Create one with: sdm replica create NAME --disks DISK --to DOMAIN";

    fn cells(&self) -> Vec<String> {
        let [age, next] = [self.age_ms, self.next_sync_in_ms].map(|ms| or_dash(&ms.map(age_text).unwrap_or_default()));
        let disks: Vec<&str> = self.disks.iter().map(|disk| disk.source.as_str()).collect();
        vec![
            self.name.clone(),
            self.state.clone(),
            self.domain.clone(),
            self.points.len().to_string(),
            age,
            next,
            bytes_text(self.allocated_bytes),
            disks.join(","),
        ]
    }
}

impl Row for v1::ReplicaPoint {
    const HEADINGS: &'static [&'static str] = &["POINT", "CREATED", ">ALLOCATED", "FROZEN", "METHOD"];

    fn cells(&self) -> Vec<String> {
        let frozen = self.frozen.map_or("-", |frozen| if frozen { "yes" } else { "no" });
        let why = if self.method_reason.is_empty() { String::new() } else { format!(": {}", self.method_reason) };
        vec![
            self.name.clone(),
            time_text(self.created_unix_ms),
            bytes_text(self.allocated_bytes),
            frozen.to_owned(),
            format!("{}{why}", self.method),
        ]
    }
}

#[derive(Serialize)]
#[serde(transparent)]
pub struct ReplicaDetail(pub v1::Replica);

impl Report for ReplicaDetail {
    fn text(&self) -> String {
        let replica = &self.0;
        let (settings, last) =
            (replica.settings.clone().unwrap_or_default(), replica.last_task.clone().unwrap_or_default());
        let mut fields =
            vec![("name", replica.name.clone()), ("state", replica.state.clone()), ("domain", replica.domain.clone())];
        fields.extend(
            replica
                .disks
                .iter()
                .map(|disk| ("disk", format!("{} ({}), stored in {}", disk.source, disk.format, or_dash(&disk.disk)))),
        );
        fields.extend([
            ("schedule", schedule_text(replica)),
            ("keep", settings.keep().to_owned()),
            ("limit", limit_text(settings.limit_bytes_per_second())),
            ("anchor", if settings.anchor() { "yes" } else { "no" }.to_owned()),
            ("newest point", replica.age_ms.map_or("none".to_owned(), |ms| format!("{} old", age_text(ms)))),
            ("allocated", bytes_text(replica.allocated_bytes)),
        ]);
        fields.extend(replica.task.as_ref().and_then(|task| unless_empty("transaction", &task.transaction_id)));
        for (label, error) in [("last error", &last.error), ("cleanup error", &last.cleanup_error)] {
            let Some(error) = error else { continue };
            fields.push((label, format!("{} [{}]", error.message, error.reason)));
            fields.extend(unless_empty("hint", &error.hint));
        }
        fields.extend(
            replica.diverged.then(|| ("diverged", "points before the last comparison may have wrong data".to_owned())),
        );
        let points =
            if replica.points.is_empty() { String::new() } else { format!("\n{}", table_of(&replica.points).render()) };
        fields_text(&fields) + &points
    }
}
