//! Refuses operations that would break shared volumes: changing one, deleting a template that has clones, or moving a
//! disk away from the disks it shares with. Also plans the flatten that ends the sharing.

use crate::index::volume_users::VolumeUser;
use crate::plan::Plan;
use crate::plan::conditions::Use;
use crate::plan::conditions::usable_disk;
use crate::plan::disk::snapshots::own_locks;
use crate::plan::disk_label;
use crate::plan::plan;
use crate::runs;
use crate::shared_storage::copies;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::locks::BLOCKERS_SHOWN;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use std::collections::BTreeSet;

impl State {
    /// Refuses to change a volume that another disk, live or in the trash, uses.
    pub(in crate::plan) fn refuse_shared(&self, disk: &Disk, volume: VolumeId, what: &str) -> Result<(), Refusal> {
        let others = self.others_at(disk, volume);
        let Some(first) = others.first() else { return Ok(()) };
        let message = format!(
            "cannot {what}: volume {volume} of disk {} is shared with {} and must not change",
            disk.name,
            self.user_word(first)
        );
        let refusal =
            Refusal::new(Class::Precondition, Reason::SharedVolume, message).hint(self.unshare_hint(disk, &others));
        Err(others.iter().fold(refusal, |refusal, user| self.add_user_blocker(refusal, user)))
    }

    /// Refuses to move a disk that shares volumes: a shared volume is one file in one domain.
    pub(in crate::plan) fn refuse_move_of_shared(&self, disk: &Disk, to: &Domain) -> Result<(), Refusal> {
        let others = self.others_of(disk);
        let Some(first) = others.first() else { return Ok(()) };
        let message = format!(
            "cannot move disk {} to {}: it shares volumes with {}, and a plain move would leave those behind",
            disk.name,
            to.name,
            self.user_word(first)
        );
        let refusal = Refusal::new(Class::Precondition, Reason::SharedVolume, message);
        let mut hint = self.move_hint(disk, to, &others);
        if self.meta.feature_level >= LEVEL_10 {
            hint.push_str("; or add --keep-sharing, which gives the target one copy of the shared volumes");
        }
        let refusal = refusal.hint(hint);
        Err(others.iter().fold(refusal, |refusal, user| self.add_user_blocker(refusal, user)))
    }

    fn move_hint(&self, disk: &Disk, to: &Domain, others: &[VolumeUser]) -> String {
        // The current contents of a running VM's disk cannot be copied either.
        if runs::run_of_disk(self, disk.id).is_some() {
            return format!(
                "end the sharing first: {}; the VM can then run again during the move: sdm disk move {} --to {}",
                self.flatten_hint(disk),
                disk.name,
                to.name
            );
        }
        let copy = if disk.template { "sdm template make" } else { "sdm disk copy" };
        let collapse = if disk.volumes.len() > 1 && !disk.template { " --collapse" } else { "" };
        let way = if disk.template { self.unshare_hint(disk, others) } else { self.flatten_hint(disk) };
        let has_common_worker =
            self.domain_of(disk).is_some_and(|from| self.check_common_worker(from.id, to.id).is_ok());
        if !collapse.is_empty() && !has_common_worker {
            return format!("end the sharing first: {way}");
        }
        format!(
            "end the sharing first: {way}; or keep the disk and create a copy in the target domain: {copy} \
                 {} NAME --to {}{collapse}",
            disk.name, to.name
        )
    }

    /// The commands that flatten a disk, which must not be in use for that.
    pub(in crate::plan) fn flatten_hint(&self, disk: &Disk) -> String {
        let flatten = format!("sdm disk flatten {}", disk.name);
        match runs::run_of_disk(self, disk.id) {
            Some(run) => format!("sdm vm stop {}, then {flatten}", runs::vm_word(self, run)),
            None => flatten,
        }
    }

    /// Some of the volume's other users: disks first, then trash.
    fn others_at(&self, disk: &Disk, volume: VolumeId) -> Vec<VolumeUser> {
        self.volume_users(volume).filter(|user| *user != VolumeUser::Disk(disk.id)).take(BLOCKERS_SHOWN).collect()
    }

    /// Some of the other users of the disk's volumes, without duplicates.
    fn others_of(&self, disk: &Disk) -> Vec<VolumeUser> {
        let others: BTreeSet<_> = disk.volumes.iter().flat_map(|volume| self.others_at(disk, *volume)).collect();
        others.into_iter().take(BLOCKERS_SHOWN).collect()
    }

