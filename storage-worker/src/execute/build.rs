//! Builds a placement from existing files: a pull, an import, or a local copy (see `local_copy`).

use super::read_back::ReadBack;
use std::sync::Arc;
use std::sync::OnceLock;

use super::chain::BuiltVolumes;
use super::classify_error::OrderError;
use super::classify_error::invalid;
use super::domains::Domains;
use super::free_space::FloorGuard;
use super::journal::Journal;
use super::local_copy::copy_placement;
use super::properties::reserve_qcow2;
use super::repair::prepare_template;
use super::run::finish;
use super::run::validate_placement;
use crate::domain::Attempt;
use crate::domain::Domain;
use sdm_host_io::copy::HeadGate;
use sdm_host_io::copy::ReceiveOptions;
use sdm_host_io::copy::receive_file;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::BuildPlacement;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Progress;
use sdm_host_io::order::Qcow2Facts;
use sdm_host_io::order::Source;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::RAW_ALIGNMENT;
use sdm_host_io::volume::VOLUME_BYTES_MAX;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_host_io::volume::qcow2::HeadImage;

/// Progress of an order over all its volumes.
pub(crate) struct ProgressTracker {
    sink: Arc<dyn Fn(Progress) + Send + Sync>,
    done_bytes: u64,
    total_bytes: u64,
}

impl ProgressTracker {
    pub fn new(context: &OrderContext, total_bytes: u64) -> Self {
        Self { sink: context.progress.clone(), done_bytes: 0, total_bytes }
    }

    /// The progress callback for one volume. For a stream, the total grows with each volume.
    pub fn progress(&self) -> impl Fn(u64, u64) + Send + Sync + use<> {
        let sink = self.sink.clone();
        let base = self.done_bytes;
        let total = self.total_bytes;
        move |done, bytes| {
            let done_bytes = base.saturating_add(done);
            sink(Progress { done_bytes, total_bytes: total.max(base.saturating_add(bytes)) });
        }
    }

    /// A callback that repeats the progress so far, so that an attempt does not look stalled.
    pub fn heartbeat(&self) -> impl Fn() + Send + Sync + use<> {
        let progress = self.progress();
        move || progress(0, 0)
    }

    pub fn add(&mut self, bytes: u64) {
        self.done_bytes = self.done_bytes.saturating_add(bytes);
    }
}

pub(crate) async fn build_placement(
    domains: Domains<'_>,
    order: &BuildPlacement,
    context: &mut OrderContext,
) -> Result<Vec<VolumeReport>, OrderError> {
    let placement = &order.placement;
    validate_placement(placement)?;
    let domain = domains.open(&placement.domain).await?;
    if let Some(volumes) = domain.published(placement).await? {
        return Ok(volumes);
    }
    match &order.source {
        Source::Local(from) => copy_placement(domains, &*domain, order, from, context).await,
        Source::Pull | Source::PullCopy | Source::Import => {
            let attempt = domain.begin(placement).await?;
            let received = receive_volumes(&*domain, &*attempt, order, context).await;
            finish(attempt, received.map(BuiltVolumes::durable)).await
        }
    }
}

