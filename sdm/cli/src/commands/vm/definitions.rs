//! `sdm vm define`, `undefine` and `xml`, and the definition of a VM that is imported or restored.

use super::changes::carry_out;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::submit::Change;
use crate::commands::common::submit::require_level;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::views::TransactionText;
use clap::Args;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::human::is_control;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::vm::FIRMWARE_PARTS;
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

#[derive(Serialize)]
pub struct Defined {
    transaction: v1::Transaction,
    pub vm: String,
}

impl Report for Defined {
    fn text(&self) -> String {
        let done = || {
            format!(
                "{}next, on the host that is to run it: sdm vm start {}\n",
                self.transaction.done(),
                one_line(&shell_word(&self.vm))
            )
        };
        self.transaction.unfinished().unwrap_or_else(done)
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

/// Returns `None` after a dry run.
pub async fn define(
    context: &Context,
    change: &Change,
    request: &v1::DefineVmRequest,
    header: v1::MutationHeader,
) -> Result<Option<Defined>, Failure> {
    let vm = Template::parse(&request.xml).map_err(Refusal::from)?.name().to_owned();
    require_level(context, "definitions", LEVEL_9).await?;
    let txn = change.carry_out(context, &header, "define the VM", send(context, request, header.clone())).await?;
    for file in xml::firmware_files(&request.xml).iter().filter(|file| file.path.is_none()) {
        let message =
            format!("the definition has its own path for the {} state, so sdm does not store that state", file.part);
        context.printer.warn(&message, "remove the path, unless it is on storage that all hosts share");
    }
    Ok(txn.map(|transaction| Defined { transaction, vm }))
}

/// Checks the caller's role and the VM's name, before its disks are created.
pub async fn check_new(context: &Context, request: &v1::DefineVmRequest) -> Result<(), Failure> {
    require_level(context, "definitions", LEVEL_9).await?;
    match send(context, request, v1::MutationHeader { dry_run: true, ..Default::default() }).await {
        Err(error) if !error.refusal.is_any(&[Reason::DiskNotFound, Reason::ReplicaReadOnly]) => Err(error.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Checks with a dry run that the name is free and the domain usable.
pub async fn check_new_disk(context: &Context, name: &str, domain: &str) -> Result<(), Failure> {
    let header = Some(v1::MutationHeader { dry_run: true, ..Default::default() });
    let name = name.to_owned();
    let domain = domain.to_owned();
    let format = v1::DiskFormat::Qcow2.into();
    let request = v1::CreateDiskRequest { header, name, domain, size: 1 << 20, format, ..Default::default() };
    context.cluster.call(async |link| services::disks(link).create_disk(request.clone()).await).await?;
    Ok(())
}

pub(super) fn firmware_reset<T: FromIterator<(String, String)>>() -> T {
    FIRMWARE_PARTS.into_iter().map(|part| (part.to_owned(), String::new())).collect()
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

/// Names the option that avoids a conflict of names.
pub fn suggest(option: &str, mut failure: Failure) -> Failure {
    if failure.refusal.class == Class::Conflict {
        failure.refusal.hint = format!("choose other names with {option}").into();
    }
    failure
}

impl DefineVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let xml = super::start::read_file(&self.file).await?;
        let mut request = v1::DefineVmRequest { xml, ..Default::default() };
        if self.reset_firmware {
            request.firmware = firmware_reset();
            self.confirmed.review(&header, async |header| send(context, &request, header).await).await?;
        }
        let Some(defined) = define(context, &self.change, &request, header).await? else { return Ok(ExitCode::Done) };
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
        carry_out(context, &self.change, &header, "undefine the VM", send(header.clone())).await
    }
}

pub(super) async fn stored_xml(context: &Context, vm: &str, disk_ids: bool) -> Result<String, Failure> {
    let request = v1::GetVmDefinitionRequest { vm: vm.to_owned(), disk_ids };
    Ok(context.cluster.call(async |link| services::vms(link).get_vm_definition(request.clone()).await).await?.xml)
}

pub(super) async fn print(context: &Context, vm: &str) -> Result<ExitCode, Failure> {
    context.printer.print(&Stored { xml: stored_xml(context, vm, false).await? })
}
