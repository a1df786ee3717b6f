//! Merges a layer into its child in place, and changes the child's backing file when the placement is rebuilt without
//! the merged layer.

use uuid::Uuid;

use super::build::ProgressTracker;
use super::classify_error::OrderError;
use super::classify_error::refused;
use super::properties::merged_bitmaps;
use super::repair::repair_if_dirty;
use super::resize::in_place_error;
use super::resize::open_to_change;
use super::resize::require_single_link;
use super::resize::settle;
use super::resize::sync_failed;
use super::run::open_volume;
use super::verify::verify_source;
use crate::domain::DomainError;
use crate::domain::file::Attempt;
use crate::domain::file::Domain;
use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::Storage;
use crate::flatten::ChainBuilder;
use crate::flatten::LayerFormat;
use crate::merge::MergeContext;
use crate::merge::pull;
use crate::order::BuildChain;
use crate::order::MergeInPlace;
use crate::order::OrderContext;
use crate::order::PlacementReport;
use crate::order::Refusal;
use crate::order::SourceVolume;
use crate::order::VolumeFormat;
use crate::order::VolumeReport;
use crate::order::VolumeSpec;
use crate::volume::qcow2;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::BackingFile;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::Header;
use sdm_proto::reason::Reason;

fn invalid(message: impl Into<String>) -> OrderError {
    refused(Reason::InvalidOrder, message, "")
}

pub(crate) fn format_name(format: VolumeFormat) -> &'static str {
    match format {
        VolumeFormat::Raw => "raw",
        VolumeFormat::Qcow2 => "qcow2",
    }
}

pub(crate) async fn merge_in_place<S: Storage>(
    storage: &S,
    order: &MergeInPlace,
    context: &OrderContext,
) -> Result<PlacementReport, OrderError> {
    let [beneath @ .., gone, child] = &order.volumes[..] else {
        return Err(invalid("a merge needs at least two volumes"));
    };
    if child.format != VolumeFormat::Qcow2 {
        return Err(invalid(format!("raw volume {} cannot have a backing file", child.volume)));
    }
    let domain = Domain::open(storage, &order.domain).await?;
    let mark = domain.require_placement(order.placement, &order.token).await?;
    if order.settle_only {
        let file = open_to_change(&domain, order.placement, child.volume).await?;
        return report(&file, child.volume);
    }
    let file = open_to_change(&domain, order.placement, child.volume).await?;
    require_single_link(&file, child.volume, "delete the snapshot without --in-place")?;
    // A header that names the new parent does not prove a merge: QEMU writes it before it flushes the data.
    if has_backing(&file, beneath.last())? {
        match open_volume(&domain, order.placement, gone.volume).await {
            Err(OrderError::Refused(refusal)) if refusal.code == Reason::VolumeMissing => {
                repair_if_dirty(&file, beneath.last().map(|known| known.volume), context)?;
                return report(&file, child.volume);
            }
            opened => drop(opened?),
        }
        restore_backing(
            &file,
            beneath.last().map(|known| known.volume),
            &backing_file(gone.volume, gone.format),
            context,
        )?;
    }
    repair_if_dirty(&file, Some(gone.volume), context)?;
    // The rebase cannot be undone, so check that it will succeed before writing anything.
    let below = beneath.last().map(|known| backing_file(known.volume, known.format));
    qcow2::check_rebase(&file, Backing::Named(&gone.volume.to_string()), below.as_ref())?;
    // The order's chain ends with the child. Every volume that has a parent is qcow2.
    let above = mark.volumes.iter().map(|report| report.volume).skip_while(|id| *id != child.volume).skip(1);
    let above: Vec<_> = above
        .map(|volume| SourceVolume { volume, format: VolumeFormat::Qcow2, recorded: Default::default() })
        .collect();
    let merged = merge_into(&domain, order.placement, (beneath, gone), (child, &file), &above, context).await;
    if merged.is_err() {
        // No write may reach the storage after the error has been reported.
        settle(&file)?;
    }
    merged?;
    report(&file, child.volume)
}

