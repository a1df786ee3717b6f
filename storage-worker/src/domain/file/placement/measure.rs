//! Reads the sizes of leaves while guests may be writing them. It takes no image lock, which could keep a guest from
//! starting, and reads no qcow2 table, which a running QEMU keeps inconsistent on storage.

use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::OpenHow;
use crate::driver::Storage;
use crate::order::LeafFile;
use crate::order::LeafSizes;
use crate::order::MeasureLeaves;
use crate::order::VolumeFormat;
use crate::volume::qcow2;

use crate::domain::DomainError;
use crate::domain::file::open::Domain;

/// Omits a leaf that cannot be read, so that it does not hold up the others. A domain check reports it.
pub async fn measure_leaves<S: Storage>(storage: &S, order: &MeasureLeaves) -> Result<Vec<LeafSizes>, DomainError> {
    let domain = Domain::open(storage, &order.domain).await?;
    let mut found = Vec::new();
    for leaf in &order.leaves {
        match measure(&domain, leaf).await {
            Ok(sizes) => found.push(sizes),
            Err(error) => tracing::debug!(volume = %leaf.volume, %error, "cannot measure a volume"),
        }
    }
    Ok(found)
}

async fn measure<D: DomainDriver>(domain: &Domain<D>, leaf: &LeafFile) -> Result<LeafSizes, DomainError> {
    let path = domain.image(&leaf.placement.to_string())?.join(&leaf.volume.to_string())?;
    let file = domain.driver().open(&path, OpenHow::READ_LIVE_VOLUME).await?;
    let stat = file.stat()?;
    let virtual_bytes = match leaf.format {
        // A guest controls every byte of a raw volume, so none is read.
        VolumeFormat::Raw => stat.bytes,
        VolumeFormat::Qcow2 => {
            let mut head = [0; 32];
            let read = file.read_at(&mut head, 0)?;
            head.get(..read).and_then(qcow2::virtual_bytes_in).unwrap_or_default()
        }
    };
    Ok(LeafSizes { volume: leaf.volume, virtual_bytes, file_bytes: stat.bytes, allocated_bytes: stat.allocated_bytes })
}
