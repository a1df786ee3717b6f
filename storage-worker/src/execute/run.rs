//! Dispatches an order to its implementation, and implements disk creation and sending.

use super::build::ProgressTracker;
use super::build::build_placement;
use super::chain::BuiltVolumes;
use super::chain::build_chain;
use super::classify_error::OrderError;
use super::classify_error::invalid;
use super::classify_error::require_size;
use super::commit::commit_layer;
use super::domains::Domains;
use super::free_space::require_room;
use super::init_leases::init_leases;
use super::journal::stamp_of;
use super::live::run_live;
use super::merge::merge_in_place;
use super::new_volume::format_empty_volume;
use super::resize::resize_volume;
use super::verify::hash_volume;
use super::verify::verify_source;
use super::volumes::measure_leaves;
use super::volumes::open_volume;
use super::volumes::read_chain;
use super::volumes::sizes_report;
use crate::domain::Attempt;
use crate::domain::Domain;
use crate::domain::block;
use crate::domain::file::adopt_domain;
use crate::domain::file::adopt_images;
use crate::domain::file::attach_domain;
use crate::domain::file::create_domain;
use crate::domain::file::delete_domain;
use crate::domain::file::detach_domain;
use crate::domain::file::format_domain;
use crate::domain::file::probe_storage;
use crate::domain::file::read_catalog_section;
use crate::domain::file::rename_domain;
use crate::domain::file::write_catalog_section;
use crate::execute::new_volume::write_seed;
use crate::flatten::FlattenContext;
use crate::flatten::Overlay;
use crate::flatten::send_as_qcow2;
use crate::flatten::send_flattened;
use crate::flatten::send_ranges;
use futures_util::future::BoxFuture;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::copy::SendOptions;
use sdm_host_io::copy::send_file;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::Throttled;
use sdm_host_io::driver::Waiting;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::CreateDisk;
use sdm_host_io::order::DeletionReport;
use sdm_host_io::order::Done;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::PlacementReport;
use sdm_host_io::order::SendPlacement;
use sdm_host_io::order::Verification;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::volume::qcow2::BackingFile;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::LayoutResult;
use sdm_proto::order::ExportForm;

/// The longest chain that a placement may hold.
const VOLUMES_MAX: usize = 64;

/// Runs an order on this host's file systems. It blocks the calling thread, so call it only in an I/O process.
///
/// The future is boxed, so that its code is generated once and not for each caller.
pub fn run(order: Order, context: OrderContext) -> BoxFuture<'static, Outcome> {
    Box::pin(async move { run_on(&Throttled::new(FileStorage, &context, Waiting::BeforeIo), order, context).await })
}

/// Executes an order on the storage given.
pub async fn run_on<S: Storage>(storage: &S, order: Order, mut context: OrderContext) -> Outcome {
    dispatch(storage, &order, &mut context).await.map_or_else(Outcome::from, Outcome::Done)
}

