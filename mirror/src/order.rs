//! Orders the points that several manifests list. A clock may have been wrong, so their lists and sequences decide.

use sdm_proto::names::Name;
use sdm_proto::order::Manifest;
use sdm_proto::order::ManifestPoint;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// Each point once, oldest first.
pub fn ordered_points<'m>(manifests: impl IntoIterator<Item = &'m Manifest>) -> Vec<&'m ManifestPoint> {
    let mut left: BTreeMap<&Name, &ManifestPoint> = BTreeMap::new();
    let mut successors: BTreeMap<&Name, BTreeSet<&Name>> = BTreeMap::new();
    for manifest in manifests {
        for point in &manifest.points {
            // An older worker drops the sequence.
            let known = left.entry(&point.name).or_insert(point);
            if known.sequence.is_none() {
                *known = point;
            }
        }
        for (earlier, later) in manifest.points.iter().zip(manifest.points.iter().skip(1)) {
            successors.entry(&earlier.name).or_default().insert(&later.name);
        }
    }
    let mut ordered = Vec::new();
    loop {
        let is_last = |name: &Name| successors.get(name).into_iter().flatten().all(|later| !left.contains_key(later));
        let candidates = left.values().copied();
        let Some(newest) = candidates.max_by_key(|point| (is_last(&point.name), point.sequence, point.created_unix_ms))
        else {
            break;
        };
        left.remove(&newest.name);
        ordered.push(newest);
    }
    ordered.reverse();
    ordered
}
