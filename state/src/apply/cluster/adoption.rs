//! Adopts a disk that was changed or created after the backup from which the cluster was restored.

use crate::apply::ApplyContext;
use crate::apply::block::acceptance::note_restore;
use crate::apply::cluster::later_changes;
use crate::apply::domain::removal::remove_lost_disk;
use crate::apply::replicas;
use crate::apply::retirement::OldPlacement;
use crate::apply::retirement::Retired;
use crate::apply::retirement::has_proofs;
use crate::apply::retirement::retire;
use crate::apply::stamps;
use crate::index::volume_users::VolumeUser;
use crate::runs;
use crate::shared_storage::block;
use crate::shared_storage::copies;
use crate::shared_storage::copies::Barred;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::catalog::IllegalReason;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::cluster::restore::DiskAdoption;
use crate::tables::gc::proof::Doubt;
use crate::tables::gc::proof::Proof;
use crate::tables::locks::Resource;
use crate::tables::reply::Reply;
use crate::tables::shared_storage::extents::Reuse;
use crate::tables::txn::domain_spec::DomainContents;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

fn refusal(message: String, hint: impl Into<String>) -> Refusal {
    Refusal::new(Class::Precondition, Reason::NotAdoptable, message).hint(hint)
}

/// Refuses unless this cluster controls the storage of the placement.
fn check_storage(state: &State, placement: &Placement) -> Result<(), Refusal> {
    let domain = state.known_domain(placement.domain)?;
    // Until the takeover, another cluster may still change the domain.
    if domain.adopted_epoch.is_none() {
        let message = format!("domain {} has not been taken over yet", domain.name);
        return Err(refusal(message, "run `sdm backup reconcile` again"));
    }
    let map = state.extent_maps.get(&placement.id).filter(|map| map.domain == domain.id && map.reuse != Reuse::Retired);
    if domain.block.is_some() && map.is_none() {
        let message =
            format!("placement {} was not on the LUNs when domain {} was taken over", placement.id, domain.name);
        return Err(refusal(message, format!("to make it held garbage: sdm gc audit {} --apply", domain.name)));
    }
    Ok(())
}

/// A log that was rolled back can give the id of a forgotten placement to one in another domain.
fn refuse_reissued_id(state: &State, placement: &Placement) -> Result<(), Refusal> {
    let id = placement.id;
    let row = state.placements.get(&id).filter(|row| row.domain != placement.domain);
    let mut garbage = state.garbage.values().filter(|row| row.place.domain != placement.domain);
    let (user, first) = if let Some(Disk { name, .. }) = row.and_then(|row| state.disks.get(&row.disk)) {
        (format!("disk {name}"), format!("sdm snapshot create {name} && "))
    } else if state.has_garbage_of(placement.token)
        && let Some(row) = garbage.find(|row| row.creator == placement.token)
    {
        (format!("garbage {}", row.id), String::new())
    } else {
        return Ok(());
    };
    let hint = format!("release a suspended cluster; then: {first}sdm gc run && sdm backup reconcile --adopt {id}");
    Err(refusal(format!("a rollback has given the id of placement {id} to {user} too"), hint))
}

