//! Dispatches an order to its implementation, and implements disk creation and sending.

use std::sync::Arc;

use super::build::ProgressTracker;
use super::build::build_placement;
use super::chain::BuiltVolumes;
use super::chain::build_chain;
use super::classify_error::OrderError;
use super::classify_error::refused;
use super::classify_error::require_size;
use super::empty_volume::skip_if_empty;
use super::init_leases::init_leases;
use super::journal::stamp_of;
use super::live::run_live;
use super::merge::merge_in_place;
use super::new_volume::new_volume;
use super::resize::resize_volume;
use super::verify::hash_volume;
use super::verify::verify_source;
use crate::copy::CopyContext;
use crate::copy::SendOptions;
use crate::copy::send_file;
use crate::domain::DomainError;
use crate::domain::file::Attempt;
use crate::domain::file::Domain;
use crate::domain::file::adopt_domain;
use crate::domain::file::adopt_images;
use crate::domain::file::attach_domain;
use crate::domain::file::check_placements;
use crate::domain::file::create_domain;
use crate::domain::file::delete_domain;
use crate::domain::file::delete_placement;
use crate::domain::file::detach_domain;
use crate::domain::file::format_domain;
use crate::domain::file::inspect_domain;
use crate::domain::file::measure_leaves;
use crate::domain::file::probe_storage;
use crate::domain::file::project_placement;
use crate::domain::file::read_catalog_piece;
use crate::domain::file::rename_domain;
use crate::domain::file::require_no_writer;
use crate::domain::file::write_catalog_piece;
use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::FileStorage;
use crate::driver::Storage;
use crate::driver::StorageErrorKind;
use crate::driver::Throttled;
use crate::driver::Waiting;
use crate::flatten::ChainBuilder;
use crate::flatten::FlattenContext;
use crate::flatten::LayerFormat;
use crate::flatten::send_as_qcow2;
use crate::flatten::send_flattened;
use crate::order::CheckPlacements;
use crate::order::CreateDisk;
use crate::order::Done;
use crate::order::NewPlacement;
use crate::order::Order;
use crate::order::OrderContext;
use crate::order::Outcome;
use crate::order::Piece;
use crate::order::PlacementReport;
use crate::order::SendPlacement;
use crate::order::VolumeFormat;
use crate::order::VolumeReport;
use crate::order::VolumeSpec;
use sdm_proto::reason::Reason;

/// The longest chain that a placement may hold.
const VOLUMES_MAX: usize = 64;

/// Runs an order on this host's file systems. It blocks the calling thread, so call it only in an I/O process.
pub async fn run(order: Order, context: OrderContext) -> Outcome {
    run_on(&Throttled::new(FileStorage, &context, Waiting::BeforeIo), order, context).await
}

