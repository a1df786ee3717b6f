//! Compares the disks on changed LUNs with the catalog, and predicts what an acceptance makes of each.

use crate::present::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::StoredDisk;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::holding_replica;
use sdm_state::tables::catalog::Disk;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use uuid::Uuid;

/// The padding of a raw volume is smaller than this.
const SIZE_TOLERANCE: u64 = 4096;

/// `renamed` are the volumes that get new ids.
pub(super) fn compare_disks(
    state: &State,
    domain: DomainId,
    stored: &[StoredDisk],
    renamed: &BTreeSet<Uuid>,
) -> Vec<v1::SurveyedDisk> {
    let mut by_disk: BTreeMap<DiskId, Vec<&StoredDisk>> = BTreeMap::new();
    for found in stored {
        by_disk.entry(DiskId::from_uuid(found.disk.unwrap_or(found.placement))).or_default().push(found);
    }
    let mut disks: Vec<_> =
        by_disk.iter().filter_map(|(id, found)| compare_disk(state, domain, *id, found, renamed)).collect();
    let trashed = state.garbage_in(domain).filter_map(|row| Some((&row.trash.as_ref()?.disk, "; it is in the trash")));
    let known = state.disks_in_from(domain, DiskId::default()).map(|disk| (disk, "")).chain(trashed);
    for (disk, place) in known.filter(|(disk, _)| !by_disk.contains_key(&disk.id)) {
        disks.push(v1::SurveyedDisk {
            name: disk.name.to_string(),
            state: "missing".to_owned(),
            note: format!("the LUNs do not have it, and its extents become held garbage{place}"),
            spans_luns: false,
            illegal: true,
        });
    }
    disks.sort_by(|disk, other| disk.name.cmp(&other.name));
    disks
}

/// The placements between which the records do not decide. `recorded` is the catalog's, if the LUNs have it.
fn open_choices<'a>(
    state: &State,
    id: DiskId,
    placements: &[&'a StoredDisk],
    recorded: Option<&'a StoredDisk>,
) -> Vec<&'a StoredDisk> {
    let newest = placements.iter().find(|found| !found.is_superseded);
    let is_decisive = |found: &&&StoredDisk| found.has_switched == Some(true) || holding_replica(state, id).is_some();
    if let Some(found) = newest.filter(is_decisive) {
        return vec![found];
    }
    if let Some(recorded) = recorded {
        let later = newest.copied().filter(|found| recorded.is_superseded && found.has_switched != Some(false));
        return std::iter::once(recorded).chain(later).collect();
    }
    let switched: Vec<_> = placements.iter().copied().filter(|found| found.has_switched != Some(false)).collect();
    let frozen: BTreeSet<_> = switched.iter().flat_map(|found| found.volumes.iter().rev().skip(1)).collect();
    switched.iter().copied().filter(|found| found.volumes.last().is_none_or(|leaf| !frozen.contains(leaf))).collect()
}

/// How the placement differs from the catalog's disk.
fn difference(state: &State, disk: &Disk, found: &StoredDisk) -> Option<String> {
    let size = state.chain(disk.id).last().map_or(0, |leaf| leaf.virtual_size);
    if found.volumes.len() != disk.volumes.len() {
        let volumes = plural(found.volumes.len() as u64, "volume");
        Some(format!("its snapshots differ: {volumes} on the LUNs, {} in the catalog", disk.volumes.len()))
    } else if !disk.volumes.iter().map(|id| id.uuid()).eq(found.volumes.iter().copied()) {
        Some("the LUNs have other snapshots or another leaf than the catalog".to_owned())
    } else if found.virtual_bytes.abs_diff(size) >= SIZE_TOLERANCE {
        Some(format!("it has {} bytes on the LUNs, and {size} in the catalog", found.virtual_bytes))
    } else {
        None
    }
}

fn compare_disk(
    state: &State,
    domain: DomainId,
    id: DiskId,
    placements: &[&StoredDisk],
    renamed: &BTreeSet<Uuid>,
) -> Option<v1::SurveyedDisk> {
    let known = state.disks.get(&id);
    let recorded = placements.iter().find(|found| known.is_some_and(|disk| disk.placement.uuid() == found.placement));
    let choices = open_choices(state, id, placements, recorded.copied());
    let newest = placements.iter().find(|found| !found.is_superseded);
    let found = if let [only] = &choices[..] { only } else { newest? };
    let mut trash = state.garbage_in(domain).filter_map(|row| row.trash.as_ref());
    let is_trashed = trash.any(|trash| placements.iter().any(|found| found.placement == trash.placement.id.uuid()));
    let other_domain = known.and_then(|disk| state.domain_of(disk)).filter(|home| home.id != domain);
    let (word, note) = if let Some(home) = other_domain {
        ("moved", Some(format!("the catalog has it in domain {}", home.name)))
    } else if let Some(problem) = found.problems.first() {
        ("damaged", Some(problem.clone()))
    } else if let Some(disk) = known {
        let difference = difference(state, disk, found);
        let has_later_placement = recorded.is_some_and(|recorded| recorded.placement != found.placement);
        (if difference.is_some() || has_later_placement { "changed" } else { "same" }, difference)
    } else if is_trashed {
        ("trashed", Some("it stays in the trash, and is held there".to_owned()))
    } else {
        ("new", None)
    };
    let becomes_disk = other_domain.is_none() && !is_trashed;
    let is_undecided = becomes_disk && choices.len() != 1;
    let rows = found.volumes.iter().filter_map(|id| state.volumes.get(&VolumeId::from_uuid(*id)));
    let is_barred = rows.filter_map(|row| row.illegal_mark.as_ref()).any(|mark| !mark.by.is_empty());
    let new_ids = found.volumes.iter().filter(|volume| renamed.contains(volume)).count() as u64;
    let mut notes = Vec::from_iter(note);
    if is_undecided {
        notes.push(format!("you must choose one of its {}", plural(placements.len() as u64, "placement")));
    }
    // The catalog's own placement keeps the catalog's legality, unless it is adopted again.
    let is_marked = found.is_illegal && !is_trashed && word != "same";
    if is_marked {
        notes.push("the LUNs mark it as deleted or illegal".to_owned());
    } else if is_barred && becomes_disk {
        notes.push("an operator has marked it illegal".to_owned());
    }
    if new_ids > 0 && becomes_disk {
        notes.push(format!("it gets new ids for {} that another disk uses", plural(new_ids, "volume")));
    }
    if found.was_in_use {
        notes.push("a VM was writing it".to_owned());
    }
    Some(v1::SurveyedDisk {
        name: known.map_or_else(|| found.name.clone(), |disk| disk.name.to_string()),
        state: word.to_owned(),
        note: notes.join("; "),
        spans_luns: found.spans_luns,
        illegal: becomes_disk && (is_undecided || is_barred || is_marked || !found.problems.is_empty()),
    })
}
