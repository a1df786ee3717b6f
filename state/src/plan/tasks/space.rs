//! Estimates the data of a step, and keeps tasks from taking the extents that running guests need.

use crate::index::extents::Room;
use crate::plan::domain::block_space::data_bytes;
use crate::plan::replicas::anchors::reading_replica;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::tasks::Amount;
use crate::tables::txn::Spec;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;

/// The data that a step goes through, for the progress of its task.
pub(crate) fn step_bytes(state: &State, spec: &Spec) -> u64 {
    if let Spec::ImportDisk { file_size, allocated_bytes, .. } = *spec {
        return if allocated_bytes > 0 { allocated_bytes } else { file_size };
    }
    let description = spec.describe();
    let Some(disk) = description.disk else { return 0 };
    if !description.moves_data {
        return 0;
    }
    let is_snapshot = |row: &&Volume| description.snapshot.is_some() && row.snapshot_id() == description.snapshot;
    let snapshot = state.chain(disk).find(is_snapshot).map(|row| row.id);
    let mut volumes = state.seen_chain(disk, snapshot);
    if let (Spec::DeleteSnapshot { .. }, Some(volume)) = (spec, snapshot) {
        volumes.retain(|row| row.id == volume);
        volumes.extend(state.child_in_chain(disk, volume));
    }
    volumes.into_iter().map(data_bytes).fold(0, u64::saturating_add)
}

pub(crate) fn amount_of<'s>(state: &State, steps: impl IntoIterator<Item = &'s Spec>) -> Amount {
    let mut amount = Amount::default();
    for step in steps {
        amount.steps += 1;
        amount.bytes = amount.bytes.saturating_add(step_bytes(state, step));
    }
    amount
}

/// The free extents that refill the reserve of each host once.
pub(crate) fn guest_extents(state: &State, domain: DomainId) -> u32 {
    block::reserves_in(state, domain).map(|reserve| reserve.target).fold(0, u32::saturating_add)
}

/// Refuses a task that needs more of a block domain than its running guests leave. In a file domain, the setting
/// `space_floor` does that for every transaction.
pub(crate) fn check_room(state: &State, domain: DomainId, needed: Room) -> Result<(), Refusal> {
    block::check_room(state, domain, needed)?;
    let kept = guest_extents(state, domain);
    let free = block::free_room(state, domain).extents;
    if needed.extents == 0 || needed.extents.saturating_add(kept) <= free {
        return Ok(());
    }
    let name = &state.known_domain(domain)?.name;
    let bytes = |extents| block::layout(state, domain).map_or(0, |layout| layout.bytes_of(extents));
    let message = format!(
        "domain {name} lacks space: {} bytes are needed and {} bytes are free, of which {} bytes must stay free for running guests",
        bytes(needed.extents),
        bytes(free),
        bytes(kept)
    );
    Err(Refusal::new(Class::Exhausted, Reason::NoSpace, message)
        .hint(format!("free space (`sdm gc run`), or add a LUN: sdm domain extend {name} --device PATH")))
}

/// The domain whose space the step takes.
pub(crate) fn written_domain(state: &State, spec: &Spec) -> Option<DomainId> {
    super::filled_domain(state, spec).or_else(|| state.domain_of_disk(spec.describe().disk?))
}

pub(crate) fn with_holders_of(state: &State, spec: &Spec, refusal: Refusal) -> Refusal {
    match written_domain(state, spec) {
        Some(domain) => with_holders(state, domain, refusal),
        None => refusal,
    }
}

/// Adds to NO_SPACE what holds space in the domain besides its disks.
pub(crate) fn with_holders(state: &State, domain: DomainId, refusal: Refusal) -> Refusal {
    if refusal.reason != Reason::NoSpace {
        return refusal;
    }
    let mut held = BTreeMap::<String, u64>::new();
    for row in state.garbage_in(domain).filter(|row| row.bytes > 0) {
        let holder = if row.held.is_some() {
            "are on hold (sdm gc list)".to_owned()
        } else if row.trash.is_some() {
            "are in the trash (sdm gc trash list)".to_owned()
        } else if let Some(replica) = reading_replica(state, row) {
            format!("wait for the next sync of replica {}", replica.name)
        } else if row.due_ms > state.meta.clock_ms {
            "are replaced files of replicas, kept for mirrors".to_owned()
        } else {
            "are garbage that is not deleted yet (sdm gc run)".to_owned()
        };
        let bytes = held.entry(holder).or_default();
        *bytes = bytes.saturating_add(row.bytes);
    }
    let parts = held.iter().take(BLOCKERS_SHOWN).map(|(holder, bytes)| format!("; {bytes} bytes {holder}"));
    Refusal { message: format!("{}{}", refusal.message, parts.collect::<String>()).into(), ..refusal }
}
