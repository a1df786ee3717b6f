//! `sdm disk copy`, `clone`, `convert` and `flatten`.

use super::format::DiskFormat;
use super::format::format_on_the_wire;
use super::result::DiskResult;
use super::result::Verb;
use crate::commands::common::JobMutation;
use crate::commands::common::labels::NewLabels;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_name;
use crate::values::parse_optional_reference;
use crate::values::parse_reference;
use clap::Args;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;
use std::cell::Cell;

#[derive(Args, Debug)]
#[command(
    after_help = "The copy is an independent disk with one volume. It shares nothing with the source and has no \
     snapshots.\n\nExample: sdm disk copy web-01 web-test --to nfs2 --format qcow2"
)]
pub struct CopyDisk {
    /// Source disk name or id
    disk: String,
    /// Name of the new disk
    name: String,
    /// Name or id of the target domain [default: the source's domain]
    #[arg(long, value_name = "DOMAIN")]
    to: Option<String>,
    /// Format of the new disk [default: the source's format]
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<DiskFormat>,
    /// Allocate all blocks
    #[arg(long)]
    preallocate: bool,
    /// Copy this snapshot (name or id) instead of the current content
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// Allow copying a disk that has snapshots; the snapshots are not copied
    #[arg(long)]
    collapse: bool,
    /// One-line description
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    #[command(flatten)]
    labels: NewLabels,
    #[command(flatten)]
    change: Change<JobMutation>,
}

#[derive(Args, Debug)]
#[command(
    after_help = "By default, a template or snapshot gets a linked clone and a writable disk gets a full clone. The \
        result says which kind was chosen and why.\n\nExamples: sdm disk clone web-template web-07\n          sdm \
        disk clone web-01 web-test --snapshot before-upgrade\n          sdm disk clone web-01 web-test --full"
)]
pub struct CloneDisk {
    /// Name or id of the source disk or template
    disk: String,
    /// Name of the new disk
    name: String,
    /// Share the source's volumes; a writable source gets one more layer, unless its leaf is unwritten
    #[arg(long, conflicts_with = "full")]
    linked: bool,
    /// Copy all data and share nothing
    #[arg(long)]
    full: bool,
    /// Clone this snapshot (name or id) instead of the current content
    #[arg(long, value_name = "SNAPSHOT")]
    snapshot: Option<String>,
    /// One-line description
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    #[command(flatten)]
    labels: NewLabels,
    #[command(flatten)]
    change: Change<JobMutation>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm disk convert web-01 --format raw --preallocate")]
pub struct ConvertDisk {
    /// Disk name or id
    disk: String,
    /// New format
    #[arg(long, value_enum, ignore_case = true)]
    format: DiskFormat,
    /// Allocate all blocks
    #[arg(long)]
    preallocate: bool,
    #[command(flatten)]
    change: Change<JobMutation>,
}

#[derive(Args, Debug)]
#[command(
    after_help = "Afterwards the disk shares no volume with another disk, and its only layers are its own snapshots \
        and its current content. The shared data is copied, which needs additional space.\n\nExample: sdm disk \
        flatten web-07"
)]
pub struct FlattenDisk {
    /// Disk name or id
    disk: String,
    #[command(flatten)]
    change: Change<JobMutation>,
}

impl CopyDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::CopyDiskRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            name: parse_name("NAME", &self.name)?.into(),
            to_domain: parse_optional_reference("--to", self.to.as_deref())?,
            format: format_on_the_wire(self.format),
            preallocate: self.preallocate,
            snapshot: parse_optional_reference("--snapshot", self.snapshot.as_deref())?,
            description: self.description.clone(),
            labels: self.labels.resolve(context).await?,
            collapse: self.collapse,
        };
        let copy = async |link| DiskServiceClient::new(link).copy_disk(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("copy {} to {}", self.disk, self.name), copy).await?;
        DiskResult::print(context, Verb::Import, txn).await
    }
}

impl CloneDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let kind = match (self.linked, self.full) {
            (true, _) => v1::CloneKind::Linked,
            (_, true) => v1::CloneKind::Full,
            _ => v1::CloneKind::Unspecified,
        };
        let request = v1::CloneDiskRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            name: parse_name("NAME", &self.name)?.into(),
            kind: kind.into(),
            snapshot: parse_optional_reference("--snapshot", self.snapshot.as_deref())?,
            description: self.description.clone(),
            labels: self.labels.resolve(context).await?,
        };
        let clone = async |link| DiskServiceClient::new(link).clone_disk(request.clone()).await;
        let label = format!("clone {} to {}", self.disk, self.name);
        let chosen = Cell::new((v1::CloneKind::Unspecified, String::new()));
        let ask = async {
            let answer = context.cluster.call(clone).await?;
            chosen.set((answer.kind(), answer.kind_reason.clone()));
            Ok(answer)
        };
        let Some(txn) = self.change.submit_call(context, &header, &label, ask).await? else {
            return Ok(ExitCode::Done);
        };
        let (kind, why) = chosen.into_inner();
        let result = DiskResult::of(context, Verb::Clone, txn).await.cloned(kind_name(kind), &why);
        context.printer.print(&result)
    }
}

fn kind_name(kind: v1::CloneKind) -> Option<&'static str> {
    match kind {
        v1::CloneKind::Linked => Some("linked"),
        v1::CloneKind::Full => Some("full"),
        v1::CloneKind::Unspecified => None,
    }
}

impl ConvertDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::ConvertDiskRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            format: v1::DiskFormat::from(self.format).into(),
            preallocate: self.preallocate,
        };
        let convert = async |link| DiskServiceClient::new(link).convert_disk(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("convert {}", self.disk), convert).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}

impl FlattenDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let disk = parse_reference("DISK", &self.disk)?;
        let request = v1::FlattenDiskRequest { header: Some(header.clone()), disk };
        let flatten = async |link| DiskServiceClient::new(link).flatten_disk(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("flatten {}", self.disk), flatten).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}
