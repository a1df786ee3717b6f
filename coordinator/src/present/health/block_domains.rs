//! The findings about a block domain: blocked space, low reserves, few free volume slots, unread extent maps, and the
//! faults that probes found.

use super::Finding;
use crate::present;
use crate::present::space::LOW_PERCENT;
use sdm_proto::human::age_text;
use sdm_proto::human::bytes_text;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::gc::proof::Doubt;

/// A live worker normally releases extents within milliseconds. This outlasts a failover of paths.
const RELEASE_MS_MAX: u64 = 60_000;

pub(crate) fn findings(state: &State, domain: &Domain) -> Vec<Finding> {
    let mut findings = Vec::new();
    let storage = present::block::storage(state, domain, state.meta.clock_ms).filter(|_| !domain.state.is_hidden());
    let Some(storage) = storage else { return findings };
    for check in &storage.warnings {
        findings.extend(check.code.parse().ok().map(|code| Finding::new(code, check.message.clone(), &check.hint)));
    }
    let mut add = |code, warning: Option<(String, String)>| {
        findings.extend(warning.map(|(message, hint)| Finding::new(code, message, hint)));
    };
    for space in &storage.blocked_space {
        add(Reason::SpaceBlocked, blocked_warning(&domain.name, space));
    }
    for reserve in &storage.reserves {
        add(Reason::ReserveLow, reserve_warning(&domain.name, reserve));
    }
    add(Reason::DomainLowSlots, slots_warning(&domain.name, &storage));
    add(Reason::DomainUnmapped, maps_warning(state, domain));
    add(Reason::EvidenceMismatch, foreign_records_warning(state, domain));
    findings
}

/// The message and the hint, if a lost worker blocks the space, or a live one has blocked it for too long.
fn blocked_warning(name: &Name, space: &v1::BlockedSpace) -> Option<(String, String)> {
    let is_lasting = space.worker_lost || space.age_ms > RELEASE_MS_MAX;
    if !is_lasting {
        return None;
    }
    let amount = space.amount_text();
    let age = age_text(space.age_ms);
    Some((format!("domain {name} has had {amount} blocked for {age}: {}", space.cause), space.hint.clone()))
}

/// The message and the hint, if the reserve has less than half of its target.
fn reserve_warning(name: &Name, reserve: &v1::Reserve) -> Option<(String, String)> {
    if reserve.bytes >= reserve.target_bytes / 2 {
        return None;
    }
    let host = &reserve.worker;
    let left = bytes_text(reserve.bytes);
    let message = format!(
        "domain {name} is too full to refill the reserve of host {host}; \
         its thin guests can write {left} more before they pause"
    );
    let hint =
        format!("free space (`sdm gc run`), move disks away, or add a LUN: sdm domain extend {name} --device PATH");
    Some((message, hint))
}

/// The message and the hint, if the collector holds garbage that has another disk's records.
fn foreign_records_warning(state: &State, domain: &Domain) -> Option<(String, String)> {
    let name = &domain.name;
    if state.garbage_in(domain.id).any(|row| row.doubt() == Some(&Doubt::RecordsOfDisk)) {
        let message = format!(
            "a disk may have space on the LUNs of domain {name} that the catalog calls free, as after a return of all \
             hosts or of the LUNs to an old copy"
        );
        let hint = format!("sdm domain maintenance {name} && sdm domain accept {name} && sdm domain activate {name}");
        return Some((message, hint));
    }
    let held = state.garbage_in(domain.id).find(|row| row.has_foreign_records && row.held.is_some())?;
    let message = format!(
        "the LUNs of domain {} have a disk that the catalog does not know, as after a restore from a snapshot",
        domain.name
    );
    let hint = format!(
        "keep it with `sdm domain accept {}`, or let the collector erase it: sdm gc unhold {}",
        domain.name, held.id
    );
    Some((message, hint))
}

/// The message and the hint, if few slots are free.
pub(crate) fn slots_warning(name: &Name, storage: &v1::BlockStorage) -> Option<(String, String)> {
    let free = u64::from(storage.free_volume_slots);
    let total = u64::from(storage.volume_slots);
    let has_few_slots = free * 100 < total * LOW_PERCENT;
    (storage.mapped && has_few_slots).then(|| {
        let message =
            format!("domain {name} has {free} of {total} volume slots free; each disk and snapshot needs one");
        let hint = format!(
            "the number of slots is fixed, so delete snapshots or disks, or move disks away; trash and garbage hold \
             slots too: sdm gc list --domain {name}"
        );
        (message, hint)
    })
}

/// The message and the hint, if the extent maps are unread.
pub(crate) fn maps_warning(state: &State, domain: &Domain) -> Option<(String, String)> {
    let refusal = block::refuse_unmapped(state, domain.id).err()?;
    Some((format!("{}, so its disks cannot be used", refusal.message), refusal.hint.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    /// The codes of the warnings after this time has passed on the clock for display.
    fn codes(sample: &Sample, later_ms: u64) -> Vec<String> {
        let mut state = sample.state.clone();
        state.meta.clock_ms += later_ms;
        findings(&state, sample.domain("san1")).into_iter().map(|finding| finding.code.into()).collect()
    }

    #[test]
    fn blocked_space_is_reported_at_once_for_a_lost_worker_and_later_for_a_live_one() {
        let mut sample = Sample::with_block_domain();
        sample.leave_blocked_garbage();
        assert_eq!(codes(&sample, RELEASE_MS_MAX), [""; 0]);
        assert_eq!(codes(&sample, RELEASE_MS_MAX + 1), ["SPACE_BLOCKED"]);
        sample.lose("a");
        assert_eq!(codes(&sample, 0), ["SPACE_BLOCKED"]);
    }

    #[test]
    fn less_than_a_tenth_of_the_slots_is_reported() {
        let mut sample = Sample::with_block_domain();
        for number in 0..18 {
            sample.make_disk_in(&format!("db-{number}"), "san1");
        }
        assert_eq!(codes(&sample, 0), [""; 0]);
        sample.make_disk_in("db-18", "san1");
        assert_eq!(codes(&sample, 0), ["DOMAIN_LOW_SLOTS"]);
    }

    #[test]
    fn unread_maps_are_not_reported_as_a_lack_of_slots() {
        let name = "san1".parse().unwrap();
        let storage = v1::BlockStorage { volume_slots: 20, ..Default::default() };
        assert!(slots_warning(&name, &storage).is_none());
    }
}
