//! Orders that change a running VM through libvirt. Each can be interrupted at any point and run again.
//!
//! Only a [`LiveOutcome`] ends a stage. Every error, including a refusal, makes the cluster send the stage again.
//!
//! - `snapshot`, `grow`, `mirror`, `merge`, `switch`, `plug`, `unplug`, `stop`: one action each.
//! - `commit_leaves`, `switch_leaves`: the two actions of a snapshot by active commits.
//! - `ended_switch`: marks the switches of a VM that has ended before its worker could.
//! - `scan`: starts and pivots copies and active commits, without losing a write to a fault of QEMU.
//! - `leaf_comparison`: verifies the result of a sync's active commits.
//! - `merge_checks`: refuses a merge that would lose something.
//! - `target_checks`: refuses a switch to a copy that another program has changed.
//! - `zeros`: keeps a commit from making a thin volume thick.
//! - `view`: waits for libvirt's earlier calls, and reads a disk's chain.
//! - `block_job`: follows, limits and cancels a block job.
//! - `guest`: suspends and freezes a guest under a note, and recovers from such notes.
//! - `leases`: gives QEMU the sanlock leases of its leaves.
//! - `confinement`: the volumes that AppArmor lets QEMU open.

mod block_job;
mod commit_leaves;
mod confinement;
mod ended_switch;
mod grow;
mod guest;
mod leaf_comparison;
mod leases;
mod merge;
mod merge_checks;
mod mirror;
mod plug;
mod scan;
mod snapshot;
mod stop;
mod switch;
mod switch_leaves;
mod target_checks;
mod unplug;
mod view;
mod zeros;

use sdm_proto::vm::LIVE_STEPS;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sdm_proto::failpoint;
use sdm_proto::reason::Reason;
use sdm_proto::runtime::IS_DEBUG_BUILD;

use super::classify_error::OrderError;
use super::classify_error::failed;
use super::classify_error::refused;
use crate::execute::classify_error::invalid;
use crate::execute::domains::Domains;
use crate::execute::volumes::measure_leaves;
use crate::execute::volumes::sizes_report;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::order::Failure;
use sdm_host_io::order::LeafFile;
use sdm_host_io::order::LeafSizes;
use sdm_host_io::order::LiveAction;
use sdm_host_io::order::LiveChain;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOrder;
use sdm_host_io::order::LiveOutcome;
use sdm_host_io::order::LiveReport;
use sdm_host_io::order::MeasureLeaves;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Refusal;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::runs::RunDir;

const NO_VMS: &str = "the worker on the VM's host does not run VMs";
const NO_VMS_HINT: &str = "restart that worker with the option `vms`";

/// A running order, and what it works with.
struct Live<'l> {
    domains: Domains<'l>,
    order: &'l LiveOrder,
    context: &'l OrderContext,
    /// Whether this attempt has sent a call that changes the VM.
    has_called: AtomicBool,
    /// The last progress of the block job that it follows.
    copied_bytes: AtomicU64,
}

/// Runs the order. Unless the action has measured already, the report gets the sizes of the chains that apply.
pub(super) async fn run_live(
    domains: Domains<'_>,
    order: &LiveOrder,
    context: &OrderContext,
) -> Result<LiveReport, OrderError> {
    // QEMU moves the data. A pause must not block the few calls here, because a suspended guest may wait for them.
    if order.action != LiveAction::Grow {
        context.throttle.exempt_storage();
    }
    let live = Live::new(domains, order, context);
    let mut report = match live.act().await {
        Err(OrderError::Refused(cause))
            if matches!(cause.code, Reason::LibvirtUnavailable | Reason::LibvirtTooOld) && live.is_untouched() =>
        {
            return Ok(LiveReport { untouched: true, ..LiveOutcome::Unchanged(cause).into() });
        }
        // Another program changed the chain before this stage began, so QEMU cannot be using what was built.
        Ok(LiveReport { outcome: LiveOutcome::Unknown(cause), .. }) if live.is_untouched() => {
            return Ok(LiveReport { untouched: true, ..LiveOutcome::Unchanged(cause).into() });
        }
        // The cluster takes this refusal as proof that libvirt was not called.
        Err(OrderError::Refused(Refusal { code: Reason::InvalidOrder, message, hint, .. }))
            if live.has_called.load(Ordering::Relaxed) =>
        {
            return Err(OrderError::Failed(Failure { message, hint }));
        }
        report => report?,
    };
    report.bytes = live.copied_bytes.load(Ordering::Relaxed);
    report.untouched = matches!(report.outcome, LiveOutcome::Unchanged(_)) && live.is_untouched();
    if report.volumes.is_empty() {
        for disk in &order.disks {
            let sizes = match report.outcome {
                LiveOutcome::Applied => live.measure(disk.new.as_ref().unwrap_or(&disk.old)).await,
                LiveOutcome::Unchanged(_) => live.measure_old_chain(disk).await,
                LiveOutcome::Ready | LiveOutcome::Unknown(_) => break,
            };
            report.volumes.extend(sizes);
        }
    }
    Ok(report)
}

