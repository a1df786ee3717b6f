//! Opens and locks the volumes that a chain is built from.

use crate::domain::Domain;
use sdm_host_io::driver::Overlap;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use uuid::Uuid;

use super::classify_error::OrderError;
use super::classify_error::invalid;
use super::properties::merged_bitmaps;
use super::volumes::open_of_any_size;
use super::volumes::open_unlocked;
use super::volumes::require_whole;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryStat;
use sdm_host_io::order::BuildChain;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::LayerSource;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Qcow2Facts;
use sdm_host_io::order::SourceChain;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeSpec;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::BitmapSet;
use sdm_host_io::volume::qcow2::FileImage;
use sdm_host_io::volume::qcow2::LayerBitmaps;
use sdm_host_io::volume::qcow2::Qcow2Error;
use sdm_host_io::volume::qcow2::check_layer;
use sdm_host_io::volume::qcow2::has_snapshots_in;
use sdm_host_io::volume::qcow2::virtual_bytes_in;
use sdm_proto::reason::Reason;

/// An open source volume.
pub(super) struct OpenVolume {
    pub file: Arc<dyn DomainFile>,
    pub stat: EntryStat,
    /// Whether writers are locked out. False only for a volume that a guest uses and that is not copied.
    pub is_locked: bool,
}

/// The chain that is built from.
pub(super) struct Sources<'o> {
    pub chain: &'o SourceChain,
    /// In the chain's order. A volume that no layer needs is opened only if the new placement supersedes it.
    files: Vec<Option<OpenVolume>>,
    /// Whether the new placement replaces this one, so that whatever it does not take over is lost.
    pub is_superseded: bool,
    /// Also true for an older mark, which names no disk.
    pub may_be_superseded: bool,
    /// The result of the leaf's check, if the order freezes that leaf.
    frozen_leaf: Option<Qcow2Facts>,
}

impl<'o> Sources<'o> {
    pub async fn open(
        domain: &dyn Domain,
        overlap: Overlap,
        chain: &'o SourceChain,
        order: &BuildChain,
        context: &OrderContext,
    ) -> Result<Self, OrderError> {
        // A flatten also reads the layers below its result, and QEMU's job any layer of the placement that is built for it.
        let flattens = order.layers.iter().any(|layer| matches!(layer, LayerSource::Flatten { .. }));
        let reads_all = flattens || order.under_guest;
        let open = async |known: &CatalogVolume| {
            let is_copied = is_copied(chain, order, known.volume);
            let is_locked = !order.under_guest || is_copied;
            let file = if is_locked {
                open_of_any_size(domain, chain.at.placement, known.volume).await?
            } else {
                open_unlocked(domain, chain.at.placement, known.volume).await?
            };
            if is_copied || reads_all {
                require_whole(known, &*file)?;
            }
            Ok::<_, OrderError>(OpenVolume { stat: file.stat()?, file, is_locked })
        };
        let volumes = chain.volumes.iter().zip(needed(chain, order)?);
        let (wanted, others): (Vec<_>, Vec<_>) = volumes.partition(|(_, is_needed)| *is_needed);
        let open_wanted = overlap.all(wanted.iter().map(|(known, _)| open(known)).collect());
        let (mark, opened) =
            overlap.both(domain.require_placement(chain.at.placement, &chain.at.token), open_wanted).await;
        let mark = mark?;
        let mut files = BTreeMap::new();
        for ((known, _), opened) in wanted.iter().zip(opened) {
            files.insert(known.volume, opened?);
        }
        let is_superseded = mark.disk.is_some() && mark.disk == order.placement.disk;
        if is_superseded || order.under_guest {
            let opened = overlap.all(others.iter().map(|(known, _)| open(known)).collect()).await;
            for ((known, _), opened) in others.iter().zip(opened) {
                match opened {
                    // A revert is how an operator recovers from a lost leaf.
                    Err(OrderError::Refused(refusal)) if refusal.code == Reason::VolumeMissing => {}
                    opened => _ = files.insert(known.volume, opened?),
                }
            }
        }
        let mut sources = Self {
            chain,
            files: chain.volumes.iter().map(|known| files.remove(&known.volume)).collect(),
            is_superseded,
            may_be_superseded: is_superseded || mark.disk.is_none(),
            frozen_leaf: None,
        };
        // QEMU leaves a layer clean when it freezes it.
        if is_superseded && !order.under_guest {
            sources.frozen_leaf = sources.check_frozen_leaf(order, context)?;
        }
        Ok(sources)
    }