/// Executes an order on the storage given.
pub async fn run_on<S: Storage>(storage: &S, order: Order, mut context: OrderContext) -> Outcome {
    let done = match &order {
        Order::ProbeDomain(root) => probe_domain(storage, root).await,
        Order::ProbeStorage(root) => probe_storage(storage, root)
            .await
            .map(|(probe, owner_mismatch)| Done::StorageProbed { probe, owner_mismatch })
            .map_err(Into::into),
        Order::CreateDomain(order) => create_domain(storage, order).await.map(Done::DomainCreated).map_err(Into::into),
        Order::CreateDisk(order) => create_disk(storage, order, &context).await.map(placed),
        Order::BuildPlacement(order) => build_placement(storage, order, &mut context).await.map(placed),
        Order::BuildChain(order) => build_chain(storage, order, &context).await.map(placed),
        Order::ResizeVolume(order) => resize_volume(storage, order, &context).await.map(Done::Resized),
        Order::MergeInPlace(order) => merge_in_place(storage, order, &context).await.map(Done::Merged),
        Order::HashVolume(order) => hash_volume(storage, order, &context).await.map(Done::Hashed),
        Order::ProjectPlacement(order) => match Domain::open(storage, &order.domain).await {
            Ok(domain) => project_placement(&domain, order).await.map(|()| Done::Projected).map_err(Into::into),
            Err(error) => Err(error.into()),
        },
        Order::SendPlacement(order) => send_placement(storage, order, &mut context).await.map(Done::Sent),
        Order::DeletePlacement(order) => match Domain::open(storage, &order.domain).await {
            Ok(domain) => delete_placement(&domain, order).await.map(Done::Deleted).map_err(Into::into),
            Err(error) => Err(error.into()),
        },
        Order::DeleteDomain(order) => delete_domain(storage, order).await.map(Done::Deleted).map_err(Into::into),
        Order::InspectDomain(order) => inspect_domain(storage, order).await.map(Done::Inspected).map_err(Into::into),
        Order::AdoptDomain(order) => adopt_domain(storage, order).await.map(|()| Done::Adopted).map_err(Into::into),
        Order::RenameDomain(order) => changed(rename_domain(storage, order).await),
        Order::InitLeases(order) => init_leases(storage, order).await.map(|()| Done::DomainChanged),
        Order::DetachDomain(order) => changed(detach_domain(storage, order).await),
        Order::WriteCatalog(order) => changed(write_catalog_piece(storage, order).await),
        Order::ReadCatalog(order) => {
            let read = read_catalog_piece(storage, order).await;
            read.map(|(catalog, findings)| Done::CatalogRead(catalog, findings)).map_err(Into::into)
        }
        Order::AttachDomain(order) => changed(attach_domain(storage, order).await),
        Order::AdoptImages(order) => adopt_images(storage, order).await.map(Done::ImagesAdopted).map_err(Into::into),
        Order::FormatDomain(order) => format_domain(storage, order).await.map(Done::Deleted).map_err(Into::into),
        Order::RequireNoWriter(order) => {
            require_no_writer(storage, order).await.map(|()| Done::NoWriter).map_err(Into::into)
        }
        Order::CheckPlacements(order) => check_expected(storage, order, &context).await,
        Order::MeasureLeaves(order) => measure_leaves(storage, order).await.map(Done::Measured).map_err(Into::into),
        // Boxed, so that the future of every other order stays small.
        Order::Live(order) => Box::pin(run_live(storage, order, &context)).await.map(Done::Live),
    };
    match done {
        Ok(done) => Outcome::Done(done),
        Err(unfinished) => unfinished.into(),
    }
}

fn placed(volumes: Vec<VolumeReport>) -> Done {
    Done::Placed(PlacementReport { volumes })
}

fn changed(answer: Result<(), DomainError>) -> Result<Done, OrderError> {
    answer.map(|()| Done::DomainChanged).map_err(Into::into)
}

async fn check_expected<S: Storage>(
    storage: &S,
    order: &CheckPlacements,
    context: &OrderContext,
) -> Result<Done, OrderError> {
    let domain = Domain::open(storage, &order.domain).await?;
    check_placements(&domain, order, context).await?.map(Done::Checked).ok_or(OrderError::Stopped)
}

async fn probe_domain<S: Storage>(storage: &S, root: &crate::order::DomainRoot) -> Result<Done, OrderError> {
    let domain = Domain::open(storage, root).await?;
    Ok(Done::DomainProbed(domain.report().await?))
}

pub(crate) fn validate_placement(placement: &NewPlacement) -> Result<(), OrderError> {
    let volumes = &placement.volumes;
    let invalid = |message: &str| Err(refused(Reason::InvalidOrder, message, ""));
    if volumes.is_empty() || volumes.len() > VOLUMES_MAX {
        return invalid(&format!("a placement cannot have {} volumes", volumes.len()));
    }
    let mut ids: Vec<_> = volumes.iter().map(|spec| spec.volume).collect();
    ids.sort_unstable();
    ids.dedup();
    if ids.len() != volumes.len() {
        return invalid("two volumes of the placement have the same id");
    }
    Ok(())
}

