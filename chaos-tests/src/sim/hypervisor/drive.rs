//! One disk of a QEMU process: its open chain and its block job.

use super::Libvirtd;
use super::Step;
use super::device::DeviceError;
use super::node::CLUSTER;
use super::node::Node;
use crate::sim::clients::overlay::GuestError;
use sdm_host_io::hypervisor::BlockJob;
use sdm_host_io::hypervisor::JobKind;
use sdm_host_io::hypervisor::Mirror;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::hypervisor::VmDisk;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;
use uuid::Uuid;

/// The time that a job without a limit takes for one cluster.
const CLUSTER_TIME: Duration = Duration::from_millis(20);

/// How long a mirror sleeps when it has nothing to copy.
const MIRROR_SLEEP: Duration = Duration::from_millis(100);

/// How long a mirror scans the leaf's tables. One scan in `SLOW_SCAN_ONE_OF` takes longer than the guest may pause.
const SCAN_MS: Range<u64> = 0..600;
const SLOW_SCAN_MS: Range<u64> = 1_800..3_000;
const SLOW_SCAN_ONE_OF: u32 = 2;

pub enum Work {
    /// Copies the layers from `from` on into the leaf.
    Pull { from: usize },
    /// Copies the layers above `base`, up to `top`, into `base`.
    Commit { base: usize, top: usize },
    /// Copies the leaf into `target`. `backing` is opened only at the pivot.
    Copy { target: Node, backing: Vec<StableVolume> },
}

pub struct Job {
    work: Work,
    kind: JobKind,
    /// The clusters that are still to be copied.
    dirty: BTreeSet<usize>,
    copied: usize,
    is_ready: bool,
    bytes_per_second: u64,
    next: Duration,
    /// Until then a mirror scans, and a QEMU with the fault does not track the guest's writes.
    scan_until: Duration,
}

impl Job {
    fn is_mirror(&self) -> bool {
        matches!(self.kind, JobKind::Copy | JobKind::ActiveCommit)
    }

    /// Also wakes the job, which may be sleeping at the old speed.
    pub fn set_speed(&mut self, bytes_per_second: u64) {
        (self.bytes_per_second, self.next) = (bytes_per_second, Duration::ZERO);
    }

    pub fn describe(&self, now: Duration) -> BlockJob {
        let (mut done_bytes, mut left) = ((self.copied * CLUSTER) as u64, (self.dirty.len() * CLUSTER) as u64);
        // libvirt shows a job without a total as one of a single byte.
        if now < self.scan_until || done_bytes + left == 0 {
            (done_bytes, left) = if self.is_ready { (1, 0) } else { (0, 1) };
        }
        BlockJob {
            kind: self.kind,
            done_bytes,
            total_bytes: done_bytes + left,
            bytes_per_second: self.bytes_per_second,
        }
    }
}

pub struct Drive {
    pub device: String,
    bus: String,
    pub read_only: bool,
    /// Root first, and never empty.
    pub chain: Vec<Node>,
    pub job: Option<Job>,
    /// When the guest releases the device.
    pub unplug_at: Option<Duration>,
    /// The guest's completed writes.
    pub write_count: u64,
}

/// Reads a cluster through these layers.
fn read(layers: &[Node], number: usize) -> Result<Vec<u8>, GuestError> {
    for layer in layers.iter().rev() {
        if layer.holds(number)? {
            return layer.read(number);
        }
    }
    Ok(vec![0; CLUSTER])
}

impl Drive {
    /// Opens the chain that the definition names. Like QEMU, it does not compare that with the headers.
    pub fn open(host: &Libvirtd, disk: &VmDisk) -> Result<Self, GuestError> {
        let open = |(at, volume): (usize, _)| Node::open(host, volume, at + 1 == disk.chain.len() && !disk.read_only);
        let chain = disk.chain.iter().copied().enumerate().map(open).collect::<Result<_, _>>()?;
        let (device, bus) = (disk.device.clone(), disk.bus.clone());
        Ok(Self { device, bus, read_only: disk.read_only, chain, job: None, unplug_at: None, write_count: 0 })
    }

    fn top(&self) -> usize {
        self.chain.len() - 1
    }

    pub fn leaf(&mut self) -> &mut Node {
        let top = self.top();
        &mut self.chain[top]
    }

    /// Why the leaf's device has failed the guest's I/O.
    pub fn error(&self) -> Option<DeviceError> {
        self.chain[self.top()].device()?.error.get()
    }

    pub fn disk(&self) -> Uuid {
        self.chain[0].volume.disk
    }

