//! A minimal simulated storage: directories hold files, files hold blocks, and each block holds the number of the write
//! that filled it. Guest data follows from the files alone, without the catalog.

use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::token::Token;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::domain_catalog::DomainCatalog;
use std::collections::BTreeMap;

/// Bytes of a block; all sizes are whole numbers of them.
pub const BLOCK: u64 = 1 << 20;

/// Number of the write that filled a block; 0: zeroes were written.
pub type Write = u64;

/// Blocks by number. What is not there is a hole.
pub type Blocks = BTreeMap<u64, Write>;

#[derive(Clone, Debug, PartialEq)]
pub struct File {
    pub format: Format,
    /// What a guest sees, in bytes.
    pub size: u64,
    /// The backing file, in the same directory.
    pub backing: Option<VolumeId>,
    pub blocks: Blocks,
}

/// A directory that is published or still being built.
#[derive(Clone, Debug, PartialEq)]
pub struct Directory {
    /// What its mark says.
    pub creator: Token,
    pub txn: TxnId,
    /// File numbers. Two directories may link the same file.
    pub files: BTreeMap<VolumeId, usize>,
    /// The metadata stored beside the files.
    pub words: String,
}

/// A domain's directory.
#[derive(Clone, Debug, Default)]
pub struct Place {
    pub name: String,
    /// Set while no cluster has it.
    pub given_up: Option<DomainCatalog>,
    pub dirs: BTreeMap<String, Directory>,
}

#[derive(Clone, Debug, Default)]
pub struct Storage {
    pub files: Vec<File>,
    pub domains: BTreeMap<DomainId, Place>,
}

/// A call that failed.
pub type Broken = &'static str;

impl Storage {
    /// Opens a domain that this cluster owns.
    pub fn open(&mut self, id: DomainId) -> Result<&mut Place, Broken> {
        self.domains.get_mut(&id).filter(|place| place.given_up.is_none()).ok_or("this is not our domain")
    }

    pub fn dir(&self, domain: DomainId, name: &str) -> Option<&Directory> {
        self.domains.get(&domain)?.dirs.get(name)
    }

    pub fn add(&mut self, file: File) -> usize {
        self.files.push(file);
        self.files.len() - 1
    }

    /// Counts the directories that link a file.
    pub fn links(&self, file: usize) -> usize {
        let dirs = self.domains.values().flat_map(|place| place.dirs.values());
        dirs.flat_map(|dir| dir.files.values()).filter(|number| **number == file).count()
    }

    pub fn file(&self, domain: DomainId, dir: &str, volume: VolumeId) -> Option<&File> {
        self.files.get(*self.dir(domain, dir)?.files.get(&volume)?)
    }

    /// What a guest sees through a volume: holes and zeroes are the same to it. None where a file is missing.
    pub fn seen(&self, domain: DomainId, dir: &str, volume: VolumeId) -> Option<Blocks> {
        let top = self.file(domain, dir, volume)?;
        let mut seen = Blocks::new();
        for block in 0..top.size / BLOCK {
            let write = self.block(domain, dir, top, block)?;
            if write != 0 {
                seen.insert(block, write);
            }
        }
        Some(seen)
    }

    fn block(&self, domain: DomainId, dir: &str, top: &File, block: u64) -> Option<Write> {
        let mut file = top;
        loop {
            if block >= file.size / BLOCK {
                return Some(0);
            }
            if let Some(write) = file.blocks.get(&block) {
                return Some(*write);
            }
            let Some(beneath) = file.backing else { return Some(0) };
            file = self.file(domain, dir, beneath)?;
        }
    }

    /// BLAKE3 of a file, as far as it can differ.
    pub fn hash(&self, file: &File) -> [u8; 32] {
        *blake3::hash(format!("{file:?}").as_bytes()).as_bytes()
    }

    /// Merges the blocks of `layers`. A block stays a hole only if it is a hole in every layer.
    pub fn flattened(&self, layers: &[&File]) -> Blocks {
        let last = layers.iter().map(|file| file.size / BLOCK).max().unwrap_or_default();
        let mut blocks = Blocks::new();
        for block in 0..last {
            for file in layers.iter().rev() {
                if block >= file.size / BLOCK {
                    // Backing data is not visible past the end of a layer.
                    blocks.insert(block, 0);
                    break;
                }
                match file.blocks.get(&block) {
                    Some(write) => _ = blocks.insert(block, *write),
                    None if file.format == Format::Raw => _ = blocks.insert(block, 0),
                    None => continue,
                }
                break;
            }
        }
        blocks
    }
}
