//! Compares a worker's listing of a domain with the catalog: which placements are present, missing or unknown. The
//! operator gets counts and the first few names, because a domain may hold a hundred thousand.

use crate::present;
use crate::services::backup::later_changes;
use crate::services::backup::later_changes::Comparison;
use crate::services::backup::recovery_chain::allocated_bytes;
use crate::services::backup::recovery_chain::placement_row;
use crate::services::domain::records::layout_difference;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::stamp::Stamps;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::found_image::Kind;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::measurement::was_written_since_backup;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::records;
use sdm_state::shared_storage::records::Differences;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::catalog::Placement;
use sdm_state::tables::catalog::RAW_BLOCK_BYTES;
use sdm_state::tables::cluster::restore::GrownVolume;
use sdm_state::tables::cluster::restore::ReadVolume;
use sdm_state::tables::cluster::restore::Unfinished;
use sdm_state::tables::cluster::restore::VolumePresence;
use sdm_state::tables::later_changes::LaterChange;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Txn;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The most directory entries that are reported individually.
const ITEMS_MAX: usize = 64;

/// The longest description of an entry, in characters.
const DESCRIPTION_CHARS_MAX: usize = 256;

/// The result of comparing one domain with the catalog.
#[derive(Debug, Default)]
pub(crate) struct DomainInventory {
    /// The cluster that owns the domain.
    pub(crate) cluster: ClusterId,
    /// The epoch in which that cluster took the domain.
    pub(crate) epoch: u64,
    domain: DomainId,
    is_block: bool,
    worker: String,
    /// Placements of the catalog that were not seen yet, with their disks.
    expected: BTreeMap<PlacementId, DiskId>,
    found: Vec<DiskId>,
    missing: Vec<DiskId>,
    /// All placements that the catalog has in this domain, found or not.
    looked_for: Vec<(PlacementId, DiskId)>,
    /// Volumes whose files were found, in any directory.
    volumes: BTreeSet<VolumeId>,
    /// The volumes on accepted LUNs whose metadata cannot be read.
    unreadable: BTreeSet<(PlacementId, VolumeId)>,
    /// Known disks that have a placement here that is not in the catalog.
    later: BTreeSet<DiskId>,
    /// Volumes that have other sizes than the catalog records.
    pub(crate) grown: Vec<GrownVolume>,
    /// The placements that a disk may have now: those of the catalog, and those that may be newer than the backup.
    pub(crate) placements: Vec<wire::FoundImage>,
    /// The placements of other clusters that the catalog does not know, with the bytes that they occupy.
    pub(crate) unknown: Vec<(Placement, u64)>,
    /// The placements on accepted LUNs that the catalog has replaced by one that still exists.
    pub(crate) replaced: Vec<PlacementId>,
    /// What the owner records of a block domain say and the state does not.
    pub(crate) differences: Differences,
    /// Whether this is a restored cluster's first reading of the domain. Its own changes hide the old cluster's later.
    pub(crate) compares_metadata: bool,
    /// What has happened to the disks since the backup. [`Self::compare_metadata`] completes it.
    pub(crate) later_changes: Vec<(PlacementId, LaterChange)>,
    /// The garbage whose placements a lost history has used.
    pub(crate) used_garbage: Vec<Token>,
    pub(crate) unfinished: Vec<Unfinished>,
    /// The garbage by its names on the storage.
    garbage_names: BTreeMap<String, Token>,
    /// The disks that have a placement which the catalog lacks.
    unknown_disks: BTreeSet<DiskId>,
    /// The disks of the garbage that was found. On accepted LUNs, only the trash is garbage yet.
    garbage_disks: BTreeSet<DiskId>,
    counts: Counts,
    items: Vec<v1::ReadingItem>,
    items_left_out: u64,
}

#[derive(Debug, Default)]
struct Counts {
    unknown: u64,
    garbage: u64,
    staging_names: u64,
    others: u64,
}

