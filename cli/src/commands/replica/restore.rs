//! `sdm replica restore`: starts the task that copies a point to new disks and defines their VM. From a directory, the
//! command sends the data.

use super::directory_of;
use super::inspect::DirectoryArgs;
use super::inspect::verify_in_cluster;
use super::not_mounted;
use super::points::ChosenDisk;
use super::points::ChosenPoint;
use super::points::choose;
use super::read_directory;
use super::replica_of;
use super::salvage::DoubtfulRange;
use super::salvage::ranges_text;
use crate::commands::common::JobMutation;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::submit::Change;
use crate::commands::common::submit::plan_of;
use crate::commands::common::task;
use crate::commands::common::task::UploadStep;
use crate::commands::disk::DiskResult;
use crate::commands::disk::ImportDisk;
use crate::commands::disk::Verb;
use crate::commands::vm::notes;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Progress;
use crate::output::Report;
use crate::output::bytes_text;
use crate::output::detail;
use crate::transfer::import::Conversion;
use crate::values::parse_name;
use crate::values::parse_optional_reference;
use crate::views::DryRunView;
use clap::Args;
use sdm_mirror::directory::StoredReplica;
use sdm_mirror::selection::Selection;
use sdm_proto::order::DiskProperties;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::refusal::means_damage;
use sdm_proto::values::points::find_point;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Args, Debug)]
#[command(
    after_help = "Each new disk has the format, the description and the labels of its source, and its name with the \
    suffix. Every file of the point is verified.\n\nExamples: sdm replica restore web --point 2026-12-24 --to fast\n          \
    sdm replica restore web --point 2026-12-24 --replace\n          \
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
    #[arg(long, value_name = "POINT", value_parser = parse_point)]
    point: Option<String>,
    /// Name or id of the domain for the new disks [default with --replace: that of each replaced disk]
    #[arg(long, value_name = "DOMAIN", required_unless_present = "replace")]
    to: Option<String>,
    /// What to append to the names of the source disks and of the VM
    #[arg(long, value_name = "TEXT", default_value = "-restored", allow_hyphen_values = true)]
    suffix: String,
    /// Restore only these source disks, and no VM
    #[arg(long, alias = "disk", value_name = "DISKS", value_delimiter = ',')]
    disks: Vec<String>,
    /// Restore the stopped VM over itself; its present disks are kept under other names
    #[arg(long, conflicts_with_all = ["suffix", "disks"])]
    replace: bool,
    /// Restore a damaged point too, name the ranges that may be wrong, and exit 10; this host must have the files
    #[arg(long)]
    allow_damaged: bool,
    #[command(flatten)]
    directory: DirectoryArgs,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change<JobMutation>,
}

/// An empty value, as from an unset variable of a script, must not select the newest point.
pub fn parse_point(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() {
        Err("name a point, or omit the option for the newest one")
    } else {
        Ok(text.to_owned())
    }
}

/// Runs a restore for a command.
pub struct Restore<'r> {
    pub confirmed: &'r Confirmation,
    pub change: &'r Change<JobMutation>,
    /// What to do if a new name is taken.
    pub name_hint: &'r str,
}

#[derive(Serialize)]
struct Restored {
    task_id: String,
    replica: String,
    point: String,
    disks: Vec<DiskResult>,
    /// The name of the new VM, if the point has one.
    vm: Option<String>,
    /// The new names of the disks that `--replace` has taken from the VM.
    replaced_disks: Vec<String>,
    /// The ranges that may have wrong data, by the name of the source disk. Empty unless the point is damaged.
    doubtful_ranges: BTreeMap<String, Vec<DoubtfulRange>>,
}

impl Report for Restored {
    fn text(&self) -> String {
        let mut text = format!("restored backup {} of {}\n", self.point, self.replica);
        for disk in self.disks.iter().filter_map(|result| result.disk.as_ref()) {
            let size = bytes_text(disk.virtual_size);
            let line = format!("disk {} is on {} ({}, {size})\n", disk.name, disk.domain, disk.format);
            // Without a VM, the disks are the result.
            text += &if self.vm.is_some() { detail(line) } else { line };
        }
        for disk in &self.replaced_disks {
            text += &format!(
                "an old disk is kept with its snapshots; when you no longer need it: sdm disk delete {disk}\n"
            );
        }
        for (disk, ranges) in &self.doubtful_ranges {
            text += &ranges_text(disk, ranges);
        }
        text + &super::start_hint(self.vm.as_deref())
    }
}

