//! Plans creating, deleting (merging) and reverting to snapshots. Each builds a new placement of the same disk.

use crate::plan::Plan;
use crate::plan::conditions;
use crate::plan::conditions::Condition;
use crate::plan::conditions::Usage;
use crate::plan::conditions::Use;
use crate::plan::conditions::usable_disk;
use crate::plan::disk_label;
use crate::plan::plan;
use crate::plan::replicas::has_room_for_anchor;
use crate::plan::vm::live_merge::Merge;
use crate::runs::GUEST_SNAPSHOTS_CHAIN_MAX;
use crate::runs::foreign_chain;
use crate::runs::has_guest_limit;
use crate::runs::run_of_disk;
use crate::shared_storage::block;
use crate::shared_storage::confirmation::refuse_unconfirmed;
use crate::state::State;
use crate::state::replicas::backs_up_vms;
use crate::state::replicas::replica_of_anchor;
use crate::state::replicas::replicas_of;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Maximum description length in bytes. It is stored with the disk's name in a `.meta` field of 210 bytes.
const DESCRIPTION_BYTES_MAX: usize = 200;

/// Maximum number of snapshots named in a summary, to keep lists short.
const SNAPSHOTS_NAMED: usize = 4;

/// Locks of an operation that changes one disk.
pub(in crate::plan) fn own_locks(disk: &Disk, domain: &Domain) -> Vec<(Resource, Mode)> {
    vec![(Resource::Domain(domain.id), Mode::IntentExclusive), (Resource::Disk(disk.id), Mode::Exclusive)]
}

pub(in crate::plan) fn check_description(text: &str) -> Result<(), Refusal> {
    if text.len() > DESCRIPTION_BYTES_MAX {
        let message = format!("the description has {} bytes; the limit is {DESCRIPTION_BYTES_MAX} bytes", text.len());
        return Err(Refusal::new(Class::Invalid, Reason::BadDescription, message).hint("shorten the description"));
    }
    if text.chars().any(char::is_control) {
        let message = "a description must be one line without control characters";
        return Err(Refusal::new(Class::Invalid, Reason::BadDescription, message)
            .hint("remove line breaks and control characters"));
    }
    Ok(())
}

/// Whether the deletion of a snapshot only removes its name, because the merge would write a shared volume, or would
/// copy one for which the domain has no room.
pub(crate) fn defers_merge(state: &State, disk: DiskId, volume: VolumeId, in_place: bool) -> bool {
    if state.meta.feature_level < LEVEL_10 {
        return false;
    }
    let Some(disk) = state.disks.get(&disk) else { return false };
    let Some(snapshot) = state.snapshots_of(disk).find(|row| row.id == volume).and_then(Volume::snapshot_id) else {
        return false;
    };
    // A replica merges its own snapshots, also under a running VM, and finds them by their ids.
    let mut replica_disks = replicas_of(state, disk.id).flat_map(|replica| &replica.disks);
    if replica_disks.any(|own| own.target == Some(disk.id) || own.snapshots.contains(&snapshot)) {
        return false;
    }
    let Some(merge) = Merge::choose(state, disk, volume, in_place) else { return false };
    let commits = merge.method.is_commit() && run_of_disk(state, disk.id).is_some();
    let written = if commits { merge.lower } else { merge.upper };
    let copies_shared = state.is_used_beside(disk, merge.lower.id);
    state.is_used_beside(disk, written.id) || (copies_shared && !has_room_for_copy(state, disk, &merge))
}

fn has_room_for_copy(state: &State, disk: &Disk, merge: &Merge<'_>) -> bool {
    let Some(domain) = state.domain_of(disk) else { return true };
    let bytes = merge.lower.allocated_bytes.saturating_add(merge.upper.allocated_bytes);
    match block::capacity(state, domain.id) {
        Some(capacity) => bytes <= capacity.free_bytes,
        None => state.check_space(domain.id, bytes).is_ok(),
    }
}

impl State {
    /// A volume's position in the disk's chain, counted from the root.
    pub(in crate::plan) fn place_in_chain(&self, disk: &Disk, volume: VolumeId) -> Result<usize, Refusal> {
        disk.volumes.iter().position(|id| *id == volume).ok_or_else(|| {
            let message = format!("disk {} has no volume {volume}", disk.name);
            Refusal::new(Class::NotFound, Reason::VolumeNotFound, message)
                .hint(format!("sdm snapshot list {}", disk.name))
        })
    }

    /// Describes a snapshot by name, or by volume if it has no name or belongs to another disk.
    pub(crate) fn snapshot_word(&self, disk: &Disk, volume: VolumeId) -> String {
        let row = self.volumes.get(&volume).filter(|row| row.disk == disk.id);
        let named = row.and_then(|row| row.snapshot.as_ref());
        named.map_or_else(|| format!("volume {volume}"), |snapshot| format!("snapshot {}", snapshot.name))
    }

