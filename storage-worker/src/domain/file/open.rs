//! Opens an existing domain: resolves its path once, and verifies its identity through that descriptor.

use std::path::Path;
use std::sync::Arc;

use uuid::Uuid;

use crate::domain::error::Optional;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::Mount;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::lease::format::Geometry;
use sdm_host_io::order::DomainReport;
use sdm_proto::location::DomainRoot;

use super::FILE_MODE;
use super::formats::identity::DomainIdentity;
use super::formats::metadata::DomainMetadata;
use super::formats::metadata::value;
use super::formats::names::MARK;
use super::lifecycle::attach::is_ours;
use super::ovirt::checks::require_attachable;
use super::small_files::whole_file::read_text;
use crate::domain::DomainError;

/// The file whose group and mode new files get. It is never replaced, and vdsm gives it the mode of volumes, which
/// `metadata` does not have.
const OWNERSHIP_MODEL: &str = "dom_md/inbox";

/// A domain whose identity has been verified. All access is relative to its directory.
#[derive(Debug)]
pub struct FileDomain<D> {
    driver: D,
    root: DomainRoot,
    former_pools: Vec<Uuid>,
    geometry: Option<Geometry>,
    version: u32,
}

impl<D: DomainDriver> FileDomain<D> {
    /// Opens the domain's directory, and verifies its pool, cluster and epoch.
    pub async fn open<S>(storage: &S, root: &DomainRoot) -> Result<Self, DomainError>
    where
        S: Storage<Driver = D>,
    {
        let (domain, owner) = Self::find(storage, root).await?;
        owner.require(root)?;
        Ok(domain)
    }

    /// Like `open`, but also accepts a domain that may be attached. An attach needs the domain lease before it claims
    /// one. Its checks come first, because this cluster's hosts then join the lockspace.
    pub(crate) async fn open_ours_or_free<S>(
        storage: &S,
        root: &DomainRoot,
        from_pool: Option<Uuid>,
    ) -> Result<Self, DomainError>
    where
        S: Storage<Driver = D>,
    {
        let (domain, owner) = Self::find(storage, root).await?;
        if owner.metadata.domain == root.domain && owner.identity.as_ref().is_none_or(|mark| mark.released) {
            require_attachable(&domain, from_pool).await?;
        } else if !is_ours(&owner, root) {
            owner.require(root)?;
        }
        Ok(domain)
    }

    /// Opens the domain's directory and reads its owner without verifying it.
    pub(crate) async fn find<S>(storage: &S, root: &DomainRoot) -> Result<(Self, Owner), DomainError>
    where
        S: Storage<Driver = D>,
    {
        let path = open_path(storage, root.path()).await?;
        let missing = || DomainError::DomainMissing { path: root.path().to_owned(), domain: root.domain };
        let directory = EntryPath::root().join(&root.domain.to_string())?;
        let Some(mut driver) = path.subdirectory(&directory).await.optional()? else { return Err(missing()) };
        driver.read_ownership(&EntryPath::parse(OWNERSHIP_MODEL)?, FILE_MODE)?;
        let owner = read_owner(&driver, &EntryPath::root()).await?.ok_or_else(missing)?;
        let former_pools = owner.identity.as_ref().map(|identity| identity.former_pools.clone()).unwrap_or_default();
        let geometry = Geometry::new(owner.metadata.block_bytes, owner.metadata.alignment_bytes);
        Ok((Self { driver, root: root.clone(), former_pools, geometry, version: owner.metadata.version }, owner))
    }

    /// The driver, rooted at the domain's own directory.
    pub fn driver(&self) -> &D {
        &self.driver
    }

    pub fn root(&self) -> &DomainRoot {
        &self.root
    }

    /// The sector size and alignment of the domain's lease files.
    pub fn geometry(&self) -> Result<Geometry, DomainError> {
        self.geometry.ok_or_else(|| {
            DomainError::corrupt(
                "dom_md/metadata",
                "sanlock does not support this combination of BLOCK_SIZE and ALIGNMENT",
            )
        })
    }

