//! Initializes a block domain's lockspace and its domain lease. This needs no sanlock daemon.

use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use crate::domain::block::checksummed::is_filled_with;
use crate::domain::block::layout::MIB;
use sdm_host_io::driver::DIRECT_ALIGNMENT;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageError;
use sdm_host_io::lease::format;
use sdm_proto::location::DomainRoot;

const BLOCK_BYTES: u64 = DIRECT_ALIGNMENT as u64;

/// Durably initializes each of the two that is empty. A host may hold a lease in any other. Idempotent.
pub async fn ensure_domain_leases<S: Storage>(
    storage: &S,
    root: &DomainRoot,
    io_timeout_s: u16,
) -> Result<(), DomainError> {
    initialize_empty(&Luns::open(storage, root).await?, io_timeout_s)
}

pub(in crate::domain::block) fn initialize_empty(luns: &Luns, io_timeout_s: u16) -> Result<(), DomainError> {
    for (area, content) in lease_areas(luns, io_timeout_s) {
        if is_filled_with(&Area { bytes: BLOCK_BYTES, ..area.clone() }.read()?, 0) {
            initialize(&area, &content)?;
        }
    }
    Ok(luns.flush()?)
}

/// The domain lease and the lockspace, each with its initial content.
pub(in crate::domain::block) fn lease_areas(luns: &Luns, io_timeout_s: u16) -> [(Area, Vec<u8>); 2] {
    let layout = luns.layout();
    let geometry = luns.geometry();
    let domain = luns.domain();
    [
        (luns.on_first(layout.lease_offset(None), MIB), format::domain_lease(geometry, domain).data),
        (luns.on_first(layout.lockspace_offset, MIB), format::lockspace(geometry, domain, io_timeout_s).data),
    ]
}

/// Writes the first block last, so that it shows whether the area is complete.
pub(in crate::domain::block) fn initialize(area: &Area, content: &[u8]) -> Result<(), StorageError> {
    let (first, rest) = content.split_at(content.len().min(DIRECT_ALIGNMENT));
    area.zero()?;
    Area::new(&area.lun, area.offset + BLOCK_BYTES, area.bytes - BLOCK_BYTES).write(rest)?;
    area.lun.flush()?;
    area.write(first)
}
