//! Checks and runs the commit of a stopped disk's layer into its parent, and marks the placement in which that parent
//! has become the leaf.

use std::sync::Arc;

use super::build::ProgressTracker;
use super::classify_error::OrderError;
use super::classify_error::failed;
use super::classify_error::invalid;
use super::classify_error::refused;
use super::domains::Domains;
use super::merge::backing_file;
use super::resize::require_single_user;
use super::resize::settle;
use super::verify::verify_source;
use super::volumes::layer_format;
use super::volumes::open_to_change;
use super::volumes::open_volume;
use super::volumes::sizes_report;
use crate::domain::Domain;
use crate::domain::DomainError;
use crate::domain::MetaTarget;
use crate::domain::VolumeChange;
use crate::domain::Winner;
use crate::flatten::Chain;
use crate::flatten::ChainBuilder;
use crate::merge::Commit;
use crate::merge::MergeContext;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::ImageUsers;
use sdm_host_io::driver::Overlap;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::CommitAction;
use sdm_host_io::order::CommitLayer;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::PlacementReport;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::LayerBitmaps;
use sdm_host_io::volume::qcow2::Qcow2Error;
use sdm_proto::reason::Reason;

const AGAIN: &str = "delete the snapshot again";

/// An open and locked volume.
struct Layer<'o> {
    known: &'o CatalogVolume,
    file: Arc<dyn DomainFile>,
    backing: Option<String>,
}

impl<'o> Layer<'o> {
    fn new(known: &'o CatalogVolume, file: Arc<dyn DomainFile>) -> Self {
        Self { known, file, backing: known.parent.map(|parent| parent.to_string()) }
    }

    fn backing(&self) -> Backing<'_> {
        Backing::of(self.backing.as_deref())
    }

    /// The layer without its backing chain. Refuses bitmaps and internal snapshots, which a commit would lose or outdate.
    fn checked(&self, context: &OrderContext) -> Result<Chain, OrderError> {
        let mut builder = ChainBuilder::default();
        builder.flattened(
            self.file.clone(),
            layer_format(self.known.format, self.backing.as_deref()),
            &context.cancel,
        )?;
        if self.known.format == VolumeFormat::Qcow2 && !LayerBitmaps::read(&*self.file, self.backing())?.is_empty() {
            return Err(Qcow2Error::Unsupported("a commit of layers with dirty bitmaps".to_owned()).into());
        }
        Ok(builder.finish(0))
    }

    fn sizes(&self) -> Result<VolumeReport, OrderError> {
        let stat = self.file.stat()?;
        Ok(sizes_report(self.known.volume, stat.bytes, stat.allocated_bytes, self.known.virtual_size))
    }
}

pub(crate) async fn commit_layer(
    domains: Domains<'_>,
    order: &CommitLayer,
    context: &OrderContext,
) -> Result<PlacementReport, OrderError> {
    let known = order.volumes.first().ok_or_else(|| invalid("the order has no volumes"))?;
    let placement = order.at.placement;
    let domain = domains.open_with(&order.at.domain, placement, &order.at.token).await?;
    let overlap = domains.overlap([&order.at.domain]);
    let report = match order.action {
        CommitAction::Check => {
            let file = open_volume(&*domain, placement, known).await?;
            file.require_unused(ImageUsers::All)?;
            check_or_write(&*domain, overlap, order, &Layer::new(known, file), context).await?
        }
        CommitAction::Write => {
            let lower = Layer::new(known, open_to_change(&*domain, placement, known.volume).await?);
            let written = check_or_write(&*domain, overlap, order, &lower, context).await;
            if written.is_err() {
                // No write may reach the storage after the error has been reported.
                settle(&*lower.file)?;
            }
            written?
        }
        CommitAction::Settle => Layer::new(known, open_to_change(&*domain, placement, known.volume).await?).sizes()?,
    };
    domain.require_same_storage()?;
    Ok(PlacementReport { volumes: vec![report] })
}

