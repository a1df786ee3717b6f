//! Copies a placement with both ends on this host.

use super::build::ProgressTracker;
use super::build::report;
use super::chain::BuiltVolumes;
use super::classify_error::OrderError;
use super::domains::Domains;
use super::free_space::FloorGuard;
use super::free_space::require_room;
use super::journal::Journal;
use super::journal::stamp_of;
use super::properties::reserve_qcow2;
use super::read_back::ReadBack;
use super::run::finish;
use super::volumes::open_volume;
use crate::domain::Domain;
use sdm_host_io::copy::CopyOptions;
use sdm_host_io::copy::copy_file;
use sdm_host_io::order::BuildPlacement;
use sdm_host_io::order::LocalPlacement;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::VolumeReport;

pub(crate) async fn copy_placement(
    domains: Domains<'_>,
    domain: &dyn Domain,
    order: &BuildPlacement,
    from: &LocalPlacement,
    context: &OrderContext,
) -> Result<Vec<VolumeReport>, OrderError> {
    let placement = &order.placement;
    let resumed = order.resume.as_ref();
    let source_domain = domains.open_with(&from.domain, from.placement, &from.token).await?;
    // They stay locked until the copy is published.
    let mut sources = Vec::new();
    for spec in &placement.volumes {
        sources.push(open_volume(&*source_domain, from.placement, &spec.unplaced()).await?);
    }
    let stats = sources.iter().map(|file| file.stat()).collect::<Result<Vec<_>, _>>()?;
    let stamp = stamp_of(&stats, resumed)?;
    if resumed.is_none_or(|point| point.volumes().next().is_none()) {
        require_room(domain, stats.iter().map(|stat| stat.allocated_bytes).fold(0, u64::saturating_add)).await?;
    }
    let attempt = domain.begin(placement).await?;
    let copied = async {
        let mut journal = Journal::begin(&*attempt, placement, resumed, Some(stamp), context).await?;
        let mut tracker =
            ProgressTracker::new(context, stats.iter().map(|stat| stat.bytes).fold(0, u64::saturating_add));
        let mut reports = Vec::new();
        let read_back = ReadBack::default();
        for (spec, source) in placement.volumes.iter().zip(&sources) {
            let made = match journal.finished(spec) {
                Some(made) => made,
                None => {
                    let progress = tracker.progress();
                    let target = journal.open(spec, &progress).await?;
                    let options = CopyOptions { verification: spec.verification, may_share_blocks: !spec.preallocated };
                    let copied = {
                        let checkpoint = journal.checkpoints(spec, None);
                        let guard = FloorGuard::new();
                        let watched_progress = guard.watching(&progress);
                        let copy_context = journal.context(spec, &watched_progress, &checkpoint);
                        guard.run(domain, copy_file(source.clone(), target.clone(), options, copy_context)).await??
                    };
                    read_back.note(spec.volume, &copied);
                    reserve_qcow2(target.as_ref(), spec, 0, context, |_| progress(copied.bytes, copied.bytes))?;
                    journal.finish(report(spec, target.as_ref(), spec.unrounded_bytes, copied.checksums, None)?)
                }
            };
            tracker.add(made.file_bytes);
            reports.push(made);
        }
        read_back.run(&*attempt, &reports, context, tracker.heartbeat()).await?;
        Ok(BuiltVolumes::durable(reports))
    };
    let copied = copied.await;
    finish(attempt, copied).await
}
