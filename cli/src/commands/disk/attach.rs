//! `sdm disk attach`, `detach` and `attachments`: which hosts may use which disks.

use crate::commands::common::list_all;
use crate::commands::common::submit::Change;
use crate::commands::domain::domain_of_disk;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::parse_optional_reference;
use crate::values::parse_reference;
use crate::views::List;
use crate::views::TransactionText;
use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::attachment_service_client::AttachmentServiceClient;
use serde::Serialize;
use std::cell::RefCell;

#[derive(Args, Debug)]
#[command(after_help = "While a disk is attached, operations on its data are refused. A read-only attachment allows \
        those that only read.\n\nExample: sdm disk attach web-01 --host kvm3 --reason \"vm web-01\"")]
pub struct AttachDisk {
    /// Disk name or id
    disk: String,
    /// Name or id of the host's worker
    #[arg(long, value_name = "WORKER")]
    host: String,
    /// Attach read-only, which allows other readers
    #[arg(long)]
    read_only: bool,
    /// Tie the attachment to this client session
    #[arg(long, value_name = "ID", conflicts_with = "durable")]
    session: Option<String>,
    /// Keep the attachment until it is detached (the default)
    #[arg(long)]
    durable: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct DetachDisk {
    /// Disk name or id
    disk: String,
    /// Name or id of the host's worker; needed if the disk is attached to several hosts
    #[arg(long, value_name = "WORKER")]
    host: Option<String>,
    /// Confirm that nothing on the host uses the disk, for an attachment whose owner or host is gone. For a VM's attachment it
    /// releases all disks of the VM. Requires --reason
    #[arg(long)]
    stopped: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct ListAttachments {
    /// Filter by disk name or id
    disk: Option<String>,
    /// Filter by host
    #[arg(long, value_name = "WORKER")]
    host: Option<String>,
}

#[derive(Serialize)]
struct AttachmentResult {
    transaction: v1::Transaction,
    attachment: Option<v1::Attachment>,
}

impl Report for AttachmentResult {
    fn text(&self) -> String {
        if let Some(unfinished) = self.transaction.unfinished() {
            return unfinished;
        }
        let Some(attachment) = &self.attachment else { return self.transaction.done() };
        let v1::Attachment { disk, worker, path, format, stable_path, .. } = attachment;
        let access = if attachment.access() == v1::AttachmentAccess::Write { "read-write" } else { "read-only" };
        let token = attachment.token.map(|token| token.to_string()).unwrap_or_default();
        let mark = self.transaction.mark();
        let mut text = format!("disk {disk} is attached {access} to host {worker}   token {token}{mark}\n");
        text += &format!("{path}   {format}\n");
        if !stable_path.is_empty() {
            text += &format!("stable path: {stable_path}\n");
        }
        text += &format!("next: sdm disk detach {disk} --host {worker}\n");
        text
    }
}

impl AttachDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let session_id = self.session.clone().unwrap_or_default();
        if !session_id.chars().all(|digit| digit.is_ascii_digit()) {
            return Err(Failure::new(
                Class::Invalid,
                Reason::BadSession,
                format!("--session: {session_id:?} is not a number"),
            ));
        }
        let access = if self.read_only { v1::AttachmentAccess::Read } else { v1::AttachmentAccess::Write };
        let request = v1::AttachDiskRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            worker: parse_reference("--host", &self.host)?,
            access: access.into(),
            session_id,
            session_epoch: 0,
        };
        let returned_attachment = RefCell::new(None);
        let attach = async |link| AttachmentServiceClient::new(link).attach_disk(request.clone()).await;
        let call = async {
            let response = context.cluster.call(attach).await?;
            returned_attachment.replace(response.attachment.clone());
            Ok(response)
        };
        let label = format!("attach {}", self.disk);
        let Some(txn) = self.change.submit_call(context, &header, &label, call).await? else {
            return Ok(ExitCode::Done);
        };
        let mut attachment = returned_attachment.take();
        if attachment.is_none() {
            // The request waited for its lock, so the first response did not contain the attachment.
            attachment = attachment_of(context, &request, &txn).await;
        }
        // Without a mapper, the attachment's path does not exist.
        if let Ok(domain) = domain_of_disk(context, &request.disk).await
            && let Some(block) = domain.block
        {
            for warning in block.warnings {
                context.printer.warn(&warning.message, &warning.hint);
            }
        }
        context.printer.print(&AttachmentResult { transaction: txn, attachment })
    }
}

impl DetachDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        if self.stopped && header.reason.trim().is_empty() {
            return Err(Refusal::new(Class::Invalid, Reason::ReasonNeeded, "--stopped requires --reason")
                .hint("pass --reason TEXT to record in the audit log how you checked the host")
                .into());
        }
        let request = v1::DetachDiskRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            worker: parse_optional_reference("--host", self.host.as_deref())?,
            stopped: self.stopped,
        };
        let detach = async |link| AttachmentServiceClient::new(link).detach_disk(request.clone()).await;
        let call = async {
            let response = context.cluster.call(detach).await?;
            if let Some(warning) = &response.warning {
                context.printer.warn(&warning.message, &warning.hint);
            }
            Ok(response)
        };
        let label = format!("detach {}", self.disk);
        let Some(txn) = self.change.submit_call(context, &header, &label, call).await? else {
            return Ok(ExitCode::Done);
        };
        context.printer.print(&AttachmentResult { transaction: txn, attachment: None })
    }
}

impl ListAttachments {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let disk = parse_optional_reference("DISK", self.disk.as_deref())?;
        let worker = parse_optional_reference("--host", self.host.as_deref())?;
        context.printer.print(&attachments(context, &disk, &worker).await?.sorted_by(|attachment| &attachment.disk))
    }
}

/// The attachment that the transaction created. A failed query returns `None`, because the disk is attached anyway.
async fn attachment_of(
    context: &Context,
    request: &v1::AttachDiskRequest,
    txn: &v1::Transaction,
) -> Option<v1::Attachment> {
    let token = txn.outcome.as_ref()?.attachment?;
    let list = attachments(context, &request.disk, &request.worker).await.ok()?;
    list.items.into_iter().find(|attachment| attachment.token == Some(token))
}

async fn attachments(context: &Context, disk: &str, worker: &str) -> Result<List<v1::Attachment>, Failure> {
    let list = list_all(context, async |link, page| {
        let request = v1::ListAttachmentsRequest { page, disk: disk.to_owned(), worker: worker.to_owned() };
        services::attachments(link).list_attachments(request).await
    });
    list.await
}
