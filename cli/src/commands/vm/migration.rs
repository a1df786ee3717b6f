//! `sdm vm migrate`: runs libvirt's live migration for one VM, or for all VMs of a host.

use super::start::refusal_by_hook;
use super::virsh;
use super::vm_of;
use crate::commands::worker::admin::vms_of;
use crate::commands::worker::admin::worker_of;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Progress;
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
use serde::Serialize;
use std::collections::BTreeMap;
use std::process::Output;
use std::time::Duration;
use std::time::Instant;
use tokio::process::Command;

/// How long the command waits until the source has given up its part in the run.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the command waits until the target reports a paused guest, which takes its worker about 4 s.
const PAUSE_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
pub struct MigrateVm {
    /// VM name or UUID
    #[arg(required_unless_present = "from", conflicts_with = "from")]
    vm: Option<String>,
    /// Migrate all VMs of this worker's host, one at a time; exits with 5 if any is left
    #[arg(long, value_name = "WORKER")]
    from: Option<String>,
    /// Name or id of the target host's worker; with --from, a comma-separated list of hosts that get the VMs in turn
    #[arg(long, value_name = "WORKER", value_delimiter = ',', required = true)]
    to: Vec<String>,
    /// How virsh reaches another host; %n stands for the name of its worker
    #[arg(long, value_name = "URI", default_value = virsh::REMOTE_URI)]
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
        location_line(&self.vm)
    }
}

/// The result of `--from`.
#[derive(Serialize)]
struct Evacuation {
    worker: String,
    migrated: Vec<v1::Vm>,
    remaining: Vec<RemainingVm>,
}

#[derive(Serialize)]
struct RemainingVm {
    vm: v1::Vm,
    /// Empty if the VM has arrived on the host during the command.
    errors: Vec<TargetError>,
}

#[derive(Serialize)]
struct TargetError {
    target: String,
    reason: String,
    message: String,
    hint: String,
}

impl TargetError {
    fn new(target: &v1::Worker, refusal: Refusal) -> Self {
        let Refusal { reason, message, hint, .. } = refusal;
        Self { target: target.name.clone(), reason, message: message.to_string(), hint: hint.to_string() }
    }
}

impl Report for Evacuation {
    fn text(&self) -> String {
        let mut text: String = self.migrated.iter().map(location_line).collect();
        for RemainingVm { vm, errors } in &self.remaining {
            text += &format!("VM {} has not left host {}\n", one_line(&vm.name), self.worker);
            if errors.is_empty() {
                text += "  it has arrived meanwhile; drain the worker, and repeat the command\n";
            }
            for TargetError { target, reason, message, hint } in errors {
                text += &format!("  to {target}: {}   [{}]\n", one_line(message), one_line(reason));
                if !hint.is_empty() {
                    text += &format!("  hint: {}\n", one_line(hint));
                }
            }
        }
        if self.remaining.is_empty() {
            text += &format!("host {} runs no VM with sdm disks\n", self.worker);
        }
        text
    }
}

fn location_line(vm: &v1::Vm) -> String {
    format!("VM {} is {} on host {}\n", one_line(&vm.name), vm.state, vm.worker)
}

