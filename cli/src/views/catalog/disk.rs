//! The text forms of a disk and its volumes.

use crate::output::Report;
use crate::output::Table;
use crate::output::bytes_text;
use crate::output::or_dash;
use crate::views::cells::health_fields;
use crate::views::cells::health_word;
use crate::views::cells::labels_text;
use crate::views::cells::legality;
use crate::views::cells::path_text;
use crate::views::cells::reference_text;
use crate::views::cells::time_text;
use crate::views::list::Row;
use crate::views::list::fields_text;
use crate::views::list::unless_empty;
use sdm_proto::ovirt::DiskType;
use sdm_proto::wire::v1;

/// The KIND column of a disk with this DISKTYPE.
pub(in crate::views) fn disk_kind(template: bool, disk_type: &str) -> &'static str {
    match DiskType::from_code(disk_type) {
        _ if template => "template",
        DiskType::Iso => "iso",
        DiskType::MemoryDump | DiskType::MemoryMetadata => "memory",
        DiskType::OvfStore => "ovf-store",
        DiskType::Scratch => "scratch",
        _ => "disk",
    }
}

pub fn allocated_bytes(disk: &v1::Disk) -> u64 {
    disk.volumes.iter().map(|volume| volume.allocated_bytes).fold(0, u64::saturating_add)
}

impl Row for v1::Disk {
    const HEADINGS: &'static [&'static str] =
        &["NAME", "KIND", "DOMAIN", "FORMAT", ">SIZE", ">ALLOCATED", "+>VOLUMES", "STATE", "HEALTH", "+CREATED", "+ID"];
    const EMPTY_TEXT: &'static str = "No disks or templates found.\nCreate a disk with: sdm disk create NAME \
        --domain DOMAIN --size 40GiB\nCreate a template with: sdm template make DISK NAME";

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            disk_kind(self.template, &self.ovirt_type).to_owned(),
            self.domain.clone(),
            self.format.clone(),
            bytes_text(self.virtual_size),
            bytes_text(allocated_bytes(self)),
            self.volumes.len().to_string(),
            if self.is_legal() && self.foreign_chain.is_some() {
                "foreign-chain".to_owned()
            } else {
                legality(self.is_legal(), self.health.as_ref())
            },
            health_word(self.health.as_ref()),
            time_text(self.created_unix_ms),
            self.id.clone(),
        ]
    }
}

impl Report for v1::Disk {
    fn text(&self) -> String {
        let snapshots: Vec<_> = self.snapshots.iter().map(|snapshot| snapshot.name.as_str()).collect();
        let mut sharers: Vec<_> = self.shares_with.iter().map(reference_text).collect();
        if self.shares_with_count > sharers.len() as u64 {
            sharers.push(format!("{} more", self.shares_with_count - sharers.len() as u64));
        }
        let host = |at: &v1::Attachment| format!("{} ({}, {})", at.worker, at.access().name(), at.state);
        let hosts: Vec<_> = self.attachments.iter().map(host).collect();
        let leaf = self.volumes.iter().find(|volume| volume.role == "leaf");
        let mut fields = vec![
            ("name", self.name.clone()),
            ("id", self.id.clone()),
            ("domain", format!("{} ({})", self.domain, self.domain_id)),
            ("format", self.format.clone()),
            ("size", format!("{} ({} bytes)", bytes_text(self.virtual_size), self.virtual_size)),
            ("state", legality(self.is_legal(), self.health.as_ref())),
            ("placement", self.placement_id.clone()),
            ("path", path_text(&self.path)),
            ("image file", or_dash(leaf.map_or("", |leaf| &leaf.path))),
            ("kind", disk_kind(self.template, &self.ovirt_type).to_owned()),
            ("description", or_dash(&self.description)),
            ("labels", labels_text(&self.labels)),
            ("snapshots", or_dash(&snapshots.join(", "))),
            ("shares with", or_dash(&sharers.join(", "))),
            ("attached to", or_dash(&hosts.join(", "))),
            ("oVirt metadata", if self.projection_pending { "being written" } else { "up to date" }.to_owned()),
            ("created", time_text(self.created_unix_ms)),
            ("created by", format!("txn {}", self.created_by)),
        ];
        fields.extend(health_fields(self.health.as_ref()));
        if let Some(chain) = &self.foreign_chain {
            let layers = [&chain.volumes[..], &chain.overlays].concat().join(", ");
            fields.push(("foreign chain", format!("{} (VM {} on {})", or_dash(&layers), chain.vm, chain.worker)));
        }
        fields.extend(unless_empty("name in oVirt", &self.ovirt_alias));
        for volume in self.volumes.iter().filter(|volume| !volume.pending_merge.is_empty()) {
            fields.push(("deleted snapshot", format!("the merge of {} {}", volume.id, volume.pending_merge)));
        }
        let mut table = Table::new(&[
            "VOLUME",
            "FORMAT",
            ">SIZE",
            "+>FILE",
            ">ALLOCATED",
            "ROLE",
            "SNAPSHOT",
            "STATE",
            "+PARENT",
            "+DIGEST",
        ]);
        for volume in &self.volumes {
            table.row([
                volume.id.clone(),
                volume.format.clone(),
                bytes_text(volume.virtual_size),
                bytes_text(volume.file_size),
                bytes_text(volume.allocated_bytes),
                volume.role.clone(),
                or_dash(&volume.snapshot),
                legality(volume.legal, volume.health.as_ref()),
                or_dash(&volume.parent_id),
                or_dash(&volume.digest),
            ]);
        }
        fields_text(&fields) + &table.render()
    }
}
