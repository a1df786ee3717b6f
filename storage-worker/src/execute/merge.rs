//! Merges a layer into its child in place, and changes the child's backing file when the placement is rebuilt without
//! the merged layer.

use std::sync::Arc;
use uuid::Uuid;

use super::build::ProgressTracker;
use super::classify_error::OrderError;
use super::classify_error::invalid;
use super::classify_error::refused;
use super::domains::Domains;
use super::properties::merged_bitmaps;
use super::repair::repair_if_dirty;
use super::resize::in_place_error;
use super::resize::require_single_user;
use super::resize::settle;
use super::resize::sync_failed;
use super::verify::verify_source;
use super::volumes::layer_format;
use super::volumes::open_of_any_size;
use super::volumes::open_to_change;
use super::volumes::open_volume;
use super::volumes::sizes_report;
use crate::domain::Attempt;
use crate::domain::Domain;
use crate::domain::DomainError;
use crate::flatten::ChainBuilder;
use crate::flatten::FlattenError;
use crate::merge::MergeContext;
use crate::merge::check_pull;
use crate::merge::pull;
use crate::merge::pull_and_free;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::BuildChain;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::MergeInPlace;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::PlacementReport;
use sdm_host_io::order::Refusal;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::BackingFile;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_host_io::volume::qcow2::Header;
use sdm_proto::reason::Reason;

const INSTEAD: &str = "delete the snapshot without --in-place";

pub(crate) fn format_name(format: VolumeFormat) -> &'static str {
    match format {
        VolumeFormat::Raw => "raw",
        VolumeFormat::Qcow2 => "qcow2",
    }
}

pub(crate) async fn merge_in_place(
    domains: Domains<'_>,
    order: &MergeInPlace,
    context: &OrderContext,
) -> Result<PlacementReport, OrderError> {
    let [lower @ .., gone, child] = &order.volumes[..] else {
        return Err(invalid("a merge needs at least two volumes"));
    };
    if child.format != VolumeFormat::Qcow2 {
        return Err(invalid(format!("raw volume {} cannot have a backing file", child.volume)));
    }
    let domain = domains.open(&order.domain).await?;
    let mark = domain.require_placement(order.placement, &order.token).await?;
    let file = open_to_change(&*domain, order.placement, child.volume).await?;
    if order.settle_only {
        return report(&*file, child.volume);
    }
    // A replica's file keeps its stable name until it is certain that the merge starts.
    let has_stable_name = domain.has_stable_name(order.placement, child.volume).await?;
    if !has_stable_name || domain.count_users(&*file)? > 2 {
        require_single_user(&*domain, &*file, child.volume, INSTEAD)?;
    }
    // A header that names the new parent does not prove a merge: QEMU writes it before it flushes the data.
    if has_backing(&*file, lower.last())? {
        match open_of_any_size(&*domain, order.placement, gone.volume).await {
            Err(OrderError::Refused(refusal)) if refusal.code == Reason::VolumeMissing => {
                repair_if_dirty(&*file, lower.last().map(|known| known.volume), context)?;
                return report(&*file, child.volume);
            }
            opened => drop(opened?),
        }
        restore_backing(
            &*file,
            lower.last().map(|known| known.volume),
            &backing_file(gone.volume, gone.format),
            context,
        )?;
    }
    repair_if_dirty(&*file, Some(gone.volume), context)?;
    // The rebase cannot be undone, so check that it will succeed before writing anything.
    let below = lower.last().map(|known| backing_file(known.volume, known.format));
    qcow2::check_rebase(&*file, Backing::Named(&gone.volume.to_string()), below.as_ref())?;
    // The order's chain ends with the child. Every volume that has a parent is qcow2.
    let above = mark.volumes.iter().map(|report| report.volume).skip_while(|id| *id != child.volume).skip(1);
    let above: Vec<_> =
        above.map(|volume| CatalogVolume { volume, format: VolumeFormat::Qcow2, ..Default::default() }).collect();
    let merged = merge_into(&*domain, order, (lower, gone), (child, &file), &above, context).await;
    if merged.is_err() {
        // No write may reach the storage after the error has been reported.
        settle(&*file)?;
    }
    merged?;
    domain.require_same_storage()?;
    report(&*file, child.volume)
}