impl DomainInventory {
    pub(crate) fn begin(state: &State, domain: DomainId, worker: String) -> Self {
        let placements = state.placements.values().filter(|placement| placement.domain == domain);
        let garbage = state.garbage.values().filter(|garbage| garbage.place.domain == domain);
        let names = garbage.flat_map(|garbage| {
            let cluster = garbage.cluster.unwrap_or_else(|| state.cluster_id());
            let dots = [garbage.creator.temporary_name(cluster), garbage.id.temporary_name(cluster)];
            let names = dots.into_iter().chain(garbage.placement.map(|placement| placement.to_string()));
            names.map(|name| (name, garbage.id))
        });
        let expected: BTreeMap<_, _> = placements.map(|placement| (placement.id, placement.disk)).collect();
        Self {
            domain,
            is_block: block::layout(state, domain).is_some(),
            worker,
            looked_for: expected.iter().map(|(placement, disk)| (*placement, *disk)).collect(),
            expected,
            garbage_names: names.collect(),
            compares_metadata: records_later_changes(state)
                && !block::is_accepting(state, domain)
                && state.domains.get(&domain).is_some_and(|domain| domain.adopted_epoch.is_none()),
            ..Self::default()
        }
    }

    /// Adds a page of the worker's listing.
    pub(crate) fn add_page(&mut self, state: &State, page: wire::InspectDomainResponse) -> Result<(), Refusal> {
        self.cluster = page.cluster_id.parse().map_err(|_| {
            let message = format!("worker {} returned no valid cluster id", self.worker);
            Refusal::new(Class::Internal, Reason::BadMessage, message).hint("use the same version of sdm on all hosts")
        })?;
        self.epoch = page.epoch;
        for image in page.images {
            self.add_image(state, &image);
        }
        Ok(())
    }

    fn add_image(&mut self, state: &State, image: &wire::FoundImage) {
        let name = image.name.as_str();
        let expected = name.parse::<PlacementId>().ok().and_then(|id| self.expected.remove(&id));
        if let Some(disk) = expected {
            return self.add_expected(state, image, disk);
        }
        let clusters = later_changes::later_clusters(state, self.cluster);
        let garbage = self.garbage_names.get(name).and_then(|id| state.garbage.get(id));
        let was_used =
            self.compares_metadata && garbage.is_some_and(|row| later_changes::was_used(row, image, &clusters));
        if let Some(row) = garbage {
            if !was_used {
                self.counts.garbage += 1;
                self.garbage_disks.extend(image.disk_id.parse::<DiskId>());
                if let Some(trash) = row.trash.as_ref().filter(|_| self.compares_metadata)
                    && later_changes::was_revived(state, &trash.placement, image, &clusters)
                {
                    self.later_changes.push((trash.placement.id, LaterChange::Revived));
                }
                return;
            }
            self.used_garbage.push(row.id);
        }
        match image.kind() {
            Kind::Placement => {
                self.counts.unknown += 1;
                let is_accepted =
                    image.token.parse().is_ok_and(|token| block::predates_acceptance(state, self.domain, token));
                let row = placement_row(self.domain, image)
                    .filter(|row| is_accepted || row.cluster != Some(state.cluster_id()));
                self.unknown.extend(row.clone().map(|row| (row, allocated_bytes(image))));
                let is_added = row.is_some_and(|row| is_added_with_domain(state, &row));
                if is_accepted || was_used || is_added || may_be_newer(state, image) {
                    self.unknown_disks.extend(image.disk_id.parse::<DiskId>());
                    self.placements.push(image.clone());
                }
                self.add_item(
                    "unknown",
                    name,
                    format!(
                        "{}, created {}by {}",
                        describe_disk(state, image),
                        if is_added { "" } else { "after the backup " },
                        describe_creator(state, image)
                    ),
                );
            }
            Kind::TemporaryName => {
                self.counts.staging_names += 1;
                let unfinished = unfinished_work(state, self.cluster, image).filter(|_| !self.is_block);
                self.unfinished.extend(unfinished);
                let words = if self.is_block || unfinished.is_some() {
                    "an unfinished creation or deletion; the takeover makes that of an old cluster held garbage (sdm gc list)"
                } else {
                    "temporary directory of an unfinished creation or deletion"
                };
                self.add_item("dot-name", name, words.to_owned());
            }
            Kind::Other => {
                self.counts.others += 1;
                // Its mark is damaged, and only a command can free its extents.
                if self.is_block
                    && let Ok(id) = name.parse::<PlacementId>()
                {
                    let token = Token::adopted(id);
                    let cluster = Some(ClusterId::default());
                    let domain = self.domain;
                    let disk = DiskId::default();
                    let txn = TxnId::default();
                    self.unknown
                        .push((Placement { id, domain, disk, token, txn, cluster, stamps: Stamps::default() }, 0));
                }
                self.add_item("other", name, image.words.clone());
            }
        }
    }

