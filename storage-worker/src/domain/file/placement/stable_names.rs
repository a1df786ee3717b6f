//! Gives the files of a replica a second name that never changes, so that mirroring tools copy only what is new.
//!
//! ```text
//! replicas/<replica>-<id>/<disk>/<volume>.<digest>.qcow2           a hard link of a frozen file
//!                                <point>.<placement>.replica.json  the manifest of one placement
//! ```
//! A name always refers to the same content, so attempts may add names in any order. A placement's manifest is added
//! after its files, and is removed when the placement is collected. A file is removed with the last manifest that lists it.

use std::collections::BTreeSet;

use sdm_proto::human::hex;
use sdm_proto::order::MANIFEST_BYTES_MAX;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::Manifest;
use sdm_proto::order::ManifestFile;
use sdm_proto::order::STABLE_DIRECTORY;
use sdm_proto::order::stable_directory_name;
use uuid::Uuid;

use crate::domain::DomainError;
use crate::domain::error::Optional;
use crate::domain::file::DIRECTORY_MODE;
use crate::domain::file::formats::names::NEXT_MANIFEST;
use crate::domain::file::open::FileDomain;
use crate::domain::file::small_files::whole_file::read_text_up_to;
use crate::domain::file::small_files::whole_file::remove;
use crate::domain::file::small_files::whole_file::replace;
use crate::driver::DomainDriver;
use crate::driver::EntryPath;
use crate::driver::StorageErrorKind;

/// The bytes of a digest that a name has. They only tell the versions of one volume apart.
const NAME_DIGEST_BYTES: usize = 8;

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
        let Some(manifest) = manifest else { return Ok(None) };
        let all = EntryPath::parse(STABLE_DIRECTORY)?;
        let replica = all.join(&stable_directory_name(&manifest.replica, manifest.replica_id))?;
        let disk = replica.join(manifest.disk.as_str())?;
        Ok(Some(Self { domain, placement, manifest, directories: [all, replica, disk] }))
    }

    pub async fn of(domain: &'d FileDomain<D>, placement: Uuid) -> Result<Option<Self>, DomainError> {
        Self::read(domain, placement, &domain.placement(placement)?).await
    }

    fn directory(&self) -> &EntryPath {
        &self.directories[2]
    }

    /// A file without a digest may differ in each placement.
    fn name_of(&self, file: &ManifestFile) -> String {
        let version =
            file.digest.map_or_else(|| self.placement.to_string(), |digest| hex(&digest.0[..NAME_DIGEST_BYTES]));
        format!("{}.{version}.qcow2", file.file)
    }

    /// All but the empty leaf.
    fn frozen_files(&self) -> &[ManifestFile] {
        self.manifest.files.split_last().map(|(_, frozen)| frozen).unwrap_or_default()
    }

    /// The name of this placement's manifest while it is written. Readers skip names that start with a dot.
    fn staged_manifest(&self) -> Result<EntryPath, DomainError> {
        Ok(self.directory().join(&format!(".{}.json", self.placement))?)
    }

    /// The first name of a new link. No file is ever written under it.
    fn staged_link(&self) -> Result<EntryPath, DomainError> {
        Ok(self.directory().join(&format!(".{}.link", self.placement))?)
    }

    /// Durably adds the names of the published placement. Idempotent.
    pub async fn add(&self) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let Some(point) = self.manifest.points.last() else { return Ok(()) };
        let mut parent = EntryPath::root();
        for directory in &self.directories {
            match driver.create_directory(directory, DIRECTORY_MODE).await {
                Err(error) if error.is(StorageErrorKind::AlreadyExists) => {}
                created => created?,
            }
            // An earlier attempt may have created it without a sync.
            driver.sync_directory(&parent).await?;
            parent = directory.clone();
        }
        let mut files = Vec::new();
        for file in self.frozen_files() {
            let name = self.name_of(file);
            match self.link(file.file, &name).await {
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
        driver.sync_directory(self.directory()).await?;
        let path = self.directory().join(&format!("{}.{}.{MANIFEST_FILE}", point.name, self.placement))?;
        replace(driver, &path, &self.staged_manifest()?, &encode(&Manifest { files, ..self.manifest.clone() })?)
            .await?;
        Ok(driver.sync_directory(self.directory()).await?)
    }

    /// Makes the name lead to the placement's own file. Another attempt may have given it to its equal copy.
    async fn link(&self, volume: Uuid, name: &str) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let path = self.directory().join(name)?;
        let staged = self.staged_link()?;
        let own = self.domain.placement(self.placement)?.join(&volume.to_string())?;
        if self.is_same_file(&own, &path).await? {
            return Ok(());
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

    async fn is_same_file(&self, first: &EntryPath, second: &EntryPath) -> Result<bool, DomainError> {
        let driver = self.domain.driver();
        let (Some(first), Some(second)) = (driver.stat(first).await?, driver.stat(second).await?) else {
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

    /// Durably removes the name and the digest of a file that is about to change in place.
    pub async fn withdraw(mut self, volume: Uuid) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        if let Some(path) = self.path_of(volume)?
            && driver.unlink(&path).await.optional()?.is_some()
        {
            driver.sync_directory(self.directory()).await?;
        }
        for file in self.manifest.files.iter_mut().filter(|file| file.file == volume) {
            file.digest = None;
            file.bytes = None;
        }
        let directory = self.domain.placement(self.placement)?;
        replace(driver, &directory.join(MANIFEST_FILE)?, &directory.join(NEXT_MANIFEST)?, &encode(&self.manifest)?)
            .await?;
        Ok(driver.sync_directory(&directory).await?)
    }

    /// Removes the names that no published placement has, after this one was renamed for its deletion. Idempotent.
    ///
    /// That includes the names of placements which a worker of release 0.3 has collected.
    pub async fn remove(&self) -> Result<(), DomainError> {
        let driver = self.domain.driver();
        let entries = driver.list(self.directory()).await.optional()?.unwrap_or_default();
        let mut unused: BTreeSet<String> = self.frozen_files().iter().map(|file| self.name_of(file)).collect();
        let mut used = BTreeSet::new();
        let mut stale_manifests = Vec::new();
        for entry in &entries {
            let Some(placement) = placement_of_manifest(&entry.name) else { continue };
            let path = self.directory().join(&entry.name)?;
            let published = self.domain.placement(placement)?;
            let files = read_manifest(driver, &path).await?.map(|manifest| manifest.files).unwrap_or_default();
            let names = files.into_iter().filter_map(|file| file.name);
            if driver.stat(&published).await?.is_none() {
                unused.extend(names);
                stale_manifests.push(path);
                continue;
            }
            used.extend(names);
            // The placement's own manifest counts too, because this copy of it may be damaged.
            if let Some(other) = Self::read(self.domain, placement, &published).await? {
                used.extend(other.frozen_files().iter().map(|file| other.name_of(file)));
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
        self.remove_empty_directories().await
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

fn placement_of_manifest(name: &str) -> Option<Uuid> {
    let (_point, placement) = name.strip_suffix(MANIFEST_FILE)?.strip_suffix('.')?.rsplit_once('.')?;
    placement.parse().ok()
}
