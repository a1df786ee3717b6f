//! Relabels LUNs that were copied, restored or renamed, or whose cluster is lost (docs/adr/0040). No data moves.
//!
//! ```text
//! keep the new group ──▶ header: pending ──▶ owner ──▶ records and leases ──▶ LVM ──▶ labels ──▶ header: final
//! ```
//!
//! The pending header has both identities, so any later acceptance can finish the work.

use super::BlockDomains;
use super::handover::former_group;
use super::handover::keep_group;
use super::queries::actual_luns;
use super::queries::open_changed;
use super::queries::require_absence;
use super::signature::Signature;
use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::Owner;
use crate::domain::block::header::Header;
use crate::domain::block::label::Label;
use crate::domain::block::layout::Layout;
use crate::domain::block::layout::PendingIdentity;
use crate::domain::block::lifecycle::leases::initialize;
use crate::domain::block::lifecycle::leases::lease_areas;
use crate::domain::block::lifecycle::new_luns::open_new;
use crate::domain::block::lifecycle::repair::IO_TIMEOUT_S;
use crate::domain::block::lvm::GroupWriter;
use crate::domain::block::lvm::VolumeGroup;
use sdm_host_io::driver::Storage;
use sdm_proto::block::BlockLayout;
use sdm_proto::order::AcceptLuns;
use sdm_proto::reason::Reason;
use std::time::Duration;

/// A LUN has no exclusive write. Of two clusters that write the owner within this time, only the later one continues.
const CLAIM_PAUSE: Duration = Duration::from_secs(1);

impl<S: Storage> BlockDomains<'_, S> {
    /// Idempotent.
    pub async fn accept(&self, order: &AcceptLuns) -> Result<BlockLayout, DomainError> {
        let devices: Vec<String> = order.found.luns.iter().map(|lun| lun.path.clone()).collect();
        let found = open_changed(self.storage, &devices).await?;
        require_as_ordered(&found, order)?;
        let mut all = Vec::new();
        open_new(self.storage, &devices, &mut all).await?;
        let mut layout = Layout { domain: order.domain.domain, pending: None, ..Layout::clone(&found.layout) };
        layout.summary.luns.clone_from(&order.found.luns);
        layout.generation += 2;
        Header::check_size(&layout)?;
        let luns = Luns::new(all, layout, Owner::of(&order.domain))?;
        let has_same_wwids = found.layout().luns.iter().zip(luns.all.iter()).all(|(old, new)| old.wwid == new.wwid());
        let has_same_identity = has_same_wwids && found.domain() == luns.domain() && found.owner() == luns.owner();
        let loses_luns = found.header()?.layout().as_ref() != Some(&*found.layout);
        // An earlier attempt that has finished has raised the generation.
        let renames = order.found.renaming.is_some() && found.layout.generation == order.found.generation;
        if !has_same_identity || loses_luns || renames || found.layout.pending.is_some() {
            self.change_identity(&found, &luns, order).await.map_err(explain_conflict)?;
        }
        luns.verify_owner()?;
        luns.header()?.write_name(&order.description)?;
        luns.header()?.write_layout(&luns.layout)?;
        Ok(luns.layout().clone())
    }

    async fn change_identity(&self, found: &Luns, luns: &Luns, order: &AcceptLuns) -> Result<(), DomainError> {
        let is_new_owner = found.owner() != luns.owner();
        if is_new_owner && order.found.needs_absence {
            require_absence(found).await?;
        }
        let group = new_group(found, luns, &order.description)?;
        let signature = found.layout.pending.as_ref().and_then(|pending| pending.signature).or(order.found.signature);
        let renaming = match &found.layout.pending {
            Some(pending) => pending.renaming.as_ref(),
            None => order.found.renaming.as_ref(),
        };
        let wwids = order.found.luns.iter().map(|lun| lun.wwid.clone()).collect();
        let pending = Layout {
            pending: Some(PendingIdentity { domain: luns.domain(), wwids, signature, renaming: renaming.cloned() }),
            generation: found.layout.generation + 1,
            ..Layout::clone(&found.layout)
        };
        Header::check_size(&pending)?;
        // The watch may have taken minutes.
        found.verify_owner()?;
        if found.layout.pending != pending.pending {
            keep_group(luns, &group)?;
        }
        require_layout(luns, &found.layout)?;
        luns.header()?.write_layout(&pending)?;
        luns.header()?.write_owner(luns.owner())?;
        if is_new_owner {
            tokio::time::sleep(CLAIM_PAUSE).await;
        }
        luns.verify_owner()?;
        require_layout(luns, &pending)?;
        if signature.is_some() || renaming.is_some() {
            let volume_context = &self.volume_context;
            Signature { id: signature, renaming, former_domain: found.domain(), luns, volume_context }.apply()?;
        }
        if signature.is_some() {
            for (area, content) in lease_areas(luns, IO_TIMEOUT_S) {
                initialize(&area, &content)?;
            }
            luns.flush()?;
        }
        GroupWriter::replace(luns, &group)?;
        for (position, lun) in luns.all.iter().enumerate() {
            Label::of(&luns.layout, position).add(lun)?;
        }
        Ok(())
    }
}

