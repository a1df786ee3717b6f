//! Converts catalog rows to the volumes of an order.

use crate::tables::catalog::Volume;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::CatalogVolume;
use sdm_proto::order::Checksums;
use sdm_proto::order::FileHash;
use sdm_proto::order::LayerName;
use sdm_proto::order::VolumeSpec;
use sdm_proto::ovirt::Uuid;

impl From<&Volume> for CatalogVolume {
    fn from(row: &Volume) -> Self {
        Self {
            volume: row.id.uuid(),
            format: row.format,
            parent: row.parent.map(VolumeId::uuid),
            virtual_size: row.virtual_size,
            file_bytes: row.file_size,
            allocated_bytes: row.allocated_bytes,
            preallocated: row.preallocated,
            illegal: !row.legal,
            recorded: Checksums { blake3: row.blake3.map(FileHash), digest: row.digest.map(FileHash) },
        }
    }
}

pub(super) fn catalog_volumes<'a>(rows: impl IntoIterator<Item = &'a Volume>) -> Vec<CatalogVolume> {
    rows.into_iter().map(CatalogVolume::from).collect()
}

/// A disk's chain, root first. `shared` volumes are linked into several directories.
pub fn placed_chain<'a>(
    rows: impl ExactSizeIterator<Item = &'a Volume>,
    template: bool,
    shared: &[VolumeId],
) -> Vec<VolumeSpec> {
    let rows: Vec<&Volume> = rows.collect();
    let mut specs = VolumeSpec::chain(rows.iter().copied().map(CatalogVolume::from), template, &uuids(shared));
    let disk = rows.last().map(|leaf| leaf.disk);
    for (spec, row) in specs.iter_mut().zip(rows) {
        spec.name = Some(match &row.snapshot {
            _ if Some(row.disk) != disk => LayerName::Borrowed,
            Some(snapshot) => {
                LayerName::Snapshot { name: snapshot.name.to_string(), created_unix_ms: snapshot.created_unix_ms }
            }
            None => LayerName::Unnamed,
        });
    }
    specs
}

pub(super) fn uuids(ids: &[VolumeId]) -> Vec<Uuid> {
    ids.iter().map(|id| id.uuid()).collect()
}
