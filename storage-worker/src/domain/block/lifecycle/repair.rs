//! Finds and repairs damage to what describes a whole domain: the labels, the header, the volume group and the leases.
//! All of it derives from one copy of the header's owner and layout.

use sdm_proto::block::BlockLayout;
use sdm_proto::reason::Reason;

use super::leases::initialize;
use super::leases::lease_areas;
use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::disks::former_group;
use crate::domain::block::label::Label;
use crate::domain::block::layout::MIB;
use crate::domain::block::lvm::GroupWriter;
use crate::domain::block::lvm::VolumeGroup;
use sdm_host_io::driver::Storage;
use sdm_host_io::lease::format;
use sdm_host_io::order::DomainFinding;
use sdm_host_io::order::RepairDomain;

/// sanlock's default. A host states its own timeout when it joins.
pub(in crate::domain::block) const IO_TIMEOUT_S: u16 = 10;

/// Read-only.
pub(in crate::domain::block) fn find_damage(luns: &Luns) -> Result<Vec<DomainFinding>, DomainError> {
    let first = luns.all[0].path();
    let mut damage = Vec::new();
    for position in &luns.unlabeled {
        damage.push(format!("the LUN `{}` has lost its label", luns.all[*position].path()));
    }
    if luns.header()?.has_damaged_copy() {
        damage.push(format!("a copy of the domain's header on `{first}` is damaged"));
    }
    damage.extend(damage_of_group(luns)?);
    let finding = |words, hint| DomainFinding { reason: Reason::LunDamaged, placement: None, words, hint };
    let mut findings: Vec<_> = damage.into_iter().map(|words| finding(words, luns.repair_hint())).collect();
    if !has_leases(luns)? {
        let hint = format!("turn SANLock off for the domain if it is on; {}", luns.repair_hint());
        findings.push(finding(format!("the lockspace or the domain lease on `{first}` is damaged"), hint));
    }
    Ok(findings)
}

fn damage_of_group(luns: &Luns) -> Result<Vec<String>, DomainError> {
    let group = match VolumeGroup::of(luns) {
        Err(DomainError::Lun(error)) => return Ok(vec![error.to_string()]),
        result => result?,
    };
    let describe = |position: usize| format!("LVM's label or metadata on `{}` is damaged", luns.all[position].path());
    let mut damage: Vec<_> = group.damaged_devices(&luns.all)?.into_iter().map(describe).collect();
    if !group.matches_layout(luns) {
        damage.push("LVM's volume group differs from the domain's layout".to_owned());
    }
    Ok(damage)
}

/// Whether the lockspace and the domain lease are valid.
fn has_leases(luns: &Luns) -> Result<bool, DomainError> {
    let lease = luns.on_first(luns.layout().lease_offset(None), MIB).read()?;
    let lockspace = luns.on_first(luns.layout().lockspace_offset, MIB).read()?;
    // Both are empty if SANLock was never on in an attached domain. Turning it on initializes them.
    let is_lease_valid = sdm_host_io::copy::is_zero(&lease) || format::stored_resource_name(&lease).is_some();
    Ok(is_lease_valid && format::hosts(luns.geometry(), &lockspace).is_ok())
}

/// Idempotent. sdm's labels come last, so the domain stays reported as damaged until everything else is repaired.
pub async fn repair_domain<S: Storage>(storage: &S, order: &RepairDomain) -> Result<BlockLayout, DomainError> {
    let luns = Luns::open(storage, &order.domain).await?;
    let header = luns.header()?;
    if header.has_damaged_copy() {
        header.write_owner(luns.owner())?;
        header.write_name(&order.description)?;
        header.write_layout(&luns.layout)?;
    }
    if !order.keeps_leases && !has_leases(&luns)? {
        for (area, content) in lease_areas(&luns, IO_TIMEOUT_S) {
            initialize(&area, &content)?;
        }
    }
    if !damage_of_group(&luns)?.is_empty() {
        let group = rebuilt_group(&luns, &order.description)?;
        GroupWriter::restore_labels(&luns, &group)?;
        GroupWriter::new(&luns)?.write(&group)?;
    }
    for position in &luns.unlabeled {
        Label::of(&luns.layout, *position).add(&luns.all[*position])?;
    }
    luns.flush()?;
    Ok(luns.layout().clone())
}

/// Starts from a text that has survived, or else from the one that the domain began with.
fn rebuilt_group(luns: &Luns, description: &str) -> Result<VolumeGroup, DomainError> {
    let [created_offset, _] = luns.layout().header_offsets();
    let known = match VolumeGroup::read_remains(luns)? {
        Some(group) => Some(group),
        None if luns.layout.header_offset == created_offset => return VolumeGroup::new(luns, description),
        None => former_group(luns)?,
    };
    let located = match known {
        Some(group) => group.on_damaged(&luns.all)?,
        None => None,
    };
    let Some(mut group) = located else {
        let message = "too little of LVM's metadata is left to rebuild the volume group; nothing was changed";
        let hint = "the disks are intact; move them to another domain: sdm disk move DISK --to DOMAIN";
        return Err(LunError::refused(Reason::DomainCorrupt, message.to_owned(), hint).into());
    };
    group.remove_volumes();
    group.follow_luns(luns)?;
    group.claim(luns, description)?;
    Ok(group)
}
