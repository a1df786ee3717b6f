//! Validates the catalog of a domain that is being attached. The rows are untrusted, because another cluster or any
//! writer to the storage produced them, so they must satisfy every catalog invariant before they are inserted.

use crate::plan::disk::snapshots::check_description;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Format;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::txn::domain_spec::DomainContents;
use crate::tables::txn::gc_spec::RETENTION_MAX_MS;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::IMPORT_CHAIN_HINT;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_proto::values::labels::check_labels;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// Bounds a file's size relative to the largest disk, allowing for internal snapshots, tables and rounding.
const FILE_SHARE: u64 = 4;

/// The incoming rows, by id.
struct Arriving<'a> {
    volumes: BTreeMap<VolumeId, &'a Volume>,
    placements: BTreeMap<PlacementId, &'a Placement>,
    /// The number of incoming disks that use each volume.
    users: BTreeMap<VolumeId, u64>,
}

fn check_unique(wrong: bool, what: &str) -> Result<(), String> {
    if wrong { Err(format!("two {what} have the same id or name")) } else { Ok(()) }
}

impl<'a> Arriving<'a> {
    fn of(contents: &'a DomainContents) -> Result<Self, String> {
        let volumes: BTreeMap<_, _> = contents.volumes.iter().map(|row| (row.id, row)).collect();
        let placements: BTreeMap<_, _> = contents.placements.iter().map(|row| (row.id, row)).collect();
        let disks: BTreeSet<DiskId> = contents.disks.iter().map(|disk| disk.id).collect();
        let names: BTreeSet<&Name> = contents.disks.iter().map(|disk| &disk.name).collect();
        check_unique(volumes.len() < contents.volumes.len(), "volumes")?;
        check_unique(placements.len() < contents.placements.len(), "placements")?;
        check_unique(disks.len().min(names.len()) < contents.disks.len(), "disks")?;
        let mut users = BTreeMap::new();
        for id in contents.disks.iter().flat_map(|disk| &disk.volumes) {
            *users.entry(*id).or_default() += 1;
        }
        if let Some(id) = volumes.keys().find(|id| !users.contains_key(id)) {
            return Err(format!("no disk uses volume {id}"));
        }
        let placed: BTreeSet<_> = contents.disks.iter().map(|disk| disk.placement).collect();
        if placed.len() < contents.disks.len() || placements.keys().any(|id| !placed.contains(id)) {
            return Err("disks and placements do not match one to one".to_owned());
        }
        Ok(Self { volumes, placements, users })
    }
}

impl State {
    pub(crate) fn refuse_too_many(&self, contents: &DomainContents, new_domains: u64) -> Result<(), Refusal> {
        let settings = &self.meta.settings;
        let disks = (self.disks.len() + contents.disks.len()) as u64;
        let domains = self.domains.len() as u64 + new_domains;
        if disks > settings.disks_max || domains > settings.domains_max || contents.rows() > settings.domain_rows_max {
            let message = format!(
                "attaching the domain would exceed a limit: {domains} domains (at most {}), {disks} disks \
                     (at most {}), {} rows at once (at most {})",
                settings.domains_max,
                settings.disks_max,
                contents.rows(),
                settings.domain_rows_max
            );
            return Err(Refusal::new(Class::Exhausted, Reason::TooManyDisks, message).hint(
                "delete unused disks or domains in this cluster (sdm disk list, sdm domain list), or in the \
                     source cluster before the detach; then retry",
            ));
        }
        Ok(())
    }

    /// Checks that the rows are complete, valid and free of conflicts with the catalog. Shared volumes may have arrived
    /// in an earlier section of the same domain.
    pub(crate) fn check_contents(&self, domain: DomainId, contents: &DomainContents) -> Result<(), Refusal> {
        self.find_wrong(domain, contents).map_err(|why| {
            let message = format!("the disk catalog of domain {domain} is invalid: {why}");
            let way_out = known_disk_hint(self, contents)
                .unwrap_or_else(|| format!("to import the files of its disks: {IMPORT_CHAIN_HINT}"));
            Refusal::new(Class::Precondition, Reason::BadDomainCatalog, message)
                .hint(format!("the domain was not changed; {way_out}"))
        })
    }