impl<'l> Live<'l> {
    fn new(domains: Domains<'l>, order: &'l LiveOrder, context: &'l OrderContext) -> Self {
        Self { domains, order, context, has_called: AtomicBool::new(false), copied_bytes: AtomicU64::new(0) }
    }

    async fn act(&self) -> Result<LiveReport, OrderError> {
        step("live.begun")?;
        self.allow_volumes();
        match self.order.action {
            LiveAction::Snapshot => self.snapshot().await,
            LiveAction::Grow => self.grow().await,
            LiveAction::Mirror => self.mirror().await.map(Into::into),
            LiveAction::Switch => self.switch().await.map(Into::into),
            LiveAction::CommitLeaves => self.commit_leaves().await.map(Into::into),
            LiveAction::SwitchLeaves => self.switch_leaves().await,
            // The supervisor moves the links before it starts an attempt.
            LiveAction::Relink => step("live.relink.done").map(|()| LiveOutcome::Applied.into()),
            LiveAction::Recover => self.recover().await.map(|()| LiveOutcome::Applied.into()),
            LiveAction::Pull | LiveAction::Commit => self.merge().await.map(Into::into),
            LiveAction::Plug | LiveAction::Insert => self.plug().await,
            LiveAction::Resume => self.resume_on_request().await.map(Into::into),
            LiveAction::Unplug => self.unplug().await.map(Into::into),
            LiveAction::Reboot => self.reboot().await.map(Into::into),
            LiveAction::Stop => self.stop().await.map(Into::into),
        }
    }

    /// Whether it is certain that the transaction has not changed the VM. A switch inherits a block job.
    fn is_untouched(&self) -> bool {
        let inherits = matches!(self.order.action, LiveAction::Switch | LiveAction::SwitchLeaves | LiveAction::Recover);
        !self.order.repeated && !inherits && !self.has_called.load(Ordering::Relaxed)
    }

    /// A worker without `--vms` has none, and can only settle a run that has ended.
    fn hypervisor(&self) -> Result<&dyn Hypervisor, HypervisorError> {
        self.context
            .hypervisor
            .as_deref()
            .ok_or_else(|| HypervisorError::Unavailable { message: NO_VMS.to_owned(), hint: NO_VMS_HINT.to_owned() })
    }

    fn run_dir(&self) -> Result<&dyn RunDir, OrderError> {
        self.context.run_dir.as_deref().ok_or_else(|| refused(Reason::VmsDisabled, NO_VMS, NO_VMS_HINT))
    }

    /// Sends a call that changes the VM.
    async fn call(&self, call: Call) -> Result<(), HypervisorError> {
        if matches!(call, Call::Commit { .. }) {
            self.remove_denials();
        }
        self.has_called.store(true, Ordering::Relaxed);
        self.hypervisor()?.call(self.order.vm, call).await
    }

    /// Like `call`, but returns libvirt's refusal as a value. Only the chain tells what a refused call has done.
    async fn try_call(&self, call: Call) -> Result<Option<Refusal>, OrderError> {
        match self.call(call).await {
            Ok(()) => Ok(None),
            Err(error @ HypervisorError::Refused { .. }) => Ok(Some(refusal_of(error))),
            Err(error) => Err(error.into()),
        }
    }

