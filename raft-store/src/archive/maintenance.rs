//! Loads and verifies the archive's databases, and deletes those that are expired, over the size limit or replaced.

use super::block::coverage_of;
use super::database::Database;
use super::database::Origin;
use super::database::locked;
use super::database::series_name;
use super::query::Series;
use super::spans::Spans;
use super::store::Archive;
use std::path::PathBuf;
use std::time::Duration;
use std::time::Instant;

const SERIES: [Series; 2] = [Series::Transactions, Series::Events];

/// Damage to blocks that no query reads is found within this time, while a peer probably still has them.
pub(super) const VERIFY_EVERY: Duration = Duration::from_secs(24 * 3600);

/// The first delay before a damaged database is verified again. It doubles up to `VERIFY_EVERY`.
const RETRY_FIRST: Duration = Duration::from_secs(5);

/// Routine verification stops after this many bytes per call, so that it does not compete with the Raft log.
const VERIFY_BYTES: u64 = 32 << 20;

/// The size and the errors of an archive.
#[derive(Clone, Debug, Default)]
pub struct Condition {
    pub bytes: u64,
    /// Failed reads, writes and verifications.
    pub errors: u64,
    /// Why the last write failed.
    pub write_error: Option<String>,
    /// The directory and the error of a damaged database whose records are not in another one.
    pub damage: Option<String>,
}

impl Archive {
    /// Reads the index files, and rebuilds damaged ones. The archive can then be searched.
    pub fn load(&self) {
        let files = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let mut names: Vec<String> = files.filter_map(|file| file.file_name().into_string().ok()).collect();
        names.sort();
        for series in SERIES {
            let stored = std::fs::read(self.expired_file(series)).unwrap_or_default();
            let expired: u64 = self.framing(series).take(&mut stored.into()).unwrap_or_default();
            locked(&self.catalog).expired[series as usize] = expired;
            let prefix = format!("{}-", series_name(series));
            for name in &names {
                let Some(number) = name.strip_prefix(&prefix).and_then(|rest| rest.parse::<u32>().ok()) else {
                    continue;
                };
                let mut database = Database::new(&self.dir, name.clone(), series, self.framing(series));
                let (summaries, is_whole) = database.read_index();
                database.include(&summaries);
                database.bytes = database.measure();
                database.verify_at.take_if(|_| !is_whole || summaries.is_empty());
                let mut catalog = locked(&self.catalog);
                catalog.last_number = catalog.last_number.max(number.into());
                catalog.databases.insert(name.clone(), database);
            }
            for database in self.databases(series).iter().filter(|database| database.verify_at.is_none()) {
                self.verify(database);
            }
        }
    }

    /// Verifies the newest databases, whose last write a crash may have interrupted, so that writes can continue in them.
    pub fn resume(&self) {
        for series in SERIES {
            if let Some(newest) = self.databases(series).iter().max_by_key(|database| database.claimed.last())
                && self.verify(newest)
                && let Some(known) = locked(&self.catalog).databases.get_mut(&newest.name)
            {
                known.takes = Some(Origin::State);
            }
        }
    }

    /// Does the work that is due. `clock_ms` is the cluster clock, and the archive should be complete up to entry `last`.
    pub fn maintain(&self, clock_ms: u64, last: u64) {
        let mut verified_bytes = 0;
        for database in SERIES.into_iter().flat_map(|series| self.databases(series)) {
            let is_deleted = !database.coverage.is_empty() && !database.dir.join("db").exists();
            let is_routine = database.verify_at.is_some_and(|at| at <= Instant::now()) && verified_bytes < VERIFY_BYTES;
            if is_deleted || is_routine || database.verify_at.is_none() {
                verified_bytes += database.bytes;
                self.verify(&database);
            }
        }
        let _writing = locked(&self.writing);
        for series in SERIES {
            let holes = self.holes(series, last);
            for database in self.databases(series) {
                let age_ms = database.bounds.clock_ms.map_or(0, |clock| clock_ms.saturating_sub(clock.last));
                let is_unreadable = database.coverage.is_empty() && database.verify_at.is_some();
                if age_ms > self.settings.retention_ms {
                    self.expire(&database);
                } else if (is_unreadable && !database.may_fill(&holes)) || !database.dir.exists() {
                    self.delete(&database);
                }
            }
        }
        self.enforce_size();
        locked(&self.process).stop_if_idle();
    }

