//! Reports the checkpoints of an attempt that copies volumes, and resumes from those of an earlier attempt.

use sdm_host_io::driver::DomainFile;
use sdm_host_io::volume::RAW_ALIGNMENT;
use std::sync::Arc;
use std::sync::OnceLock;

use uuid::Uuid;

use super::classify_error::OrderError;
use super::classify_error::not_resumed;
use crate::domain::Attempt;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::driver::EntryStat;
use sdm_host_io::order::Checkpoint;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Prefix;
use sdm_host_io::order::ResumePoint;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::order::VolumeRole;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::create_raw_preallocated;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_host_io::volume::qcow2::Header;

/// Complete volumes get a checkpoint of their own once they hold this much data, because each may be too short for one.
const FINISHED_BYTES: u64 = 1 << 30;

/// Hashes the sizes and modification times of a copy's sources. Fails if they differ from those of `resumed`.
pub(crate) fn stamp_of<'s>(
    sources: impl IntoIterator<Item = &'s EntryStat>,
    resumed: Option<&ResumePoint>,
) -> Result<u64, OrderError> {
    let facts: Vec<u8> =
        sources.into_iter().flat_map(|stat| [stat.bytes, stat.modified]).flat_map(u64::to_le_bytes).collect();
    let stamp = u64::from_le_bytes(blake3::hash(&facts).as_bytes().first_chunk().copied().unwrap_or_default());
    match resumed {
        Some(point) if point.stamp != stamp && point.volumes().next().is_some() => {
            Err(not_resumed("its source has been modified"))
        }
        _ => Ok(stamp),
    }
}

pub(crate) struct Journal<'j> {
    attempt: &'j dyn Attempt,
    context: &'j OrderContext,
    /// What this attempt and earlier ones have made durable.
    point: ResumePoint,
    /// The stamp of the sources. Without one, the attempt cannot be resumed.
    pub stamp: OnceLock<u64>,
    /// The data of the volumes that were finished since the last checkpoint of whole volumes.
    unreported_bytes: u64,
}

impl<'j> Journal<'j> {
    /// Takes over the files of `resumed`, and reports them as this attempt's first checkpoint.
    pub async fn begin(
        attempt: &'j dyn Attempt,
        placement: &NewPlacement,
        resumed: Option<&ResumePoint>,
        stamp: Option<u64>,
        context: &'j OrderContext,
    ) -> Result<Self, OrderError> {
        let point = attempt.own_checkpoint(resumed.cloned().unwrap_or_default());
        let stamp = stamp.or(resumed.map(|point| point.stamp)).map(OnceLock::from).unwrap_or_default();
        let journal = Self { attempt, context, point, stamp, unreported_bytes: 0 };
        let Some((resumed, last)) = resumed.and_then(|point| Some((point, point.volumes().last()?))) else {
            return Ok(journal);
        };
        let is_planned = |volume| placement.volumes.iter().any(|spec| spec.volume == volume);
        if !resumed.volumes().all(is_planned) || !attempt.take_over(resumed).await? {
            return Err(not_resumed("the files of the earlier attempt are gone"));
        }
        let durable_bytes = resumed.partial.as_ref().map_or(0, |(_, prefix)| prefix.durable_bytes());
        journal.report(last, durable_bytes, Some(resumed.partial.clone()));
        for report in &resumed.finished {
            (context.allocated)(report.volume, report.allocated_bytes);
        }
        Ok(journal)
    }

    /// Reports a checkpoint, which can be resumed if `partial` is set.
    fn report(&self, volume: Uuid, durable_bytes: u64, partial: Option<Option<(Uuid, Prefix)>>) {
        let point = |(partial, stamp): (_, &u64)| ResumePoint { partial, stamp: *stamp, ..self.point.clone() };
        (self.context.checkpoint)(Checkpoint {
            volume,
            durable_bytes,
            resume: partial.zip(self.stamp.get()).map(point),
        });
    }

    /// The report of a volume that an earlier attempt completed.
    pub fn finished(&self, spec: &VolumeSpec) -> Option<VolumeReport> {
        self.point.finished.iter().find(|report| report.volume == spec.volume).cloned()
    }