/// Refuses unless the catalog still is as the adoption expects, and nothing is working on the disk.
fn check_catalog(state: &State, adoption: &DiskAdoption) -> Result<(), Refusal> {
    let DiskAdoption { disk, placement, .. } = adoption;
    let known = state.disks.get(&disk.id);
    let again = "run `sdm backup reconcile` again";
    check_storage(state, placement)?;
    if let Some(trash) = state.index.trashed_disks.get(&disk.id) {
        let hint =
            format!("release a suspended cluster, restore the disk (sdm gc trash restore {trash}), then {again}");
        return Err(refusal(format!("disk {} is in the trash", disk.name), hint));
    }
    if has_proofs(state) {
        refuse_reissued_id(state, placement)?;
    }
    let is_kept = adoption.replaces == Some(placement.id);
    let is_taken = state.domain_of_placement(placement.id).is_some() || state.has_garbage_of(placement.token);
    let has_namesake = state.disk_named(&disk.name).is_some_and(|other| other.id != disk.id);
    if known.map(|known| known.placement) != adoption.replaces || (is_taken && !is_kept) || has_namesake {
        return Err(refusal(format!("the catalog changed after the storage of disk {} was read", disk.name), again));
    }
    if state.is_domain_locked(placement.domain) || !state.index.lock_queues.at(&Resource::Disk(disk.id)).is_empty() {
        let hint = format!("see `sdm lock list`, wait for the lock, then {again}");
        return Err(refusal(format!("disk {} or its domain is locked", disk.name), hint));
    }
    // An attachment that the backup recorded says nothing about which placement the host uses now.
    let is_in_use = state.attachments_of(disk.id).any(|at| at.vm().is_none() || !runs::is_from_backup(state, at.token));
    match known {
        Some(known) if !is_kept && !state.is_suspended() && is_in_use => state.refuse_attached(known, Access::Write),
        Some(_) => Ok(()),
        None => state.check_new_disk(&disk.name),
    }
}

/// The disk or the trashed disk that uses a volume, and its domain.
fn disk_of(state: &State, user: VolumeUser) -> Option<(&Disk, DomainId)> {
    match user {
        VolumeUser::Disk(id) => state.disks.get(&id).and_then(|disk| Some((disk, state.domain_of(disk)?.id))),
        VolumeUser::Trash(id) => state.garbage.get(&id)?.trash.as_ref().map(|at| (&at.disk, at.placement.domain)),
    }
}

/// Whether accepted LUNs should have the data that the catalog's checksums describe. The acceptance has dropped those of
/// the catalog's leaves.
fn is_same_frozen_volume(state: &State, adoption: &DiskAdoption, known: &Volume, found: &Volume) -> bool {
    let is_frozen = adoption.disk.template || adoption.disk.volumes.last() != Some(&found.id);
    state.meta.feature_level >= LEVEL_11
        && block::acceptance(state, adoption.placement.domain).is_some()
        && is_frozen
        && (known.parent, known.format, known.file_size) == (found.parent, found.format, found.file_size)
        && (known.overwritten, known.snapshot_id()) == (found.overwritten, found.snapshot_id())
}

/// The row that a volume of the adopted chain gets. A volume that another disk uses must fit that disk's chain.
fn volume_row(state: &State, adoption: &DiskAdoption, found: &Volume) -> Result<Volume, Refusal> {
    let Some(known) = state.volumes.get(&found.id) else { return Ok(found.clone()) };
    // An operator's `set-illegal` stays. A bar that an earlier reading of the storage set does not.
    let operator_bar = known.illegal_mark.clone().filter(|bar| !bar.by.is_empty());
    let legal = found.legal && operator_bar.is_none();
    let illegal_mark = operator_bar.or_else(|| found.illegal_mark.clone());
    // A leaf has one user, so the first other user decides.
    let user = state.volume_users(found.id).find(|user| *user != VolumeUser::Disk(adoption.disk.id));
    let Some((other, domain)) = user.and_then(|user| disk_of(state, user)) else {
        let row = Volume { legal, illegal_mark, ..found.clone() };
        if !is_same_frozen_volume(state, adoption, known, found) {
            return Ok(row);
        }
        return Ok(Volume { blake3: known.blake3, digest: known.digest, check: known.check.clone(), ..row });
    };
    let is_written_by = |disk: &Disk| !disk.template && disk.volumes.last() == Some(&found.id);
    // From level 10 on, the users of a volume can move to another domain one at a time.
    let is_domain_possible = domain == adoption.placement.domain || state.meta.feature_level >= LEVEL_10;
    let fits = is_domain_possible && (known.parent, known.format) == (found.parent, found.format);
    if !fits || is_written_by(other) || is_written_by(&adoption.disk) {
        let name = &adoption.disk.name;
        let other = &other.name;
        let message = format!("disk {name} uses volume {} in a way that conflicts with disk {other}", found.id);
        let hint = if domain == adoption.placement.domain {
            format!(
                "adopt disk {other} first, then run `sdm backup reconcile` again; if the storage has no placement \
                 of {other}, release a suspended cluster and remove {other} from the catalog and the trash instead"
            )
        } else {
            format!(
                "release a suspended cluster, and give that disk volumes of its own: sdm disk flatten {other}; then run \
                 `sdm backup reconcile` again"
            )
        };
        return Err(refusal(message, hint));
    }
    let snapshot = if known.disk == adoption.disk.id { &found.snapshot } else { &known.snapshot };
    // The other user may have been deleted after the backup, which has allowed a commit.
    let is_committed = found.overwritten && known.disk == adoption.disk.id;
    let overwritten = known.overwritten || (is_committed && state.meta.feature_level >= LEVEL_10);
    Ok(Volume {
        legal,
        illegal_mark,
        overwritten,
        snapshot: snapshot.clone(),
        has_equal_copies: false,
        ..known.clone()
    })
}

