//! Two test domains, their disks, and the model of their expected state.

use super::Expected;
use super::Operation;
use super::agreement::Unchanged;
use super::block_spare::BlockSpare;
use super::expected::Frozen;
use super::gone_worker::GoneWorker;
use super::replica::ExpectedReplica;
use super::spare::InTrash;
use super::spare::SPARE;
use super::spare::Spare;
use super::vm::ExpectedVm;
use crate::luns::FoundDomain;
use crate::luns::Kind;
use sdm_demo_support::Process;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_processes::Scratch;
use sdm_test_processes::text;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;

/// Size of a disk unless a test says otherwise. Small: what matters is the number of operations.
pub const DISK_BYTES: u64 = 8 << 20;

/// The extents of a block domain. It holds the disks of one operation.
const BLOCK_DOMAIN_MIB: u64 = 48;

/// The domains and their disks.
pub struct World {
    /// A command runner for all members.
    pub sdm: Sdm,
    /// The worker at which guests run.
    pub host: &'static str,
    /// Name and directory or LUN of each domain.
    pub domains: [(String, PathBuf); 2],
    kinds: [Kind; 2],
    /// The file domain in which guests write to the disks of block domains, because these hosts have no mapper.
    pub(super) guest_domain: String,
    /// Whether the disk that is being prepared is in that domain.
    pub(super) is_in_guest_domain: bool,
    /// The expected disks of both domains, by name.
    pub model: BTreeMap<String, Expected>,
    /// The target of domain operations.
    pub spare: Option<Spare>,
    /// The target of operations on a block domain.
    pub(super) block_spare: Option<BlockSpare>,
    pub(super) replica: Option<ExpectedReplica>,
    pub(super) vm: Option<ExpectedVm>,
    /// The disks that earlier operations left for the current one, which must not change them.
    bystanders: BTreeSet<String>,
    /// Deleted disks that are kept, by name.
    pub trash: BTreeMap<String, InTrash>,
    /// Whether the current operation has lowered the setting `commit_size_min`.
    pub(super) has_small_commits: bool,
    /// The last plan of a collection.
    pub plan: String,
    /// The lost worker, for worker operations.
    pub gone: Option<GoneWorker>,
    pub(super) another_worker: Box<dyn Fn(&str) -> Process>,
    /// Caches the completed comparisons, with the state of the files at that time.
    pub(super) compared: RefCell<BTreeSet<(String, Vec<Unchanged>)>>,
    scratch: Scratch,
    files: u32,
}

impl World {
    /// Two new file domains of this cluster.
    #[track_caller]
    pub fn new(cluster: &Cluster, name: &str) -> Self {
        Self::with_kinds(cluster, name, [Kind::File; 2])
    }

    /// Two new domains of this cluster.
    #[track_caller]
    pub fn with_kinds(cluster: &Cluster, name: &str, kinds: [Kind; 2]) -> Self {
        let domain = |suffix: &str, kind: Kind| {
            let name = format!("{name}-{suffix}");
            let path = kind.make_domain(cluster, &name, BLOCK_DOMAIN_MIB);
            cluster.await_reach(&name, &["host-1"]);
            (name, path)
        };
        let domains = [domain("1", kinds[0]), domain("2", kinds[1])];
        let guest_domain = if kinds[0] == Kind::Block { domain("guests", Kind::File).0 } else { String::new() };
        let (sdm, scratch) = (cluster.sdm(), Scratch::new("content"));
        Self {
            sdm,
            host: "host-1",
            domains,
            kinds,
            guest_domain,
            is_in_guest_domain: false,
            model: BTreeMap::new(),
            spare: None,
            block_spare: None,
            replica: None,
            vm: None,
            bystanders: BTreeSet::new(),
            trash: BTreeMap::new(),
            has_small_commits: false,
            plan: String::new(),
            gone: None,
            another_worker: Box::new(cluster.another_worker()),
            compared: RefCell::default(),
            scratch,
            files: 0,
        }
    }

    /// A domain's name.
    pub fn domain(&self, number: usize) -> &str {
        &self.domains[number].0
    }

    /// A domain's kind. The spare one is a file domain.
    pub fn kind(&self, number: usize) -> Kind {
        self.kinds.get(number).copied().unwrap_or(Kind::File)
    }

