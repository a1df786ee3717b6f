//! Creates a block domain on empty LUNs. The labels come first and the layout last, so a retry either finds the whole
//! domain, or LUNs that it may write again.

use sdm_proto::block::BlockLayout;
use sdm_proto::block::EXTENT_BYTES_RANGE;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::VOLUMES_MAX;

use super::leases::initialize;
use super::leases::lease_areas;
use super::new_luns::claim_empty;
use super::new_luns::open_new;
use super::new_luns::write_labels;
use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::header::Header;
use crate::domain::block::header::Owner;
use crate::domain::block::label::Label;
use crate::domain::block::layout::Layout;
use crate::domain::block::layout::MARK_BYTES;
use crate::domain::block::layout::METADATA_BYTES;
use crate::domain::block::layout::MIB;
use crate::domain::block::lvm::GroupWriter;
use crate::domain::block::lvm::VolumeGroup;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageError;
use sdm_host_io::order::CreateBlockDomain;

/// Idempotent. A refusal of a LUN changes nothing.
pub async fn create_domain<S: Storage>(storage: &S, order: &CreateBlockDomain) -> Result<BlockLayout, DomainError> {
    let CreateBlockDomain { domain: root, description, options } = order;
    let is_valid = options.devices.first().is_some_and(|first| first == root.location.path())
        && options.extent_bytes.is_power_of_two()
        && EXTENT_BYTES_RANGE.contains(&options.extent_bytes)
        && options.volumes.is_none_or(|volumes| (1..=VOLUMES_MAX).contains(&volumes));
    if !is_valid {
        return Err(LunError::BadLayout("the options of the new domain are not valid".to_owned()).into());
    }
    let mut all = Vec::new();
    open_new(storage, &options.devices, &mut all).await?;
    let claims = claim_empty(root, &all, 0)?;
    let mut layout = Layout::new(root.domain, options, &*all[0], all[0].properties()?.sector_bytes)?;
    all[1..].iter().try_for_each(|lun| layout.add(&**lun))?;
    Header::check_size(&layout)?;
    let luns = Luns::new(all, layout, Owner::of(root))?;

    // The domain may be in use by now, so a complete one is not written again.
    if let Some(label) = Label::read(&luns.all[0])? {
        let header = Header::read(Header::area(&luns.all[0], label.header_offset))?;
        if let Some(layout) = header.layout().filter(|layout| layout.domain == root.domain) {
            Luns::open(storage, root).await?;
            header.write_layout(&layout)?;
            return Ok(layout.summary);
        }
    }

    let layout = &*luns.layout;
    let summary = luns.layout();
    let group = VolumeGroup::new(&luns, description)?;
    let writer = GroupWriter::new(&luns)?;
    write_labels(&luns, 0)?;
    luns.on_first(layout.metadata_offset, MIB + u64::from(summary.volume_slots) * METADATA_BYTES).zero()?;
    luns.on_first(layout.header_offset, MIB + u64::from(summary.mark_slots) * MARK_BYTES).zero()?;
    clear_records(&luns, 0)?;
    lease_areas(&luns, options.io_timeout_s).iter().try_for_each(|(area, content)| initialize(area, content))?;
    luns.flush()?;
    drop(claims);
    writer.add_physical_volumes(&group, 0)?;
    writer.write(&group)?;
    let header = luns.header()?;
    header.write_owner(luns.owner())?;
    header.write_name(description)?;
    header.write_layout(layout)?;
    Ok(summary.clone())
}

/// Zeroes the owner records of the extents from `first` on.
pub(in crate::domain::block) fn clear_records(luns: &Luns, first: u32) -> Result<(), StorageError> {
    luns.records(ExtentRange { first, count: u32::MAX }).iter().try_for_each(|(_, area)| area.zero())
}