async fn receive_volumes(
    domain: &dyn Domain,
    attempt: &dyn Attempt,
    order: &BuildPlacement,
    context: &mut OrderContext,
) -> Result<Vec<VolumeReport>, OrderError> {
    let Some(mut incoming) = context.incoming.take() else {
        return Err(invalid("the order has no incoming stream"));
    };
    let is_import = order.source == Source::Import;
    let mut tracker = ProgressTracker::new(context, 0);
    let mut reports = Vec::new();
    // The sender supplies the stamp.
    let mut journal = Journal::begin(attempt, &order.placement, order.resume.as_ref(), None, context).await?;
    for (ordinal, spec) in (0_u32..).zip(&order.placement.volumes) {
        if let Some(made) = journal.finished(spec) {
            tracker.add(made.file_bytes);
            reports.push(made);
            continue;
        }
        let progress = tracker.progress();
        let target = journal.open(spec, &progress).await?;
        let is_rounded = is_import && spec.format == VolumeFormat::Raw;
        let is_checked = is_import && spec.format == VolumeFormat::Qcow2;
        // Check an imported header as soon as it arrives: the rest may be a terabyte.
        let refused_head = OnceLock::new();
        let is_wanted = |head: &[u8], file_bytes: u64| match qcow2::Header::read(&HeadImage::new(head, file_bytes)) {
            Ok(_) => true,
            Err(error) => refused_head.set(error).is_err(),
        };
        let announced_bytes = Some(spec.file_bytes).filter(|bytes| is_import && *bytes > 0);
        let receiving = ReceiveOptions {
            ordinal,
            round_to: if is_rounded { RAW_ALIGNMENT } else { 1 },
            bytes_max: VOLUME_BYTES_MAX,
            bytes: announced_bytes,
            open_ended: is_import && announced_bytes.is_none(),
            head: is_checked.then_some(HeadGate { bytes: qcow2::HEAD_BYTES, is_wanted: &is_wanted }),
            verification: spec.verification,
            stamp: &journal.stamp,
            hashed: &*context.hashed,
        };
        let guard = FloorGuard::new();
        let received = {
            let watched_progress = guard.watching(&progress);
            let checkpoint = journal.checkpoints(spec, (order.source == Source::PullCopy).then_some(&*target));
            let copy_context = journal.context(spec, &watched_progress, &checkpoint);
            guard.run(domain, receive_file(target.clone(), receiving, &mut incoming, copy_context)).await?
        };
        if let Some(error) = refused_head.into_inner() {
            return Err(error.into());
        }
        let received = received?;
        tracker.add(received.bytes);
        reserve_qcow2(target.as_ref(), spec, 0, context, |_| progress(received.bytes, received.bytes))?;
        // An imported image is fully checked before it is published.
        let facts = match spec.format {
            VolumeFormat::Qcow2 if is_checked => {
                Some(qcow2::check(&FileImage::new(target.as_ref())?, &context.cancel)?)
            }
            _ => None,
        };
        let actual_bytes = if is_rounded {
            Some(received.bytes).filter(|bytes| *bytes != received.file_bytes)
        } else {
            spec.unrounded_bytes
        };
        let mut made = report(spec, target.as_ref(), actual_bytes, received.checksums, facts)?;
        if order.source == Source::PullCopy {
            let heartbeat = || progress(received.bytes, received.bytes);
            made = prepare_template(attempt, spec, spec.verification.recorded.is_known(), made, context, heartbeat)
                .await?;
        }
        // A resumed attempt must have something left to receive, or it would not learn that the source has changed.
        let is_last = reports.len() + 1 == order.placement.volumes.len();
        reports.push(if is_last { made } else { journal.finish(made) });
    }
    // A pulled chain does not say whether it replaces its source.
    if !is_import {
        ReadBack::default().run(attempt, &reports, context, tracker.heartbeat()).await?;
    }
    Ok(reports)
}

pub(crate) fn report(
    spec: &VolumeSpec,
    file: &dyn DomainFile,
    actual_bytes: Option<u64>,
    checksums: Checksums,
    qcow2: Option<Qcow2Facts>,
) -> Result<VolumeReport, OrderError> {
    let stat = file.stat()?;
    let virtual_bytes = match (spec.format, &qcow2, spec.virtual_bytes) {
        (VolumeFormat::Raw, ..) => stat.bytes,
        (VolumeFormat::Qcow2, Some(facts), _) => facts.virtual_bytes,
        (VolumeFormat::Qcow2, None, Some(known)) => known,
        (VolumeFormat::Qcow2, None, None) => qcow2::Header::read(&FileImage::new(file)?)?.virtual_bytes,
    };
    Ok(VolumeReport {
        volume: spec.volume,
        file_bytes: stat.bytes,
        allocated_bytes: stat.allocated_bytes,
        virtual_bytes,
        unrounded_bytes: actual_bytes,
        hash: checksums.blake3,
        digest: checksums.digest,
        qcow2,
    })
}