    pub(crate) fn find_wrong(&self, domain: DomainId, contents: &DomainContents) -> Result<(), String> {
        if contents.retention_ms.is_some_and(|ms| ms > RETENTION_MAX_MS) {
            return Err(format!("its retention is longer than {} days", RETENTION_MAX_MS / 86_400_000));
        }
        let arriving = Arriving::of(contents)?;
        for volume in &contents.volumes {
            self.check_volume(volume).map_err(|why| format!("volume {} {why}", volume.id))?;
        }
        for placement in &contents.placements {
            self.check_placement(domain, placement).map_err(|why| format!("placement {} {why}", placement.id))?;
        }
        for disk in &contents.disks {
            self.check_disk(domain, disk, &arriving).map_err(|why| format!("disk {} {why}", disk.name))?;
        }
        Ok(())
    }

    fn check_volume(&self, volume: &Volume) -> Result<(), String> {
        if self.volumes.contains(&volume.id) {
            return Err("is already in the catalog".to_owned());
        }
        self.check_volume_limits(volume)
    }

    pub(crate) fn check_volume_limits(&self, volume: &Volume) -> Result<(), String> {
        let most = self.meta.settings.disk_bytes_max;
        if volume.virtual_size == 0 || volume.virtual_size > most {
            return Err(format!("has {} bytes; the allowed range is 1 to {most}", volume.virtual_size));
        }
        let file_most = most.saturating_mul(FILE_SHARE);
        if volume.file_size > file_most || volume.allocated_bytes > file_most {
            let file = volume.file_size;
            let allocated = volume.allocated_bytes;
            return Err(format!("has a file of {file} bytes, {allocated} allocated; the limit is {file_most}"));
        }
        if let Some(snapshot) = &volume.snapshot {
            check_description(&snapshot.description).map_err(|refusal| refusal.message)?;
        }
        Ok(())
    }

    /// The placement id must derive from its token, and this cluster must never use either for anything else.
    fn check_placement(&self, domain: DomainId, placement: &Placement) -> Result<(), String> {
        if placement.domain != domain {
            return Err(format!("is in domain {}", placement.domain));
        }
        if self.domain_of_placement(placement.id).is_some() {
            return Err("is already in the catalog".to_owned());
        }
        let creator = placement.cluster.unwrap_or_else(|| self.cluster_id());
        let token = placement.token;
        if token == Token::adopted(placement.id) && !self.is_level_7() {
            return if self.has_garbage_of(token) { Err("is garbage in this cluster".to_owned()) } else { Ok(()) };
        }
        if token.placement(creator) != placement.id {
            return Err(format!("does not match the name derived from token {token} of cluster {creator}"));
        }
        if creator != self.cluster_id() {
            return Ok(());
        }
        if (token.epoch, token.index) >= (self.meta.epoch, self.meta.applied_index) {
            return Err(format!("has token {token}, which this cluster has not issued yet"));
        }
        if self.has_garbage_of(token) || self.index.attempts.contains_key(&token) {
            return Err(format!("has token {token}, which belongs to garbage or a running attempt in this cluster"));
        }
        Ok(())
    }

