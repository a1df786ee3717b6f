//! Divides the catalog of a domain into the sections that a detach writes.

use crate::state::State;
use crate::state::damage::records_all_readings;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Volume;
use crate::tables::domain_catalog::DOMAIN_CATALOG_VERSION;
use crate::tables::domain_catalog::DomainCatalog;
use crate::tables::domain_catalog::Handover;
use crate::tables::txn::domain_spec::AttachDomain;
use crate::tables::txn::domain_spec::DomainContents;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::stamp::Stamps;

/// Approximate size limit of a section in bytes. A section must fit into one command and one frame to an I/O process.
const SECTION_WEIGHT_MAX: usize = 128 << 10;

/// Serialized size of a disk and its placement, without names and descriptions.
const DISK_WEIGHT: usize = 720;

const VOLUME_WEIGHT: usize = 520;

const SNAPSHOT_WEIGHT: usize = 150;

/// The flag of an overwritten volume, and the id of its snapshot.
const OVERWRITTEN_WEIGHT: usize = 100;
const PENDING_MERGE_WEIGHT: usize = 200;
/// A reading with its message. No decision may depend on the real length of that text.
const FAULT_WEIGHT: usize = 1_500;
const DISK_ID_WEIGHT: usize = 40;
const ORIGIN_WEIGHT: usize = 70;
/// The digest of an export is an array of 32 numbers.
const EXPORT_WEIGHT: usize = 600;

/// Doubles the length to allow for escaping.
fn weight_of_words(words: &str) -> usize {
    words.len().saturating_mul(2)
}

fn weight_of_disk(disk: &Disk) -> usize {
    // Each key and value also has quotes, a separator and indentation.
    let labels = disk.labels.iter().map(|(key, value)| weight_of_words(key) + weight_of_words(value) + 20);
    labels
        .fold(DISK_WEIGHT, usize::saturating_add)
        .saturating_add(weight_of_words(disk.name.as_str()))
        .saturating_add(weight_of_words(&disk.description))
        // A control character in an alias needs six bytes.
        .saturating_add(disk.ovirt.as_ref().map_or(0, |_| 60 + 3 * weight_of_words(disk.stored_name())))
        .saturating_add(disk.volumes.len().saturating_mul(40))
}

fn weight_of_volume(volume: &Volume) -> usize {
    let snapshot = volume.snapshot.as_ref().map_or(0, |snapshot| {
        let origin = if snapshot.origin.is_some() { ORIGIN_WEIGHT } else { 0 };
        let ids = origin + snapshot.exports.len() * EXPORT_WEIGHT;
        SNAPSHOT_WEIGHT + ids + weight_of_words(snapshot.name.as_str()) + weight_of_words(&snapshot.description)
    });
    let overwritten = if volume.overwritten { OVERWRITTEN_WEIGHT } else { 0 };
    let pending_merge = if volume.pending_merge.is_some() { PENDING_MERGE_WEIGHT } else { 0 };
    snapshot.saturating_add(VOLUME_WEIGHT + overwritten + pending_merge)
}

impl State {
    /// The version that this cluster writes, and the highest that it attaches. At level 7, the state does not know
    /// which workers can restore marks.
    #[must_use]
    pub fn domain_catalog_version(&self) -> u32 {
        if self.is_level_7() { 1 } else { DOMAIN_CATALOG_VERSION }
    }

    /// Whether an attach reads a disk again that differs from the domain's catalog. Otherwise that disk is illegal.
    #[must_use]
    pub fn adopts_changed_disks(&self) -> bool {
        self.meta.feature_level >= LEVEL_9
    }

