//! `sdm vm import`: creates the disks and the definition of the VM in an OVA. After a failure, it deletes the disks
//! that it has created.

use super::definitions;
use super::definitions::Defined;
use super::ovf;
use super::ovf::OvfDisk;
use crate::commands::ImportDisk;
use crate::commands::common::JobMutation;
use crate::commands::common::submit::Change;
use crate::commands::disk::target_domain;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::transfer::import::Entry;
use crate::transfer::import::ImageFormat;
use crate::transfer::import::OvaFile;
use crate::values::parse_name;
use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct ImportVm {
    /// An OVA file from VMware, VirtualBox or oVirt
    file: PathBuf,
    /// Name of the VM; its disks are named NAME-disk1 and so on [default: the name in the file]
    #[arg(long)]
    name: Option<String>,
    /// Name or id of the domain for the disks [default: the only domain]
    #[arg(long, alias = "to")]
    domain: Option<String>,
    /// The libvirt network for all interfaces
    #[arg(long, value_name = "NAME", default_value = "default")]
    network: String,
    /// A bridge of the hosts, instead of that network
    #[arg(long, value_name = "NAME", conflicts_with = "network")]
    bridge: Option<String>,
    #[command(flatten)]
    mutation: JobMutation,
}

#[derive(Serialize)]
struct Imported {
    #[serde(flatten)]
    defined: Option<Defined>,
    xml: String,
    disks: Vec<String>,
    /// What was left out or replaced.
    notes: Vec<String>,
}

impl Report for Imported {
    fn text(&self) -> String {
        let notes: String = self.notes.iter().map(|note| format!("note: {}\n", one_line(note))).collect();
        match &self.defined {
            Some(defined) => format!("imported {}\n{notes}{}", self.disks.join(", "), defined.text()),
            None => format!("{}{notes}dry run: nothing was imported\n", self.xml),
        }
    }
}

impl ImportVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let invalid = |cause: String| {
            Refusal::new(Class::Invalid, Reason::OvaInvalid, format!("cannot import {}: {cause}", self.file.display()))
                .hint("export the VM again, or pack an .ovf file and its disks with tar; `sdm disk import` takes one disk")
        };
        let header = self.mutation.header()?;
        let path = self.file.clone();
        let opened = tokio::task::spawn_blocking(move || OvaFile::open(&path)).await.map_err(std::io::Error::other);
        let ova = opened.flatten().map_err(|error| invalid(error.to_string()))?;
        let network = match self.bridge.as_deref() {
            Some(bridge) => ("bridge", bridge),
            None => ("network", self.network.as_str()),
        };
        let ovf::Translation { xml, disks, mut notes } =
            ovf::translate(&ova.descriptor, self.name.as_deref(), network).map_err(invalid)?;
        let mut sources = Vec::new();
        for disk in &disks {
            parse_name("--name", &disk.name)?;
            let Some(file) = &disk.file else {
                sources.push((disk, None));
                continue;
            };
            let entry = ova.entry(file).ok_or_else(|| invalid(format!("it lacks the file {file:?}")))?;
            if ova.has_manifest && entry.sha256.is_none() {
                notes.push(format!("{:?} is not verified, because the manifest has no SHA-256 of it", entry.name));
            }
            sources.push((disk, Some(entry)));
        }
        let domain = target_domain(context, self.domain.as_deref()).await?;
        // A host may have the files of an earlier VM with this name.
        let request =
            v1::DefineVmRequest { header: None, xml, only_new: true, firmware: definitions::firmware_reset() };
        if !self.mutation.is_repetition() {
            check_names(context, &request, &disks, &domain)
                .await
                .map_err(|failure| definitions::suggest("--name", failure))?;
        }
        let mut created = Vec::new();
        let defined: Result<_, Failure> = async {
            if header.dry_run {
                return Ok(None);
            }
            for (number, (disk, entry)) in (1..).zip(sources) {
                let txn = create_disk(context, disk, entry, &domain, self.mutation.part(number)?).await?;
                if let Some(outcome) = txn.and_then(|txn| txn.outcome) {
                    created.push(outcome.disk_id);
                }
            }
            definitions::define(
                context,
                &Change::default(),
                &request,
                v1::MutationHeader { limit_bytes_per_second: 0, ..header },
            )
            .await
        }
        .await;
        if defined.is_err() {
            delete_disks(context, created).await;
        }
        let disks = disks.into_iter().map(|disk| disk.name).collect();
        context.printer.print(&Imported { defined: defined?, xml: request.xml, disks, notes })
    }
}

/// Checks with dry runs that the VM and its disks can be created.
async fn check_names(
    context: &Context,
    request: &v1::DefineVmRequest,
    disks: &[OvfDisk],
    domain: &str,
) -> Result<(), Failure> {
    definitions::check_new(context, request).await?;
    for disk in disks {
        definitions::check_new_disk(context, &disk.name, domain).await?;
    }
    Ok(())
}

async fn create_disk(
    context: &Context,
    disk: &OvfDisk,
    entry: Option<&Entry>,
    domain: &str,
    mutation: JobMutation,
) -> Result<Option<v1::Transaction>, Failure> {
    if let Some(entry) = entry {
        let import =
            ImportDisk::entry(entry.clone(), disk.is_raw.then_some(ImageFormat::Raw), &disk.name, domain, mutation);
        return Ok(import.import(context).await?.map(|imported| imported.transaction));
    }
    let header = v1::MutationHeader { limit_bytes_per_second: 0, ..mutation.header()? };
    let name = disk.name.clone();
    let domain = domain.to_owned();
    let format = v1::DiskFormat::Qcow2.into();
    let request = v1::CreateDiskRequest {
        header: Some(header.clone()),
        name,
        domain,
        size: disk.bytes,
        format,
        ..Default::default()
    };
    let create = async |link| services::disks(link).create_disk(request.clone()).await;
    <Change>::default().submit(context, &header, "create an empty disk", create).await
}

/// If the definition was stored after all, the cluster refuses to delete its disks.
async fn delete_disks(context: &Context, disks: Vec<String>) {
    for disk in disks {
        let header =
            v1::MutationHeader { reason: "the import of its VM failed".to_owned(), ..context.cluster.new_header() };
        let request = v1::DeleteDiskRequest { header: Some(header), disk };
        if let Err(error) =
            context.cluster.call(async |link| services::disks(link).delete_disk(request.clone()).await).await
        {
            context
                .printer
                .warn(&format!("an imported disk is left: {error}"), &format!("sdm disk delete {}", request.disk));
        }
    }
}
