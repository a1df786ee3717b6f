//! The subcommands of `sdm disk` and their dispatch.

use super::attach::AttachDisk;
use super::attach::DetachDisk;
use super::attach::ListAttachments;
use super::changes::DescribeDisk;
use super::changes::LabelDisk;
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
use super::nbd::ServeDisk;
use super::resolve::ResolveDisk;
use super::show::ListDisks;
use super::show::show;
use super::show::tree;
use super::verify::VerifyDisk;
use crate::commands::vm::DiskXml;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use clap::Subcommand;
use futures_util::future::LocalBoxFuture;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum DiskCommand {
    /// Create an empty disk
    Create(CreateDisk),
    /// Create a disk from an image file, a block device, standard input or a URL
    Import(ImportDisk),
    /// Export a disk to a file, a block device or standard output
    Export(ExportDisk),
    /// Serve a snapshot read-only over NBD, for nbdcopy, nbdfuse, qemu-img and guestfish
    Nbd(ServeDisk),
    /// Verify a disk's volumes against their recorded checksums
    Verify(VerifyDisk),
    /// Move a disk to another domain, also while a VM runs on it
    Move(MoveDisk),
    /// Copy a disk to a new, independent disk, optionally in another domain or format
    Copy(CopyDisk),
    /// Clone a disk or template within its domain, sharing read-only volumes where possible
    Clone(CloneDisk),
    /// Convert a disk to another format
    Convert(ConvertDisk),
    /// Make a linked clone independent by copying the data that it shares
    Flatten(FlattenDisk),
    /// Rename a disk
    Rename(RenameDisk),
    /// Set a disk's description
    Describe(DescribeDisk),
    /// Set or remove a disk's labels
    Label(LabelDisk),
    /// Grow a disk, also while a VM runs on it
    Resize(ResizeDisk),
    /// Commit or discard the overlay that another program put on a VM's disk
    Resolve(ResolveDisk),
    /// Attach a disk to a host
    Attach(AttachDisk),
    /// Detach a disk from a host
    Detach(DetachDisk),
    /// List disk attachments
    Attachments(ListAttachments),
    /// Print a disk's element for a libvirt definition
    Xml(DiskXml),
    /// Delete a disk
    Delete(DeleteDisk),
    /// List disks
    List(ListDisks),
    /// Show a disk with its volumes and snapshots
    Show {
        /// Disk name or id
        disk: String,
    },
    /// Show a disk's volume chain and the disks that share each volume
    Tree {
        /// Disk name or id
        disk: String,
    },
}

impl DiskCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let running: LocalBoxFuture<'_, _> = match self {
            Self::Create(create) => Box::pin(create.run(context)),
            Self::Import(import) => Box::pin(import.run(context)),
            Self::Export(export) => Box::pin(export.run(context)),
            Self::Nbd(nbd) => Box::pin(nbd.run(context)),
            Self::Verify(verify) => Box::pin(verify.run(context)),
            Self::Move(moving) => Box::pin(moving.run(context)),
            Self::Copy(copy) => Box::pin(copy.run(context)),
            Self::Clone(clone) => Box::pin(clone.run(context)),
            Self::Convert(convert) => Box::pin(convert.run(context)),
            Self::Flatten(flatten) => Box::pin(flatten.run(context)),
            Self::Rename(rename) => Box::pin(rename.run(context)),
            Self::Describe(describe) => Box::pin(describe.run(context)),
            Self::Label(label) => Box::pin(label.run(context)),
            Self::Resize(resize) => Box::pin(resize.run(context)),
            Self::Resolve(resolve) => Box::pin(resolve.run(context)),
            Self::Attach(attach) => Box::pin(attach.run(context)),
            Self::Detach(detach) => Box::pin(detach.run(context)),
            Self::Attachments(list) => Box::pin(list.run(context)),
            Self::Xml(xml) => Box::pin(xml.run(context)),
            Self::Delete(delete) => Box::pin(delete.run(context)),
            Self::List(list) => Box::pin(list.run(context)),
            Self::Show { disk } => Box::pin(async move { show(context, &disk).await }),
            Self::Tree { disk } => Box::pin(async move { tree(context, &disk).await }),
        };
        running.await
    }
}
