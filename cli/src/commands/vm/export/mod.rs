//! `sdm vm export`: writes a stopped VM, or a snapshot of a VM, as an OVA.
//!
//! - `files` receives the disks, and `descriptor` describes the VM.

mod descriptor;
mod files;

use super::ovf;
use super::vm_of;
use crate::commands::common::JobMutation;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::feature_level::require_level;
use crate::commands::status_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Progress;
use crate::output::Report;
use crate::output::bytes_text;
use crate::output::one_line;
use crate::transfer::StagedFile;
use crate::transfer::TargetPath;
use crate::transfer::import::ImageFormat;
use crate::transfer::import::blocking;
use crate::transfer::import::qemu_img;
use crate::transfer::is_stdout;
use crate::transfer::write_ova;
use crate::values::parse_optional_reference;
use clap::Args;
use files::DiskFile;
use files::FileFormat;
use roxmltree::Document;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct ExportVm {
    /// VM name or UUID
    vm: String,
    /// The OVA file to write
    file: PathBuf,
    /// Export the VM as it was at this snapshot; it may then be running
    #[arg(long, value_name = "NAME")]
    snapshot: Option<String>,
    /// Format of the disks in the archive
    #[arg(long, value_enum, ignore_case = true, default_value = "vmdk")]
    format: FileFormat,
    /// Overwrite FILE if it exists
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    mutation: JobMutation,
}

#[derive(Serialize)]
struct Exported {
    vm: String,
    file: String,
    /// Null after a dry run.
    bytes: Option<u64>,
    disks: Vec<String>,
    firmware: Vec<String>,
    /// What was left out.
    notes: Vec<String>,
}

impl Report for Exported {
    fn text(&self) -> String {
        let mut parts = self.disks.clone();
        parts.extend(self.firmware.iter().map(|part| format!("the {part} state")));
        let what = one_line(&format!("VM {} to {}, with {}", self.vm, self.file, parts.join(", ")));
        let notes: String = self.notes.iter().map(|note| format!("note: {}\n", one_line(note))).collect();
        match self.bytes {
            Some(bytes) => format!("exported {what}: {}\n{notes}", bytes_text(bytes)),
            None => format!("would export {what}\n{notes}dry run: nothing was written\n"),
        }
    }
}

