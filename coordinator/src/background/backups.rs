//! Takes this member's scheduled backups. The newest file decides when the next one is due, so the schedule survives
//! restarts. One thread at a time touches the directory, and requests see only its last report, so a hung directory
//! blocks nothing else.

use crate::config::BackupSchedule;
use crate::consensus::core::Core;
use sdm_proto::limits;
use sdm_proto::wire::v1;
use sdm_raft_store::backup::BackupDirectory;
use sdm_raft_store::backup::BackupFacts;
use sdm_raft_store::backup::StoredBackup;
use sdm_raft_store::disk::on_background_thread;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use std::time::SystemTime;
use std::time::UNIX_EPOCH;
use tokio::time::Instant;

/// The longest pause between two listings, before a retry, and before the first backup of a new member.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Work that takes an interval counts as hung. These bounds keep that reasonable for any interval.
const HUNG_AFTER_MIN: Duration = Duration::from_secs(5);
const HUNG_AFTER_MAX: Duration = Duration::from_secs(600);

/// This member's scheduled backups with their present ages. `None` if it takes none.
pub(crate) fn report(core: &Core) -> Option<v1::MemberBackups> {
    let mut report = core.inner.backups.borrow().clone()?;
    let now_ms = unix_ms();
    for file in &mut report.files {
        file.age_ms = now_ms.saturating_sub(file.created_unix_ms);
    }
    Some(report)
}

fn unix_ms() -> u64 {
    milliseconds(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Runs until the member closes.
pub(crate) async fn run(core: Core, schedule: BackupSchedule, data_dir: PathBuf) {
    let rounds = async {
        let mut applied = core.watch();
        let cluster = loop {
            if let Some(cluster) = core.view().state.meta.cluster_id {
                break cluster;
            }
            if applied.changed().await.is_err() {
                return;
            }
        };
        let name = core.member_name().as_str();
        let directory = BackupDirectory::new(schedule.directory.clone(), data_dir, cluster, name);
        let started = Instant::now();
        let mut scheduler = Scheduler { core: &core, schedule, directory, started, files: Vec::new(), error: None };
        scheduler.publish();
        loop {
            let pause = scheduler.round().await;
            tokio::time::sleep(pause).await;
        }
    };
    core.closing().run_until_cancelled(rounds).await;
}

struct Scheduler<'a> {
    core: &'a Core,
    schedule: BackupSchedule,
    directory: BackupDirectory,
    started: Instant,
    files: Vec<StoredBackup>,
    error: Option<String>,
}

impl Scheduler<'_> {
    /// Takes a backup if one is due, and returns the pause before the next round.
    async fn round(&mut self) -> Duration {
        let pause = match self.back_up_if_due().await {
            Ok(pause) => pause,
            Err(error) => {
                self.fail(error.to_string());
                self.pause()
            }
        };
        self.publish();
        pause
    }

    async fn back_up_if_due(&mut self) -> io::Result<Duration> {
        self.files = self.in_directory(BackupDirectory::list).await?;
        if self.due_in().is_zero() {
            // Without a quorum, copies of one stale state would replace the older backups.
            let Ok(view) = self.core.read(Instant::now() + limits::LEADER_WAIT).await else {
                return Ok(Duration::from_secs(1));
            };
            let facts = BackupFacts::now(self.core.member_name().to_string(), None);
            let keep = self.schedule.keep;
            let path = self.in_directory(move |directory| directory.add(&view, facts, keep)).await?;
            tracing::info!(event = "backup_written", file = %path.display(), "wrote a scheduled backup");
            self.files = self.in_directory(BackupDirectory::list).await?;
        }
        self.error = None;
        Ok(self.due_in().min(PAUSE_MAX))
    }

    fn pause(&self) -> Duration {
        self.schedule.interval.min(PAUSE_MAX)
    }

    /// The age of the newest backup. Files from the future are ignored, or a wrong clock would stop the schedule.
    fn newest_age(&self) -> Option<Duration> {
        let now_ms = unix_ms();
        self.files.iter().filter_map(|file| now_ms.checked_sub(file.created_unix_ms)).min().map(Duration::from_millis)
    }

    fn due_in(&self) -> Duration {
        match self.newest_age() {
            Some(age) => self.schedule.interval.saturating_sub(age),
            None => self.pause().saturating_sub(self.started.elapsed()),
        }
    }

    /// A member that has just started gets time to catch up, so a new, upgraded or restarted cluster is healthy.
    fn is_overdue(&self) -> bool {
        let running = self.started.elapsed();
        let limit = self.schedule.interval.max(HUNG_AFTER_MIN) * 2;
        running > limit.min(PAUSE_MAX * 2) && self.newest_age().unwrap_or(running) > limit
    }

    /// Runs work on the directory. If it hangs, this reports a failure and keeps waiting, so threads cannot pile up.
    async fn in_directory<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&BackupDirectory) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let directory = self.directory.clone();
        let mut running = std::pin::pin!(on_background_thread(move || work(&directory)));
        let hung_after = self.schedule.interval.clamp(HUNG_AFTER_MIN, HUNG_AFTER_MAX);
        loop {
            if let Ok(result) = tokio::time::timeout(hung_after, &mut running).await {
                return result;
            }
            self.fail(format!("it has not finished within {} s; the file system may hang", hung_after.as_secs()));
            self.publish();
        }
    }

    fn fail(&mut self, error: String) {
        if self.error.as_ref() != Some(&error) {
            let directory = self.schedule.directory.display();
            tracing::warn!(event = "backup_failed", %directory, error, "a scheduled backup failed");
        }
        self.error = Some(error);
    }

    fn publish(&self) {
        let file = |file: &StoredBackup| v1::ScheduledBackup {
            name: file.name.clone(),
            created_unix_ms: file.created_unix_ms,
            age_ms: 0,
            index: file.index,
            bytes: file.bytes,
        };
        // Pings carry this list, so it is limited even if the rotation fails.
        let surplus = self.files.len().saturating_sub(self.schedule.keep);
        self.core.inner.backups.send_replace(Some(v1::MemberBackups {
            member: self.core.member_name().to_string(),
            directory: self.schedule.directory.display().to_string(),
            interval_ms: milliseconds(self.schedule.interval),
            files: self.files.iter().skip(surplus).map(file).collect(),
            error: self.error.clone().unwrap_or_default(),
            overdue: self.is_overdue(),
        }));
    }
}
