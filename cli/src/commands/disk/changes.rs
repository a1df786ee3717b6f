//! `sdm disk rename`, `describe`, `label` and `resize`.

use super::result::DiskResult;
use super::result::Verb;
use crate::commands::common::labels::parse_change;
use crate::commands::common::labels::require_labels;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_disk_size;
use crate::values::parse_name;
use crate::values::parse_reference;
use clap::Args;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm disk rename web-01 web-old")]
pub struct RenameDisk {
    /// Disk name or id
    disk: String,
    /// New name
    name: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm disk describe web-01 \"root disk of the shop\"")]
pub struct DescribeDisk {
    /// Disk name or id
    disk: String,
    /// Description: one line of at most 200 bytes; "" clears it
    text: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples: sdm disk label web-01 env=prod team=shop\n          sdm disk label web-01 team-")]
pub struct LabelDisk {
    /// Name or id of the disk or template
    disk: String,
    /// KEY=VALUE adds or overwrites a label, and KEY- removes one; other labels stay
    #[arg(required = true, value_name = "LABEL", value_delimiter = ',')]
    labels: Vec<String>,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples: sdm disk resize web-01 60GiB\n          sdm disk resize web-01 +20GiB")]
pub struct ResizeDisk {
    /// Disk name or id
    disk: String,
    /// New size (60GiB) or increment (+20GiB); a disk cannot shrink
    size: String,
    #[command(flatten)]
    change: Change,
}

impl RenameDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::RenameDiskRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            name: parse_name("NAME", &self.name)?.into(),
        };
        let rename = async |link| DiskServiceClient::new(link).rename_disk(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("rename {}", self.disk), rename).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}

impl DescribeDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::DescribeDiskRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            description: self.text.clone(),
        };
        let describe = async |link| DiskServiceClient::new(link).describe_disk(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("describe {}", self.disk), describe).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}

impl LabelDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let labels = parse_change(&self.labels, true)?;
        let request = v1::LabelDiskRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            set: labels.set.into_iter().collect(),
            remove: labels.remove.into_iter().collect(),
        };
        require_labels(context).await?;
        let send = async |link| DiskServiceClient::new(link).label_disk(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("label {}", self.disk), send).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}

impl ResizeDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let (size, grow_by) = match self.size.trim().strip_prefix('+') {
            Some(more) => (0, parse_disk_size(context.printer, "SIZE", more)?),
            None => (parse_disk_size(context.printer, "SIZE", &self.size)?, 0),
        };
        let disk = parse_reference("DISK", &self.disk)?;
        let request = v1::ResizeDiskRequest { header: Some(header.clone()), disk, size, grow_by };
        let resize = async |link| DiskServiceClient::new(link).resize_disk(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("resize {}", self.disk), resize).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}