impl ExportVm {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.mutation.header()?;
        let snapshot = parse_optional_reference("--snapshot", self.snapshot.as_deref())?;
        require_level(context, "exports of VMs", LEVEL_10).await?;
        let (name, stored) = self.read_definition(context, &snapshot).await?;
        let target = self.target(context, &header).await?;
        let stem = ovf::system::plain_name(&name);
        let mut notes = stored.notes.clone();
        let mut files = files::plan(context, &parse(&stored.xml)?, &stem, &snapshot, self.format, &mut notes).await?;
        for file in &files {
            file.check(context).await?;
            if file.format == FileFormat::Vmdk {
                qemu_img::require_installed(&file.name, ImageFormat::Vmdk).await?;
            }
        }
        let reference = |id: &str| files.iter().find(|file| file.disk.id == id).map(DiskFile::reference);
        let xml = sdm_vm_xml::copy_definition(&stored.xml, "", reference).map_err(Refusal::from)?;
        let definition = parse(&xml)?;
        for part in ovf::host_parts(definition.root_element()) {
            let label = ovf::part_label(part);
            notes.push(format!(
                "only the definition is exported, and an import needs --trust-definition for it: {label}"
            ));
        }
        let firmware = firmware_of(&stored, &mut notes);
        let mut bytes = None;
        if !header.dry_run {
            let staged = self.receive(context, &mut files, &snapshot, &stored).await?;
            let descriptor = descriptor::write(&name, &definition, &firmware, &files);
            let mut progress = Progress::begin(&format!("export {stem}"), context.printer.format);
            progress.state("writing the archive");
            bytes = Some(blocking(move || write_ova(&target, &stem, &descriptor, staged)).await?);
        }
        context.printer.print(&Exported {
            vm: name,
            file: self.file.display().to_string(),
            bytes,
            disks: files.into_iter().map(|file| file.disk.name).collect(),
            firmware: firmware.into_keys().collect(),
            notes,
        })
    }

    async fn target(&self, context: &Context, header: &v1::MutationHeader) -> Result<TargetPath, Failure> {
        if is_stdout(&self.file) || self.file.symlink_metadata().is_ok_and(|found| !found.is_file()) {
            let message = format!("{} is not a regular file", self.file.display());
            return Err(Refusal::new(Class::Invalid, Reason::NotAFile, message)
                .hint("specify a file such as vm.ova")
                .into());
        }
        if self.overwrite && !header.dry_run {
            self.confirmed.ask_to_overwrite(&self.file).await?;
        }
        Ok(TargetPath::new(&self.file, self.overwrite, &header.request_id, &context.parts)?)
    }

    /// Also returns the VM's name.
    async fn read_definition(
        &self,
        context: &Context,
        snapshot: &str,
    ) -> Result<(String, v1::GetVmDefinitionResponse), Failure> {
        let vm = vm_of(context, &self.vm).await?;
        let request = v1::GetVmDefinitionRequest {
            vm: vm.id,
            disk_ids: true,
            snapshot: snapshot.to_owned(),
            with_firmware: true,
            ..Default::default()
        };
        let stored =
            context.cluster.call(async |link| services::vms(link).get_vm_definition(request.clone()).await).await?;
        if snapshot.is_empty() && vm.state != "stopped" {
            let name = shell_word(&vm.name);
            let hint =
                format!("stop it, or take a snapshot with `sdm vm snapshot {name} NAME` and add --snapshot NAME");
            let message = format!("VM {name} is not stopped, so its disks may change during an export");
            return Err(Refusal::new(Class::Precondition, Reason::VmRunning, message).hint(hint).into());
        }
        Ok((vm.name, stored))
    }

    /// Converts the disks only after all are received, because nothing keeps the VM from starting during a conversion.
    async fn receive(
        &self,
        context: &Context,
        files: &mut [DiskFile],
        snapshot: &str,
        stored: &v1::GetVmDefinitionResponse,
    ) -> Result<Vec<StagedFile>, Failure> {
        let revision = status_of(context).await?.revision;
        let mut received = Vec::new();
        for file in files.iter() {
            let header = v1::MutationHeader { request_id: sdm_client::new_request_id(), ..self.mutation.header()? };
            received.push(file.receive(context, header).await?);
        }
        let (_, current) = self.read_definition(context, snapshot).await?;
        let mut has_changed = current.xml != stored.xml || current.firmware != stored.firmware;
        for file in files.iter() {
            has_changed |= file.may_have_changed(context, revision).await?;
        }
        if has_changed {
            let message = "the VM or one of its disks has changed or was attached during the export";
            let hint = "export it again, or export a snapshot with --snapshot";
            return Err(Refusal::new(Class::Aborted, Reason::ExportFailed, message).hint(hint).into());
        }
        let mut converted = Vec::new();
        for (file, staged) in files.iter_mut().zip(received) {
            converted.push(file.convert(context, staged).await?);
        }
        Ok(converted)
    }
}

fn parse(xml: &str) -> Result<Document<'_>, Refusal> {
    Document::parse(xml).map_err(|error| Refusal::new(Class::Invalid, Reason::BadVmDefinition, error.to_string()))
}

/// The state of the definition's firmware devices.
fn firmware_of(stored: &v1::GetVmDefinitionResponse, notes: &mut Vec<String>) -> BTreeMap<String, String> {
    let mut firmware = BTreeMap::new();
    for file in sdm_vm_xml::firmware_files(&stored.xml).iter().filter(|file| file.path.is_some()) {
        if let Some(text) = stored.firmware.get(file.part).filter(|text| !text.is_empty()) {
            firmware.insert(file.part.to_owned(), text.clone());
        } else {
            notes.push(format!("left out: the {} state, which the cluster does not have", file.part));
        }
    }
    firmware
}