    /// The command that ends the sharing between `disk` and `others`.
    fn unshare_hint(&self, disk: &Disk, others: &[VolumeUser]) -> String {
        let way = match others.first() {
            Some(VolumeUser::Disk(id)) => match self.disks.get(id).filter(|other| !other.template) {
                Some(other) => format!("{} (or delete it)", self.flatten_hint(other)),
                // A template cannot be flattened, so its clone is.
                None => self.flatten_hint(disk),
            },
            Some(VolumeUser::Trash(garbage)) => self.trash_hint(*garbage),
            None => return String::new(),
        };
        if others.len() > 1 { format!("{way}, and likewise for each listed blocker") } else { way }
    }

    fn trash_hint(&self, garbage: Token) -> String {
        self.garbage.get(&garbage).map(|row| self.deletion_hint(row)).unwrap_or_default()
    }

    pub(in crate::plan) fn plan_flatten(&self, disk: DiskId) -> Result<Plan, Refusal> {
        let (disk, domain) = usable_disk(self, disk, Use::Flatten)?;
        let kept = self.kept_volumes(disk).count();
        let what = if self.is_flat(disk) {
            "nothing to do: the disk shares no volume and has no layers other than its own snapshots".to_owned()
        } else {
            format!("{kept} of {} layers remain, and none is shared", disk.volumes.len())
        };
        let summary = format!("flatten disk {} in {}: {what}", disk.name, domain.name);
        Ok(plan(own_locks(disk, domain), summary, &[disk_label(disk)]))
    }

    /// Dry-run warnings for flattening a disk.
    pub(crate) fn flatten_warnings(&self, disk: DiskId) -> Vec<String> {
        let Some(disk) = self.disks.get(&disk).filter(|disk| !self.is_flat(disk)) else { return Vec::new() };
        let mut warnings = Vec::new();
        let copied: Vec<String> = self
            .kept_volumes(disk)
            .filter(|kept| kept.shared)
            .map(|kept| self.snapshot_word(disk, kept.volume.id))
            .collect();
        if !copied.is_empty() {
            warnings.push(format!(
                "{}: the volume is shared, so it is copied to a volume with a new id",
                copied.join(", ")
            ));
        }
        let formats = (self.chain(disk.id).next(), self.kept_volumes(disk).next());
        if let (Some(root), Some(kept)) = formats
            && root.format != kept.volume.format
        {
            let format = kept.volume.format.as_str();
            warnings.push(format!("the {} base becomes {format}, like the layer above it", root.format.as_str()));
        }
        warnings
    }

    /// Describes a volume user.
    pub(in crate::plan) fn user_word(&self, user: &VolumeUser) -> String {
        match user {
            VolumeUser::Disk(id) => {
                self.disks.get(id).map_or_else(|| format!("disk {id}"), |disk| format!("disk {}", disk.name))
            }
            VolumeUser::Trash(garbage) => {
                let trash = self.garbage.get(garbage).and_then(|row| row.trash.as_ref());
                trash.map_or_else(
                    || format!("garbage {garbage}"),
                    |trash| format!("disk {} in the trash", trash.disk.name),
                )
            }
        }
    }

    /// Adds a volume user to a refusal as a blocker.
    pub(in crate::plan) fn add_user_blocker(&self, refusal: Refusal, user: &VolumeUser) -> Refusal {
        let word = self.user_word(user);
        match user {
            VolumeUser::Disk(id) => {
                let row = self.disks.get(id);
                let name = row.map_or_else(|| id.to_string(), |disk| disk.name.to_string());
                let there = row.map(|disk| self.since(disk.created_ms));
                let there = there.map(|long| format!("; it has existed{long}")).unwrap_or_default();
                refusal.blocker("disk", name, format!("shares its volumes{there}"))
            }
            VolumeUser::Trash(garbage) => {
                let long = self.garbage.get(garbage).map(|row| self.since(row.since_ms)).unwrap_or_default();
                refusal.blocker("garbage", garbage.to_string(), format!("{word}{long}; {}", self.trash_hint(*garbage)))
            }
        }
    }

    /// Refuses to delete a template while clones use its volumes.
    pub(in crate::plan) fn refuse_cloned(&self, disk: &Disk) -> Result<(), Refusal> {
        // The clones of a lost template cannot depend on its placement.
        if !disk.template || copies::refuse_lost_template(self, disk).is_err() {
            return Ok(());
        }
        let others = self.others_of(disk);
        let Some(first) = others.first() else { return Ok(()) };
        let message = format!("template {} is the base of {}", disk.name, self.user_word(first));
        let way = format!("make its clones independent first: {}", self.unshare_hint(disk, &others));
        let refusal = Refusal::new(Class::Precondition, Reason::TemplateInUse, message).hint(way);
        Err(others.iter().fold(refusal, |refusal, user| self.add_user_blocker(refusal, user)))
    }
}
