//! The text form of a volume with all its locations.

use crate::output::Report;
use crate::output::Table;
use crate::output::bytes_text;
use crate::output::one_line;
use crate::output::or_dash;
use crate::views::cells::health_fields;
use crate::views::cells::legality;
use crate::views::cells::path_text;
use crate::views::cells::reference_text;
use crate::views::list::fields_text;
use sdm_proto::wire::v1;

fn state_text(volume: &v1::Volume) -> String {
    match (volume.legal, volume.illegal_because.as_str()) {
        (true, _) => legality(true, volume.health.as_ref()),
        (false, "") => "illegal (cannot be used)".to_owned(),
        (false, why) => format!("illegal (cannot be used): {}", one_line(why)),
    }
}

impl Report for v1::GetVolumeResponse {
    fn text(&self) -> String {
        let volume = self.volume.clone().unwrap_or_default();
        let mut fields = vec![
            ("volume", volume.id.clone()),
            ("state", state_text(&volume)),
            ("role", volume.role.clone()),
            ("snapshot", or_dash(&volume.snapshot)),
            ("format", format!("{}{}", volume.format, if volume.preallocated { ", preallocated" } else { "" })),
            ("size", format!("{} ({} bytes)", bytes_text(volume.virtual_size), volume.virtual_size)),
            (
                "file",
                format!("length {}, allocated {}", bytes_text(volume.file_size), bytes_text(volume.allocated_bytes)),
            ),
            ("parent", or_dash(&volume.parent_id)),
            ("created by", volume.made_by.as_ref().map_or_else(|| "-".to_owned(), reference_text)),
            ("digest", or_dash(&volume.digest)),
            ("blake3", or_dash(&volume.blake3)),
        ];
        fields.extend(health_fields(volume.health.as_ref()));
        if !volume.pending_merge.is_empty() {
            fields.push(("deleted snapshot", format!("its merge {}", volume.pending_merge)));
        }
        let mut table = Table::new(&["DISK", "DOMAIN", "OVIRT METADATA", "!PATH"]);
        for place in &self.places {
            let disk = place.disk.as_ref().map_or_else(|| "-".to_owned(), reference_text);
            let view = if place.projection_pending { "being written" } else { "up to date" };
            table.row([disk, place.domain.clone(), view.to_owned(), path_text(&place.path)]);
        }
        fields_text(&fields) + &table.render()
    }
}
