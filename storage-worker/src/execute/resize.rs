//! Grows the leaf of a published placement in place, after checking that no other placement or process uses the file.

use uuid::Uuid;

use super::build::ProgressTracker;
use super::classify_error::OrderError;
use super::classify_error::failed;
use super::classify_error::refused;
use super::classify_error::require_size;
use super::domains::Domains;
use super::properties::reserved_file_bytes;
use super::repair::repair_if_dirty;
use super::volumes::open_to_change;
use super::volumes::require_whole;
use super::volumes::sizes_report;
use crate::domain::Domain;
use crate::domain::DomainError;
use crate::domain::MetaTarget;
use crate::domain::VolumeChange;
use crate::domain::block::VolumeError;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::driver::chain;
use sdm_host_io::order::Failure;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::PlacementReport;
use sdm_host_io::order::ResizeVolume;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::volume::RAW_ALIGNMENT;
use sdm_host_io::volume::extend_reserved;
use sdm_host_io::volume::extend_sparse;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::Qcow2Error;
use sdm_proto::reason::Reason;

pub(crate) async fn resize_volume(
    domains: Domains<'_>,
    order: &ResizeVolume,
    context: &OrderContext,
) -> Result<PlacementReport, OrderError> {
    let domain = domains.open_with(&order.domain, order.placement, &order.token).await?;
    let file = open_to_change(&*domain, order.placement, order.leaf.volume).await?;
    require_size(order.virtual_bytes)?;
    require_whole(&order.leaf, &*file)?;
    // A volume that is already large enough is not written. An earlier attempt may have grown it, and the catalog must
    // record that.
    if let Err(shared) = require_single_user(
        &*domain,
        &*file,
        order.leaf.volume,
        "create a snapshot first, which gives the disk a volume of its own",
    ) && !is_large_enough(&*file, order)?
    {
        return Err(shared);
    }
    let grown = match order.leaf.format {
        VolumeFormat::Raw => grow_raw(&*file, order, context),
        VolumeFormat::Qcow2 => grow_qcow2(&*file, order, context),
    };
    if grown.is_err() {
        // No write may reach the storage after the error has been reported.
        settle(&*file)?;
    }
    let virtual_bytes = grown?;
    domain.require_same_storage()?;
    let stat = file.stat()?;
    let placed = MetaTarget { placement: order.placement, creator: &order.token, attempt: &order.attempt };
    match domain.record_change(placed, order.leaf.volume, VolumeChange::Grown(virtual_bytes)).await {
        // The volume has grown, so a refusal would leave the old size in the catalog. The projection that follows every
        // resize writes the `.meta` file later.
        Err(DomainError::Storage(error)) if is_full(error.kind) => {
            tracing::warn!(volume = %order.leaf.volume, error = chain(&error), "no space to update the .meta file of a resized volume; it will be rewritten later");
        }
        answer => answer?,
    }
    // A volume that is larger than requested was so before, and its size before rounding is unknown here.
    let is_as_requested = virtual_bytes == order.virtual_bytes.next_multiple_of(RAW_ALIGNMENT);
    let is_rounded = order.leaf.format == VolumeFormat::Raw && is_as_requested && virtual_bytes != order.virtual_bytes;
    let sizes = sizes_report(order.leaf.volume, stat.bytes, stat.allocated_bytes, virtual_bytes);
    Ok(PlacementReport {
        volumes: vec![VolumeReport { unrounded_bytes: is_rounded.then_some(order.virtual_bytes), ..sizes }],
    })
}

fn grow_qcow2(file: &dyn DomainFile, order: &ResizeVolume, context: &OrderContext) -> Result<u64, OrderError> {
    // An attempt that only reads the size is not fenced, so it must not write.
    if !is_large_enough(file, order)? {
        repair_if_dirty(file, order.leaf.parent, context)?;
        // Reserve first, so that a full file system leaves the virtual size unchanged.
        if order.leaf.preallocated && !reserve(file, reserved_file_bytes(wanted_bytes(order))?, context)? {
            return Err(OrderError::Stopped);
        }
    }
    let parent = order.leaf.parent.map(|parent| parent.to_string());
    let backing = Backing::of(parent.as_deref());
    qcow2::grow(file, backing, wanted_bytes(order), &context.cancel).map_err(in_place_error)
}

