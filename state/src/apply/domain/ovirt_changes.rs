//! Updates the disks that oVirt changed or deleted while their domain was detached.
//!
//! The attach has already imported such a disk as illegal. It stays so unless its directory holds a complete chain that
//! oVirt's operations can explain.

use super::ovirt_adoption::volume_rows;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::plan::domain::attached_catalog::check_layer;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::gc::proof::Proof;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::ImageChange;
use sdm_proto::ovirt::OvirtImage;
use std::collections::BTreeSet;

/// Applies a worker's report, which is untrusted. Returns the disk as it was, if the directory is one of the domain's.
pub(super) fn adopt_change(state: &mut State, domain: DomainId, txn: TxnId, image: &OvirtImage) -> Option<Disk> {
    let placement: PlacementId = image.name.parse().ok()?;
    let placement = state.placements.get(&placement).filter(|row| row.domain == domain)?;
    let disk = state.disks.get(&placement.disk)?.clone();
    match image.change? {
        ImageChange::Deleted => {
            state.remove_disk(disk.id, "deleted while its domain was detached", Proof::Gone);
            retire(state, Retired::Row(disk.placement), Proof::Gone);
        }
        ImageChange::Modified => match new_chain(state, &disk, txn, image) {
            Ok(chain) => replace_chain(state, &disk, chain),
            Err(why) => extend_reason(state, &disk, &why),
        },
    }
    state.forget_unused(&disk.volumes);
    Some(disk)
}

fn replace_chain(state: &mut State, disk: &Disk, chain: Vec<Volume>) {
    let disk = Disk { volumes: chain.iter().map(|row| row.id).collect(), ..disk.clone() };
    for row in chain {
        state.put_volume(row);
    }
    // The `.meta` files of an illegal disk are evidence of what oVirt was doing, so they stay.
    if state.is_legal(&disk) {
        state.want_projection(disk.placement);
    }
    state.put_disk(disk);
}

fn extend_reason(state: &mut State, disk: &Disk, why: &str) {
    let Some(mut leaf) = state.chain(disk.id).last().cloned() else { return };
    let Some(mark) = leaf.illegal_mark.as_mut() else { return };
    mark.reason = format!("{}; the change cannot be adopted: {why}", mark.reason).into();
    state.put_volume(leaf);
}

/// The rows of the chain that is on the storage now.
fn new_chain(state: &State, disk: &Disk, txn: TxnId, image: &OvirtImage) -> Result<Vec<Volume>, String> {
    if disk.template || image.template {
        return Err("a template cannot change".to_owned());
    }
    if let Some(problem) = &image.problem {
        return Err(problem.clone());
    }
    let length = image.chain.len() as u64;
    let limit = state.meta.settings.chain_max;
    if !(1..=limit).contains(&length) {
        return Err(format!("the length of its chain is {length}; the allowed range is 1 to {limit}"));
    }
    let old: Vec<&Volume> = state.chain(disk.id).collect();
    let found = volume_rows(state, txn, DiskId::from_uuid(disk.placement.uuid()), image);
    let mut names: BTreeSet<Name> = old.iter().filter_map(|row| Some(row.snapshot.as_ref()?.name.clone())).collect();
    let mut chain = Vec::<Volume>::new();
    let mut ids = BTreeSet::new();
    let mut snapshot_ids = BTreeSet::new();
    for (at, row) in found.iter().enumerate() {
        let id = row.id;
        let child = found.get(at + 1);
        let known = old.iter().copied().find(|known| known.id == id);
        // What the child was based on. A merge commits downwards, so this volume now has that volume's contents.
        let source = child.and_then(|child| old.windows(2).find(|pair| pair[1].id == child.id)).map(|pair| pair[0]);
        if known.is_some_and(|known| known.format != row.format || known.virtual_size > row.virtual_size) {
            return Err(format!("volume {id} has shrunk or has another format"));
        }
        let is_shared = known.is_some() && state.volume_users(id).nth(1).is_some();
        let row = match known {
            Some(known) if source.is_some_and(|source| source.id == id) && known.parent == row.parent => {
                unchanged(known, row)?
            }
            // oVirt can replace the layer over a template, but never writes into the template.
            Some(known) if is_shared && child.is_some() && source.is_none() => unchanged(known, row)?,
            _ if is_shared || (known.is_none() && state.volumes.contains(&id)) => {
                return Err(format!("another disk uses volume {id}"));
            }
            _ => Volume {
                disk: disk.id,
                snapshot: match source {
                    Some(source) if source.disk == disk.id => {
                        source.snapshot.clone().map(|snapshot| Snapshot { id: source.snapshot_id(), ..snapshot })
                    }
                    Some(_) => None,
                    None => row.snapshot.clone().and_then(|snapshot| with_free_name(snapshot, &mut names)),
                },
                overwritten: known.is_some_and(|known| known.overwritten || known.snapshot.is_some()),
                ..row.clone()
            },
        };
        state.check_volume_limits(&row).map_err(|why| format!("volume {id} {why}"))?;
        check_layer(&row, chain.last()).map_err(|why| format!("it {why}"))?;
        if !ids.insert(id) || row.snapshot_id().is_some_and(|snapshot| !snapshot_ids.insert(snapshot)) {
            return Err(format!("the id of volume {id} or of its snapshot is used twice"));
        }
        chain.push(row);
    }
    Ok(chain)
}

/// The row of a frozen volume that oVirt had no reason to write. It keeps its snapshot and its checksums.
fn unchanged(known: &Volume, found: &Volume) -> Result<Volume, String> {
    if known.parent != found.parent || (known.has_checksum() && known.file_size != found.file_size) {
        return Err(format!("the read-only volume {} was written", known.id));
    }
    Ok(if found.legal {
        known.clone()
    } else {
        Volume { legal: false, illegal_mark: found.illegal_mark.clone(), ..known.clone() }
    })
}

fn with_free_name(snapshot: Snapshot, names: &mut BTreeSet<Name>) -> Option<Snapshot> {
    let mut candidates = (1..=names.len() + 1).filter_map(|number| format!("ovirt-{number}").parse::<Name>().ok());
    let name = candidates.find(|name| !names.contains(name))?;
    names.insert(name.clone());
    Some(Snapshot { name, ..snapshot })
}
