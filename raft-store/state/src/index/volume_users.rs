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
pub(crate) struct VolumeUsers(pub imbl::OrdSet<(VolumeId, VolumeUser)>);

impl VolumeUsers {
    /// Replaces a user's chain.
    pub(crate) fn change(&mut self, user: VolumeUser, old: &[VolumeId], new: &[VolumeId]) {
        if old == new {
            return;
        }
        for volume in old {
            self.0.remove(&(*volume, user));
        }
        for volume in new {
            self.0.insert((*volume, user));
        }
    }

    /// Bulk insert. Inserting a million unsorted users would take seconds.
    pub(crate) fn add(&mut self, mut users: Vec<(VolumeId, VolumeUser)>) {
        users.sort_unstable();
        self.0.extend(users);
    }
}