async fn dispatch<S: Storage>(storage: &S, order: &Order, context: &mut OrderContext) -> Result<Done, OrderError> {
    let blocks = block::BlockDomains::new(storage, context);
    let domains = Domains::new(storage, &blocks, storage.overlap());
    let is_block = order.domain().location.is_block();
    Ok(match order {
        // Orders for a domain of any kind.
        Order::ProbeDomain(root) => Done::DomainProbed(Box::new(domains.open(root).await?.report().await?)),
        Order::InspectDomain(order) => Done::Inspected(domains.list(order).await?),
        Order::CreateDisk(order) => placed(create_disk(domains, order, context).await?),
        Order::BuildPlacement(order) => placed(build_placement(domains, order, context).await?),
        Order::BuildChain(order) => placed(build_chain(domains, order, context).await?),
        Order::ResizeVolume(order) => Done::Resized(resize_volume(domains, order, context).await?),
        Order::MergeInPlace(order) => Done::Merged(merge_in_place(domains, order, context).await?),
        Order::CommitLayer(order) => Done::Merged(commit_layer(domains, order, context).await?),
        Order::HashVolume(order) => Done::Hashed(hash_volume(domains, order, context).await?),
        Order::SendPlacement(order) => Done::Sent(send_placement(domains, order, context).await?),
        Order::MeasureLeaves(order) => Done::Measured(measure_leaves(domains, order).await?),
        Order::DeletePlacement(order) => Done::Deleted(domains.open(&order.domain).await?.delete(order).await?),
        Order::ProjectPlacement(order) => {
            domains.open(&order.domain).await?.write_metadata(order).await?;
            Done::Projected
        }
        Order::RequireNoWriter(order) => {
            let domain = domains.open(&order.domain).await?;
            for placement in &order.placements {
                domain.require_no_writer(*placement).await?;
            }
            Done::NoWriter
        }
        Order::CheckPlacements(order) => {
            let report = domains.open(&order.domain).await?.check(order, context).await?;
            Done::Checked(report.ok_or(OrderError::Stopped)?)
        }
        // Boxed, so that the future of every other order stays small.
        Order::Live(order) => Done::Live(Box::new(Box::pin(run_live(domains, order, context)).await?)),
        Order::MapVolumes(order) => Done::Mapped(block::map_volumes(storage, order, context.run_dir.as_deref()).await?),
        Order::ChangeKeys(order) => blocks.change_keys(order).await.map(|()| Done::DomainChanged)?,
        Order::CheckKeys(order) => Done::KeysChecked(blocks.check_keys(order).await?),
        Order::SealVolume(order) => Done::Sealed(blocks.seal(order).await?),
        Order::DiscardExtents(order) => Done::Deleted(blocks.discard(order).await?),
        Order::ScanRecords(order) => Done::Scanned(blocks.scan(order).await?),
        Order::ReleaseExtents(_) | Order::Noop => {
            return Err(invalid("a noop has nothing to run"));
        }

        // Orders that create, change or delete a block domain.
        Order::CreateBlockDomain(order) => laid_out(block::create_domain(storage, order).await?),
        Order::ExtendDomain(order) => laid_out(block::extend_domain(storage, order).await?),
        Order::RepairDomain(order) => laid_out(block::repair_domain(storage, order).await?),
        Order::ReduceDomain(order) => laid_out(block::reduce_domain(storage, order).await?),
        Order::AcceptLuns(order) => laid_out(blocks.accept(order).await?),
        Order::QueryLuns(order) => Done::LunsQueried(blocks.query(order).await?),
        Order::ProbeStorage(root) if is_block => {
            Done::StorageProbed { probe: block::probe_storage(storage, root).await?, owner_mismatch: None }
        }
        Order::FormatDomain(order) if is_block => {
            block::format_domain(storage, order).await.map(|()| Done::Deleted(DeletionReport::default()))?
        }
        Order::AdoptDomain(order) if is_block => block::adopt_domain(storage, order).await.map(|()| Done::Adopted)?,
        Order::RenameDomain(order) if is_block => {
            block::rename_domain(storage, order).await.map(|()| Done::DomainChanged)?
        }
        Order::CreateDomain(_) | Order::DeleteDomain(_) | Order::AttachDomain(_) if is_block => {
            return Err(invalid("the order is for a file domain, but names a LUN"));
        }
        Order::InspectLuns(order) => Done::Inspected(blocks.inspect_luns(order).await?),
        Order::AttachLuns(order) => blocks.attach(order).await.map(|()| Done::DomainChanged)?,
        Order::RestoreGroup(root) => blocks.restore_group(root).await.map(|()| Done::DomainChanged)?,
        Order::AdoptImages(order) if is_block => Done::ImagesAdopted(blocks.adopt_images(order).await?),
        Order::DetachDomain(order) if is_block => blocks.detach(order).await.map(|()| Done::DomainChanged)?,
        Order::WriteCatalog(order) if is_block => {
            blocks.write_catalog_section(order).await.map(|()| Done::DomainChanged)?
        }
        Order::ReadCatalog(order) if is_block => {
            let (catalog, findings) = blocks.read_catalog_section(order).await?;
            Done::CatalogRead(catalog, findings)
        }

        // Orders that create, hand over or delete a file domain.
        Order::ProbeStorage(root) => {
            let (probe, owner_mismatch) = probe_storage(storage, root).await?;
            Done::StorageProbed { probe, owner_mismatch }
        }
        Order::CreateDomain(order) => Done::DomainCreated(Box::new(create_domain(storage, order).await?)),
        Order::DeleteDomain(order) => Done::Deleted(delete_domain(storage, order).await?),
        Order::FormatDomain(order) => Done::Deleted(format_domain(storage, order).await?),
        Order::AdoptDomain(order) => adopt_domain(storage, order).await.map(|()| Done::Adopted)?,
        Order::AdoptImages(order) => Done::ImagesAdopted(adopt_images(storage, order).await?),
        Order::RenameDomain(order) => rename_domain(storage, order).await.map(|()| Done::DomainChanged)?,
        Order::InitLeases(order) => init_leases(storage, domains, order).await.map(|()| Done::DomainChanged)?,
        Order::AttachDomain(order) => attach_domain(storage, order).await.map(|()| Done::DomainChanged)?,
        Order::DetachDomain(order) => detach_domain(storage, order).await.map(|()| Done::DomainChanged)?,
        Order::WriteCatalog(order) => write_catalog_section(storage, order).await.map(|()| Done::DomainChanged)?,
        Order::ReadCatalog(order) => {
            let (catalog, findings) = read_catalog_section(storage, order).await?;
            Done::CatalogRead(catalog, findings)
        }
    })
}

