//! Converts catalog rows to the volumes of an order.

use crate::tables::catalog::Volume;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::CatalogVolume;
use sdm_proto::order::Checksums;
use sdm_proto::order::FileHash;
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
    VolumeSpec::chain(rows.map(CatalogVolume::from), template, &uuids(shared))
}

pub(super) fn uuids(ids: &[VolumeId]) -> Vec<Uuid> {
    ids.iter().map(|id| id.uuid()).collect()
}