impl RestoreReplica {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let typed_name = self.replica.as_deref().or(self.name.as_deref()).unwrap_or_default();
        let mut request = v1::RestoreReplicaRequest {
            header: Some(self.change.mutation.header()?),
            replica: parse_name("REPLICA", typed_name)?.into(),
            point: self.point.clone().unwrap_or_default(),
            to_domain: parse_optional_reference("--to", self.to.as_deref())?,
            suffix: self.suffix.clone(),
            disks: self.disks.iter().map(|disk| disk.trim().to_owned()).collect(),
            replace: self.replace,
            ..Default::default()
        };
        let mut stored = self.directory.read(context, &request.replica).await?;
        if self.allow_damaged && stored.is_none() {
            stored = read_if_damaged(context, &mut request).await?;
        }
        task::require_tasks(context, "restores").await?;
        let restore =
            Restore { confirmed: &self.confirmed, change: &self.change, name_hint: "choose other names with --suffix" };
        let Some(stored) = stored else { return restore.in_cluster(context, &request).await };
        let selection = Selection {
            replica: &request.replica,
            point: &request.point,
            disks: &request.disks,
            allows_damage: self.allow_damaged,
        };
        let point = choose(context, &selection, &stored).await?;
        request.uploaded = Some(uploaded_point(context, &point).await?);
        restore.restore(context, &request, &point.disks).await
    }
}

impl Restore<'_> {
    pub async fn in_cluster(
        &self,
        context: &Context,
        request: &v1::RestoreReplicaRequest,
    ) -> Result<ExitCode, Failure> {
        match self.restore(context, request, &[]).await {
            Err(failure) => Err(with_sound_point(context, &request.replica, failure).await),
            restored => restored,
        }
    }

    /// `stored` has the disks of a point in a directory.
    async fn restore(
        &self,
        context: &Context,
        request: &v1::RestoreReplicaRequest,
        stored: &[ChosenDisk],
    ) -> Result<ExitCode, Failure> {
        let header = request.header.clone().unwrap_or_default();
        let plan = self.review(context, request, &header).await?;
        if header.dry_run {
            return context.printer.print(&DryRunView::from(plan));
        }
        let txn = task::start(context, &header, context.cluster.restore_replica(request)).await?;
        let upload =
            async |step: UploadStep| import_of(&stored[step.upload.position as usize]).upload(context, step).await;
        task::upload_disks(context, &self.change.mutation, &txn, upload).await?;
        let txn = self.change.outcome(context, txn, &format!("restore {}", request.replica)).await?;
        if task::is_open(&txn) {
            return task::print_started(context, &txn);
        }
        let mut disks = Vec::new();
        for step in task::steps_of(context, &txn, &["disk-copy", "disk-import"]).await? {
            disks.push(DiskResult::of(context, Verb::Import, step).await);
        }
        let v1::Task { point, mut vms, replaced_disks, .. } = txn.task.unwrap_or_default();
        let vm = vms.pop().map(|vm| vm.name);
        let salvaged =
            stored.iter().filter_map(|disk| Some((disk.source.clone(), disk.salvaged.as_ref()?.ranges.clone())));
        let restored = Restored {
            task_id: txn.id,
            replica: request.replica.clone(),
            point,
            disks,
            vm,
            replaced_disks,
            doubtful_ranges: salvaged.collect(),
        };
        context.printer.print(&restored)?;
        Ok(if restored.doubtful_ranges.is_empty() { ExitCode::Done } else { ExitCode::HealthWarning })
    }

    /// Makes a dry run, warns of what the restore leaves out, and has a replacement confirmed.
    async fn review(
        &self,
        context: &Context,
        request: &v1::RestoreReplicaRequest,
        header: &v1::MutationHeader,
    ) -> Result<v1::DryRun, Failure> {
        let dry_run = Some(v1::MutationHeader { dry_run: true, ..header.clone() });
        let dry_run = v1::RestoreReplicaRequest { header: dry_run, ..request.clone() };
        let response = context.cluster.restore_replica(&dry_run).await;
        let response = response.map_err(|error| self.with_name_hint(request, error.into()))?;
        let preview = response.preview.clone().unwrap_or_default();
        let plan = plan_of(response)?;
        notes::warn(context, &preview.notes);
        // The plan of a repeated request has no log entries.
        if header.dry_run || plan.log_entries == 0 {
            return Ok(plan);
        }
        notes::warn(context, &plan.warnings);
        if request.replace
            && let Some(v1::TaskVm { name, .. }) = preview.vms.first()
        {
            let action = match &request.disks[..] {
                [] => format!("replace the disks and the definition of VM {name} by those of point {}", preview.point),
                disks => format!("replace {} of VM {name} by the data of point {}", disks.join(" and "), preview.point),
            };
            self.confirmed.require(&action, name).await?;
            let now = context.cluster.restore_replica(&dry_run).await?.preview.unwrap_or_default().point;
            if now != preview.point {
                let message = format!("a sync added point {now} while you were asked; nothing was changed");
                let hint = format!("repeat the command with --point {}", preview.point);
                return Err(Refusal::new(Class::Invalid, Reason::NotConfirmed, message).hint(hint).into());
            }
        }
        Ok(plan)
    }

    fn with_name_hint(&self, request: &v1::RestoreReplicaRequest, mut failure: Failure) -> Failure {
        if !request.replace && failure.refusal.is_any(&[Reason::DiskExists, Reason::VmExists]) {
            failure.refusal.hint = self.name_hint.into();
        }
        failure
    }
}

