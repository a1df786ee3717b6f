//! `sdm vm import`: starts the task that creates the VM of an OVF package, and sends it the data of the disks.
//!
//! - `disks` finds and measures the disks' data, and `iso` writes the disk with an appliance's properties.
//! - `firmware` decodes the UEFI variables and the TPM's state.

mod disks;
pub(super) mod firmware;
mod iso;

use super::definitions;
use super::definitions::Defined;
use super::notes;
use super::ovf;
use super::ovf::Content;
use super::ovf::Translation;
use super::vm_of;
use crate::commands::common::JobMutation;
use crate::commands::common::submit::Change;
use crate::commands::common::submit::plan_of;
use crate::commands::common::task;
use crate::commands::common::task::UploadStep;
use crate::commands::disk::target_domain;
use crate::commands::host::installed_devices;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::transfer::import::Location;
use crate::transfer::import::Package;
use crate::transfer::import::blocking;
use crate::transfer::import::invalid_package;
use clap::Args;
use disks::NewDisk;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::path::PathBuf;

/// Their usual hints name options that only `sdm disk import` has.
const DISK_IMPORT_REASONS: [Reason; 4] =
    [Reason::ExternalReference, Reason::ImageUnsupported, Reason::Qcow2BackingFile, Reason::Qcow2DataFile];

#[derive(Args, Debug)]
pub struct ImportVm {
    /// An .ova file, or an .ovf file beside its disks, from VMware, VirtualBox, oVirt or sdm; or the http(s) URL of one
    file: PathBuf,
    /// Name or id of the domain for the disks [default: the only domain]
    #[arg(long, alias = "to")]
    domain: Option<String>,
    /// Convert the disks to qcow2, so that a block domain stores only their data; this needs room for that data in TMPDIR
    #[arg(long)]
    thin: bool,
    #[command(flatten)]
    options: ovf::Options,
    #[command(flatten)]
    change: Change<JobMutation>,
}

#[derive(Serialize)]
struct Imported {
    /// Null after a dry run.
    task_id: Option<String>,
    #[serde(flatten)]
    defined: Option<Defined>,
    xml: String,
    disks: Vec<String>,
    /// What was left out or replaced.
    notes: Vec<String>,
}

impl Imported {
    fn new(vm: Translation, task_id: Option<String>, defined: Option<Defined>) -> Self {
        let disks = vm.images.into_iter().map(|image| image.name).collect();
        Self { task_id, defined, xml: vm.xml, disks, notes: vm.notes }
    }
}

impl Report for Imported {
    fn text(&self) -> String {
        let notes: String = self.notes.iter().map(|note| format!("note: {}\n", one_line(note))).collect();
        match &self.defined {
            Some(defined) => format!("imported {}\n{notes}{}", self.disks.join(", "), defined.text()),
            None => {
                let xml: String = self.xml.lines().map(|line| one_line(&line.replace('\t', " ")) + "\n").collect();
                format!("{xml}{notes}dry run: nothing was imported\n")
            }
        }
    }
}

