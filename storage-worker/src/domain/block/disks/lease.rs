//! Checks and initializes a volume's sanlock lease, which is in its slot of the logical volume `leases`.

use sdm_proto::block::Allocation;

use super::BLOCK_BYTES;
use super::VolumeError;
use crate::domain::DomainError;
use crate::domain::block::Area;
use crate::domain::block::Luns;
use sdm_host_io::lease::format;

fn lease_area(luns: &Luns, allocation: &Allocation) -> Result<Area, VolumeError> {
    let missing = || VolumeError::BadOrder(format!("the lease slot {} does not exist", allocation.slot));
    luns.lease(allocation.slot).ok_or_else(missing)
}

/// The block that makes the area a lease.
pub(super) fn first_block(luns: &Luns, allocation: &Allocation) -> Result<Area, VolumeError> {
    Ok(Area { bytes: BLOCK_BYTES as u64, ..lease_area(luns, allocation)? })
}

/// Writes a free lease for a volume that is not published. The caller flushes.
pub(super) fn initialize_lease(luns: &Luns, allocation: &Allocation) -> Result<(), DomainError> {
    // sanlock would take an earlier owner's bytes for ballots.
    lease_area(luns, allocation)?.zero()?;
    write_lease(luns, allocation)
}

/// Whether the volume's slot has a valid lease with the volume's name.
pub(super) fn has_lease(luns: &Luns, allocation: &Allocation) -> Result<bool, DomainError> {
    let name = format::stored_resource_name(&first_block(luns, allocation)?.read()?);
    Ok(name == Some(allocation.volume.to_string()))
}

/// Initializes the lease unless it has the volume's name. No host may hold it. The caller flushes.
pub(super) fn replace_other_lease(luns: &Luns, allocation: &Allocation) -> Result<(), DomainError> {
    if has_lease(luns, allocation)? { Ok(()) } else { initialize_lease(luns, allocation) }
}

fn write_lease(luns: &Luns, allocation: &Allocation) -> Result<(), DomainError> {
    let lease = format::volume_lease(luns.geometry(), luns.domain(), allocation.volume);
    Ok(lease_area(luns, allocation)?.write(&lease.data)?)
}

/// Durably replaces a lease that is missing or damaged. A host may hold a valid one, so that is never written.
pub(super) fn ensure_lease(luns: &Luns, allocation: &Allocation) -> Result<(), DomainError> {
    match format::stored_resource_name(&first_block(luns, allocation)?.read()?) {
        Some(name) if name == allocation.volume.to_string() => Ok(()),
        Some(name) => {
            let what = format!("the lease slot {} of volume {}", allocation.slot, allocation.volume);
            Err(VolumeError::Foreign { what, owner: format!("volume {}", name.escape_debug()) }.into())
        }
        None => {
            lease_area(luns, allocation)?.zero()?;
            luns.flush()?;
            write_lease(luns, allocation)?;
            Ok(luns.flush()?)
        }
    }
}
