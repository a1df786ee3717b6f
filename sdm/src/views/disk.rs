//! Table and JSON forms of a disk and its volumes.

use super::AttachmentView;
use super::SnapshotView;
use super::list::Row;
use super::list::fields_text;
use super::volume::ReferenceView;
use super::volume::VolumeView;
use crate::output::Report;
use crate::output::Table;
use crate::output::bytes_text;
use crate::output::or_dash;
use crate::output::utc_text;
use sdm_proto::ovirt::DiskType;
use sdm_proto::wire::v1;
use sdm_state::tables::labels::Labels;
use sdm_state::tables::labels::labels_text;
use serde::Serialize;

#[derive(Serialize)]
pub struct DiskView {
    pub id: String,
    pub name: String,
    pub domain_id: String,
    pub domain: String,
    /// The directory that holds the disk's chain.
    pub placement_id: String,
    /// Format of the leaf: raw or qcow2.
    pub format: String,
    /// What a virtual machine sees, in bytes.
    pub virtual_size: u64,
    /// Whether all its volumes are legal.
    pub legal: bool,
    /// Root of the chain first.
    pub volumes: Vec<VolumeView>,
    pub created_by: String,
    pub path: String,
    pub description: String,
    pub labels: Labels,
    pub template: bool,
    /// DISKTYPE of a disk that oVirt created; null for any other.
    pub ovirt_type: Option<String>,
    /// That disk's name in oVirt; null if it had none or was renamed.
    pub ovirt_alias: Option<String>,
    /// Cluster clock, milliseconds.
    pub created_ms: u64,
    /// Wall clock, milliseconds since 1970; 0 when not known.
    pub created_unix_ms: u64,
    /// The same in UTC, RFC 3339 to seconds; null when not known.
    pub created_at: Option<String>,
    /// Its own snapshots, oldest first.
    pub snapshots: Vec<SnapshotView>,
    /// Other disks that use volumes of its chain; at most 100.
    pub shares_with: Vec<ReferenceView>,
    /// The total number of such disks.
    pub shares_with_count: u64,
    /// Whether the disk's oVirt metadata is being rewritten.
    pub projection_pending: bool,
    pub attachments: Vec<AttachmentView>,
    /// The chain that another program gave a VM; null if there is none to resolve.
    pub foreign_chain: Option<ForeignChainView>,
}

/// See `ForeignChain` in the API.
#[derive(Serialize)]
pub struct ForeignChainView {
    pub vm: String,
    pub worker: String,
    pub volumes: Vec<String>,
    pub overlays: Vec<String>,
    pub at_end: bool,
}

impl From<v1::Disk> for DiskView {
    fn from(disk: v1::Disk) -> Self {
        Self {
            id: disk.id,
            name: disk.name,
            domain_id: disk.domain_id,
            domain: disk.domain,
            placement_id: disk.placement_id,
            format: disk.format,
            virtual_size: disk.virtual_size,
            legal: disk.volumes.iter().all(|volume| volume.legal),
            volumes: disk.volumes.into_iter().map(VolumeView::from).collect(),
            created_by: disk.created_by,
            path: disk.path,
            description: disk.description,
            labels: disk.labels.into_iter().collect(),
            template: disk.template,
            ovirt_type: Some(disk.ovirt_type).filter(|code| !code.is_empty()),
            ovirt_alias: Some(disk.ovirt_alias).filter(|alias| !alias.is_empty()),
            created_ms: disk.created_ms,
            created_unix_ms: disk.created_unix_ms,
            created_at: Some(disk.created_unix_ms).filter(|ms| *ms > 0).map(utc_text),
            snapshots: disk.snapshots.into_iter().map(SnapshotView::from).collect(),
            shares_with: disk.shares_with.into_iter().map(ReferenceView::from).collect(),
            shares_with_count: disk.shares_with_count,
            projection_pending: disk.projection_pending,
            attachments: disk.attachments.into_iter().map(AttachmentView::from).collect(),
            foreign_chain: disk.foreign_chain.map(|v1::ForeignChain { vm, worker, volumes, overlays, at_end }| {
                ForeignChainView { vm, worker, volumes, overlays, at_end }
            }),
        }
    }
}

fn legality(legal: bool) -> String {
    if legal { "legal" } else { "illegal" }.to_owned()
}

/// The KIND column of a disk with this DISKTYPE.
pub(super) fn disk_kind(template: bool, disk_type: &str) -> &'static str {
    match DiskType::from_code(disk_type) {
        _ if template => "template",
        DiskType::Iso => "iso",
        DiskType::MemoryDump | DiskType::MemoryMetadata => "memory",
        DiskType::OvfStore => "ovf-store",
        DiskType::Scratch => "scratch",
        _ => "disk",
    }
}