async fn create_disk<S: Storage>(
    storage: &S,
    order: &CreateDisk,
    context: &OrderContext,
) -> Result<Vec<VolumeReport>, OrderError> {
    let placement = &order.placement;
    validate_placement(placement)?;
    for spec in &placement.volumes {
        if spec.parent.is_some() {
            return Err(refused(Reason::InvalidOrder, "a new empty disk cannot have a parent volume", ""));
        }
        require_size(spec.virtual_bytes.unwrap_or(0))?;
    }
    let domain = Domain::open(storage, &placement.domain).await?;
    if let Some(volumes) = Attempt::published_already(&domain, placement).await? {
        return Ok(volumes);
    }
    let attempt = Attempt::begin(&domain, placement).await?;
    let created = create_volumes(&attempt, &placement.volumes, context).await;
    finish(attempt, created).await
}

async fn create_volumes<D: DomainDriver>(
    attempt: &Attempt<'_, D>,
    specs: &[VolumeSpec],
    context: &OrderContext,
) -> Result<BuiltVolumes<D::File>, OrderError> {
    let total = specs.iter().filter_map(|spec| spec.virtual_bytes).fold(0, u64::saturating_add);
    let tracker = ProgressTracker::new(context, total);
    let mut made = BuiltVolumes::durable(Vec::new());
    for spec in specs {
        let file = attempt.create_empty_volume(spec.volume).await?;
        made.reports.push(format_empty_volume(&file, spec, None, context, &tracker)?);
        made.unsynced.push(file);
    }
    Ok(made)
}

/// Publishes the built volumes, or discards them if the order was refused.
pub(crate) async fn finish<D: DomainDriver>(
    attempt: Attempt<'_, D>,
    made: Result<BuiltVolumes<D::File>, OrderError>,
) -> Result<Vec<VolumeReport>, OrderError> {
    match made {
        Ok(BuiltVolumes { reports, unsynced }) => {
            attempt.complete(&reports, unsynced).await?;
            attempt.publish().await?;
            Ok(reports)
        }
        Err(refusal @ OrderError::Refused(_)) => {
            // The collector would delete the directory anyway; this only frees the space sooner.
            if let Err(error) = attempt.discard().await {
                tracing::debug!(error = %error, "leaving a refused attempt's directory to the garbage collector");
            }
            Err(refusal)
        }
        Err(other) => Err(other),
    }
}

/// Opens a volume for reading. A missing volume is a refusal, because a retry cannot help.
pub(crate) async fn open_unlocked<D: DomainDriver>(
    domain: &Domain<D>,
    placement: uuid::Uuid,
    volume: uuid::Uuid,
) -> Result<D::File, OrderError> {
    match domain.open_volume(placement, volume).await {
        Err(error @ DomainError::Storage(_)) if error.is_storage(StorageErrorKind::NotFound) => {
            let message = format!("volume {volume} is missing from placement {placement}");
            Err(refused(Reason::VolumeMissing, message, super::classify_error::FILE_GONE))
        }
        answer => Ok(answer?),
    }
}

/// Opens a volume for reading and locks out writers.
pub(crate) async fn open_volume<D: DomainDriver>(
    domain: &Domain<D>,
    placement: uuid::Uuid,
    volume: uuid::Uuid,
) -> Result<Arc<D::File>, OrderError> {
    let file = open_unlocked(domain, placement, volume).await?;
    file.lock_against_writers()?;
    skip_if_empty(domain, placement, volume, &file).await?;
    Ok(Arc::new(file))
}