/// Durably gives a layer its old parent again, if its header names `new`. That is always right while the old parent
/// exists, because a merge only adds data that the old chain shows too. The file must be locked for writing.
pub(super) fn restore_backing(
    file: &dyn DomainFile,
    new: Option<Uuid>,
    old: &BackingFile,
    context: &OrderContext,
) -> Result<(), OrderError> {
    if qcow2::names_backing(file, Some(&old.name))? {
        return Ok(());
    }
    repair_if_dirty(file, new, context)?;
    let new = new.as_ref().map(Uuid::to_string);
    rebase(file, Backing::of(new.as_deref()), Some(old))
}

fn rebase(file: &dyn DomainFile, from: Backing<'_>, to: Option<&BackingFile>) -> Result<(), OrderError> {
    match qcow2::rebase(file, from, to) {
        // The state on the storage is unknown.
        Err(qcow2::Qcow2Error::Storage(error)) => Err(sync_failed(&error)),
        answer => Ok(answer.map(drop)?),
    }
}

/// Whether the image's backing file is `parent`.
fn has_backing(file: &dyn DomainFile, parent: Option<&CatalogVolume>) -> Result<bool, OrderError> {
    let name = parent.map(|parent| parent.volume.to_string());
    let backing = Backing::of(name.as_deref());
    match Header::read_layer(&FileImage::new(file)?, backing) {
        Ok(_) => Ok(true),
        Err(qcow2::Qcow2Error::Storage(error)) => Err(error.into()),
        Err(_) => Ok(false),
    }
}

async fn merge_into(
    domain: &dyn Domain,
    order: &MergeInPlace,
    (lower, gone): (&[CatalogVolume], &CatalogVolume),
    (known_child, child): (&CatalogVolume, &Arc<dyn DomainFile>),
    above: &[CatalogVolume],
    context: &OrderContext,
) -> Result<(), OrderError> {
    let placement = order.placement;
    let mut builder = ChainBuilder::default();
    let mut below = None::<String>;
    let mut files = Vec::new();
    for known in lower.iter().chain([gone]) {
        let file = open_volume(domain, placement, known).await?;
        files.push((known, file.clone()));
        let format = layer_format(known.format, below.as_deref());
        if builder.len() < lower.len() {
            builder.lower_layer(file, format, &context.cancel)?;
        } else {
            builder.flattened(file.clone(), format, &context.cancel)?;
            let progress = ProgressTracker::new(context, 0).progress();
            verify_source(&file, known, context, || progress(0, 0)).await?;
        }
        below = Some(known.volume.to_string());
    }
    for known in above {
        files.push((known, open_volume(domain, placement, known).await?));
    }
    let mut layers: Vec<_> = files.iter().map(|(known, file)| (*known, file.as_ref())).collect();
    layers.insert(lower.len() + 1, (known_child, child.as_ref()));
    let bitmaps = merged_bitmaps(&layers, lower.len()..lower.len() + 2)?;
    let reader = domain.open_volume(placement, known_child.volume).await?;
    let mut chain = builder.finish(lower.len());
    let tracker = ProgressTracker::new(context, chain.virtual_bytes());
    let progress = tracker.progress();
    let free_bytes = domain.space().await.map_err(DomainError::Storage)?.free_bytes;
    let context = MergeContext { progress: &progress, cancel: &context.cancel, free_bytes };
    let backing = gone.volume.to_string();
    let freed = if order.frees_merged { open_to_free(domain, placement, gone.volume).await? } else { None };
    if !domain.manifest_files(placement).await?.is_empty() {
        if freed.is_none() {
            chain = match check_pull(chain, child, &backing, context) {
                Err(error @ FlattenError::NoRoom { .. })
                    if order.offers_freeing && open_to_free(domain, placement, gone.volume).await?.is_some() =>
                {
                    return Err(refused(Reason::MergeMustFree, error.to_string(), "add space to the domain"));
                }
                checked => checked?,
            };
        }
        domain.withdraw_file(placement, known_child.volume).await?;
        require_single_user(domain, child.as_ref(), known_child.volume, INSTEAD)?;
    }
    match freed {
        Some(freed) => {
            domain.withdraw_point(placement, gone.volume).await?;
            require_single_user(domain, &*freed, gone.volume, INSTEAD)?;
            pull_and_free(chain, (&*freed, child), &reader, &backing, context)?;
        }
        None => pull(chain, child, &reader, &backing, context)?,
    }
    // The united bitmaps are also right while the parent is still there, so the merge can be aborted or repeated.
    bitmaps.store(child.as_ref(), Backing::Named(&backing), context.cancel).map_err(in_place_error)
}

