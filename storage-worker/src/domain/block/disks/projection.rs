//! Makes a placement's mark and `.meta` texts agree with the catalog, and rewrites damaged records and leases.

use sdm_proto::block::MappedVolume;
use sdm_proto::block::PlacementMap;
use sdm_proto::ids::ClusterId;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;
use sdm_proto::token::Token;
use uuid::Uuid;

use super::VolumeError;
use super::domain::BlockDomain;
use super::domain::require_token;
use super::extent_file::ExtentFile;
use super::formats::mark::DiskProperties;
use super::formats::mark::Mark;
use super::formats::mark::MarkSlot;
use super::formats::mark::mark_area;
use super::formats::owner_record::Creator;
use super::formats::owner_record::record_areas;
use super::formats::owner_record::write_records;
use super::formats::slot::VolumeRecord;
use super::formats::slot::write_metadata;
use super::lease::ensure_lease;
use super::records::Claim;
use super::records::Records;
use super::scan::Publication;
use super::scan::Scan;
use crate::domain::DomainError;
use crate::domain::PlacementMark;
use crate::domain::block::Area;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use crate::domain::block::checksummed::Decoded;
use crate::domain::file::VolumeMetadata;
use sdm_host_io::order::ProjectPlacement;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::order::VolumeRole;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_host_io::volume::qcow2::Qcow2Error;

/// Idempotent. A volume that cannot be repaired is reported last, so that it can still be marked illegal.
pub(super) fn project_placement(domain: &BlockDomain, order: &ProjectPlacement) -> Result<(), DomainError> {
    let luns = &domain.luns;
    let map = domain.map(order.placement)?;
    let found = MarkSlot::read_own(luns, map)?;
    if let Decoded::Valid(mark) = &found.mark {
        require_token(&mark.origin, &order.token)?;
    }
    if found.mark == Decoded::Empty {
        require_no_unmerged_layer(domain, order)?;
    }
    let mut failure = None;
    let mut creators = Vec::new();
    for spec in &order.volumes {
        match project_volume(domain, order, spec) {
            Ok(creator) => creators.push(creator),
            Err(DomainError::Volume(error)) => failure = failure.or(Some(error)),
            Err(error) => return Err(error),
        }
    }
    let properties = DiskProperties::new(order.placement, &order.disk_name, &order.volumes);
    let mark = match found.mark {
        Decoded::Valid(_) if found.properties.as_ref() == Some(&properties) => None,
        Decoded::Valid(mark) => Some(mark),
        Decoded::Empty if failure.is_some() || map.slot.is_none() => {
            return Err(DomainError::PlacementMissing(order.placement.to_string()));
        }
        Decoded::Empty | Decoded::Damaged => Some(rebuilt_mark(domain, order, map, &creators)?),
    };
    if let Some(mark) = mark {
        luns.verify_owner()?;
        mark_area(luns, map)?.write(&mark.encode(&properties)?)?;
    }
    // Also if nothing was written: an earlier run may have died before its flush.
    luns.flush()?;
    failure.map_or(Ok(()), |error| Err(error.into()))
}

/// A LUN that was restored to before a merge in place has all volumes of the placement, but they lack the merged data.
/// A new mark would hide that.
fn require_no_unmerged_layer(domain: &BlockDomain, order: &ProjectPlacement) -> Result<(), DomainError> {
    let scan = Scan::read(domain.luns.clone(), &domain.volume_context)?;
    let is_unknown = |volume: &Uuid| order.volumes.iter().all(|spec| spec.volume != *volume);
    for placement in scan.placements.values() {
        let Publication::Published(mark, _) = &placement.publication else { continue };
        let mut volumes = mark.origin.volumes.iter().map(|report| report.volume);
        if mark.origin.disk == Some(order.disk)
            && let Some(volume) = volumes.find(is_unknown)
        {
            let name = &order.disk_name;
            let message =
                format!("the LUN has another chain of disk {name}, whose volume {volume} the catalog's chain lacks");
            let hint = format!(
                "if the array has restored the LUN, save that chain: sdm offline recover --device {} --to DIR; otherwise run \
                 `sdm gc run`",
                shell_word(domain.root.location.path())
            );
            return Err(LunError::refused(Reason::PlacementMissing, message, hint).into());
        }
    }
    Ok(())
}

/// Returns the volume's creator.
fn project_volume(domain: &BlockDomain, order: &ProjectPlacement, spec: &VolumeSpec) -> Result<Creator, DomainError> {
    let lost = |_| VolumeError::Lost(format!("volume {} has no extents", spec.volume));
    let luns = &domain.luns;
    let mapped = domain.mapped(order.placement, spec.volume).map_err(lost)?;
    let allocation = &mapped.allocation;
    let records = Records::read(luns, &mapped.allocation)?;
    let record = match records.slot.record {
        Decoded::Valid(record) => record,
        Decoded::Empty | Decoded::Damaged => rebuilt_record(domain, order, spec, mapped, &records)?,
    };
    let claims = records.claims_within(&record)?;
    luns.verify_owner()?;
    // The host of a guest and the seal write these records too, so what was read may be outdated.
    if record.before_guest.is_none() || order.records.is_growing == Some(false) {
        repair_owner_records(luns, &records, claims.len() as u32, record.creator)?;
    } else if claims.iter().any(|claim| matches!(claim, Claim::Empty | Claim::Damaged)) {
        return Err(VolumeError::Damaged(format!("an owner record of volume {}, which a VM uses,", spec.volume)).into());
    }
    if records.slot.record != Decoded::Valid(record) {
        record.write(luns, allocation)?;
    }
    let known = records.slot.metadata.as_ref();
    let metadata = VolumeMetadata {
        disk_name: order.disk_name.clone(),
        disk_description: order.disk_description.clone(),
        ..VolumeMetadata::new(luns.domain(), order.placement, spec, known)
    };
    // The text of a clone's base describes the disk that it was cloned from.
    let is_borrowed = spec.role == VolumeRole::Shared && order.volumes.last().is_some_and(|leaf| leaf != spec);
    let metadata = match known {
        Some(known) if is_borrowed => {
            VolumeMetadata { virtual_bytes: metadata.virtual_bytes, format: spec.format, ..known.clone() }
        }
        _ => metadata,
    };
    if known.is_none_or(|known| known.encode() != metadata.encode()) {
        write_metadata(luns, allocation.slot, &metadata)?;
    }
    ensure_lease(luns, allocation)?;
    Ok(record.creator)
}

