//! Builds a placement layer by layer from hard links, new volumes, byte copies and flattened layers.

use super::free_space::FloorGuard;
use super::free_space::require_room_for_flatten;
use super::read_back::ReadBack;
use super::volumes::require_whole;
use sdm_host_io::order::Checksums;
use std::sync::Arc;

use uuid::Uuid;

use super::appended::open_changed;
use super::build::ProgressTracker;
use super::build::report;
use super::chain_sources::Sources;
use super::classify_error::OrderError;
use super::classify_error::invalid;
use super::classify_error::refused;
use super::classify_error::require_size;
use super::commit::mark_as_current;
use super::domains::Domains;
use super::free_space::require_room;
use super::journal::Journal;
use super::journal::stamp_of;
use super::merge::backing_file;
use super::merge::rebase_in_attempt;
use super::merge::refused_to_rebase;
use super::new_volume::format_empty_volume;
use super::new_volume::mirror_target;
use super::properties::reserve_qcow2;
use super::properties::reserved_file_bytes;
use super::repair::prepare_template;
use super::repair::repair_source;
use super::run::finish;
use super::run::validate_placement;
use super::verify::verify_source;
use super::volumes::layer_format;
use crate::domain::Attempt;
use crate::domain::Domain;
use crate::flatten::ChainBuilder;
use crate::flatten::flatten_to_qcow2;
use crate::flatten::flatten_to_raw;
use sdm_host_io::copy::CopyOptions;
use sdm_host_io::copy::copy_file;
use sdm_host_io::copy::verify_file;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::order::BuildChain;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::LayerSource;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Verification;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::RAW_ALIGNMENT;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::BackingFile;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_host_io::volume::qcow2::Header;
use sdm_proto::reason::Reason;
use tokio::sync::mpsc;

/// The reports of the built volumes, and the files that still need a sync.
pub(crate) struct BuiltVolumes {
    pub reports: Vec<VolumeReport>,
    pub unsynced: Vec<Arc<dyn DomainFile>>,
}

impl BuiltVolumes {
    pub fn durable(reports: Vec<VolumeReport>) -> Self {
        Self { reports, unsynced: Vec::new() }
    }
}

pub(crate) async fn build_chain(
    domains: Domains<'_>,
    order: &BuildChain,
    context: &mut OrderContext,
) -> Result<Vec<VolumeReport>, OrderError> {
    let mut incoming = context.incoming.take();
    if !order.receives() {
        incoming = None;
    }
    match (order.rebase, build(domains, order, incoming, context).await) {
        (Some(volume), Err(OrderError::Refused(refusal))) => {
            Err(refused_to_rebase(domains, order, volume, refusal).await)
        }
        (None, Ok(reports)) if order.drops_leaf() => {
            mark_as_current(domains, &order.placement).await?;
            Ok(reports)
        }
        (_, built) => built,
    }
}

async fn build(
    domains: Domains<'_>,
    order: &BuildChain,
    incoming: Option<mpsc::Receiver<Chunk>>,
    context: &OrderContext,
) -> Result<Vec<VolumeReport>, OrderError> {
    validate_placement(&order.placement)?;
    require_chain(order)?;
    let source_root = order.source.as_ref().map(|source| &source.at.domain);
    let changed_root = order.changes().map(|changes| &changes.source.at.domain);
    let overlap = domains.overlap([Some(&order.placement.domain), source_root, changed_root].into_iter().flatten());
    let open_target = async {
        let domain = domains.open(&order.placement.domain).await?;
        let published = domain.published(&order.placement).await?;
        Ok::<_, OrderError>((domain, published))
    };
    let open_others = overlap.both(domains.open_any(source_root), domains.open_any(changed_root));
    let (target, (source_domain, changed_domain)) = overlap.both(open_target, open_others).await;
    let (domain, published) = target?;
    if let Some(volumes) = published {
        return Ok(volumes);
    }
    if let (Some(volume), Some(source)) = (order.repair, &order.source) {
        repair_source(&*domain, source, volume, context).await?;
    }
    let open_sources = async {
        match source_domain?.zip(order.source.as_ref()) {
            Some((domain, source)) => Sources::open(&*domain, overlap, source, order, context).await.map(Some),
            None => Ok(None),
        }
    };
    let open_changes = async {
        match changed_domain?.zip(order.changes()) {
            Some((domain, changes)) => open_changed(&*domain, overlap, changes).await,
            None => Ok(Vec::new()),
        }
    };
    let (sources, changed) = overlap.both(open_sources, open_changes).await;
    let (sources, changed) = (sources?, changed?);
    let attempt = domain.begin(&order.placement).await?;
    let made = ChainBuild {
        domain: &*domain,
        attempt: &*attempt,
        order,
        sources: sources.as_ref(),
        changed: &changed,
        read_back: ReadBack::default(),
        context,
    }
    .all(incoming)
    .await;
    if let Some(volume) = order.rebase {
        // The sources' read locks would block the rebase.
        drop(sources);
        return finish_rebased(attempt, made, order, volume).await;
    }
    // The sources stay locked until here.
    finish(attempt, made).await
}