impl MigrateVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        if let Some(source) = &self.from {
            return self.evacuate(context, source).await;
        }
        let (Some(vm), [target]) = (&self.vm, &self.to[..]) else {
            return Err(Failure::new(Class::Invalid, Reason::Usage, "--to takes several hosts only with --from"));
        };
        let vm = vm_of(context, vm).await?;
        let target = worker_of(context, &parse_reference("--to", target)?).await?.worker;
        context.printer.print(&Migrated { vm: self.migrate(context, &vm, &target).await? })
    }

    async fn evacuate(&self, context: &Context, source: &str) -> Result<ExitCode, Failure> {
        let source = worker_of(context, &parse_reference("--from", source)?).await?.worker;
        let mut targets = self.targets(context, &source).await?;
        let vms = vms_of(context, &source.id).await?;
        if !vms.is_empty() {
            output_of(Command::new("virsh").arg("--version")).await?;
        }
        let mut migrated = Vec::new();
        let mut errors = BTreeMap::<String, Vec<TargetError>>::new();
        let mut progress = Progress::begin("migrate", context.printer.format);
        for vm in vms {
            for target in &targets {
                progress.state(&format!("{} to {}", one_line(&vm.name), target.name));
                match self.migrate_off(context, &vm.id, &source, target).await {
                    Ok(moved) => {
                        migrated.extend(moved);
                        break;
                    }
                    Err(failure) => {
                        errors.entry(vm.id.clone()).or_default().push(TargetError::new(target, *failure.refusal));
                    }
                }
            }
            targets.rotate_left(1);
        }
        progress.end();

        // Only the cluster knows what is left: VMs start and stop meanwhile, and virsh can fail after a migration.
        let mut remaining = Vec::new();
        for vm in vms_of(context, &source.id).await? {
            remaining.push(RemainingVm { errors: errors.remove(&vm.id).unwrap_or_default(), vm });
        }
        let code = if remaining.is_empty() { ExitCode::Done } else { ExitCode::Precondition };
        context.printer.print(&Evacuation { worker: source.name, migrated, remaining })?;
        Ok(code)
    }

    async fn targets(&self, context: &Context, source: &v1::Worker) -> Result<Vec<v1::Worker>, Failure> {
        let mut targets = Vec::new();
        for reference in &self.to {
            let target = worker_of(context, &parse_reference("--to", reference)?).await?.worker;
            if target.id == source.id {
                let message = format!("--from and --to both name the host {}", source.name);
                return Err(Failure::new(Class::Invalid, Reason::Usage, message));
            }
            targets.push(target);
        }
        Ok(targets)
    }

    /// Returns the VM once `source` has no part in its run, or `None` if it has stopped.
    async fn migrate_off(
        &self,
        context: &Context,
        id: &str,
        source: &v1::Worker,
        target: &v1::Worker,
    ) -> Result<Option<v1::Vm>, Failure> {
        // The target of a failed attempt needs a moment to give up its part.
        let mut vm = await_handover(context, id).await?;
        if vm.state == "stopped" {
            return Ok(None);
        }
        if vm.state == "unknown" {
            let message = "the worker of its host is lost, and could not release the disks";
            return Err(Refusal::new(Class::Precondition, Reason::VmRunning, message).hint(vm.hint).into());
        }
        if vm.worker_id == source.id && vm.incoming_worker.is_empty() {
            vm = self.migrate(context, &vm, target).await?;
        }
        if !vm.incoming_worker.is_empty() {
            let message = format!("its migration from {} to {} has not ended", vm.worker, vm.incoming_worker);
            let hint = format!("sdm vm show {}", shell_word(&vm.name));
            return Err(Refusal::new(Class::Precondition, Reason::VmMigrating, message).hint(hint).into());
        }
        Ok(Some(vm))
    }

    async fn migrate(&self, context: &Context, vm: &v1::Vm, target: &v1::Worker) -> Result<v1::Vm, Failure> {
        if vm.state == "stopped" {
            let hint = format!("start it there: sdm vm start {} --host {}", shell_word(&vm.name), target.name);
            return Err(Refusal::new(
                Class::NotFound,
                Reason::VmNotRunning,
                format!("VM {} is stopped", quoted(&vm.name)),
            )
            .hint(hint)
            .into());
        }
        if vm.worker_id != target.id {
            context.in_flight.set(Begun::Change(format!("sdm vm show {}", shell_word(&vm.name))));
            self.run_virsh(vm, &target.name).await?;
        }
        let mut migrated = await_handover(context, &vm.id).await?;
        // A paused guest stays paused, but the cluster shows it as running until its new host has reported that.
        if vm.state == "paused" {
            let deadline = Instant::now() + PAUSE_REPORT_TIMEOUT;
            while migrated.state == "running" && Instant::now() < deadline {
                tokio::time::sleep(POLL_INTERVAL).await;
                migrated = vm_of(context, &vm.id).await?;
            }
        }
        Ok(migrated)
    }

    async fn run_virsh(&self, vm: &v1::Vm, target: &str) -> Result<(), Refusal> {
        let uri = |host| virsh::uri_of_host(&self.uri, host);
        let source = virsh::uri_of_vm(&self.uri, vm).await;
        let mut virsh = Command::new("virsh");
        virsh.args(["--connect", &source, "migrate", "--live", "--domain", &vm.id, "--desturi", &uri(target)]);
        let output = output_of(virsh.args(&self.options)).await?;
        if output.status.success() {
            return Ok(());
        }
        let error = String::from_utf8_lossy(&output.stderr);
        if let Some(mut refusal) = refusal_by_hook(&error) {
            refusal.message = format!("host {target} refuses the VM: {}", refusal.message).into();
            return Err(refusal);
        }
        let hint = if error.contains("Unsafe migration") {
            "move its disks to shared storage with `sdm vm move`; if libvirt only fails to recognize that storage, add \
             `-- --unsafe`"
                .to_owned()
        } else {
            format!("if that names the connection, {}", virsh::connection_hint(&uri(target)))
        };
        let message = format!("libvirt did not migrate the VM: {}", error.trim());
        Err(Refusal::new(Class::Precondition, Reason::LibvirtRefused, message).hint(hint))
    }
}

/// Returns the VM when only one host holds its disks, or after `HANDOVER_TIMEOUT`.
async fn await_handover(context: &Context, id: &str) -> Result<v1::Vm, Failure> {
    let begun = Instant::now();
    loop {
        let vm = vm_of(context, id).await?;
        if vm.incoming_worker.is_empty() || begun.elapsed() > HANDOVER_TIMEOUT {
            return Ok(vm);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn output_of(command: &mut Command) -> Result<Output, Refusal> {
    command.output().await.map_err(|error| virsh::missing("a migration", &error))
}
