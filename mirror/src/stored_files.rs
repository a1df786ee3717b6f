//! Tests the files of a replica in a directory, each only once, and finds the intact chain of a disk.

use crate::blocking;
use crate::directory::StoredChain;
use crate::directory::StoredDisk;
use crate::directory::StoredFile;
use sdm_client::Error;
use sdm_client::transfer::Hashing;
use sdm_client::transfer::SourceFile;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// How thoroughly a file is tested.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Depth {
    /// It exists, and has its length.
    Presence,
    Digest,
}

/// Why a disk of a point cannot be restored.
#[derive(Clone)]
pub struct Defect {
    pub class: Class,
    pub reason: Reason,
    pub message: String,
}

impl Defect {
    fn missing(message: String) -> Self {
        Self { class: Class::NotFound, reason: Reason::FileNotFound, message }
    }

    fn damaged(message: String) -> Self {
        Self { class: Class::Precondition, reason: Reason::HashMismatch, message }
    }
}

/// Called with a volume's id before its file is read. The result is dropped afterwards.
pub type OnReading = Box<dyn Fn(&str) -> Box<dyn Send> + Send + Sync>;

pub struct FileTests {
    on_reading: OnReading,
    /// The digests that were computed, by device and inode. A domain has many links of one file.
    digests: BTreeMap<(u64, u64), Result<[u8; 32], String>>,
    /// The files that have no digest in their manifest.
    pub unverified: BTreeSet<PathBuf>,
    /// The files that exist, but are too short or have another digest.
    pub damaged: BTreeSet<PathBuf>,
}

impl FileTests {
    pub fn new(on_reading: OnReading) -> Self {
        Self { on_reading, digests: BTreeMap::new(), unverified: BTreeSet::new(), damaged: BTreeSet::new() }
    }

    /// The first chain of the disk that passes. Otherwise the defect of the first complete chain, or of the first one.
    pub async fn intact_chain<'d>(
        &mut self,
        disk: &'d StoredDisk,
        depth: Depth,
    ) -> Result<Result<&'d StoredChain, Defect>, Error> {
        let mut missing = None;
        let mut damaged = None;
        for chain in &disk.chains {
            if let Some(defect) = self.first_defect(chain, Depth::Presence).await? {
                missing.get_or_insert(defect);
            } else if let Some(defect) = self.first_defect(chain, depth).await? {
                damaged.get_or_insert(defect);
            } else {
                return Ok(Ok(chain));
            }
        }
        Ok(Err(damaged.or(missing).unwrap_or_else(|| Defect::missing("no manifest has it".to_owned()))))
    }

    /// The defect of each disk of the point that has one.
    pub async fn defects<'d>(
        &mut self,
        disks: impl IntoIterator<Item = &'d StoredDisk>,
        depth: Depth,
    ) -> Result<Vec<(&'d Name, Defect)>, Error> {
        let mut defects = Vec::new();
        for disk in disks {
            if let Err(defect) = self.intact_chain(disk, depth).await? {
                defects.push((&disk.source, defect));
            }
        }
        Ok(defects)
    }

    async fn first_defect(&mut self, chain: &StoredChain, depth: Depth) -> Result<Option<Defect>, Error> {
        for file in &chain.files {
            if let Some(defect) = self.defect(file, depth).await? {
                return Ok(Some(defect));
            }
        }
        Ok(None)
    }

    pub async fn defect(&mut self, file: &StoredFile, depth: Depth) -> Result<Option<Defect>, Error> {
        let name = file.path.display();
        let path = file.path.clone();
        let found = match blocking(move || std::fs::metadata(path)).await? {
            Ok(found) => found,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Some(Defect::missing(format!("{name} is missing"))));
            }
            Err(error) => return Ok(Some(Defect::missing(format!("{name} cannot be read: {error}")))),
        };
        if let Some(bytes) = file.bytes.filter(|bytes| found.len() < *bytes) {
            self.damaged.insert(file.path.clone());
            return Ok(Some(Defect::missing(format!("{name} has only {} of its {bytes} bytes", found.len()))));
        }
        if depth == Depth::Presence {
            return Ok(None);
        }
        let Some(recorded) = file.digest else {
            self.unverified.insert(file.path.clone());
            return Ok(None);
        };
        let key = (found.dev(), found.ino());
        if !self.digests.contains_key(&key) {
            let digest = self.read_digest(file).await?;
            self.digests.insert(key, digest);
        }
        let message = match &self.digests[&key] {
            Ok(digest) if *digest == recorded.0 => return Ok(None),
            Ok(_) => format!("{name} does not have its recorded digest"),
            Err(cause) => cause.clone(),
        };
        self.damaged.insert(file.path.clone());
        Ok(Some(Defect::damaged(message)))
    }

    async fn read_digest(&self, file: &StoredFile) -> Result<Result<[u8; 32], String>, Error> {
        let _progress = (self.on_reading)(&file.volume);
        let path = file.path.clone();
        let hashed = blocking(move || SourceFile::open(&path)?.content_hash(Hashing::DigestOnly)).await?;
        Ok(hashed.map(|hash| *hash.file.digest.as_bytes()).map_err(|failure| failure.refusal.message.to_string()))
    }
}
