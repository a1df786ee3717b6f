//! Reads the sizes of leaves while guests may be writing them. It takes no image lock, which could keep a guest from
//! starting, and reads no qcow2 table, which a running QEMU keeps inconsistent on storage.

use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::StorageError;
use sdm_host_io::order::LeafFile;
use sdm_host_io::order::LeafSizes;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::volume::qcow2;

pub(super) fn leaf_sizes(leaf: &LeafFile, file: &dyn DomainFile) -> Result<LeafSizes, StorageError> {
    let stat = file.stat()?;
    let virtual_bytes = match leaf.format {
        // A guest controls every byte of a raw volume, so none is read.
        VolumeFormat::Raw => stat.bytes,
        VolumeFormat::Qcow2 => qcow2::read_virtual_bytes(file)?.unwrap_or_default(),
    };
    Ok(LeafSizes {
        volume: leaf.volume,
        virtual_bytes,
        file_bytes: stat.bytes,
        allocated_bytes: stat.allocated_bytes,
        cluster_bytes: None,
    })
}