    pub fn position(&self, volume: StableVolume) -> Option<usize> {
        self.chain.iter().position(|node| node.volume == volume)
    }

    /// Every open file.
    pub fn nodes(&mut self) -> impl Iterator<Item = &mut Node> {
        let target = self.job.as_mut().and_then(|job| match &mut job.work {
            Work::Copy { target, .. } => Some(target),
            _ => None,
        });
        self.chain.iter_mut().chain(target)
    }

    pub fn describe(&self) -> VmDisk {
        let mirror = self.job.as_ref().filter(|job| job.is_mirror()).map(|job| {
            let target = match &job.work {
                Work::Copy { target, .. } => Some(target.volume),
                Work::Commit { base, .. } => Some(self.chain[*base].volume),
                Work::Pull { .. } => None,
            };
            Mirror { target, ready: job.is_ready }
        });
        VmDisk {
            discards: false,
            device: self.device.clone(),
            bus: self.bus.clone(),
            read_only: self.read_only,
            chain: self.chain.iter().map(|node| node.volume).collect(),
            has_foreign_layer: false,
            overlays: Vec::new(),
            mirror,
        }
    }

    /// All that the guest sees.
    pub fn content(&self) -> Result<Vec<u8>, GuestError> {
        let clusters = (0..self.chain[self.top()].clusters()).map(|number| read(&self.chain, number));
        Ok(clusters.collect::<Result<Vec<_>, _>>()?.concat())
    }

    /// A write of the guest, within one cluster. A mirror copies it later.
    pub fn write(&mut self, host: &Libvirtd, at: usize, bytes: &[u8]) -> Result<(), GuestError> {
        let number = at / CLUSTER;
        self.copy_up(number)?;
        self.leaf().write(at, bytes)?;
        self.write_count += 1;
        let Some(job) = self.job.as_mut().filter(|job| job.is_mirror()) else { return Ok(()) };
        if host.has_faulty_qemu() && host.shared.now() < job.scan_until {
            host.shared.coverage().count("mirror-missed-a-write");
        } else {
            job.dirty.insert(number);
        }
        Ok(())
    }

    fn copy_up(&mut self, number: usize) -> Result<(), GuestError> {
        if self.leaf().holds(number)? {
            return Ok(());
        }
        let bytes = read(&self.chain, number)?;
        self.leaf().write(number * CLUSTER, &bytes)
    }

    pub fn start_job(&mut self, host: &Libvirtd, work: Work, bytes_per_second: u64) -> Result<(), GuestError> {
        let leaf = self.top();
        let (kind, sources): (_, Range<usize>) = match &work {
            Work::Pull { from } => (JobKind::Pull, *from..leaf),
            Work::Copy { .. } => (JobKind::Copy, leaf..leaf + 1),
            Work::Commit { base, top } => {
                let bytes = self.chain[*top].bytes;
                let target = &mut self.chain[*base];
                target.check_path(host)?;
                if target.bytes < bytes {
                    target.resize(bytes)?;
                }
                target.set_writable(host, true)?;
                (if *top == leaf { JobKind::ActiveCommit } else { JobKind::Commit }, base + 1..top + 1)
            }
        };
        let mut dirty = BTreeSet::new();
        for node in &self.chain[sources] {
            for number in 0..node.clusters() {
                if node.holds(number)? {
                    dirty.insert(number);
                }
            }
        }
        let next = host.shared.now();
        let mut job = Job { work, kind, dirty, copied: 0, is_ready: false, bytes_per_second, next, scan_until: next };
        if job.is_mirror() {
            let is_slow = host.has_faulty_qemu() && rand::random_ratio(1, SLOW_SCAN_ONE_OF);
            job.scan_until += Duration::from_millis(rand::random_range(if is_slow { SLOW_SCAN_MS } else { SCAN_MS }));
        }
        self.job = Some(job);
        Ok(())
    }

    /// Advances the block job. A full storage ends it, and only the chain shows that it failed.
    pub fn advance_job(&mut self, host: &Libvirtd) -> Result<Option<Step>, GuestError> {
        let now = host.shared.now();
        let Some(job) = self.job.as_mut().filter(|job| job.next.max(job.scan_until) <= now) else { return Ok(None) };
        let limited = Duration::from_millis((CLUSTER as u64 * 1_000).checked_div(job.bytes_per_second).unwrap_or(0));
        job.next = now + if job.dirty.is_empty() { MIRROR_SLEEP } else { CLUSTER_TIME.max(limited) };
        let outcome = match self.copy_cluster() {
            Ok(true) => Ok(None),
            Ok(false) => self.finish(host),
            Err(error) => Err(error),
        };
        self.fail_if_full(host, outcome).map(Option::flatten)
    }

