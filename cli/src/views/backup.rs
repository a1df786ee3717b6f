//! Text and JSON forms of a scheduled backup.

use super::list::Row;
use crate::output::age_text;
use crate::output::bytes_text;
use crate::output::one_line;
use crate::output::utc_text;
use sdm_proto::feature_level::FEATURE_LEVEL_MIN;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::cmp::Reverse;
use std::path::Path;

#[derive(Serialize)]
pub struct BackupView {
    member: String,
    /// The path on the member's host.
    file: String,
    /// In UTC.
    created: String,
    age_ms: u64,
    /// Index of the last log entry in the backup.
    index: u64,
    bytes: u64,
}

impl BackupView {
    /// Whether the status includes backups. A member of the first release omits those of the others too.
    #[must_use]
    pub fn are_reported(status: &v1::GetStatusResponse) -> bool {
        let is_first_release = |member: &v1::Member| member.feature_level_max == FEATURE_LEVEL_MIN;
        !status.members.iter().any(|member| member.name == status.answered_by && is_first_release(member))
    }

    /// The backups of all these members, newest first.
    #[must_use]
    pub fn all(members: &[v1::MemberBackups]) -> Vec<Self> {
        let mut all = Vec::new();
        for backups in members {
            all.extend(backups.files.iter().map(|file| Self {
                member: backups.member.clone(),
                file: Path::new(&backups.directory).join(&file.name).display().to_string(),
                created: utc_text(file.created_unix_ms),
                age_ms: file.age_ms,
                index: file.index,
                bytes: file.bytes,
            }));
        }
        all.sort_by_key(|backup| (Reverse(backup.index), backup.age_ms));
        all
    }

    #[must_use]
    pub fn summary(&self) -> String {
        one_line(&format!("{} ago, revision {}, on {}: {}", age_text(self.age_ms), self.index, self.member, self.file))
    }
}

impl Row for BackupView {
    const HEADINGS: &'static [&'static str] = &["MEMBER", "CREATED", ">AGE", ">REVISION", ">SIZE", "!FILE"];
    const EMPTY_TEXT: &'static str = "No scheduled backups of the cluster's records; a member takes the first one a minute after it starts. For VMs: sdm vm backups";

    fn cells(&self) -> Vec<String> {
        vec![
            self.member.clone(),
            self.created.clone(),
            age_text(self.age_ms),
            self.index.to_string(),
            bytes_text(self.bytes),
            one_line(&self.file),
        ]
    }
}
