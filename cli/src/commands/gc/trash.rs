//! `sdm gc trash`: lists, restores and purges deleted disks during their retention period.

use super::hold::print_done;
use super::show;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::labels::LabelConditions;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::Table;
use crate::output::bytes_text;
use crate::output::clock_text;
use crate::values::parse_name;
use crate::values::parse_optional_reference;
use crate::values::parse_reference;
use crate::views::COLLECTION_PENDING;
use crate::views::List;
use crate::views::TransactionText;
use clap::Args;
use clap::Subcommand;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::gc_service_client::GcServiceClient;
use serde::Serialize;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum TrashCommand {
    /// List deleted disks that are still retained
    List {
        /// Filter by domain name or id
        #[arg(long, value_name = "DOMAIN")]
        domain: Option<String>,
        #[command(flatten)]
        labels: LabelConditions,
    },
    /// Show a deleted disk
    Show {
        /// Trash id (see `sdm gc trash list`)
        id: String,
    },
    /// Restore a deleted disk
    Restore(RestoreTrash),
    /// Permanently delete trash before its retention period ends
    Purge(PurgeTrash),
}

#[derive(Args, Debug)]
pub struct RestoreTrash {
    /// Trash id (see `sdm gc trash list`), or the disk's name or id
    id: String,
    /// Restore the disk under this name
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct PurgeTrash {
    /// Trash ids (see `sdm gc trash list`), or the disks' names or ids
    #[arg(required_unless_present = "all", conflicts_with = "all", value_name = "ID")]
    ids: Vec<String>,
    /// Purge all trash that is not on hold
    #[arg(long)]
    all: bool,
    /// With --all, purge only this domain (name or id)
    #[arg(long, value_name = "DOMAIN", requires = "all")]
    domain: Option<String>,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
#[serde(transparent)]
struct Trash {
    list: List<v1::Garbage>,
    #[serde(skip)]
    clock_ms: u64,
}

impl Report for Trash {
    fn text(&self) -> String {
        if self.list.items.is_empty() {
            return "No deleted disks found. A domain keeps them for the retention that `sdm domain show` names.\n"
                .to_owned();
        }
        let mut table = Table::new(&["TRASH", "DISK", "DOMAIN", ">BYTES", "DELETED", "EXPIRES", "STATE", "+EVIDENCE"]);
        for item in &self.list.items {
            let damage = if item.health.as_ref().is_some_and(v1::Health::is_damaged) { ", damaged" } else { "" };
            let lateness = if item.restorable { "" } else { ", too late to restore" };
            table.row([
                item.id.clone(),
                item.disk.clone(),
                item.domain.clone(),
                bytes_text(item.bytes),
                clock_text(item.since_ms, self.clock_ms),
                clock_text(item.due_ms, self.clock_ms),
                format!("{}{damage}{lateness}", item.state),
                item.evidence.clone(),
            ]);
        }
        table.render()
    }
}

#[derive(Serialize)]
struct PurgeResult {
    transaction: v1::Transaction,
    #[serde(skip)]
    is_all: bool,
}

impl Report for PurgeResult {
    fn text(&self) -> String {
        let txn = &self.transaction;
        if let Some(unfinished) = txn.unfinished() {
            return unfinished;
        }
        let again = if self.is_all { " (to see what remains: sdm gc trash list)" } else { "" };
        format!("requested: {}{again}{}\n{COLLECTION_PENDING}next: sdm gc run\n", txn.summary, txn.mark())
    }
}

impl TrashCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::List { domain, labels } => {
                let domain = parse_optional_reference("--domain", domain.as_deref())?;
                let label_filter = labels.resolve(context).await?;
                let wanted = v1::ListGarbageRequest { domain, trash: true, label_filter, ..Default::default() };
                let list = show::garbage_of(context, &wanted).await?;
                let clock_ms = clock_of(context).await?;
                context.printer.print(&Trash { list, clock_ms })
            }
            Self::Show { id } => show::show(context, &id).await,
            Self::Restore(restore) => restore.run(context).await,
            Self::Purge(purge) => purge.run(context).await,
        }
    }
}

async fn clock_of(context: &Context) -> Result<u64, Failure> {
    let ask = async |link| GcServiceClient::new(link).get_garbage_status(v1::GetGarbageStatusRequest {}).await;
    Ok(context.cluster.call(ask).await?.clock_ms)
}

impl RestoreTrash {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let name = self.name.as_deref().map(|name| parse_name("--name", name)).transpose()?;
        let name = name.map(String::from).unwrap_or_default();
        let request = v1::RestoreTrashRequest { header: Some(header.clone()), id: self.id.clone(), name };
        let ask = context.cluster.call(async |link| GcServiceClient::new(link).restore_trash(request.clone()).await);
        let label = format!("restore {}", self.id);
        let Some(txn) = self.change.submit_call(context, &header, &label, ask).await? else {
            return Ok(ExitCode::Done);
        };
        let done = format!("done: {}", txn.summary);
        print_done(context, txn, done)
    }
}

impl PurgeTrash {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let domain = self.domain.as_deref().map(|domain| parse_reference("--domain", domain)).transpose()?;
        let request = v1::PurgeTrashRequest {
            header: None,
            ids: self.ids.clone(),
            all: self.all,
            domain: domain.unwrap_or_default(),
        };
        let send = async |header| {
            let request = v1::PurgeTrashRequest { header: Some(header), ..request.clone() };
            context.cluster.call(async |link| GcServiceClient::new(link).purge_trash(request.clone()).await).await
        };
        self.confirmed.review(&header, &send).await?;
        let ask = send(header.clone());
        let label = if self.all { "purge the trash".to_owned() } else { format!("purge {}", self.ids.join(" ")) };
        let Some(txn) = self.change.submit_call(context, &header, &label, ask).await? else {
            return Ok(ExitCode::Done);
        };
        context.printer.print(&PurgeResult { transaction: txn, is_all: self.all })
    }
}
