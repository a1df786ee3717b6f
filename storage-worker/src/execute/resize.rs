//! Grows the leaf of a published placement in place: what cannot be done in new files, so it is done with everything
//! checked that could make it hurt somebody else.

use uuid::Uuid;

use super::classify_error::Unfinished;
use super::classify_error::refused;
use super::classify_error::require_size;
use super::repair::repair_if_dirty;
use crate::domain::Domain;
use crate::domain::DomainError;
use crate::domain::Placed;
use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::Storage;
use crate::driver::StorageError;
use crate::driver::StorageErrorKind;
use crate::driver::chain;
use crate::order::Failure;
use crate::order::PlacementReport;
use crate::order::Ports;
use crate::order::RefusalCode;
use crate::order::ResizeVolume;
use crate::order::VolumeFormat;
use crate::order::VolumeReport;
use crate::volume::RAW_ALIGNMENT;
use crate::volume::qcow2;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::Qcow2Error;

pub(crate) async fn resize_volume<S: Storage>(
    storage: &S,
    order: &ResizeVolume,
    ports: &Ports,
) -> Result<PlacementReport, Unfinished> {
    let domain = Domain::open(storage, &order.domain).await?;
    domain.require_placement(order.placement, &order.token).await?;
    let file = open_to_change(&domain, order.placement, order.volume).await?;
    require_size(order.virtual_bytes)?;
    // What is large enough is not written. An earlier attempt may have made it so, and the catalog must learn that.
    if let Err(shared) =
        require_alone(&file, order.volume, "make a snapshot first, which gives the disk a volume of its own")
        && !is_large_enough(&file, order)?
    {
        return Err(shared);
    }
    let grown = match order.format {
        VolumeFormat::Raw => grow_raw(&file, order),
        VolumeFormat::Qcow2 => {
            // An attempt that only reads the size is not fenced, so it must not write.
            if !is_large_enough(&file, order)? {
                repair_if_dirty(&file, order.parent, ports)?;
            }
            let parent = order.parent.map(|parent| parent.to_string());
            let backing = parent.as_deref().map_or(Backing::None, Backing::Named);
            qcow2::grow(&file, backing, wanted_bytes(order), &ports.cancel).map_err(|error| match error {
                Qcow2Error::Storage(error) if error.operation == "fsync" => not_settled(&error),
                error => error.into(),
            })
        }
    };
    if grown.is_err() {
        // Whatever ends it here, nothing of it may reach the storage after others were told so.
        settle(&file)?;
    }
    let virtual_bytes = grown?;
    let stat = file.stat()?;
    let placed = Placed { placement: order.placement, made_by: &order.token, attempt: &order.attempt };
    match domain.record_growth(placed, order.volume, virtual_bytes).await {
        // The volume is larger now, whatever is written beside it: to refuse for want of space would leave the catalog with
        // the old size. The projection, which follows every growth, writes it when it can.
        Err(DomainError::Storage(error)) if is_full(error.kind) => {
            tracing::warn!(volume = %order.volume, error = chain(&error), "the .meta of a grown volume is left to the projection");
        }
        answer => answer?,
    }
    // What is larger than asked was so before, and its size before rounding is not known here.
    let is_as_asked = virtual_bytes == order.virtual_bytes.next_multiple_of(RAW_ALIGNMENT);
    let is_rounded = order.format == VolumeFormat::Raw && is_as_asked && virtual_bytes != order.virtual_bytes;
    Ok(PlacementReport {
        volumes: vec![VolumeReport {
            volume: order.volume,
            file_bytes: stat.bytes,
            allocated_bytes: stat.allocated_bytes,
            virtual_bytes,
            true_bytes: is_rounded.then_some(order.virtual_bytes),
            hash: None,
            qcow2: None,
        }],
    })
}

/// The size that was asked for, rounded up as its format stores it.
fn wanted_bytes(order: &ResizeVolume) -> u64 {
    order.virtual_bytes.next_multiple_of(match order.format {
        VolumeFormat::Raw => RAW_ALIGNMENT,
        VolumeFormat::Qcow2 => 512,
    })
}

