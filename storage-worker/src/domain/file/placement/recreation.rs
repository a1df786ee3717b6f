//! Creates again what the directory of a replica's disk has lost, so that a repair can copy its points back into it.

use super::stable_names::StableNames;
use super::stable_names::encode;
use crate::domain::Domain;
use crate::domain::DomainError;
use crate::domain::PlacementMark;
use crate::domain::file::DIRECTORY_MODE;
use crate::domain::file::FILE_MODE;
use crate::domain::file::FileDomain;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::names::NEXT_MANIFEST;
use crate::domain::file::open::images;
use crate::domain::file::small_files::whole_file::replace;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::volume::qcow2::BackingFile;
use sdm_host_io::volume::qcow2::create_empty;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::Manifest;
use sdm_proto::order::ProjectPlacement;
use sdm_proto::order::ReplicaRecords;
use sdm_proto::order::VolumeFormat;
use sdm_proto::order::VolumeSpec;

/// Adds the directory, its mark, its manifest and its empty leaf, and changes none that exists. Idempotent.
pub(super) async fn recreate<D: DomainDriver>(
    domain: &FileDomain<D>,
    order: &ProjectPlacement,
    records: &ReplicaRecords,
) -> Result<(), DomainError> {
    domain.require_ours().await?;
    let driver = domain.driver();
    let directory = domain.placement(order.placement)?;
    if driver.stat(&directory).await?.is_none() {
        driver.create_directory(&directory, DIRECTORY_MODE).await?;
        driver.sync_directory(&images()).await?;
    }
    let mark = serde_json::to_vec(&mark_of(order, records)).map_err(|error| DomainError::corrupt(MARK, error))?;
    add_if_absent(driver, &directory, MARK, &mark).await?;
    domain.require_placement(order.placement, &order.token).await?;
    let manifest = encode(&Manifest { vm_files: Vec::new(), ..records.manifest.clone() })?;
    add_if_absent(driver, &directory, MANIFEST_FILE, &manifest).await?;
    if let Some(leaf) = order.volumes.last() {
        add_leaf(domain, &directory, leaf).await?;
    }
    driver.sync_directory(&directory).await?;
    match StableNames::of(domain, order.placement).await? {
        Some(names) if records.is_sound => names.add(&records.manifest.vm_files).await,
        Some(_) | None => Ok(()),
    }
}

fn mark_of(order: &ProjectPlacement, records: &ReplicaRecords) -> PlacementMark {
    let report = |spec: &VolumeSpec| VolumeReport {
        volume: spec.volume,
        file_bytes: spec.file_bytes,
        allocated_bytes: spec.allocated_bytes,
        virtual_bytes: spec.virtual_bytes.unwrap_or(0),
        unrounded_bytes: spec.unrounded_bytes,
        hash: None,
        digest: records.manifest.files.iter().find(|file| file.file == spec.volume).and_then(|file| file.digest),
        qcow2: None,
    };
    PlacementMark {
        pool: order.domain.pool,
        cluster: order.domain.cluster,
        epoch: order.domain.epoch,
        domain: order.domain.domain,
        placement: order.placement,
        token: order.token.clone(),
        transaction: records.transaction.clone(),
        disk: Some(order.disk),
        volumes: order.volumes.iter().map(report).collect(),
        mirror_target: false,
    }
}

async fn add_if_absent<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    name: &str,
    bytes: &[u8],
) -> Result<(), DomainError> {
    let path = directory.join(name)?;
    if driver.stat(&path).await?.is_none() {
        replace(driver, &path, &directory.join(NEXT_MANIFEST)?, bytes).await?;
    }
    Ok(())
}

/// Nothing ever writes the leaf of a replica's disk, so a new one is as good as the lost one.
async fn add_leaf<D: DomainDriver>(
    domain: &FileDomain<D>,
    directory: &EntryPath,
    leaf: &VolumeSpec,
) -> Result<(), DomainError> {
    let path = directory.join(&leaf.volume.to_string())?;
    match domain.driver().stat(&path).await? {
        Some(found) if found.bytes > 0 => return Ok(()),
        Some(_) => domain.driver().unlink(&path).await?,
        None => {}
    }
    let file = domain.open_in(directory, leaf.volume, OpenHow::create(FILE_MODE)).await?;
    let backing =
        leaf.parent.map(|parent| BackingFile { name: parent.to_string(), format: VolumeFormat::Qcow2.as_str() });
    create_empty(file.as_ref(), leaf.virtual_bytes.unwrap_or(0).next_multiple_of(512), backing.as_ref())
        .map_err(|error| DomainError::corrupt(&path, error))?;
    Ok(file.sync()?)
}