    /// The only disk of the order.
    fn disk(&self) -> Result<&LiveDisk, OrderError> {
        match &self.order.disks[..] {
            [disk] => Ok(disk),
            _ => Err(invalid("the order must have exactly one disk")),
        }
    }

    /// Sleeps, and fails if the attempt is being stopped. Never call it while the guest is suspended or frozen.
    async fn wait(&self, time: Duration) -> Result<(), OrderError> {
        tokio::time::sleep(time).await;
        if self.context.cancel.is_set() { Err(OrderError::Stopped) } else { Ok(()) }
    }

    /// Makes what QEMU has written to the chain's leaf durable. It does not reach QEMU's own cache of qcow2 tables.
    async fn sync_leaf(&self, chain: &LiveChain) -> Result<(), OrderError> {
        self.sync_layer(chain, chain.leaf()).await
    }

    async fn sync_layer(&self, chain: &LiveChain, layer: StableVolume) -> Result<(), OrderError> {
        let domain = self.domains.open(&chain.domain).await?;
        Ok(domain.open_volume(chain.placement, layer.volume).await?.sync()?)
    }

    /// QEMU grows a raw base when it starts a commit, and does not sync the new size. The catalog must not get a size
    /// that a power cut can undo.
    async fn measure_old_chain(&self, disk: &LiveDisk) -> Vec<VolumeReport> {
        let mut sizes = self.measure(&disk.old).await;
        let [base, _, ..] = disk.old.layers[..] else { return sizes };
        let is_raw_file = !base.qcow2 && !base.block;
        if is_raw_file && let Err(error) = self.sync_layer(&disk.old, base).await {
            tracing::warn!(volume = %base.volume, ?error, "cannot sync a volume, so its size is not reported");
            sizes.retain(|size| size.volume != base.volume);
        }
        sizes
    }

    /// The sizes of a chain's volumes. An error must not hold up the result, because the cluster measures again.
    async fn measure(&self, chain: &LiveChain) -> Vec<VolumeReport> {
        let file = |layer: &StableVolume| LeafFile {
            placement: chain.placement,
            volume: layer.volume,
            format: if layer.qcow2 { VolumeFormat::Qcow2 } else { VolumeFormat::Raw },
        };
        let order = MeasureLeaves {
            domain: chain.domain.clone(),
            leaves: chain.layers.iter().map(file).collect(),
            counts_clusters: false,
        };
        let measured = measure_leaves(self.domains, &order).await.unwrap_or_default();
        let report =
            |sizes: LeafSizes| sizes_report(sizes.volume, sizes.file_bytes, sizes.allocated_bytes, sizes.virtual_bytes);
        measured.into_iter().filter(|sizes| sizes.virtual_bytes > 0).map(report).collect()
    }

    /// The cause of an outcome that follows an abort.
    fn cancelled(&self) -> Refusal {
        cause(Reason::Aborted, "the operation was aborted", "")
    }

    /// The cause of an outcome that follows the end of the run.
    fn vm_ended(&self) -> Refusal {
        let message = format!("VM {} stopped before the operation was complete", self.order.vm_name);
        cause(Reason::VmNotRunning, message, "the disk is unchanged; repeat the command")
    }
}

/// The chain that the transaction has built for the disk.
fn new_chain(disk: &LiveDisk) -> Result<&LiveChain, OrderError> {
    disk.new.as_ref().ok_or_else(|| invalid("the order has no new chain"))
}

/// Ends a step. The name must be in [`LIVE_STEPS`].
fn step(name: &str) -> Result<(), OrderError> {
    assert!(!IS_DEBUG_BUILD || LIVE_STEPS.contains(&name), "{name}");
    failpoint::hit(name).map_err(|error| failed(&error, ""))
}

fn cause(code: Reason, message: impl Into<String>, hint: impl Into<String>) -> Refusal {
    Refusal { code, message: message.into(), hint: hint.into(), missing_bytes: None, owners: Vec::new() }
}

fn refusal_of(error: HypervisorError) -> Refusal {
    cause(error.reason(), error.to_string(), error.hint())
}

impl From<HypervisorError> for OrderError {
    fn from(error: HypervisorError) -> Self {
        Self::Refused(refusal_of(error))
    }
}
