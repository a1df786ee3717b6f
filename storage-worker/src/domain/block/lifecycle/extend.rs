//! Adds new LUNs, and the space by which LUNs have grown. The new layout is written last: until then, nobody uses the
//! added space, so a retry may clear its owner records again.

use sdm_proto::block::BlockLayout;
use sdm_proto::block::LUNS_MAX;
use sdm_proto::reason::Reason;

use super::create::clear_records;
use super::new_luns::claim_empty;
use super::new_luns::open_new;
use super::new_luns::require_no_volumes;
use super::new_luns::write_labels;
use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::header::Header;
use crate::domain::block::layout::Layout;
use crate::domain::block::lvm::GroupWriter;
use crate::domain::block::lvm::VolumeGroup;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::ExtendDomain;

/// Idempotent. A refusal of a LUN changes nothing.
pub async fn extend_domain<S: Storage>(storage: &S, order: &ExtendDomain) -> Result<BlockLayout, DomainError> {
    let old = Luns::open(storage, &order.domain).await?;
    old.require_labels()?;
    let mut all = old.all.to_vec();
    let present = old.all.len();
    if let Some((position, lun)) =
        old.moved().find(|(position, _)| order.devices.contains(&old.layout().luns[*position].path))
    {
        let recorded = &old.layout().luns[position].path;
        let message = format!("the domain records `{recorded}` as the path of its LUN that is now at `{}`", lun.path());
        let hint = "name the new LUN by another path, such as its link in /dev/disk/by-id";
        return Err(LunError::refused(Reason::LunUnsuitable, message, hint).into());
    }
    let is_new = |path: &&String| old.layout().luns.iter().all(|lun| lun.path != **path);
    let paths: Vec<_> = order.devices.iter().filter(is_new).cloned().collect();
    if present + paths.len() > LUNS_MAX {
        return Err(LunError::BadLayout(format!("a block domain has at most {LUNS_MAX} LUNs")).into());
    }
    open_new(storage, &paths, &mut all).await?;
    let claims = claim_empty(&order.domain, &all, present)?;
    let mut layout = Layout::clone(&old.layout);
    let usable = GroupWriter::new(&old)?.usable_bytes()?;
    for (position, lun) in all.iter().enumerate() {
        if position < present { layout.grow(position, usable[position])? } else { layout.add(&**lun)? }
    }
    if layout != *old.layout {
        layout.generation += 1;
        Header::check_size(&layout)?;
        let new = Luns::new(all, layout.clone(), *old.owner())?;
        require_no_volumes(&new, present)?;
        let mut group = VolumeGroup::of(&old)?;
        let writer = GroupWriter::new(&new)?;
        group.follow_luns(&new)?;
        group.claim(&new, &old.name()?)?;
        write_labels(&new, present)?;
        clear_records(&new, old.layout().extents)?;
        new.flush()?;
        drop(claims);
        writer.add_physical_volumes(&group, present)?;
        writer.check(&group)?;
        writer.write(&group)?;
        old.verify_owner()?;
    }
    // Also without a change, because an earlier attempt may have written only one copy.
    old.header()?.write_layout(&layout)?;
    Ok(layout.summary)
}