    fn add_expected(&mut self, state: &State, image: &wire::FoundImage, disk: DiskId) {
        let row = state.disks.get(&disk);
        let there: BTreeSet<&str> = image.volume_ids.iter().map(String::as_str).collect();
        if image.kind() == Kind::Placement {
            self.placements.push(image.clone());
            self.volumes.extend(there.iter().filter_map(|id| id.parse::<VolumeId>().ok()));
        }
        if let Some(row) = row
            && block::is_accepting(state, self.domain)
        {
            let unreadable = image.volumes.iter().filter(|volume| volume.format.is_empty());
            self.unreadable
                .extend(unreadable.filter_map(|volume| Some((row.placement, volume.volume_id.parse().ok()?))));
        }
        let lacks = row.and_then(|row| row.volumes.iter().find(|id| !there.contains(id.to_string().as_str())));
        let what = match (image.kind(), lacks) {
            (Kind::Placement, None) => {
                self.check_size(state, image, disk);
                self.check_lengths(state, image);
                return self.found.push(disk);
            }
            (Kind::Placement, Some(volume)) => format!("volume {volume} is missing"),
            _ => image.words.clone(),
        };
        self.missing.push(disk);
        self.add_item("missing", &image.name, format!("disk {}: {what}", disk_label(state, disk)));
    }

    /// Detects a disk that was grown after the backup. The size comes from the file, never from its `.meta`.
    fn check_size(&mut self, state: &State, image: &wire::FoundImage, disk: DiskId) {
        let leaf = state.disks.get(&disk).and_then(|row| row.volumes.last()).and_then(|id| state.volumes.get(id));
        let Some(known) = leaf else { return };
        let id = known.id.to_string();
        let Some(found) = image.volumes.iter().find(|found| found.volume_id == id) else { return };
        let (virtual_size, expected) = match known.format {
            // The file is padded.
            Format::Raw => (found.file_size, known.virtual_size.next_multiple_of(RAW_BLOCK_BYTES)),
            Format::Qcow2 => (found.image_size, known.virtual_size),
        };
        if virtual_size > expected {
            let file_size = found.file_size;
            let allocated_bytes = found.allocated_bytes;
            self.grown.push(GrownVolume { volume: known.id, virtual_size, file_size, allocated_bytes });
            let words = format!("disk {}: grown to {virtual_size} bytes after the backup", disk_label(state, disk));
            self.add_item("grown", &image.name, words);
        }
    }

    /// Finds the volumes that a guest has written after the backup. That is normal, so the report omits them.
    fn check_lengths(&mut self, state: &State, image: &wire::FoundImage) {
        if !self.compares_metadata {
            return;
        }
        for found in image.volumes.iter().filter(|found| !found.format.is_empty()) {
            let Some(known) = found.volume_id.parse().ok().and_then(|id| state.volumes.get(&id)) else { continue };
            let wire::FoundVolume { file_size, allocated_bytes, .. } = *found;
            if was_written_since_backup(state, known, file_size, allocated_bytes) {
                let virtual_size = known.virtual_size;
                self.grown.push(GrownVolume { volume: known.id, virtual_size, file_size, allocated_bytes });
            }
        }
    }