/// A worker reads no damaged file, so this command reads a damaged point from the domain. Sets the request's point.
async fn read_if_damaged(
    context: &Context,
    request: &mut v1::RestoreReplicaRequest,
) -> Result<Option<StoredReplica>, Failure> {
    let replica = replica_of(context, &request.replica).await?;
    let names: Vec<&str> = replica.points.iter().map(|point| point.name.as_str()).collect();
    let point = &replica.points[find_point(&replica.name, &request.point, &names)?];
    if !point.damaged {
        return Ok(None);
    }
    request.point.clone_from(&point.name);
    // Each file has a name below `images` too, and either name may be the one that is left.
    let directory = directory_of(&replica)?;
    let domain = directory.ancestors().nth(2).filter(|path| path.is_dir()).ok_or_else(|| not_mounted(directory))?;
    read_directory(context, domain, &replica.name, &replica.id).await.map(Some)
}

fn import_of(disk: &ChosenDisk) -> ImportDisk {
    if let Some(salvaged) = &disk.salvaged {
        return ImportDisk::chain(salvaged.image.path().to_owned(), BTreeMap::new(), &disk.source);
    }
    let files = &disk.chain.files;
    let top = files.last().map(|file| file.path.clone()).unwrap_or_default();
    ImportDisk::chain(top, files.iter().map(|file| (file.volume.clone(), file.path.clone())).collect(), &disk.source)
}

async fn uploaded_point(context: &Context, point: &ChosenPoint) -> Result<v1::UploadedPoint, Failure> {
    let mut uploaded = v1::UploadedPoint { name: point.name.clone(), ..Default::default() };
    for disk in &point.disks {
        let DiskProperties { description, labels, preallocated } = disk.chain.properties.clone();
        let input = import_of(disk).open_input(context).await?;
        let size = input.declared_bytes().unwrap_or(0);
        let allocated_bytes = if input.needs_conversion() {
            let progress = Progress::begin(&format!("measure {}", disk.source), context.printer.format);
            Conversion::open(input, progress).await?.estimate().await?.1
        } else {
            input.into_source().allocated_bytes()
        };
        uploaded.disks.push(v1::UploadedDisk {
            source: disk.source.clone(),
            format: disk.chain.format.clone(),
            description,
            labels: labels.into_iter().collect(),
            preallocated,
            allocated_bytes,
            size,
            source_id: disk.chain.source_id.map(|id| id.to_string()).unwrap_or_default(),
        });
    }
    if let Some(vm) = &point.vm {
        uploaded.xml = vm.xml.clone();
        uploaded.firmware = vm.firmware.to_wire();
    }
    Ok(uploaded)
}

/// Makes the failure of a damaged point name the newest sound one, which may need a verification.
async fn with_sound_point(context: &Context, replica: &str, mut failure: Failure) -> Failure {
    if !means_damage(&failure.refusal) && failure.refusal.reason != Reason::DiskIllegal {
        return failure;
    }
    let Ok(shown) = replica_of(context, replica).await else { return failure };
    let mut damage = shown.damage;
    if shown.files.iter().any(|file| file.result == "suspect") {
        context.printer.warn("the point is damaged; verifying the replica to find its newest sound point", "");
        if let Ok((verified, _)) = verify_in_cluster(context, replica).await {
            damage = verified.damage;
        }
    }
    if let Some(damage) = damage {
        let salvage = format!(
            "for what is left of this point: sdm replica restore {replica} --point POINT --to DOMAIN --allow-damaged"
        );
        failure.refusal.hint = format!("{}; {}; {salvage}", damage.message, damage.hint).into();
    }
    failure
}