    /// Refuses to freeze a leaf that is dirty or damaged: no guest opens a frozen volume for writing and repairs it.
    fn check_frozen_leaf(&self, order: &BuildChain, context: &OrderContext) -> Result<Option<Qcow2Facts>, OrderError> {
        let Some((leaf, lower)) = self.chain.volumes.split_last() else { return Ok(None) };
        let is_frozen = order.placement.volumes.last().is_some_and(|top| top.parent == Some(leaf.volume));
        if !is_frozen || leaf.format != VolumeFormat::Qcow2 {
            return Ok(None);
        }
        let parent = lower.last().map(|known| known.volume.to_string());
        let image = FileImage::new(self.get(leaf.volume)?.1.file.as_ref())?;
        let (_, facts) = check_layer(&image, Backing::of(parent.as_deref()), &context.cancel)?;
        Ok(Some(facts))
    }

    /// What a check has found in this volume, so that its header need not be read again.
    pub fn checked_facts(&self, volume: Uuid) -> Option<&Qcow2Facts> {
        let is_leaf = self.chain.volumes.last().is_some_and(|leaf| leaf.volume == volume);
        if is_leaf { self.frozen_leaf.as_ref() } else { None }
    }

    /// Gives a new volume the bitmaps of its parent, if that was the disk's leaf until now. A clone is another disk,
    /// and a revert undoes writes without a record, so both need a full backup.
    pub fn pass_on_bitmaps(
        &self,
        spec: &VolumeSpec,
        file: &dyn DomainFile,
        context: &OrderContext,
    ) -> Result<(), OrderError> {
        let Some((leaf, lower)) = self.chain.volumes.split_last() else { return Ok(()) };
        if !self.is_superseded || spec.parent != Some(leaf.volume) || leaf.format != VolumeFormat::Qcow2 {
            return Ok(());
        }
        if self.checked_facts(leaf.volume).is_some_and(|facts| facts.bitmaps == 0) {
            return Ok(());
        }
        let below = lower.last().map(|known| known.volume.to_string());
        let backing = Backing::of(below.as_deref());
        let frozen = LayerBitmaps::read(self.get(leaf.volume)?.1.file.as_ref(), backing)?;
        Ok(BitmapSet::inherited(&frozen).store(file, Backing::Named(&leaf.volume.to_string()), &context.cancel)?)
    }

    /// The bitmaps of the volume that replaces these layers. A copy is another disk, which has no backups yet.
    pub fn merged_bitmaps(&self, replaced: Range<usize>) -> Result<BitmapSet<'_>, OrderError> {
        if !self.is_superseded {
            return merged_bitmaps(&[], replaced);
        }
        let layers = self.chain.volumes.iter().zip(&self.files);
        let layers: Vec<_> = layers.map_while(|(known, open)| Some((known, open.as_ref()?.file.as_ref()))).collect();
        merged_bitmaps(&layers, replaced)
    }

    /// The size that a guest sees in a volume that QEMU has open. Reads no table, because QEMU may be changing them.
    pub fn virtual_bytes_in_use(&self, volume: Uuid) -> Result<u64, OrderError> {
        let (known, open) = self.get(volume)?;
        if known.format == VolumeFormat::Raw {
            return Ok(open.stat.bytes);
        }
        Ok(virtual_bytes_in(&head_of(open)?).ok_or(Qcow2Error::NotQcow2)?)
    }

    /// The size of the volume, if it is a leaf that QEMU is to mirror. Refuses what a mirror would leave behind.
    pub fn mirrored_bytes(&self, volume: Uuid) -> Result<Option<u64>, OrderError> {
        let Some(leaf) = self.chain.volumes.last().filter(|leaf| leaf.volume == volume) else { return Ok(None) };
        if leaf.format == VolumeFormat::Qcow2 && has_snapshots_in(&head_of(self.get(volume)?.1)?) {
            let hint = "stop the VM for the move, or create a snapshot first, so that the image is copied as a file";
            return Err(Qcow2Error::WouldBeLost { what: "internal snapshots".to_owned(), hint }.into());
        }
        let parent = self.chain.volumes.iter().rev().nth(1).map(|known| known.volume.to_string());
        let backing = Backing::of(parent.as_deref());
        // QEMU can change the leaf while it is read.
        if leaf.format == VolumeFormat::Qcow2
            && let Ok(bitmaps) = LayerBitmaps::read(self.get(volume)?.1.file.as_ref(), backing)
        {
            bitmaps.require_kept(true)?;
        }
        self.virtual_bytes_in_use(volume).map(Some)
    }

    /// The sizes and times of the volumes that cannot change.
    pub fn stats(&self) -> impl Iterator<Item = &EntryStat> {
        self.files.iter().flatten().filter(|open| open.is_locked).map(|open| &open.stat)
    }

    /// The space that the order's copies need, estimated as the cluster does but from the files.
    pub fn copied_bytes(&self, order: &BuildChain) -> u64 {
        let allocated = |volume: &Uuid| self.get(*volume).map_or(0, |(_, open)| open.stat.allocated_bytes);
        let bytes = |(spec, layer): (&VolumeSpec, &LayerSource)| match layer {
            // The target of a mirror will get the data of the volume with its id.
            LayerSource::Fresh if order.under_guest => allocated(&spec.volume),
            LayerSource::Mirror => self.chain.volumes.last().map_or(0, |leaf| allocated(&leaf.volume)),
            LayerSource::Link
            | LayerSource::LinkCopy(_)
            | LayerSource::Fresh
            | LayerSource::Changes(_)
            | LayerSource::Received(_) => 0,
            LayerSource::Bytes { volume } => allocated(volume),
            LayerSource::Flatten { volumes } => {
                volumes.iter().map(allocated).fold(0, u64::saturating_add).min(spec.virtual_bytes.unwrap_or(u64::MAX))
            }
        };
        order.placement.volumes.iter().zip(&order.layers).map(bytes).fold(0, u64::saturating_add)
    }

    pub fn position(&self, volume: Uuid) -> Result<usize, OrderError> {
        position(self.chain, volume)
    }

    pub fn get(&self, volume: Uuid) -> Result<(&'o CatalogVolume, &OpenVolume), OrderError> {
        let position = self.position(volume)?;
        match (self.chain.volumes.get(position), self.files.get(position)) {
            (Some(known), Some(Some(open))) => Ok((known, open)),
            _ => Err(invalid(format!("the source volume {volume} was not opened"))),
        }
    }
}