    /// Whether `.meta` files state sizes in sectors, as they do before version 5.
    pub(crate) fn states_sectors(&self) -> bool {
        self.version < 5
    }

    /// Reads the owner again.
    pub(crate) async fn owner(&self) -> Result<Owner, DomainError> {
        let missing = || DomainError::DomainMissing { path: self.root.path().to_owned(), domain: self.root.domain };
        read_owner(&self.driver, &EntryPath::root()).await?.ok_or_else(missing)
    }

    /// Verifies that the owner is still this cluster.
    pub(crate) async fn require_ours(&self) -> Result<(), DomainError> {
        self.owner().await?.require(&self.root)
    }

    /// Whether the pool is the domain's current pool or a former one.
    pub(crate) fn knows_pool(&self, pool: Uuid) -> bool {
        pool == self.root.pool || self.former_pools.contains(&pool)
    }

    /// The mount of the domain's path.
    pub(crate) async fn mount(&self) -> Result<Mount, StorageError> {
        let mut mount = self.driver.mount().await?;
        let own = self.root.domain.to_string();
        mount.remote_path = mount.remote_path.map(|path| {
            let parent = path.strip_suffix(&own).unwrap_or(&path);
            parent.strip_suffix('/').filter(|parent| !parent.ends_with(':')).unwrap_or(parent).to_owned()
        });
        Ok(mount)
    }

    pub(crate) async fn open_in(
        &self,
        directory: &EntryPath,
        volume: Uuid,
        how: OpenHow,
    ) -> Result<Arc<dyn DomainFile>, DomainError> {
        Ok(Arc::new(self.driver.open(&directory.join(&volume.to_string())?, how).await?))
    }

    /// The directory of a published placement.
    pub(crate) fn placement(&self, placement: Uuid) -> Result<EntryPath, DomainError> {
        Ok(images().join(&placement.to_string())?)
    }

    pub(crate) fn image(&self, name: &str) -> Result<EntryPath, DomainError> {
        Ok(images().join(name)?)
    }
}

/// The directory of all placements.
pub(crate) fn images() -> EntryPath {
    // One plain name is always a path.
    EntryPath::parse("images").unwrap_or_default()
}

pub(crate) async fn report<D: DomainDriver>(driver: &D) -> Result<DomainReport, DomainError> {
    let space = driver.space().await?;
    Ok(DomainReport {
        total_bytes: space.total_bytes,
        free_bytes: space.free_bytes,
        file_system: space.file_system,
        block_bytes: space.block_bytes,
        ownership: driver.ownership().map(|ownership| ownership.files),
        lun_faults: Vec::new(),
        missing_luns: Vec::new(),
        first_lun: None,
        lacks_inodes: space.lacks_inodes,
        mount: None,
    })
}

/// Opens a domain's path, with a specific error for each common problem.
pub(crate) async fn open_path<S: Storage>(storage: &S, path: &Path) -> Result<S::Driver, DomainError> {
    storage.open_root(path).await.map_err(|source: StorageError| match source.kind {
        StorageErrorKind::NotFound => DomainError::PathMissing(path.to_owned()),
        StorageErrorKind::NotADirectory => DomainError::NotADirectory(path.to_owned()),
        _ => DomainError::Storage(source),
    })
}

/// Verifies that the storage is mounted. An unmounted path is an empty directory that proves nothing.
pub(crate) async fn require_mounting<D: DomainDriver>(
    driver: &D,
    path: &Path,
    is_required: bool,
) -> Result<(), DomainError> {
    if is_required && !driver.is_mounted().await? {
        return Err(DomainError::NotAMountPoint(path.to_owned()));
    }
    Ok(())
}

#[derive(Debug)]
pub(crate) struct Owner {
    pub metadata: DomainMetadata,
    /// Absent in a domain that this project did not make.
    pub identity: Option<DomainIdentity>,
    /// POOL_UUID as it is written: a list of pools, separated by commas.
    pools: String,
}