/// Publishes a chain in which one volume gets a new backing file. The header change cannot be undone, so it comes after
/// every write that needs space.
async fn finish_rebased(
    attempt: Box<dyn Attempt + '_>,
    made: Result<BuiltVolumes, OrderError>,
    order: &BuildChain,
    volume: Uuid,
) -> Result<Vec<VolumeReport>, OrderError> {
    let rebased = async {
        let BuiltVolumes { mut reports, unsynced } = made?;
        for report in reports.iter_mut().filter(|report| report.volume == volume) {
            report.hash = None;
            report.digest = None;
        }
        attempt.complete(&reports, unsynced).await?;
        rebase_in_attempt(&*attempt, order, volume).await?;
        Ok(reports)
    };
    match rebased.await {
        Ok(reports) => {
            attempt.publish().await?;
            Ok(reports)
        }
        Err(error) => finish(attempt, Err(error)).await,
    }
}

/// Verifies that each volume's parent is the previous volume, and that each volume has a source.
fn require_chain(order: &BuildChain) -> Result<(), OrderError> {
    let volumes = &order.placement.volumes;
    if volumes.len() != order.layers.len() {
        return Err(invalid(format!(
            "the order has {} volumes but {} layer sources",
            volumes.len(),
            order.layers.len()
        )));
    }
    let mut previous: Option<&VolumeSpec> = None;
    for spec in volumes {
        if spec.parent != previous.map(|previous| previous.volume) {
            return Err(invalid(format!(
                "the parent of volume {} is not the previous volume in the chain",
                spec.volume
            )));
        }
        if spec.parent.is_some() && spec.format == VolumeFormat::Raw {
            return Err(invalid(format!("raw volume {} cannot have a backing file", spec.volume)));
        }
        if let (Some(child), Some(parent)) = (spec.virtual_bytes, previous.and_then(|previous| previous.virtual_bytes))
            && child < parent
        {
            let message =
                format!("volume {} ({child} bytes) would be smaller than its parent ({parent} bytes)", spec.volume);
            return Err(refused(Reason::SizeInvalid, message, "a layer must be at least as large as its parent"));
        }
        previous = Some(spec);
    }
    Ok(())
}

pub(super) struct ChainBuild<'b> {
    pub domain: &'b dyn Domain,
    pub attempt: &'b dyn Attempt,
    pub order: &'b BuildChain,
    sources: Option<&'b Sources<'b>>,
    /// The volumes of the other disk, if the order copies its changes.
    pub changed: &'b [Arc<dyn DomainFile>],
    read_back: ReadBack,
    pub context: &'b OrderContext,
}