    /// The rows of the domain's disks from `first` on, as many as fit in one entry, and the start of the next section. A
    /// shared volume is included with the first disk that uses it.
    pub(crate) fn contents_from(&self, domain: DomainId, first: DiskId) -> (DomainContents, Option<DiskId>) {
        let rows_max = usize::try_from(self.meta.settings.domain_rows_max).unwrap_or(usize::MAX);
        let mut contents = DomainContents::default();
        let mut rows = 0_usize;
        let mut weight = 0_usize;
        for disk in self.disks_in_from(domain, first) {
            let Some(placement) = self.placements.get(&disk.placement) else { continue };
            let is_own = |id: &&VolumeId| self.users_of(**id).next() == Some(disk.id);
            let volumes: Vec<&Volume> =
                disk.volumes.iter().filter(is_own).filter_map(|id| self.volumes.get(id)).collect();
            rows = rows.saturating_add(volumes.len()).saturating_add(2);
            weight = weight.saturating_add(weight_of_disk(disk));
            for volume in &volumes {
                weight = weight.saturating_add(weight_of_volume(volume));
                if let Some(fault) = volume.fault().filter(|_| records_all_readings(self)) {
                    weight = weight.saturating_add(FAULT_WEIGHT + fault.unread.len() * DISK_ID_WEIGHT);
                }
            }
            if !contents.disks.is_empty() && (rows > rows_max || weight > SECTION_WEIGHT_MAX) {
                return (contents, Some(disk.id));
            }
            let mut placement = placement.clone();
            placement.cluster = self.creator_of(&placement).or(Some(self.cluster_id()));
            placement.stamps = Stamps::default();
            contents.placements.push(placement);
            for volume in volumes {
                // The details of an illegal volume use this cluster's clock, so they are not exported.
                let mut row = Volume { illegal_mark: None, ..volume.clone().for_other_cluster() };
                // Anything may write a detached domain, so only a bad reading still holds.
                if volume.fault().is_none() && records_all_readings(self) {
                    row.check = None;
                }
                contents.volumes.push(row);
            }
            // A log index means nothing to another cluster, which may also be at level 7.
            contents.disks.push(Disk { unmeasured_since: None, later_change: None, ..disk.clone() });
        }
        (contents, None)
    }

    /// Builds one section of the catalog for the detach that began at `detached_at`. The domain stays locked while the
    /// sections are written, so they are consistent.
    pub(crate) fn domain_catalog(
        &self,
        id: DomainId,
        detached_at: u64,
        handover: Option<&Handover>,
    ) -> Option<DomainCatalog> {
        let domain = self.domains.get(&id)?;
        let (section, sections, first) = match handover {
            None => (0, 0, DiskId::default()),
            Some(Handover { section, from: Some(first), .. }) => (*section, 0, *first),
            Some(Handover { section, from: None, .. }) => (0, *section, DiskId::default()),
        };
        let mut contents = self.contents_from(id, first).0;
        if section == 0 {
            contents.retention_ms = domain.retention_ms;
            contents.sanlock = domain.sanlock;
        }
        Some(DomainCatalog {
            version: self.domain_catalog_version(),
            pool: self.meta.pool_id,
            cluster: self.cluster_id(),
            epoch: self.meta.epoch,
            domain: id,
            detached_at,
            name: domain.name.clone(),
            contents,
            section,
            sections,
        })
    }

    /// Rebuilds the head of the catalog when an attach is rolled back. The other sections are still on the storage.
    pub(crate) fn catalog_given_back(&self, attach: &AttachDomain) -> Option<DomainCatalog> {
        let more = attach.more.as_ref()?;
        let mut contents = attach.contents.clone();
        for disk in &mut contents.disks {
            if let Some(Ok(name)) = disk.name.as_str().strip_prefix(more.prefix.as_str()).map(str::parse) {
                disk.name = name;
            }
        }
        Some(DomainCatalog {
            version: self.domain_catalog_version(),
            pool: self.meta.pool_id,
            cluster: self.cluster_id(),
            epoch: self.meta.epoch,
            domain: attach.domain,
            detached_at: more.detached_at,
            name: attach.name.clone(),
            contents,
            section: 0,
            sections: more.sections,
        })
    }
}
