//! Answers a member's questions about the LUNs of a domain. Read-only.

use super::BlockDomains;
use super::OfflineDomain;
use super::formats::mark::MarkSlot;
use super::formats::slot::Slot;
use super::records::Claim;
use super::records::is_lacking;
use super::records::read_claims;
use super::scan::Scan;
use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::Owner;
use crate::domain::block::checksummed::Decoded;
use crate::domain::block::label::Label;
use crate::domain::block::layout::Layout;
use crate::domain::block::layout::MIB;
use crate::domain::block::lifecycle::reduce;
use crate::domain::file::TIMEOUTS_WATCHED_IN_POOL;
use crate::domain::live_hosts::find_live_hosts;
use sdm_host_io::driver::Storage;
use sdm_proto::block::Lun;
use sdm_proto::block::PlacementMap;
use sdm_proto::order::LunAnswer;
use sdm_proto::order::LunIdentity;
use sdm_proto::order::LunQuery;
use sdm_proto::order::QueryLuns;
use sdm_proto::order::RecordSample;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;
use sdm_proto::token::Token;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// With the longest chains, a page still fits one message.
const DISKS_PER_PAGE: usize = 1000;

impl<S: Storage> BlockDomains<'_, S> {
    pub async fn query(&self, order: &QueryLuns) -> Result<LunAnswer, DomainError> {
        match &order.query {
            LunQuery::Extents { wwid, path } => {
                let luns = Luns::open(self.storage, &order.domain).await?;
                let Some(position) = luns.layout.position_of(wwid) else {
                    let message = format!("the domain's header has no LUN with the WWID {wwid}");
                    let hint = "if its removal was aborted, repeat `sdm domain reduce`";
                    return Err(LunError::refused(Reason::LayoutWrong, message, hint).into());
                };
                let actual = luns.all[position].path();
                if let Some(path) = path.as_ref().filter(|_| luns.moved().any(|(moved, _)| moved == position)) {
                    let message = format!("the LUN with the WWID {wwid} is no longer at {path}, but at {actual}");
                    let hint = "give --device the WWID of the LUN that you mean";
                    return Err(LunError::refused(Reason::LunUnsuitable, message, hint).into());
                }
                reduce::without(&luns, position)?;
                Ok(LunAnswer::Extents(luns.layout.extents_on(position)))
            }
            LunQuery::Identity { devices, needs_absence } => {
                let luns = open_changed(self.storage, devices).await?;
                if *needs_absence {
                    require_absence(&luns).await?;
                }
                Ok(LunAnswer::Identity(Box::new(identity_of(&luns)?)))
            }
            LunQuery::Disks { devices, after } => {
                let scan = Scan::read(open_changed(self.storage, devices).await?, &self.volume_context)?.strict();
                let domain = OfflineDomain { scan };
                let mut disks = domain.disks();
                disks.retain(|disk| Some(disk.placement) > *after);
                disks.sort_by_key(|disk| disk.placement);
                let is_last = disks.len() <= DISKS_PER_PAGE;
                disks.truncate(DISKS_PER_PAGE);
                for disk in &mut disks {
                    disk.has_switched = domain.scan.has_switched(disk.placement)?;
                }
                Ok(LunAnswer::Disks { disks, is_last })
            }
            LunQuery::Sample { maps, free_mark_slots } => {
                let luns = Luns::open(self.storage, &order.domain).await?;
                Ok(LunAnswer::Sample(read_sample(&luns, maps, free_mark_slots)?))
            }
        }
    }
}

/// Opens the named LUNs of an attached domain for reading, whatever their WWIDs and their owner are. The result has no others.
pub(super) async fn open_changed<S: Storage>(storage: &S, devices: &[String]) -> Result<Luns, DomainError> {
    let paths: Vec<PathBuf> = devices.iter().map(PathBuf::from).collect();
    let luns = Luns::open_given(storage, &paths, true).await.map_err(|error| match error {
        // Their hints are for the offline commands.
        DomainError::Lun(error @ (LunError::NoLabel { .. } | LunError::BadLayout(_))) => {
            let hint = "name each LUN of one domain with --device; a detached domain needs `sdm domain attach` instead";
            LunError::refused(error.reason_and_hint().0, error.to_string(), hint).into()
        }
        error => error,
    })?;
    if *luns.owner() == Owner::default() {
        return Err(LunError::damaged(luns.all[0].path(), "header").into());
    }
    if luns.owner().is_released {
        return Err(DomainError::Released { domain: luns.domain() });
    }
    let luns = only_named(&luns, devices)?;
    for lun in luns.all.iter() {
        let properties = lun.properties()?;
        if lun.wwid().is_empty() {
            return Err(LunError::NoWwid { path: lun.path().to_owned() }.into());
        }
        if properties.sector_bytes != luns.layout.sector_bytes {
            let why = format!(
                "its sector size is {}, and the domain's is {}",
                properties.sector_bytes, luns.layout.sector_bytes
            );
            return Err(LunError::unsuitable(lun.path(), why).into());
        }
    }
    Ok(luns)
}

