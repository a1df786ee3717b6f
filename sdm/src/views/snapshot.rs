//! Table and JSON forms of a snapshot.

use super::list::Fields;
use super::list::Row;
use super::volume::ReferenceView;
use crate::output::bytes_text;
use crate::output::or_dash;
use crate::output::utc_text;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
pub struct SnapshotView {
    /// Permanent.
    pub id: String,
    /// The volume that holds the snapshot now.
    volume_id: String,
    /// Unique within the disk.
    pub name: String,
    description: String,
    disk_id: String,
    pub disk: String,
    created_ms: u64,
    /// Unix milliseconds; 0 if no longer known.
    created_unix_ms: u64,
    /// The same time as RFC 3339 in UTC; null if no longer known.
    created_at: Option<String>,
    created_by: String,
    format: String,
    pub virtual_size: u64,
    allocated_bytes: u64,
    legal: bool,
    layers: u32,
    /// Other disks that use its volume; at most 100.
    shared_by: Vec<ReferenceView>,
    shared_by_count: u64,
    path: String,
    /// Whether the guest's file systems were frozen; null if no VM wrote the disk, or if that was not recorded.
    frozen: Option<bool>,
}

impl From<v1::Snapshot> for SnapshotView {
    fn from(snapshot: v1::Snapshot) -> Self {
        Self {
            // A member of the first release has only one id.
            volume_id: if snapshot.volume_id.is_empty() { snapshot.id.clone() } else { snapshot.volume_id },
            id: snapshot.id,
            name: snapshot.name,
            description: snapshot.description,
            disk_id: snapshot.disk_id,
            disk: snapshot.disk,
            created_ms: snapshot.created_ms,
            created_unix_ms: snapshot.created_unix_ms,
            created_at: Some(snapshot.created_unix_ms).filter(|ms| *ms > 0).map(utc_text),
            created_by: snapshot.created_by,
            format: snapshot.format,
            virtual_size: snapshot.virtual_size,
            allocated_bytes: snapshot.allocated_bytes,
            legal: snapshot.legal,
            layers: snapshot.layers,
            shared_by: snapshot.shared_by.into_iter().map(ReferenceView::from).collect(),
            shared_by_count: snapshot.shared_by_count,
            path: snapshot.path,
            frozen: snapshot.frozen,
        }
    }
}

impl Row for SnapshotView {
    const HEADINGS: &'static [&'static str] = &[
        "NAME",
        "CREATED",
        "FORMAT",
        ">SIZE",
        ">ALLOCATED",
        ">LAYERS",
        "STATE",
        ">SHARED BY",
        "FROZEN",
        "DESCRIPTION",
        "ID",
    ];
    const EMPTY_TEXT: &'static str = "No snapshots found. Create one with: sdm snapshot create DISK NAME";

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            or_dash(self.created_at.as_deref().unwrap_or_default()),
            self.format.clone(),
            bytes_text(self.virtual_size),
            bytes_text(self.allocated_bytes),
            self.layers.to_string(),
            if self.legal { "legal" } else { "illegal" }.to_owned(),
            self.shared_by_count.to_string(),
            self.frozen.map_or("-", |frozen| if frozen { "yes" } else { "no" }).to_owned(),
            or_dash(&self.description),
            self.id.clone(),
        ]
    }
}

impl Fields for SnapshotView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let sharers: Vec<_> = self.shared_by.iter().map(ReferenceView::label).collect();
        let frozen = self.frozen.map_or("-", |frozen| if frozen { "yes" } else { "no (crash-consistent)" });
        vec![
            ("name", self.name.clone()),
            ("id", self.id.clone()),
            ("disk", format!("{} ({})", self.disk, self.disk_id)),
            ("description", or_dash(&self.description)),
            ("created at", or_dash(self.created_at.as_deref().unwrap_or_default())),
            ("created by", format!("txn {}", self.created_by)),
            ("format", self.format.clone()),
            ("size", format!("{} ({} bytes)", bytes_text(self.virtual_size), self.virtual_size)),
            ("allocated", bytes_text(self.allocated_bytes)),
            ("layers", self.layers.to_string()),
            ("state", if self.legal { "legal" } else { "illegal" }.to_owned()),
            ("guest frozen", frozen.to_owned()),
            ("shared by", or_dash(&sharers.join(", "))),
            ("volume", self.volume_id.clone()),
            ("path", self.path.clone()),
        ]
    }
}