impl DiskView {
    fn kind(&self) -> &'static str {
        disk_kind(self.template, self.ovirt_type.as_deref().unwrap_or_default())
    }

    pub fn allocated_bytes(&self) -> u64 {
        self.volumes.iter().map(|volume| volume.allocated_bytes).fold(0, u64::saturating_add)
    }
}

impl Row for DiskView {
    const HEADINGS: &'static [&'static str] =
        &["NAME", "KIND", "DOMAIN", "FORMAT", ">SIZE", ">ALLOCATED", ">VOLUMES", "STATE", "CREATED", "ID"];
    const EMPTY_TEXT: &'static str = "No disks or templates found.\nCreate a disk with: sdm disk create NAME \
        --domain DOMAIN --size 40GiB\nCreate a template with: sdm template make DISK NAME";

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.kind().to_owned(),
            self.domain.clone(),
            self.format.clone(),
            bytes_text(self.virtual_size),
            bytes_text(self.allocated_bytes()),
            self.volumes.len().to_string(),
            if self.legal && self.foreign_chain.is_some() { "foreign-chain".to_owned() } else { legality(self.legal) },
            or_dash(self.created_at.as_deref().unwrap_or_default()),
            self.id.clone(),
        ]
    }
}

impl Report for DiskView {
    fn text(&self) -> String {
        let snapshots: Vec<_> = self.snapshots.iter().map(|snapshot| snapshot.name.as_str()).collect();
        let mut sharers: Vec<_> = self.shares_with.iter().map(ReferenceView::label).collect();
        if self.shares_with_count > sharers.len() as u64 {
            sharers.push(format!("{} more", self.shares_with_count - sharers.len() as u64));
        }
        let host = |at: &AttachmentView| format!("{} ({}, {})", at.worker, at.access, at.state);
        let hosts: Vec<_> = self.attachments.iter().map(host).collect();
        let leaf = self.volumes.iter().find(|volume| volume.role == "leaf");
        let mut fields = vec![
            ("name", self.name.clone()),
            ("id", self.id.clone()),
            ("domain", format!("{} ({})", self.domain, self.domain_id)),
            ("format", self.format.clone()),
            ("size", format!("{} ({} bytes)", bytes_text(self.virtual_size), self.virtual_size)),
            ("state", legality(self.legal)),
            ("placement", self.placement_id.clone()),
            ("path", self.path.clone()),
            ("image file", or_dash(leaf.map_or("", |leaf| &leaf.path))),
            ("kind", self.kind().to_owned()),
            ("description", or_dash(&self.description)),
            ("labels", or_dash(&labels_text(&self.labels))),
            ("snapshots", or_dash(&snapshots.join(", "))),
            ("shares with", or_dash(&sharers.join(", "))),
            ("attached to", or_dash(&hosts.join(", "))),
            ("oVirt metadata", if self.projection_pending { "being written" } else { "up to date" }.to_owned()),
            ("created", or_dash(self.created_at.as_deref().unwrap_or_default())),
            ("created by", format!("txn {}", self.created_by)),
        ];
        fields.extend(self.foreign_chain.as_ref().map(|chain| {
            let layers = [&chain.volumes[..], &chain.overlays].concat().join(", ");
            ("foreign chain", format!("{} (VM {} on {})", or_dash(&layers), chain.vm, chain.worker))
        }));
        fields.extend(self.ovirt_alias.clone().map(|alias| ("name in oVirt", alias)));
        let mut table = Table::new(&[
            "VOLUME",
            "FORMAT",
            ">SIZE",
            ">FILE",
            ">ALLOCATED",
            "ROLE",
            "SNAPSHOT",
            "STATE",
            "PARENT",
            "DIGEST",
        ]);
        for volume in &self.volumes {
            table.row([
                volume.id.clone(),
                volume.format.clone(),
                bytes_text(volume.virtual_size),
                bytes_text(volume.file_size),
                bytes_text(volume.allocated_bytes),
                volume.role.clone(),
                or_dash(volume.snapshot.as_deref().unwrap_or_default()),
                if volume.legal { "legal" } else { "illegal" }.to_owned(),
                or_dash(volume.parent_id.as_deref().unwrap_or_default()),
                or_dash(volume.digest.as_deref().unwrap_or_default()),
            ]);
        }
        fields_text(&fields) + &table.render()
    }
}
