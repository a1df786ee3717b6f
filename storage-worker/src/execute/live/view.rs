//! Reads what QEMU uses for a disk, after libvirt has finished all earlier calls.

use super::new_chain;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;

use super::Live;
use super::cause;

use crate::execute::classify_error::OrderError;
use sdm_host_io::hypervisor::BlockJob;
use sdm_host_io::hypervisor::JobKind;
use sdm_host_io::hypervisor::Mirror;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::hypervisor::VmDisk;
use sdm_host_io::order::LiveChain;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::Refusal;

/// The chain that QEMU has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Old,
    New,
    /// Another chain, or the VM does not have the disk.
    Unknown,
}

#[derive(Debug)]
pub(super) struct View {
    pub vm: Vm,
    /// Empty if the VM does not have the disk.
    pub device: String,
    pub side: Side,
    pub job: Option<BlockJob>,
    pub mirror: Option<Mirror>,
}

impl View {
    /// Whether a copy or an active commit writes to the leaf of the new chain. Only sdm knows that target.
    pub fn mirrors_to_new(&self, disk: &LiveDisk) -> bool {
        let target = self.mirror.and_then(|mirror| mirror.target);
        self.job.is_some() && target.is_some() && target == disk.new.as_ref().map(|chain| chain.leaf())
    }

    /// Whether the device has exactly this chain.
    pub fn has_chain(&self, chain: &LiveChain) -> bool {
        let mut own = self.vm.disks.iter().filter(|found| found.device == self.device);
        own.any(|found| found.chain == chain.layers && !found.has_foreign_layer)
    }

    /// Whether the job must be pivoted instead of cancelled. After the cancel of a ready commit, QEMU keeps a qcow2 base
    /// open for writing, and its lock then keeps every reader of the chain out.
    pub fn must_pivot(&self) -> bool {
        let is_commit = self.job.is_some_and(|job| job.kind == JobKind::ActiveCommit);
        let has_qcow2_base = self.mirror.and_then(|mirror| mirror.target).is_some_and(|base| base.qcow2);
        is_commit && has_qcow2_base && self.is_ready()
    }

    pub fn is_ready(&self) -> bool {
        self.mirror.is_some_and(|mirror| mirror.ready)
    }
}

fn find<'v>(vm: &'v Vm, disk: &LiveDisk) -> Option<&'v VmDisk> {
    vm.disks.iter().find(|found| found.chain.iter().any(|layer| layer.disk == disk.disk))
}

impl Live<'_> {
    pub(super) async fn view(&self, disk: &LiveDisk) -> Result<View, OrderError> {
        let vm = self.hypervisor()?.describe(self.order.vm).await?;
        match find(&vm, disk) {
            Some(found) => self.view_again(disk, &found.device).await,
            None => Ok(View { vm, device: String::new(), side: Side::Unknown, job: None, mirror: None }),
        }
    }

    /// Like `view`, with one call less.
    pub(super) async fn view_again(&self, disk: &LiveDisk, device: &str) -> Result<View, OrderError> {
        // This is the barrier, so it comes first.
        let mut job = self.hypervisor()?.block_job(self.order.vm, device.to_owned()).await?;
        let vm = self.hypervisor()?.describe(self.order.vm).await?;
        let found = find(&vm, disk).filter(|found| found.device == device && !found.has_foreign_layer);
        let side = match found {
            Some(found) if found.chain == disk.old.layers => Side::Old,
            Some(found) if disk.new.as_ref().is_some_and(|new| found.chain == new.layers) => Side::New,
            _ => Side::Unknown,
        };
        let mirror = found.and_then(|found| found.mirror);
        if mirror.is_none() && job.is_some_and(|job| matches!(job.kind, JobKind::Copy | JobKind::ActiveCommit)) {
            // The job may have ended between the two calls, and would then look like another program's.
            job = self.hypervisor()?.block_job(self.order.vm, device.to_owned()).await?;
        }
        Ok(View { vm, device: device.to_owned(), side, job, mirror })
    }

    /// Whether QEMU has the chain's leaf open for writing. libvirt never asks QEMU for a chain, so it shows the wrong
    /// one for good if its daemon dies between a command to QEMU and its own record of that command.
    pub(super) async fn has_writer(&self, chain: &LiveChain) -> Result<bool, OrderError> {
        Ok(self.domains.open(&chain.domain).await?.is_written(chain.placement, chain.leaf().volume).await?)
    }

    /// Whether the guest has ejected the disk. A running block job survives that, and libvirt can then neither pivot nor
    /// cancel it. QEMU's image lock keeps the collector from its target in a file domain.
    pub(super) async fn is_given_up(&self, disk: &LiveDisk, view: &View) -> Result<bool, OrderError> {
        if find(&view.vm, disk).is_some() {
            return Ok(false);
        }
        let new = new_chain(disk)?;
        Ok(!new.domain.location.is_block() || !self.has_writer(new).await?)
    }

    pub(super) fn given_up(&self) -> Refusal {
        let message = format!("the guest of VM {} has given up the disk", self.order.vm_name);
        cause(Reason::VmDiskMissing, message, "`sdm status` names the remedy within seconds; then repeat the command")
    }

    /// Whether the job is an earlier attempt's copy or active commit, of which libvirt has lost its record.
    pub(super) async fn is_unrecorded_job(&self, disk: &LiveDisk, view: &View) -> Result<bool, OrderError> {
        let is_mirror = view.job.is_some_and(|job| matches!(job.kind, JobKind::Copy | JobKind::ActiveCommit));
        if !self.order.repeated || view.side != Side::Old || !is_mirror || view.mirror.is_some() {
            return Ok(false);
        }
        self.has_writer(new_chain(disk)?).await
    }

    /// libvirt has lost its record of a disk that QEMU has.
    pub(super) fn hidden_disk(&self) -> Refusal {
        let name = &self.order.vm_name;
        cause(
            Reason::VmDiskMissing,
            format!("QEMU has the disk open, although libvirt does not show it for VM {name}"),
            format!("libvirtd has probably died during a hot-plug; restart the VM: sdm vm stop {}", shell_word(name)),
        )
    }

    pub(super) fn outdated_chain(&self, disk: &LiveDisk) -> Refusal {
        let name = &self.order.vm_name;
        cause(
            Reason::ChainUnknown,
            format!("QEMU writes a volume of disk {} that libvirt does not show for VM {name}", disk.disk),
            format!(
                "libvirtd probably died during the operation; do not resume or migrate the VM, but stop it (with \
                 --force if it is paused) and start it again: sdm vm stop {}",
                shell_word(name)
            ),
        )
    }

    pub(super) fn unknown_chain(&self, disk: &LiveDisk) -> Refusal {
        let name = &self.order.vm_name;
        cause(
            Reason::ChainUnknown,
            format!("VM {name} does not use disk {} with a chain that sdm knows", disk.disk),
            format!(
                "another program has changed the VM, or its guest has just ejected the disk; see `sdm status`, and \
                 `virsh dumpxml {}`",
                shell_word(name)
            ),
        )
    }

    pub(super) fn foreign_job(&self, view: &View) -> Refusal {
        let name = &self.order.vm_name;
        let device = &view.device;
        cause(
            Reason::BlockJobActive,
            format!("device {device} of VM {name} has a block job that sdm did not start"),
            format!("wait for it, or end it on the VM's host: virsh blockjob {} {device} --abort", shell_word(name)),
        )
    }
}
