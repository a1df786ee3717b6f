//! Keeps a commit between two snapshots from making a thin volume thick.
//!
//! QEMU's commit job writes the zero clusters of the upper layer, which a guest's trim leaves, as data. So they need
//! space while the job runs, and become holes after it. A pull and an active commit keep them sparse.

use std::ops::Range;
use std::sync::Arc;

use sdm_proto::runtime::Buffer;

use super::Live;
use super::merge::Merge;
use crate::execute::classify_error::OrderError;
use crate::execute::volumes::open_of_any_size;
use sdm_host_io::copy::Pipeline;
use sdm_host_io::copy::UNIT_BYTES;
use sdm_host_io::copy::is_zero;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::StorageError;
use sdm_host_io::hypervisor::JobKind;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_host_io::volume::qcow2::Map;
use sdm_host_io::volume::qcow2::Mapped;

/// Looks up guest addresses in a frozen qcow2 layer.
struct Layer<'f> {
    image: FileImage<'f>,
    map: Map,
}

impl<'f> Layer<'f> {
    fn open(file: &'f dyn DomainFile, backing: Option<&str>, cancel: &CancelFlag) -> Result<Self, OrderError> {
        let image = FileImage::new(file)?;
        let (header, _) = qcow2::check_layer_for_reading(&image, Backing::of(backing), cancel)?;
        Ok(Self { image, map: Map::new(header) })
    }

    /// Calls `each` with the mapping and the guest addresses of each run in `range`.
    fn each_run(
        &mut self,
        range: Range<u64>,
        mut each: impl FnMut(Mapped, Range<u64>) -> Result<(), OrderError>,
    ) -> Result<(), OrderError> {
        let mut at = range.start;
        let end = range.end.min(self.map.header().virtual_bytes);
        while at < end {
            let (mapped, length) = self.map.run_at(&self.image, at, end - at)?;
            each(mapped, at..at + length)?;
            at += length;
        }
        Ok(())
    }
}

fn writes_zeros(disk: &LiveDisk, merge: &Merge) -> bool {
    merge.kind == JobKind::Commit && !disk.preallocated
}

impl Live<'_> {
    /// The bytes that the job writes although they take no space in its source.
    pub(super) async fn zero_bytes(&self, disk: &LiveDisk, merge: &Merge) -> Result<u64, OrderError> {
        let mut bytes = 0;
        if writes_zeros(disk, merge) {
            let domain = self.domains.open(&disk.old.domain).await?;
            let (source, backing) = merge.source();
            let file = open_of_any_size(&*domain, disk.old.placement, source.volume).await?;
            Layer::open(file.as_ref(), backing.as_deref(), &self.context.cancel)?.each_run(
                0..u64::MAX,
                |mapped, run| {
                    bytes += if mapped == Mapped::Zero { run.end - run.start } else { 0 };
                    Ok(())
                },
            )?;
        }
        Ok(bytes)
    }

    /// Frees the space of the zeros that a job has written. It changes no data, so a failure does not fail the merge.
    pub(super) async fn release_zeros(&self, disk: &LiveDisk, merge: &Merge) -> Result<(), OrderError> {
        if writes_zeros(disk, merge)
            && !merge.lower.block
            && let Err(error) = self.punch_holes(disk, merge).await
        {
            if self.context.cancel.is_set() {
                return Err(OrderError::Stopped);
            }
            tracing::warn!(volume = %merge.lower.volume, ?error, "cannot free the zeros that a commit has written");
        }
        Ok(())
    }

    async fn punch_holes(&self, disk: &LiveDisk, merge: &Merge) -> Result<(), OrderError> {
        if self.zero_bytes(disk, merge).await? == 0 {
            return Ok(());
        }
        let domain = self.domains.open(&disk.old.domain).await?;
        let placement = disk.old.placement;
        let (source, backing) = merge.source();
        let cancel = &self.context.cancel;
        let source = open_of_any_size(&*domain, placement, source.volume).await?;
        // Its lock keeps writers out between a read and the hole.
        let reader = open_of_any_size(&*domain, placement, merge.lower.volume).await?;
        let writer = domain.change_volume(placement, merge.lower.volume).await?;
        let mut target = if merge.lower.qcow2 {
            Some(Layer::open(reader.as_ref(), merge.lower_backing().as_deref(), cancel)?)
        } else {
            None
        };
        let mut pipeline = Pipeline::new(reader.io_threads());
        let mut punch = |range: Range<u64>| -> Result<(), OrderError> {
            for at in range.clone().step_by(UNIT_BYTES) {
                if cancel.is_set() {
                    return Err(OrderError::Stopped);
                }
                if pipeline.is_full() {
                    pipeline.wait()?.transpose()?;
                }
                let files = (Arc::clone(&reader), Arc::clone(&writer));
                let end = range.end.min(at + UNIT_BYTES as u64);
                pipeline.push(move || punch_if_zero(files.0.as_ref(), files.1.as_ref(), at..end));
                self.heartbeat();
            }
            Ok(())
        };
        Layer::open(source.as_ref(), backing.as_deref(), cancel)?.each_run(
            0..u64::MAX,
            |mapped, zeros| match target.as_mut() {
                _ if mapped != Mapped::Zero => Ok(()),
                None => punch(zeros),
                Some(target) => target.each_run(zeros, |mapped, run| match mapped {
                    Mapped::Data { offset } => punch(offset..offset + (run.end - run.start)),
                    Mapped::Unallocated | Mapped::Zero | Mapped::Compressed { .. } => Ok(()),
                }),
            },
        )?;
        while pipeline.wait()?.transpose()?.is_some() {}
        Ok(writer.sync()?)
    }
}

/// Only what reads as zeros becomes a hole, so this is also right after a job that did not finish.
fn punch_if_zero(reader: &dyn DomainFile, writer: &dyn DomainFile, range: Range<u64>) -> Result<(), StorageError> {
    let mut buffer = Buffer::take();
    let read = reader.read_at(&mut buffer.bytes_mut()[..(range.end - range.start) as usize], range.start)?;
    if read > 0 && is_zero(&buffer.bytes()[..read]) {
        writer.punch_hole(range.start..range.start + read as u64)?;
    }
    Ok(())
}
