//! Reports a scan in pages: as maps for a restore, and as named entries for an audit.

use sdm_proto::block::PlacementMap;
use sdm_proto::block::RecordPage;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::ids::ClusterId;
use uuid::Uuid;

use super::scan::Publication;
use super::scan::Scan;
use super::scan::ScannedPlacement;
use super::scan::ScannedVolume;
use crate::domain::DomainError;
use sdm_host_io::order::DomainState;
use sdm_host_io::order::FoundImage;
use sdm_host_io::order::FoundKind;
use sdm_host_io::order::FoundVolume;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::InspectionPage;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::volume::qcow2;

/// Each page reads all records again, so pages are large.
const PLACEMENTS_MAX: usize = 1000;

/// The approximate size limit for a page. Its last placement may add as much again, and it must fit in one frame.
const PAGE_BYTES: usize = 2 << 20;

/// Upper bounds for the encoded size of a volume with its texts, and of a run.
const VOLUME_BYTES: usize = 1024;
const RUN_BYTES: usize = 24;

/// How many of these placements fit one page.
fn page_length<'s>(scan: &'s Scan, placements: impl Iterator<Item = &'s ScannedPlacement>) -> usize {
    let cost = |volume: &ScannedVolume| VOLUME_BYTES + RUN_BYTES * volume.mapped.allocation.runs.len();
    let mut bytes = 0;
    let mut count = 0;
    for placement in placements.take(PLACEMENTS_MAX) {
        if bytes >= PAGE_BYTES {
            break;
        }
        bytes += scan.volumes_of(placement).map(cost).sum::<usize>();
        count += 1;
    }
    count
}

pub(super) fn record_page(scan: &Scan, after: Option<Uuid>) -> RecordPage {
    let rest: Vec<_> = scan.placements.values().filter(|found| Some(found.creator.placement) > after).collect();
    let (page, later) = rest.split_at(page_length(scan, rest.iter().copied()));
    let recorded = |found: &&ScannedPlacement| RecordedPlacement {
        map: PlacementMap {
            placement: found.creator.placement,
            slot: found.slot,
            volumes: scan.volumes_of(found).map(|volume| volume.mapped.clone()).collect(),
        },
        token: found.creator.token,
        cluster: found.creator.cluster,
        is_published: !matches!(found.publication, Publication::Unpublished),
        broken: scan
            .volumes_of(found)
            .filter(|found| found.is_broken)
            .map(|found| found.mapped.allocation.id)
            .collect(),
    };
    RecordPage {
        layout: scan.luns.layout().clone(),
        placements: page.iter().map(recorded).collect(),
        damaged: if after.is_none() { scan.damaged.clone() } else { Vec::new() },
        next_after: if later.is_empty() { None } else { page.last().map(|last| last.creator.placement) },
    }
}

pub(super) fn inspection_page(scan: &Scan, order: &InspectDomain) -> Result<InspectionPage, DomainError> {
    let named = scan.placements.values().map(|found| (name_of(found), found));
    let mut rest: Vec<_> = named.filter(|(name, _)| *name > order.after).collect();
    rest.sort_by(|(name, _), (other, _)| name.cmp(other));
    let (page, later) = rest.split_at(page_length(scan, rest.iter().map(|(_, found)| *found)));
    let mut images = Vec::new();
    for (name, found) in page {
        images.push(FoundImage { name: name.clone(), kind: kind_of(scan, found, order.volumes)? });
    }
    Ok(InspectionPage {
        domain: scan.luns.domain(),
        cluster: scan.luns.owner().cluster,
        epoch: scan.luns.owner().epoch,
        images,
        next_after: if later.is_empty() { None } else { page.last().map(|(name, _)| name.clone()) },
        state: DomainState::Ours,
        description: scan.luns.name()?,
        catalog: String::new(),
        catalog_findings: Vec::new(),
        needs_adoption: false,
        survey: None,
        layout: None,
    })
}

/// The name that the placement's directory would have in a file domain.
fn name_of(found: &ScannedPlacement) -> String {
    match found.publication {
        Publication::Published(..) | Publication::Uncertain => found.creator.placement.to_string(),
        Publication::Unpublished => found.creator.token.temporary_name(ClusterId::from_uuid(found.creator.cluster)),
    }
}

fn kind_of(scan: &Scan, found: &ScannedPlacement, has_details: bool) -> Result<FoundKind, DomainError> {
    let mark = match &found.publication {
        Publication::Published(mark, _) => &mark.origin,
        Publication::Uncertain => return Ok(FoundKind::Other("volumes whose mark may be damaged".to_owned())),
        Publication::Unpublished => return Ok(FoundKind::TemporaryName),
    };
    let mut details = Vec::new();
    let mut switched = None;
    let mut stamps = Vec::new();
    if has_details {
        for volume in scan.volumes_of(found) {
            details.push(details_of(scan, found, volume)?);
        }
        switched = scan.has_switched(mark.placement)?;
        stamps.extend(scan.stamp(mark.placement)?);
    }
    Ok(FoundKind::Placement {
        cluster: mark.cluster,
        token: mark.token.clone(),
        transaction: mark.transaction.clone(),
        volumes: scan.volumes_of(found).map(|volume| volume.mapped.allocation.volume).collect(),
        epoch: mark.epoch,
        disk: mark.disk,
        details,
        switched,
        stamps,
        replica: None,
    })
}

fn details_of(scan: &Scan, found: &ScannedPlacement, volume: &ScannedVolume) -> Result<FoundVolume, DomainError> {
    let file = scan.file(volume);
    let allocation = &volume.mapped.allocation;
    let metadata = scan.metadata(found, volume).ok_or("its .meta text is damaged");
    let image_bytes = match (&file, &metadata) {
        (Ok(file), Ok(metadata)) if metadata.format == VolumeFormat::Qcow2 => qcow2::read_virtual_bytes(file)?,
        _ => None,
    };
    Ok(FoundVolume {
        volume: allocation.volume,
        file_bytes: volume.record.map_or(0, |record| record.bytes),
        allocated_bytes: scan.luns.layout().bytes_of(allocation.extent_count()),
        links: volume.mapped.users.into(),
        image_bytes: image_bytes.unwrap_or(0),
        modified_s: volume.metadata.as_ref().map_or(0, |metadata| metadata.created_at_s),
        manifest_digest: None,
        metadata: file.and(metadata).map_err(str::to_owned),
    })
}
