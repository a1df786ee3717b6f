//! Gives the files of a replica a second name that never changes, so that mirroring tools copy only what is new.
//!
//! ```text
//! replicas/<replica>-<id>/<disk>/<volume>.<digest>.qcow2           a hard link of a frozen file
//!                                <hash>.vm.json                    the VM of one or more points
//!                                <point>.<placement>.replica.json  the manifest of one placement
//! ```
//! A name always refers to the same content, so attempts may add names in any order. A placement's manifest is added
//! after its files, and is removed when the placement is collected. A file is removed with the last manifest that lists it.

use crate::domain::file::small_files::whole_file::write_new;
use std::collections::BTreeSet;

use sdm_proto::order::MANIFEST_BYTES_MAX;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::Manifest;
use sdm_proto::order::ManifestFile;
use sdm_proto::order::STABLE_DIRECTORY;
use sdm_proto::order::stable_directory_name;
use sdm_proto::order::stable_file_name;
use sdm_proto::order::vm_file_name;
use uuid::Uuid;

use crate::domain::DomainError;
use crate::domain::error::Optional;
use crate::domain::file::DIRECTORY_MODE;
use crate::domain::file::formats::names::NEXT_MANIFEST;
use crate::domain::file::open::FileDomain;
use crate::domain::file::small_files::whole_file::read_text_up_to;
use crate::domain::file::small_files::whole_file::remove;
use crate::domain::file::small_files::whole_file::replace;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::StorageErrorKind;

