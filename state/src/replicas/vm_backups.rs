//! Finds how well all replicas together cover the disks of a VM.

use super::coverage::foreign_devices;
use super::coverage::has_source;
use super::coverage::unexamined_run;
use crate::plan::replicas::health;
use crate::runs::VmParts;
use crate::state::State;
use crate::state::replicas::replicas_of;
use crate::tables::replicas::Exclusion;
use crate::tables::replicas::Replica;
use sdm_proto::ids::DiskId;
use sdm_proto::ovirt::Uuid;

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
    /// Each disk has a sound point that is at least this new.
    Complete {
        unix_ms: u64,
    },
}

/// A VM's backup is as good as that of its worst disk. `None` if the VM writes no disk.
#[must_use]
pub fn vm_backup(state: &State, vm: Uuid) -> Option<Backup> {
    let parts = VmParts::of(state, vm);
    if !parts.exists() {
        return None;
    }
    let disks = parts.written_now_or_later();
    let replicas = disks.iter().flat_map(|disk| replicas_of(state, *disk));
    let own: Vec<&Replica> = replicas.filter(|replica| !replica.is_removed && replica.vm == Some(vm)).collect();
    let is_excluded = |part: Exclusion| own.iter().any(|replica| replica.policy.excluded.contains(&part));
    let mut backups = Vec::new();
    for disk in &disks {
        let backup = disk_backup(state, *disk);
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

fn disk_backup(state: &State, disk: DiskId) -> Backup {
    let copies_disk = |replica: &&Replica| replica.disks.iter().any(|own| own.source == disk && own.is_wanted());
    let replicas = replicas_of(state, disk).filter(|replica| !replica.is_removed).filter(copies_disk);
    replicas.map(|replica| backup_in(state, replica, disk)).max().unwrap_or(Backup::None)
}

fn backup_in(state: &State, replica: &Replica, disk: DiskId) -> Backup {
    let mut backup = Backup::Empty;
    for point in replica.points.iter().rev() {
        if !replica.disks.iter().any(|own| own.source == disk && has_source(replica, point, own)) {
            continue;
        }
        if health::is_sound(state, replica, point) {
            return Backup::Complete { unix_ms: point.unix_ms };
        }
        backup = Backup::Damaged;
    }
    backup
}