/// The process that runs the order knows the host's sanlock daemon, and corrects `has_sanlock`.
fn laid_out(layout: BlockLayout) -> Done {
    Done::Layout(LayoutResult { layout, has_sanlock: false })
}

fn placed(volumes: Vec<VolumeReport>) -> Done {
    Done::Placed(PlacementReport { volumes })
}

pub(crate) fn validate_placement(placement: &NewPlacement) -> Result<(), OrderError> {
    let volumes = &placement.volumes;

    if volumes.is_empty() || volumes.len() > VOLUMES_MAX {
        return Err(invalid(format!("a placement cannot have {} volumes", volumes.len())));
    }
    let mut ids: Vec<_> = volumes.iter().map(|spec| spec.volume).collect();
    ids.sort_unstable();
    ids.dedup();
    if ids.len() != volumes.len() {
        return Err(invalid("two volumes of the placement have the same id"));
    }
    Ok(())
}

async fn create_disk(
    domains: Domains<'_>,
    order: &CreateDisk,
    context: &OrderContext,
) -> Result<Vec<VolumeReport>, OrderError> {
    let placement = &order.placement;
    validate_placement(placement)?;
    for spec in &placement.volumes {
        if spec.parent.is_some() {
            return Err(invalid("a new empty disk cannot have a parent volume"));
        }
        require_size(spec.virtual_bytes.unwrap_or(0))?;
    }
    let domain = domains.open(&placement.domain).await?;
    if let Some(volumes) = domain.published(placement).await? {
        return Ok(volumes);
    }
    let preallocated = placement.volumes.iter().filter(|spec| spec.preallocated).filter_map(|spec| spec.virtual_bytes);
    require_room(&*domain, preallocated.fold(0, u64::saturating_add)).await?;
    let attempt = domain.begin(placement).await?;
    let created = create_volumes(&*attempt, order, context).await;
    finish(attempt, created).await
}

async fn create_volumes(
    attempt: &dyn Attempt,
    order: &CreateDisk,
    context: &OrderContext,
) -> Result<BuiltVolumes, OrderError> {
    let specs = &order.placement.volumes;
    let total = specs.iter().filter_map(|spec| spec.virtual_bytes).fold(0, u64::saturating_add);
    let tracker = ProgressTracker::new(context, total);
    let mut made = BuiltVolumes::durable(Vec::new());
    for spec in specs {
        let file = attempt.create_empty_volume(spec.volume).await?;
        let mut report = format_empty_volume(&*file, spec, None, context, &tracker)?;
        if let Some(seed) = &order.seed {
            write_seed(&*file, seed)?;
            report.allocated_bytes = file.stat()?.allocated_bytes;
        }
        made.reports.push(report);
        made.unsynced.push(file);
    }
    Ok(made)
}