/// `None` if the file is missing or is no manifest.
pub(crate) async fn read_manifest<D: DomainDriver>(
    driver: &D,
    path: &EntryPath,
) -> Result<Option<Manifest>, DomainError> {
    match read_text_up_to(driver, path, MANIFEST_BYTES_MAX).await {
        Ok(text) => Ok(serde_json::from_str(&text).ok()),
        Err(DomainError::Corrupt { .. }) => Ok(None),
        Err(error) if error.is_storage(StorageErrorKind::NotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

pub(super) fn encode(manifest: &Manifest) -> Result<Vec<u8>, DomainError> {
    serde_json::to_vec_pretty(manifest).map_err(|error| DomainError::corrupt(MANIFEST_FILE, error))
}

/// The stable names of one placement.
pub(crate) struct StableNames<'d, D> {
    domain: &'d FileDomain<D>,
    placement: Uuid,
    manifest: Manifest,
    /// From the directory of all replicas down to that of the disk.
    directories: [EntryPath; 3],
}

impl<'d, D: DomainDriver> StableNames<'d, D> {
    /// Reads the manifest in `directory`, where the placement is now. `None` if the placement is not a replica's.
    pub async fn read(
        domain: &'d FileDomain<D>,
        placement: Uuid,
        directory: &EntryPath,
    ) -> Result<Option<Self>, DomainError> {
        let manifest = read_manifest(domain.driver(), &directory.join(MANIFEST_FILE)?).await?;
        manifest.map(|manifest| Self::new(domain, placement, manifest)).transpose()
    }

    fn new(domain: &'d FileDomain<D>, placement: Uuid, manifest: Manifest) -> Result<Self, DomainError> {
        let all = EntryPath::parse(STABLE_DIRECTORY)?;
        let replica = all.join(&stable_directory_name(&manifest.replica, manifest.replica_id))?;
        let disk = replica.join(manifest.disk.as_str())?;
        Ok(Self { domain, placement, manifest, directories: [all, replica, disk] })
    }

    /// Finds the names of a placement whose own directory is lost. It lists the directories of all replicas.
    pub async fn search(domain: &'d FileDomain<D>, placement: Uuid) -> Result<Option<Self>, DomainError> {
        let driver = domain.driver();
        let mut directories = vec![(EntryPath::parse(STABLE_DIRECTORY)?, 0)];
        while let Some((directory, depth)) = directories.pop() {
            for entry in driver.list(&directory).await.optional()?.unwrap_or_default() {
                let Ok(path) = directory.join(&entry.name) else { continue };
                if entry.kind == EntryKind::Directory && depth < 2 {
                    directories.push((path, depth + 1));
                } else if placement_of_manifest(&entry.name) == Some(placement)
                    && let Some(mut manifest) = read_manifest(driver, &path).await?
                {
                    // The placement's own manifest ends with the leaf, which has no name.
                    manifest.files.extend(manifest.files.last().cloned());
                    return Self::new(domain, placement, manifest).map(Some);
                }
            }
        }
        Ok(None)
    }

    pub async fn of(domain: &'d FileDomain<D>, placement: Uuid) -> Result<Option<Self>, DomainError> {
        Self::read(domain, placement, &domain.placement(placement)?).await
    }

    fn directory(&self) -> &EntryPath {
        &self.directories[2]
    }

    /// A file without a digest may differ in each placement.
    fn name_of(&self, file: &ManifestFile) -> String {
        match &file.digest {
            Some(digest) => stable_file_name(&file.file, digest),
            None => format!("{}.{}.qcow2", file.file, self.placement),
        }
    }

    /// The names of the files that the placement's manifest lists.
    fn names(&self) -> BTreeSet<String> {
        self.frozen_files().iter().map(|file| self.name_of(file)).chain(vm_files(&self.manifest)).collect()
    }

    fn manifest_name(&self) -> Option<String> {
        Some(format!("{}.{}.{MANIFEST_FILE}", self.manifest.points.last()?.name, self.placement))
    }

    /// All but the empty leaf.
    fn frozen_files(&self) -> &[ManifestFile] {
        self.manifest.files.split_last().map(|(_, frozen)| frozen).unwrap_or_default()
    }

    /// The name of this placement's manifest while it is written. Readers skip names that start with a dot.
    fn staged_manifest(&self) -> Result<EntryPath, DomainError> {
        Ok(self.directory().join(&format!(".{}.json", self.placement))?)
    }

    /// The first name of a link that replaces another. No file is ever written under it.
    fn staged_link(&self) -> Result<EntryPath, DomainError> {
        Ok(self.directory().join(&format!(".{}.link", self.placement))?)
    }

    /// Durably adds the names of the published placement. Idempotent.
    pub async fn add(&self, vms: &[String]) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let Some(name) = self.manifest_name() else { return Ok(()) };
        let path = self.directory().join(&name)?;
        for directory in &self.directories {
            match driver.create_directory(directory, DIRECTORY_MODE).await {
                Err(error) if error.is(StorageErrorKind::AlreadyExists) => {}
                created => created?,
            }
        }
        let overlap = driver.overlap();
        // An earlier attempt may have created them without a sync.
        let root = EntryPath::root();
        let syncs = [&root, &self.directories[0], &self.directories[1]].map(|parent| driver.sync_directory(parent));
        let checks = self.frozen_files().iter().map(|file| self.is_linked(file)).collect();
        let (synced, are_linked) = overlap.both(overlap.all(syncs.into()), overlap.all(checks)).await;
        for synced in synced {
            synced?;
        }
        let mut files = Vec::new();
        for (file, is_linked) in self.frozen_files().iter().zip(are_linked) {
            let name = self.name_of(file);
            let linked = if is_linked? { Ok(()) } else { self.link(file.file, &name).await };
            match linked {
                Err(error)
                    if error.is_storage(StorageErrorKind::OtherFileSystem)
                        || error.is_storage(StorageErrorKind::TooManyLinks) =>
                {
                    tracing::warn!(replica = %self.manifest.replica, %error, "the replica's files get no stable names");
                    return Ok(());
                }
                linked => linked?,
            }
            files.push(ManifestFile { name: Some(name), ..file.clone() });
        }
        self.add_vms(vms).await?;
        driver.sync_directory(self.directory()).await?;
        replace(driver, &path, &self.staged_manifest()?, &encode(&Manifest { files, ..self.manifest.clone() })?)
            .await?;
        Ok(driver.sync_directory(self.directory()).await?)
    }

    async fn add_vms(&self, vms: &[String]) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let listed = vm_files(&self.manifest);
        for text in vms {
            let name = vm_file_name(text.as_bytes());
            let path = self.directory().join(&name)?;
            let is_intact = read_text_up_to(driver, &path, MANIFEST_BYTES_MAX).await.is_ok_and(|found| found == *text);
            if listed.contains(&name) && !is_intact {
                replace(driver, &path, &self.staged_manifest()?, text.as_bytes()).await?;
            }
        }
        Ok(())
    }

    /// The path of a stable name that the placement should have and lacks.
    pub async fn first_missing(&self) -> Result<Option<EntryPath>, DomainError> {
        // A file without a digest is being merged in place.
        if !self.manifest.has_stable_names || self.frozen_files().iter().any(|file| file.digest.is_none()) {
            return Ok(None);
        }
        for name in self.names().into_iter().chain(self.manifest_name()) {
            let path = self.directory().join(&name)?;
            if self.domain.driver().stat(&path).await.optional()?.flatten().is_none() {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    /// Makes the name lead to the placement's own file. Another attempt may have given it to its equal copy.
    async fn link(&self, volume: Uuid, name: &str) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let path = self.directory().join(name)?;
        let staged = self.staged_link()?;
        let own = self.domain.placement(self.placement)?.join(&volume.to_string())?;
        match driver.link(&own, &path).await {
            Err(error) if error.is(StorageErrorKind::AlreadyExists) => {}
            linked => return Ok(linked?),
        }
        remove(driver, &staged).await?;
        match driver.link(&own, &staged).await {
            // A retransmitted link can report EEXIST although it succeeded.
            Err(error) if error.is(StorageErrorKind::AlreadyExists) => {}
            linked => linked?,
        }
        driver.rename(&staged, &path).await?;
        // A rename between two links of one file leaves both.
        Ok(remove(driver, &staged).await?)
    }

    /// Whether the file's name leads to the placement's own file.
    async fn is_linked(&self, file: &ManifestFile) -> Result<bool, DomainError> {
        let driver = self.domain.driver();
        let own = self.domain.placement(self.placement)?.join(&file.file.to_string())?;
        let named = self.directory().join(&self.name_of(file))?;
        let (Some(first), Some(second)) = (driver.stat(&own).await?, driver.stat(&named).await?) else {
            return Ok(false);
        };
        Ok(first.links > 1
            && (first.links, first.bytes, first.modified) == (second.links, second.bytes, second.modified))
    }

    fn path_of(&self, volume: Uuid) -> Result<Option<EntryPath>, DomainError> {
        let file = self.frozen_files().iter().find(|file| file.file == volume);
        Ok(file.map(|file| self.directory().join(&self.name_of(file))).transpose()?)
    }

    pub async fn has_name(&self, volume: Uuid) -> Result<bool, DomainError> {
        let Some(path) = self.path_of(volume)? else { return Ok(false) };
        Ok(self.domain.driver().stat(&path).await?.is_some())
    }

    /// Leaves the point that ends with this file out of the manifest that `withdraw` writes.
    pub fn without_point(mut self, volume: Uuid) -> Self {
        self.manifest.points.retain(|point| point.file != volume);
        self
    }

    /// Durably removes the name and the digest of a file that is about to change in place.
    pub async fn withdraw(mut self, volume: Uuid) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let name = self.path_of(volume)?;
        for file in self.manifest.files.iter_mut().filter(|file| file.file == volume) {
            file.digest = None;
            file.bytes = None;
        }
        // Only this write needs space, so a full domain fails it while the name still exists.
        let directory = self.domain.placement(self.placement)?;
        let staged = directory.join(NEXT_MANIFEST)?;
        remove(driver, &staged).await?;
        write_new(driver, &staged, &encode(&self.manifest)?).await?;
        if let Some(path) = name
            && driver.unlink(&path).await.optional()?.is_some()
        {
            driver.sync_directory(self.directory()).await?;
        }
        driver.rename(&staged, &directory.join(MANIFEST_FILE)?).await?;
        Ok(driver.sync_directory(&directory).await?)
    }

    /// Gives a file that `withdraw` has left without a digest its new one, and adds the names. Idempotent.
    pub async fn publish(mut self, found: &ManifestFile, vms: &[String]) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let is_frozen = self.frozen_files().iter().any(|file| file.file == found.file);
        let interim_name = self.directory().join(&self.name_of(&ManifestFile { digest: None, ..found.clone() }))?;
        let withdrawn = self.manifest.files.iter_mut().find(|file| file.file == found.file && file.digest.is_none());
        if let Some(file) = withdrawn.filter(|_| is_frozen) {
            *file = found.clone();
            let directory = self.domain.placement(self.placement)?;
            let text = encode(&self.manifest)?;
            replace(driver, &directory.join(MANIFEST_FILE)?, &directory.join(NEXT_MANIFEST)?, &text).await?;
            driver.sync_directory(&directory).await?;
        }
        self.add(vms).await?;
        if is_frozen && found.digest.is_some() {
            remove(driver, &interim_name).await?;
        }
        Ok(())
    }

    /// Removes the names that no published placement has, after this one was renamed for its deletion. Idempotent.
    ///
    /// That includes the names of the earlier placements which a worker of release 0.3 has collected. Any other placement
    /// that is absent may return, and its names may be the last links of its files.
    pub async fn remove(&self) -> Result<(), DomainError> {
        let kept = self.remove_unused(self.names()).await?;
        // Two concurrent deletions each keep the names in the other's manifest. The later one finds both manifests gone.
        if !kept.is_empty() {
            self.remove_unused(kept).await?;
        }
        self.remove_empty_directories().await
    }

    /// Removes these names and then the placement's manifest. Returns the names that another manifest keeps.
    async fn remove_unused(&self, mut unused: BTreeSet<String>) -> Result<BTreeSet<String>, DomainError> {
        let driver = self.domain.driver();
        let entries = driver.list(self.directory()).await.optional()?.unwrap_or_default();
        let mut used = BTreeSet::new();
        let mut stale_manifests = Vec::new();
        for entry in &entries {
            let Some(placement) = placement_of_manifest(&entry.name) else { continue };
            let path = self.directory().join(&entry.name)?;
            let published = self.domain.placement(placement)?;
            let manifest = read_manifest(driver, &path).await?;
            let names = manifest.as_ref().map(listed_names).unwrap_or_default();
            let is_past = placement == self.placement || manifest.as_ref().is_none_or(|other| self.succeeds(other));
            if is_past && driver.stat(&published).await?.is_none() {
                unused.extend(names);
                stale_manifests.push(path);
                continue;
            }
            used.extend(names);
            // The placement's own manifest counts too, because this copy of it may be damaged.
            if let Some(other) = Self::read(self.domain, placement, &published).await? {
                used.extend(other.names());
            }
        }
        // A manifest is removed after its files, so that a retry still finds them.
        for name in unused.difference(&used) {
            remove(driver, &self.directory().join(name)?).await?;
        }
        driver.sync_directory(self.directory()).await.optional()?;
        for path in stale_manifests.iter().chain([&self.staged_manifest()?, &self.staged_link()?]) {
            remove(driver, path).await?;
        }
        driver.sync_directory(self.directory()).await.optional()?;
        Ok(&unused & &used)
    }

    /// Whether the other manifest is an earlier one of this chain. A sync adds a point, and a merge removes a file.
    fn succeeds(&self, other: &Manifest) -> bool {
        let by_files = self.frozen_files().len().cmp(&other.files.len());
        let is_earlier = other.compare_last_point(&self.manifest).then(by_files).is_lt();
        is_earlier && other.files.iter().any(|theirs| self.frozen_files().iter().any(|own| own.file == theirs.file))
    }

    /// The directory of all replicas stays, because another replica may be adding its own.
    async fn remove_empty_directories(&self) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let [all, replica, disk] = &self.directories;
        for (directory, parent) in [(disk, replica), (replica, all)] {
            match driver.remove_directory(directory).await.optional() {
                Err(error) if error.is_storage(StorageErrorKind::NotEmpty) => return Ok(()),
                removed => _ = removed?,
            }
            driver.sync_directory(parent).await.optional()?;
        }
        Ok(())
    }
}

fn vm_files(manifest: &Manifest) -> Vec<String> {
    manifest.points.iter().filter_map(|point| point.vm_file.clone()).collect()
}

/// The files that a manifest with stable names lists.
fn listed_names(manifest: &Manifest) -> Vec<String> {
    manifest.files.iter().filter_map(|file| file.name.clone()).chain(vm_files(manifest)).collect()
}

fn placement_of_manifest(name: &str) -> Option<Uuid> {
    let (_point, placement) = name.strip_suffix(MANIFEST_FILE)?.strip_suffix('.')?.rsplit_once('.')?;
    placement.parse().ok()
}
