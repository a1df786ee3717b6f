//! Validates the options of `sdm coordinator` for scheduled backups.

use sdm_cli::commands::server::args::BackupOptions;
use sdm_cli::output::Failure;
use sdm_cli::values::parse_duration;
use sdm_coordinator::BackupSchedule;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::backup::DEFAULT_DIRECTORY;
use std::path::Path;
use std::time::Duration;

/// The name of a backup has its time in seconds.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Returns `None` if scheduled backups are disabled. Does not touch the directory, which may hang.
pub fn resolve(options: &BackupOptions, data_dir: &Path) -> Result<Option<BackupSchedule>, Failure> {
    let interval = match options.backup_interval.trim() {
        "0" | "off" => Duration::ZERO,
        text => parse_duration("--backup-interval", text)?,
    };
    if interval.is_zero() {
        return Ok(None);
    }
    if interval < INTERVAL_MIN {
        let refusal = Refusal::new(Class::Invalid, Reason::BadDuration, "--backup-interval must be at least 1s");
        return Err(refusal.hint("use a duration such as 6h, or 0s to disable scheduled backups").into());
    }
    let directory = options.backup_dir.clone().unwrap_or_else(|| data_dir.join(DEFAULT_DIRECTORY));
    // Other hosts show this path, and they do not know the working directory.
    let directory = std::path::absolute(&directory).unwrap_or(directory);
    Ok(Some(BackupSchedule { directory, interval, keep: options.backup_keep.into() }))
}
