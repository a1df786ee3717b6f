//! Makes QEMU hold the sanlock lease of each leaf that it writes, through libvirt's `<lease>` devices.
//!
//! libvirt releases all leases when the guest pauses, and acquires them by path when it resumes. So a lease device must
//! go before its file does, and only a running guest's devices can change: for a paused guest, a detach fails, and an
//! attach makes the next resume fail.

use sdm_proto::limits::VM_LEASES_MAX;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;
use tokio::time::Instant;
use uuid::Uuid;

use super::Live;
use super::cause;
use crate::execute::classify_error::OrderError;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::order::LiveChain;
use sdm_host_io::order::Refusal;

/// A VM's own leases, and that of one new leaf.
const DEVICES_MAX: usize = VM_LEASES_MAX + 1;

impl Live<'_> {
    /// Gives QEMU the leases of the leaves that the order is about to activate. The caller holds the VM's lock until it
    /// has activated them. Returns why it must not.
    pub(super) async fn hold_leases(&self) -> Result<Option<Refusal>, OrderError> {
        let chains = self.leased_chains();
        if chains.is_empty() {
            return Ok(None);
        }
        let vm = self.hypervisor()?.describe(self.order.vm).await?;
        let leaves: Vec<_> = chains.iter().copied().map(LiveChain::leaf).collect();
        if leaves.iter().all(|leaf| contains(&vm.leases, leaf)) {
            return Ok(None);
        }
        if vm.leases.iter().filter(|lease| is_leaf(&vm, lease)).count() > VM_LEASES_MAX {
            let message = format!("VM {} has more than {VM_LEASES_MAX} leases, so no other fits", self.order.vm_name);
            let hint = "remove <lease> elements from its definition, and start it again";
            return Ok(Some(cause(Reason::BadVmDefinition, message, hint)));
        }
        if !self.is_running().await? {
            return Ok(Some(self.paused_with_leases()));
        }
        self.create_lease_files().await?;
        self.change_leases(&vm, &leaves).await
    }

    /// The chains that the order activates under a lease.
    fn leased_chains(&self) -> Vec<&LiveChain> {
        let leased = self.order.disks.iter().filter(|disk| disk.leased);
        leased.map(|disk| disk.new.as_ref().unwrap_or(&disk.old)).collect()
    }

    pub(super) async fn create_lease_files(&self) -> Result<(), OrderError> {
        for chain in self.leased_chains() {
            // The volume may be older than the domain's lockspace.
            let domain = self.domains.open(&chain.domain).await?;
            domain.ensure_lease(chain.placement, chain.leaf().volume, &self.order.attempt).await?;
        }
        Ok(())
    }

    /// Leaves QEMU with the leases of its current leaves and no others, whether the order has succeeded or not. Call it
    /// after the barrier and before the result, without the VM's lock.
    pub(super) async fn settle_leases(&self) -> Result<(), OrderError> {
        let begun = Instant::now();
        loop {
            let vm = self.hypervisor()?.describe(self.order.vm).await?;
            if next_change(&vm, &vm.leases, &self.leased_leaves(&vm), &self.own_disks()).is_none() {
                return Ok(());
            }
            let lock = self.lock_guest().await?;
            if self.is_running().await? {
                let vm = self.hypervisor()?.describe(self.order.vm).await?;
                let refusal = self.change_leases(&vm, &self.leased_leaves(&vm)).await?;
                return refusal.map_or(Ok(()), |refusal| Err(OrderError::Refused(refusal)));
            }
            drop(lock);
            self.wait_for_guest(begun).await.map_err(|error| match error {
                OrderError::Refused(_) => OrderError::Refused(self.paused_with_leases()),
                other => other,
            })?;
        }
    }

    /// Takes back a lease that an interrupted order attached just after the guest had paused, because it would make
    /// every resume fail. It can be that of a current leaf, which `settle_leases` then attaches again. For any other
    /// lease of a paused guest, the detach fails and changes nothing.
    pub(super) async fn recover_leases(&self) -> Result<(), OrderError> {
        let is_leased = self.order.disks.iter().any(|disk| disk.leased);
        if !is_leased && self.hypervisor()?.describe(self.order.vm).await?.leases.is_empty() {
            return Ok(());
        }
        // The attach may still be on its way, and a guest that runs now may pause before it arrives.
        self.await_calls().await?;
        if self.is_running().await? {
            return Ok(());
        }
        let vm = self.hypervisor()?.describe(self.order.vm).await?;
        let mut leases = vm.leases.clone();
        for lease in &vm.leases {
            // The guest may resume just before the detach, which must not take a disk's only lease then.
            if is_only_lease(&vm, &leases, lease) || self.is_running().await? {
                continue;
            }
            if self.try_call(Call::DetachLease(*lease)).await?.is_none() {
                Change::Detach(*lease).apply(&mut leases);
            }
        }
        Ok(())
    }

    fn own_disks(&self) -> Vec<Uuid> {
        self.order.disks.iter().map(|disk| disk.disk).collect()
    }

    /// The leaves that QEMU has for the order's leased disks.
    fn leased_leaves(&self, vm: &Vm) -> Vec<StableVolume> {
        let is_leased = |leaf: &StableVolume| self.order.disks.iter().any(|disk| disk.leased && disk.disk == leaf.disk);
        vm.disks.iter().filter_map(|disk| disk.chain.last().copied()).filter(is_leased).collect()
    }

    async fn change_leases(&self, vm: &Vm, wanted: &[StableVolume]) -> Result<Option<Refusal>, OrderError> {
        let mut leases = vm.leases.clone();
        while let Some(change) = next_change(vm, &leases, wanted, &self.own_disks()) {
            let refusal = match change {
                Change::Attach(leaf) => self.attach_lease(leaf).await?,
                Change::Detach(lease) => self.try_call(Call::DetachLease(lease)).await?.map(|refusal| Refusal {
                    hint: format!(
                        "check sanlock's log; if QEMU does not hold the lease, run `virsh suspend {0}` and `virsh resume {0}`",
                        shell_word(&self.order.vm_name)
                    ),
                    ..refusal
                }),
            };
            if refusal.is_some() {
                return Ok(refusal);
            }
            change.apply(&mut leases);
        }
        Ok(None)
    }

    async fn attach_lease(&self, leaf: StableVolume) -> Result<Option<Refusal>, OrderError> {
        if let Some(refusal) = self.try_call(Call::AttachLease(leaf)).await? {
            let hint = "check with `sdm domain show DOMAIN` that the VM's host has joined the lockspace; sanlock \
                        reports a lockspace that it has not joined as \"No space left on device\"";
            return Ok(Some(Refusal { hint: hint.to_owned(), ..refusal }));
        }
        if self.is_running().await? {
            return Ok(None);
        }
        // If the guest paused before the attach, this takes the lease back. Otherwise it fails and changes nothing.
        self.try_call(Call::DetachLease(leaf)).await?;
        Ok(Some(self.paused_with_leases()))
    }

    fn paused_with_leases(&self) -> Refusal {
        let name = &self.order.vm_name;
        cause(
            Reason::GuestPaused,
            format!("VM {name} is paused, and libvirt can change its sanlock leases only while it runs"),
            format!("resume it on its host: virsh resume {}", shell_word(name)),
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Attach(StableVolume),
    Detach(StableVolume),
}

impl Change {
    fn apply(self, leases: &mut Vec<StableVolume>) {
        match self {
            Self::Attach(leaf) => leases.push(StableVolume { qcow2: false, block: false, ..leaf }),
            Self::Detach(lease) => leases.retain(|other| *other != lease),
        }
    }
}

/// A disk keeps its old lease until it has the wanted one, so QEMU always holds a lease for it. If the leases of all new
/// leaves do not fit before a snapshot, the rest follow one by one afterwards.
fn next_change(vm: &Vm, leases: &[StableVolume], wanted: &[StableVolume], own_disks: &[Uuid]) -> Option<Change> {
    let missing = || wanted.iter().filter(|leaf| !contains(leases, leaf));
    let is_unused = |lease: &&StableVolume| {
        let awaits_successor = if own_disks.contains(&lease.disk) {
            missing().any(|leaf| leaf.disk == lease.disk)
        } else {
            is_only_lease(vm, leases, lease)
        };
        !is_leaf(vm, lease) && !contains(wanted, lease) && !awaits_successor
    };
    if let Some(unused) = leases.iter().find(is_unused) {
        return Some(Change::Detach(*unused));
    }
    if leases.len() < DEVICES_MAX { missing().next().copied().map(Change::Attach) } else { None }
}

/// Whether the VM has the lease's disk, and no other lease for it.
fn is_only_lease(vm: &Vm, leases: &[StableVolume], lease: &StableVolume) -> bool {
    let has_disk = vm.disks.iter().filter_map(|disk| disk.chain.last()).any(|leaf| leaf.disk == lease.disk);
    has_disk && !leases.iter().any(|other| other.disk == lease.disk && other != lease)
}

fn is_leaf(vm: &Vm, lease: &StableVolume) -> bool {
    vm.disks.iter().any(|disk| disk.chain.last().is_some_and(|leaf| contains(&[*leaf], lease)))
}

fn contains(volumes: &[StableVolume], wanted: &StableVolume) -> bool {
    volumes.iter().any(|volume| (volume.domain, volume.volume) == (wanted.domain, wanted.volume))
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_host_io::hypervisor::VmDisk;

    fn leaves(disks: usize, generation: u128) -> Vec<StableVolume> {
        let id = Uuid::from_u128;
        let leaf = |disk| StableVolume {
            block: false,
            domain: id(0),
            disk: id(disk),
            volume: id(100 * generation + disk),
            qcow2: false,
        };
        (0..disks as u128).map(leaf).collect()
    }

    /// Makes all changes for a VM with these `active` leaves, and checks the leases after each.
    fn converge(active: &[StableVolume], leases: &mut Vec<StableVolume>, wanted: &[StableVolume]) {
        let disk = |leaf: &StableVolume| VmDisk {
            discards: false,
            device: String::new(),
            bus: String::new(),
            read_only: false,
            chain: vec![*leaf],
            has_foreign_layer: false,
            overlays: Vec::new(),
            mirror: None,
        };
        let (disks, name) = (active.iter().map(disk).collect(), String::new());
        let vm = Vm {
            id: Uuid::nil(),
            name,
            disks,
            other_devices: Vec::new(),
            foreign_devices: Vec::new(),
            layout: Default::default(),
            leases: Vec::new(),
            has_agent: false,
            cdroms: [].into(),
        };
        let own_disks: Vec<_> = wanted.iter().map(|leaf| leaf.disk).collect();
        while let Some(change) = next_change(&vm, leases, wanted, &own_disks) {
            change.apply(leases);
            assert!(leases.len() <= DEVICES_MAX);
            assert!(active.iter().all(|leaf| leases.iter().any(|lease| lease.disk == leaf.disk)), "{leases:?}");
        }
    }

    #[test]
    fn an_order_leaves_the_only_lease_of_another_disk() {
        let (old, new) = (leaves(2, 1), leaves(2, 2));
        let mut leases = old.clone();
        converge(&new, &mut leases, &new[..1]);
        assert_eq!(leases, [old[1], new[0]]);
    }

    #[test]
    fn every_disk_keeps_a_lease_through_a_snapshot_that_succeeds_or_fails() {
        for disks in 1..=VM_LEASES_MAX {
            let (old, new) = (leaves(disks, 1), leaves(disks, 2));
            for outcome in [&old, &new] {
                let mut leases = old.clone();
                converge(&old, &mut leases, &new);
                assert_eq!(leases.len(), (2 * disks).min(DEVICES_MAX));
                converge(outcome, &mut leases, outcome);
                assert_eq!(&leases, outcome);
            }
        }
    }
}