    fn fail_if_full<T>(&mut self, host: &Libvirtd, outcome: Result<T, GuestError>) -> Result<Option<T>, GuestError> {
        if !matches!(outcome, Err(GuestError::NoRoom)) {
            return outcome.map(Some);
        }
        host.shared.coverage().count("block-job-failed");
        self.cancel_job(host).map(|()| None)
    }

    /// Copies the next cluster, and returns whether there was one.
    fn copy_cluster(&mut self) -> Result<bool, GuestError> {
        let Some(job) = &mut self.job else { return Ok(false) };
        let Some(number) = job.dirty.pop_first() else { return Ok(false) };
        job.copied += 1;
        match &mut job.work {
            Work::Pull { .. } => self.copy_up(number)?,
            Work::Copy { target, .. } => target.write(number * CLUSTER, &read(&self.chain, number)?)?,
            Work::Commit { base, top } => {
                let bytes = read(&self.chain[..=*top], number)?;
                self.chain[*base].write(number * CLUSTER, &bytes)?;
            }
        }
        Ok(true)
    }

    fn flush_target(&mut self) -> Result<(), GuestError> {
        match self.job.as_mut().map(|job| &mut job.work) {
            Some(Work::Copy { target, .. }) => target.flush(),
            Some(Work::Commit { base, .. }) => self.chain[*base].flush(),
            _ => Ok(()),
        }
    }

    /// Makes a mirror ready, with one flush. Any other job rewrites a header and ends, without a flush.
    fn finish(&mut self, host: &Libvirtd) -> Result<Option<Step>, GuestError> {
        let leaf = self.top();
        let merged = match &self.job {
            Some(job) if job.is_ready => return Ok(None),
            Some(Job { work: Work::Pull { from }, .. }) => *from..leaf,
            Some(Job { work: Work::Commit { base, top }, .. }) if *top < leaf => base + 1..top + 1,
            _ => {
                self.flush_target()?;
                if let Some(job) = &mut self.job {
                    job.is_ready = true;
                }
                return Ok(Some(Step::Ready));
            }
        };
        let backing = merged.start.checked_sub(1).map(|base| self.chain[base].volume);
        let overlay = &mut self.chain[merged.end];
        if merged.end < leaf {
            overlay.check_path(host)?;
        }
        overlay.set_backing(backing)?;
        let (step, what) =
            if merged.end == leaf { (Step::Pulled, "merged-by-pull") } else { (Step::Committed, "merged-by-commit") };
        host.shared.coverage().count(what);
        self.end_job(host)?;
        self.chain.drain(merged);
        Ok(Some(step))
    }

    /// Ends the job, and leaves the chain as it is.
    pub fn cancel_job(&mut self, host: &Libvirtd) -> Result<(), GuestError> {
        // QEMU writes nothing to the base after this. The layers above it still have the data.
        if let Some(Job { work: Work::Commit { base, .. }, .. }) = self.job {
            self.chain[base].forget_cached();
        }
        self.end_job(host)
    }

    fn end_job(&mut self, host: &Libvirtd) -> Result<(), GuestError> {
        match self.job.take().map(|job| job.work) {
            Some(Work::Commit { base, .. }) => self.chain[base].set_writable(host, false),
            _ => Ok(()),
        }
    }

    pub fn is_ready(&self) -> bool {
        self.job.as_ref().is_some_and(|job| job.is_ready)
    }

    /// Completes a ready mirror, flushes its target and makes that the leaf. If the job fails, the old chain stays.
    pub fn pivot(&mut self, host: &Libvirtd) -> Result<(), GuestError> {
        let mut complete = || {
            while self.copy_cluster()? {}
            self.flush_target()
        };
        let outcome = complete();
        self.fail_if_full(host, outcome)?;
        match self.job.take().map(|job| job.work) {
            Some(Work::Commit { base, .. }) => {
                host.shared.coverage().count("merged-by-active-commit");
                self.chain.truncate(base + 1);
            }
            Some(Work::Copy { target, backing }) => {
                host.shared.coverage().count("pivoted-to-a-copy");
                let backing = backing.into_iter().map(|volume| Node::open(host, volume, false));
                self.chain = backing.chain([Ok(target)]).collect::<Result<_, _>>()?;
            }
            _ => {}
        }
        Ok(())
    }
}
