//! Finds the users of a volume, and removes a volume's row when it has none.

use crate::index::volume_users::VolumeUser;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::gc::garbage::Trashed;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::token::Token;

impl State {
    /// The users of a volume: disks by id, then trash.
    pub fn volume_users(&self, volume: VolumeId) -> impl Iterator<Item = VolumeUser> + '_ {
        self.index.volume_users.of(volume)
    }

    /// The length of [`Self::users_of`], without reading the users.
    #[must_use]
    pub fn users_count(&self, volume: VolumeId) -> u64 {
        self.index.volume_users.disk_count(volume)
    }

    /// The disks whose chain holds the volume, by rising id.
    pub fn users_of(&self, volume: VolumeId) -> impl Iterator<Item = DiskId> + '_ {
        self.volume_users(volume).map_while(|user| match user {
            VolumeUser::Disk(disk) => Some(disk),
            VolumeUser::Trash(_) => None,
        })
    }

    /// The disks in a domain whose chain holds the volume, by rising id.
    pub(crate) fn users_in(&self, volume: VolumeId, domain: DomainId) -> impl Iterator<Item = &Disk> + '_ {
        let users = self.users_of(volume).filter_map(|id| self.disks.get(&id));
        users.filter(move |disk| self.domain_of(disk).is_some_and(|found| found.id == domain))
    }

    /// Disks in a domain whose chain holds the volume there, other than this one, by rising id.
    fn sharers_in(&self, volume: VolumeId, domain: DomainId, but: DiskId) -> impl Iterator<Item = &Disk> + '_ {
        self.users_in(volume, domain).filter(move |disk| disk.id != but)
    }

    /// The disk's volumes that other disks in the domain also use. oVirt needs them marked in every directory.
    pub fn shared_in(&self, domain: DomainId, disk: DiskId, volumes: impl Iterator<Item = VolumeId>) -> Vec<VolumeId> {
        volumes.filter(|volume| self.sharers_in(*volume, domain, disk).next().is_some()).collect()
    }

    /// Placements of other non-template disks whose volumes are shared only because `disk` uses them.
    pub(crate) fn only_sharers(&self, domain: DomainId, disk: DiskId, volumes: &[VolumeId]) -> Vec<PlacementId> {
        let mut found: Vec<PlacementId> = Vec::new();
        for volume in volumes {
            let mut others = self.sharers_in(*volume, domain, disk);
            if let (Some(other), None) = (others.next(), others.next())
                && !other.template
                && !found.contains(&other.placement)
            {
                found.push(other.placement);
            }
        }
        found
    }

    /// Counts a trashed disk as a user of its chain. Returns the volumes that it no longer uses.
    pub(crate) fn count_trash(&mut self, garbage: Token, trash: Option<&Trashed>) -> Vec<VolumeId> {
        let old = self.garbage.get(&garbage).and_then(|row| row.trash.as_ref());
        if let Some(old) = old.map(|trash| trash.disk.id) {
            self.index.trashed_disks.remove(&old);
        }
        if let Some(new) = trash {
            self.index.trashed_disks.insert(new.disk.id, garbage);
        }
        let old = self.garbage.get(&garbage).and_then(|row| row.trash.as_ref());
        let old = old.map(|trash| trash.disk.volumes.clone()).unwrap_or_default();
        let new = trash.map(|trash| trash.disk.volumes.as_slice()).unwrap_or_default();
        self.index.volume_users.change(VolumeUser::Trash(garbage), &old, new);
        match (trash, self.garbage.get(&garbage).and_then(|row| row.placement)) {
            (Some(trash), _) => _ = self.index.trashed.insert(trash.placement.id, garbage),
            (None, Some(placement)) => _ = self.index.trashed.remove(&placement),
            (None, None) => {}
        }
        if old == new { Vec::new() } else { old }
    }

    /// The deleted disk whose placement this is.
    pub(crate) fn trash_at(&self, placement: PlacementId) -> Option<&Trashed> {
        self.garbage.get(self.index.trashed.get(&placement)?)?.trash.as_deref()
    }

    /// Removes the rows of those `volumes` that have no users left.
    pub(crate) fn forget_unused(&mut self, volumes: &[VolumeId]) {
        for volume in volumes {
            if self.volume_users(*volume).next().is_none() {
                self.remove_volume(volume);
            }
        }
    }
}
