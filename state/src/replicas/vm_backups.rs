//! Finds how well all replicas together cover the disks of a VM.

use super::coverage::foreign_devices;
use super::coverage::has_source;
use super::coverage::unexamined_run;
use crate::plan::replicas::health;
use crate::runs::VmParts;
use crate::state::State;
use crate::state::replicas::present_source;
use crate::state::replicas::replicas_of;
use crate::state::replicas::replicas_of_vm;
use crate::tables::replicas::Exclusion;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::SourceStatus;
use sdm_proto::ids::DiskId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::values::retention::DAY_S;

/// How long a point counts if its replica has no schedule.
pub const UNSCHEDULED_LIFETIME_MS: u64 = 2 * DAY_S * 1000;

/// Worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Backup {
    None,
    /// Only some of the VM's disks have a replica, or a point.
    Partial,
    /// A disk has points, but no sound one.
    Damaged,
    /// No disk has a point yet.
    Empty,
    /// A disk has neither a schedule nor a recent point.
    Old {
        unix_ms: u64,
    },
    /// Each disk has a sound point that is at least this new.
    Complete {
        unix_ms: u64,
    },
}

/// A VM's backup is as good as that of its worst disk. `None` if the VM writes no disk.
#[must_use]
pub fn vm_backup(state: &State, vm: Uuid, now_unix_ms: u64) -> Option<Backup> {
    let parts = VmParts::of(state, vm);
    if !parts.exists() {
        return None;
    }
    let disks = parts.written_now_or_later();
    let own: Vec<&Replica> = replicas_of_vm(state, vm).collect();
    let is_excluded = |part: Exclusion| own.iter().any(|replica| replica.policy.excluded.contains(&part));
    let mut backups = Vec::new();
    for disk in &disks {
        let backup = disk_backup(state, &own, *disk, now_unix_ms);
        if backup != Backup::None || !is_excluded(Exclusion::Disk(*disk)) {
            backups.push(backup);
        }
    }
    let has_foreign_disk = foreign_devices(state, vm).into_iter().any(|device| !is_excluded(Exclusion::Device(device)));
    let lacks_firmware = state.definitions.get(&vm).is_some_and(|row| row.is_firmware_outdated);
    if has_foreign_disk || lacks_firmware || unexamined_run(state, vm).is_some() {
        backups.push(Backup::None);
    }
    let worst = *backups.iter().min()?;
    let is_partial = matches!(worst, Backup::None | Backup::Empty) && backups.iter().any(|backup| *backup != worst);
    Some(if is_partial { Backup::Partial } else { worst })
}

/// `of_vm` has the VM's own replicas, which also know the disks that a restore has put in the place of their sources.
fn disk_backup(state: &State, of_vm: &[&Replica], disk: DiskId, now_unix_ms: u64) -> Backup {
    let mut best = Backup::None;
    for replica in replicas_of(state, disk).chain(of_vm.iter().copied()).filter(|replica| !replica.is_removed) {
        if let Some(own) = replica.disks.iter().find(|own| own.is_wanted() && present_source(state, own) == disk) {
            best = best.max(backup_in(state, replica, own, now_unix_ms));
        }
    }
    best
}

fn backup_in(state: &State, replica: &Replica, disk: &ReplicaDisk, now_unix_ms: u64) -> Backup {
    if disk.source_status == SourceStatus::Missing && disk.successor.is_none() {
        return Backup::Partial;
    }
    // The newest sound point can be in an earlier chain.
    let chains = || replica.disks.iter().filter(|own| own.source == disk.source);
    let mut backup = Backup::Empty;
    for point in replica.points.iter().rev() {
        if !chains().any(|own| has_source(replica, point, own)) {
            continue;
        }
        if health::is_sound(state, replica, point) {
            let unix_ms = point.unix_ms;
            let is_recent = now_unix_ms.saturating_sub(unix_ms) <= UNSCHEDULED_LIFETIME_MS;
            let counts = is_recent || replica.policy.every_s > 0;
            return if counts { Backup::Complete { unix_ms } } else { Backup::Old { unix_ms } };
        }
        backup = Backup::Damaged;
    }
    backup
}
