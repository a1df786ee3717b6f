//! `sdm disk list`, `show` and `tree`.

use crate::commands::common::labels::LabelConditions;
use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Format;
use crate::values::parse_optional_reference;
use crate::values::parse_reference;
use crate::views::DiskTree;
use crate::views::List;
use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;

#[derive(Args, Debug)]
pub struct ListDisks {
    /// Filter by domain name or id
    #[arg(long, value_name = "DOMAIN")]
    domain: Option<String>,
    #[command(flatten)]
    labels: LabelConditions,
    /// Also list the disks that hold backups
    #[arg(long)]
    all: bool,
}

impl ListDisks {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let domain = parse_optional_reference("--domain", self.domain.as_deref())?;
        let label_filter = self.labels.resolve(context).await?;
        let list = disks_in(context, &domain, &label_filter).await?;
        context.printer.print(&list.without("backup disk", |disk| !disk.replica.is_empty(), self.all))
    }
}

/// The disks of a domain, or of all domains if `domain` is empty, that match the filter, sorted by name.
pub async fn disks_in(context: &Context, domain: &str, label_filter: &[String]) -> Result<List<v1::Disk>, Failure> {
    let list = list_all(context, async |link, page| {
        let request = v1::ListDisksRequest {
            device: String::new(),
            page,
            domain: domain.to_owned(),
            templates_only: false,
            omit_sharers: context.printer.format == Format::Table,
            label_filter: label_filter.to_vec(),
        };
        services::disks(link).list_disks(request).await
    });
    Ok(list.await?.sorted_by(|disk| &disk.name))
}

pub(super) async fn show(context: &Context, disk: &str) -> Result<ExitCode, Failure> {
    context.printer.print(&disk_of(context, &parse_reference("DISK", disk)?).await?)
}

pub(super) async fn tree(context: &Context, disk: &str) -> Result<ExitCode, Failure> {
    context.printer.print(&DiskTree(disk_of(context, &parse_reference("DISK", disk)?).await?))
}

/// Gets a disk by name or id.
pub async fn disk_of(context: &Context, reference: &str) -> Result<v1::Disk, Failure> {
    let request = v1::GetDiskRequest { disk: reference.to_owned() };
    let get = async |link| services::disks(link).get_disk(request.clone()).await;
    let answer = context.cluster.call(get).await?;
    let missing = || Failure::new(Class::NotFound, Reason::DiskNotFound, format!("there is no disk {reference}"));
    answer.disk.ok_or_else(missing)
}