/// Durably gives a layer its old parent again, if its header names `new`. That is always right while the old parent
/// exists, because a merge only adds data that the old chain shows too. The file must be locked for writing.
pub(super) fn restore_backing<F: DomainFile>(
    file: &F,
    new: Option<Uuid>,
    old: &BackingFile,
    context: &OrderContext,
) -> Result<(), OrderError> {
    if qcow2::names_backing(file, Some(&old.name))? {
        return Ok(());
    }
    repair_if_dirty(file, new, context)?;
    let new = new.as_ref().map(Uuid::to_string);
    match qcow2::rebase(file, new.as_deref().map_or(Backing::None, Backing::Named), Some(old)) {
        // The state on the storage is unknown.
        Err(qcow2::Qcow2Error::Storage(error)) => Err(sync_failed(&error)),
        answer => Ok(answer.map(drop)?),
    }
}

/// Whether the image's backing file is `beneath`.
fn has_backing<F: DomainFile>(file: &F, beneath: Option<&SourceVolume>) -> Result<bool, OrderError> {
    let name = beneath.map(|beneath| beneath.volume.to_string());
    let backing = name.as_deref().map_or(Backing::None, Backing::Named);
    match Header::read_layer(&FileImage::new(file)?, backing) {
        Ok(_) => Ok(true),
        Err(qcow2::Qcow2Error::Storage(error)) => Err(error.into()),
        Err(_) => Ok(false),
    }
}

async fn merge_into<D: DomainDriver>(
    domain: &Domain<D>,
    placement: Uuid,
    (beneath, gone): (&[SourceVolume], &SourceVolume),
    (known_child, child): (&SourceVolume, &D::File),
    above: &[SourceVolume],
    context: &OrderContext,
) -> Result<(), OrderError> {
    let mut builder = ChainBuilder::default();
    let (mut below, mut files) = (None::<String>, Vec::new());
    for known in beneath.iter().chain([gone]) {
        let file = open_volume(domain, placement, known.volume).await?;
        files.push((known, file.clone()));
        let format = match known.format {
            VolumeFormat::Raw => LayerFormat::Raw,
            VolumeFormat::Qcow2 => LayerFormat::Qcow2 { backing: below.as_deref() },
        };
        if builder.len() < beneath.len() {
            builder.beneath(file, format, &context.cancel)?;
        } else {
            builder.flattened(file.clone(), format, &context.cancel)?;
            let progress = ProgressTracker::new(context, 0).progress();
            verify_source(&file, known, domain.driver().io_threads(), context, || progress(0, 0)).await?;
        }
        below = Some(known.volume.to_string());
    }
    for known in above {
        files.push((known, open_volume(domain, placement, known.volume).await?));
    }
    let mut layers: Vec<_> = files.iter().map(|(known, file)| (*known, file.as_ref())).collect();
    layers.insert(beneath.len() + 1, (known_child, child));
    let bitmaps = merged_bitmaps(&layers, beneath.len()..beneath.len() + 2)?;
    let reader = domain.open_volume(placement, known_child.volume).await?;
    let chain = builder.finish(beneath.len());
    let tracker = ProgressTracker::new(context, chain.virtual_bytes());
    let progress = tracker.progress();
    let free_bytes = domain.driver().space().await.map_err(DomainError::Storage)?.free_bytes;
    let context = MergeContext { progress: &progress, cancel: &context.cancel, free_bytes };
    let backing = gone.volume.to_string();
    pull(chain, child, &reader, &backing, context)?;
    // The united bitmaps are also right while the parent is still there, so the merge can be aborted or repeated.
    bitmaps.store(child, Backing::Named(&backing), context.cancel).map_err(in_place_error)
}

