//! Decides which files a mirror may delete. That the replica lacks a point does not prove that the point has expired, so
//! the retention is applied to the mirror's own points.

use crate::order::ordered_points;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use sdm_proto::names::Name;
use sdm_proto::order::Manifest;
use sdm_proto::order::ManifestPoint;
use sdm_proto::values::retention::Keep;
use sdm_proto::wire::v1;
use std::collections::BTreeSet;

/// The length of `2026-12-24-020000`.
const TIME_BYTES: usize = 17;

/// A manifest that the mirror has and the replica no longer has.
pub struct OldManifest {
    pub path: String,
    pub manifest: Manifest,
}

/// What the mirror keeps although the replica has lost it.
#[derive(Default)]
pub struct LastCopies {
    pub points: BTreeSet<String>,
    pub files: BTreeSet<String>,
}

/// A point's name is its time in the replica's time zone.
fn local_seconds(point: &ManifestPoint) -> u64 {
    let from_name = || {
        let time = DateTime::strptime("%Y-%m-%d-%H%M%S", point.name.as_str().get(..TIME_BYTES)?).ok()?;
        u64::try_from(TimeZone::UTC.to_timestamp(time).ok()?.as_second()).ok()
    };
    from_name().unwrap_or(point.created_unix_ms / 1000)
}

fn has_disk(point: &v1::ReplicaPoint, disk: &Name) -> bool {
    point.disks.iter().any(|own| own == disk.as_str())
}

/// `current` has the manifests of the replica's points.
pub fn last_copies(replica: &v1::Replica, keep: Keep, current: &[Manifest], old: &[OldManifest]) -> LastCopies {
    let points = ordered_points(current.iter().chain(old.iter().map(|old| &old.manifest)));
    let times: Vec<u64> = points.iter().map(|point| local_seconds(point)).collect();
    let selected = points.iter().zip(keep.select(&times)).filter(|(_, is_kept)| *is_kept);
    let retained: BTreeSet<&Name> = selected.map(|(point, _)| &point.name).collect();
    let mut copies = LastCopies::default();
    for OldManifest { path, manifest } in old {
        let last = last_point_of_lost_disk(replica, &manifest.disk, &points, old);
        for point in &manifest.points {
            let own = replica.points.iter().find(|own| own.name == point.name.as_str());
            let is_wanted =
                retained.contains(&point.name) || last == Some(&point.name) || own.is_some_and(|own| own.held);
            if is_wanted && !own.is_some_and(|own| has_disk(own, &manifest.disk)) {
                copies.points.insert(point.name.to_string());
                copies.files.extend(files_of(path, manifest));
            }
        }
    }
    copies
}

/// The last backup of a disk does not expire while the replica is meant to copy that disk.
fn last_point_of_lost_disk<'p>(
    replica: &v1::Replica,
    disk: &Name,
    points: &[&'p ManifestPoint],
    old: &[OldManifest],
) -> Option<&'p Name> {
    let is_wanted = replica.disks.iter().any(|own| own.source == disk.as_str() && own.standing != "dropped");
    if !is_wanted || replica.points.iter().any(|point| has_disk(point, disk)) {
        return None;
    }
    let listed: Vec<&ManifestPoint> =
        old.iter().filter(|old| old.manifest.disk == *disk).flat_map(|old| &old.manifest.points).collect();
    points.iter().map(|point| &point.name).rfind(|name| listed.iter().any(|point| point.name == **name))
}

fn files_of(path: &str, manifest: &Manifest) -> Vec<String> {
    let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
    let volumes = manifest.files.iter().filter_map(|file| file.name.as_ref());
    let names = volumes.chain(manifest.points.iter().filter_map(|point| point.vm_file.as_ref()));
    names.map(|name| format!("{directory}/{name}")).chain([path.to_owned()]).collect()
}
