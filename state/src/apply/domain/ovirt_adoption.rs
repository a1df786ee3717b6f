//! Adds the disks that oVirt created to a domain that is being attached, one page of image directories per entry.
//!
//! A directory that cannot become a valid disk is skipped, and does not fail the attach. If the cluster has an id of a
//! page in another domain, the worker replaces that id on the storage and reports the page again.

use super::ovirt_changes::adopt_change;
use crate::apply::ApplyContext;
use crate::apply::block::restore::adopt_maps;
use crate::index::volume_users::VolumeUser;
use crate::remedies::MARKED_BY_ATTACH;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::Format;
use crate::tables::catalog::IllegalMark;
use crate::tables::catalog::OvirtDisk;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Snapshot;
use crate::tables::catalog::Volume;
use crate::tables::cluster::workers::Worker;
use crate::tables::domain_catalog::AdoptionProgress;
use crate::tables::domain_catalog::Handover;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::AttachDomain;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::domain_spec::DomainContents;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::DiskType;
use sdm_proto::ovirt::ImagePage;
use sdm_proto::ovirt::OvirtImage;
use sdm_proto::ovirt::Uuid;
use sdm_proto::ovirt::replacement_id;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::stamp::Stamps;
use sdm_proto::token::Token;
use std::collections::BTreeSet;

/// Leaves room in a name for a dash and a whole id.
const STEM_BYTES_MAX: usize = 88;

/// The limit for the description of a disk.
const DESCRIPTION_BYTES_MAX: usize = 200;

/// Skipped entries that the transaction's history names. The history is short, and an audit lists them all.
const SKIP_NOTES_MAX: u64 = 4;

const TOO_OLD: &str = "the worker is too old for a domain with disks from oVirt; upgrade it";

/// What an attach does with an entry of `images/`.
#[derive(Clone, Debug, PartialEq)]
pub struct ImageFate {
    /// The new disk, or why the entry is skipped.
    pub disk: Result<Disk, String>,
    /// Why that disk is illegal.
    pub illegal: Option<String>,
    /// Ids that are replaced on the storage.
    pub replaced_ids: Vec<Uuid>,
}

/// Runs an adoption on a copy of the state.
pub struct AdoptionPreview {
    state: State,
    attach: AttachDomain,
}

impl AdoptionPreview {
    #[must_use]
    pub fn new(state: &State, attach: AttachDomain) -> Self {
        let mut state = state.clone();
        state.put_arriving_domain(TxnId::default(), &attach);
        state.put_contents(&attach, attach.contents.clone());
        Self { state, attach }
    }

    /// Call it for each entry, in the order of the survey. `None` for a changed disk of a later section of the catalog,
    /// which only the attach reads.
    pub fn add(&mut self, image: &OvirtImage) -> Option<ImageFate> {
        let domain = self.attach.domain;
        if image.change.is_some() {
            let disk = adopt_change(&mut self.state, domain, TxnId::default(), image)?;
            let kept = self.state.disks.get(&disk.id).cloned();
            let kept = kept.ok_or_else(|| format!("disk {} was deleted while the domain was detached", disk.name));
            return Some(self.fate(kept, Vec::new()));
        }
        let replaced_ids = taken_ids(&self.state, domain, image);
        let replace = |id: Uuid| if replaced_ids.contains(&id) { replacement_id(domain, id) } else { id };
        let mut image = image.clone();
        image.name = image.name.parse().map_or(image.name.clone(), |id| replace(id).to_string());
        for volume in &mut image.chain {
            volume.id = replace(volume.id);
            volume.owner = replace(volume.owner);
        }
        let disk = self.state.adopt_image(&self.attach, TxnId::default(), &image);
        Some(self.fate(disk, replaced_ids))
    }

    fn fate(&self, disk: Result<Disk, String>, replaced_ids: Vec<Uuid>) -> ImageFate {
        let illegal_mark =
            disk.iter().flat_map(|disk| self.state.chain(disk.id)).filter_map(|row| row.illegal_mark.as_ref()).last();
        ImageFate { illegal: illegal_mark.map(|mark| mark.reason.to_string()), disk, replaced_ids }
    }
}

