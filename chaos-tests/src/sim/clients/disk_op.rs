//! The disk operations of the simulation, each with its gRPC request and its form in the history.

use super::guest::Content;
use sdm_client::Link;
use sdm_client::services::disks;
use sdm_client::services::garbage;
use sdm_client::services::snapshots;
use sdm_client::services::volumes;
use sdm_proto::wire::v1;
use serde_json::Value;
use serde_json::json;
use tonic::Response;
use tonic::Status;

/// Small, but larger than one unit of a copy, so that a checkpoint can fall in the middle.
pub const DISK_BYTES: u64 = 1280 << 10;

pub const GROWTH_BYTES: u64 = 256 << 10;

/// With block domains, so that a raw disk needs another extent.
pub const BLOCK_GROWTH_BYTES: u64 = 896 << 10;

/// The name prefix of disks that all clients change.
const COMMON: &str = "common-";

pub fn common(number: usize) -> String {
    format!("{COMMON}{number}")
}

pub fn is_common(disk: &str) -> bool {
    disk.starts_with(COMMON)
}

/// The outcome of a request, as far as the client knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    Committed,
    /// Refused or aborted with this reason code. Nothing changed.
    Failed(String),
    Unknown(String),
}

#[derive(Clone, Debug)]
pub enum Op {
    Create {
        name: String,
        domain: String,
        qcow2: bool,
    },
    /// Of a raw image.
    Import {
        name: String,
        domain: String,
        content: Content,
        size_unknown: bool,
    },
    Export {
        disk: String,
        qcow2: bool,
    },
    Copy {
        disk: String,
        name: String,
        domain: String,
    },
    /// A linked clone in the same domain.
    Clone {
        disk: String,
        name: String,
        domain: String,
    },
    Flatten {
        disk: String,
    },
    Convert {
        disk: String,
        qcow2: bool,
    },
    Delete {
        disk: String,
    },
    Restore {
        disk: String,
    },
    Move {
        disk: String,
        to: String,
        keep_sharing: bool,
    },
    Rename {
        disk: String,
        name: String,
    },
    Grow {
        disk: String,
        bytes: u64,
    },
    Snapshot {
        disk: String,
        name: String,
    },
    DeleteSnapshot {
        disk: String,
        name: String,
        in_place: bool,
    },
    /// Reverts to a snapshot and discards newer ones.
    Revert {
        disk: String,
        name: String,
    },
    Accept {
        disk: String,
        volume: String,
    },
}

fn format(qcow2: bool) -> i32 {
    if qcow2 { v1::DiskFormat::Qcow2.into() } else { v1::DiskFormat::Raw.into() }
}

