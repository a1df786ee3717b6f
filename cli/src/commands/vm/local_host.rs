//! Whether this host can start VMs, and the hint for a host that cannot.

use crate::commands::server::standalone;
use crate::context::Context;
use sdm_host_io::hypervisor::Libvirt;
use sdm_host_io::runs::require_worker;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;

const SETUP: &str = "install the package (docs/start/install.md), and run as root: `sdm init`, `sdm host prepare \
    --local-domain /srv/vms`";

/// Refuses a command that would create a VM which this host then cannot start.
pub(super) async fn require_ready(context: &Context) -> Result<(), Refusal> {
    refuse_standalone(context, format!("{SETUP}; then repeat this command as root")).await?;
    let checked = match Libvirt::new(None).version().await {
        Ok(_) => require_worker(),
        Err(error) => Err(Refusal::from(error)),
    };
    checked.map_err(|refusal| {
        let hint = format!("{}; or leave out --start, and start the VM on its host", refusal.hint);
        refusal.hint(hint)
    })
}

/// Refuses a start in the single-node cluster, with a hint that brings the VM to a new cluster.
pub(super) async fn refuse_start_in_standalone(context: &Context, vm: &str, is_stored: bool) -> Result<(), Refusal> {
    let vm = shell_word(vm);
    let define = if is_stored { "" } else { "`sdm vm define FILE`, " };
    let hint = format!(
        "take the VM to a new cluster: run {define}`sdm vm export {vm} vm.ova --format qcow2`, {SETUP}, \
         `sdm vm import vm.ova`, `sdm vm start {vm}`"
    );
    refuse_standalone(context, hint).await
}

/// The single-node cluster has neither a service nor TLS, and cannot grow, so `sdm host prepare` does not accept it. No
/// other fault of the host matters before this one.
async fn refuse_standalone(context: &Context, hint: String) -> Result<(), Refusal> {
    if require_worker().is_ok() || !standalone::is_contacted(context).await {
        return Ok(());
    }
    let message = "the single-node cluster of `sdm serve` runs no VMs";
    Err(Refusal::new(Class::Precondition, Reason::VmsDisabled, message).hint(hint))
}
