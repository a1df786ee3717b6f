//! Whether this host can start VMs, and the hint for a host that cannot.

use crate::commands::server::standalone;
use crate::context::Context;
use crate::output::Failure;
use sdm_host_io::hypervisor::Libvirt;
use sdm_host_io::runs::require_worker;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;

/// `sdm host prepare` does not accept the single-node cluster, which has neither a service nor TLS, and cannot grow.
const STANDALONE_CAUSE: &str = "the single-node cluster of `sdm serve` runs no VMs";
const SETUP: &str = "install the package (docs/start/install.md), and run as root: `sdm init`, `sdm host prepare \
    --local-domain /srv/vms`";

/// Refuses a command that would create a VM which this host then cannot start.
pub(super) async fn require_ready(context: &Context) -> Result<(), Failure> {
    let checked = match Libvirt::new(None).version().await {
        Ok(_) => require_worker(),
        Err(error) => Err(Refusal::from(error)),
    };
    let Err(mut refusal) = checked else { return Ok(()) };
    if is_caused_by_standalone(context, &refusal).await {
        refusal.message = STANDALONE_CAUSE.into();
        return Err(refusal.hint(format!("{SETUP}, and this command")).into());
    }
    let hint = format!("{}; or leave out --start, and start the VM on its host", refusal.hint);
    Err(refusal.hint(hint).into())
}

/// If the VM is in the single-node cluster, the hint must also bring it to the new cluster.
pub(super) async fn explain_failed_start(context: &Context, vm: &str, mut refusal: Refusal) -> Refusal {
    if !is_caused_by_standalone(context, &refusal).await {
        return refusal;
    }
    let vm = shell_word(vm);
    refusal.message = STANDALONE_CAUSE.into();
    refusal.hint(format!(
        "take the VM to a cluster that does: run `sdm vm export {vm} vm.ova --format qcow2`, {SETUP}, \
         `sdm vm import vm.ova`, `sdm vm start {vm}`"
    ))
}

async fn is_caused_by_standalone(context: &Context, refusal: &Refusal) -> bool {
    let is_unprepared = refusal.reason == Reason::VmsDisabled || refusal.reason == Reason::HookMissing;
    is_unprepared && standalone::is_contacted(context).await
}