async fn check_or_write(
    domain: &dyn Domain,
    overlap: Overlap,
    order: &CommitLayer,
    lower: &Layer<'_>,
    context: &OrderContext,
) -> Result<VolumeReport, OrderError> {
    require_single_user(domain, &*lower.file, lower.known.volume, "remove the other link")?;
    let check_upper = async {
        let mut layers = Vec::new();
        for known in order.volumes.iter().skip(1) {
            layers.push(Layer::new(known, open_volume(domain, order.at.placement, known).await?));
        }
        let upper = checked_upper(lower, &layers, context)?;
        Ok::<_, OrderError>((layers, upper))
    };
    let check_lower = async { lower.checked(context) };
    let ((upper, checked_lower), space) = overlap.both(overlap.both(check_upper, check_lower), domain.space()).await;
    let (layers, upper) = upper?;
    if upper.virtual_bytes() != checked_lower?.virtual_bytes() {
        let message = format!("volume {} and its child differ in size", lower.known.volume);
        return Err(refused(Reason::SizeInvalid, message, AGAIN));
    }
    if let Some(next) = layers.get(1) {
        qcow2::check_rebase(&*next.file, next.backing(), Some(&backing_file(lower.known.volume, lower.known.format)))?;
    }
    let progress = ProgressTracker::new(context, upper.virtual_bytes()).progress();
    let free_bytes = space.map_err(DomainError::Storage)?.free_bytes;
    let mut commit = Commit {
        upper,
        lower: &lower.file,
        lower_format: layer_format(lower.known.format, lower.backing.as_deref()),
        preallocated: lower.known.preallocated,
        context: MergeContext { progress: &progress, cancel: &context.cancel, free_bytes },
    };
    let is_empty = commit.is_empty()?;
    let checked = if is_empty { None } else { Some(commit.check()?) };
    let recorded = lower.known.recorded;
    if !order.is_in_place() {
        // The upper layer leaves the chain, and the next one gets a new header.
        let written = if is_empty { None } else { Some(lower) };
        for layer in layers.iter().take(2).chain(written) {
            verify_source(&layer.file, layer.known, context, || progress(0, 0)).await?;
        }
    } else if let Some(checked) = checked {
        if recorded.is_known() {
            let message = format!("another program has written the layer above volume {}", lower.known.volume);
            return Err(refused(Reason::VolumeInUse, message, AGAIN));
        }
        if let Some(upper) = layers.first() {
            let target =
                MetaTarget { placement: order.at.placement, creator: &order.at.token, attempt: &order.attempt };
            domain.record_change(target, lower.known.volume, VolumeChange::CommitOf(upper.known.volume)).await?;
        }
        commit.write(checked)?;
    }
    let kept = if is_empty { recorded } else { Default::default() };
    Ok(VolumeReport { hash: kept.blake3, digest: kept.digest, ..lower.sizes()? })
}

/// Returns the first of the `layers` above `lower`.
fn checked_upper(lower: &Layer<'_>, layers: &[Layer<'_>], context: &OrderContext) -> Result<Chain, OrderError> {
    let is_child = |layer: &&Layer<'_>| {
        layer.known.format == VolumeFormat::Qcow2 && layer.known.parent == Some(lower.known.volume)
    };
    let upper = layers.first().filter(is_child).ok_or_else(|| invalid("a commit needs a volume and its child"))?;
    upper.checked(context)
}

/// Tells a restored cluster that the disk's older placements are invalid, because one of their lower layers is now the
/// leaf. An error is never a refusal, since the mark may have been set.
pub(super) async fn mark_as_current(domains: Domains<'_>, placement: &NewPlacement) -> Result<(), OrderError> {
    let Err(error) = claim_switch(domains, placement).await else { return Ok(()) };
    // Storage without hard links can have no mark, and its old placements keep their own files.
    if matches!(has_own_leaf(domains, placement).await, Ok(true)) {
        return Ok(());
    }
    Err(failed(&error, "check the storage; the next attempt links the chain again"))
}

async fn claim_switch(domains: Domains<'_>, placement: &NewPlacement) -> Result<(), DomainError> {
    let domain = domains.open(&placement.domain).await?;
    let mark = domain.stage_switch(placement.placement, Winner::New, &placement.token).await?;
    mark.claim().await?;
    mark.remove_staged().await;
    Ok(())
}

async fn has_own_leaf(domains: Domains<'_>, placement: &NewPlacement) -> Result<bool, DomainError> {
    let Some(leaf) = placement.volumes.last() else { return Ok(false) };
    let domain = domains.open(&placement.domain).await?;
    let file = domain.open_volume(placement.placement, leaf.volume).await?;
    Ok(domain.count_users(&*file)? == 1)
}