/// A LUN that an older header names may have been removed since, and may have another user by now.
fn only_named(luns: &Luns, devices: &[String]) -> Result<Luns, DomainError> {
    let mut all = luns.all.to_vec();
    let mut layout = Layout::clone(&luns.layout);
    for (position, lun) in luns.all.iter().enumerate().rev() {
        let is_present = !luns.missing.contains(&position);
        if is_present && devices.iter().any(|path| path == lun.path()) {
            continue;
        }
        // Leaving it out would give up its data for good.
        let is_member = |label: Label| luns.layout.has_id(label.domain) && !label.is_deleted;
        if is_present && Label::read_intact(lun).ok().flatten().is_some_and(is_member) {
            let message = format!("the domain's LUN `{}` is present, but was not named", lun.path());
            let options: Vec<_> =
                luns.present().map(|(_, lun)| format!("--device {}", shell_word(lun.path()))).collect();
            let hint = format!("name every LUN that the domain has on the storage: {}", options.join(" "));
            return Err(LunError::refused(Reason::LunMissing, message, hint).into());
        }
        if layout.is_essential(position) || layout.pending.is_some() {
            let message = format!("the domain cannot work without its LUN that was at `{}`", lun.path());
            return Err(
                LunError::refused(Reason::LunMissing, message, "name that LUN, or its copy, with --device").into()
            );
        }
        all.remove(position);
        layout.remove(position);
    }
    Luns::new(all, layout, *luns.owner())
}

/// Refuses LUNs on which this host has volumes mapped, or in whose lockspace a host is alive.
pub(super) async fn require_absence(luns: &Luns) -> Result<(), DomainError> {
    let in_use = |who: String| {
        let message = format!("the cluster of domain {} still uses it: {who}", luns.domain());
        LunError::refused(Reason::DomainInUse, message, "stop that cluster's VMs, workers and hosts, and retry").into()
    };
    for lun in luns.all.iter() {
        if let Err(error) = lun.claim() {
            return Err(in_use(error.to_string()));
        }
    }
    let lockspace = luns.on_first(luns.layout().lockspace_offset, MIB);
    match find_live_hosts(luns.geometry(), TIMEOUTS_WATCHED_IN_POOL, || lockspace.read()).await? {
        Some(who) => Err(in_use(who)),
        None => Ok(()),
    }
}

/// The LUNs with the paths and WWIDs that they have now.
pub(super) fn actual_luns(luns: &Luns) -> Vec<Lun> {
    let pairs = luns.all.iter().zip(&luns.layout().luns);
    pairs
        .map(|(lun, known)| Lun { path: lun.path().to_owned(), wwid: lun.wwid().to_owned(), bytes: known.bytes })
        .collect()
}

fn identity_of(luns: &Luns) -> Result<LunIdentity, DomainError> {
    let Owner { pool, cluster, epoch, .. } = *luns.owner();
    let mut absent = luns.header()?.layout().map(|stored| stored.summary.luns).unwrap_or_default();
    absent.retain(|lun| !luns.layout().luns.contains(lun));
    Ok(LunIdentity {
        domain: luns.domain(),
        name: luns.name()?,
        pool,
        cluster,
        epoch,
        layout: luns.layout().clone(),
        generation: luns.layout.generation,
        luns: actual_luns(luns),
        absent,
        pending_domain: luns.layout.pending.as_ref().map(|pending| pending.domain),
    })
}

fn read_sample(luns: &Luns, maps: &[PlacementMap], free_mark_slots: &[u32]) -> Result<RecordSample, DomainError> {
    let extents = Some(luns.layout().extents);
    let mut sample = RecordSample { has_lost_label: !luns.unlabeled.is_empty(), extents, ..RecordSample::default() };
    for map in maps {
        let count = count_lacking(luns, map)?;
        if count > 0 {
            sample.lacking.push((map.placement, count));
        }
    }
    for area in free_mark_slots.iter().filter_map(|slot| luns.mark(*slot)) {
        let Decoded::Valid(mark) = MarkSlot::decode(&area.read()?).mark else { continue };
        let Ok(token) = mark.origin.token.parse::<Token>() else { continue };
        // A host of the cluster before a restore may still have written a mark. Adopted placements have epoch 0.
        if mark.origin.cluster == luns.owner().cluster || token.epoch == 0 {
            sample.marks.push(token);
        }
    }
    Ok(sample)
}

/// Reads the mark, the volume records, and the owner records at both ends of each volume.
fn count_lacking(luns: &Luns, map: &PlacementMap) -> Result<u32, DomainError> {
    let mut count = 0;
    if map.slot.is_some() && is_lacking(MarkSlot::read(luns, map)?.mark, |mark| mark.origin.placement == map.placement)
    {
        count += 1;
    }
    for allocation in map.volumes.iter().map(|mapped| &mapped.allocation) {
        let record = Slot::read(luns, allocation.slot)?.record;
        // The seal of such a volume reports all of its extents as used, also those without an owner record.
        if record == Decoded::Damaged {
            continue;
        }
        if is_lacking(record, |record| record.allocation == allocation.id) {
            count += 1;
        }
        // The first LUN may be from before the domain grew.
        if allocation.runs.iter().any(|run| run.end() > luns.layout().extents) {
            count += 1;
            continue;
        }
        let all = 0..allocation.extent_count();
        let ends: BTreeSet<u32> = all.clone().take(2).chain(all.rev().take(2)).collect();
        for position in ends {
            if let [Claim::Empty | Claim::Foreign(_)] = read_claims(luns, allocation, position..position + 1)?[..] {
                count += 1;
            }
        }
    }
    Ok(count)
}
