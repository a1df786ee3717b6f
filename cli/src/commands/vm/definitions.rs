//! `sdm vm define`, `undefine` and `xml`.

use super::changes::submit_call;
use super::notes;
use super::schema;
use super::schema::Validity;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::values::parse_optional_reference;
use crate::views::TransactionText;
use clap::Args;
use sdm_client::MutationResponse;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::human::is_control;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::vm::Firmware;
use sdm_proto::wire::v1;
use sdm_vm_xml as xml;
use sdm_vm_xml::Template;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

/// A host reports within two seconds.
const FIRMWARE_POLLS: u32 = 25;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
pub struct DefineVm {
    /// A libvirt domain definition whose disks have <source sdm='DISK'/>, or - for standard input
    file: PathBuf,
    /// Give the stopped VM new UEFI variables and a new TPM at its next start
    #[arg(long)]
    reset_firmware: bool,
    /// Refuse a definition that does not match libvirt's schema, instead of warning of it
    #[arg(long)]
    validate: bool,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct UndefineVm {
    /// VM name or UUID
    vm: String,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct PrintDefinition {
    /// VM name or UUID
    vm: String,
    /// Print the definition from before the last change
    #[arg(long, conflicts_with = "snapshot")]
    previous: bool,
    /// Print the definition that the VM had at this snapshot
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
}

#[derive(Serialize)]
pub struct Defined {
    transaction: v1::Transaction,
    pub vm: String,
    /// What changes at the next start; null if the VM is stopped.
    pending: Option<Vec<String>>,
}

impl Defined {
    pub(super) async fn new(context: &Context, transaction: v1::Transaction, vm: String) -> Self {
        let running = super::vm_of(context, &vm).await.ok().filter(|vm| vm.state != "stopped");
        Self { transaction, vm, pending: running.map(|vm| vm.pending) }
    }
}

impl Report for Defined {
    fn text(&self) -> String {
        if let Some(text) = self.transaction.unfinished() {
            return text;
        }
        let done = self.transaction.done();
        let Some(pending) = &self.pending else {
            return format!(
                "{done}next, on the host that is to run it: sdm vm start {}\n",
                one_line(&shell_word(&self.vm))
            );
        };
        let pending: String = pending.iter().map(|change| format!("pending: {}\n", one_line(change))).collect();
        format!("{done}{pending}the VM runs, and gets this definition when it is stopped and started again\n")
    }
}

#[derive(Serialize)]
struct Stored {
    xml: String,
}

impl Report for Stored {
    fn text(&self) -> String {
        // Control characters become character references, which libvirt reads the same and a terminal does not obey.
        let mut text = String::new();
        for line in self.xml.lines() {
            for letter in line.chars() {
                if is_control(letter) && letter != '\t' {
                    text += &format!("&#{};", u32::from(letter));
                } else {
                    text.push(letter);
                }
            }
            text.push('\n');
        }
        text
    }
}

async fn send(
    context: &Context,
    request: &v1::DefineVmRequest,
    header: v1::MutationHeader,
) -> Result<v1::DefineVmResponse, sdm_client::Error> {
    let request = v1::DefineVmRequest { header: Some(header), ..request.clone() };
    context.cluster.call(async |link| services::vms(link).define_vm(request.clone()).await).await
}

/// The warnings of a request's plan. A dry run prints them itself, and the request itself reports any refusal.
pub async fn warnings<A: MutationResponse>(
    header: &v1::MutationHeader,
    send: impl AsyncFn(v1::MutationHeader) -> Result<A, sdm_client::Error>,
) -> Vec<String> {
    if header.dry_run {
        return Vec::new();
    }
    match send(v1::MutationHeader { dry_run: true, ..header.clone() }).await.map(A::into_parts) {
        // The plan of a repeated request has no log entries.
        Ok((_, Some(plan))) if plan.log_entries > 0 => plan.warnings,
        Ok(_) | Err(_) => Vec::new(),
    }
}

pub(super) fn warn_of_own_paths(context: &Context, text: &str) {
    for file in xml::firmware_files(text).iter().filter(|file| file.path.is_none()) {
        let message =
            format!("the definition has its own path for the {} state, so sdm does not store that state", file.part);
        context.printer.warn(&message, "remove the path, unless it is on storage that all hosts share");
    }
}

/// Waits until a running VM's host has reported the firmware state. The hook of release 0.2 never reads it.
async fn await_firmware(context: &Context, name: &str) {
    for _ in 0..FIRMWARE_POLLS {
        let is_pending =
            super::vm_of(context, name).await.is_ok_and(|vm| vm.state != "stopped" && vm.firmware.is_empty());
        if !is_pending {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let hint = "if it was started under release 0.2, restart libvirtd on its host; do not start it on another host \
                until `sdm vm show` lists the state";
    context.printer.warn("the cluster has not received the firmware state of the running VM", hint);
}

/// Whether the stored definition has a disk that this one lacks.
async fn drops_disk(context: &Context, xml: &str) -> bool {
    let Ok(template) = Template::parse(xml) else { return false };
    let Ok(vm) = super::vm_of(context, template.name()).await else { return false };
    let named = template.disks();
    let is_named = |disk: &v1::VmDisk| named.iter().any(|own| own.disk == disk.disk || own.disk == disk.disk_id);
    vm.disks.iter().any(|disk| disk.persistent && !is_named(disk))
}

impl DefineVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let xml = super::start::read_file(&self.file).await?;
        let validity = schema::validate(&xml).await?;
        if self.validate
            && let Validity::Invalid(refusal) | Validity::Unknown(refusal) = validity
        {
            return Err(refusal.into());
        }
        let mut request = v1::DefineVmRequest { xml, ..Default::default() };
        if self.reset_firmware {
            request.firmware = Firmware::reset().to_wire();
        }
        let vm = Template::parse(&request.xml).map_err(Refusal::from)?.name().to_owned();
        require_level(context, "definitions", LEVEL_9).await?;
        let ask = async |header| send(context, &request, header).await;
        let warnings = warnings(&header, &ask).await;
        if self.reset_firmware || (self.confirmed.prompts() && drops_disk(context, &request.xml).await) {
            self.confirmed.review(&header, &ask).await?;
        }
        let txn = self.change.submit_call(context, &header, "define the VM", ask(header.clone())).await?;
        warn_of_own_paths(context, &request.xml);
        notes::warn(context, &warnings);
        if let Validity::Invalid(refusal) = validity {
            context.printer.warn(refusal.message.as_str(), refusal.hint.as_str());
        }
        let Some(transaction) = txn else { return Ok(ExitCode::Done) };
        let defined = Defined::new(context, transaction, vm).await;
        if xml::firmware_files(&request.xml).iter().any(|file| file.path.is_some()) {
            await_firmware(context, &defined.vm).await;
        }
        context.printer.print(&defined)
    }
}

impl UndefineVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let send = async |header| {
            let request = v1::UndefineVmRequest { header: Some(header), vm: self.vm.clone() };
            context.cluster.call(async |link| services::vms(link).undefine_vm(request.clone()).await).await
        };
        self.confirmed.review(&header, &send).await?;
        submit_call(context, &self.change, &header, "undefine the VM", send(header.clone())).await
    }
}

pub(super) async fn stored_xml(context: &Context, vm: &str, disk_ids: bool) -> Result<String, Failure> {
    let request = v1::GetVmDefinitionRequest { vm: vm.to_owned(), disk_ids, ..Default::default() };
    Ok(read(context, &request).await?.xml)
}

pub(super) async fn read(
    context: &Context,
    request: &v1::GetVmDefinitionRequest,
) -> Result<v1::GetVmDefinitionResponse, Failure> {
    Ok(context.cluster.call(async |link| services::vms(link).get_vm_definition(request.clone()).await).await?)
}

impl PrintDefinition {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let Self { vm, previous, snapshot } = self;
        let snapshot = parse_optional_reference("--snapshot", snapshot.as_deref())?;
        if previous || !snapshot.is_empty() {
            require_level(context, "--previous and --snapshot", LEVEL_10).await?;
        }
        let request = v1::GetVmDefinitionRequest { vm, previous, snapshot, ..Default::default() };
        context.printer.print(&Stored { xml: read(context, &request).await?.xml })
    }
}