/// The ids of an image that the cluster has outside the domain.
fn taken_ids(state: &State, domain: DomainId, image: &OvirtImage) -> Vec<Uuid> {
    let is_elsewhere = |id: DiskId| {
        state.disks.get(&id).is_some_and(|disk| state.domain_of(disk).is_none_or(|found| found.id != domain))
    };
    let is_image_taken = |id: &Uuid| {
        let disk = DiskId::from_uuid(*id);
        let placement = PlacementId::from_uuid(*id);
        is_elsewhere(disk)
            || state.index.trashed_disks.contains_key(&disk)
            || state.domain_of_placement(placement).is_some_and(|found| found != domain)
            || state.has_garbage_of(Token::adopted(placement))
    };
    // All users of a volume are in one domain, and a domain that is being attached has no trash.
    let is_volume_taken = |id: &Uuid| match state.volume_users(VolumeId::from_uuid(*id)).next() {
        Some(VolumeUser::Disk(disk)) => is_elsewhere(disk),
        user => user.is_some(),
    };
    let owners = image.chain.iter().map(|volume| volume.owner).filter(is_image_taken);
    let volumes = image.chain.iter().map(|volume| volume.id).filter(is_volume_taken);
    owners.chain(volumes).collect::<BTreeSet<_>>().into_iter().collect()
}

/// A valid name that no disk has, as close to the alias as possible.
fn free_name(state: &State, prefix: &str, id: DiskId, image: &OvirtImage) -> Result<Name, String> {
    let words = |text: &str| {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c));
        let joined = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
        Some(joined.trim_start_matches(['.', '_', '-']).to_owned()).filter(|name| !name.is_empty())
    };
    let stem = match image.disk_type {
        DiskType::OvfStore => Some("OVF_STORE".to_owned()),
        DiskType::Data
        | DiskType::Iso
        | DiskType::MemoryDump
        | DiskType::MemoryMetadata
        | DiskType::Scratch
        | DiskType::EngineDisk
        | DiskType::EngineLockspace
        | DiskType::EngineMetadata
        | DiskType::EngineConfiguration => {
            let transliterated = if state.meta.feature_level >= LEVEL_9 { words(&image.ascii_name) } else { None };
            transliterated.or_else(|| words(&image.alias)).or_else(|| words(&image.description))
        }
    };
    let plain = stem.as_ref().map(|stem| format!("{prefix}{stem}"));
    let id = id.to_string();
    let stem = plain.clone().unwrap_or_else(|| format!("{prefix}disk"));
    let suffixed = [format!("{stem:.STEM_BYTES_MAX$}-{id:.8}"), format!("{stem:.STEM_BYTES_MAX$}-{id}")];
    let mut names = plain.into_iter().chain(suffixed).filter_map(|name| name.parse::<Name>().ok());
    names.find(|name| state.disk_named(name).is_none()).ok_or_else(|| "no valid name is free for it".to_owned())
}

fn one_line(text: &str) -> String {
    let fitting = text.char_indices().take_while(|(at, c)| at + c.len_utf8() <= DESCRIPTION_BYTES_MAX);
    fitting.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect()
}

pub(super) fn volume_rows(state: &State, txn: TxnId, disk: DiskId, image: &OvirtImage) -> Vec<Volume> {
    let mut rows = Vec::<Volume>::new();
    let mut snapshots = 0_u32;
    for (at, found) in image.chain.iter().enumerate() {
        let child = image.chain.get(at + 1);
        let own_reason = found.illegal.then(|| format!("oVirt marked volume {} as illegal", found.id));
        let problem = if child.is_none() { image.problem.clone() } else { None };
        let reason = own_reason.into_iter().chain(problem).reduce(|own, problem| format!("{own}, and {problem}"));
        // oVirt keeps the names of snapshots in its engine. A snapshot was taken when the layer above it was created.
        let own_child = if found.owner == disk.uuid() { child } else { None };
        let snapshot = own_child.and_then(|child| {
            snapshots += 1;
            Some(Snapshot {
                id: None,
                name: format!("ovirt-{snapshots}").parse().ok()?,
                description: String::new(),
                created_ms: state.meta.clock_ms,
                txn,
                created_unix_ms: child.created_unix_s.saturating_mul(1000),
                frozen: None,
                origin: None,
                exports: Vec::new(),
            })
        });
        rows.push(Volume {
            parent: rows.last().map(|parent| parent.id),
            file_size: found.file_size,
            allocated_bytes: found.allocated_bytes,
            legal: reason.is_none(),
            preallocated: found.preallocated,
            snapshot,
            illegal_mark: reason.map(|reason| {
                let since_ms = state.meta.clock_ms;
                let by = MARKED_BY_ATTACH.to_owned();
                Box::new(IllegalMark { since_ms, by, reason: reason.into() })
            }),
            ..Volume::new(
                VolumeId::from_uuid(found.id),
                DiskId::from_uuid(found.owner),
                if found.qcow2 { Format::Qcow2 } else { Format::Raw },
                found.virtual_size,
            )
        });
    }
    rows
}