    /// The names of all domains that can be reached.
    pub fn domain_names(&self) -> Vec<String> {
        let names = self.catalogued().into_iter().map(|(_, name, _)| name);
        names.chain(Some(self.guest_domain.clone()).filter(|name| !name.is_empty())).collect()
    }

    /// Whether the operation can run in these kinds of domain, and does not merely repeat what other kinds cover.
    pub fn runs(&self, operation: &Operation) -> bool {
        match self.kinds {
            [Kind::File, Kind::File] => true,
            [Kind::Block, Kind::Block] => operation.is_of_stopped_disks(),
            [Kind::File, Kind::Block] | [Kind::Block, Kind::File] => operation.is_between_domains(),
        }
    }

    /// Creates what the operation needs. Block domains are emptied first, so that every operation reuses extents. File
    /// domains keep only the disks of the previous operation, because each check runs `qemu-img` on every volume.
    #[track_caller]
    pub fn prepare(&mut self, operation: &Operation, disk: &str) {
        if std::mem::take(&mut self.has_small_commits) {
            self.sdm.done(&["settings", "reset", "commit_size_min"]);
        }
        self.remove_vm();
        self.remove_replica();
        self.block_spare = None;
        if self.kinds.contains(&Kind::Block) {
            self.empty_domains();
        } else {
            self.replace_bystanders();
        }
        (operation.prepare)(self, disk);
    }

    #[track_caller]
    fn replace_bystanders(&mut self) {
        if !self.bystanders.is_empty() {
            self.delete_disks(Vec::from_iter(self.bystanders.clone()));
            self.collect_garbage();
        }
        let outside_spare = self.model.iter().filter(|(_, disk)| disk.domain != SPARE);
        self.bystanders = outside_spare.map(|(name, _)| name.clone()).collect();
    }

    #[track_caller]
    fn delete_disks(&mut self, mut names: Vec<String>) {
        // A template cannot be deleted before its clones.
        names.sort_by_key(|name| self.model[name].template);
        for name in names {
            if self.model[&name].attached {
                self.sdm.done(&["disk", "detach", &name]);
            }
            self.sdm.done(&["disk", "delete", &name]);
            self.model.remove(&name);
        }
    }

    #[track_caller]
    fn empty_domains(&mut self) {
        self.delete_disks(self.model.keys().cloned().collect());
        for kept in std::mem::take(&mut self.trash).into_values() {
            self.sdm.done(&["gc", "trash", "purge", &kept.id]);
        }
        self.collect_garbage();
        for ((_, lun), _) in self.domains.iter().zip(self.kinds).filter(|(_, kind)| *kind == Kind::Block) {
            FoundDomain::read(lun).fill_free_extents();
        }
    }

    /// Creates a directory.
    pub fn dir(&self, name: &str) -> PathBuf {
        self.scratch.dir(name)
    }

    /// The path of the directory with this name.
    pub fn dir_of(&self, name: &str) -> PathBuf {
        self.scratch.join(name)
    }

    /// The import or export file of a disk.
    pub fn file_of(&self, disk: &str) -> PathBuf {
        self.scratch.join(&format!("{disk}.img"))
    }

    /// Returns a unique number.
    pub fn number(&mut self) -> u32 {
        self.files += 1;
        self.files
    }

    /// A new file for content.
    pub fn new_file(&mut self) -> PathBuf {
        let number = self.number();
        self.scratch.join(&format!("content-{number}"))
    }

    /// A new, empty content of this size.
    pub fn zeros(&mut self, bytes: u64) -> PathBuf {
        let path = self.new_file();
        let file = File::create_new(&path).expect("the file is new");
        file.set_len(bytes).expect("it gets its size");
        path
    }

    /// A copy of some content, to be changed.
    pub fn copy_of(&mut self, content: &Path) -> PathBuf {
        let path = self.new_file();
        std::fs::copy(content, &path).expect("content can be copied");
        path
    }

    /// Gives the disk a private copy of its expected content, and returns the path.
    pub fn own_content(&mut self, disk: &str) -> PathBuf {
        let copy = self.copy_of(&self.model[disk].content.clone());
        self.expected(disk).content.clone_from(&copy);
        copy
    }