impl Op {
    /// The operation's name in the history.
    pub fn as_str(&self) -> &'static str {
        match self {
            Op::Create { .. } => "create",
            Op::Import { .. } => "import",
            Op::Export { .. } => "export",
            Op::Copy { .. } => "copy",
            Op::Clone { .. } => "clone",
            Op::Flatten { .. } => "flatten",
            Op::Convert { .. } => "convert",
            Op::Delete { .. } => "delete",
            Op::Restore { .. } => "restore",
            Op::Move { .. } => "move",
            Op::Rename { .. } => "rename",
            Op::Grow { .. } => "grow",
            Op::Snapshot { .. } => "snapshot",
            Op::DeleteSnapshot { .. } => "merge",
            Op::Revert { .. } => "revert",
            Op::Accept { .. } => "accept",
        }
    }

    /// The disk whose catalog entry the operation changes.
    pub fn disk(&self) -> &str {
        match self {
            Op::Create { name, .. } | Op::Import { name, .. } | Op::Copy { name, .. } | Op::Clone { name, .. } => name,
            Op::Delete { disk }
            | Op::Flatten { disk }
            | Op::Convert { disk, .. }
            | Op::Restore { disk }
            | Op::Move { disk, .. }
            | Op::Rename { disk, .. }
            | Op::Grow { disk, .. }
            | Op::Export { disk, .. }
            | Op::Snapshot { disk, .. }
            | Op::DeleteSnapshot { disk, .. }
            | Op::Accept { disk, .. }
            | Op::Revert { disk, .. } => disk,
        }
    }

    /// The names that may refer to another disk, or to none, afterwards.
    pub fn names(&self) -> Vec<&str> {
        match self {
            Op::Rename { disk, name } => vec![disk, name],
            _ => vec![self.disk()],
        }
    }

    /// The coverage point for a committed operation.
    pub fn done(&self) -> &'static str {
        match self {
            Op::DeleteSnapshot { in_place: true, .. } => "did-merge-in-place",
            Op::Create { .. } => "did-create",
            Op::Import { .. } => "did-import",
            Op::Export { .. } => "did-export",
            Op::Copy { .. } => "did-copy",
            Op::Clone { .. } => "did-clone",
            Op::Flatten { .. } => "did-flatten",
            Op::Convert { .. } => "did-convert",
            Op::Delete { .. } => "did-delete",
            Op::Restore { .. } => "did-restore",
            Op::Move { keep_sharing: true, .. } => "did-relocate",
            Op::Move { .. } => "did-move",
            Op::Rename { .. } => "did-rename",
            Op::Grow { .. } => "did-grow",
            Op::Snapshot { .. } => "did-snapshot",
            Op::DeleteSnapshot { .. } => "did-merge",
            Op::Revert { .. } => "did-revert",
            Op::Accept { .. } => "did-accept",
        }
    }

    /// The operation's arguments in the history.
    pub fn requested(&self, id: &str) -> Value {
        match self {
            Op::Create { domain, .. } | Op::Import { domain, .. } => json!({ "id": id, "domain": domain }),
            Op::Copy { disk, domain, .. } | Op::Clone { disk, domain, .. } => {
                json!({ "id": id, "of": disk, "domain": domain })
            }
            Op::Convert { qcow2, .. } | Op::Export { qcow2, .. } => json!({ "id": id, "qcow2": qcow2 }),
            Op::Delete { .. } | Op::Restore { .. } | Op::Grow { .. } | Op::Flatten { .. } => json!({ "id": id }),
            Op::Accept { volume, .. } => json!({ "id": id, "volume": volume }),
            Op::Move { to, .. } => json!({ "id": id, "to": to }),
            Op::Rename { name, .. } => json!({ "id": id, "to": name }),
            Op::DeleteSnapshot { name, in_place, .. } => json!({ "id": id, "snapshot": name, "in_place": in_place }),
            Op::Snapshot { name, .. } | Op::Revert { name, .. } => json!({ "id": id, "snapshot": name }),
        }
    }

    pub async fn ask(
        self,
        channel: Link,
        header: Option<v1::MutationHeader>,
    ) -> Result<Response<Option<v1::Transaction>>, Status> {
        let transaction = match self {
            Op::Create { name, domain, qcow2 } => {
                let (size, format) = (DISK_BYTES, format(qcow2));
                let request = v1::CreateDiskRequest { header, name, domain, size, format, ..Default::default() };
                disks(channel).create_disk(request).await?.into_inner().transaction
            }
            Op::Import { name, domain, content, size_unknown } => {
                let (file_size, format) = (if size_unknown { 0 } else { content.bytes() }, format(false));
                let request = v1::ImportDiskRequest {
                    header,
                    name,
                    domain,
                    format,
                    file_size,
                    size_unknown,
                    ..Default::default()
                };
                disks(channel).import_disk(request).await?.into_inner().transaction
            }
            Op::Export { disk, qcow2 } => {
                let request = v1::ExportDiskRequest { header, disk, format: format(qcow2), ..Default::default() };
                disks(channel).export_disk(request).await?.into_inner().transaction
            }
            Op::Copy { disk, name, domain } => {
                let to_domain = domain;
                let request =
                    v1::CopyDiskRequest { header, disk, name, to_domain, collapse: true, ..Default::default() };
                disks(channel).copy_disk(request).await?.into_inner().transaction
            }
            Op::Clone { disk, name, .. } => {
                let kind = v1::CloneKind::Linked.into();
                let request = v1::CloneDiskRequest { header, disk, name, kind, ..Default::default() };
                disks(channel).clone_disk(request).await?.into_inner().transaction
            }
            Op::Flatten { disk } => {
                disks(channel).flatten_disk(v1::FlattenDiskRequest { header, disk }).await?.into_inner().transaction
            }
            Op::Convert { disk, qcow2 } => {
                let request = v1::ConvertDiskRequest { header, disk, format: format(qcow2), preallocate: false };
                disks(channel).convert_disk(request).await?.into_inner().transaction
            }
            Op::Delete { disk } => {
                disks(channel).delete_disk(v1::DeleteDiskRequest { header, disk }).await?.into_inner().transaction
            }
            Op::Restore { disk } => {
                let request = v1::RestoreTrashRequest { header, id: disk, name: String::new() };
                garbage(channel).restore_trash(request).await?.into_inner().transaction
            }
            Op::Move { disk, to, keep_sharing } => {
                let request = v1::MoveDiskRequest { header, disk, to_domain: to, keep_sharing };
                disks(channel).move_disk(request).await?.into_inner().transaction
            }
            Op::Rename { disk, name } => {
                let request = v1::RenameDiskRequest { header, disk, name };
                disks(channel).rename_disk(request).await?.into_inner().transaction
            }
            Op::Grow { disk, bytes } => {
                let request = v1::ResizeDiskRequest { header, disk, size: 0, grow_by: bytes };
                disks(channel).resize_disk(request).await?.into_inner().transaction
            }
            Op::Snapshot { disk, name } => {
                let request = v1::CreateSnapshotRequest { header, disk, name, ..Default::default() };
                snapshots(channel).create_snapshot(request).await?.into_inner().transaction
            }
            Op::DeleteSnapshot { disk, name, in_place } => {
                let request = v1::DeleteSnapshotRequest { header, disk, snapshot: name, in_place };
                snapshots(channel).delete_snapshot(request).await?.into_inner().transaction
            }
            Op::Revert { disk, name } => {
                let request = v1::RevertSnapshotRequest { header, disk, snapshot: name, discard_newer: true };
                snapshots(channel).revert_snapshot(request).await?.into_inner().transaction
            }
            Op::Accept { volume, .. } => {
                let header = header.map(|header| v1::MutationHeader { reason: "simulated".to_owned(), ..header });
                volumes(channel)
                    .accept_volume(v1::AcceptVolumeRequest { header, volume })
                    .await?
                    .into_inner()
                    .transaction
            }
        };
        Ok(Response::new(transaction))
    }
}
