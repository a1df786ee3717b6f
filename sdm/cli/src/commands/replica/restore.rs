//! `sdm replica restore`: copies one point of each of a replica's disks to a new disk, and defines their VM.

use crate::commands::disk_of;
use crate::commands::vm::definitions::check_new_disk;
use crate::commands::vm::definitions::suggest;
use sdm_proto::order::ManifestVm;
use std::collections::BTreeMap;
use std::path::Path;
use std::path::PathBuf;

use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;

use super::directory::read_points;
use super::no_point;
use super::replica_of;
use crate::commands::common::JobMutation;
use crate::commands::common::submit::Change;
use crate::commands::disk::DiskFormat;
use crate::commands::disk::DiskResult;
use crate::commands::disk::ImportDisk;
use crate::commands::disk::Verb;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::bytes_text;
use crate::values::parse_name;
use crate::values::parse_reference;

#[derive(Args, Debug)]
#[command(
    after_help = "Each new disk has the name and the format of its source, with the suffix. Every file of the point is \
    verified.\n\nExamples: sdm replica restore web --point 2026-12-24 --to fast\n          \
    sdm replica restore web --dir /mnt/nas --to fast --suffix ''"
)]
pub struct RestoreReplica {
    /// Replica name
    #[arg(required_unless_present = "name")]
    replica: Option<String>,
    /// The same as REPLICA
    #[arg(long, value_name = "REPLICA", conflicts_with = "replica")]
    name: Option<String>,
    /// The point, or the start of its name; the newest one that matches is used [default: the newest point]
    #[arg(long, value_name = "POINT")]
    point: Option<String>,
    /// Name or id of the domain for the new disks
    #[arg(long, value_name = "DOMAIN")]
    to: String,
    /// What to append to the names of the source disks and of the VM
    #[arg(long, value_name = "TEXT", default_value = "-restored", allow_hyphen_values = true)]
    suffix: String,
    /// Restore only these source disks, and no VM
    #[arg(long, alias = "disk", value_name = "DISKS", value_delimiter = ',')]
    disks: Vec<String>,
    /// Read the replica from this directory instead of from the cluster: a file domain's path, or a copy of it
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    mutation: JobMutation,
}

#[derive(Serialize)]
struct Restored {
    replica: String,
    point: String,
    disks: Vec<DiskResult>,
    /// The name of the new VM, if the point has one.
    vm: Option<String>,
}

/// The disks of a point, before their VM is defined.
struct Copied {
    point: String,
    transactions: Vec<v1::Transaction>,
    vm: Option<v1::DefineVmRequest>,
}

impl Report for Restored {
    fn text(&self) -> String {
        let line = |disk: &v1::Disk| {
            format!("disk {} is on {} ({}, {})\n", disk.name, disk.domain, disk.format, bytes_text(disk.virtual_size))
        };
        let disks: String = self.disks.iter().filter_map(|result| result.disk.as_ref()).map(line).collect();
        let vm = super::vm::start_hint(self.vm.as_deref());
        format!("restored point {} of replica {}\n{disks}{vm}", self.point, self.replica)
    }
}

fn format_named(name: &str) -> v1::DiskFormat {
    if name == DiskFormat::Raw.as_str() { v1::DiskFormat::Raw } else { v1::DiskFormat::Qcow2 }
}