    /// Call after the last page. Reports every placement that was not found as missing.
    pub(crate) fn finish(mut self, state: &State) -> Self {
        for (placement, disk) in std::mem::take(&mut self.expected) {
            self.missing.push(disk);
            let noun = state.domains.get(&self.domain).map_or("placement", |row| row.location.placement_noun());
            let words = format!("disk {}: its {noun} from the backup is gone", disk_label(state, disk));
            self.add_item("missing", &placement.to_string(), words);
        }
        let missing: BTreeSet<DiskId> = self.missing.iter().copied().collect();
        for image in std::mem::take(&mut self.placements) {
            let is_in_catalog = recorded_placement(state, self.domain, &image).is_some();
            if let Some(row) = placement_row(self.domain, &image).filter(|_| !is_in_catalog) {
                let is_trashed = block::is_accepting(state, self.domain)
                    && self.garbage_disks.contains(&row.disk)
                    && !state.disks.contains(&row.disk);
                if is_trashed || (is_replaced(state, &row) && !missing.contains(&row.disk)) {
                    self.replaced.push(row.id);
                    continue;
                }
            }
            if !is_in_catalog {
                self.later.extend(image.disk_id.parse::<DiskId>());
            }
            self.placements.push(image);
        }
        self
    }

    /// Finds and reports what has happened to the disks since the backup. Call it when all domains are read.
    pub(crate) fn compare_metadata(&mut self, state: &State, read_domains: &BTreeSet<DomainId>) {
        if self.compares_metadata {
            let clusters = later_changes::later_clusters(state, self.cluster);
            let comparison = Comparison { state, clusters: &clusters, read_domains };
            for image in &self.placements {
                let placement = recorded_placement(state, self.domain, image);
                let Some((placement, disk)) = placement.and_then(|row| Some((row, state.disks.get(&row.disk)?))) else {
                    continue;
                };
                self.later_changes
                    .extend(comparison.change_of(disk, placement, image).map(|change| (placement.id, change)));
            }
            // A disk that has left the trash may have got another placement since.
            for trash in state.garbage.values().filter_map(|row| row.trash.as_ref()) {
                let revived = (trash.placement.id, LaterChange::Revived);
                if self.unknown_disks.contains(&trash.disk.id) && !self.later_changes.contains(&revived) {
                    self.later_changes.push(revived);
                }
            }
        }
        for (placement, change) in self.open_changes(state) {
            let trashed =
                || state.garbage.values().find_map(|row| row.trash.as_ref().filter(|at| at.placement.id == placement));
            let disk = state.placements.get(&placement).and_then(|row| state.disks.get(&row.disk));
            let Some(disk) = disk.or_else(|| trashed().map(|trash| &trash.disk)) else { continue };
            let (message, _) = present::later_changes::describe(state, disk, &change);
            self.add_item(
                present::later_changes::kind(&change),
                &placement.to_string(),
                format!("{message}; see `sdm status`"),
            );
        }
    }

    /// The changes that this reading has found, or else those that still await the operator.
    fn open_changes(&self, state: &State) -> Vec<(PlacementId, LaterChange)> {
        if self.compares_metadata {
            return self.later_changes.clone();
        }
        let disks = state
            .disks_with_later_change()
            .filter(|disk| state.domain_of_placement(disk.placement) == Some(self.domain));
        disks.filter_map(|disk| Some((disk.placement, disk.later_change.as_deref()?.clone()))).collect()
    }

    /// Adds the comparison of a block domain's owner records. A disk with damaged records counts as missing.
    pub(crate) fn add_differences(&mut self, state: &State, domain: &Domain, differences: Differences) {
        let mut damaged = BTreeSet::new();
        for ((placement, volume), words) in &differences.damaged {
            let disk = state.placements.get(placement).map(|row| row.disk);
            damaged.extend(disk);
            let owner = disk.map(|disk| format!("disk {}: ", disk_label(state, disk))).unwrap_or_default();
            self.add_item("damaged", &placement.to_string(), format!("{owner}volume {volume}: {words}"));
        }
        self.missing.extend(self.found.extract_if(.., |disk| damaged.contains(disk)));
        let is_unmapped = block::is_unmapped(state, domain.id);
        let next = if is_unmapped {
            "the takeover makes them held garbage (sdm gc list)".to_owned()
        } else {
            format!("sdm gc audit {} --apply", domain.name)
        };
        for found in differences.unmapped.iter().filter(|found| records::is_unexplained(found)) {
            self.add_item("damaged", &found.map.placement.to_string(), format!("{}; {next}", records::describe(found)));
        }
        if let Some((words, hint)) = differences.layout.as_ref().map(|layout| layout_difference(domain, layout)) {
            let next = if is_unmapped { "the takeover uses the one on the LUNs" } else { &hint };
            self.add_item("other", "layout", format!("{words}; {next}"));
        }
        self.differences = differences;
    }