async fn send_placement<S: Storage>(
    storage: &S,
    order: &SendPlacement,
    context: &mut OrderContext,
) -> Result<PlacementReport, OrderError> {
    let Some(outgoing) = context.outgoing.take() else {
        return Err(refused(Reason::InvalidOrder, "the order has no outgoing stream", ""));
    };
    let domain = Domain::open(storage, &order.domain).await?;
    let mark = domain.require_placement(order.placement, &order.token).await?;
    if !order.flattened.is_empty() {
        return send_chain(&domain, order, &outgoing, context).await;
    }
    let mut files = Vec::new();
    let mut total = 0_u64;
    for sent in &order.volumes {
        let file = open_volume(&domain, order.placement, sent.volume).await?;
        let stat = file.stat()?;
        total = total.saturating_add(stat.bytes);
        files.push((sent, file, stat));
    }
    let resumed = order.resume.as_ref();
    let stamp = stamp_of(files.iter().map(|(_, _, stat)| stat), resumed)?;
    let mut tracker = ProgressTracker::new(context, total);
    let mut volumes = Vec::new();
    // The receiver's volumes may have other ids, but they have the same order.
    let finished = resumed.map_or(0, |point| point.finished.len());
    let mut done = resumed.and_then(|point| point.partial.as_ref()).map(|(_, prefix)| prefix);
    files.iter().take(finished).for_each(|(_, _, stat)| tracker.add(stat.bytes));
    for (ordinal, (sent, file, stat)) in (0_u32..).zip(files).skip(finished) {
        let sending = SendOptions {
            ordinal,
            true_bytes: sent.true_bytes,
            verification: sent.verification,
            stamp: resumed.map(|_| stamp),
            threads: domain.driver().io_threads(),
        };
        let progress = tracker.progress();
        let copy_context = CopyContext { done: done.take(), ..CopyContext::plain(&progress, &context.cancel) };
        let answer = send_file(file, sending, &outgoing, copy_context).await?;
        tracker.add(answer.file_bytes);
        let known = mark.volumes.iter().find(|known| known.volume == sent.volume);
        volumes.push(VolumeReport {
            volume: sent.volume,
            file_bytes: answer.file_bytes,
            allocated_bytes: stat.allocated_bytes,
            virtual_bytes: known.map_or(answer.file_bytes, |known| known.virtual_bytes),
            true_bytes: sent.true_bytes,
            hash: answer.checksums.blake3,
            digest: answer.checksums.digest,
            qcow2: known.and_then(|known| known.qcow2.clone()),
        });
    }
    Ok(PlacementReport { volumes })
}

/// Sends the guest data of a chain as one image.
async fn send_chain<D: DomainDriver>(
    domain: &Domain<D>,
    order: &SendPlacement,
    outgoing: &tokio::sync::mpsc::Sender<Piece>,
    context: &OrderContext,
) -> Result<PlacementReport, OrderError> {
    let [sent] = &order.volumes[..] else {
        return Err(refused(Reason::InvalidOrder, "a flattened chain must be sent as exactly one image", ""));
    };
    let mut builder = ChainBuilder::default();
    let mut below: Option<String> = None;
    for known in &order.flattened {
        let file = open_volume(domain, order.placement, known.volume).await?;
        if known.recorded.digest.is_none() {
            verify_source(&file, known, domain.driver().io_threads(), context, || {}).await?;
        }
        let format = match known.format {
            VolumeFormat::Raw => LayerFormat::Raw,
            VolumeFormat::Qcow2 => LayerFormat::Qcow2 { backing: below.as_deref() },
        };
        // The source stays, so its bitmaps and internal snapshots are not lost and need no refusal.
        builder.beneath(file, format, &context.cancel)?;
        builder.expect_digest(known.recorded.digest);
        below = Some(known.volume.to_string());
    }
    let mut chain = builder.finish(0);
    chain.blake3 = !sent.verification.digest_only;
    let (virtual_bytes, threads) = (chain.virtual_bytes(), domain.driver().io_threads());
    let tracker = ProgressTracker::new(context, virtual_bytes);
    let progress = tracker.progress();
    let flatten_context = FlattenContext { progress: &progress, cancel: &context.cancel };
    let answer = if order.qcow2 {
        send_as_qcow2(chain, outgoing, threads, flatten_context).await?
    } else {
        send_flattened(chain, 0, outgoing, threads, flatten_context).await?
    };
    Ok(PlacementReport {
        volumes: vec![VolumeReport {
            volume: sent.volume,
            file_bytes: answer.file_bytes,
            allocated_bytes: 0,
            virtual_bytes,
            true_bytes: None,
            hash: answer.checksums.blake3,
            digest: answer.checksums.digest,
            qcow2: None,
        }],
    })
}
