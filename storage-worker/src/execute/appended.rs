//! Builds the layer that a sync or an imported increment appends to a disk.

use super::volumes::add_layer;
use crate::domain::Domain;
use sdm_host_io::driver::Overlap;
use std::sync::Arc;
use std::sync::OnceLock;

use sdm_proto::order::Changes;
use sdm_proto::order::Increment;
use sdm_proto::reason::Reason;
use tokio::sync::mpsc;
use uuid::Uuid;

use super::build::ProgressTracker;
use super::build::report;
use super::chain::ChainBuild;
use super::classify_error::OrderError;
use super::classify_error::invalid;
use super::classify_error::refused;
use super::classify_error::require_size;
use super::free_space::FloorGuard;
use super::journal::Journal;
use super::verify::verify_source;
use super::volumes::layer_format;
use super::volumes::open_volume;
use super::volumes::read_chain;
use crate::flatten::Baseline;
use crate::flatten::Chain;
use crate::flatten::ChainBuilder;
use crate::flatten::flatten_to_qcow2;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::copy::ReceiveOptions;
use sdm_host_io::copy::receive_file;
use sdm_host_io::copy::verify_file;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::SourceChain;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::VOLUME_BYTES_MAX;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_host_io::volume::qcow2::Map;
use sdm_host_io::volume::qcow2::Mapped;

/// Opens the volumes of the other disk, and after them its old leaves, and locks out writers.
pub(super) async fn open_changed(
    domain: &dyn Domain,
    overlap: Overlap,
    changes: &Changes,
) -> Result<Vec<Arc<dyn DomainFile>>, OrderError> {
    let SourceChain { at, volumes, .. } = &changes.source;
    let opens = volumes.iter().map(|known| open_volume(domain, at.placement, known)).collect();
    let (mark, opened) = overlap.both(domain.require_placement(at.placement, &at.token), overlap.all(opens)).await;
    mark?;
    let mut files: Vec<_> = opened.into_iter().collect::<Result<_, _>>()?;
    for (placement, known) in changes.earlier.iter().flat_map(|earlier| &earlier.leaves) {
        domain.require_placement(*placement, "").await?;
        files.push(open_volume(domain, *placement, known).await?);
    }
    Ok(files)
}

/// The other disk's chain, with the old leaves above its anchor. The first `lower_layers` stay below the result.
fn read_changed(
    changes: &Changes,
    files: &[Arc<dyn DomainFile>],
    lower_layers: usize,
    cancel: &CancelFlag,
) -> Result<Chain, OrderError> {
    let volumes = &changes.source.volumes;
    let mut builder = ChainBuilder::default();
    let mut below = None::<String>;
    for (position, (known, file)) in volumes.iter().zip(files).enumerate() {
        add_layer(&mut builder, known, file.clone(), below.as_deref(), position < lower_layers, cancel)?;
        below = Some(known.volume.to_string());
        let Some(earlier) = changes.earlier.as_ref().filter(|earlier| earlier.base_layers == position + 1) else {
            continue;
        };
        for ((_, leaf), file) in earlier.leaves.iter().zip(files.iter().skip(volumes.len())) {
            // A merge can have given the anchor another id than the one in the leaf's header.
            let backing = leaf.parent.map(|parent| parent.to_string());
            builder.read_only_layer(file.clone(), layer_format(leaf.format, backing.as_deref()), cancel)?;
            builder.extend_to_parent();
        }
    }
    if builder.len() != files.len() {
        return Err(invalid("the old leaves have no anchor in the chain"));
    }
    Ok(builder.finish(lower_layers))
}

