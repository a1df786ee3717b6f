//! Checks that all copies of a volume have the same bytes.

use super::extents::files_of;
use crate::history::Guarantee;
use crate::sim::clients::image;
use crate::sim::shared::Shared;
use sdm_proto::wire::v1;
use std::collections::BTreeMap;

/// Nothing may change these disks meanwhile.
pub async fn check(shared: &Shared, disks: &[v1::Disk]) {
    if let Err(why) = compare(shared, disks).await {
        shared.violated(Guarantee::Kept, why);
    }
}

async fn compare(shared: &Shared, disks: &[v1::Disk]) -> Result<(), String> {
    let view = shared.applied.newest();
    let mut seen = BTreeMap::new();
    for disk in disks.iter().filter(|disk| disk.volumes.iter().any(|volume| volume.users_count > 1)) {
        let (files, chain) = files_of(shared, view.as_ref().map(|view| &view.state), disk).await?;
        for volume in chain.iter().filter(|volume| volume.users_count > 1) {
            let hashes = image::hash_of(&files, volume).await?;
            let (first_hashes, first) = seen.entry(volume.id.clone()).or_insert((hashes.clone(), disk));
            if *first_hashes != hashes {
                return Err(format!(
                    "volume {} has other bytes in disk {} than in disk {}",
                    volume.id, disk.name, first.name
                ));
            }
            shared.coverage().add("copies-of-a-volume-compared", u64::from(first.domain != disk.domain));
        }
    }
    Ok(())
}
