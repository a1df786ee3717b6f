//! Shuts down file systems while writers append and sync records, as a member's log does. Every record that was
//! reported durable must exist after the next mount.
//!
//! This tests the kernel's sync at the moment of a cut, without a member. With `--bare` the writers trust fdatasync
//! alone. Otherwise they call `sdm_raft_store::disk::sync_data`, as members do.

use crate::harness::RUN_NAME;
use crate::harness::loop_fs::FsKind;
use crate::harness::loop_fs::LoopFs;
use crate::harness::requirements;
use crate::scenarios::power_cut;
use anyhow::Context;
use anyhow::Result;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_test_processes::Scratch;
use std::fmt;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::time::Instant;

/// How many file systems are shut down at once, like the members of a cluster.
const TOGETHER: usize = 3;

const LOAD_MS: Range<u64> = 20..120;

/// Covers whole and partial pages.
const RECORD_BYTES: Range<u64> = 300..4_300;

const LOG: &str = "log";

#[derive(Clone, Debug)]
pub struct SyncRace {
    /// Cuts per kind of file system.
    pub rounds: u32,
    pub kinds: Vec<FsKind>,
    /// Trust fdatasync alone. Success then means that a record was lost.
    pub bare: bool,
    pub seed: u64,
    pub base: PathBuf,
}

#[derive(Debug, Default)]
struct Tally {
    shutdowns: u32,
    /// Records that were reported durable.
    durable: u64,
    /// Shutdowns in which a record was reported durable after the cut had begun.
    late: u32,
    /// Shutdowns that lost such a record.
    lost: u32,
}

impl SyncRace {
    pub fn run(&self) -> Result<ExitCode> {
        let run = Scratch::create_in(&self.base, RUN_NAME)?;
        if let Some(why) = requirements::missing(&run, &self.kinds) {
            return Ok(requirements::skipped("sync-race", &why));
        }
        let mut random = StdRng::seed_from_u64(self.seed);
        let mut lost = 0;
        for kind in &self.kinds {
            let tally = self.race(&run, *kind, &mut random)?;
            let believed = if self.bare { "fdatasync alone" } else { "as members do" };
            println!("sync-race: {kind}, {believed}: {tally}; seed {}", self.seed);
            lost += tally.lost;
        }
        let expected = (lost > 0) == self.bare;
        println!("sync-race: {}", if expected { "PASSED" } else { "BROKEN" });
        Ok(if expected { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn race(&self, run: &Scratch, kind: FsKind, random: &mut StdRng) -> Result<Tally> {
        let dir = run.dir(&kind.to_string());
        let make = |number| LoopFs::make(&dir, &format!("disk-{number}"), kind, kind.bytes_min());
        let mut disks = (1..=TOGETHER).map(make).collect::<Result<Vec<_>>>()?;
        let mut tally = Tally::default();
        for round in 1..=self.rounds {
            let load = Duration::from_millis(random.random_range(LOAD_MS));
            let (cut_at, writers) = self.cut_under_load(&disks, load)?;
            for (number, (disk, writer)) in disks.iter_mut().zip(&writers).enumerate() {
                disk.unmount()?;
                disk.mount()?;
                let found = records_in(disk.mount_point())?;
                tally.take(writer, found, cut_at);
                if found < writer.durable {
                    println!("{kind} round {round} disk {}: {}", number + 1, writer.describe_loss(found, cut_at));
                }
                std::fs::remove_file(disk.mount_point().join(LOG))?;
            }
        }
        Ok(tally)
    }

    /// Starts a writer on each disk and shuts all disks down. The resulting errors stop the writers.
    fn cut_under_load(&self, disks: &[LoopFs], load: Duration) -> Result<(Instant, Vec<Writer>)> {
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            let mut switches = Vec::new();
            for disk in disks {
                let mut writer = Writer::begin(disk.mount_point(), self.bare)?;
                switches.push(disk.switch()?);
                threads.push(scope.spawn(move || {
                    writer.write();
                    writer
                }));
            }
            std::thread::sleep(load);
            let cut_at = Instant::now();
            power_cut::throw(switches)?;
            let ended =
                threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow::anyhow!("a writer panicked")));
            Ok((cut_at, ended.collect::<Result<_>>()?))
        })
    }
}