/// Publishes the built volumes, or discards them if the order was refused.
pub(crate) async fn finish(
    attempt: Box<dyn Attempt + '_>,
    made: Result<BuiltVolumes, OrderError>,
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

async fn send_placement(
    domains: Domains<'_>,
    order: &SendPlacement,
    context: &mut OrderContext,
) -> Result<PlacementReport, OrderError> {
    let Some(outgoing) = context.outgoing.take() else {
        return Err(invalid("the order has no outgoing stream"));
    };
    let domain = domains.open(&order.domain).await?;
    let mark = domain.require_placement(order.placement, &order.token).await?;
    if !order.flattened.is_empty() {
        return send_chain(&*domain, order, &outgoing, context).await;
    }
    let mut files = Vec::new();
    let mut total = 0_u64;
    for sent in &order.volumes {
        let file = open_volume(&*domain, order.placement, sent).await?;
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
    for (_, _, stat) in files.iter().take(finished) {
        tracker.add(stat.bytes);
    }
    for (ordinal, (sent, file, stat)) in (0_u32..).zip(files).skip(finished) {
        let actual_bytes = if order.is_export { sent.unrounded_bytes() } else { None };
        let sending = SendOptions {
            ordinal,
            unrounded_bytes: actual_bytes,
            verification: Verification { recorded: sent.recorded, digest_only: order.digest_only },
            stamp: resumed.map(|_| stamp),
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
            unrounded_bytes: actual_bytes,
            hash: answer.checksums.blake3,
            digest: answer.checksums.digest,
            qcow2: known.and_then(|known| known.qcow2.clone()),
        });
    }
    Ok(PlacementReport { volumes })
}

/// Sends the guest data of a chain as one image.
async fn send_chain(
    domain: &dyn Domain,
    order: &SendPlacement,
    outgoing: &tokio::sync::mpsc::Sender<Chunk>,
    context: &mut OrderContext,
) -> Result<PlacementReport, OrderError> {
    let [sent] = &order.volumes[..] else {
        return Err(invalid("a flattened chain must be sent as exactly one image"));
    };
    let requests = context.incoming.take();
    let context = &*context;
    let form = order.form.as_deref();
    let (lower_layers, overlay) = match form {
        Some(ExportForm::Increment { base_layers: lower_layers, backing, backing_format, increment }) => {
            let extension = serde_json::to_vec(increment).map_err(|error| invalid(error.to_string()))?;
            (
                *lower_layers,
                Some(Overlay {
                    backing: BackingFile { name: backing.clone(), format: backing_format.as_str() },
                    extension,
                }),
            )
        }
        Some(ExportForm::Ranges { .. }) | None => (0, None),
    };
    let mut files = Vec::new();
    for known in &order.flattened {
        let file = open_volume(domain, order.placement, known).await?;
        if known.recorded.digest.is_none()
            && files.len() >= lower_layers
            && !matches!(form, Some(ExportForm::Ranges { .. }))
        {
            verify_source(&file, known, context, || {}).await?;
        }
        files.push((known, file));
    }
    let mut chain = read_chain(files, lower_layers, &context.cancel)?;
    if let Some(ExportForm::Ranges { base_layers: lower_layers }) = form {
        let report = sizes_report(sent.volume, 0, 0, chain.virtual_bytes());
        send_ranges(
            chain,
            *lower_layers,
            requests.ok_or_else(|| invalid("the order has no incoming stream"))?,
            outgoing,
        )
        .await?;
        return Ok(PlacementReport { volumes: vec![report] });
    }
    chain.blake3 = !order.digest_only;
    let virtual_bytes = chain.virtual_bytes();
    let tracker = ProgressTracker::new(context, virtual_bytes);
    let progress = tracker.progress();
    let flatten_context = FlattenContext { progress: &progress, cancel: &context.cancel };
    let answer = if order.qcow2 {
        send_as_qcow2(chain, overlay, outgoing, flatten_context).await?
    } else {
        send_flattened(chain, 0, outgoing, flatten_context).await?
    };
    let hash = answer.checksums.blake3;
    let digest = answer.checksums.digest;
    let sizes = sizes_report(sent.volume, answer.file_bytes, 0, virtual_bytes);
    Ok(PlacementReport { volumes: vec![VolumeReport { hash, digest, ..sizes }] })
}