    /// The expected state of a disk.
    #[track_caller]
    pub fn expected(&mut self, disk: &str) -> &mut Expected {
        self.model.get_mut(disk).unwrap_or_else(|| panic!("the model has no disk {disk}"))
    }

    /// Makes an empty disk in the first domain.
    #[track_caller]
    pub fn create(&mut self, disk: &str, format: &'static str) {
        self.create_in(0, disk, format);
    }

    /// Makes an empty disk in a domain.
    #[track_caller]
    pub fn create_in(&mut self, number: usize, disk: &str, format: &'static str) {
        let size = DISK_BYTES.to_string();
        let domain = if number == SPARE { self.spare().name.clone() } else { self.current_domain(number) };
        self.sdm.done(&["disk", "create", disk, "--domain", &domain, "--size", &size, "--format", format]);
        let content = self.zeros(DISK_BYTES);
        self.model.insert(disk.to_owned(), Expected::plain(number, format, DISK_BYTES, content));
    }

    /// Makes an empty raw disk whose blocks are all allocated.
    #[track_caller]
    pub fn create_preallocated(&mut self, disk: &str) {
        let size = DISK_BYTES.to_string();
        let domain = self.current_domain(0);
        self.sdm.done(&["disk", "create", disk, "--domain", &domain, "--size", &size, "--preallocate"]);
        let content = self.zeros(DISK_BYTES);
        let expected = Expected { preallocated: true, ..Expected::plain(0, "raw", DISK_BYTES, content) };
        self.model.insert(disk.to_owned(), expected);
    }

    /// Makes a disk into which a guest has written.
    #[track_caller]
    pub fn written(&mut self, disk: &str, format: &'static str) {
        self.with_guest(disk, |world| {
            world.create(disk, format);
            world.guest_writes_all(disk, &[(0, 512, 0x11), (3000, 300, 0x22)]);
        });
    }

    /// Takes a snapshot.
    #[track_caller]
    pub fn snapshot(&mut self, disk: &str, name: &str) {
        self.sdm.done(&["snapshot", "create", disk, name]);
        self.has_snapshot(disk, name);
    }

    /// Updates only the model: adds a snapshot of the disk's current content.
    pub fn has_snapshot(&mut self, disk: &str, name: &str) {
        let expected = self.expected(disk);
        let frozen = Frozen { name: name.to_owned(), content: expected.content.clone() };
        expected.snapshots.push(frozen);
        expected.layers += 1;
        expected.format = "qcow2";
        expected.preallocated = false;
    }

    /// Updates only the model: reverts the disk to its first snapshot, and discards the newer ones.
    pub fn is_reverted(&mut self, disk: &str) {
        let disk = self.expected(disk);
        disk.snapshots.truncate(1);
        disk.layers = 2;
        disk.content = disk.snapshots[0].content.clone();
    }

    /// Makes a template of a disk, under this name.
    #[track_caller]
    pub fn template(&mut self, disk: &str, name: &str) {
        self.sdm.done(&["template", "make", disk, name]);
        self.has_copy(disk, name);
        self.expected(name).template = true;
    }

    /// Updates only the model: adds a single-volume copy of the disk in the same domain.
    pub fn has_copy(&mut self, disk: &str, name: &str) {
        let Expected { domain, format, size, content, .. } = self.model[disk].clone();
        self.model.insert(name.to_owned(), Expected::plain(domain, format, size, content));
    }

    /// Updates only the model: adds a linked clone of the disk.
    pub fn has_linked_clone(&mut self, disk: &str, name: &str) {
        self.has_copy(disk, name);
        let layers = self.model[disk].layers;
        let clone = self.expected(name);
        clone.format = "qcow2";
        clone.layers = layers + 1;
    }

    /// Updates only the model: grows the disk.
    pub fn has_grown(&mut self, disk: &str, bytes: u64) {
        let content = self.own_content(disk);
        File::options().write(true).open(content).and_then(|file| file.set_len(bytes)).expect("the file grows");
        self.expected(disk).size = bytes;
    }

    /// A path as an argument.
    pub fn text(path: &Path) -> &str {
        text(path)
    }
}
