//! Keeps the grants of attached disks in step with their attachments and chains, and applies the seal of a thin volume.
//!
//! ```text
//!         no longer written          sealed
//! open ─────────────────────▶ closed ──────────────────────▶ (no row)
//!   ▲                          │  │ its worker is fenced        ▲
//!   └──────────────────────────┘  └──▶ another worker seals ────┘
//!     for the target of a migration
//! ```

use super::allocator;
use super::grants;
use super::reserves;
use crate::apply::ApplyContext;
use crate::apply::cluster::later_changes;
use crate::plan::shared_storage::block_guests;
use crate::plan::shared_storage::block_guests::UsedVolume;
use crate::shared_storage::block;
use crate::state::State;
use crate::state::extents::mark_changed;
use crate::state::extents::put_grant;
use crate::state::extents::remove_grant;
use crate::tables::catalog::Volume;
use crate::tables::cluster::workers::Worker;
use crate::tables::shared_storage::extents::Fence;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Growth;
use crate::tables::shared_storage::extents::GuestUse;
use sdm_proto::block::Allocation;
use sdm_proto::guests::SealedVolume;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::token::Token;
use std::collections::BTreeSet;

/// Runs at the end of each entry, and before a host's grants are fenced.
pub(in crate::apply) fn follow_attachments(state: &mut State, context: &mut ApplyContext) {
    for disk in std::mem::take(&mut state.index.extents.changed_disks) {
        follow_disk(state, context, disk);
    }
}

/// A grant that an attachment needs. It has no id yet.
struct NeededGrant {
    grant: Grant,
    /// Whether a live transaction adds data to the volume.
    has_incoming_data: bool,
}

fn needed_grants(state: &State, disk: DiskId) -> Vec<NeededGrant> {
    let hosts: BTreeSet<WorkerId> = state.attachments_of(disk).map(|attachment| attachment.worker).collect();
    let used = if hosts.is_empty() { Vec::new() } else { block_guests::used_volumes(state, disk) };
    let grant = |worker, used: &UsedVolume<'_>, growth: Option<Growth>| {
        let grant = Grant {
            id: Token::default(),
            attempt: Token::default(),
            worker,
            domain: used.domain,
            location: state.domains.get(&used.domain)?.location.clone(),
            placements: vec![used.placement],
            written: growth.map(|_| used.placement),
            shortage: None,
            lease: None,
            since_ms: state.meta.clock_ms,
            failed_releases: 0,
            retry_at_ms: 0,
            guest: Some(GuestUse { disk, is_open: true, growth }),
            is_sent: false,
            successor: None,
            projected_disk: None,
        };
        Some(NeededGrant { grant, has_incoming_data: used.incoming_bytes > 0 })
    };
    let mut needed = Vec::new();
    for host in hosts {
        needed.extend(
            used.chunk_by(|a, b| a.placement == b.placement).filter_map(|chain| grant(host, chain.first()?, None)),
        );
    }
    // The end of a growth seals the volume, which would take extents from a guest that runs elsewhere.
    let writer = block_guests::writer(state, disk).filter(|writer| !later_changes::may_run_elsewhere(state, writer));
    if let Some(host) = writer.map(|attachment| attachment.worker) {
        for used in used.iter().filter(|used| used.grows) {
            let min_extents = used.min_extents(state);
            let growth = Growth { allocation: used.allocation.id, host, min_extents, fence: Fence::NotFenced };
            needed.extend(grant(host, used, Some(growth)));
        }
    }
    needed
}

/// Whether both grants are for the same use. Only one at a time lets a volume grow.
fn is_same_use(grant: &Grant, other: &Grant) -> bool {
    match (grant.growth(), other.growth()) {
        (Some(growth), Some(other)) => growth.allocation == other.allocation,
        (None, None) => {
            grant.is_open_for_guest() && (grant.worker, &grant.placements) == (other.worker, &other.placements)
        }
        (Some(_), None) | (None, Some(_)) => false,
    }
}

fn follow_disk(state: &mut State, context: &mut ApplyContext, disk: DiskId) {
    let needed = needed_grants(state, disk);
    let open = block_guests::grants_of_disk(state, disk).filter(|grant| grant.is_open_for_guest());
    for old in open.cloned().collect::<Vec<_>>() {
        let grant = updated_grant(state, &old, &needed);
        if grant != old {
            put_grant(state, grant);
        }
        let is_down =
            |host: &Worker| !host.is_live() && state.fenced(old.worker, host.last_session().unwrap_or_default());
        if state.workers.get(&old.worker).is_some_and(is_down) {
            grants::fence(state, old.worker, |_, grant| grant.id == old.id);
            context.workers_changed = true;
        }
    }
    for NeededGrant { grant: new, .. } in needed {
        if !block_guests::grants_of_disk(state, disk).any(|known| is_same_use(known, &new)) {
            let id = context.next_token(state);
            put_grant(state, Grant { id, attempt: id, ..new });
        }
    }
}

