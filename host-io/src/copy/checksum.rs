//! Computes a file's checksums from its units: threads hash the units, and one thread combines the results in order.

use sdm_proto::digest::BLOCK_BYTES;
use sdm_proto::digest::DigestTree;
use sdm_proto::digest::NodeHash;
use sdm_proto::digest::hash_block;

use super::CopyError;
use super::TreeHash;
use super::UNIT_BYTES;
use super::UnitHash;
use super::hash_unit;
use crate::order::Checksums;
use crate::order::FileHash;
use crate::order::Prefix;

const UNIT_BLOCKS: usize = UNIT_BYTES / BLOCK_BYTES;

/// The hash of each block of a unit; `None` for zeros.
pub type BlockHashes = [Option<NodeHash>; UNIT_BLOCKS];

/// Hashes the blocks of a unit. Zeros follow `data`.
pub fn hash_blocks(data: &[u8]) -> BlockHashes {
    let mut blocks = data.chunks(BLOCK_BYTES);
    std::array::from_fn(|_| blocks.next().and_then(hash_block))
}

/// Which checksums are computed.
#[derive(Debug, Clone, Copy)]
pub struct Hashing {
    pub file_bytes: u64,
    /// The length of the file's stream, which may omit the zeros that pad a raw volume.
    pub stream_bytes: u64,
    /// With BLAKE3 every unit must be hashed. Without it, units that hold no data may be skipped.
    pub blake3: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct UnitHashes {
    pub index: u64,
    blocks: BlockHashes,
    /// BLAKE3 as a part of the stream, and as a part of the file.
    blake3: Option<[UnitHash; 2]>,
}

impl UnitHashes {
    pub fn add_blocks_to(&self, tree: &mut DigestTree) {
        let first_block = self.index * UNIT_BLOCKS as u64;
        for (block, hash) in (first_block..).zip(self.blocks) {
            tree.add(block, hash);
        }
    }
}

impl Hashing {
    pub fn of_file(bytes: u64, blake3: bool) -> Self {
        Self { file_bytes: bytes, stream_bytes: bytes, blake3 }
    }

    /// Hashes the unit at `index`. Zeros follow `data`.
    pub fn unit(self, index: u64, data: &[u8]) -> UnitHashes {
        self.unit_of_blocks(index, data, hash_blocks(data))
    }

    /// Like `unit`, for a unit whose blocks are hashed already.
    pub fn unit_of_blocks(self, index: u64, data: &[u8], blocks: BlockHashes) -> UnitHashes {
        let blake3 = self.blake3.then(|| {
            let file = hash_unit(data, index, self.file_bytes);
            let is_same = self.stream_bytes == self.file_bytes || (index + 1) * (UNIT_BYTES as u64) < self.stream_bytes;
            [if is_same { file } else { hash_unit(data, index, self.stream_bytes) }, file]
        });
        UnitHashes { index, blocks, blake3 }
    }
}

/// Combines the hashes of units, in ascending order.
#[derive(Debug, Clone)]
pub struct FileHasher {
    hashing: Hashing,
    digest: DigestTree,
    /// As in `UnitHashes`.
    blake3: [TreeHash; 2],
}

impl FileHasher {
    pub fn new(hashing: Hashing) -> Self {
        let blake3 = [hashing.stream_bytes, hashing.file_bytes].map(TreeHash::new);
        Self { hashing, digest: DigestTree::default(), blake3 }
    }

    pub fn resume(hashing: Hashing, done: &Prefix) -> Result<Self, CopyError> {
        let lacks_blake3 = hashing.blake3 && done.offset > 0 && done.subtrees.is_empty();
        if lacks_blake3 || done.offset > hashing.stream_bytes {
            return Err(CopyError::OtherCheckpoint);
        }
        let blake3 = [hashing.stream_bytes, hashing.file_bytes].map(|bytes| TreeHash::resume(bytes, &done.subtrees));
        Ok(Self { hashing, digest: done.digest.clone(), blake3 })
    }

    /// Sets the final size of a file that was taken to be longer. Its last unit must not have been hashed yet.
    pub fn set_size(&mut self, hashing: Hashing) {
        self.hashing = hashing;
        let [stream, file] = &mut self.blake3;
        stream.set_bytes(hashing.stream_bytes);
        file.set_bytes(hashing.file_bytes);
    }

    pub fn add(&mut self, unit: UnitHashes) {
        unit.add_blocks_to(&mut self.digest);
        for (tree, hash) in self.blake3.iter_mut().zip(unit.blake3.into_iter().flatten()) {
            tree.add(unit.index, hash);
        }
    }

    /// The state from which `resume` continues at `offset`, the end of the last added unit or of a hole after it.
    pub fn prefix(&self, offset: u64, data_bytes: u64) -> Prefix {
        let digest = self.digest.clone();
        let subtrees = self.blake3[1].subtrees();
        Prefix { offset, data_bytes, digest, subtrees, ..Prefix::default() }
    }

    /// The digest of a file that ends at `offset`.
    pub fn digest_until(&self, offset: u64) -> FileHash {
        self.digest.finish(offset).into()
    }

    /// The checksums of the stream and of the file.
    pub fn finish(self) -> Result<(Checksums, Checksums), CopyError> {
        let Self { hashing, digest, blake3: [stream, file] } = self;
        let finish = |tree: TreeHash, bytes| {
            let blake3 = hashing.blake3.then(|| tree.finish().ok_or(CopyError::ThreadLost)).transpose()?;
            Ok::<_, CopyError>(Checksums { blake3, digest: Some(digest.finish(bytes).into()) })
        };
        Ok((finish(stream, hashing.stream_bytes)?, finish(file, hashing.file_bytes)?))
    }
}