/// The volume rows of an adoption that keeps every rule of the catalog.
fn checked_volumes(state: &State, adoption: &DiskAdoption) -> Result<Vec<Volume>, Refusal> {
    check_catalog(state, adoption)?;
    let volumes = adoption.volumes.iter().map(|found| volume_row(state, adoption, found));
    let contents = DomainContents {
        disks: vec![adoption.disk.clone()],
        volumes: volumes.collect::<Result<_, _>>()?,
        placements: vec![adoption.placement.clone()],
        retention_ms: None,
        sanlock: None,
    };
    // Conflicts with other rows are ruled out above, so the chain is checked alone, by the rules of `domain attach`.
    let empty = State { meta: state.meta.clone(), ..State::default() };
    empty.find_wrong(adoption.placement.domain, &contents).map_err(|why| {
        let message = format!("placement {} is not a valid disk: {why}", adoption.placement.id);
        refusal(message, "its volumes were not changed")
    })?;
    Ok(contents.volumes)
}

/// Drops the disk from the trash if accepted LUNs lack that placement, so that the one which they have can be adopted.
fn drop_lost_trash(state: &mut State, adoption: &DiskAdoption) {
    let domain = adoption.placement.domain;
    let Some(row) = state.index.trashed_disks.get(&adoption.disk.id).and_then(|id| state.garbage.get(id)) else {
        return;
    };
    let is_lost = row.place.domain == domain && row.placement.is_some_and(|id| !state.extent_maps.contains(&id));
    if is_lost && block::is_accepting(state, domain) {
        state.remove_garbage(row.id);
    }
}

/// A disk that the storage lacks must not block one that it has.
fn remove_lost_disks(state: &mut State, lost: &[DiskId]) {
    for id in lost {
        let mark = state.chain(*id).last().and_then(|leaf| leaf.illegal_mark.as_deref());
        let is_missing = mark.is_some_and(|mark| mark.by.is_empty() && mark.reason == IllegalReason::Missing);
        let is_unlocked = state.index.lock_queues.at(&Resource::Disk(*id)).is_empty();
        if let Some(disk) = state.disks.get(id).filter(|_| is_missing && is_unlocked).cloned() {
            remove_lost_disk(state, &disk, "deleted after the backup");
        }
    }
}