impl State {
    /// Assigns the next step. It changes headers in place, so a lost worker must be fenced.
    pub(super) fn adopt_next_page(&mut self, context: &mut ApplyContext, mut txn: Txn, progress: AdoptionProgress) {
        txn.progress = Progress::Handover(Handover { adopting: Some(progress), ..Handover::default() });
        self.next_section(context, txn, true);
    }

    /// Adds the disks of a page that a worker reported. The page is untrusted.
    pub(in crate::apply) fn adopt_page(&mut self, context: &mut ApplyContext, owner: Owner, page: &ImagePage) {
        let Some(mut txn) = self.owning_txn(owner).cloned() else { return };
        let Spec::Domain(DomainChange::Attach(attach)) = txn.spec.clone() else { return };
        let Some(mut progress) = txn.adoption_progress().cloned() else { return };
        if let Some(pending_abort) = txn.pending_abort.clone() {
            return self.abort(context, txn.id, pending_abort, false);
        }
        let (changed, added): (Vec<_>, Vec<_>) =
            page.images.iter().partition(|image| image.change.is_some() && self.adopts_changed_disks());
        let most = self.meta.settings.disks_max;
        if (self.disks.len() + added.iter().filter(|image| !image.chain.is_empty()).count()) as u64 > most {
            let message = format!("adopting the domain's disks would exceed the limit of {}", plural(most, "disk"));
            let refusal = Refusal::new(Class::Exhausted, Reason::TooManyDisks, message);
            return self.abort(context, txn.id, refusal.hint("delete unused disks: sdm disk list"), false);
        }
        // Each page is repeated at most once. An id that is still taken then makes its disk invalid.
        if progress.replaced_ids.is_empty() {
            let taken = added.iter().flat_map(|image| taken_ids(self, attach.domain, image));
            progress.replaced_ids = taken.collect::<BTreeSet<_>>().into_iter().collect();
            if !progress.replaced_ids.is_empty() {
                progress.has_replaced_ids = true;
                return self.adopt_next_page(context, txn, progress);
            }
        }
        for image in changed {
            if let Some(disk) = adopt_change(self, attach.domain, txn.id, image)
                && !self.disks.contains(&disk.id)
            {
                progress.deleted += 1;
                if progress.deleted <= SKIP_NOTES_MAX {
                    self.note(&mut txn, format!("disk {} was deleted while the domain was detached", disk.name));
                }
            }
        }
        let directory = if attach.block.is_some() { "" } else { "images/" };
        for image in added {
            // A directory that got a new name can appear again on a later page.
            let placement = image.name.parse().ok().and_then(|id| self.domain_of_placement(id));
            if placement != Some(attach.domain)
                && let Err(why) = self.adopt_image(&attach, txn.id, image)
            {
                progress.skipped += 1;
                if progress.skipped <= SKIP_NOTES_MAX {
                    self.note(&mut txn, format!("skipped {directory}{}: {why}", image.name));
                }
            }
        }
        if attach.block.is_some() {
            adopt_maps(self, context, attach.domain, txn.id, &page.maps);
        }
        if let Some(after) = page.next_after.clone().filter(|after| *after > progress.after) {
            return self.adopt_next_page(
                context,
                txn,
                AdoptionProgress { after, replaced_ids: Vec::new(), ..progress },
            );
        }
        let name = &attach.name;
        let disks = self.disks_in(attach.domain);
        let mut summary = format!("attach domain {name} at {} with {}", attach.path, plural(disks, "disk"));
        if progress.deleted > 0 {
            summary += &format!("; disks deleted while it was detached: {}", progress.deleted);
        }
        if progress.has_replaced_ids {
            summary += "; ids that this cluster already had were replaced";
        }
        if progress.skipped > 0 && attach.block.is_some() {
            summary += &format!("; skipped, and held as garbage: {} (sdm gc list)", progress.skipped);
        } else if progress.skipped > 0 {
            summary += &format!("; skipped entries of images/: {} (sdm gc audit {name})", progress.skipped);
        }
        txn.summary = summary.into();
        self.arrived(context, txn, attach.domain);
    }