    /// The volumes that this attempt and earlier ones have completed.
    pub fn copied(&self) -> &[VolumeReport] {
        &self.point.finished
    }

    /// The part of a volume that an earlier attempt wrote.
    pub fn done(&self, spec: &VolumeSpec) -> Option<&Prefix> {
        self.point.partial.as_ref().filter(|(volume, _)| *volume == spec.volume).map(|(_, prefix)| prefix)
    }

    /// Opens the file that an earlier attempt began, or creates it. A raw volume is preallocated first, because a copy
    /// skips holes. If that has to write zeros, `progress` is called with 0 bytes done, as a heartbeat.
    pub async fn open(
        &self,
        spec: &VolumeSpec,
        progress: &(impl Fn(u64, u64) + Send + Sync),
    ) -> Result<Arc<dyn DomainFile>, OrderError> {
        let allocated = |bytes| (self.context.allocated)(spec.volume, bytes);
        if let Some(prefix) = self.done(spec) {
            let target = self.attempt.resume_volume(spec.volume).await?;
            allocated(if spec.preallocated { target.stat()?.allocated_bytes } else { prefix.data_bytes });
            return Ok(target);
        }
        let target = self.attempt.create_volume(spec.volume).await?;
        let is_preallocated_raw = spec.preallocated && spec.format == VolumeFormat::Raw;
        // oVirt does not pad raw files, and a copy must keep its source's length to keep its digest.
        let is_unpadded = spec.unrounded_bytes == Some(spec.file_bytes);
        let bytes =
            if is_unpadded { Some(spec.file_bytes / RAW_ALIGNMENT * RAW_ALIGNMENT) } else { spec.virtual_bytes };
        if is_preallocated_raw && let Some(bytes) = bytes.filter(|bytes| *bytes > 0) {
            let written = |done| {
                allocated(done);
                progress(0, bytes);
            };
            allocated(
                create_raw_preallocated(&*target, bytes, &self.context.cancel, written)?.ok_or(OrderError::Stopped)?,
            );
        }
        Ok(target)
    }

    /// The checkpoint callback for one volume. `copied` is the target of a byte copy.
    pub fn checkpoints(&self, spec: &VolumeSpec, copied: Option<&dyn DomainFile>) -> impl Fn(Prefix) + Send + Sync {
        // A dirty template is repaired after its copy. The repair changes the prefix, so the copy cannot be resumed.
        let is_template =
            spec.role == VolumeRole::Shared && spec.format == VolumeFormat::Qcow2 && spec.parent.is_none();
        let template = if is_template { copied } else { None };
        move |prefix| {
            let is_clean = |file| FileImage::new(file).is_ok_and(|image| Header::read(&image).is_ok());
            let durable_bytes = prefix.durable_bytes();
            (self.context.allocated)(spec.volume, prefix.data_bytes);
            self.report(
                spec.volume,
                durable_bytes,
                template.is_none_or(is_clean).then_some(Some((spec.volume, prefix))),
            );
        }
    }

    /// The context for the copy of one volume.
    pub fn context<'p>(
        &'p self,
        spec: &VolumeSpec,
        progress: &'p (dyn Fn(u64, u64) + Send + Sync),
        checkpoint: &'p (dyn Fn(Prefix) + Send + Sync),
    ) -> CopyContext<'p> {
        let cancel = &self.context.cancel;
        let now_ms = self.context.now_ms.as_ref();
        let allocated = self.context.allocated.as_ref();
        let volume = spec.volume;
        CopyContext { progress, checkpoint, allocated, volume, done: self.done(spec), cancel, now_ms }
    }

    /// Records a volume that is complete and durable.
    pub fn finish(&mut self, report: VolumeReport) -> VolumeReport {
        (self.context.allocated)(report.volume, report.allocated_bytes);
        self.point.finished.push(report.clone());
        self.unreported_bytes += report.allocated_bytes;
        if self.unreported_bytes >= FINISHED_BYTES {
            self.unreported_bytes = 0;
            self.report(report.volume, report.file_bytes, Some(None));
        }
        report
    }
}