/// The fields that both versions of a qcow2 header have.
fn head_of(open: &OpenVolume) -> Result<[u8; 72], OrderError> {
    let mut head = [0; 72];
    open.file.read_at(&mut head, 0)?;
    Ok(head)
}

/// Whether the order may read the volume's bytes.
fn is_copied(chain: &SourceChain, order: &BuildChain, volume: Uuid) -> bool {
    let can_link = chain.at.domain.domain == order.placement.domain.domain;
    order.placement.volumes.iter().zip(&order.layers).any(|(spec, layer)| match layer {
        LayerSource::Fresh | LayerSource::Mirror | LayerSource::Changes(_) | LayerSource::Received(_) => false,
        LayerSource::LinkCopy(_) => spec.volume == volume,
        LayerSource::Link => !can_link && spec.volume == volume,
        LayerSource::Bytes { volume: copied } => *copied == volume,
        LayerSource::Flatten { volumes } => volumes.contains(&volume),
    })
}

fn position(chain: &SourceChain, volume: Uuid) -> Result<usize, OrderError> {
    let found = chain.volumes.iter().position(|known| known.volume == volume);
    found.ok_or_else(|| invalid(format!("the source has no volume {volume}")))
}

/// Which source volumes are read or linked. A flatten also reads the lower layers: if a layer has smaller clusters than
/// the target, the backing data fills the rest of the target cluster.
fn needed(chain: &SourceChain, order: &BuildChain) -> Result<Vec<bool>, OrderError> {
    let mut needed = vec![false; chain.volumes.len()];
    let mut mark = |range: std::ops::RangeInclusive<usize>| {
        needed.get_mut(range).unwrap_or_default().fill(true);
    };
    for (spec, layer) in order.placement.volumes.iter().zip(&order.layers) {
        match layer {
            LayerSource::Fresh | LayerSource::Mirror => {}
            // The old leaf is checked for writes.
            LayerSource::Changes(_) | LayerSource::Received(_) => mark(0..=chain.volumes.len().saturating_sub(1)),
            LayerSource::Link | LayerSource::LinkCopy(_) => {
                let at = position(chain, spec.volume)?;
                mark(at..=at);
            }
            LayerSource::Bytes { volume } => {
                let at = position(chain, *volume)?;
                mark(at..=at);
            }
            LayerSource::Flatten { volumes } => {
                let last = volumes.last().ok_or_else(|| invalid("a flatten needs at least one volume"))?;
                mark(0..=position(chain, *last)?);
            }
        }
    }
    if order.skips_empty_leaf {
        needed.fill(true);
    }
    Ok(needed)
}
