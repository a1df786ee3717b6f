//! Plans changes to a disk's name, description, labels and size, and operator decisions about its volumes.

use crate::index::volume_users::VolumeUser;
use crate::plan::Plan;
use crate::plan::chain_plan::SECTOR_BYTES;
use crate::plan::conditions::Use;
use crate::plan::conditions::usable_disk;
use crate::plan::disk::relocation;
use crate::plan::disk::snapshots::check_description;
use crate::plan::disk::snapshots::own_locks;
use crate::plan::disk_label;
use crate::plan::disk_name;
use crate::plan::plan;
use crate::plan::replicas::backups::with_restore_hint;
use crate::remedies::remedies;
use crate::runs::foreign_chain;
use crate::shared_storage::copies;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::gc::garbage::Garbage;
use crate::tables::locks::BLOCKERS_SHOWN;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::labels::LabelChange;
use sdm_proto::values::labels::check_labels;

pub(in crate::plan) fn plan_accept(state: &State, disk: DiskId, volume: VolumeId) -> Result<Plan, Refusal> {
    let (disk, domain) = state.known_disk(disk)?;
    state.place_in_chain(disk, volume)?;
    relocation::refuse_several_copies(state, disk, volume)?;
    // A guest that writes the leaf would outdate the new hash at once.
    if disk.volumes.last() == Some(&volume) {
        state.refuse_attached(disk, Access::Read)?;
    }
    let summary = format!("accept the current contents of volume {volume} of disk {} in {}", disk.name, domain.name);
    Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk), format!("volume/{volume}")]))
}

impl State {
    pub(in crate::plan) fn plan_rename(&self, disk: DiskId, name: &Name) -> Result<Plan, Refusal> {
        let (disk, domain) = self.known_disk(disk)?;
        if disk.name == *name {
            let message = format!("the disk is already named {name}");
            return Err(Refusal::new(Class::Precondition, Reason::AlreadySo, message).hint("no rename is needed"));
        }
        self.refuse_taken_name(name)?;
        let mut locks = own_locks(disk, domain);
        locks.extend([disk_name(&disk.name), disk_name(name)]);
        let objects = [disk_label(disk), format!("disk/{name}")];
        Ok(plan(locks, format!("rename disk {} in {} to {name}", disk.name, domain.name), &objects))
    }

    pub(in crate::plan) fn plan_describe(&self, disk: DiskId, description: &str) -> Result<Plan, Refusal> {
        check_description(description)?;
        let (disk, domain) = self.known_disk(disk)?;
        let summary = format!("describe disk {} in {}", disk.name, domain.name);
        Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
    }

    pub(in crate::plan) fn plan_label(&self, disk: DiskId, change: &LabelChange) -> Result<Plan, Refusal> {
        change.check()?;
        let (disk, domain) = self.known_disk(disk)?;
        check_labels(&change.applied_to(&disk.labels))?;
        let summary = format!("label disk {} in {}: {}", disk.name, domain.name, change.text());
        Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
    }

    pub(in crate::plan) fn plan_resize(&self, disk: DiskId, size: u64) -> Result<Plan, Refusal> {
        self.check_size(size)?;
        let (disk, domain) = usable_disk(self, disk, Use::Resize)?;
        let now = self.chain(disk.id).last().map_or(0, |leaf| leaf.virtual_size);
        if !size.is_multiple_of(SECTOR_BYTES) {
            let message = format!("{size} bytes is not a multiple of the sector size ({SECTOR_BYTES} bytes)");
            return Err(Refusal::new(Class::Invalid, Reason::SizeUnaligned, message)
                .hint(format!("use {} bytes", size.next_multiple_of(SECTOR_BYTES))));
        }
        if size <= now {
            let message = format!("disk {} already has {now} bytes, and disks can only grow", disk.name);
            return Err(Refusal::new(Class::Precondition, Reason::NotLarger, message)
                .hint("specify a larger size; for a smaller disk, create one and copy the data inside the guest"));
        }
        if let Some(leaf) = disk.volumes.last() {
            self.refuse_shared(disk, *leaf, &format!("resize disk {}", disk.name))?;
        }
        let summary = format!("resize disk {} in {} from {now} to {size} bytes", disk.name, domain.name);
        Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
    }