    fn add_item(&mut self, kind: &str, name: &str, words: String) {
        if self.items.len() >= ITEMS_MAX {
            self.items_left_out += 1;
            return;
        }
        let description = words.chars().take(DESCRIPTION_CHARS_MAX).collect();
        self.items.push(v1::ReadingItem { kind: kind.to_owned(), name: name.to_owned(), description });
    }

    /// The volumes whose legality in the catalog differs from what was found.
    pub(crate) fn changed_volumes(&self, state: &State) -> Vec<ReadVolume> {
        let chains = self.looked_for.iter().filter_map(|(at, disk)| Some((*at, state.disks.get(disk)?)));
        let read = chains.flat_map(|(placement, disk)| {
            disk.volumes.iter().map(move |volume| {
                let key = (placement, *volume);
                let presence = if self.differences.damaged.contains_key(&key) || self.unreadable.contains(&key) {
                    VolumePresence::Damaged
                } else if self.volumes.contains(volume) {
                    VolumePresence::There
                } else {
                    VolumePresence::Missing
                };
                ReadVolume { placement, volume: *volume, presence }
            })
        });
        // Later, this cluster may have created the placement, or the operator may have decided.
        let is_first_reading = state.is_suspended()
            || block::is_accepting(state, self.domain)
            || state.domains.get(&self.domain).is_some_and(|domain| domain.adopted_epoch.is_none());
        let later = self.later.iter().filter(|_| is_first_reading).filter_map(|disk| {
            let disk = state.disks.get(disk)?;
            Some(ReadVolume {
                placement: disk.placement,
                volume: *disk.volumes.last()?,
                presence: VolumePresence::Superseded,
            })
        });
        let differs = |read: &ReadVolume| {
            state.volumes.get(&read.volume).is_some_and(|row| row.legal != (read.presence == VolumePresence::There))
        };
        read.chain(later).filter(differs).collect()
    }

    pub(crate) fn report(&self, domain: &Domain, state: &str) -> v1::DomainReading {
        v1::DomainReading {
            domain_id: domain.id.to_string(),
            name: domain.name.to_string(),
            path: domain.location.to_string(),
            state: state.to_owned(),
            worker: self.worker.clone(),
            found_cluster_id: self.cluster.to_string(),
            found_epoch: self.epoch,
            known: self.found.len() as u64,
            missing: self.missing.len() as u64,
            unknown: self.counts.unknown,
            garbage: self.counts.garbage,
            dot_names: self.counts.staging_names,
            others: self.counts.others,
            items: self.items.clone(),
            items_left_out: self.items_left_out,
            ..Default::default()
        }
    }
}

fn records_later_changes(state: &State) -> bool {
    state.meta.restored.is_some() && state.meta.feature_level >= LEVEL_12
}

/// The temporary directory, if an ancestor or the domain's last owner has made it.
fn unfinished_work(state: &State, owner: ClusterId, image: &wire::FoundImage) -> Option<Unfinished> {
    let restored = state.meta.restored.as_ref().filter(|_| records_later_changes(state))?;
    let earlier = restored.ancestors.iter().copied().chain([owner]).filter(|cluster| *cluster != state.cluster_id());
    let mut tokens = earlier.filter_map(|cluster| Some((cluster, Token::of_temporary_name(cluster, &image.name)?)));
    tokens.next().map(|(cluster, token)| Unfinished { cluster, token, bytes: image.allocated_bytes })
}

