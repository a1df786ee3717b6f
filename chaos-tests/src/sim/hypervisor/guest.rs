//! A guest that writes numbered sectors, and flushes after each. A write is acknowledged when its flush returns.

use super::Libvirtd;
use super::drive::Drive;
use super::node::CLUSTER;
use crate::sim::clients::overlay::GuestError;
use crate::sim::invariants::guest_writes::SECTOR;
use crate::sim::invariants::guest_writes::sector_of;
use std::ops::Range;
use std::time::Duration;
use uuid::Uuid;

/// The pause between two writes.
const PAUSE_MS: Range<u64> = 10..120;

/// An idle guest pauses for long after one write in this many. Nothing but a suspend flushes its disks meanwhile.
const IDLE_ONE_OF: u32 = 5;
const IDLE_MS: Range<u64> = 3_000..12_000;

/// So few that they are overwritten.
const SECTORS_PER_CLUSTER: usize = 4;

#[derive(Clone, Debug, Default)]
pub struct Guest {
    is_busy: bool,
    next: Duration,
    /// The disk and number of a write that awaits its flush.
    unflushed: Option<(Uuid, usize)>,
    pub(super) is_frozen: bool,
    /// Set after a migration, whose target may not have all extents of a thin volume yet.
    pub(super) must_reread: bool,
    /// Until then it writes without a pause.
    pub(super) burst_until: Duration,
}

impl Guest {
    pub fn new(is_busy: bool) -> Self {
        Self { is_busy, ..Self::default() }
    }

    pub(super) fn flush(&mut self, host: &Libvirtd, drives: &mut [Drive]) -> Result<(), GuestError> {
        let Some((disk, number)) = self.unflushed else { return Ok(()) };
        if let Some(drive) = drives.iter_mut().find(|drive| drive.disk() == disk) {
            // The flush does not reach the target of a mirror.
            drive.leaf().flush()?;
            host.shared.hypervisors.writes().acknowledge(number, host.shared.now());
            host.shared.coverage().count("guest-writes-acknowledged");
        }
        self.unflushed = None;
        Ok(())
    }

    pub(super) fn run(&mut self, host: &Libvirtd, drives: &mut [Drive]) -> Result<(), GuestError> {
        self.flush(host, drives)?;
        let now = host.shared.now();
        for drive in drives.iter().filter(|drive| self.must_reread && drive.chain[0].volume.block) {
            let content = drive.content()?;
            host.shared.hypervisors.writes().compare(drive.disk(), &content, now)?;
        }
        self.must_reread = false;
        if self.is_frozen || (self.burst_until..self.next).contains(&now) {
            return Ok(());
        }
        let idles = !self.is_busy && rand::random_ratio(1, IDLE_ONE_OF);
        self.next = now + Duration::from_millis(rand::random_range(if idles { IDLE_MS } else { PAUSE_MS }));
        let chosen = rand::random_range(0..drives.len().max(1));
        let Some(drive) = drives.get_mut(chosen).filter(|drive| !drive.read_only) else { return Ok(()) };
        let cluster = rand::random_range(0..drive.leaf().clusters());
        let at = cluster * CLUSTER + rand::random_range(0..SECTORS_PER_CLUSTER) * SECTOR;
        let number = host.shared.hypervisors.writes().issue(drive.disk(), at, now);
        drive.write(host, at, &sector_of(number))?;
        self.unflushed = Some((drive.disk(), number));
        Ok(())
    }
}