impl ChainBuild<'_> {
    pub(super) async fn copy_changes(
        &self,
        index: usize,
        spec: &VolumeSpec,
        changes: &Changes,
        journal: &Journal<'_>,
        tracker: &mut ProgressTracker,
    ) -> Result<VolumeReport, OrderError> {
        let cancel = &self.context.cancel;
        let progress = tracker.progress();
        if let Some(base) = self.order.placement.volumes.iter().take(index).next_back() {
            // A cluster that was restored from a backup may not know that the replica was promoted and written.
            match self.require_unwritten(Some(base.volume), || progress(0, 0)).await {
                Err(OrderError::Refused(cause)) if cause.code == Reason::WrittenSinceBase => {
                    let message = "the replica's disk was written after its newest point";
                    return Err(refused(cause.code, message, "to keep that data: sdm replica promote REPLICA"));
                }
                checked => checked?,
            }
        }
        let (base_layers, compares) = match &changes.earlier {
            Some(earlier) => (earlier.base_layers, earlier.compares),
            None => (changes.base_layers, changes.compares),
        };
        let lower_layers = if compares { 0 } else { base_layers };
        let volumes = changes.source.volumes.iter().zip(self.changed.iter().cloned());
        let mut chain = read_changed(changes, self.changed, lower_layers, cancel)?;
        chain.blake3 = !spec.verification.digest_only;
        // A backup must not share blocks with its source.
        chain.may_share_blocks = false;
        if compares {
            chain.baseline = Some(Box::new(self.read_baseline(index, base_layers)?));
        }
        let virtual_bytes = chain.virtual_bytes().max(spec.virtual_bytes.unwrap_or(0)).next_multiple_of(512);
        require_size(virtual_bytes)?;
        for (known, file) in volumes.skip(lower_layers) {
            // The flatten verifies digests while it reads, but BLAKE3 needs a pass of its own.
            if known.recorded.digest.is_none() && journal.done(spec).is_none() {
                verify_source(&file, known, self.context, || progress(0, virtual_bytes)).await?;
            }
        }
        let target = journal.open(spec, &progress).await?;
        let backing = self.backing(index);
        let guard = FloorGuard::new();
        let watched_progress = guard.watching(&progress);
        let checkpoint = journal.checkpoints(spec, None);
        let context = journal.context(spec, &watched_progress, &checkpoint);
        let written = guard
            .run(self.domain, flatten_to_qcow2(chain, target.clone(), virtual_bytes, backing.as_ref(), context))
            .await??;
        tracker.add(virtual_bytes);
        let spec = VolumeSpec { virtual_bytes: Some(virtual_bytes), ..spec.clone() };
        report(&spec, target.as_ref(), None, written.checksums, None)
    }

    /// Reads the chain below the layer at `index`, with which the other disk is compared.
    fn read_baseline(&self, index: usize, anchor_layers: usize) -> Result<Baseline, OrderError> {
        let sources = self.sources()?;
        let mut kept = Vec::new();
        for layer in sources.chain.volumes.iter().take(index) {
            let (known, open) = sources.get(layer.volume)?;
            kept.push((known, open.file.clone()));
        }
        let chain = read_chain(kept, 0, &self.context.cancel)?;
        Ok(Baseline { chain, anchor_layers })
    }

    /// Refuses a disk that no longer has the data of `base`. Its leaf must be empty, or be that base.
    pub(super) async fn require_unwritten(&self, base: Option<Uuid>, heartbeat: impl Fn()) -> Result<(), OrderError> {
        let sources = self.sources()?;
        let last = sources.chain.volumes.last().ok_or_else(|| invalid("the disk has no volume"))?;
        let (leaf, open) = sources.get(last.volume)?;
        if base == Some(leaf.volume) {
            return verify_source(&open.file, leaf, self.context, heartbeat).await;
        }
        let base = base.ok_or_else(|| invalid("an increment needs a base"))?;
        let image = FileImage::new(open.file.as_ref())?;
        let (header, _) =
            qcow2::check_layer_for_reading(&image, Backing::Named(&base.to_string()), &self.context.cancel)?;
        let size = header.virtual_bytes;
        let mut map = Map::new(header);
        let mut at = 0;
        while at < size
            && let (Mapped::Unallocated, length) = map.run_at(&image, at, size - at)?
        {
            at += length;
        }
        let is_written = at < size;
        if is_written || size > sources.virtual_bytes_in_use(base)? {
            return Err(refused(
                Reason::WrittenSinceBase,
                "the disk was written or resized after the increment's base",
                "",
            ));
        }
        Ok(())
    }

    /// Receives an increment, and makes the previous layer its backing file. It is never resumed.
    pub(super) async fn receive(
        &self,
        index: usize,
        spec: &VolumeSpec,
        increment: &Increment,
        incoming: Option<mpsc::Receiver<Chunk>>,
        tracker: &ProgressTracker,
    ) -> Result<VolumeReport, OrderError> {
        let (Some(mut incoming), Some(backing)) = (incoming, self.backing(index)) else {
            return Err(invalid("an increment needs a stream and a base"));
        };
        let cancel = &self.context.cancel;
        let progress = tracker.progress();
        self.require_unwritten(spec.parent, || progress(0, 0)).await?;
        let bytes = Some(spec.file_bytes).filter(|bytes| *bytes > 0);
        let options = ReceiveOptions {
            ordinal: 0,
            round_to: 1,
            bytes_max: VOLUME_BYTES_MAX,
            bytes,
            open_ended: bytes.is_none(),
            head: None,
            verification: spec.verification,
            stamp: &OnceLock::new(),
            hashed: &*self.context.hashed,
        };
        let guard = FloorGuard::new();
        let watched_progress = guard.watching(&progress);
        let target = self.attempt.create_volume(spec.volume).await?;
        let received = guard
            .run(
                self.domain,
                receive_file(target.clone(), options, &mut incoming, CopyContext::plain(&watched_progress, cancel)),
            )
            .await??;
        let file = self.attempt.change_volume(spec.volume).await?;
        let header = qcow2::read_foreign_header(&*file)?;
        let mut head = [0; qcow2::INCREMENT_HEAD_BYTES];
        file.read_at(&mut head, 0)?;
        let found = qcow2::increment_in(&head).and_then(|content| serde_json::from_slice::<Increment>(content).ok());
        let is_announced = found.as_ref() == Some(increment) && header.virtual_bytes == increment.virtual_size;
        let names_new_backing = header.backing.as_ref() == Some(&backing.name);
        if !is_announced || names_new_backing {
            return Err(refused(
                Reason::IncrementInvalid,
                "the file's header is not that of the announced increment",
                "export the increment again",
            ));
        }
        let named = Backing::of(header.backing.as_deref());
        let (_, facts) = qcow2::check_layer(&FileImage::new(&*file)?, named, cancel)?;
        qcow2::rebase(&*file, named, Some(&backing))?;
        let checksums =
            verify_file(&file, spec.verification, cancel, |_, _| progress(received.bytes, received.bytes)).await?;
        report(spec, target.as_ref(), None, checksums, Some(facts))
    }
}