/// Whether an unknown placement may have been committed after the backup. It was not if this cluster is building it, or
/// if the backup knows how its transaction ended. Only a committed one has stamps, whatever a rolled-back log says.
fn may_be_newer(state: &State, image: &wire::FoundImage) -> bool {
    let txn = image.transaction_id.parse::<TxnId>().ok().and_then(|id| state.txns.get(&id));
    let was_open = |txn: &Txn| matches!(&txn.phase, Phase::Aborted(refusal) if refusal.reason == Reason::Restored);
    image.cluster_id != state.cluster_id().to_string() && (txn.is_none_or(was_open) || !image.stamps.is_empty())
}

/// Whether the backup has neither the placement's disk nor its domain, which a reconcile has added. The age of such a
/// placement says nothing, because the domain may have been detached or another cluster's.
pub(super) fn is_added_with_domain(state: &State, placement: &Placement) -> bool {
    let (Some(restored), Some(domain)) = (&state.meta.restored, state.domains.get(&placement.domain)) else {
        return false;
    };
    let is_added = domain.created_by == TxnId::default() && domain.created_ms >= restored.clock_ms;
    is_added && !state.disks.contains(&placement.disk)
}

/// The catalog's row of a placement on the storage. After a rollback, another domain can have a placement with that id.
pub(super) fn recorded_placement<'s>(
    state: &'s State,
    domain: DomainId,
    image: &wire::FoundImage,
) -> Option<&'s Placement> {
    state.placements.get(&image.name.parse().ok()?).filter(|row| row.domain == domain)
}

/// Whether the catalog is newer than a placement on accepted LUNs, and has another one for its disk.
fn is_replaced(state: &State, placement: &Placement) -> bool {
    let Some(recorded) = state.disks.get(&placement.disk).and_then(|disk| state.placements.get(&disk.placement)) else {
        return false;
    };
    let has_older_token = placement.token < recorded.token;
    let is_older = if recorded.domain == placement.domain {
        // An earlier acceptance may have taken the catalog back to before a placement of this cluster.
        has_older_token
    } else {
        // A token that an acceptance has rewritten says nothing about its age in this cluster.
        placement.cluster == Some(state.cluster_id()) || (placement.token.epoch > 0 && has_older_token)
    };
    is_older && block::is_accepting(state, placement.domain)
}

fn disk_label(state: &State, disk: DiskId) -> String {
    state.disks.get(&disk).map_or_else(|| disk.to_string(), |row| row.name.to_string())
}

/// Describes the disk that an unknown placement belongs to.
fn describe_disk(state: &State, image: &wire::FoundImage) -> String {
    match image.disk_id.parse::<DiskId>() {
        Ok(id) => match state.disks.get(&id) {
            Some(disk) => format!("a later placement of disk {}", disk.name),
            None => format!("disk {id}, which is not in the backup"),
        },
        Err(_) => "a placement".to_owned(),
    }
}

