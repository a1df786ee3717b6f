//! The tree of a simulated file system: its current state, and the state that would survive a power failure.
//! `simulated` adds fault injection and the driver's calls.

use imbl::OrdMap;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use rustix::io::Errno;

use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryStat;

/// Granularity of holes.
pub(crate) const PAGE_BYTES: usize = 4096;

pub(crate) type NodeId = u64;
type Page = Arc<[u8]>;

pub(crate) const ROOT: NodeId = 0;

/// Content of a file: pages that were written, everything else is a hole.
#[derive(Debug, Clone, Default)]
pub(crate) struct Content {
    pub bytes: u64,
    /// Each sync clones it, so its clones share their nodes.
    pub pages: OrdMap<u64, Page>,
    /// Set for a LUN: what its holes read as.
    pub marker: Option<u8>,
    /// In place of a time of modification.
    writes: u64,
}

impl Content {
    pub fn read(&self, buffer: &mut [u8], offset: u64) -> usize {
        let left = usize::try_from(self.bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
        let length = buffer.len().min(left);
        let hole = [self.marker.unwrap_or(0); PAGE_BYTES];
        let mut done = 0;
        while done < length {
            let at = offset + done as u64;
            let (page, within) = (at / PAGE_BYTES as u64, (at % PAGE_BYTES as u64) as usize);
            let part = (PAGE_BYTES - within).min(length - done);
            match self.pages.get(&page) {
                Some(bytes) => buffer[done..done + part].copy_from_slice(&bytes[within..within + part]),
                None => buffer[done..done + part].copy_from_slice(&hole[..part]),
            }
            done += part;
        }
        length
    }

    pub fn write(&mut self, bytes: &[u8], offset: u64) {
        let mut done = 0;
        while done < bytes.len() {
            let at = offset + done as u64;
            let (page, within) = (at / PAGE_BYTES as u64, (at % PAGE_BYTES as u64) as usize);
            let part = (PAGE_BYTES - within).min(bytes.len() - done);
            let old =
                self.pages.get(&page).map_or_else(|| vec![self.marker.unwrap_or(0); PAGE_BYTES], |page| page.to_vec());
            let mut new = old;
            new[within..within + part].copy_from_slice(&bytes[done..done + part]);
            self.pages.insert(page, new.into());
            done += part;
        }
        self.writes += 1;
        self.bytes = self.bytes.max(offset + bytes.len() as u64);
    }

    /// Pages that a write would add.
    pub fn new_pages(&self, length: usize, offset: u64) -> u64 {
        if length == 0 {
            return 0;
        }
        let last = (offset + length as u64 - 1) / PAGE_BYTES as u64;
        let first = offset / PAGE_BYTES as u64;
        let held = self.pages.range(first..=last).count() as u64;
        last - first + 1 - held
    }
}

#[derive(Debug, Clone)]
pub(crate) enum Node {
    File(Content),
    Directory(BTreeMap<String, NodeId>),
    Special(EntryKind),
}

/// All nodes, as seen now and as last synced.
#[derive(Debug)]
pub(crate) struct Tree {
    nodes: BTreeMap<NodeId, Node>,
    durable: BTreeMap<NodeId, Node>,
    /// Pages that look clean and were never written: a sync of them failed.
    lost: BTreeMap<NodeId, BTreeSet<u64>>,
    next: NodeId,
}

/// A pseudo-random bit.
fn is_drawn(seed: u64, node: NodeId, page: u64) -> bool {
    let mixed = (seed ^ node.rotate_left(32) ^ page.rotate_left(16)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    mixed >> 63 == 1
}

pub(crate) fn errno(errno: Errno) -> io::Error {
    errno.into()
}

impl Tree {
    pub fn new() -> Self {
        let root = Node::Directory(BTreeMap::new());
        Self {
            nodes: BTreeMap::from([(ROOT, root.clone())]),
            durable: BTreeMap::from([(ROOT, root)]),
            lost: BTreeMap::new(),
            next: ROOT + 1,
        }
    }

    /// Forgets what was not synced.
    pub fn crash(&mut self) {
        self.empty_unreachable_directories();
        self.nodes = self.durable.clone();
        self.lost.clear();
    }

    /// Entries of an unreachable directory do not count as links, whatever it held at its last sync.
    fn empty_unreachable_directories(&mut self) {
        let mut reached = BTreeSet::from([ROOT]);
        let mut ahead = vec![ROOT];
        while let Some(id) = ahead.pop() {
            if let Some(Node::Directory(names)) = self.durable.get(&id) {
                ahead.extend(names.values().filter(|child| reached.insert(**child)));
            }
        }
        for (id, node) in &mut self.durable {
            if let (Node::Directory(names), false) = (node, reached.contains(id)) {
                names.clear();
            }
        }
    }

    /// Simulates a failed sync: the dirty pages stay in memory, look clean, and are never written.
    pub fn lose(&mut self, id: NodeId) -> io::Result<()> {
        let now = self.content(id)?;
        let durable = match self.durable.get(&id) {
            Some(Node::File(durable)) => durable.pages.clone(),
            _ => OrdMap::new(),
        };
        let lost: Vec<u64> =
            now.pages.iter().filter(|(page, bytes)| durable.get(*page) != Some(bytes)).map(|(page, _)| *page).collect();
        self.lost.entry(id).or_default().extend(lost);
        Ok(())
    }

    /// A file as the storage would have it after a sync: without the pages that were lost.
    pub fn beneath_cache(&self, id: NodeId) -> io::Result<Content> {
        let mut content = self.content(id)?.clone();
        for page in self.lost.get(&id).into_iter().flatten() {
            let durable = match self.durable.get(&id) {
                Some(Node::File(durable)) => durable.pages.get(page),
                _ => None,
            };
            match durable {
                Some(bytes) => content.pages.insert(*page, bytes.clone()),
                None => content.pages.remove(page),
            };
        }
        Ok(content)
    }

    /// Drops the cached pages of a synced file.
    pub fn drop_cache(&mut self, id: NodeId) -> io::Result<()> {
        let content = self.beneath_cache(id)?;
        *self.content_mut(id)? = content;
        self.lost.remove(&id);
        Ok(())
    }

    /// Writing to a lost page makes the entire page dirty again.
    pub fn write(&mut self, id: NodeId, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.content_mut(id)?.write(bytes, offset);
        if let (Some(lost), false) = (self.lost.get_mut(&id), bytes.is_empty()) {
            let pages = offset / PAGE_BYTES as u64..=(offset + bytes.len() as u64 - 1) / PAGE_BYTES as u64;
            lost.retain(|page| !pages.contains(page));
        }
        Ok(())
    }

    /// Zeroes whole pages, which share their memory.
    pub fn zero(&mut self, id: NodeId, range: Range<u64>) -> io::Result<()> {
        let (zeros, pages) =
            (Page::from([0; PAGE_BYTES]), range.start / PAGE_BYTES as u64..range.end / PAGE_BYTES as u64);
        self.content_mut(id)?.pages.extend(pages.clone().map(|page| (page, Arc::clone(&zeros))));
        if let Some(lost) = self.lost.get_mut(&id) {
            lost.retain(|page| !pages.contains(page));
        }
        Ok(())
    }

    /// Makes the pages that the seed selects durable, but no names.
    fn write_out_pages(&mut self, seed: u64) {
        for (id, node) in &self.nodes {
            let (Node::File(now), Some(Node::File(durable))) = (node, self.durable.get_mut(id)) else { continue };
            let mut grown = false;
            for (page, bytes) in &now.pages {
                if durable.pages.get(page) != Some(bytes) && is_drawn(seed, *id, *page) {
                    durable.pages.insert(*page, bytes.clone());
                    grown = true;
                }
            }
            if grown {
                durable.bytes = durable.bytes.max(now.bytes);
            }
        }
    }

    /// Makes the unsynced data that the seed selects durable: some file pages and, half of the time, all names.
    pub fn write_out_some(&mut self, seed: u64) {
        if seed.is_multiple_of(2) {
            self.write_out_names();
        }
        self.write_out_pages(seed);
    }

    /// Makes all names durable but not their contents, as a journal commit does.
    fn write_out_names(&mut self) {
        let directories: Vec<NodeId> =
            self.nodes.iter().filter(|(_, node)| matches!(node, Node::Directory(_))).map(|(id, _)| *id).collect();
        for id in directories {
            // The node exists, so this cannot fail.
            _ = self.sync(id);
        }
    }

    /// Makes a node's present state durable: a file's content, or a directory's names.
    pub fn sync(&mut self, id: NodeId) -> io::Result<()> {
        let mut node = self.nodes.get(&id).ok_or_else(|| errno(Errno::STALE))?.clone();
        if let Node::File(content) = &mut node {
            *content = self.beneath_cache(id)?;
        }
        if let Node::Directory(names) = &node {
            // A durable name whose node was never synced refers to an empty file or directory.
            for child in names.values() {
                if let (false, Some(found)) = (self.durable.contains_key(child), self.nodes.get(child)) {
                    let empty = match found {
                        Node::File(_) => Node::File(Content::default()),
                        Node::Directory(_) => Node::Directory(BTreeMap::new()),
                        Node::Special(kind) => Node::Special(*kind),
                    };
                    self.durable.insert(*child, empty);
                }
            }
        }
        self.durable.insert(id, node);
        Ok(())
    }

    pub fn node(&self, id: NodeId) -> io::Result<&Node> {
        self.nodes.get(&id).ok_or_else(|| errno(Errno::STALE))
    }

    pub fn content(&self, id: NodeId) -> io::Result<&Content> {
        match self.node(id)? {
            Node::File(content) => Ok(content),
            _ => Err(errno(Errno::STALE)),
        }
    }

    pub fn content_mut(&mut self, id: NodeId) -> io::Result<&mut Content> {
        match self.nodes.get_mut(&id) {
            Some(Node::File(content)) => Ok(content),
            _ => Err(errno(Errno::STALE)),
        }
    }

    pub fn directory(&self, id: NodeId) -> io::Result<&BTreeMap<String, NodeId>> {
        match self.node(id)? {
            Node::Directory(names) => Ok(names),
            Node::Special(EntryKind::SymbolicLink) => Err(errno(Errno::LOOP)),
            _ => Err(errno(Errno::NOTDIR)),
        }
    }

    fn directory_mut(&mut self, id: NodeId) -> io::Result<&mut BTreeMap<String, NodeId>> {
        self.directory(id)?;
        match self.nodes.get_mut(&id) {
            Some(Node::Directory(names)) => Ok(names),
            _ => Err(errno(Errno::NOTDIR)),
        }
    }

    /// Walks down plain names separated by slashes; an empty text is where it starts.
    pub fn walk(&self, from: NodeId, text: &str) -> io::Result<NodeId> {
        text.split('/')
            .filter(|name| !name.is_empty())
            .try_fold(from, |at, name| self.directory(at)?.get(name).copied().ok_or_else(|| errno(Errno::NOENT)))
    }

    pub fn add(&mut self, directory: NodeId, name: &str, node: Node) -> io::Result<NodeId> {
        if self.directory(directory)?.contains_key(name) {
            return Err(errno(Errno::EXIST));
        }
        let id = self.next;
        self.next += 1;
        self.nodes.insert(id, node);
        self.directory_mut(directory)?.insert(name.to_owned(), id);
        Ok(id)
    }

    pub fn link(&mut self, node: NodeId, directory: NodeId, name: &str) -> io::Result<()> {
        match self.directory_mut(directory)?.entry(name.to_owned()) {
            std::collections::btree_map::Entry::Occupied(_) => Err(errno(Errno::EXIST)),
            std::collections::btree_map::Entry::Vacant(entry) => {
                entry.insert(node);
                Ok(())
            }
        }
    }

    /// Takes a name away. A node without names stays: open handles still use it.
    pub fn remove(&mut self, directory: NodeId, name: &str, wanted: EntryKind) -> io::Result<()> {
        let id = self.directory(directory)?.get(name).copied().ok_or_else(|| errno(Errno::NOENT))?;
        match (self.node(id)?, wanted) {
            (Node::Directory(names), EntryKind::Directory) if !names.is_empty() => return Err(errno(Errno::NOTEMPTY)),
            (Node::Directory(_), EntryKind::Directory) => {}
            (Node::Directory(_), _) => return Err(errno(Errno::ISDIR)),
            (_, EntryKind::Directory) => return Err(errno(Errno::NOTDIR)),
            _ => {}
        }
        self.directory_mut(directory)?.remove(name);
        Ok(())
    }

    pub fn rename(&mut self, from: (NodeId, &str), to: (NodeId, &str)) -> io::Result<()> {
        let id = self.directory(from.0)?.get(from.1).copied().ok_or_else(|| errno(Errno::NOENT))?;
        if let Some(target) = self.directory(to.0)?.get(to.1).copied() {
            match (self.node(id)?, self.node(target)?) {
                (Node::Directory(_), Node::Directory(names)) if names.is_empty() => {}
                (Node::Directory(_), Node::Directory(_)) => return Err(errno(Errno::NOTEMPTY)),
                (Node::Directory(_), _) => return Err(errno(Errno::NOTDIR)),
                (_, Node::Directory(_)) => return Err(errno(Errno::ISDIR)),
                // Renaming between two links of one inode succeeds and does nothing.
                _ if target == id => return Ok(()),
                _ => {}
            }
        }
        self.directory_mut(from.0)?.remove(from.1);
        self.directory_mut(to.0)?.insert(to.1.to_owned(), id);
        Ok(())
    }

    pub fn stat(&self, id: NodeId) -> io::Result<EntryStat> {
        let (kind, bytes, pages) = match self.node(id)? {
            Node::File(content) => (EntryKind::File, content.bytes, content.pages.len()),
            Node::Directory(_) => (EntryKind::Directory, 0, 0),
            Node::Special(kind) => (*kind, 0, 0),
        };
        let names = self.nodes.values().map(|node| match node {
            Node::Directory(names) => names.values().filter(|child| **child == id).count() as u64,
            _ => 0,
        });
        // A file that was created later counts as newer.
        let modified = self.content(id).map_or(0, |content| (id << 20) + content.writes);
        Ok(EntryStat {
            kind,
            bytes,
            allocated_bytes: (pages * PAGE_BYTES) as u64,
            links: names.sum(),
            modified,
            ownership: Default::default(),
        })
    }

    /// Bytes that files take, without LUNs.
    pub fn used_bytes(&self) -> u64 {
        let pages = self.nodes.values().map(|node| match node {
            Node::File(content) if content.marker.is_none() => content.pages.len() as u64,
            _ => 0,
        });
        pages.sum::<u64>() * PAGE_BYTES as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_survives_power_cut_only_with_its_directory() -> io::Result<()> {
        for (is_removal_synced, links) in [(false, 2), (true, 1)] {
            let mut tree = Tree::new();
            let file = tree.add(ROOT, "file", Node::File(Content::default()))?;
            let directory = tree.add(ROOT, "directory", Node::Directory(BTreeMap::new()))?;
            tree.link(file, directory, "link")?;
            tree.write_out_names();
            tree.remove(directory, "link", EntryKind::File)?;
            tree.remove(ROOT, "directory", EntryKind::Directory)?;
            if is_removal_synced {
                tree.sync(ROOT)?;
            }
            tree.crash();
            assert_eq!(tree.stat(file)?.links, links);
        }
        Ok(())
    }
}