    pub(in crate::plan) fn plan_legality(&self, disk: DiskId, volume: VolumeId, legal: bool) -> Result<Plan, Refusal> {
        let (disk, domain) = self.known_disk(disk)?;
        self.place_in_chain(disk, volume)?;
        let word = if legal { "legal" } else { "illegal" };
        let frees_template =
            legal && self.users_of(volume).any(|id| self.disks.get(&id).is_some_and(|row| row.has_lost_copy));
        if self.volumes.get(&volume).is_some_and(|row| row.legal == legal) && !frees_template {
            let message = format!("volume {volume} of disk {} is already {word}", disk.name);
            return Err(Refusal::new(Class::Precondition, Reason::AlreadySo, message).hint("no change is needed"));
        }
        // The metadata of every disk that shares the volume is rewritten, and that must fit in one entry.
        let most = usize::try_from(self.meta.settings.work_per_entry).unwrap_or(usize::MAX);
        if self.volume_users(volume).take(most + 1).count() > most {
            let message = format!("volume {volume} is shared by more than {}", plural(most as u64, "disk"));
            return Err(Refusal::new(Class::Exhausted, Reason::TooManyClones, message)
                .hint("flatten some clones (sdm disk flatten CLONE), or delete some"));
        }
        let summary = format!("make volume {volume} of disk {} in {} {word}", disk.name, domain.name);
        Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk), format!("volume/{volume}")]))
    }

    pub(in crate::plan) fn plan_repair(&self, disk: DiskId) -> Result<Plan, Refusal> {
        let (disk, domain) = self.known_disk(disk)?;
        let summary = format!("rewrite the storage metadata of disk {} in {}", disk.name, domain.name);
        Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
    }

    pub(in crate::plan) fn refuse_taken_name(&self, name: &Name) -> Result<(), Refusal> {
        if self.disk_named(name).is_some() {
            return Err(Refusal::new(Class::Conflict, Reason::DiskExists, format!("disk {name} already exists"))
                .hint(format!("choose another name, or see `sdm disk show {name}`")));
        }
        Ok(())
    }

    /// Refuses a new disk if its name is taken or the disk limit is reached.
    pub(crate) fn check_new_disk(&self, name: &Name) -> Result<(), Refusal> {
        self.refuse_taken_name(name)?;
        if self.disks.len() as u64 >= self.meta.settings.disks_max {
            let message =
                format!("the disk limit is reached: the cluster has {}", plural(self.disks.len() as u64, "disk"));
            let refusal = Refusal::new(Class::Exhausted, Reason::TooManyDisks, message);
            return Err(refusal.hint("delete unused disks: sdm disk list"));
        }
        Ok(())
    }

    /// Dry-run warnings for deleting a disk.
    pub(crate) fn deletion_warnings(&self, disk: DiskId) -> Vec<String> {
        let Some(row) = self.disks.get(&disk) else { return Vec::new() };
        let others = row.volumes.iter().flat_map(|volume| self.volume_users(*volume));
        let clones = others.filter(|user| *user != VolumeUser::Disk(disk)).take(BLOCKERS_SHOWN).count();
        let mut warnings = vec![self.retention_words(row)];
        if clones > 0 {
            warnings.push("volumes that clones share stay on the storage".to_owned());
        }
        warnings
    }

    /// Describes whether, and for how long, a deleted disk can be restored.
    fn retention_words(&self, disk: &Disk) -> String {
        let Some(domain) = self.domain_of(disk) else { return String::new() };
        match self.retention_ms(domain.id) {
            0 => format!(
                "the disk is deleted permanently and immediately: domain {0} does not retain deleted disks \
                     (to retain them, first run `sdm domain set {0} --retention 7d`)",
                domain.name
            ),
            ms => {
                let twin = |row: &Garbage| row.trash.as_ref().is_some_and(|trash| trash.disk.name == disk.name);
                let which = if self.garbage.values().any(twin) {
                    "ID, using the id that the deletion prints (the trash already has a disk with this name)"
                } else {
                    disk.name.as_str()
                };
                let seconds = ms / 1000;
                format!(
                    "the disk can be restored for {seconds} s (the retention of domain {}): sdm gc trash \
                         restore {which}",
                    domain.name
                )
            }
        }
    }
}

pub(in crate::plan) fn plan_resolve(state: &State, disk: DiskId, committed: bool) -> Result<Plan, Refusal> {
    let (disk, domain) = state.known_disk(disk)?;
    let Some(chain) = disk.foreign_chain.as_deref() else {
        let message = format!("disk {} has no foreign chain to resolve", disk.name);
        return Err(Refusal::new(Class::Precondition, Reason::NoForeignChain, message)
            .hint(format!("sdm disk show {}", disk.name)));
    };
    state.refuse_attached(disk, Access::Write)?;
    let is_possible =
        if committed { chain.volumes.last() == disk.volumes.last() } else { !foreign_chain::is_merged(disk, chain) };
    if !is_possible {
        return Err(foreign_chain::refusal(state, disk, chain));
    }
    let summary = format!("{} the foreign chain of disk {}", if committed { "commit" } else { "discard" }, disk.name);
    Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
}

impl State {
    /// Refuses to read a disk that has an illegal volume.
    pub(crate) fn refuse_illegal(&self, disk: &Disk) -> Result<(), Refusal> {
        crate::runs::foreign_chain::refuse_use(self, disk)?;
        copies::refuse_lost_template(self, disk)?;
        let Some(row) = self.chain(disk.id).find(|row| !row.legal) else { return Ok(()) };
        let why = self.why_illegal(row).unwrap_or_else(|| "no reason is recorded".to_owned());
        let message = format!("disk {} is illegal: its volume {} must not be used ({why})", disk.name, row.id);
        let steps = remedies(self, Some(disk), row).into_iter().map(|(when, command)| format!("{when}: {command}"));
        let hint = with_restore_hint(self, disk.id, steps.collect::<Vec<_>>().join("; "));
        Err(Refusal::new(Class::Precondition, Reason::DiskIllegal, message).hint(hint))
    }
}
