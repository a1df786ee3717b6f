//! Indexes the users of each volume: its disk, linked clones and trashed disks. A volume's row exists while it has a
//! user.

use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::token::Token;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VolumeUser {
    Disk(DiskId),
    /// A disk in the trash.
    Trash(Token),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct VolumeUsers {
    users: imbl::OrdSet<(VolumeId, VolumeUser)>,
    /// The number of disks that use a volume, if there are several. A template may have thousands of clones.
    shared_counts: imbl::OrdMap<VolumeId, u64>,
}

impl VolumeUsers {
    /// The users of a volume: disks by id, then trash.
    pub(crate) fn of(&self, volume: VolumeId) -> impl Iterator<Item = VolumeUser> + '_ {
        // This sorts before every other user.
        let first = VolumeUser::Disk(DiskId::default());
        self.users.range((volume, first)..).take_while(move |(of, _)| *of == volume).map(|(_, user)| *user)
    }

    /// The number of disks that use the volume, without those in the trash.
    pub(crate) fn disk_count(&self, volume: VolumeId) -> u64 {
        if let Some(count) = self.shared_counts.get(&volume) {
            return *count;
        }
        match self.of(volume).next() {
            Some(VolumeUser::Disk(_)) => 1,
            Some(VolumeUser::Trash(_)) | None => 0,
        }
    }

    /// The volumes that several disks use.
    pub(crate) fn shared(&self) -> impl Iterator<Item = VolumeId> + '_ {
        self.shared_counts.keys().copied()
    }

    /// Replaces a user's chain.
    pub(crate) fn change(&mut self, user: VolumeUser, old: &[VolumeId], new: &[VolumeId]) {
        if old == new {
            return;
        }
        let is_disk = matches!(user, VolumeUser::Disk(_));
        for &volume in old.iter().filter(|volume| !new.contains(volume)) {
            if is_disk {
                self.set_disk_count(volume, self.disk_count(volume).saturating_sub(1));
            }
            self.users.remove(&(volume, user));
        }
        for &volume in new.iter().filter(|volume| !old.contains(volume)) {
            if is_disk {
                self.set_disk_count(volume, self.disk_count(volume) + 1);
            }
            self.users.insert((volume, user));
        }
    }

    /// Inserts all disks of a snapshot at once. Inserting a million unsorted users would take seconds.
    pub(crate) fn add_all_disks(&mut self, mut users: Vec<(VolumeId, DiskId)>) {
        users.sort_unstable();
        for of_volume in users.chunk_by(|one, other| one.0 == other.0) {
            if let Some((volume, _)) = of_volume.first() {
                self.set_disk_count(*volume, of_volume.len() as u64);
            }
        }
        self.users.extend(users.into_iter().map(|(volume, disk)| (volume, VolumeUser::Disk(disk))));
    }

    fn set_disk_count(&mut self, volume: VolumeId, count: u64) {
        if count > 1 {
            self.shared_counts.insert(volume, count);
        } else {
            self.shared_counts.remove(&volume);
        }
    }
}
