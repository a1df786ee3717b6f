//! The text forms of a snapshot.

use crate::output::bytes_text;
use crate::output::or_dash;
use crate::views::cells::legality;
use crate::views::cells::path_text;
use crate::views::cells::reference_text;
use crate::views::cells::time_text;
use crate::views::list::Fields;
use crate::views::list::Row;
use sdm_proto::wire::v1;

impl Row for v1::Snapshot {
    const HEADINGS: &'static [&'static str] = &[
        "NAME",
        "CREATED",
        "+FORMAT",
        ">SIZE",
        ">ALLOCATED",
        "+>LAYERS",
        "STATE",
        ">SHARED BY",
        "FROZEN",
        "!DESCRIPTION",
        "+ID",
    ];
    const EMPTY_TEXT: &'static str = "No snapshots found. Create one with: sdm snapshot create DISK NAME";

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            time_text(self.created_unix_ms),
            self.format.clone(),
            bytes_text(self.virtual_size),
            bytes_text(self.allocated_bytes),
            self.layers.to_string(),
            legality(self.legal, self.health.as_ref()),
            self.shared_by_count.to_string(),
            self.frozen.map_or("-", |frozen| if frozen { "yes" } else { "no" }).to_owned(),
            or_dash(&self.description),
            self.id.clone(),
        ]
    }
}

impl Fields for v1::Snapshot {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let sharers: Vec<_> = self.shared_by.iter().map(reference_text).collect();
        let frozen = self.frozen.map_or("-", |frozen| if frozen { "yes" } else { "no (crash-consistent)" });
        vec![
            ("name", self.name.clone()),
            ("id", self.id.clone()),
            ("disk", format!("{} ({})", self.disk, self.disk_id)),
            ("description", or_dash(&self.description)),
            ("created at", time_text(self.created_unix_ms)),
            ("created by", format!("txn {}", self.created_by)),
            ("format", self.format.clone()),
            ("size", format!("{} ({} bytes)", bytes_text(self.virtual_size), self.virtual_size)),
            ("allocated", bytes_text(self.allocated_bytes)),
            ("layers", self.layers.to_string()),
            ("state", legality(self.legal, self.health.as_ref())),
            ("guest frozen", frozen.to_owned()),
            ("shared by", or_dash(&sharers.join(", "))),
            ("volume", self.volume().to_owned()),
            ("path", path_text(&self.path)),
        ]
    }
}