/// Rewrites the missing or damaged records of the first `used` extents, and clears stray records that no volume needs.
fn repair_owner_records(luns: &Luns, records: &Records<'_>, used: u32, creator: Creator) -> Result<(), DomainError> {
    let allocation = records.allocation;
    for (position, claim) in (0..).zip(&records.claims) {
        let positions = position..position + 1;
        match claim {
            Claim::Empty | Claim::Damaged if position < used => {
                write_records(luns, allocation, positions, creator)?;
            }
            Claim::Foreign(_) if claim.is_of_other_volume(luns)? => {}
            // A new record there could outlive its extent, because a running order may report that it is unused.
            Claim::Damaged | Claim::Foreign(_) => {
                record_areas(luns, allocation, positions)?.iter().try_for_each(Area::zero)?;
            }
            Claim::Empty | Claim::Own(_) | Claim::Misplaced => {}
        }
    }
    Ok(())
}

/// Takes the length from the catalog. That is never too long, but it is too short after an aborted merge in place, so an
/// image must pass its check.
fn rebuilt_record(
    domain: &BlockDomain,
    order: &ProjectPlacement,
    spec: &VolumeSpec,
    mapped: &MappedVolume,
    records: &Records<'_>,
) -> Result<VolumeRecord, DomainError> {
    let lost = |why: &str| VolumeError::Lost(format!("the record of volume {} cannot be rebuilt: {why}", spec.volume));
    if order.records.is_growing == Some(true) && order.volumes.last() == Some(spec) {
        return Err(lost("a VM uses it, so its size is unknown").into());
    }
    // A scan takes a mark that is older than the creator of one of its volumes for that of a failed attempt.
    let creator = match records.claims.first() {
        Some(Claim::Own(creator)) => *creator,
        _ => Creator { placement: order.placement, token: Token::default(), cluster: domain.root.cluster },
    };
    let record = VolumeRecord::new(&mapped.allocation, spec.file_bytes, creator);
    let lacks_claims = records.claims_within(&record)?.contains(&Claim::Empty);
    if spec.file_bytes == 0 || (lacks_claims && !order.records.trusts_catalog) {
        return Err(lost("its extents have no owner records, or its size is unknown").into());
    }
    if spec.format == VolumeFormat::Qcow2 {
        let file = ExtentFile::new(&domain.luns, &domain.volume_context, mapped, record);
        let image = FileImage::new(&file)?;
        let parent = spec.parent.map(|parent| parent.to_string());
        match qcow2::check_layer_for_reading(&image, Backing::of(parent.as_deref()), &domain.volume_context.cancel) {
            Ok(_) => {}
            Err(Qcow2Error::Storage(error)) => return Err(error.into()),
            Err(Qcow2Error::Cancelled) => return Err(VolumeError::Cancelled.into()),
            Err(error) => return Err(lost(&error.to_string()).into()),
        }
    }
    Ok(record)
}

fn rebuilt_mark(
    domain: &BlockDomain,
    order: &ProjectPlacement,
    map: &PlacementMap,
    creators: &[Creator],
) -> Result<Mark, VolumeError> {
    let root = &domain.root;
    let token = order.token.parse::<Token>().unwrap_or_default();
    // The placement may be older than a restore.
    let derives = |cluster: &Uuid| token.placement(ClusterId::from_uuid(*cluster)).uuid() == order.placement;
    let report = |spec: &VolumeSpec| VolumeReport {
        volume: spec.volume,
        file_bytes: spec.file_bytes,
        allocated_bytes: spec.allocated_bytes,
        virtual_bytes: spec.virtual_bytes.unwrap_or(spec.file_bytes),
        unrounded_bytes: spec.unrounded_bytes,
        hash: spec.verification.recorded.blake3,
        digest: spec.verification.recorded.digest,
        qcow2: None,
    };
    let origin = PlacementMark {
        pool: root.pool,
        cluster: creators.iter().map(|creator| creator.cluster).find(derives).unwrap_or(root.cluster),
        epoch: token.epoch,
        domain: root.domain,
        placement: order.placement,
        token: order.token.clone(),
        transaction: String::new(),
        disk: Some(order.disk),
        volumes: order.volumes.iter().map(report).collect(),
        mirror_target: false,
    };
    Mark::new(origin, map, &order.volumes)
}