/// Classifies the error of a change in place. After a failed sync the state on the storage is unknown.
pub(crate) fn in_place_error(error: Qcow2Error) -> OrderError {
    match error {
        Qcow2Error::Storage(error) if error.operation == "fsync" => sync_failed(&error),
        error => error.into(),
    }
}

/// The size that was asked for, rounded up as its format stores it.
fn wanted_bytes(order: &ResizeVolume) -> u64 {
    order.virtual_bytes.next_multiple_of(match order.leaf.format {
        VolumeFormat::Raw => RAW_ALIGNMENT,
        VolumeFormat::Qcow2 => 512,
    })
}

fn is_large_enough(file: &dyn DomainFile, order: &ResizeVolume) -> Result<bool, StorageError> {
    let present = match order.leaf.format {
        VolumeFormat::Raw => Some(file.stat()?.bytes),
        VolumeFormat::Qcow2 => qcow2::read_virtual_bytes(file)?,
    };
    Ok(present.is_some_and(|bytes| bytes >= wanted_bytes(order)))
}

fn is_full(kind: StorageErrorKind) -> bool {
    matches!(kind, StorageErrorKind::NoSpace | StorageErrorKind::ArrayFull | StorageErrorKind::Quota)
}

/// Refuses a volume that another placement shares.
pub(crate) fn require_single_user(
    domain: &dyn Domain,
    file: &dyn DomainFile,
    volume: Uuid,
    instead: &str,
) -> Result<(), OrderError> {
    let users = domain.count_users(file)?;
    if users != 1 {
        let message = format!("volume {volume} is in {users} places: another placement also uses it");
        let hint = format!(
            "a superseded placement of the disk may be waiting for garbage collection (check `sdm gc \
                 status`); or {instead}"
        );
        return Err(refused(Reason::VolumeShared, message, hint));
    }
    Ok(())
}

/// Syncs the file. An error is always a failure, never a refusal: the state on the storage is unknown, so the next
/// attempt must run on this host and read it again.
pub(crate) fn settle(file: &dyn DomainFile) -> Result<(), OrderError> {
    file.sync().map_err(|error| sync_failed(&error))
}

pub(crate) fn sync_failed(error: &StorageError) -> OrderError {
    // Such a sync has flushed all writes, and left the volume at its old length.
    if let Some(DomainError::Volume(VolumeError::Cancelled)) = DomainError::wrapped_in(error) {
        return OrderError::Stopped;
    }
    failed(error, "check the storage; the next attempt verifies the file and writes what is missing")
}

/// A refusal promises that the file is unchanged, so this returns a failure unless the size proves that.
fn classify_grow_error(file: &dyn DomainFile, before: u64, error: StorageError) -> OrderError {
    match file.stat() {
        Ok(stat) if stat.bytes <= before => error.into(),
        _ => OrderError::Failed(Failure {
            message: format!("{}; the file has grown partially", chain(&error)),
            hint: "free some space; the next attempt continues the resize".to_owned(),
        }),
    }
}

/// Extends the file and reserves its new blocks, by writing zeros if necessary.
fn reserve(file: &dyn DomainFile, bytes: u64, context: &OrderContext) -> Result<bool, StorageError> {
    let progress = ProgressTracker::new(context, bytes).progress();
    extend_reserved(file, bytes, &context.cancel, |done| progress(done, bytes))
}

/// Extends a raw file with calls that cannot truncate, because a hung call may take effect after a later resize.
fn grow_raw(file: &dyn DomainFile, order: &ResizeVolume, context: &OrderContext) -> Result<u64, OrderError> {
    let wanted = wanted_bytes(order);
    let present = file.stat()?.bytes;
    if present < wanted {
        let failed = |error| classify_grow_error(file, present, error);
        if !order.leaf.preallocated {
            extend_sparse(file, wanted).map_err(failed)?;
        } else if !reserve(file, wanted, context).map_err(failed)? {
            return Err(OrderError::Stopped);
        }
    }
    // Sync even if the file was long enough, because the process that extended it may have died before its sync.
    settle(file)?;
    Ok(file.stat()?.bytes)
}