    /// The snapshot's name or id, as a command argument.
    pub(in crate::plan) fn snapshot_named_or_id(&self, disk: &Disk, volume: VolumeId) -> String {
        let row = self.volumes.get(&volume).filter(|row| row.disk == disk.id);
        row.and_then(|row| row.snapshot.as_ref()).map_or_else(|| volume.to_string(), |at| at.name.to_string())
    }

    /// The position of a frozen volume. Refuses the leaf, which is not a snapshot.
    fn frozen_at(&self, disk: &Disk, volume: VolumeId) -> Result<usize, Refusal> {
        let at = self.place_in_chain(disk, volume)?;
        if at + 1 == disk.volumes.len() {
            let message = format!("volume {volume} is the active layer of disk {}, not a snapshot", disk.name);
            return Err(Refusal::new(Class::Precondition, Reason::NotASnapshot, message)
                .hint(format!("sdm snapshot list {}", disk.name)));
        }
        Ok(at)
    }

    pub(crate) fn refuse_long_chain(&self, disk: &Disk, more: usize) -> Result<(), Refusal> {
        let mut most = self.meta.settings.chain_max;
        if has_guest_limit(self, disk) {
            most = most.min(GUEST_SNAPSHOTS_CHAIN_MAX);
        }
        let length = (disk.volumes.len() + more) as u64;
        if length <= most {
            return Ok(());
        }
        let message = format!("the chain of disk {} would have {length} volumes; the limit is {most}", disk.name);
        let delete = format!("delete unused snapshots: sdm snapshot delete {} SNAPSHOT", disk.name);
        // Flattening merges layers that are not the disk's snapshots into the layers above.
        let hint = if self.kept_volumes(disk).count() < disk.volumes.len() {
            format!("{}; or {delete}", self.flatten_hint(disk))
        } else {
            delete
        };
        let mut refusal = Refusal::new(Class::Exhausted, Reason::ChainTooLong, message).hint(hint);
        let frozen = disk.volumes.len().saturating_sub(1);
        for volume in disk.volumes.iter().take(frozen.min(BLOCKERS_SHOWN)) {
            refusal = refusal.blocker("volume", volume.to_string(), self.snapshot_word(disk, *volume));
        }
        Err(refusal)
    }

    /// Refuses a new leaf if the chain is at its length limit.
    pub(in crate::plan) fn check_room_for_leaf(&self, disk: &Disk) -> Result<(), Refusal> {
        self.refuse_long_chain(disk, 1)
    }

    pub(in crate::plan) fn plan_create_snapshot(&self, disk: DiskId, name: &Name, text: &str) -> Result<Plan, Refusal> {
        check_description(text)?;
        let kind = conditions::snapshot_use(self, disk, name);
        let (disk, domain) = usable_disk(self, disk, kind)?;
        if let Some(other) = self.snapshot_named(disk, name) {
            let message = format!("disk {} already has a snapshot {name} (volume {})", disk.name, other.id);
            return Err(Refusal::new(Class::Conflict, Reason::SnapshotExists, message)
                .hint(format!("choose another name, or see `sdm snapshot list {}`", disk.name)));
        }
        // Later levels check this at the start, where the request can discard the saved memory.
        if self.meta.feature_level == LEVEL_11 && kind == Use::Anchor {
            conditions::require_absent(self, Condition::Saved, &Usage::new(self, kind, disk))?;
        }
        if !has_room_for_anchor(self, disk, name) {
            self.check_room_for_leaf(disk)?;
        }
        let summary = format!("make snapshot {name} of disk {} in {}", disk.name, domain.name);
        Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
    }