fn describe_creator(state: &State, image: &wire::FoundImage) -> String {
    let txn = image.transaction_id.parse::<TxnId>().ok().and_then(|id| state.txns.get(&id));
    match txn {
        Some(txn) => format!("transaction {} ({})", txn.id, txn.summary),
        None => format!("transaction {} of cluster {}", image.transaction_id, image.cluster_id),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    fn placement(sample: &Sample, volumes: bool) -> wire::FoundImage {
        let disk = sample.disk("web-01");
        wire::FoundImage {
            name: disk.placement.to_string(),
            kind: Kind::Placement.into(),
            volume_ids: if volumes { disk.volumes.iter().map(ToString::to_string).collect() } else { Vec::new() },
            ..Default::default()
        }
    }

    fn read(sample: &Sample, images: Vec<wire::FoundImage>) -> v1::DomainReading {
        let domain = sample.domain("nfs1").clone();
        let mut reading = DomainInventory::begin(&sample.state, domain.id, "a".to_owned());
        let cluster_id = sample.state.cluster_id().to_string();
        let page = wire::InspectDomainResponse { cluster_id, epoch: 1, images, ..Default::default() };
        reading.add_page(&sample.state, page).unwrap();
        reading.finish(&sample.state).report(&domain, "read")
    }

    #[test]
    fn placement_is_known_if_volumes_exist_and_missing_otherwise() {
        let sample = Sample::with_disk();
        let report = read(&sample, vec![placement(&sample, true)]);
        assert_eq!((report.known, report.missing, report.items.len()), (1, 0, 0));
        let report = read(&sample, vec![placement(&sample, false)]);
        assert_eq!((report.known, report.missing), (0, 1));
        assert!(report.items[0].description.contains("web-01"), "{:?}", report.items);
        let report = read(&sample, Vec::new());
        assert_eq!((report.known, report.missing), (0, 1));
    }

    #[test]
    fn volumes_are_marked_by_findings_in_any_directory() {
        let sample = Sample::with_disk();
        let disk = sample.disk("web-01");
        let changed = |images: Vec<wire::FoundImage>| {
            let mut reading = DomainInventory::begin(&sample.state, sample.domain("nfs1").id, "a".to_owned());
            let cluster_id = sample.state.cluster_id().to_string();
            let page = wire::InspectDomainResponse { cluster_id, epoch: 1, images, ..Default::default() };
            reading.add_page(&sample.state, page).unwrap();
            let changed = reading.finish(&sample.state).changed_volumes(&sample.state);
            changed.into_iter().map(|read| (read.placement, read.presence)).collect::<Vec<_>>()
        };
        assert_eq!(changed(vec![placement(&sample, true)]), []);
        assert_eq!(changed(Vec::new()), [(disk.placement, VolumePresence::Missing)]);
        let later =
            wire::FoundImage { name: "later".to_owned(), disk_id: disk.id.to_string(), ..placement(&sample, true) };
        assert_eq!(changed(vec![placement(&sample, true), later]), [(disk.placement, VolumePresence::Superseded)]);
    }

    #[test]
    fn volume_larger_than_in_catalog_is_reported_as_grown() {
        let sample = Sample::with_disk();
        let disk = sample.disk("web-01");
        let known = sample.state.volumes.get(&disk.volumes[0]).unwrap();
        let grown = |more: u64| {
            let (image_size, file_size) = (known.virtual_size + more, known.virtual_size + more);
            let volume_id = known.id.to_string();
            let volume = wire::FoundVolume { volume_id, image_size, file_size, ..Default::default() };
            read(&sample, vec![wire::FoundImage { volumes: vec![volume], ..placement(&sample, true) }])
        };
        assert_eq!((grown(0).known, grown(0).items.len()), (1, 0));
        let report = grown(4096);
        assert_eq!((report.known, report.items[0].kind.as_str()), (1, "grown"));
        assert!(report.items[0].description.contains("web-01: grown to"), "{:?}", report.items);
    }

    #[test]
    fn unknown_entries_are_classified_and_bounded() {
        let mut sample = Sample::with_disk();
        let known = placement(&sample, true);
        sample.delete("web-01");
        let strange = |kind: Kind, name: String| wire::FoundImage { name, kind: kind.into(), ..Default::default() };
        let mut images = vec![known, strange(Kind::TemporaryName, ".sdm-9-9-9-0".to_owned())];
        images.push(strange(Kind::Other, "notes.txt".to_owned()));
        let disk_id = "7c1e0b52-6a5f-4d0e-9a51-3b1f0a5d2c11".to_owned();
        images.push(wire::FoundImage { disk_id, ..strange(Kind::Placement, "new".to_owned()) });
        images.extend((0..100).map(|n| strange(Kind::Placement, format!("{n}"))));
        let report = read(&sample, images);
        assert_eq!((report.garbage, report.dot_names, report.others, report.unknown), (1, 1, 1, 101));
        assert_eq!((report.items.len(), report.items_left_out), (ITEMS_MAX, 103 - ITEMS_MAX as u64));
        assert!(report.items[2].description.starts_with("disk 7c1e0b52"), "{:?}", report.items[2]);
    }
}
