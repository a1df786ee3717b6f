//! Copies a placement on this host, from the start or from the checkpoint of a process that died. The supervisor
//! guarantees that the earlier process has been reaped.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

use super::build::ProgressTracker;
use super::build::new_volume;
use super::build::report;
use super::chain::BuiltVolumes;
use super::classify_error::OrderError;
use super::properties::reserve_qcow2;
use super::run::finish;
use super::run::open_volume;
use crate::copy::CopyOptions;
use crate::copy::CopyPorts;
use crate::copy::copy_file;
use crate::domain::Attempt;
use crate::domain::Domain;
use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::Storage;
use crate::order::BuildPlacement;
use crate::order::Checkpoint;
use crate::order::Failure;
use crate::order::LocalPlacement;
use crate::order::Ports;
use crate::order::Prefix;
use crate::order::ResumePoint;
use crate::order::VolumeReport;
use crate::order::VolumeSpec;

pub(crate) async fn copy_placement<S: Storage>(
    storage: &S,
    domain: &Domain<S::Driver>,
    order: &BuildPlacement,
    from: &LocalPlacement,
    ports: &Ports,
) -> Result<Vec<VolumeReport>, OrderError> {
    let placement = &order.placement;
    // They stay locked until the copy is published.
    let sources = Sources::open(storage, from, &placement.volumes).await?;
    let attempt = match &order.resume {
        None => Attempt::begin(domain, placement).await?,
        Some(point) if point.sources != sources.stamps => {
            return Err(not_resumed("its source has been modified"));
        }
        Some(point) => Attempt::resume(domain, placement, point.finished.len() + 1)
            .await?
            .ok_or_else(|| not_resumed("its directory holds other files than at the last checkpoint"))?,
    };
    let is_resumable = AtomicBool::new(false);
    match copy_volumes(domain, &attempt, &sources, order, ports, &is_resumable).await {
        // Leave the files to the collector. If this process were killed while deleting them, a late unlink could land
        // after the next process has published them.
        Err(unfinished) if is_resumable.load(Ordering::Relaxed) => Err(unfinished),
        copied => finish(attempt, copied.map(BuiltVolumes::durable)).await,
    }
}

fn not_resumed(why: &str) -> OrderError {
    OrderError::Failed(Failure {
        message: format!("cannot resume the copy after its I/O process died: {why}"),
        hint: "the next attempt starts from the beginning; the worker's log shows how the process exited".to_owned(),
    })
}

/// The volumes of a placement that is copied, open and locked.
struct Sources<F> {
    files: Vec<Arc<F>>,
    /// Size and time of modification of each.
    stamps: Vec<(u64, u64)>,
    bytes: u64,
}

impl<F: DomainFile> Sources<F> {
    async fn open<S, D>(storage: &S, from: &LocalPlacement, specs: &[VolumeSpec]) -> Result<Self, OrderError>
    where
        S: Storage<Driver = D>,
        D: DomainDriver<File = F>,
    {
        let domain = Domain::open(storage, &from.domain).await?;
        domain.require_placement(from.placement, &from.token).await?;
        let mut sources = Self { files: Vec::new(), stamps: Vec::new(), bytes: 0 };
        for spec in specs {
            let file = open_volume(&domain, from.placement, spec.volume).await?;
            let stat = file.stat()?;
            sources.stamps.push((stat.bytes, stat.modified));
            sources.bytes = sources.bytes.saturating_add(stat.bytes);
            sources.files.push(file);
        }
        Ok(sources)
    }
}

async fn copy_volumes<D: DomainDriver>(
    domain: &Domain<D>,
    attempt: &Attempt<'_, D>,
    sources: &Sources<D::File>,
    order: &BuildPlacement,
    ports: &Ports,
    is_resumable: &AtomicBool,
) -> Result<Vec<VolumeReport>, OrderError> {
    let mut reports = order.resume.as_ref().map(|point| point.finished.clone()).unwrap_or_default();
    let mut done = order.resume.as_ref().map(|point| &point.prefix);
    let mut advance = ProgressTracker::new(ports, sources.bytes);
    reports.iter().for_each(|report| advance.add(report.file_bytes));
    for (spec, source) in order.placement.volumes.iter().zip(&sources.files).skip(reports.len()) {
        let progress = advance.progress();
        let checkpoint = |durable_bytes, prefix: Option<Prefix>| {
            is_resumable.store(true, Ordering::Relaxed);
            let resume =
                prefix.map(|prefix| ResumePoint { finished: reports.clone(), prefix, sources: sources.stamps.clone() });
            (ports.checkpoint)(Checkpoint { volume: spec.volume, durable_bytes, resume });
        };
        let target = match done {
            Some(_) => Arc::new(attempt.resume_volume(spec.volume).await?),
            None => new_volume(attempt, spec, ports, &progress).await?,
        };
        let copy_ports = CopyPorts {
            progress: &progress,
            checkpoint: &checkpoint,
            cancel: &ports.cancel,
            now_ms: ports.now_ms.as_ref(),
        };
        let (verification, threads) = (spec.verification, domain.driver().io_threads());
        let options = CopyOptions { verification, may_share_blocks: !spec.preallocated, threads };
        let copied = copy_file(source.clone(), target.clone(), done.take(), options, copy_ports).await?;
        advance.add(copied.bytes);
        reserve_qcow2(target.as_ref(), spec, 0, ports, |_| progress(copied.bytes, copied.bytes))?;
        reports.push(report(spec, target.as_ref(), spec.true_bytes, copied.checksums, None)?);
    }
    Ok(reports)
}