    /// Adds one disk, or says why it cannot be added.
    fn adopt_image(&mut self, attach: &AttachDomain, txn: TxnId, image: &OvirtImage) -> Result<Disk, String> {
        let id = if image.chain.is_empty() { None } else { image.name.parse::<DiskId>().ok() };
        let id = id.ok_or_else(|| image.problem.clone().unwrap_or_default())?;
        let placement = PlacementId::from_uuid(id.uuid());
        let domain = attach.domain;
        let prefix = attach.more.as_ref().map_or("", |more| more.prefix.as_str());
        let rows = volume_rows(self, txn, id, image);
        let first_own = image.chain.iter().find(|volume| volume.owner == id.uuid());
        let disk = Disk {
            created_unix_ms: first_own.map_or(0, |volume| volume.created_unix_s.saturating_mul(1000)),
            description: one_line(&image.description),
            template: image.template,
            ovirt: Some(Box::new(OvirtDisk { disk_type: image.disk_type, alias: Some(image.alias.clone()) })),
            ..Disk::new(
                id,
                free_name(self, prefix, id, image)?,
                placement,
                rows.iter().map(|row| row.id).collect(),
                txn,
                self.meta.clock_ms,
            )
        };
        // A template's volume arrives with the first disk that uses it.
        let (known, volumes): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| self.volumes.contains(&row.id));
        let token = Token::adopted(placement);
        let contents = DomainContents {
            disks: vec![disk.clone()],
            volumes,
            placements: vec![Placement {
                id: placement,
                domain,
                disk: id,
                token,
                txn,
                cluster: None,
                stamps: Stamps::default(),
            }],
            ..DomainContents::default()
        };
        self.find_wrong(domain, &contents)?;
        self.put_contents(attach, contents);
        for found in known.into_iter().filter(|row| !row.legal) {
            if let Some(row) = self.volumes.get(&found.id).cloned() {
                self.put_volume(Volume { legal: false, illegal_mark: found.illegal_mark, ..row });
            }
        }
        // The `.meta` files of an illegal disk are evidence of what oVirt was doing, so they stay.
        if image.stale_metadata && self.is_legal(&disk) {
            self.want_projection(placement);
        }
        Ok(disk)
    }

    /// Keeps workers of the first release out of a domain. They would refuse its marks and rewrite its `.meta` files.
    pub(super) fn exclude_old_workers(&mut self, id: DomainId) {
        let Some(domain) = self.domains.get(&id).filter(|domain| !domain.from_ovirt).cloned() else { return };
        self.put_domain(Domain { from_ovirt: true, ..domain });
        for mut worker in self.workers.values().filter(|worker| !worker.supports(LEVEL_8)).cloned().collect::<Vec<_>>()
        {
            if let Some(probe) = worker.domains.get_mut(&id) {
                probe.error = Some(TOO_OLD.to_owned());
                self.put_worker(worker);
            }
        }
    }

    /// Why a worker does not count as reaching a domain, whatever its probe says.
    pub(in crate::apply) fn too_old_for(&self, worker: &Worker, id: DomainId) -> Option<String> {
        let domain = self.domains.get(&id)?;
        if domain.block.is_some() && !worker.supports(LEVEL_9) {
            return Some("its release has no block domains; upgrade the worker".to_owned());
        }
        // It would write to the former LUNs, if its paths still lead to them.
        if domain.block.as_ref().is_some_and(|block| block.acceptance.is_some()) && !worker.supports(LEVEL_10) {
            return Some("its release cannot verify accepted LUNs; upgrade the worker".to_owned());
        }
        (!worker.supports(LEVEL_8) && domain.from_ovirt).then(|| TOO_OLD.to_owned())
    }
}
