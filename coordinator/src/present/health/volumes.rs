//! The health of volumes, and of the disks and the items of the trash that use them.

use super::DAY_MS;
use super::Evidence;
use super::Finding;
use super::Health;
use super::domains;
use super::hosts;
use sdm_proto::human::plural;
use sdm_proto::reason::Reason;
use sdm_state::State;
use sdm_state::VolumeUser;
use sdm_state::holding_replica;
use sdm_state::remedies::damage_refusal;
use sdm_state::replicas::backups::with_restore_hint;
use sdm_state::runs::foreign_chain;
use sdm_state::shared_storage::confirmation::is_unconfirmed;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::unsound_volumes;

const VERIFICATION_LIFETIME_MS: u64 = 30 * DAY_MS;

/// The health of the file that this disk has of the volume.
pub(crate) fn of_volume(state: &State, disk: &Disk, volume: &Volume, now_unix_ms: u64) -> Health {
    if let Some(finding) = fault(state, disk, volume) {
        return Health::Bad(finding);
    }
    let Some(domain) = state.domain_of(disk) else { return Health::Unknown };
    if is_unconfirmed(state, disk, volume) {
        return Health::Unknown;
    }
    let verified_ms = volume.check.as_ref().filter(|_| volume.has_checksum()).map_or(0, |check| check.unix_ms);
    let verified = Health::recent(Evidence::Verification, verified_ms, VERIFICATION_LIFETIME_MS, now_unix_ms);
    // An audit records only the first files that it has missed.
    if domain.last_audit.as_ref().is_some_and(|last| last.counts.lost > 0 && last.counts.unix_ms >= verified_ms) {
        return Health::Unknown;
    }
    let grace_ms = domains::audit_lifetime_ms(state);
    let created = || Health::recent(Evidence::Creation, disk.created_unix_ms, grace_ms, now_unix_ms);
    verified.or_else(created).or_else(|| domains::last_audit(state, domain, now_unix_ms))
}

fn damage(state: &State, disk: &Disk, volume: &Volume) -> Option<Finding> {
    let mut finding = Finding::of_refusal(Reason::VolumeDamaged, &damage_refusal(state, disk, volume)?);
    if volume.fault()?.result.is_damage() {
        finding.hint = with_restore_hint(state, disk.id, finding.hint);
    }
    Some(finding)
}

fn fault(state: &State, disk: &Disk, volume: &Volume) -> Option<Finding> {
    if volume.legal {
        return damage(state, disk, volume);
    }
    let message = format!("volume {} of disk {} is illegal", volume.id, disk.name);
    Some(Finding::new(Reason::IllegalVolumes, message, format!("sdm explain disk/{}", disk.name)))
}

/// A snapshot needs this many volumes of the disk's chain.
pub(crate) fn of_snapshot(state: &State, disk: &Disk, layers: usize, now_unix_ms: u64) -> Health {
    let volumes = disk.volumes.iter().take(layers).filter_map(|id| state.volumes.get(id));
    Health::worst(volumes.map(|volume| of_volume(state, disk, volume, now_unix_ms)))
}

/// Its volumes, its domain, and that domain on each host that has the disk attached.
pub(crate) fn of_disk(state: &State, disk: &Disk, now_unix_ms: u64) -> Health {
    let mut parts: Vec<Health> = state.chain(disk.id).map(|row| of_volume(state, disk, row, now_unix_ms)).collect();
    if let Some(chain) = &disk.foreign_chain {
        parts.push(Health::Bad(Finding::of_refusal(Reason::ForeignChain, &foreign_chain::refusal(state, disk, chain))));
    }
    if let Some(domain) = state.domain_of(disk) {
        parts.push(domains::reachability(state, domain));
        for attachment in state.attachments_of(disk.id) {
            let worker = state.workers.get(&attachment.worker);
            parts.extend(worker.and_then(|worker| hosts::domain_on_host(state, worker, domain)));
        }
    }
    Health::worst(parts)
}

/// Nothing reads a disk in the trash, so it is never good. `None` for other garbage.
pub(crate) fn of_trash(state: &State, garbage: &Garbage) -> Option<Health> {
    let volumes = &garbage.trash.as_ref()?.disk.volumes;
    let mut rows = volumes.iter().filter_map(|id| state.volumes.get(id));
    let is_damaged = rows.any(|row| row.fault().is_some());
    Some(if is_damaged { Health::Bad(damaged_trash(garbage)?) } else { Health::Unknown })
}

fn damaged_trash(garbage: &Garbage) -> Option<Finding> {
    let message = format!("disk {} in the trash has a damaged volume", garbage.trash.as_ref()?.disk.name);
    let hint = format!("unless you need its other data: sdm gc trash purge {}", garbage.id);
    Some(Finding::new(Reason::VolumeDamaged, message, hint))
}

/// One finding for each damaged volume. A replica has its own finding about the volumes that only it uses.
pub(crate) fn findings(state: &State) -> impl Iterator<Item = Finding> {
    unsound_volumes(state).filter_map(|volume| finding(state, volume))
}

fn finding(state: &State, volume: &Volume) -> Option<Finding> {
    let creator = state.disks.get(&volume.disk).filter(|disk| disk.volumes.contains(&volume.id));
    let mut users = creator.map(|disk| disk.id).into_iter().chain(state.users_of(volume.id));
    let Some(disk) = users.find(|disk| holding_replica(state, *disk).is_none()) else {
        return state.volume_users(volume.id).find_map(|user| match user {
            VolumeUser::Disk(_) => None,
            VolumeUser::Trash(id) => damaged_trash(state.garbage.get(&id)?),
        });
    };
    let mut finding = damage(state, state.disks.get(&disk)?, volume)?;
    let others = state.users_count(volume.id).saturating_sub(1);
    if others > 0 {
        finding.message += &format!(", and is shared with {}", plural(others, "other disk"));
    }
    Some(finding)
}