impl RestoreReplica {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let replica =
            String::from(parse_name("REPLICA", self.replica.as_deref().or(self.name.as_deref()).unwrap_or_default())?);
        let to = parse_reference("--to", &self.to)?;
        let Copied { point, transactions, vm } = match &self.dir {
            None => self.copy(context, &replica, to).await?,
            Some(directory) => self.import(context, directory, &replica, to).await?,
        };
        if transactions.is_empty() {
            return Ok(ExitCode::Done);
        }
        let mut disks = Vec::new();
        for txn in transactions {
            disks.push(DiskResult::of(context, Verb::Import, txn).await);
        }
        let vm = super::vm::define_copy(context, vm, self.mutation.part(u8::MAX)?.header()?).await?;
        context.printer.print(&Restored { replica, point, disks, vm })
    }

    async fn vm_request(
        &self,
        context: &Context,
        vm: Option<ManifestVm>,
        disks: BTreeMap<String, String>,
    ) -> Result<Option<v1::DefineVmRequest>, Failure> {
        let Some(vm) = vm.filter(|_| self.disks.is_empty()) else { return Ok(None) };
        super::vm::copy_of(context, vm, &self.suffix, disks, self.mutation.is_repetition())
            .await
            .map(Some)
            .map_err(|failure| suggest("--suffix", failure))
    }

    /// The position of the wanted point among `names`, which are sorted oldest first.
    fn choose_point(&self, replica: &str, names: &[&str]) -> Result<usize, Refusal> {
        // People type the time with a space, a T or colons.
        let wanted = self.point.as_deref().unwrap_or_default().trim().replace([' ', 'T'], "-").replace(':', "");
        let found = names
            .iter()
            .position(|name| *name == wanted)
            .or_else(|| names.iter().rposition(|name| name.starts_with(&wanted)));
        found.ok_or_else(|| match names {
            [] => no_point(replica),
            _ => Refusal::new(
                Class::NotFound,
                Reason::PointNotFound,
                format!("replica {replica} has no point {wanted:?}"),
            )
            .hint(format!("its points: {}", names.join(", "))),
        })
    }

    /// The wanted disks, each with the name of its new disk.
    fn choose_disks<T>(&self, disks: Vec<T>, source: impl Fn(&T) -> &str) -> Result<Vec<(T, String)>, Refusal> {
        let names: Vec<&str> = disks.iter().map(&source).collect();
        if let Some(unknown) = self.disks.iter().find(|wanted| !names.contains(&wanted.trim())) {
            let message = format!("the replica has no disk {unknown:?}");
            return Err(Refusal::new(Class::NotFound, Reason::DiskNotFound, message)
                .hint(format!("its disks: {}", names.join(", "))));
        }
        let wanted = disks
            .into_iter()
            .filter(|disk| self.disks.is_empty() || self.disks.iter().any(|name| name.trim() == source(disk)));
        wanted
            .map(|disk| {
                parse_name("--suffix", &format!("{}{}", source(&disk), self.suffix)).map(|name| (disk, name.into()))
            })
            .collect()
    }

    /// A name that is taken fails the command before any disk is copied.
    async fn check_name(&self, context: &Context, name: &str, domain: &str) -> Result<(), Failure> {
        if self.mutation.is_repetition() {
            return Ok(());
        }
        check_new_disk(context, name, domain).await.map_err(|failure| suggest("--suffix", failure))
    }

    async fn copy(&self, context: &Context, name: &str, to: String) -> Result<Copied, Failure> {
        let replica = replica_of(context, name).await?;
        let names: Vec<&str> = replica.points.iter().map(|point| point.name.as_str()).collect();
        let point = &replica.points[self.choose_point(name, &names)?];
        let (vm, point) = (super::vm::vm_at(context, name, point).await?, point.name.clone());
        let disks = self.choose_disks(replica.disks, |disk| &disk.source)?;
        let vm = self
            .vm_request(context, vm, disks.iter().map(|(disk, name)| (disk.source.clone(), name.clone())).collect())
            .await?;
        for (disk, name) in &disks {
            self.check_name(context, name, &to).await?;
            if disk_of(context, &disk.disk_id).await?.volumes.iter().rev().skip(1).any(|file| file.digest.is_empty()) {
                let message =
                    format!("the files of {} are not verified, because the cluster has no digests", disk.disk);
                context.printer.warn(&message, "with --dir, the restore verifies them against the replica's manifest");
            }
        }
        let mut transactions = Vec::new();
        for (number, (disk, name)) in (0..).zip(disks) {
            let (header, label) = (self.mutation.part(number)?.header()?, format!("restore {name}"));
            let request = v1::CopyDiskRequest {
                header: Some(header.clone()),
                disk: disk.disk_id,
                name,
                to_domain: to.clone(),
                format: format_named(&disk.format).into(),
                snapshot: point.clone(),
                collapse: true,
                ..Default::default()
            };
            let copy = async |link| services::disks(link).copy_disk(request.clone()).await;
            transactions.extend(Change::<JobMutation>::default().submit(context, &header, &label, copy).await?);
        }
        Ok(Copied { point, transactions, vm })
    }

    async fn import(&self, context: &Context, directory: &Path, name: &str, to: String) -> Result<Copied, Failure> {
        let mut points = read_points(directory, name, context.printer).await?;
        let names: Vec<&str> = points.iter().map(|point| point.name.as_str()).collect();
        let position = self.choose_point(name, &names)?;
        let point = points.swap_remove(position);
        if point.vm.is_some() && self.disks.is_empty() && position < points.len() {
            context.printer.warn("the VM gets the definition and the firmware state of the newest point", "");
        }
        let disks = self.choose_disks(point.disks, |disk| disk.source.as_str())?;
        let vm = self
            .vm_request(
                context,
                point.vm,
                disks.iter().map(|(disk, name)| (disk.source.to_string(), name.clone())).collect(),
            )
            .await?;
        for (disk, name) in &disks {
            self.check_name(context, name, &to).await?;
            disk.verify(context.printer).await?;
        }
        let mut transactions = Vec::new();
        for (number, (disk, name)) in (0..).zip(disks) {
            let import = ImportDisk::chain(disk.top, &name, &to, self.mutation.part(2 * number)?);
            let Some(imported) = import.import(context).await? else { continue };
            transactions.push(imported.transaction);
            if format_named(&disk.format) == v1::DiskFormat::Raw {
                let (header, label) = (self.mutation.part(2 * number + 1)?.header()?, format!("convert {name}"));
                let request = v1::ConvertDiskRequest {
                    header: Some(header.clone()),
                    disk: name,
                    format: v1::DiskFormat::Raw.into(),
                    preallocate: false,
                };
                let convert = async |link| services::disks(link).convert_disk(request.clone()).await;
                Change::<JobMutation>::default().submit(context, &header, &label, convert).await?;
            }
        }
        Ok(Copied { point: point.name.into(), transactions, vm })
    }
}