    /// Returns whether the database is intact.
    fn verify(&self, database: &Database) -> bool {
        let _writing = locked(&self.writing);
        if !locked(&self.catalog).databases.contains_key(&database.name) {
            return false;
        }
        // A new process reads the files instead of its cache.
        locked(&self.process).stop();
        let (intact, error) = database.verify(&self.process);
        let bytes = database.measure();
        let mut catalog = locked(&self.catalog);
        let Some(known) = catalog.databases.get_mut(&database.name) else { return false };
        let before = if known.verify_at.is_some() { &known.coverage } else { &known.claimed };
        let lost = before.minus(&coverage_of(&intact)).count();
        known.coverage = Spans::default();
        known.include(&intact);
        known.bytes = bytes;
        let failures = known.failed.take().map_or(0, |(failures, _)| failures);
        known.failed = error.as_ref().map(|error| (failures + 1, error.to_string()));
        let retry = RETRY_FIRST.saturating_mul(2_u32.saturating_pow(failures)).min(VERIFY_EVERY);
        known.verify_at = Some(Instant::now() + if error.is_some() { retry } else { VERIFY_EVERY });
        if error.is_none() && lost == 0 {
            return true;
        }
        known.takes = None;
        catalog.errors += 1;
        drop(catalog);
        let dir = database.dir.display();
        let error = error.map_or_else(|| "blocks are missing".to_owned(), |error| error.to_string());
        tracing::warn!(event = "archive_damaged", %dir, error, lost_entries = lost, "a database of the history archive is damaged");
        false
    }

    /// Deletes the oldest databases until the archive is within its size limit. The caller holds `writing`.
    pub(super) fn enforce_size(&self) {
        loop {
            let databases: Vec<Database> = locked(&self.catalog).databases.values().cloned().collect();
            let is_over = databases.iter().map(|database| database.bytes).sum::<u64>() > self.settings.bytes_max;
            if !is_over {
                return;
            }
            match databases.iter().min_by_key(|database| database.claimed.last()) {
                Some(oldest) => self.expire(oldest),
                None => return,
            }
        }
    }

    fn expire(&self, database: &Database) {
        self.expire_through(database.series, database.claimed.last());
        self.delete(database);
        let dir = database.dir.display();
        let last_entry = database.claimed.last();
        tracing::info!(event = "archive_expired", %dir, last_entry, "deleted the oldest history");
    }

    /// Records that the entries up to `last` were deleted on purpose, so that they are not fetched again.
    pub fn expire_through(&self, series: Series, last: u64) {
        let mut catalog = locked(&self.catalog);
        let expired = catalog.expired[series as usize].max(last);
        catalog.expired[series as usize] = expired;
        drop(catalog);
        // If this is lost, a peer supplies the value or the records.
        _ = std::fs::write(self.expired_file(series), self.framing(series).frame(&expired));
    }

    fn expired_file(&self, series: Series) -> PathBuf {
        self.dir.join(series_name(series)).with_extension("expired")
    }

    fn delete(&self, database: &Database) {
        locked(&self.catalog).databases.remove(&database.name);
        // Open files would keep their space. The lock keeps out a search, for which sled would write new files.
        let mut process = locked(&self.process);
        process.stop();
        let deleted = std::fs::remove_dir_all(&database.dir);
        drop(process);
        if let Err(error) = deleted
            && error.kind() != std::io::ErrorKind::NotFound
        {
            locked(&self.catalog).errors += 1;
            tracing::warn!(dir = %database.dir.display(), %error, "cannot delete a database of the history archive");
        }
    }

    /// The archive should be complete up to entry `last`. Does no I/O.
    #[must_use]
    pub fn condition(&self, last: u64) -> Condition {
        let holes = SERIES.map(|series| self.holes(series, last));
        let catalog = locked(&self.catalog);
        let damage = catalog.databases.values().find_map(|database| {
            let (_, error) = database.failed.as_ref()?;
            database.may_fill(&holes[database.series as usize]).then(|| format!("{}: {error}", database.dir.display()))
        });
        let bytes = catalog.databases.values().map(|database| database.bytes).sum();
        Condition { bytes, errors: catalog.errors, write_error: catalog.write_error.clone(), damage }
    }
}
