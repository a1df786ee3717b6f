//! Removes a LUN from a domain. The header changes first, so a retry derives the rest from it.

use super::format::count_used;
use super::format::wipe;
use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::label::Label;
use crate::domain::block::layout::Layout;
use crate::domain::block::layout::RECORD_BYTES;
use crate::domain::block::lun_paths::open_member;
use crate::domain::block::lvm::GroupWriter;
use crate::domain::block::lvm::VolumeGroup;
use sdm_host_io::driver::Storage;
use sdm_proto::block::BlockLayout;
use sdm_proto::order::ReduceDomain;
use sdm_proto::reason::Reason;
use std::path::Path;

/// Idempotent. A refusal changes nothing.
pub async fn reduce_domain<S: Storage>(storage: &S, order: &ReduceDomain) -> Result<BlockLayout, DomainError> {
    let mut luns = Luns::open(storage, &order.domain).await?;
    luns.require_labels()?;
    if let Some(position) = luns.layout.position_of(&order.lun.wwid) {
        require_empty(&luns, position, order)?;
        luns = without(&luns, position)?;
    }
    // LVM needs all remaining LUNs, so the removal of the last missing one writes the group.
    let mut rewrite = None;
    if luns.missing.is_empty() {
        let mut group = VolumeGroup::of(&luns)?;
        group.follow_luns(&luns)?;
        group.claim(&luns, &luns.name()?)?;
        let writer = GroupWriter::new(&luns)?;
        writer.check(&group)?;
        rewrite = Some((writer, group));
    }
    luns.verify_owner()?;
    luns.header()?.write_layout(&luns.layout)?;
    if let Some((writer, group)) = rewrite {
        writer.write(&group)?;
    }
    erase_labels(storage, order).await?;
    Ok(luns.layout().clone())
}

/// The LUNs after the removal of one. Fails if the domain cannot work without it.
pub(in crate::domain::block) fn without(luns: &Luns, position: usize) -> Result<Luns, DomainError> {
    let needed = |what: String| {
        let message =
            format!("the LUN `{}` cannot leave its domain, because it holds {what}", luns.all[position].path());
        let hint = format!("move everything to another domain instead: sdm domain drain {} --to DOMAIN", luns.domain());
        LunError::refused(Reason::LunUnsuitable, message, hint).into()
    };
    if luns.layout.is_essential(position) {
        return Err(needed("the domain's metadata".to_owned()));
    }
    let mut all = luns.all.to_vec();
    let mut layout = Layout::clone(&luns.layout);
    all.remove(position);
    layout.remove(position);
    layout.generation += 1;
    let mut reduced = Luns::new(all, layout, *luns.owner())?;
    reduced.missing =
        luns.missing.iter().filter_map(|other| reduced.layout.position_of(luns.all[*other].wwid())).collect();
    // Workers look for a moved LUN only in the directories of the recorded paths.
    let is_searched = |path: &str| {
        reduced.layout().luns.iter().any(|known| Path::new(&known.path).parent() == Path::new(path).parent())
    };
    if let Some((_, lun)) = reduced.moved().find(|(_, lun)| !is_searched(lun.path())) {
        let message =
            format!("after the removal, no worker would find the domain's LUN that is now at `{}`", lun.path());
        let hint = "give that LUN its recorded path again, or record the present paths with `sdm domain accept`";
        return Err(LunError::refused(Reason::LunUnsuitable, message, hint).into());
    }
    if reduced.missing.is_empty()
        && let Some(name) = VolumeGroup::of(&reduced)?.volume_on_missing_lun()
    {
        return Err(needed(format!("the logical volume {}", name.escape_debug())));
    }
    Ok(reduced)
}

fn require_empty(luns: &Luns, position: usize, order: &ReduceDomain) -> Result<(), DomainError> {
    let path = &order.path;
    if luns.layout.extents_on(position) != order.lun {
        let message =
            format!("the LUN `{path}` has grown since the request, and may have new data; nothing was changed");
        return Err(LunError::refused(Reason::DomainInUse, message, "repeat the command").into());
    }
    if luns.missing.contains(&position) {
        return Ok(());
    }
    for (run, table) in order.lun.extents.runs().iter().flat_map(|run| luns.records(*run)) {
        if count_used(&table.lun, table.offset, run.count, RECORD_BYTES)? > 0 {
            let message =
                format!("the LUN `{path}` has extents of a volume that the catalog does not know; nothing was changed");
            let hint = format!("see what it is: sdm gc audit {}", luns.domain());
            return Err(LunError::refused(Reason::EvidenceMismatch, message, hint).into());
        }
    }
    Ok(())
}

/// Lets another domain take the LUN. A missing one keeps its labels.
async fn erase_labels<S: Storage>(storage: &S, order: &ReduceDomain) -> Result<(), DomainError> {
    let wwid = &order.lun.wwid;
    if order.domain.luns.as_ref().is_some_and(|expected| expected.missing.contains(wwid)) {
        return Ok(());
    }
    let lun = match open_member(storage, &order.domain, &order.path, wwid).await {
        Err(DomainError::Lun(LunError::Missing { .. })) => return Ok(()),
        opened => opened?,
    };
    match Label::read_intact(&lun)? {
        Some(label) if label.domain == order.domain.domain && lun.wwid() == wwid => wipe(&lun, label),
        Some(_) | None => Ok(lun.flush()?),
    }
}
