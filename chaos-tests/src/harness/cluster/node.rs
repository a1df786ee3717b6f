//! One member, with its process and its file system.

use super::ClusterConfig;
use super::Place;
use crate::harness::daemon::Daemon;
use crate::harness::loop_fs::LoopFs;
use crate::harness::loop_fs::PowerSwitch;
use crate::harness::member_process::CLOCK_JUMPED;
use crate::harness::program::Program;
use crate::harness::program::clock_file;
use anyhow::Context;
use anyhow::Result;
use rustix::fs::FallocateFlags;
use rustix::process::Signal;
use sdm_test_processes::poll;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;
use std::time::SystemTime;
use std::time::UNIX_EPOCH;

const CLOCK_JUMP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Node {
    name: String,
    address: String,
    join: Option<String>,
    program: Program,
    log: PathBuf,
    // Declared before `fs`, so that the process exits before the unmount.
    process: Option<Daemon>,
    fs: LoopFs,
}

impl Node {
    pub fn make(dir: &Path, name: &str, place: Place, join: Option<String>, config: &ClusterConfig) -> Result<Self> {
        let fs = LoopFs::make(dir, name, config.fs, config.bytes)?;
        Ok(Self {
            name: name.to_owned(),
            address: place.address,
            join,
            program: config.program.at(place.host),
            log: dir.join(format!("{name}.log")),
            process: None,
            fs,
        })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn data_dir(&self) -> PathBuf {
        self.fs.mount_point().join("data")
    }

    pub fn fs(&self) -> &LoopFs {
        &self.fs
    }

    /// Allocates all free space on the member's file system.
    pub fn fill_disk(&self) -> Result<()> {
        let filler = File::options().create(true).append(true).open(self.filler())?;
        let mut end = filler.metadata()?.len();
        for chunk in [16 << 20, 1 << 20, 64 << 10, 4 << 10] {
            loop {
                match rustix::fs::fallocate(&filler, FallocateFlags::empty(), end, chunk) {
                    Ok(()) => end += chunk,
                    Err(rustix::io::Errno::NOSPC) => break,
                    Err(rustix::io::Errno::INTR) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    pub fn free_disk(&self) -> Result<()> {
        Ok(std::fs::remove_file(self.filler())?)
    }

    fn filler(&self) -> PathBuf {
        self.fs.mount_point().join("filler")
    }

    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Sets the offset of the member's wall clock, and waits until it confirms. Does not work with `--sdm`.
    pub fn set_clock_ahead(&self, seconds: i64) -> Result<()> {
        let file = clock_file(&self.log);
        let new = file.with_extension("clock-new");
        std::fs::write(&new, (seconds * 1_000).to_string())?;
        std::fs::rename(new, file)?;
        let process = self.process.as_ref().context("the member is not running")?;
        poll(CLOCK_JUMP_TIMEOUT, || {
            let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
            let output = process.output();
            let shown = output.rsplit(CLOCK_JUMPED).next().and_then(|rest| rest.lines().next()?.parse::<i64>().ok());
            let tolerance = CLOCK_JUMP_TIMEOUT.as_secs().cast_signed();
            let has_jumped = shown.is_some_and(|shown| (shown - now - seconds).abs() <= tolerance);
            anyhow::ensure!(has_jumped, "the clock of {} did not jump: {shown:?}", self.name);
            Ok(())
        })
    }

    pub fn process(&mut self) -> Option<&mut Daemon> {
        self.process.as_mut()
    }

    /// Starts or restarts the member, always with the same arguments.
    pub fn start(&mut self) -> Result<()> {
        let join = self.join.as_deref();
        self.process = Some(self.program.start_member(&self.name, &self.address, &self.data_dir(), join, &self.log)?);
        Ok(())
    }

    pub fn switch(&self) -> Result<PowerSwitch> {
        self.fs.switch()
    }

    pub fn send_kill(&mut self) {
        if let Some(process) = &mut self.process {
            process.send_kill();
        }
    }

    /// Kills the process and waits for it to exit.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// After a power cut: unmounts the file system, copies the image, and mounts it again.
    pub fn power_on(&mut self, crash_image: Option<&Path>) -> Result<()> {
        self.kill();
        self.fs.unmount()?;
        if let Some(copy) = crash_image {
            self.fs.copy_image(copy)?;
        }
        self.fs.mount().with_context(|| format!("{} cannot be mounted after the cut", self.name))
    }

    /// Kills its process and unmounts its file system for good.
    pub fn power_off(&mut self) -> Result<()> {
        self.kill();
        self.fs.unmount()
    }

    /// Sends SIGTERM, and returns whether the member exited cleanly in time.
    pub fn stop(&mut self, timeout: Duration) -> bool {
        let Some(process) = &mut self.process else { return true };
        _ = process.signal(Signal::TERM);
        let ended = process.wait_for_exit(timeout).is_some_and(|status| status.success());
        self.process = None;
        ended
    }

    /// The first panic message in the process's output.
    pub fn panicked(&mut self) -> Option<String> {
        let output = self.process.as_ref()?.output();
        let line = output.lines().find(|line| line.contains("panicked at"))?;
        Some(format!("{}: {line}", self.name))
    }

    /// Why the process is not running, with its last output. `None` while it runs.
    pub fn death(&mut self) -> Option<String> {
        let Some(process) = &mut self.process else { return Some(format!("{} is not started", self.name)) };
        let status = process.exit_status()?;
        Some(format!("{} exited unexpectedly ({status}):\n{}", self.name, process.log_tail(12)))
    }
}