impl State {
    pub(in crate::apply) fn adopt_disk(
        &mut self,
        context: &mut ApplyContext,
        adoption: &DiskAdoption,
    ) -> Result<Reply, Refusal> {
        let DiskAdoption { disk, placement, replaces, rejected, .. } = adoption;
        let old = self.disks.get(&disk.id).cloned();
        if old.as_ref().is_some_and(|old| old.placement == placement.id) && *replaces != Some(placement.id) {
            // The command was repeated.
            return Ok(Reply::Done);
        }
        drop_lost_trash(self, adoption);
        // A refused adoption must keep the lost disks, and a clone of the state costs nothing.
        if !adoption.lost.is_empty() {
            let mut without_lost = self.clone();
            remove_lost_disks(&mut without_lost, &adoption.lost);
            checked_volumes(&without_lost, adoption)?;
            remove_lost_disks(self, &adoption.lost);
        }
        let volumes = checked_volumes(self, adoption)?;
        if has_proofs(self) && self.domain_of_disk(disk.id).is_some_and(|domain| domain != placement.domain) {
            replicas::disk_moved(self, disk.id, placement.domain);
        }
        if let Some(replaced) = replaces.filter(|id| *id != placement.id) {
            // If the storage still has it, it is among the rejected placements.
            retire(self, Retired::Row(replaced), Proof::Gone);
        }
        if *replaces != Some(placement.id) {
            note_restore(self, placement.domain);
        }
        self.put_placement(Placement { stamps: stamps::all_earlier(self), ..placement.clone() });
        self.put_adopted_volumes(disk, volumes);
        later_changes::bar(self, disk.id);
        let old_chain = old.map(|old| old.volumes).unwrap_or_default();
        let dropped: Vec<VolumeId> = old_chain.into_iter().filter(|id| !disk.volumes.contains(id)).collect();
        self.drop_volumes(disk.id, &dropped);
        let why = format!("another placement of disk {} was adopted after a restore", disk.name);
        for (other, bytes) in rejected {
            self.hold_rejected(context, other, *bytes, &why);
        }
        self.want_projection(placement.id);
        for sharer in self.only_sharers(placement.domain, disk.id, &disk.volumes) {
            self.want_projection(sharer);
        }
        Ok(Reply::Done)
    }

    /// Stores the disk and its volumes. A fault of its copy of a volume must not bar the users of another copy.
    fn put_adopted_volumes(&mut self, disk: &Disk, volumes: Vec<Volume>) {
        let is_newly_barred = |row: &&Volume| !row.legal && self.volumes.get(&row.id).is_some_and(|known| known.legal);
        let newly_barred: Vec<VolumeId> = volumes.iter().filter(is_newly_barred).map(|row| row.id).collect();
        for volume in volumes {
            self.put_volume(volume);
        }
        self.put_disk(disk.clone());
        if self.meta.feature_level < LEVEL_11 {
            return;
        }
        for id in newly_barred {
            let barred = copies::barred(self, disk.placement, id).filter(|barred| *barred != Barred::Volume(id));
            if let Some((barred, row)) = barred.zip(self.volumes.get(&id).cloned()) {
                self.put_volume(Volume { legal: true, illegal_mark: None, ..row });
                self.bar_lost_copy(barred);
            }
        }
    }

    pub(in crate::apply) fn discard_unknown(
        &mut self,
        context: &mut ApplyContext,
        placement: &Placement,
        bytes: u64,
    ) -> Result<Reply, Refusal> {
        check_storage(self, placement)?;
        // Without a readable mark, the member cannot tell which cluster created a placement.
        let is_built = self.open_txns_from(0).flat_map(|txn| &txn.built).any(|built| built.placement == placement.id);
        let is_in_use =
            is_built || block::grants_on(self, placement.id).any(|grant| grant.written == Some(placement.id));
        let is_own = self.creator_of(placement).is_none()
            && !block::predates_acceptance(self, placement.domain, placement.token);
        if is_in_use || self.placements.contains(&placement.id) || is_own {
            let message = format!("placement {} is in the catalog, or was created by this cluster", placement.id);
            return Err(refusal(message, "`sdm backup reconcile --dry-run` lists the unknown placements"));
        }
        self.hold_rejected(context, placement, bytes, "it was not adopted after a restore");
        Ok(Reply::Done)
    }

    /// Records a placement that was not chosen as held garbage, so that later readings do not offer it again.
    fn hold_rejected(&mut self, context: &mut ApplyContext, placement: &Placement, bytes: u64, why: &str) {
        if self.domain_of_placement(placement.id).is_some() || self.has_garbage_of(placement.token) {
            return;
        }
        let bytes = block::own_bytes(self, placement.id).unwrap_or(bytes);
        // The catalog does not know this chain, so its mark lists its volumes.
        let retired =
            OldPlacement { row: placement, txn: placement.txn, why, bytes, volumes: Vec::new(), retention_ms: 0 };
        retire(self, Retired::Placement(context, retired), Proof::Missing(Doubt::NotChosen));
    }
}
