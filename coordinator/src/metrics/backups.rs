//! The metrics of this member's scheduled backups. A member that takes none has none.

use crate::background::backups;
use crate::consensus::core::Core;
use sdm_server::metrics::Scrape;
use std::time::Duration;

pub(super) fn collect(scrape: &mut Scrape, core: &Core) {
    let Some(report) = backups::report(core) else { return };
    let seconds = |ms: u64| Duration::from_millis(ms).as_secs_f64();
    scrape.gauge("sdm_backup_interval_seconds", "The time between scheduled backups", seconds(report.interval_ms));
    scrape.gauge("sdm_backup_failing", "Whether the last scheduled backup failed", u64::from(!report.error.is_empty()));
    if let Some(newest) = report.files.last() {
        let help = "When the newest scheduled backup was taken, in Unix time";
        scrape.gauge("sdm_backup_newest_timestamp_seconds", help, seconds(newest.created_unix_ms));
        scrape.gauge("sdm_backup_newest_size_bytes", "The size of the newest scheduled backup", newest.bytes);
    }
}
