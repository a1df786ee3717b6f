//! Verifies the digests of the source layers in the pass that flattens them.
//!
//! A cluster that is stored verbatim is a block of its layer's file, and is hashed for the target anyway. Compressed clusters
//! are hashed where they are read. Only the rest of the file is read here: its tables, hidden clusters, and clusters that
//! are stored out of guest order.

use std::sync::Arc;

use sdm_proto::digest::BLOCK_BYTES;
use sdm_proto::digest::DigestTree;

use super::FlattenContext;
use super::FlattenError;
use super::layer_bytes::LayerBytes;
use super::units::UnitRead;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::Hashing;
use sdm_host_io::copy::UnitHashes;
use sdm_host_io::copy::hash_range;
use sdm_host_io::order::Prefix;

pub(super) struct SourceCheck<'p> {
    layers: Arc<Vec<LayerBytes>>,
    /// For each layer: the offset below which its file is hashed, and the hashes.
    hashed: Vec<(u64, DigestTree)>,
    context: FlattenContext<'p>,
    /// The flatten's progress, which is repeated as a heartbeat.
    progress: (u64, u64),
}

impl<'p> SourceCheck<'p> {
    pub fn new(layers: Arc<Vec<LayerBytes>>, virtual_bytes: u64, context: FlattenContext<'p>) -> Self {
        let hashed = vec![Default::default(); layers.len()];
        Self { layers, hashed, context, progress: (0, virtual_bytes) }
    }

    /// Like `new`, for a flatten that continues at `context.done`.
    pub fn resume(
        layers: Arc<Vec<LayerBytes>>,
        virtual_bytes: u64,
        context: CopyContext<'p>,
    ) -> Result<Self, CopyError> {
        let CopyContext { progress, cancel, done, .. } = context;
        let check = Self::new(layers, virtual_bytes, FlattenContext { progress, cancel });
        match done {
            None => Ok(check),
            Some(done) if done.sources.len() == check.hashed.len() => {
                Ok(Self { hashed: done.sources.clone(), ..check })
            }
            Some(_) => Err(CopyError::OtherCheckpoint),
        }
    }

    /// Adds the state of the verification to a checkpoint.
    pub fn saved_in(&self, prefix: Prefix) -> Prefix {
        Prefix { sources: self.hashed.clone(), ..prefix }
    }

    /// Takes the units in guest order.
    pub async fn add(&mut self, read: &UnitRead) -> Result<(), FlattenError> {
        self.progress.0 = read.plan.start;
        let verbatim = |(number, hash)| read.origin_of(number).map(|(layer, offset)| (layer, offset, hash));
        let mut stored: Vec<_> = read.blocks.into_iter().enumerate().filter_map(verbatim).collect();
        stored.extend(&read.compressed_blocks);
        stored.sort_unstable();
        for (layer, offset, hash) in stored {
            if offset.is_multiple_of(BLOCK_BYTES as u64)
                && let Some((position, tree)) = self.advance(layer, offset).await?
            {
                tree.add(offset / BLOCK_BYTES as u64, hash);
                *position += BLOCK_BYTES as u64;
            }
        }
        Ok(())
    }

    /// Hashes a layer's file up to `end`. Returns `None` if it is hashed further already, or has no recorded digest.
    async fn advance(&mut self, number: usize, end: u64) -> Result<Option<&mut (u64, DigestTree)>, FlattenError> {
        let layer = self.layers.get(number).filter(|layer| layer.digest.is_some());
        let Some((layer, hashed)) = layer.zip(self.hashed.get_mut(number).filter(|hashed| hashed.0 <= end)) else {
            return Ok(None);
        };
        let range = std::mem::replace(&mut hashed.0, end)..end;
        if !range.is_empty() && !layer.is_known_hole(&range) {
            let (context, (done, total)) = (self.context, self.progress);
            let take = |unit: UnitHashes| {
                unit.add_blocks_to(&mut hashed.1);
                (context.progress)(done, total);
            };
            let hashing = Hashing::of_file(layer.file_bytes, false);
            hash_range(&layer.file, hashing, range, context.cancel, take).await?;
        }
        Ok(Some(hashed))
    }

    /// Hashes the rest of each layer and compares the digests.
    pub async fn finish(mut self) -> Result<(), FlattenError> {
        for (number, layer) in self.layers.clone().iter().enumerate() {
            let Some(expected) = layer.digest else { continue };
            self.advance(number, layer.file_bytes).await?;
            let found = self.hashed.get(number).map(|(_, tree)| tree.finish(layer.file_bytes).into());
            if let Some(found) = found.filter(|found| *found != expected) {
                return Err(FlattenError::Changed { entry: layer.file.entry().to_owned(), expected, found });
            }
        }
        Ok(())
    }
}
