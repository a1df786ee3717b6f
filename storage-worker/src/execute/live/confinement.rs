//! Decides which volumes a confined QEMU may open during and after an order.

use super::Live;
use sdm_host_io::order::LiveAction;
use sdm_host_io::order::LiveChain;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOrder;
use sdm_host_io::runs::apparmor::VolumeAccess;
use sdm_proto::guests::device_name;
use uuid::Uuid;

impl Live<'_> {
    /// Call it before libvirt, which then loads the rules.
    pub(super) fn allow_volumes(&self) {
        let Some(run_dir) = self.context.run_dir.as_deref() else { return };
        for disk in &self.order.disks {
            // A VM that is not confined needs no rules, and any other reports the denial.
            if let Some(volumes) = allowed(self.order, disk)
                && let Err(error) = run_dir.allow_volumes(self.order.vm, disk.disk, &volumes)
            {
                tracing::warn!(vm = self.order.vm_name, %error, "cannot write the VM's AppArmor rules");
            }
        }
    }

    /// Call it before each start of a commit, because libvirt writes its denials again when a job is cancelled.
    pub(super) fn remove_denials(&self) {
        let Some(run_dir) = self.context.run_dir.as_deref() else { return };
        let volumes: Vec<_> = self.order.disks.iter().filter_map(|disk| allowed(self.order, disk)).flatten().collect();
        if let Err(error) = run_dir.remove_denials(self.order.vm, &volumes) {
            tracing::warn!(vm = self.order.vm_name, %error, "cannot change libvirt's AppArmor rules for the VM");
        }
    }
}

/// The devices of the chain's volumes that are chosen. A file domain has none.
fn devices(chain: &LiveChain, is_chosen: impl Fn(Uuid) -> bool, writable: bool) -> Vec<VolumeAccess> {
    let maps = chain.domain.extents.iter().flat_map(|extents| &extents.maps);
    let allocations = maps.flat_map(|map| &map.volumes).map(|mapped| &mapped.allocation);
    let chosen = allocations.filter(|allocation| is_chosen(allocation.volume));
    let names = chosen.map(|allocation| device_name(chain.domain.domain, allocation.id));
    names.map(|name| VolumeAccess::Device { name, writable }).collect()
}

/// `None` if the order keeps the disk's rules.
fn allowed(order: &LiveOrder, disk: &LiveDisk) -> Option<Vec<VolumeAccess>> {
    if order.run_ended || order.cancel {
        return None;
    }
    // A commit writes its base, and the backing name of the layer above its top.
    let committed = match order.action {
        LiveAction::Commit => order.volume,
        LiveAction::CommitLeaves => disk.old.layers.iter().nth_back(1).map(|parent| parent.volume),
        LiveAction::Snapshot | LiveAction::Mirror | LiveAction::Pull => None,
        LiveAction::Unplug => return Some(Vec::new()),
        LiveAction::Grow
        | LiveAction::Switch
        | LiveAction::SwitchLeaves
        | LiveAction::Relink
        | LiveAction::Plug
        | LiveAction::Insert
        | LiveAction::Resume
        | LiveAction::Reboot
        | LiveAction::Stop
        | LiveAction::Recover => return None,
    };
    let from_base = || disk.old.layers.iter().map(|layer| layer.volume).skip_while(|id| Some(*id) != committed);
    let is_committed = |volume| from_base().take(3).any(|id| id == volume);
    let mut volumes = if order.action == LiveAction::Mirror {
        // During a move within a block domain, QEMU still reads these while their stable paths lead to the copies.
        devices(&disk.old, |volume| volume != disk.old.leaf().volume, false)
    } else {
        devices(&disk.old, is_committed, !disk.read_only)
    };
    // A device keeps its path in every placement, so libvirt's own rules cover the other devices.
    for chain in std::iter::once(&disk.old).chain(&disk.new).filter(|chain| !chain.leaf().block) {
        for volume in chain.layers.iter().map(|layer| layer.volume) {
            let is_written = volume == chain.leaf().volume || is_committed(volume);
            let domain = chain.domain.path().join(chain.domain.domain.to_string());
            let access = VolumeAccess::File { domain, volume, writable: is_written && !disk.read_only };
            if !volumes.contains(&access) {
                volumes.push(access);
            }
        }
    }
    Some(volumes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_host_io::hypervisor::StableVolume;
    use sdm_proto::location::DomainRoot;
    use sdm_proto::location::Location;

    fn chain(path: &str, volumes: &[u128]) -> LiveChain {
        let nil = Uuid::nil();
        let layer = |id: &u128| StableVolume {
            block: false,
            domain: nil,
            disk: nil,
            volume: Uuid::from_u128(*id),
            qcow2: true,
        };
        let domain = DomainRoot {
            extents: None,
            header_offsets: Vec::new(),
            stamps: None,
            floor_permille: None,
            luns: None,
            location: Location::File { path: path.into(), local: true },
            domain: nil,
            pool: nil,
            cluster: nil,
            epoch: 0,
        };
        LiveChain { domain, placement: nil, layers: volumes.iter().map(layer).collect() }
    }

    fn rules(action: LiveAction, old: LiveChain, new: LiveChain) -> String {
        let order = LiveOrder { action, volume: Some(Uuid::from_u128(2)), ..LiveOrder::default() };
        let (disk, new) = (Uuid::nil(), Some(new));
        let disk = LiveDisk { disk, old, new, read_only: false, preallocated: false, leased: false };
        let text = |access: &VolumeAccess| match access {
            VolumeAccess::File { domain, volume, writable } => {
                let mode = if *writable { "w" } else { "" };
                format!("{}{}{mode}", domain.parent().unwrap().display(), volume.as_u128())
            }
            VolumeAccess::Device { name, .. } => name.clone(),
        };
        allowed(&order, &disk).unwrap().iter().map(text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_the_layers_that_qemu_writes_are_writable() {
        let old = || chain("a", &[1, 2, 3]);
        assert_eq!(rules(LiveAction::Snapshot, old(), chain("a", &[1, 2, 3, 4])), "a1 a2 a3w a3 a4w");
        assert_eq!(rules(LiveAction::Mirror, old(), chain("b", &[1, 2, 3])), "a1 a2 a3w b1 b2 b3w");
        assert_eq!(rules(LiveAction::Pull, old(), chain("a", &[1, 3])), "a1 a2 a3w");
        let (long, merged) = (chain("a", &[1, 2, 3, 4, 5, 6]), chain("a", &[1, 2, 4, 5, 6]));
        assert_eq!(rules(LiveAction::Commit, long, merged), "a1 a2w a3w a4w a5 a6w");
        assert_eq!(rules(LiveAction::CommitLeaves, old(), chain("a", &[1, 2, 4])), "a1 a2w a3w a4w");
        assert_eq!(rules(LiveAction::Unplug, old(), old()), "");
    }
}