fn report<F: DomainFile>(file: &F, volume: Uuid) -> Result<PlacementReport, OrderError> {
    let stat = file.stat()?;
    let mut head = vec![0; 32];
    file.read_at(&mut head, 0)?;
    let virtual_bytes = head.get(24..32).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes);
    Ok(PlacementReport {
        volumes: vec![VolumeReport {
            volume,
            file_bytes: stat.bytes,
            allocated_bytes: stat.allocated_bytes,
            virtual_bytes,
            true_bytes: None,
            hash: None,
            digest: None,
            qcow2: None,
        }],
    })
}

/// Returns a volume's parent in the source and its parent in the new placement.
fn layers_beneath(order: &BuildChain, volume: Uuid) -> Result<(&SourceVolume, Option<&VolumeSpec>), OrderError> {
    let source = order.source.as_ref().ok_or_else(|| invalid("the order has no source"))?;
    let at = source.volumes.iter().position(|known| known.volume == volume);
    let from = at.and_then(|at| source.volumes.get(at.checked_sub(1)?));
    let from = from.ok_or_else(|| invalid(format!("volume {volume} has no parent in the source")))?;
    let specs = &order.placement.volumes;
    let to = specs.iter().position(|spec| spec.volume == volume);
    let to = to.ok_or_else(|| invalid(format!("volume {volume} is not part of the new placement")))?;
    Ok((from, to.checked_sub(1).and_then(|to| specs.get(to))))
}

/// Sets a volume's backing file to its parent in the new placement. The volume is a hard link, so this changes the
/// source too and cannot be undone. Idempotent.
pub(crate) async fn rebase_in_attempt<D: DomainDriver>(
    attempt: &Attempt<'_, D>,
    order: &BuildChain,
    volume: Uuid,
) -> Result<(), OrderError> {
    let (from, to) = layers_beneath(order, volume)?;
    let to = to.map(|spec| backing_file(spec.volume, spec.format));
    let file = attempt.change_volume(volume).await?;
    settle(&file)?;
    file.lock_as_writer()?;
    let name = from.volume.to_string();
    match qcow2::rebase(&file, Backing::Named(&name), to.as_ref()) {
        // The state on the storage is unknown.
        Err(qcow2::Qcow2Error::Storage(error)) => Err(sync_failed(&error)),
        answer => Ok(answer.map(drop)?),
    }
}

/// Turns the refusal into `NOT_REBASED` if the volume still has its old backing file, which proves that no attempt
/// changed the chain. The original code stays in the message, where older members search for it.
pub(crate) async fn refused_to_rebase<S: Storage>(
    storage: &S,
    order: &BuildChain,
    volume: Uuid,
    refusal: Refusal,
) -> OrderError {
    match is_rebased(storage, order, volume).await {
        Ok(false) => OrderError::Refused(Refusal {
            code: Reason::NotRebased,
            message: format!(
                "{} [{}]; the backing file of volume {volume} is unchanged",
                refusal.message, refusal.code
            ),
            ..refusal
        }),
        Ok(true) => OrderError::Refused(refusal),
        // Earlier writes may not be durable, so the next attempt must run on this host.
        Err(error) => {
            tracing::warn!(%volume, %refusal, "cannot read a volume's backing file name");
            error
        }
    }
}

async fn is_rebased<S: Storage>(storage: &S, order: &BuildChain, volume: Uuid) -> Result<bool, OrderError> {
    let (_, to) = layers_beneath(order, volume)?;
    let source = order.source.as_ref().ok_or_else(|| invalid("the order has no source"))?;
    let domain = Domain::open(storage, &source.at.domain).await?;
    domain.require_placement(source.at.placement, &source.at.token).await?;
    let file = domain.change_volume(source.at.placement, volume).await?;
    // An earlier attempt's writes on this host may not be durable yet.
    settle(&file)?;
    let name = to.map(|spec| spec.volume.to_string());
    Ok(qcow2::names_backing(&file, name.as_deref())?)
}

pub(super) fn backing_file(volume: Uuid, format: VolumeFormat) -> BackingFile {
    BackingFile { name: volume.to_string(), format: format_name(format) }
}
