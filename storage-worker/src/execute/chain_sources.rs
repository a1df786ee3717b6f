//! Opens and locks the volumes that a chain is built from.

use std::ops::Range;
use std::sync::Arc;

use uuid::Uuid;

use super::chain::invalid;
use super::classify_error::OrderError;
use super::properties::merged_bitmaps;
use super::run::open_volume;
use crate::domain::Domain;
use crate::driver::DomainDriver;
use crate::driver::DomainFile;
use crate::driver::EntryStat;
use crate::driver::Storage;
use crate::order::BuildChain;
use crate::order::LayerSource;
use crate::order::Ports;
use crate::order::SourceChain;
use crate::order::SourceVolume;
use crate::order::VolumeFormat;
use crate::order::VolumeSpec;
use crate::volume::qcow2::Backing;
use crate::volume::qcow2::BitmapSet;
use crate::volume::qcow2::FileImage;
use crate::volume::qcow2::LayerBitmaps;
use crate::volume::qcow2::check_layer;
use sdm_proto::reason::Reason;

/// A source volume, open and locked.
pub(super) struct OpenVolume<F> {
    pub file: Arc<F>,
    pub stat: EntryStat,
}

/// The chain that is built from.
pub(super) struct Sources<'o, F> {
    pub chain: &'o SourceChain,
    /// In the chain's order. A volume that no layer needs is opened only if the new placement supersedes it.
    files: Vec<Option<OpenVolume<F>>>,
    /// Whether the new placement replaces this one, so that whatever it does not take over is lost.
    pub is_superseded: bool,
}

impl<'o, F: DomainFile> Sources<'o, F> {
    pub async fn open<S, D>(
        storage: &S,
        chain: &'o SourceChain,
        order: &BuildChain,
        ports: &Ports,
    ) -> Result<Self, OrderError>
    where
        S: Storage<Driver = D>,
        D: DomainDriver<File = F>,
    {
        let domain = Domain::open(storage, &chain.at.domain).await?;
        let mark = domain.require_placement(chain.at.placement, &chain.at.token).await?;
        let is_superseded = mark.disk.is_some() && mark.disk == order.placement.disk;
        let mut files = Vec::new();
        for (volume, is_needed) in chain.volumes.iter().zip(needed(chain, order)?) {
            if !is_needed && !is_superseded {
                files.push(None);
                continue;
            }
            match open_volume(&domain, chain.at.placement, volume.volume).await {
                // A revert is how an operator recovers from a lost leaf.
                Err(OrderError::Refused(refusal)) if !is_needed && refusal.code == Reason::VolumeMissing => {
                    files.push(None);
                }
                opened => {
                    let file = opened?;
                    files.push(Some(OpenVolume { stat: file.stat()?, file }));
                }
            }
        }
        let sources = Self { chain, files, is_superseded };
        if is_superseded {
            sources.check_frozen_leaf(order, ports)?;
        }
        Ok(sources)
    }

    /// Refuses to freeze a leaf that is dirty or damaged: no guest opens a frozen volume for writing and repairs it.
    fn check_frozen_leaf(&self, order: &BuildChain, ports: &Ports) -> Result<(), OrderError> {
        let Some((leaf, beneath)) = self.chain.volumes.split_last() else { return Ok(()) };
        let is_frozen = order.placement.volumes.last().is_some_and(|top| top.parent == Some(leaf.volume));
        if is_frozen && leaf.format == VolumeFormat::Qcow2 {
            let parent = beneath.last().map(|known| known.volume.to_string());
            let backing = parent.as_deref().map_or(Backing::None, Backing::Named);
            check_layer(&FileImage::new(self.get(leaf.volume)?.1.file.as_ref())?, backing, &ports.cancel)?;
        }
        Ok(())
    }

    /// Gives a new volume the bitmaps of its parent, if that was the disk's leaf until now. A clone is another disk,
    /// and a revert undoes writes without a record, so both need a full backup.
    pub fn pass_on_bitmaps(&self, spec: &VolumeSpec, file: &F, ports: &Ports) -> Result<(), OrderError> {
        let Some((leaf, beneath)) = self.chain.volumes.split_last() else { return Ok(()) };
        if !self.is_superseded || spec.parent != Some(leaf.volume) || leaf.format != VolumeFormat::Qcow2 {
            return Ok(());
        }
        let below = beneath.last().map(|known| known.volume.to_string());
        let backing = below.as_deref().map_or(Backing::None, Backing::Named);
        let frozen = LayerBitmaps::read(self.get(leaf.volume)?.1.file.as_ref(), backing)?;
        Ok(BitmapSet::inherited(&frozen).store(file, Backing::Named(&leaf.volume.to_string()), &ports.cancel)?)
    }

    /// The bitmaps of the volume that replaces these layers. A copy is another disk, which has no backups yet.
    pub fn merged_bitmaps(&self, replaced: Range<usize>) -> Result<BitmapSet<'_, F>, OrderError> {
        let layers = self.chain.volumes.iter().zip(&self.files).filter(|_| self.is_superseded);
        let layers: Vec<_> = layers.map_while(|(known, open)| Some((known, open.as_ref()?.file.as_ref()))).collect();
        merged_bitmaps(&layers, replaced)
    }

    /// The sizes and times of the open volumes.
    pub fn stats(&self) -> impl Iterator<Item = &EntryStat> {
        self.files.iter().flatten().map(|open| &open.stat)
    }

    /// The space that the order's copies need, estimated as the cluster does but from the files.
    pub fn copied_bytes(&self, order: &BuildChain) -> u64 {
        let allocated = |volume: &Uuid| self.get(*volume).map_or(0, |(_, open)| open.stat.allocated_bytes);
        let bytes = |(spec, layer): (&VolumeSpec, &LayerSource)| match layer {
            LayerSource::Link | LayerSource::Fresh => 0,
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

    pub fn get(&self, volume: Uuid) -> Result<(&'o SourceVolume, &OpenVolume<F>), OrderError> {
        let position = self.position(volume)?;
        match (self.chain.volumes.get(position), self.files.get(position)) {
            (Some(known), Some(Some(open))) => Ok((known, open)),
            _ => Err(invalid(format!("the source volume {volume} was not opened"))),
        }
    }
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
            LayerSource::Fresh => {}
            LayerSource::Link => {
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
    Ok(needed)
}
