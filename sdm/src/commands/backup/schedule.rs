//! The options of `sdm coordinator` for scheduled backups.

use crate::output::Failure;
use crate::values::parse_duration;
use clap::Args;
use sdm_coordinator::BackupSchedule;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::backup::DEFAULT_DIRECTORY;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

/// The name of a backup has its time in seconds.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Each status response lists the backups of all members.
const KEEP_MAX: i64 = 200;

#[derive(Args, Debug)]
pub struct BackupOptions {
    /// Directory for scheduled backups, which members can share [default: backups in the data directory]
    #[arg(long, value_name = "DIR")]
    backup_dir: Option<PathBuf>,
    /// Time between scheduled backups; 0s disables them
    #[arg(long, value_name = "DURATION", default_value = "6h")]
    backup_interval: String,
    /// Number of scheduled backups to keep, at most 200
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=KEEP_MAX))]
    backup_keep: u16,
}

impl BackupOptions {
    /// Returns `None` if scheduled backups are disabled. Does not touch the directory, which may hang.
    pub fn schedule(&self, data_dir: &Path) -> Result<Option<BackupSchedule>, Failure> {
        let interval = match self.backup_interval.trim() {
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
        let directory = self.backup_dir.clone().unwrap_or_else(|| data_dir.join(DEFAULT_DIRECTORY));
        // Other hosts show this path, and they do not know the working directory.
        let directory = std::path::absolute(&directory).unwrap_or(directory);
        Ok(Some(BackupSchedule { directory, interval, keep: self.backup_keep.into() }))
    }
}
