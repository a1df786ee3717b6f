//! Plans copies, templates, linked clones and format conversions.

use crate::plan::Plan;
use crate::plan::chain_plan::unwritten_base;
use crate::plan::conditions::Use;
use crate::plan::conditions::usable_disk;
use crate::plan::disk::snapshots::check_description;
use crate::plan::disk::snapshots::own_locks;
use crate::plan::disk_label;
use crate::plan::disk_name;
use crate::plan::domain_word;
use crate::plan::plan;
use crate::shared_storage::confirmation::refuse_unconfirmed;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::Mode;
use crate::tables::locks::Resource;
use crate::tables::txn::Spec;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// At level 7 only raw files can be preallocated.
pub(in crate::plan) fn check_preallocated(state: &State, format: Format, preallocated: bool) -> Result<(), Refusal> {
    if preallocated && format != Format::Raw && state.is_level_7() {
        let message = format!("a {} volume cannot be preallocated below feature level 8", format.as_str());
        return Err(Refusal::new(Class::Invalid, Reason::BadPreallocation, message)
            .hint("upgrade all members, or use the raw format: --format raw --preallocate"));
    }
    Ok(())
}

impl State {
    /// Locks that keep the owners of a shared base from changing it while it is read.
    pub(in crate::plan) fn base_locks(&self, disk: &Disk) -> Vec<(Resource, Mode)> {
        let mut owners: Vec<DiskId> = self.chain(disk.id).map(|row| row.disk).filter(|id| *id != disk.id).collect();
        owners.dedup();
        owners.retain(|id| self.disks.contains(id));
        owners.into_iter().map(|id| (Resource::Disk(id), Mode::Shared)).collect()
    }

    /// Describes a disk or one of its snapshots.
    pub(in crate::plan) fn source_label(&self, disk: &Disk, snapshot: Option<VolumeId>) -> String {
        snapshot.map_or_else(
            || disk.name.to_string(),
            |volume| format!("{} at {}", disk.name, self.snapshot_word(disk, volume)),
        )
    }

    pub(in crate::plan) fn check_snapshot(&self, disk: &Disk, snapshot: Option<VolumeId>) -> Result<(), Refusal> {
        let Some(volume) = snapshot else { return Ok(()) };
        let at = self.place_in_chain(disk, volume)?;
        if at + 1 < disk.volumes.len() || disk.template {
            return Ok(());
        }
        let message = format!("volume {volume} is the active layer of disk {}, not a snapshot", disk.name);
        Err(Refusal::new(Class::Precondition, Reason::NotASnapshot, message)
            .hint(format!("omit --snapshot, or see `sdm snapshot list {}`", disk.name)))
    }

    pub(in crate::plan) fn plan_copy(&self, spec: &Spec) -> Result<Plan, Refusal> {
        let Spec::CopyDisk { disk, snapshot, name, description, to, format, preallocated, collapse, template } = spec
        else {
            return Err(crate::plan::not_yet(spec));
        };
        check_description(description)?;
        let (disk, from) = self.known_disk(*disk)?;
        let to = self.known_domain(*to)?;
        self.check_new_disk(name)?;
        self.check_snapshot(disk, *snapshot)?;
        crate::plan::replicas::refuse_illegal_source(self, disk, *snapshot)?;
        // A snapshot is immutable, so a writer of the leaf does not affect it.
        if snapshot.is_none() {
            self.refuse_attached(disk, Access::Read)?;
        }
        let length =
            snapshot.map_or(Ok(disk.volumes.len()), |volume| self.place_in_chain(disk, volume).map(|at| at + 1))?;
        if length > 1 && !collapse {
            let message = format!(
                "disk {} has a chain of {length} volumes, but a copy is a single volume without snapshots",
                self.source_label(disk, *snapshot)
            );
            let hint = match snapshot {
                None => format!(
                    "pass --collapse to copy without snapshots; or move the disk with its snapshots: sdm \
                         disk move {} --to DOMAIN",
                    disk.name
                ),
                Some(volume) => format!(
                    "pass --collapse to copy into a single volume; or create a linked clone: sdm disk clone \
                         {} NAME --snapshot {}",
                    disk.name,
                    self.snapshot_named_or_id(disk, *volume)
                ),
            };
            return Err(Refusal::new(Class::Precondition, Reason::ChainNotCollapsed, message).hint(hint));
        }
        let own = snapshot.or_else(|| disk.volumes.last().copied()).and_then(|id| self.volumes.get(&id));
        check_preallocated(self, format.or_else(|| own.map(|row| row.format)).unwrap_or(Format::Raw), *preallocated)?;
        let mut locks = vec![
            (Resource::Domain(from.id), Mode::IntentExclusive),
            (Resource::Domain(to.id), Mode::IntentExclusive),
            (Resource::Disk(disk.id), Mode::Shared),
            disk_name(name),
        ];
        locks.extend(self.base_locks(disk));
        let of = snapshot.map(|volume| format!("{} of ", self.snapshot_word(disk, volume))).unwrap_or_default();
        let verb = if *template { "make template" } else { "copy" };
        let summary = if *template {
            format!("{verb} {name} in {} from {of}disk {} in {}", to.name, disk.name, from.name)
        } else {
            format!("{verb} {of}disk {} in {} to {name} in {}", disk.name, from.name, to.name)
        };
        let mut objects = vec![format!("disk/{name}"), disk_label(disk), domain_word(from)];
        if from.id != to.id {
            objects.push(domain_word(to));
        }
        Ok(plan(locks, summary, &objects))
    }