/// Reads a directory's owner; `None` if the directory is not a domain.
pub(crate) async fn read_owner<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
) -> Result<Option<Owner>, DomainError> {
    let dom_md = directory.join("dom_md")?;
    let file = dom_md.join("metadata")?;
    let mark = dom_md.join(MARK)?;
    let (text, identity) = driver.overlap().both(read_text(driver, &file), read_text(driver, &mark)).await;
    let text = match text {
        Err(error) if is_absent(&error) => return Ok(None),
        answer => answer?,
    };
    let metadata = DomainMetadata::decode(&text).map_err(|error| DomainError::corrupt(&file, error))?;
    let identity = match identity {
        Ok(text) => Some(serde_json::from_str(&text).map_err(|error| DomainError::corrupt(&mark, error))?),
        Err(error) if is_absent(&error) => None,
        Err(error) => return Err(error),
    };
    Ok(Some(Owner { metadata, identity, pools: value(&text, "POOL_UUID") }))
}

fn is_absent(error: &DomainError) -> bool {
    error.is_storage(StorageErrorKind::NotFound) || error.is_storage(StorageErrorKind::NotADirectory)
}

impl Owner {
    /// Whether the last detach wrote a catalog. Without a mark that names it, a catalog file is out of date.
    pub fn has_catalog(&self) -> bool {
        self.identity.as_ref().is_some_and(|identity| !identity.catalog_blake3.is_empty())
    }

    /// Treats the domain as if it did not name this pool. Returns whether it did.
    pub fn disregard_pool(&mut self, pool: Option<Uuid>) -> bool {
        let is_named = |text: &&str| pool.is_some() && Uuid::parse_str(text.trim()).ok() == pool;
        let (named, others): (Vec<&str>, Vec<&str>) = self.pools.split(',').partition(is_named);
        let was_named = !named.is_empty();
        self.pools = others.join(",");
        was_named
    }

    /// Refuses a domain that another pool has attached. oVirt sets POOL_UUID and ignores sdm's mark, so the mark alone
    /// does not tell. A pool that the mark names is left over from an interrupted detach or attach.
    pub fn refuse_other_pool(&self, root: &DomainRoot) -> Result<(), DomainError> {
        let is_marked = |pool: Uuid| {
            self.identity.as_ref().is_some_and(|mark| mark.pool == pool || mark.former_pools.contains(&pool))
        };
        let is_other = |text: &&str| !Uuid::parse_str(text).is_ok_and(|pool| pool.is_nil() || is_marked(pool));
        match self.pools.split(',').map(str::trim).filter(|text| !text.is_empty()).find(is_other) {
            Some(pool) => {
                Err(DomainError::Taken { domain: root.domain, pool: pool.escape_debug().to_string(), is_marked: false })
            }
            None => Ok(()),
        }
    }

    /// Verifies the domain's id, pool, cluster and epoch.
    pub fn require(&self, root: &DomainRoot) -> Result<(), DomainError> {
        let identity = self.require_pool(root)?;
        if identity.cluster != root.cluster || identity.epoch != root.epoch {
            let cluster = identity.cluster;
            let epoch = identity.epoch;
            return Err(DomainError::OtherCluster { domain: root.domain, cluster, epoch });
        }
        Ok(())
    }

    /// Verifies the domain's id and pool, but not its cluster.
    pub fn require_pool(&self, root: &DomainRoot) -> Result<&DomainIdentity, DomainError> {
        let domain = self.metadata.domain.to_string();
        let path = root.path().to_owned();
        let Some(identity) = &self.identity else {
            return Err(DomainError::Foreign { path, domain });
        };
        if identity.released {
            return Err(DomainError::Released { domain: root.domain });
        }
        if identity.pool != root.pool {
            return Err(DomainError::OtherPool { path, domain, pool: identity.pool });
        }
        if self.metadata.pool != Some(root.pool)
            || self.metadata.domain != root.domain
            || identity.domain != root.domain
        {
            return Err(DomainError::corrupt(
                format!("{}/{}/dom_md", path.display(), root.domain),
                "the domain or pool id in its files does not match the directory",
            ));
        }
        Ok(identity)
    }
}