/// An open grant with its current placements, or closed if no attachment needs it any more.
fn updated_grant(state: &State, old: &Grant, needed: &[NeededGrant]) -> Grant {
    let mut grant = old.clone();
    let Some(new) = needed.iter().find(|new| is_same_use(old, &new.grant) && new.grant.worker == old.worker) else {
        if let Some(guest) = &mut grant.guest {
            guest.is_open = false;
        }
        grant.since_ms = state.meta.clock_ms;
        return grant;
    };
    grant.placements.clone_from(&new.grant.placements);
    grant.written = new.grant.written;
    // The catalog's size of a growing volume includes its headroom, so only a block job raises the minimum.
    if new.has_incoming_data
        && let Some(guest) = &mut grant.guest
        && let Some(growth) = &mut guest.growth
        && let Some(new_growth) = new.grant.growth()
    {
        growth.min_extents = growth.min_extents.max(new_growth.min_extents);
    }
    grant
}

/// Gives each fenced growth to a worker that reaches its domain.
pub(in crate::apply) fn assign_seals(state: &mut State, context: &mut ApplyContext) {
    let keys = state.reserves.values().map(|reserve| (reserve.domain, reserve.worker));
    let growths = keys.flat_map(|key| block_guests::growths_of(state, key));
    let waiting = growths.filter(|grant| grant.growth().is_some_and(|growth| growth.fence == Fence::NeedsWorker));
    for grant in waiting.cloned().collect::<Vec<_>>() {
        let best = state
            .workers_reaching(grant.domain)
            .max_by_key(|row| (row.joined(grant.domain).is_some(), row.takes_work()));
        if let Some(worker) = best.map(|row| row.identity.id) {
            grants::renew(state, context, Grant { worker, ..with_fence(grant, Fence::Inherited) });
        }
    }
}

pub(super) fn with_fence(mut grant: Grant, fence: Fence) -> Grant {
    if let Some(guest) = &mut grant.guest
        && let Some(growth) = &mut guest.growth
    {
        growth.fence = fence;
    }
    Grant { retry_at_ms: 0, ..grant }
}

/// Applies the result of a seal. Returns false if it names extents that are not in the reserve.
pub(super) fn sealed(state: &mut State, context: &mut ApplyContext, grant: &Grant, result: &SealedVolume) -> bool {
    let Some((guest, growth)) = grant.guest.zip(grant.growth()) else { return false };
    for run in &result.added {
        let is_extended = reserves::extend(state, (grant.domain, growth.host), growth.allocation, *run);
        if !is_extended {
            return false;
        }
    }
    context.workers_changed = true;
    mark_changed(state, guest.disk);
    match (result.bytes, block_guests::writer(state, guest.disk).map(|attachment| attachment.worker)) {
        (Some(bytes), _) => {
            remove_grant(state, grant);
            shorten(state, guest.disk, growth, bytes);
        }
        (None, Some(host)) => {
            remove_grant(state, grant);
            let growth = Some(Growth { host, min_extents: 0, fence: Fence::NotFenced, ..growth });
            let id = context.next_token(state);
            let guest = Some(GuestUse { is_open: true, growth, ..guest });
            put_grant(state, Grant { id, attempt: id, worker: host, guest, failed_releases: 0, ..grant.clone() });
        }
        // The guest has stopped on the target meanwhile.
        (None, None) => grants::renew(state, context, grant.clone()),
    }
    true
}

/// Frees the spare extents of a sealed volume, and records its size in the catalog.
fn shorten(state: &mut State, disk: DiskId, growth: Growth, bytes: u64) {
    let Some(row) = state.allocations.get(&growth.allocation) else { return };
    let domain = row.domain;
    let volume = VolumeId::from_uuid(row.allocation.volume);
    // A device is only read up to its image's end, but an order can repair the records of all extents that it knows.
    if block::grants_on_allocation(state, growth.allocation).all(|grant| grant.guest.is_some()) {
        allocator::truncate(state, growth.allocation, bytes, growth.fence != Fence::NotFenced);
    }
    let trashed = || state.garbage_in(domain).find_map(|row| row.trash.as_ref().filter(|trash| trash.disk.id == disk));
    let disk = state.disks.get(&disk).or_else(|| Some(&trashed()?.disk));
    let published = disk.and_then(|disk| block::allocation_of(state, disk.placement, volume));
    let count = published.filter(|found| found.id == growth.allocation).map(Allocation::extent_count);
    if let (Some(count), Some(layout), Some(row)) = (count, block::layout(state, domain), state.volumes.get(&volume)) {
        state.put_volume(Volume { file_size: bytes, allocated_bytes: layout.bytes_of(count), ..row.clone() });
    }
}