fn is_large_enough<F: DomainFile>(file: &F, order: &ResizeVolume) -> Result<bool, StorageError> {
    let present = match order.format {
        VolumeFormat::Raw => Some(file.stat()?.bytes),
        VolumeFormat::Qcow2 => {
            let mut head = [0; 32];
            let read = file.read_at(&mut head, 0)?;
            head.get(..read).and_then(qcow2::virtual_bytes_in)
        }
    };
    Ok(present.is_some_and(|bytes| bytes >= wanted_bytes(order)))
}

fn is_full(kind: StorageErrorKind) -> bool {
    matches!(kind, StorageErrorKind::NoSpace | StorageErrorKind::Quota)
}

/// Refuses a volume that has another name.
pub(crate) fn require_alone<F: DomainFile>(file: &F, volume: Uuid, instead: &str) -> Result<(), Unfinished> {
    let links = file.stat()?.links;
    if links != 1 {
        let message = format!("the volume {volume} has {links} names: another placement uses it too");
        let hint =
            format!("a superseded placement of the disk may still have to be collected: `sdm gc status`; or {instead}");
        return Err(refused(RefusalCode::VolumeShared, message, hint));
    }
    Ok(())
}

/// Makes durable what was written. A failure is never a refusal, whatever the reason: nobody knows what is on the storage
/// then, so the next attempt is made on this host, where it is read again.
pub(crate) fn settle<F: DomainFile>(file: &F) -> Result<(), Unfinished> {
    file.sync().map_err(|error| not_settled(&error))
}

pub(crate) fn not_settled(error: &StorageError) -> Unfinished {
    let hint = "look at the storage; the next attempt reads what is there and writes what is missing";
    Unfinished::Failed(Failure { message: chain(error), hint: hint.to_owned() })
}

/// Opens a volume that nobody else uses, what earlier attempts wrote made durable.
pub(crate) async fn open_to_change<D: DomainDriver>(
    domain: &Domain<D>,
    placement: Uuid,
    volume: Uuid,
) -> Result<D::File, Unfinished> {
    let file = match domain.change_volume(placement, volume).await {
        Err(error @ DomainError::Storage(_)) if error.is_storage(StorageErrorKind::NotFound) => {
            let message = format!("the volume {volume} is not in its placement {placement}");
            return Err(refused(RefusalCode::VolumeMissing, message, super::classify_error::FILE_GONE));
        }
        answer => answer?,
    };
    // An earlier attempt on this host may have died before it synced what it wrote. Before anything can refuse: from here
    // on a refusal says that nothing of that comes late any more.
    settle(&file)?;
    file.lock_as_writer()?;
    Ok(file)
}

/// What a growth ends with that had an error: a refusal says that the file is as it was, which is looked at.
fn longer_all_the_same<F: DomainFile>(file: &F, before: u64, error: StorageError) -> Unfinished {
    match file.stat() {
        Ok(stat) if stat.bytes <= before => error.into(),
        _ => Unfinished::Failed(Failure {
            message: format!("{}; the file is longer than before all the same", chain(&error)),
            hint: "free some space: the next attempt goes on from there".to_owned(),
        }),
    }
}

/// Makes a raw file longer, by a call that can only lengthen: one that hangs and takes effect when a later resize made
/// the file longer still must not cut it. For a sparse volume the last block alone is reserved.
fn grow_raw<F: DomainFile>(file: &F, order: &ResizeVolume) -> Result<u64, Unfinished> {
    let wanted = wanted_bytes(order);
    let present = file.stat()?.bytes;
    if present < wanted {
        let from = if order.preallocated { present } else { wanted.saturating_sub(RAW_ALIGNMENT).max(present) };
        let grown = file.grow(from..wanted).map_err(|error| longer_all_the_same(file, present, error))?;
        if !grown {
            let message = "the file system cannot lengthen a file without the risk of cutting it".to_owned();
            let hint = "NFS can from version 4.2 on: mount it so; or copy the disk to another domain with its new size";
            return Err(refused(RefusalCode::StorageUnsupported, message, hint));
        }
    }
    // Also when it is long enough: the call that made it so may not have lived to sync.
    settle(file)?;
    Ok(file.stat()?.bytes)
}