    pub(in crate::plan) fn plan_delete_snapshot(
        &self,
        disk: DiskId,
        volume: VolumeId,
        in_place: bool,
    ) -> Result<Plan, Refusal> {
        let (disk, domain) = usable_disk(self, disk, if in_place { Use::MergeInPlace } else { Use::DeleteSnapshot })?;
        let at = self.frozen_at(disk, volume)?;
        self.refuse_illegal(disk)?;
        let word = self.snapshot_word(disk, volume);
        let what = format!("delete {word} of disk {}", disk.name);
        if defers_merge(self, disk.id, volume, in_place) {
            let summary = format!(
                "{what} in {}; its volume is merged when no clone uses it, which outdates definitions that libvirt keeps",
                domain.name
            );
            return Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]));
        }
        // A commit would make another disk's volume hold this disk's leaf or snapshot.
        if self.volumes.get(&volume).is_some_and(|row| row.pending_merge.is_some() && row.disk != disk.id) {
            self.refuse_attached(disk, Access::Write)?;
        }
        if let Some(child) = disk.volumes.get(at + 1) {
            self.refuse_shared(disk, *child, &what)?;
        }
        if let Some(merge) = run_of_disk(self, disk.id).and_then(|_| Merge::choose(self, disk, volume, in_place)) {
            merge.check(self, &what)?;
        }
        if in_place {
            refuse_unconfirmed(self, disk, self.chain(disk.id).skip(at).take(2))?;
        }
        let how = if in_place { ", merged in place" } else { "" };
        let summary = format!("delete {word} of disk {} in {}{how}", disk.name, domain.name);
        Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
    }

    pub(in crate::plan) fn plan_revert(
        &self,
        disk: DiskId,
        volume: VolumeId,
        discard_newer: bool,
    ) -> Result<Plan, Refusal> {
        let (disk, domain) = usable_disk(self, disk, Use::Revert)?;
        let at = self.frozen_at(disk, volume)?;
        let kept: Vec<&Volume> = self.chain(disk.id).take(at + 1).collect();
        // The snapshots above a volume that another program has committed into mix old and new data.
        if let Some((chain, written)) = disk.foreign_chain.as_deref().zip(foreign_chain::overwritten_volume(self, disk))
            && kept.iter().take(at).any(|row| row.id == written.id)
        {
            return Err(foreign_chain::refusal(self, disk, chain));
        }
        if let Some(chain) = disk.foreign_chain.as_deref()
            && foreign_chain::overwritten_volume(self, disk).is_none()
            && foreign_chain::merged_into(self, disk).any(|written| kept.iter().any(|row| row.id == written.id))
        {
            return Err(foreign_chain::refusal(self, disk, chain));
        }
        if let Some(bad) = kept.iter().find(|row| !row.legal) {
            let message = format!(
                "{} of disk {} is illegal, or is based on an illegal volume",
                self.snapshot_word(disk, bad.id),
                disk.name
            );
            return Err(Refusal::new(Class::Precondition, Reason::DiskIllegal, message)
                .hint(format!("sdm volume show {}; revert to an older snapshot", bad.id)));
        }
        let word = self.snapshot_word(disk, volume);
        let mut newer: Vec<&Volume> = self.newer_snapshots(disk, at).collect();
        if backs_up_vms(self) {
            // Without its anchor, the next sync only reads more.
            newer.retain(|row| replica_of_anchor(self, disk.id, row).is_none());
        }
        if !newer.is_empty() && !discard_newer {
            let message = format!(
                "reverting would discard {} of disk {} created after {word}",
                if newer.len() == 1 { "a snapshot".to_owned() } else { format!("{} snapshots", newer.len()) },
                disk.name
            );
            let refusal = Refusal::new(Class::Precondition, Reason::NewerSnapshots, message).hint(format!(
                "pass --discard-newer, or clone the snapshot to keep the newer ones (sdm disk clone {} NAME \
                     --snapshot {})",
                disk.name,
                self.snapshot_named_or_id(disk, volume)
            ));
            let name = |refusal: Refusal, row: &&Volume| {
                refusal.blocker("volume", row.id.to_string(), self.snapshot_word(disk, row.id))
            };
            return Err(newer.iter().take(BLOCKERS_SHOWN).fold(refusal, name));
        }
        let gone = self.snapshot_names(disk, newer.into_iter());
        let gone = if gone.is_empty() { gone } else { format!(", discarding {gone}") };
        let summary = format!("revert disk {} in {} to {word}{gone}", disk.name, domain.name);
        Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
    }

    /// Dry-run warnings for creating a snapshot.
    pub(crate) fn leaf_warnings(&self, disk: DiskId) -> Vec<String> {
        let raw = self.chain(disk).last().is_some_and(|leaf| leaf.format == Format::Raw);
        if raw { vec!["the disk becomes qcow2, backed by the frozen raw volume".to_owned()] } else { Vec::new() }
    }

    /// The disk's snapshots above position `at` in its chain.
    fn newer_snapshots<'a>(&'a self, disk: &'a Disk, at: usize) -> impl Iterator<Item = &'a Volume> + 'a {
        let over = self.chain(disk.id).skip(at + 1);
        over.filter(move |row| row.snapshot.is_some() && row.disk == disk.id)
    }

    /// Lists the names of the first few snapshots.
    fn snapshot_names<'a>(&self, disk: &Disk, rows: impl Iterator<Item = &'a Volume>) -> String {
        let mut names: Vec<String> = rows.map(|row| self.snapshot_word(disk, row.id)).collect();
        if names.len() > SNAPSHOTS_NAMED {
            let more = names.len() - SNAPSHOTS_NAMED;
            names.truncate(SNAPSHOTS_NAMED);
            names.push(format!("{more} more"));
        }
        names.join(", ")
    }

    /// Dry-run warnings for reverting a disk.
    pub(crate) fn revert_warnings(&self, disk: DiskId, volume: VolumeId) -> Vec<String> {
        let mut warnings = vec!["the current contents of the disk will be lost".to_owned()];
        let Some(row) = self.disks.get(&disk) else { return warnings };
        let Ok(at) = self.place_in_chain(row, volume) else { return warnings };
        for gone in self.newer_snapshots(row, at) {
            warnings.push(format!("{} will be discarded (volume {})", self.snapshot_word(row, gone.id), gone.id));
        }
        warnings
    }

    #[must_use]
    pub fn snapshot_named<'a>(&'a self, disk: &'a Disk, name: &Name) -> Option<&'a Volume> {
        self.snapshots_of(disk).find(|row| row.snapshot.as_ref().is_some_and(|snapshot| snapshot.name == *name))
    }
}