#[derive(Debug)]
struct Writer {
    /// Closed when the writer stops, because an open file would prevent unmounting.
    file: Option<File>,
    bare: bool,
    durable: u64,
    /// When the sync of the newest durable record was called, and when it returned.
    newest: Option<(Instant, Instant)>,
}

impl Writer {
    fn begin(dir: &Path, bare: bool) -> Result<Self> {
        let path = dir.join(LOG);
        let file = File::create(&path).with_context(|| format!("creating {}", path.display()))?;
        file.sync_all()?;
        File::open(dir)?.sync_all()?;
        Ok(Writer { file: Some(file), bare, durable: 0, newest: None })
    }

    fn write(&mut self) {
        let Some(file) = self.file.take() else { return };
        let mut at = 0;
        while let Ok(end) = self.append(&file, at) {
            at = end;
        }
    }

    fn append(&mut self, file: &File, at: u64) -> io::Result<u64> {
        let record = record(self.durable + 1);
        file.write_all_at(&record, at)?;
        let called = Instant::now();
        if self.bare {
            file.sync_data()?;
        } else {
            sdm_raft_store::disk::sync_data(file)?;
        }
        self.durable += 1;
        self.newest = Some((called, Instant::now()));
        Ok(at + record.len() as u64)
    }

    fn describe_loss(&self, found: u64, cut_at: Instant) -> String {
        let from_cut = |at: Instant| match at.checked_duration_since(cut_at) {
            Some(after) => format!("{:.1} ms after", after.as_secs_f64() * 1e3),
            None => format!("{:.1} ms before", cut_at.duration_since(at).as_secs_f64() * 1e3),
        };
        let newest = self.newest.map(|(called, returned)| {
            format!(
                "; the last sync returned {} the cut began and was called {} it",
                from_cut(returned),
                from_cut(called)
            )
        });
        format!("{} records were reported durable{}; {found} exist", self.durable, newest.unwrap_or_default())
    }
}

impl Tally {
    fn take(&mut self, writer: &Writer, found: u64, cut_at: Instant) {
        self.shutdowns += 1;
        self.durable += writer.durable;
        self.late += u32::from(writer.newest.is_some_and(|(_, returned)| returned > cut_at));
        self.lost += u32::from(found < writer.durable);
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} shutdowns, {} records reported durable, {} shutdowns with a sync that succeeded after the \
                 cut began, {} with data loss",
            self.shutdowns, self.durable, self.late, self.lost
        )
    }
}

/// A record whose length and content are derived from its number.
fn record(number: u64) -> Vec<u8> {
    let length = RECORD_BYTES.start + number.wrapping_mul(7_919) % (RECORD_BYTES.end - RECORD_BYTES.start);
    let bytes = number.to_le_bytes().into_iter().cycle();
    bytes.zip(0..length).map(|(byte, at)| byte ^ at.to_le_bytes()[0]).collect()
}

/// The number of consecutive valid records at the start of the file.
fn records_in(dir: &Path) -> Result<u64> {
    let bytes = std::fs::read(dir.join(LOG))?;
    let mut rest = bytes.as_slice();
    for number in 1.. {
        match rest.strip_prefix(record(number).as_slice()) {
            Some(behind) => rest = behind,
            None => return Ok(number - 1),
        }
    }
    Ok(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_counted_up_to_the_first_incomplete_one() {
        let dir = tempfile();
        let mut bytes: Vec<u8> = (1..=3).flat_map(record).collect();
        std::fs::write(dir.join(LOG), &bytes).expect("written");
        assert_eq!(records_in(&dir).expect("readable"), 3);
        bytes.pop();
        std::fs::write(dir.join(LOG), &bytes).expect("written");
        assert_eq!(records_in(&dir).expect("readable"), 2);
        std::fs::remove_dir_all(dir).expect("removed");
    }

    fn tempfile() -> PathBuf {
        let dir = std::env::temp_dir().join(format!("sdm-sync-race-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("made");
        dir
    }
}