impl ChainBuild<'_> {
    async fn all(&self, mut incoming: Option<mpsc::Receiver<Chunk>>) -> Result<BuiltVolumes, OrderError> {
        let mut tracker = ProgressTracker::new(self.context, self.total_bytes());
        let mut made = BuiltVolumes::durable(Vec::new());
        let resumed = if incoming.is_none() { self.order.resume.as_ref() } else { None };
        let changed = self.changed.iter().map(|file| file.stat()).collect::<Result<Vec<_>, _>>()?;
        let stamp = stamp_of(self.sources.into_iter().flat_map(Sources::stats).chain(&changed), resumed)?;
        let starts_empty = resumed.is_none_or(|point| point.volumes().next().is_none());
        if starts_empty && let Some(sources) = self.sources {
            require_room(self.domain, sources.copied_bytes(self.order)).await?;
        }
        if self.order.skips_empty_leaf {
            let base = self.order.placement.volumes.last().and_then(|leaf| leaf.parent);
            self.require_unwritten(base, || {}).await?;
        }
        let mut journal =
            Journal::begin(self.attempt, &self.order.placement, resumed, Some(stamp), self.context).await?;
        for (index, (spec, layer)) in self.order.placement.volumes.iter().zip(&self.order.layers).enumerate() {
            if let Some(report) = journal.finished(spec) {
                tracker.add(self.bytes_of(spec, layer));
                made.reports.push(report);
                continue;
            }
            let report = match layer {
                LayerSource::Fresh | LayerSource::Mirror => self.fresh(index, spec, &mut made, &tracker).await?,
                LayerSource::LinkCopy(at) => {
                    let is_copy_begun = journal.done(spec).is_some();
                    let linked = if is_copy_begun { None } else { self.link_copy(spec, at, &tracker).await? };
                    match linked {
                        Some(report) => report,
                        None => {
                            let report = self.bytes(spec, spec.volume, &journal, &mut tracker).await?;
                            journal.finish(report)
                        }
                    }
                }
                LayerSource::Link => self.link(spec, &mut journal, &mut tracker).await?,
                LayerSource::Changes(changes) => {
                    let report = self.copy_changes(index, spec, changes, &journal, &mut tracker).await?;
                    journal.finish(report)
                }
                LayerSource::Received(increment) => {
                    self.receive(index, spec, increment, incoming.take(), &tracker).await?
                }
                LayerSource::Bytes { volume } => {
                    let report = self.bytes(spec, *volume, &journal, &mut tracker).await?;
                    journal.finish(report)
                }
                LayerSource::Flatten { volumes } => {
                    let report = self.flatten(index, spec, volumes, &journal, &mut tracker).await?;
                    journal.finish(report)
                }
            };
            made.reports.push(report);
        }
        // A sync's source is another disk, which keeps the data.
        if self.sources.is_some_and(|sources| sources.may_be_superseded) && self.order.changes().is_none() {
            self.read_back.run(self.attempt, journal.copied(), self.context, tracker.heartbeat()).await?;
        }
        Ok(made)
    }

    /// Bytes to read or to preallocate.
    fn bytes_of(&self, spec: &VolumeSpec, layer: &LayerSource) -> u64 {
        match layer {
            LayerSource::Bytes { volume } => {
                let source = self.sources.and_then(|sources| sources.get(*volume).ok());
                source.map_or(0, |(_, open)| open.stat.bytes)
            }
            LayerSource::Flatten { .. } | LayerSource::Changes(_) => spec.virtual_bytes.unwrap_or(0),
            LayerSource::Link
            | LayerSource::LinkCopy(_)
            | LayerSource::Fresh
            | LayerSource::Mirror
            | LayerSource::Received(_) => 0,
        }
    }

    fn total_bytes(&self) -> u64 {
        let layers = self.order.placement.volumes.iter().zip(&self.order.layers);
        layers.map(|(spec, layer)| self.bytes_of(spec, layer)).fold(0, u64::saturating_add)
    }

    pub(super) fn sources(&self) -> Result<&Sources<'_>, OrderError> {
        self.sources.ok_or_else(|| invalid("the order has no source"))
    }

    /// The backing file for the layer's header.
    pub(super) fn backing(&self, index: usize) -> Option<BackingFile> {
        let below = index.checked_sub(1).and_then(|index| self.order.placement.volumes.get(index))?;
        Some(backing_file(below.volume, below.format))
    }

    async fn fresh(
        &self,
        index: usize,
        spec: &VolumeSpec,
        made: &mut BuiltVolumes,
        tracker: &ProgressTracker,
    ) -> Result<VolumeReport, OrderError> {
        let file = self.attempt.create_empty_volume(spec.volume).await?;
        let backing = self.backing(index);
        let report = match self.mirrored_bytes(index, spec)? {
            Some(bytes) => {
                self.attempt.set_mirror_target();
                mirror_target(&*file, spec, bytes, backing.as_ref(), self.context, tracker)?
            }
            None => {
                let copied = if self.order.changes().is_some() { made.reports.last() } else { None };
                let seen = self.backing_virtual_bytes(index)?.max(copied.map_or(0, |parent| parent.virtual_bytes));
                let spec = VolumeSpec {
                    virtual_bytes: spec.virtual_bytes.map(|requested| requested.max(seen)),
                    ..spec.clone()
                };
                format_empty_volume(&*file, &spec, backing.as_ref(), self.context, tracker)?
            }
        };
        // Under a guest libvirt passes the bitmaps on, because only QEMU has their content.
        if !self.order.under_guest
            && let Some(sources) = self.sources
        {
            sources.pass_on_bitmaps(spec, &*file, self.context)?;
        }
        let stat = file.stat()?;
        made.unsynced.push(file);
        Ok(VolumeReport { file_bytes: stat.bytes, allocated_bytes: stat.allocated_bytes, ..report })
    }

    /// The size of the source's leaf, if QEMU is to mirror it into this layer.
    fn mirrored_bytes(&self, index: usize, spec: &VolumeSpec) -> Result<Option<u64>, OrderError> {
        if !self.order.under_guest {
            return Ok(None);
        }
        let sources = self.sources()?;
        let has_new_id = self.order.layers.get(index) == Some(&LayerSource::Mirror);
        match sources.chain.volumes.last() {
            Some(leaf) if has_new_id => sources.mirrored_bytes(leaf.volume),
            Some(_) | None => sources.mirrored_bytes(spec.volume),
        }
    }

    /// The actual virtual size of the linked parent, or 0 if it is not linked. It can exceed the catalog's size after
    /// an abandoned resize, and a smaller layer on top would hide the end.
    fn backing_virtual_bytes(&self, index: usize) -> Result<u64, OrderError> {
        let layer = |down: usize| index.checked_sub(down).and_then(|index| self.order.placement.volumes.get(index));
        let linked = layer(1).and_then(|spec| self.sources?.get(spec.volume).ok());
        let Some((known, open)) = linked else { return Ok(0) };
        if let Some(facts) = self.sources()?.checked_facts(known.volume) {
            return Ok(facts.virtual_bytes);
        }
        if known.format == VolumeFormat::Raw || !open.is_locked {
            return self.sources()?.virtual_bytes_in_use(known.volume);
        }
        let below = layer(2).map(|spec| spec.volume.to_string());
        let backing = Backing::of(below.as_deref());
        Ok(Header::read_layer(&FileImage::new(open.file.as_ref())?, backing)?.virtual_bytes)
    }

    async fn link(
        &self,
        spec: &VolumeSpec,
        journal: &mut Journal<'_>,
        tracker: &mut ProgressTracker,
    ) -> Result<VolumeReport, OrderError> {
        let sources = self.sources()?;
        let (known, open) = sources.get(spec.volume)?;
        if known.format != spec.format {
            return Err(invalid(format!("cannot change the format of volume {} with a hard link", spec.volume)));
        }
        let same_domain = sources.chain.at.domain.domain == self.order.placement.domain.domain;
        let may_link = same_domain && journal.done(spec).is_none();
        if !may_link || !self.attempt.share_volume(sources.chain.at.placement, spec.volume).await? {
            if !open.is_locked {
                let message = format!("cannot link volume {}, and a copy cannot replace a file in use", spec.volume);
                let hint = "stop the VM for this operation, or move the disk to storage that has hard links";
                return Err(refused(Reason::StorageUnsupported, message, hint));
            }
            require_whole(known, &*open.file)?;
            let report = self.bytes(spec, spec.volume, journal, tracker).await?;
            return Ok(journal.finish(report));
        }
        // A restored cluster has no checksums, but a manifest needs them. A rebase changes its file after this.
        let needs_digest = self.order.placement.manifest.is_some() && self.order.rebase != Some(spec.volume);
        let recorded = if needs_digest && known.recorded.digest.is_none() {
            let mut listed = self.domain.manifest_files(sources.chain.at.placement).await?.into_iter();
            // A new digest would hide damage that has occurred since the previous manifest.
            match listed.find(|listed| listed.file == spec.volume).and_then(|listed| listed.digest) {
                Some(digest) => Checksums { digest: Some(digest), ..known.recorded },
                None => {
                    let progress = tracker.progress();
                    verify_file(&open.file, spec.verification, &self.context.cancel, |_, _| progress(0, 0)).await?
                }
            }
        } else {
            known.recorded
        };
        Ok(VolumeReport {
            volume: spec.volume,
            file_bytes: open.stat.bytes,
            allocated_bytes: open.stat.allocated_bytes,
            virtual_bytes: spec.virtual_bytes.unwrap_or(open.stat.bytes),
            unrounded_bytes: spec.unrounded_bytes,
            // A link is the same file, so the recorded hash still holds.
            hash: recorded.blake3,
            digest: recorded.digest,
            qcow2: None,
        })
    }

    async fn bytes(
        &self,
        spec: &VolumeSpec,
        volume: Uuid,
        journal: &Journal<'_>,
        tracker: &mut ProgressTracker,
    ) -> Result<VolumeReport, OrderError> {
        let (known, open) = self.sources()?.get(volume)?;
        if known.format != spec.format {
            return Err(invalid(format!("cannot change the format of volume {volume} with a byte copy")));
        }
        let progress = tracker.progress();
        let target = journal.open(spec, &progress).await?;
        let checkpoint = journal.checkpoints(spec, (spec.volume != volume).then_some(&*target));
        let options = CopyOptions {
            verification: Verification { recorded: known.recorded, ..spec.verification },
            may_share_blocks: !spec.preallocated,
        };
        let guard = FloorGuard::new();
        let watched_progress = guard.watching(&progress);
        let context = journal.context(spec, &watched_progress, &checkpoint);
        let copied = guard.run(self.domain, copy_file(open.file.clone(), target.clone(), options, context)).await??;
        tracker.add(copied.bytes);
        self.read_back.note(spec.volume, &copied);
        reserve_qcow2(target.as_ref(), spec, 0, self.context, |_| progress(copied.bytes, copied.bytes))?;
        let report = report(spec, target.as_ref(), spec.unrounded_bytes, copied.checksums, None)?;
        // A copy under the same id stands in for a hard link and must keep its bytes.
        if spec.volume == volume {
            return Ok(report);
        }
        let heartbeat = || progress(copied.bytes, copied.bytes);
        prepare_template(self.attempt, spec, known.recorded.is_known(), report, self.context, heartbeat).await
    }

    async fn flatten(
        &self,
        index: usize,
        spec: &VolumeSpec,
        volumes: &[Uuid],
        journal: &Journal<'_>,
        tracker: &mut ProgressTracker,
    ) -> Result<VolumeReport, OrderError> {
        let sources = self.sources()?;
        let lower_layers = self.count_lower_layers(index, volumes, sources)?;
        let mut builder = ChainBuilder::default();
        let taken = sources.chain.volumes.iter().take(lower_layers + volumes.len()).enumerate();
        let mut below = None::<String>;
        for (position, known) in taken {
            let (_, open) = sources.get(known.volume)?;
            let format = layer_format(known.format, below.as_deref());
            let file = open.file.clone();
            let cancel = &self.context.cancel;
            if position < lower_layers {
                builder.lower_layer(file, format, cancel)?;
            } else if !sources.is_superseded || sources.chain.foreign.contains(&known.volume) {
                builder.read_only_layer(file, format, cancel)?;
            } else {
                builder.flattened(file, format, cancel)?;
            }
            builder.expect_digest(if position >= lower_layers { known.recorded.digest } else { None });
            below = Some(known.volume.to_string());
        }
        let mut chain = builder.finish(lower_layers);
        chain.blake3 = !spec.verification.digest_only;
        chain.may_share_blocks = !spec.preallocated;
        let bitmaps = sources.merged_bitmaps(lower_layers..lower_layers + volumes.len())?;
        if spec.format == VolumeFormat::Raw {
            bitmaps.require_empty()?;
        }
        // The catalog rounds down the size of a raw file that QEMU has grown.
        let is_rounded_down = |requested: &u64| *requested == chain.virtual_bytes() / RAW_ALIGNMENT * RAW_ALIGNMENT;
        let requested =
            spec.virtual_bytes.filter(|requested| !is_rounded_down(requested)).unwrap_or(chain.virtual_bytes());
        require_size(requested)?;
        let granularity = if spec.format == VolumeFormat::Raw { RAW_ALIGNMENT } else { 512 };
        let virtual_bytes = requested.next_multiple_of(granularity);
        if virtual_bytes < chain.virtual_bytes() {
            let message = format!(
                "the requested size of {virtual_bytes} bytes is smaller than the source ({} bytes)",
                chain.virtual_bytes()
            );
            return Err(refused(Reason::SizeInvalid, message, "a copy must be at least as large as its source"));
        }
        let is_reserved_qcow2 = spec.preallocated && spec.format == VolumeFormat::Qcow2;
        let reserved = if is_reserved_qcow2 { reserved_file_bytes(virtual_bytes)? } else { 0 };
        if journal.done(spec).is_none() {
            require_room_for_flatten(self.domain, &mut chain, spec, virtual_bytes, &self.context.cancel).await?;
        }
        let progress = tracker.progress();
        for volume in volumes {
            let (known, open) = sources.get(*volume)?;
            // The flatten verifies digests while it reads, but BLAKE3 needs a pass of its own.
            if known.recorded.digest.is_none() && journal.done(spec).is_none() {
                verify_source(&open.file, known, self.context, || progress(0, virtual_bytes)).await?;
            }
        }
        let target = journal.open(spec, &progress).await?;
        let checkpoint = journal.checkpoints(spec, None);
        let guard = FloorGuard::new();
        let watched_progress = guard.watching(&progress);
        let context = journal.context(spec, &watched_progress, &checkpoint);
        let written = match spec.format {
            VolumeFormat::Raw => {
                guard.run(self.domain, flatten_to_raw(chain, target.clone(), virtual_bytes, context)).await??
            }
            VolumeFormat::Qcow2 => {
                let backing = self.backing(index);
                let writes = flatten_to_qcow2(chain, target.clone(), virtual_bytes, backing.as_ref(), context);
                guard.run(self.domain, writes).await??
            }
        };
        tracker.add(virtual_bytes);
        let mut checksums = written.checksums;
        if is_reserved_qcow2 || !bitmaps.is_empty() {
            let heartbeat = || progress(virtual_bytes, virtual_bytes);
            let parent = spec.parent.map(|parent| parent.to_string());
            let file = self.attempt.change_volume(spec.volume).await?;
            bitmaps.store(&*file, Backing::of(parent.as_deref()), &self.context.cancel)?;
            reserve_qcow2(&*file, spec, reserved, self.context, |_| heartbeat())?;
            let verification = Verification { recorded: Default::default(), ..spec.verification };
            checksums = verify_file(&file, verification, &self.context.cancel, |_, _| heartbeat()).await?;
        }
        let actual_bytes = spec.unrounded_bytes.or(Some(requested).filter(|requested| *requested != virtual_bytes));
        let spec = VolumeSpec { virtual_bytes: Some(virtual_bytes), ..spec.clone() };
        report(&spec, target.as_ref(), actual_bytes, checksums, None)
    }

    /// Returns how many source layers are below the flattened ones, and verifies that the target has the same lower
    /// layers.
    fn count_lower_layers(&self, index: usize, volumes: &[Uuid], sources: &Sources<'_>) -> Result<usize, OrderError> {
        let first = volumes.first().ok_or_else(|| invalid("a flatten needs at least one volume"))?;
        let start = sources.position(*first)?;
        let found = sources.chain.volumes.iter().skip(start).map(|known| known.volume);
        if !found.take(volumes.len()).eq(volumes.iter().copied()) {
            return Err(invalid("the volumes to flatten are not adjacent in their chain"));
        }
        let lower = self.order.placement.volumes.iter().zip(&self.order.layers).take(index);
        // The source volumes that the target's lower layers represent, in order.
        let lower: Vec<Uuid> = lower
            .flat_map(|(spec, layer)| match layer {
                LayerSource::Link | LayerSource::LinkCopy(_) => std::slice::from_ref(&spec.volume),
                LayerSource::Bytes { volume } => std::slice::from_ref(volume),
                LayerSource::Flatten { volumes } => volumes,
                // A new volume matches no source volume, so the comparison fails.
                LayerSource::Fresh | LayerSource::Mirror | LayerSource::Changes(_) | LayerSource::Received(_) => {
                    std::slice::from_ref(&spec.volume)
                }
            })
            .copied()
            .collect();
        if !lower.iter().copied().eq(sources.chain.volumes.iter().take(start).map(|known| known.volume)) {
            return Err(invalid(format!("the backing chain of {first} differs from that of its new volume")));
        }
        Ok(start)
    }
}