/// A lost cluster leaves its reservations behind, and a retry does not remove them.
fn explain_conflict(error: DomainError) -> DomainError {
    if !matches!(&error, DomainError::Storage(error) if error.source.raw_os_error() == Some(libc::EBADE)) {
        return error;
    }
    let message = format!("a reservation excludes this host: {error}");
    let hint = "if its holders are stopped, clear each LUN and repeat the command: sg_persist --out --register-ignore \
                --param-sark=1 LUN && sg_persist --out --clear --param-rk=1 LUN; on NVMe: nvme resv-register \
                LUN --rrega 0 --nrkey 1 && nvme resv-release LUN --rrela 1 --crkey 1";
    LunError::refused(Reason::ReservationWrong, message, hint).into()
}

fn changed() -> DomainError {
    let message = "the LUNs have changed since the command read them".to_owned();
    LunError::refused(Reason::LayoutWrong, message, "make sure that no other cluster uses them, and repeat the command")
        .into()
}

fn require_layout(luns: &Luns, expected: &Layout) -> Result<(), DomainError> {
    let is_expected = |stored: Layout| stored.generation == expected.generation && stored.pending == expected.pending;
    if luns.header()?.layout().is_some_and(is_expected) { Ok(()) } else { Err(changed()) }
}

/// The LUNs must be as the member saw them, or as an earlier attempt has left them.
fn require_as_ordered(found: &Luns, order: &AcceptLuns) -> Result<(), DomainError> {
    let is_own = *found.owner() == Owner::of(&order.domain);
    let has_former_owner = found.owner().cluster == order.found.cluster;
    let is_untouched = has_former_owner && found.layout.generation == order.found.generation;
    let is_expected = match &found.layout.pending {
        Some(pending) => {
            let is_same_work = is_own || (has_former_owner && pending.signature == order.found.signature);
            pending.domain == order.domain.domain && (is_untouched || is_same_work)
        }
        None => is_untouched || (is_own && found.domain() == order.domain.domain),
    };
    if is_expected && actual_luns(found) == order.found.luns { Ok(()) } else { Err(changed()) }
}

/// An earlier attempt may have erased the text on the LUNs, but has kept the new one before that.
fn new_group(found: &Luns, luns: &Luns, description: &str) -> Result<VolumeGroup, DomainError> {
    let known = match &found.layout.pending {
        Some(pending) => former_group(luns)?.and_then(|group| group.on_wwids(pending.wwids.iter())),
        None => match VolumeGroup::read_remains(found)? {
            Some(group) => match group.clone().on_wwids(found.layout().luns.iter().map(|lun| &lun.wwid)) {
                Some(located) => Some(located),
                None => group.on_damaged(&found.all)?,
            },
            None => None,
        },
    };
    if let Some(mut group) = known {
        if let Some(name) = group.volume_on_missing_lun() {
            let message = format!("the logical volume {} is on a LUN that was not named", name.escape_debug());
            let hint = "name that LUN, or copy the disks out with `sdm offline recover --allow-missing`";
            return Err(LunError::refused(Reason::LunMissing, message, hint).into());
        }
        group.relabel(luns, description)?;
        return Ok(group);
    }
    let [created_offset, _] = luns.layout().header_offsets();
    if luns.layout.header_offset != created_offset {
        return Err(LunError::damaged(luns.all[0].path(), "volume group").into());
    }
    VolumeGroup::new(luns, description)
}
