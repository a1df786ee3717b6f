//! Renders a disk's volume chain for `sdm disk tree`.

use crate::output::Report;
use crate::output::bytes_text;
use crate::output::plural;
use crate::views::cells::reference_text;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::fmt::Write as _;

/// How many sharing disks a line lists by name.
const NAMED_MAX: usize = 4;

/// Prints as a tree in text, and as the disk in JSON.
#[derive(Serialize)]
#[serde(transparent)]
pub struct DiskTree(pub v1::Disk);

impl Report for DiskTree {
    fn text(&self) -> String {
        let Self(disk) = self;
        let kind = if disk.template { "template" } else { "disk" };
        let layers = plural(disk.volumes.len() as u64, "volume");
        let mut text =
            format!("{kind} {} on {} ({}, {layers})\n", disk.name, disk.domain, bytes_text(disk.virtual_size));
        for (depth, volume) in disk.volumes.iter().enumerate() {
            _ = writeln!(text, "{:indent$}`- {}", "", layer(volume, &disk.id), indent = depth * 3);
        }
        text
    }
}

fn layer(volume: &v1::Volume, disk: &str) -> String {
    // A volume frozen by another disk is that disk's snapshot, not this one's.
    let what = match (volume.snapshot.as_str(), volume.made_by.as_ref().filter(|creator| creator.id != disk)) {
        ("", _) => volume.role.clone(),
        (name, None) => format!("snapshot {name}"),
        (_, Some(creator)) if creator.name.is_empty() => "layer of a deleted disk".to_owned(),
        (name, Some(creator)) => format!("snapshot {name} of {}", creator.name),
    };
    let mut line = format!(
        "{}  {}  {what}  virtual size {}, allocated {}",
        volume.id,
        volume.format,
        bytes_text(volume.virtual_size),
        bytes_text(volume.allocated_bytes)
    );
    if volume.preallocated {
        line += ", preallocated";
    }
    if !volume.legal {
        line += ", ILLEGAL";
    }
    let others: Vec<_> = volume.users.iter().filter(|user| user.id != disk).collect();
    if !others.is_empty() {
        let named: Vec<_> = others.iter().take(NAMED_MAX).map(|user| reference_text(user)).collect();
        let all = usize::try_from(volume.users_count.saturating_sub(1)).unwrap_or(usize::MAX).max(others.len());
        let more = if all > named.len() { format!(" and {} more", all - named.len()) } else { String::new() };
        _ = write!(line, "  shared with {}{more}", named.join(", "));
    }
    line
}
