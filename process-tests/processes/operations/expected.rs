//! The expected state of a disk.

use std::path::PathBuf;

#[derive(Debug, Clone)]
pub struct Expected {
    /// Domain number: 0, 1 or `SPARE`.
    pub domain: usize,
    /// Format of the leaf: raw or qcow2.
    pub format: &'static str,
    /// What a guest sees, in bytes.
    pub size: u64,
    /// A raw file with that content.
    pub content: PathBuf,
    /// Its snapshots, oldest first.
    pub snapshots: Vec<Frozen>,
    /// Volumes of its chain, the leaf among them.
    pub layers: usize,
    pub template: bool,
    pub description: String,
    /// Whether its leaf is preallocated.
    pub preallocated: bool,
    /// Whether all its volumes may be used.
    pub legal: bool,
    /// Whether the disk is attached to a host.
    pub attached: bool,
    /// Whether its directory has the manifest of a replica.
    pub has_manifest: bool,
}

/// A snapshot.
#[derive(Debug, Clone)]
pub struct Frozen {
    pub name: String,
    /// A raw file with the snapshot's content.
    pub content: PathBuf,
}

impl Expected {
    /// A disk of one volume.
    pub fn plain(domain: usize, format: &'static str, size: u64, content: PathBuf) -> Self {
        Self {
            domain,
            format,
            size,
            content,
            snapshots: Vec::new(),
            layers: 1,
            template: false,
            description: String::new(),
            preallocated: false,
            legal: true,
            attached: false,
            has_manifest: false,
        }
    }
}
