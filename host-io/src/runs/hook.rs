//! The calls of libvirt's hook, and which of them can stop a VM from starting.

use crate::hypervisor::Vm;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::sync::oneshot;

/// The calls that wait for the worker to take them. libvirt starts few VMs at once, and further calls wait for room.
pub const QUEUED_CALLS_MAX: usize = 64;

/// The operations that concern sdm. libvirt lists the VM as active from before `Prepare` until `Release`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HookOperation {
    /// The next `Prepare` is for an incoming migration.
    Migrate,
    /// The next `Prepare` resumes saved memory.
    Restore,
    /// The same, if this host has a managed save of the VM.
    ManagedRestore,
    Prepare,
    /// QEMU is about to start. The VM has the chains that libvirt found.
    Start,
    /// QEMU has ended.
    Release {
        saved: bool,
    },
    /// The release after a start that has failed or was refused. The guest has not run.
    FailedStart,
    /// A restarted libvirtd has found the running VM.
    Reconnect,
    /// libvirt takes over a QEMU that it did not start.
    Attach,
}

impl HookOperation {
    /// A failure of the other operations would make libvirt kill a running guest, or would change nothing.
    pub fn may_refuse(self) -> bool {
        matches!(self, Self::Migrate | Self::Restore | Self::ManagedRestore | Self::Prepare | Self::Start)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookCall {
    pub operation: HookOperation,
    pub vm: Vm,
}

pub struct HookRequest {
    pub call: HookCall,
    pub reply: oneshot::Sender<Result<(), Refusal>>,
}

/// Calls a worker's side of the hook within one process.
#[derive(Debug, Clone)]
pub struct HookHandle(pub Option<mpsc::Sender<HookRequest>>);

impl HookHandle {
    /// Has the result of `sdm hook`. After a refusal of `Prepare` or `Start`, libvirt calls a release.
    pub async fn call(&self, operation: HookOperation, vm: Vm) -> Result<(), Refusal> {
        if vm.disks.is_empty() {
            return Ok(());
        }
        let (reply, replied) = oneshot::channel();
        let exchange = async {
            self.0.as_ref()?.send(HookRequest { call: HookCall { operation, vm }, reply }).await.ok()?;
            replied.await.ok()
        };
        let answer = exchange.await.unwrap_or_else(|| Err(no_worker("it is not running")));
        if operation.may_refuse() { answer } else { Ok(()) }
    }
}

pub(super) const NO_WORKER_HINT: &str = "on that host, start the service `sdm`; on a new host, `sdm host prepare` does that, and sets `vms = true` for the worker";

pub(super) fn no_worker(cause: impl std::fmt::Display) -> Refusal {
    let message = format!("the VM has sdm disks, but the host's worker for VMs does not answer: {cause}");
    Refusal::new(Class::Unavailable, Reason::VmsDisabled, message).hint(NO_WORKER_HINT)
}