impl ImportVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let location = Location::parse(&self.file)?;
        let source = location.name();
        self.import(context, location).await.map_err(|mut failure| {
            if failure.refusal.reason == Reason::OvaInvalid {
                failure.refusal.message = format!("cannot import {source}: {}", failure.refusal.message).into();
            }
            if failure.refusal.is_any(&DISK_IMPORT_REASONS) {
                let hint = "export the VM again, without snapshots; or import each disk with `sdm disk import`";
                failure.refusal.hint = hint.to_owned().into();
            }
            failure
        })
    }

    async fn import(&self, context: &Context, location: Location) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let package = open_package(context, location).await?;
        task::require_tasks(context, "imports of VMs").await?;
        let vm = self.translate(context, &package).await?;
        let domain = target_domain(context, self.domain.as_deref()).await?;
        // A name that is taken must not wait for the verification of the files. A repetition has taken the names itself.
        if header.dry_run || !self.change.mutation.is_repetition() {
            let plan = check(context, request_of(&vm, &domain), &header).await?;
            notes::warn(context, &plan.warnings);
        }
        let thin = self.thin;
        let (mut vm, disks, source_fingerprint) = blocking(move || read_files(vm, package, thin)).await?;
        let mut request = v1::ImportVmRequest { source_fingerprint, ..request_of(&vm, &domain) };
        if header.dry_run {
            for (disk, requested) in disks.iter().zip(&mut request.disks) {
                disk.measure(context, requested, &mut vm.notes).await?;
            }
            check(context, request, &header).await?;
            return context.printer.print(&Imported::new(vm, None, None));
        }
        for (disk, requested) in disks.iter().zip(&mut request.disks) {
            disk.estimate(context, requested).await?;
        }
        request.header = Some(header.clone());
        let txn =
            task::start(context, &header, context.cluster.import_vm(&request)).await.map_err(suggest_other_name)?;
        let upload = async |step: UploadStep| disks[step.upload.position as usize].upload(context, step).await;
        task::upload_disks(context, &self.change.mutation, &txn, upload).await?;
        let txn = self.change.outcome(context, txn, "define the VM").await?;
        definitions::warn_of_own_paths(context, &vm.xml);
        if task::is_open(&txn) {
            notes::warn(context, &vm.notes);
            return task::print_started(context, &txn);
        }
        vm.notes.extend(txn.task.iter().flat_map(|task| task.notes.clone()));
        let definition = task::steps_of(context, &txn, &["vm-define"]).await?.pop().unwrap_or_else(|| txn.clone());
        let defined = Defined::new(context, definition, vm.name.clone()).await;
        context.printer.print(&Imported::new(vm, Some(txn.id), Some(defined)))
    }

    /// The VM keeps the descriptor's UUID, unless a VM of another name has it.
    async fn translate(&self, context: &Context, package: &Package) -> Result<Translation, Failure> {
        let descriptor = &package.descriptor;
        let mut options = self.options.clone();
        options.qemu_devices = installed_devices();
        for image in ovf::translate(descriptor, &options)?.images {
            if let Content::File(file) = image.content
                && package.is_archive_without(&file.href)
            {
                options.absent_files.push(file.href);
            }
        }
        let vm = ovf::translate(descriptor, &options)?;
        let Some(uuid) = vm.uuid else { return Ok(vm) };
        let owner = match vm_of(context, &uuid.to_string()).await {
            Ok(owner) if owner.name != vm.name => owner.name,
            Err(failure) if failure.refusal.class != Class::NotFound => return Err(failure),
            Ok(_) | Err(_) => return Ok(vm),
        };
        options.is_uuid_taken = true;
        let mut vm = ovf::translate(descriptor, &options)?;
        vm.notes.push(format!("the VM gets a new UUID, because VM {owner} has {uuid}"));
        Ok(vm)
    }
}

async fn open_package(context: &Context, location: Location) -> Result<Package, sdm_client::Error> {
    let printer = context.printer;
    blocking(move || match location {
        Location::Path(path) => Package::open(&path, printer),
        Location::Url(url) => Package::download(&url, printer),
        Location::StandardInput | Location::Entry(_) => {
            Err(invalid_package("it is not a file").hint("specify a file or a URL").into())
        }
    })
    .await
}

fn request_of(vm: &Translation, domain: &str) -> v1::ImportVmRequest {
    v1::ImportVmRequest {
        header: None,
        xml: vm.xml.clone(),
        firmware: vm.firmware.clone().into_iter().collect(),
        domain: domain.to_owned(),
        disks: vm.images.iter().map(disks::request_of).collect(),
        source_fingerprint: String::new(),
    }
}

/// Makes a dry run. It has no request id, because it differs from the real request.
async fn check(
    context: &Context,
    request: v1::ImportVmRequest,
    header: &v1::MutationHeader,
) -> Result<v1::DryRun, Failure> {
    let header = Some(v1::MutationHeader { dry_run: true, request_id: String::new(), ..header.clone() });
    let response = context.cluster.import_vm(&v1::ImportVmRequest { header, ..request }).await;
    plan_of(response.map_err(|error| suggest_other_name(error.into()))?)
}

/// A renamed VM keeps the names of its disks, and the usual hint would take them from it.
fn suggest_other_name(mut failure: Failure) -> Failure {
    if failure.refusal.is_any(&[Reason::DiskExists, Reason::VmExists, Reason::DiskInDefinition]) {
        failure.refusal.hint = "choose other names with --name".to_owned().into();
    }
    failure
}

/// Finds and verifies all files of the VM. Also returns their fingerprint. Blocks.
fn read_files(
    mut vm: Translation,
    mut package: Package,
    thin: bool,
) -> Result<(Translation, Vec<NewDisk>, String), sdm_client::Error> {
    let mut disks = Vec::new();
    for image in &vm.images {
        disks.push(NewDisk::open(image, &mut package, thin, &mut vm.notes)?);
    }
    firmware::complete(&mut vm, &mut package)?;
    let (fingerprint, notes) = package.verify()?;
    vm.notes.extend(notes);
    Ok((vm, disks, fingerprint))
}
