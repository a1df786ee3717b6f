//! Lists the disks of a block domain and copies them to plain files, from the LUNs alone. It never writes to a LUN.

use sdm_host_io::volume::qcow2::read_virtual_bytes;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use sdm_proto::human::one_line;
use sdm_proto::order::StoredDisk;
use uuid::Uuid;

use super::scan::Publication;
use super::scan::Scan;
use super::scan::ScannedPlacement;
use super::volume_context::VolumeContext;
use crate::domain::DomainError;
use crate::domain::block::Luns;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::CopyOptions;
use sdm_host_io::copy::copy_file;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::InvalidEntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageError;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Verification;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeRole;

/// The file in each recovered directory that names the leaf and its format.
const NOTE: &str = "disk.txt";

/// Guest data is private.
const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

fn note_of(disk: &StoredDisk) -> String {
    let leaf = disk.volumes.last().map(Uuid::to_string).unwrap_or_default();
    let format = disk.format.map_or("unknown", VolumeFormat::as_str);
    let problems: String = disk.problems.iter().map(|problem| format!("problem: {problem}\n")).collect();
    format!("name: {}\nleaf: {leaf}\nformat: {format}\n{problems}", one_line(&disk.name))
}

#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("`{0}` already exists")]
    Exists(EntryPath),
    #[error("{problems}; the readable volumes are in `{directory}`")]
    Damaged { problems: String, directory: EntryPath },
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// The target directory cannot be written.
    #[error(transparent)]
    Target(#[from] StorageError),
    #[error(transparent)]
    Path(#[from] InvalidEntryPath),
}

/// A block domain that is read without a cluster.
pub struct OfflineDomain {
    pub(super) scan: Scan,
}

impl OfflineDomain {
    /// Reads all records. `devices` must include the domain's first LUN.
    pub async fn open<S: Storage>(storage: &S, devices: &[PathBuf], allow_missing: bool) -> Result<Self, DomainError> {
        let luns = Luns::open_given(storage, devices, allow_missing).await?;
        Ok(Self { scan: Scan::read(luns, &VolumeContext::new(&mut OrderContext::silent()))? })
    }

    pub fn id(&self) -> Uuid {
        self.scan.luns.domain()
    }

    /// Sorted by name.
    pub fn disks(&self) -> Vec<StoredDisk> {
        let mut found: Vec<_> = self.scan.placements.values().collect();
        found.sort_by_key(|placement| std::cmp::Reverse(placement.creator.token));
        let mut disks = Vec::new();
        let mut newest = BTreeMap::new();
        for disk in found.into_iter().filter_map(|placement| self.describe(placement)) {
            let mut is_superseded = false;
            if let Some(id) = disk.disk {
                let newest_placement = *newest.entry(id).or_insert(disk.placement);
                is_superseded = newest_placement != disk.placement;
            }
            disks.push(StoredDisk { is_superseded, ..disk });
        }
        disks.sort_by(|disk, other| disk.name.cmp(&other.name));
        disks
    }

    /// Like `disks`, but also reads the header of each qcow2 volume.
    pub fn examined_disks(&self) -> Vec<StoredDisk> {
        let mut disks = self.disks();
        for disk in &mut disks {
            let Some(placement) = self.scan.placements.get(&disk.placement) else { continue };
            for volume in self.scan.volumes_of(placement) {
                let format = self.scan.metadata(placement, volume).map(|metadata| metadata.format);
                let (Some(VolumeFormat::Qcow2), Ok(file)) = (format, self.scan.file(volume)) else { continue };
                let id = volume.mapped.allocation.volume;
                match read_virtual_bytes(&file) {
                    Ok(Some(_)) => {}
                    Ok(None) => disk.problems.push(format!("volume {id} has no qcow2 header")),
                    Err(error) => disk.problems.push(format!("volume {id}: {error}")),
                }
            }
        }
        disks
    }

    fn describe(&self, placement: &ScannedPlacement) -> Option<StoredDisk> {
        let found: Vec<_> = self.scan.volumes_of(placement).collect();
        let mut volumes: Vec<Uuid> = found.iter().map(|volume| volume.mapped.allocation.volume).collect();
        let mut problems = Vec::new();
        let disk = match &placement.publication {
            Publication::Unpublished => return None,
            Publication::Uncertain => {
                problems.push("its mark is damaged, so other volumes of its chain may be listed separately".to_owned());
                None
            }
            Publication::Published(mark, _) => {
                let marked: Vec<Uuid> = mark.origin.volumes.iter().map(|report| report.volume).collect();
                let missing = marked.iter().filter(|id| !volumes.contains(id));
                problems.extend(missing.map(|id| format!("volume {id} is missing")));
                volumes = marked;
                mark.origin.disk
            }
        };
        for volume in &found {
            let id = volume.mapped.allocation.volume;
            if let Err(why) = self.scan.file(volume) {
                problems.push(format!("volume {id}: {why}"));
            } else if volume.lacks_owner_record {
                // It is still copied, because only the record may be lost.
                problems.push(format!("volume {id}: an extent lacks its owner record, and may hold other data"));
            }
        }
        let chain: Vec<_> = found.iter().filter_map(|volume| self.scan.metadata(placement, volume)).collect();
        let is_complete = chain.len() == volumes.len();
        let leaf = if is_complete { chain.last() } else { None };
        let runs = found.iter().flat_map(|volume| &volume.mapped.allocation.runs);
        let mut parts = runs.flat_map(|run| self.scan.luns.layout.parts_of(*run));
        Some(StoredDisk {
            placement: placement.creator.placement,
            disk,
            name: chain.last().map(|top| top.disk_name.clone()).unwrap_or_default(),
            volumes,
            format: leaf.map(|leaf| leaf.format),
            virtual_bytes: leaf.map_or(0, |leaf| leaf.virtual_bytes),
            file_bytes: found.iter().filter_map(|volume| volume.record).map(|record| record.bytes).sum(),
            is_template: leaf.is_some_and(|leaf| leaf.role == VolumeRole::Shared),
            is_illegal: chain.iter().any(|volume| volume.illegal),
            is_superseded: false,
            spans_luns: parts.any(|part| part.lun > 0),
            was_in_use: found.iter().filter_map(|volume| volume.record).any(|record| record.before_guest.is_some()),
            has_switched: None,
            problems,
        })
    }

    /// Copies a disk into a new directory of `target`, with the volume ids as names, which is how images name their
    /// backing files. The directory's name ends in `.partial` unless it is complete and durable. Nothing is overwritten.
    pub async fn recover<D: DomainDriver>(&self, disk: &StoredDisk, target: &D) -> Result<(), RecoveryError> {
        let root = EntryPath::root();
        let name = disk.directory_name();
        let complete = root.join(&name)?;
        let directory = root.join(&format!("{name}.partial"))?;
        for path in [&complete, &directory] {
            if target.stat(path).await?.is_some() {
                return Err(RecoveryError::Exists(path.clone()));
            }
        }
        target.create_directory(&directory, DIRECTORY_MODE).await?;
        let note = target.open(&directory.join(NOTE)?, OpenHow::create(FILE_MODE)).await?;
        note.write_at(note_of(disk).as_bytes(), 0)?;
        note.sync()?;
        let volumes: Vec<_> = match self.scan.placements.get(&disk.placement) {
            Some(placement) => self.scan.volumes_of(placement).collect(),
            None => Vec::new(),
        };
        for volume in volumes {
            let Ok(source) = self.scan.file(volume) else { continue };
            let path = directory.join(&volume.mapped.allocation.volume.to_string())?;
            let file = target.open(&path, OpenHow::create_volume(FILE_MODE)).await?;
            // The checksums in the mark are outdated by every change in place.
            let verification = Verification { digest_only: true, ..Verification::default() };
            let options = CopyOptions { verification, may_share_blocks: false };
            let cancel = CancelFlag::new();
            copy_file(Arc::new(source), Arc::new(file), options, CopyContext::plain(&|_, _| {}, &cancel)).await?;
        }
        target.sync_directory(&directory).await?;
        if disk.problems.is_empty() {
            target.rename(&directory, &complete).await?;
        }
        target.sync_directory(&root).await?;
        match &disk.problems[..] {
            [] => Ok(()),
            problems => Err(RecoveryError::Damaged { problems: problems.join("; "), directory }),
        }
    }
}
