//! `sdm vm migrate`: runs libvirt's live migration between two hosts of the cluster.

use super::start::refusal_by_hook;
use super::vm_of;
use crate::commands::worker::admin::worker_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::values::parse_reference;
use clap::Args;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_storage_worker::hypervisor::Hypervisor;
use sdm_storage_worker::hypervisor::Libvirt;
use serde::Serialize;
use std::time::Duration;
use std::time::Instant;
use tokio::process::Command;

/// How long the command waits until the source has given up its part in the run.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
pub struct MigrateVm {
    /// VM name or UUID
    vm: String,
    /// Name or id of the target host's worker
    #[arg(long, value_name = "WORKER")]
    to: String,
    /// How virsh reaches another host; %n stands for the name of its worker
    #[arg(long, value_name = "URI", default_value = "qemu+ssh://%n/system")]
    uri: String,
    /// Further options for `virsh migrate`, such as --auto-converge
    #[arg(last = true, value_name = "VIRSH_OPTIONS")]
    options: Vec<String>,
}

#[derive(Serialize)]
struct Migrated {
    vm: v1::Vm,
}

impl Report for Migrated {
    fn text(&self) -> String {
        format!("VM {} is {} on host {}\n", one_line(&self.vm.name), self.vm.state, self.vm.worker)
    }
}

impl MigrateVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let vm = vm_of(context, &self.vm).await?;
        let target = worker_of(context, &parse_reference("--to", &self.to)?).await?.worker;
        if vm.state == "stopped" {
            let hint = format!("start it on host {}: sdm vm start {}", target.name, shell_word(&vm.name));
            return Err(Refusal::new(
                Class::NotFound,
                Reason::VmNotRunning,
                format!("VM {} is stopped", quoted(&vm.name)),
            )
            .hint(hint)
            .into());
        }
        if vm.worker_id != target.id {
            self.run_virsh(&vm, &target.name).await?;
        }
        let begun = Instant::now();
        loop {
            let vm = vm_of(context, &vm.id).await?;
            if vm.incoming_worker.is_empty() || begun.elapsed() > HANDOVER_TIMEOUT {
                return context.printer.print(&Migrated { vm });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn run_virsh(&self, vm: &v1::Vm, target: &str) -> Result<(), Refusal> {
        let uri = |host| self.uri.replace("%n", host);
        let is_here = Libvirt::new(None).state(vm.id.parse().unwrap_or_default()).await.is_ok();
        let source = if is_here { "qemu:///system".to_owned() } else { uri(&vm.worker) };
        let mut virsh = Command::new("virsh");
        virsh.args(["--connect", &source, "migrate", "--live", "--domain", &vm.id, "--desturi", &uri(target)]);
        let output = virsh.args(&self.options).output().await.map_err(|error| {
            Refusal::new(Class::Precondition, Reason::LibvirtUnavailable, format!("cannot run virsh: {error}"))
                .hint("install the package libvirt-clients")
        })?;
        if output.status.success() {
            return Ok(());
        }
        let error = String::from_utf8_lossy(&output.stderr);
        Err(refusal_by_hook(&error).unwrap_or_else(|| {
            let hint =
                format!("check that `virsh --connect {} list` works, or pass another --uri", shell_word(&uri(target)));
            Refusal::new(
                Class::Precondition,
                Reason::LibvirtRefused,
                format!("libvirt did not migrate the VM: {}", error.trim()),
            )
            .hint(hint)
        }))
    }
}