    pub(in crate::plan) fn plan_clone(&self, spec: &Spec) -> Result<Plan, Refusal> {
        let Spec::CloneLinked { disk, snapshot, name, description } = spec else {
            return Err(crate::plan::not_yet(spec));
        };
        check_description(description)?;
        let (disk, domain) = self.known_disk(*disk)?;
        self.check_new_disk(name)?;
        self.check_snapshot(disk, *snapshot)?;
        self.refuse_illegal(disk)?;
        refuse_unconfirmed(self, disk, self.seen_chain(disk.id, *snapshot))?;
        // Freezing the source replaces its leaf, so the old leaf must have no writer. An unwritten leaf is locked in the
        // same way, because it is frozen after all if a worker finds data in it.
        let may_freeze = snapshot.is_none() && !disk.template;
        if snapshot.is_none() {
            self.refuse_attached(disk, if may_freeze { Access::Write } else { Access::Read })?;
        }
        if snapshot.is_none() && unwritten_base(self, spec).is_none() {
            self.check_room_for_leaf(disk)?;
        }
        let mode = if may_freeze { Mode::Exclusive } else { Mode::Shared };
        let mut locks = vec![
            (Resource::Domain(domain.id), Mode::IntentExclusive),
            (Resource::Disk(disk.id), mode),
            disk_name(name),
        ];
        locks.extend(self.base_locks(disk));
        let of = snapshot.map(|volume| format!("{} of ", self.snapshot_word(disk, volume))).unwrap_or_default();
        let summary = format!("clone {of}disk {} in {} to {name}, sharing its volumes", disk.name, domain.name);
        Ok(plan(locks, summary, &[format!("disk/{name}"), disk_label(disk), domain_word(domain)]))
    }

    /// Dry-run warnings for a linked clone: a volume with a backing volume is always qcow2.
    pub(crate) fn clone_warnings(&self, disk: DiskId, snapshot: Option<VolumeId>, stages: u32) -> Vec<String> {
        let seen = match snapshot {
            Some(volume) => self.volumes.get(&volume),
            None => self.chain(disk).last(),
        };
        if seen.is_none_or(|row| row.format != Format::Raw) {
            return Vec::new();
        }
        let mut warnings = vec!["the clone will be qcow2, backed by the shared raw volume".to_owned()];
        if stages > 1 {
            warnings.push("the source also gets a new layer and becomes qcow2".to_owned());
        }
        warnings
    }

    /// The refusal to convert a disk that has several layers.
    fn not_one_volume(&self, disk: &Disk, format: Format) -> Refusal {
        let snapshots = self.snapshots_of(disk).count();
        let others = disk.volumes.len().saturating_sub(snapshots + 1);
        let message = format!(
            "disk {} has a chain of {} volumes (own snapshots: {snapshots}, other layers: {others}, and the \
                 active layer)",
            disk.name,
            disk.volumes.len()
        );
        let mut ways = Vec::new();
        if snapshots > 0 {
            ways.push(format!(
                "delete its snapshots (sdm snapshot list {0}; sdm snapshot delete {0} SNAPSHOT)",
                disk.name
            ));
        }
        if others > 0 {
            ways.push(format!("merge the other layers (sdm disk flatten {})", disk.name));
        }
        let hint = format!(
            "first {}; or copy it: sdm disk copy {} NAME --format {} --collapse",
            ways.join(", then "),
            disk.name,
            format.as_str()
        );
        let refusal = Refusal::new(Class::Precondition, Reason::HasSnapshots, message).hint(hint);
        let frozen = disk.volumes.len().saturating_sub(1).min(BLOCKERS_SHOWN);
        let name = |refusal: Refusal, id: &VolumeId| {
            let is_snapshot = self.snapshots_of(disk).any(|row| row.id == *id);
            let description =
                if is_snapshot { self.snapshot_word(disk, *id) } else { "is a layer without a snapshot".to_owned() };
            refusal.blocker("volume", id.to_string(), description)
        };
        disk.volumes.iter().take(frozen).fold(refusal, name)
    }

    pub(in crate::plan) fn plan_convert(
        &self,
        disk: DiskId,
        format: Format,
        preallocated: bool,
    ) -> Result<Plan, Refusal> {
        let (disk, domain) = usable_disk(self, disk, Use::Convert)?;
        check_preallocated(self, format, preallocated)?;
        if disk.volumes.len() > 1 {
            return Err(self.not_one_volume(disk, format));
        }
        let Some(row) = self.chain(disk.id).last() else { return Err(crate::plan::not_yet_word("disk-convert")) };
        self.refuse_shared(disk, row.id, &format!("convert disk {}", disk.name))?;
        if row.format == format && row.preallocated == preallocated {
            let message = format!("disk {} is already {}", disk.name, format.as_str());
            return Err(Refusal::new(Class::Precondition, Reason::AlreadySo, message).hint("no conversion is needed"));
        }
        let kind = if preallocated { "preallocated " } else { "" };
        let summary = format!("convert disk {} in {} to {kind}{}", disk.name, domain.name, format.as_str());
        Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
    }
}
