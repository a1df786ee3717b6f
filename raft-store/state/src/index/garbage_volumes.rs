//! Indexes the volumes that garbage names, and decides when a volume's last user is gone. A domain without hard links
//! has no other reference count.
//!
//! The rows identify a volume by domain and id. A merge stores other data under the same id, and both count as one
//! volume here, so the answer can be late but never early. An open attempt shares only the volumes of a disk that its
//! transaction has locked, so that disk stands for it.

use crate::state::State;
use crate::tables::garbage::Garbage;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::token::Token;

/// Garbage without a list of volumes, such as that of a closed attempt, is under `None`: it may share any volume.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct GarbageVolumes(imbl::OrdSet<(DomainId, Option<VolumeId>, Token)>);

impl GarbageVolumes {
    pub(crate) fn insert(&mut self, garbage: &Garbage) {
        self.0.extend(keys(garbage));
    }

    pub(crate) fn remove(&mut self, garbage: &Garbage) {
        for key in keys(garbage) {
            self.0.remove(&key);
        }
    }

    fn naming(&self, domain: DomainId, volume: Option<VolumeId>) -> impl Iterator<Item = Token> + '_ {
        let from = self.0.range((domain, volume, Token::default())..);
        from.take_while(move |key| (key.0, key.1) == (domain, volume)).map(|key| key.2)
    }
}

fn keys(garbage: &Garbage) -> impl Iterator<Item = (DomainId, Option<VolumeId>, Token)> + '_ {
    let volumes = named_volumes(garbage);
    let unlisted = (volumes.is_empty() && !garbage.place.whole_domain).then_some(None);
    volumes.iter().copied().map(Some).chain(unlisted).map(|volume| (garbage.place.domain, volume, garbage.id))
}

/// Trash from before feature level 8 has its list only in the disk's row.
fn named_volumes(garbage: &Garbage) -> &[VolumeId] {
    garbage.trash.as_ref().map_or(&garbage.volumes, |trash| &trash.disk.volumes)
}

/// Whether a disk in the domain uses the volume. All such disks are in one domain, so the first one decides.
pub(crate) fn is_live(state: &State, domain: DomainId, volume: VolumeId) -> bool {
    state.users_of(volume).next().and_then(|disk| state.domain_of_disk(disk)) == Some(domain)
}

/// Whether a placement other than the disk's own names one of its volumes.
pub(crate) fn is_shared(state: &State, domain: DomainId, disk: DiskId, volume: VolumeId) -> bool {
    let has_garbage = |volume| state.index.garbage_volumes.naming(domain, volume).next().is_some();
    state.users_of(volume).any(|user| user != disk) || has_garbage(Some(volume)) || has_garbage(None)
}

/// The volumes that the open deletion of `garbage` releases, because no other placement names them. `None` if it has to
/// wait for other garbage to go.
///
/// Of several open deletions that share a volume, the one that was assigned last waits and the others keep the volume.
/// So they cannot all keep it, and none releases it while another may still fail.
pub(crate) fn released_volumes(state: &State, garbage: &Garbage) -> Option<Vec<VolumeId>> {
    let (index, domain) = (&state.index.garbage_volumes, garbage.place.domain);
    let own = garbage.work.attempt.as_ref()?.token;
    let is_deleted_earlier = |other: Token| {
        state.garbage.get(&other).and_then(|row| row.work.attempt.as_ref()).is_some_and(|open| open.token < own)
    };
    let mut released = Vec::new();
    for &volume in named_volumes(garbage) {
        let others = || index.naming(domain, Some(volume)).filter(|other| *other != garbage.id);
        if is_live(state, domain, volume) || !others().all(is_deleted_earlier) {
            continue;
        }
        if others().chain(index.naming(domain, None)).next().is_some() {
            return None;
        }
        released.push(volume);
    }
    Some(released)
}