    fn check_disk(&self, domain: DomainId, disk: &Disk, arriving: &Arriving<'_>) -> Result<(), String> {
        if self.disks.contains(&disk.id) || self.index.trashed_disks.contains_key(&disk.id) {
            return Err(format!("({}) is already in the catalog or in the trash", disk.id));
        }
        check_description(&disk.description).map_err(|refusal| refusal.message)?;
        // A member of the first release does not see the labels, so they must not decide anything at its level.
        if !self.is_level_7() {
            check_labels(&disk.labels).map_err(|refusal| format!("has invalid labels: {}", refusal.message))?;
        }
        if arriving.placements.get(&disk.placement).is_none_or(|at| at.disk != disk.id) {
            return Err(format!("does not match its placement {}", disk.placement));
        }
        let most = self.meta.settings.chain_max;
        if disk.volumes.is_empty() || disk.volumes.len() as u64 > most {
            return Err(format!("has a chain of {} volumes; the allowed range is 1 to {most}", disk.volumes.len()));
        }
        let mut parent: Option<&Volume> = None;
        let mut snapshots = BTreeSet::new();
        let mut snapshot_ids = BTreeSet::new();
        for id in &disk.volumes {
            let known = || if self.is_shared_in(*id, domain) { self.volumes.get(id) } else { None };
            let volume = arriving.volumes.get(id).copied().or_else(known);
            let volume = volume.ok_or_else(|| format!("is missing volume {id}"))?;
            check_layer(volume, parent)?;
            if volume.disk == disk.id
                && let Some(snapshot) = &volume.snapshot
                && !snapshots.insert(&snapshot.name)
            {
                return Err(format!("has two snapshots named {}", snapshot.name));
            }
            if let Some(id) = volume.snapshot_id().filter(|id| !snapshot_ids.insert(*id)) {
                return Err(format!("has two snapshots with the id {id}"));
            }
            parent = Some(volume);
        }
        if disk.template {
            return Ok(());
        }
        let Some(leaf) = parent else { return Ok(()) };
        if leaf.snapshot.is_some() {
            return Err(format!("would write into its snapshot {}", leaf.id));
        }
        if !arriving.volumes.contains_key(&leaf.id) || arriving.users.get(&leaf.id) != Some(&1) {
            return Err(format!("would write into volume {}, which other disks use", leaf.id));
        }
        Ok(())
    }

    /// Whether a volume arrived with this domain and is not a leaf. A leaf has one user, so the first user decides.
    fn is_shared_in(&self, volume: VolumeId, domain: DomainId) -> bool {
        self.users_of(volume).next().and_then(|id| self.disks.get(&id)).is_some_and(|disk| {
            let here = self.domain_of(disk).is_some_and(|at| at.id == domain);
            here && (disk.template || disk.volumes.last() != Some(&volume))
        })
    }

    pub(crate) fn refuse_clashes(&self, contents: &DomainContents) -> Result<(), Refusal> {
        let clashes = || contents.disks.iter().filter(|disk| self.disk_named(&disk.name).is_some());
        let count = clashes().count();
        if count == 0 {
            return Ok(());
        }
        let message = format!("the domain has disk names that are already in use in this cluster ({count} in total)");
        let mut refusal = Refusal::new(Class::Conflict, Reason::DiskExists, message).hint(
            "rename the existing disks (sdm disk rename), or add a prefix to the incoming disks: \
                 --rename-prefix TEXT",
        );
        for disk in clashes().take(BLOCKERS_SHOWN) {
            refusal = refusal.blocker("disk", disk.name.as_str(), "already exists in this cluster");
        }
        Err(refusal)
    }
}

/// A restored cluster still lists a disk that has moved into the domain after the backup.
fn known_disk_hint(state: &State, contents: &DomainContents) -> Option<String> {
    let mut known = contents.disks.iter().filter_map(|disk| state.disks.get(&disk.id));
    let Disk { name, .. } = known.find(|disk| !state.is_legal(disk))?;
    Some(format!(
        "it has disk {name}, which is illegal in this cluster; if that disk has moved there, run `sdm disk delete {name}`, \
         purge it if it is in the trash, run `sdm gc run`, and attach again"
    ))
}

/// Applies the same chain rules as for disks created in this cluster.
pub(crate) fn check_layer(volume: &Volume, parent: Option<&Volume>) -> Result<(), String> {
    let id = volume.id;
    if volume.parent != parent.map(|parent| parent.id) {
        return Err(format!("has a chain that is broken at volume {id}"));
    }
    let Some(parent) = parent else { return Ok(()) };
    if volume.format != Format::Qcow2 {
        return Err(format!(
            "has a {} volume {id} with a backing volume; only qcow2 supports that",
            volume.format.as_str()
        ));
    }
    if volume.virtual_size < parent.virtual_size {
        return Err(format!("has a volume {id} that is smaller than its backing volume"));
    }
    Ok(())
}