/// Opens the merged volume for freeing its clusters. `None` if the storage cannot do that, or another file name needs them.
async fn open_to_free(
    domain: &dyn Domain,
    placement: Uuid,
    volume: Uuid,
) -> Result<Option<Arc<dyn DomainFile>>, OrderError> {
    let file = domain.change_volume(placement, volume).await?;
    let own_names = 1 + u64::from(domain.has_stable_name(placement, volume).await?);
    let end = file.stat()?.bytes;
    let can_free = domain.count_users(&*file)? <= own_names && file.punch_hole(end..end + 1)?;
    Ok(can_free.then_some(file))
}

fn report(file: &dyn DomainFile, volume: Uuid) -> Result<PlacementReport, OrderError> {
    let stat = file.stat()?;
    let mut head = vec![0; 32];
    file.read_at(&mut head, 0)?;
    let virtual_bytes = head.get(24..32).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes);
    Ok(PlacementReport { volumes: vec![sizes_report(volume, stat.bytes, stat.allocated_bytes, virtual_bytes)] })
}

/// Returns a volume's parent in the source and its parent in the new placement.
fn parents_of(order: &BuildChain, volume: Uuid) -> Result<(&CatalogVolume, Option<&VolumeSpec>), OrderError> {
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
pub(crate) async fn rebase_in_attempt(
    attempt: &dyn Attempt,
    order: &BuildChain,
    volume: Uuid,
) -> Result<(), OrderError> {
    let (from, to) = parents_of(order, volume)?;
    let to = to.map(|spec| backing_file(spec.volume, spec.format));
    let file = attempt.change_volume(volume).await?;
    settle(&*file)?;
    file.lock_as_writer()?;
    let name = from.volume.to_string();
    rebase(&*file, Backing::Named(&name), to.as_ref())
}

/// Turns the refusal into `NOT_REBASED` if the volume still has its old backing file, which proves that no attempt
/// changed the chain. The original code stays in the message, where older members search for it.
pub(crate) async fn refused_to_rebase(
    domains: Domains<'_>,
    order: &BuildChain,
    volume: Uuid,
    refusal: Refusal,
) -> OrderError {
    match is_rebased(domains, order, volume).await {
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

async fn is_rebased(domains: Domains<'_>, order: &BuildChain, volume: Uuid) -> Result<bool, OrderError> {
    let (_, to) = parents_of(order, volume)?;
    let source = order.source.as_ref().ok_or_else(|| invalid("the order has no source"))?;
    let domain = domains.open_with(&source.at.domain, source.at.placement, &source.at.token).await?;
    let file = domain.change_volume(source.at.placement, volume).await?;
    // An earlier attempt's writes on this host may not be durable yet.
    settle(&*file)?;
    let name = to.map(|spec| spec.volume.to_string());
    Ok(qcow2::names_backing(&*file, name.as_deref())?)
}

pub(super) fn backing_file(volume: Uuid, format: VolumeFormat) -> BackingFile {
    BackingFile { name: volume.to_string(), format: format_name(format) }
}
