//! Status warnings about scheduled backups. Members that take none, such as those of the first release, cause none.

use crate::services::cluster::status_checks::push_warnings;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;

pub(crate) fn backup_checks(members: &[v1::MemberBackups], checks: &mut Vec<v1::HealthCheck>) {
    let failed = members.iter().filter(|backups| !backups.error.is_empty()).map(|backups| {
        let v1::MemberBackups { member, directory, error, .. } = backups;
        let message = format!("the last scheduled backup of member {member} to {directory} failed: {error}");
        let hint = "check the directory's free space, permissions and mount, or change --backup-dir; the member \
                    retries within a minute";
        (message, hint.to_owned())
    });
    push_warnings(checks, Reason::BackupFailed, failed.collect());
    if !members.is_empty() && members.iter().all(|backups| backups.overdue) {
        let message = match members.iter().flat_map(|backups| &backups.files).map(|file| file.age_ms / 1000).min() {
            Some(seconds @ 0..7200) => format!("the newest scheduled backup is {seconds} s old"),
            Some(seconds) => format!("the newest scheduled backup is {} hours old", seconds / 3600),
            None => "no reachable member has a scheduled backup".to_owned(),
        };
        let hint = "scheduled backups need a quorum and a writable directory; until they resume, run: sdm backup \
                    create FILE --stale";
        push_warnings(checks, Reason::BackupOld, vec![(message, hint.to_owned())]);
    }
}
