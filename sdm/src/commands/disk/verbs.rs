//! The verbs.

use super::attach::AttachDisk;
use super::attach::DetachDisk;
use super::attach::ListAttachments;
use super::changes::DescribeDisk;
use super::changes::RenameDisk;
use super::changes::ResizeDisk;
use super::copies::CloneDisk;
use super::copies::ConvertDisk;
use super::copies::CopyDisk;
use super::copies::FlattenDisk;
use super::create::CreateDisk;
use super::export::ExportDisk;
use super::import::ImportDisk;
use super::moves::DeleteDisk;
use super::moves::MoveDisk;
use super::show::ListDisks;
use super::show::show;
use super::show::tree;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use clap::Subcommand;
use futures_util::future::LocalBoxFuture;

/// Its verbs.
#[derive(Subcommand, Debug)]
pub enum DiskCommand {
    /// Make a new, empty disk
    Create(CreateDisk),
    /// Make a disk from a file of this host, whose bytes are kept as they are
    Import(ImportDisk),
    /// Write a disk to a file of this host
    Export(ExportDisk),
    /// Move a disk to another domain
    Move(MoveDisk),
    /// Make a new disk with this one's content, in another domain or format
    Copy(CopyDisk),
    /// Make a new disk from this one in the same domain, sharing what is frozen where it can
    Clone(CloneDisk),
    /// Store a disk in another format
    Convert(ConvertDisk),
    /// Make a disk whole: it shares nothing any more, and has no layer but its own snapshots
    Flatten(FlattenDisk),
    /// Give a disk another name
    Rename(RenameDisk),
    /// Write something about a disk
    Describe(DescribeDisk),
    /// Make a disk larger
    Resize(ResizeDisk),
    /// Give a host the right to use a disk
    Attach(AttachDisk),
    /// Take that right back
    Detach(DetachDisk),
    /// List which hosts have which disks
    Attachments(ListAttachments),
    /// Delete a disk
    Delete(DeleteDisk),
    /// List the disks
    List(ListDisks),
    /// Show one disk, its volumes and snapshots
    Show {
        /// Its name or id
        disk: String,
    },
    /// Show a disk's chain, layer on layer, and who shares each
    Tree {
        /// Its name or id
        disk: String,
    },
}

impl DiskCommand {
    /// Does it.
    ///
    /// # Errors
    /// What was refused, or could not be done.
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let running: LocalBoxFuture<'_, _> = match self {
            Self::Create(create) => Box::pin(create.run(context)),
            Self::Import(import) => Box::pin(import.run(context)),
            Self::Export(export) => Box::pin(export.run(context)),
            Self::Move(moving) => Box::pin(moving.run(context)),
            Self::Copy(copy) => Box::pin(copy.run(context)),
            Self::Clone(clone) => Box::pin(clone.run(context)),
            Self::Convert(convert) => Box::pin(convert.run(context)),
            Self::Flatten(flatten) => Box::pin(flatten.run(context)),
            Self::Rename(rename) => Box::pin(rename.run(context)),
            Self::Describe(describe) => Box::pin(describe.run(context)),
            Self::Resize(resize) => Box::pin(resize.run(context)),
            Self::Attach(attach) => Box::pin(attach.run(context)),
            Self::Detach(detach) => Box::pin(detach.run(context)),
            Self::Attachments(list) => Box::pin(list.run(context)),
            Self::Delete(delete) => Box::pin(delete.run(context)),
            Self::List(list) => Box::pin(list.run(context)),
            Self::Show { disk } => Box::pin(async move { show(context, &disk).await }),
            Self::Tree { disk } => Box::pin(async move { tree(context, &disk).await }),
        };
        running.await
    }
}
