//! Plans domain changes, and refuses requests immediately when a domain's state forbids them.

use super::luns;
use crate::index::volume_users::VolumeUser;
use crate::plan::Plan;
use crate::plan::disk::relocation;
use crate::plan::disk::snapshot_ids::with_snapshot_volume;
use crate::plan::domain::block_domains;
use crate::plan::domain::sanlock;
use crate::plan::domain_word;
use crate::plan::plan;
use crate::plan::replicas::backups;
use crate::plan::tasks;
use crate::shared_storage::block;
use crate::shared_storage::luns::require_all;
use crate::shared_storage::luns::require_trust_possible;
use crate::state::State;
use crate::tables::attachments::Attachment;
use crate::tables::catalog::Domain;
use crate::tables::catalog::DomainState;
use crate::tables::forgotten_domains::FORGOTTEN_MAX;
use crate::tables::gc::garbage::Garbage;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::LockSet;
use crate::tables::locks::Mode;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::locks::Resource;
use crate::tables::replicas::Replica;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::AttachDomain;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::domain_spec::DomainContents;
use crate::tables::work::Owner;
use sdm_proto::block::LunFaultKind;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::human::plural;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::names::check_domain_path;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Blocker;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// Most disks in a detached domain. The catalog is written and read in sections, one log entry each.
const DETACHED_DISKS_MAX: u64 = 100_000;

/// Maximum number of catalog sections: enough for `DETACHED_DISKS_MAX` disks with the longest chains.
const SECTIONS_MAX: u32 = 100_000;

/// Disks checked for users in other domains before a detach begins. The rest are checked section by section.
const PRECHECKED_DISKS_MAX: usize = 200;

pub(super) fn name_of(domain: &Name) -> (Resource, Mode) {
    (Resource::Name(format!("domain/{domain}")), Mode::Exclusive)
}

impl State {
    /// The plan, if the operation may begin now. Called when a request arrives and when its locks are granted. A
    /// running transaction uses `plan` alone, so that it can finish.
    pub(crate) fn plan_admitted(&self, spec: &Spec, own_lock: Option<u64>) -> Result<Plan, Refusal> {
        let plan = self.plan(with_snapshot_volume(self, spec)?.as_ref().unwrap_or(spec))?;
        if let Spec::Domain(change) = spec {
            match change {
                DomainChange::Detach { domain } | DomainChange::Delete { domain } => {
                    require_all(self, *domain)?;
                    if matches!(change, DomainChange::Delete { .. }) {
                        luns::refuse_changed_paths(self, *domain)?;
                    }
                    self.refuse_domain_in_use(*domain, spec, own_lock)?;
                }
                DomainChange::Forget { domain } => self.refuse_forget(*domain, own_lock)?,
                DomainChange::Reduce { domain, lun, is_lost } => luns::refuse_lun_in_use(self, *domain, lun, *is_lost)?,
                DomainChange::Accept(accept) => luns::refuse_accept(self, accept, own_lock)?,
                DomainChange::Repair { domain, trusts_catalog: true } => require_trust_possible(self, *domain)?,
                DomainChange::Extend { domain, .. }
                | DomainChange::Repair { domain, trusts_catalog: false }
                | DomainChange::Discard { domain } => {
                    require_all(self, *domain)?;
                }
                DomainChange::Maintenance { .. }
                | DomainChange::Activate { .. }
                | DomainChange::Rename { .. }
                | DomainChange::Attach(_)
                | DomainChange::EnableSanlock { .. }
                | DomainChange::DisableSanlock { .. }
                | DomainChange::CreateBlock(_)
                | DomainChange::SetFencing { .. }
                | DomainChange::SetDisposal { .. }
                | DomainChange::Drain { .. } => {}
            }
            return Ok(plan);
        }
        if let Some(domain) = tasks::filled_domain(self, spec) {
            tasks::refuse_draining(self, domain)?;
        }
        for (resource, mode) in &plan.locks {
            if let Resource::Domain(id) = resource
                && matches!(mode, Mode::IntentExclusive | Mode::Exclusive)
                && let Some(domain) = self.domains.get(id)
            {
                self.refuse_maintenance(domain)?;
            }
        }
        Ok(plan)
    }

    /// Refuses new work in a domain that is in maintenance.
    ///
    /// # Errors
    /// `DOMAIN_IN_MAINTENANCE`, with the start time, operator and reason.
    pub fn refuse_maintenance(&self, domain: &Domain) -> Result<(), Refusal> {
        let DomainState::Maintenance(maintenance) = &domain.state else { return Ok(()) };
        let seconds = self.meta.clock_ms.saturating_sub(maintenance.since_ms) / 1000;
        let by = if maintenance.by.is_empty() { String::new() } else { format!(" by {}", maintenance.by) };
        let why = if maintenance.reason.is_empty() { String::new() } else { format!(" ({})", maintenance.reason) };
        let message = format!("domain {} is in maintenance for {seconds} s{by}{why}", domain.name);
        let name = &domain.name;
        let hint = if self.check_reachable(domain.id).is_ok() {
            format!("sdm domain activate {name}")
        } else {
            format!(
                "when a worker reaches the domain again (sdm worker list): sdm domain activate {name}; if \
                     its storage is permanently lost: sdm domain forget {name} --confirm {name} --reason TEXT"
            )
        };
        Err(Refusal::new(Class::Precondition, Reason::DomainInMaintenance, message).hint(hint).blocker(
            "transaction",
            maintenance.txn.to_string(),
            "put the domain into maintenance",
        ))
    }

    pub(in crate::plan) fn plan_domain_change(&self, change: &DomainChange) -> Result<Plan, Refusal> {
        match change {
            DomainChange::Attach(attach) => self.plan_domain_attach(attach),
            DomainChange::Rename { domain, name } => self.plan_domain_rename(self.known_domain(*domain)?, name),
            DomainChange::Maintenance { domain } => self.plan_domain_state(*domain, "put domain", "into maintenance"),
            DomainChange::Activate { domain } => self.plan_domain_state(*domain, "activate domain", ""),
            DomainChange::CreateBlock(create) => block_domains::plan_create(self, create),
            DomainChange::Extend { domain, devices } => block_domains::plan_extend(self, *domain, devices),
            DomainChange::Repair { domain, .. } => block_domains::plan_repair(self, *domain),
            DomainChange::Drain { domain, lun, is_on } => luns::plan_drain(self, *domain, lun, *is_on),
            DomainChange::Reduce { domain, lun, .. } => luns::plan_reduce(self, *domain, lun),
            DomainChange::Accept(accept) => luns::plan_accept(self, accept),
            DomainChange::SetDisposal { domain, discards, erases } => {
                block_domains::plan_disposal(self, *domain, *discards, *erases)
            }
            DomainChange::Discard { domain } => block_domains::plan_discard(self, *domain),
            DomainChange::Detach { domain } => {
                // oVirt and release 0.2 would attach such a disk without its block.
                for disk in self.index.foreign_chains.iter().filter_map(|disk| self.disks.get(disk)) {
                    if self.domain_of(disk).is_some_and(|own| own.id == *domain) {
                        crate::runs::foreign_chain::refuse_use(self, disk)?;
                    }
                }
                let plan = self.plan_domain_end(*domain, "detach")?;
                self.refuse_large(self.disks_in(*domain))?;
                Ok(plan)
            }
            DomainChange::Delete { domain } => self.plan_domain_end(*domain, "delete"),
            DomainChange::Forget { domain } => self.plan_domain_forget(*domain),
            DomainChange::EnableSanlock { domain, sanlock } => sanlock::plan_enable(self, *domain, *sanlock),
            DomainChange::SetFencing { domain, is_on } => block_domains::plan_fencing(self, *domain, *is_on),
            DomainChange::DisableSanlock { domain } => sanlock::plan_disable(self, *domain),
        }
    }

    pub(in crate::plan) fn plan_domain_state(&self, id: DomainId, verb: &str, end: &str) -> Result<Plan, Refusal> {
        let domain = self.known_domain(id)?;
        let summary = format!("{verb} {} {end}", domain.name);
        Ok(plan(vec![name_of(&domain.name)], summary.trim_end().to_owned(), &[domain_word(domain)]))
    }

    fn plan_domain_rename(&self, domain: &Domain, name: &Name) -> Result<Plan, Refusal> {
        self.refuse_domain_name(name, Some(domain.id))?;
        let locks = vec![name_of(&domain.name), name_of(name)];
        let summary = format!("rename domain {} to {name}", domain.name);
        Ok(plan(locks, summary, &[domain_word(domain), format!("domain/{name}")]))
    }

    fn plan_domain_end(&self, id: DomainId, verb: &str) -> Result<Plan, Refusal> {
        let domain = self.known_domain(id)?;
        if domain.state.is_active() {
            let message = format!("cannot {verb} domain {}: it is active and must be in maintenance", domain.name);
            return Err(Refusal::new(Class::Precondition, Reason::DomainActive, message)
                .hint(format!("sdm domain maintenance {}, then retry", domain.name)));
        }
        // Without its label, a LUN would look as if it were wiped already.
        let probes =
            self.workers.values().filter(|worker| worker.is_live()).filter_map(|worker| worker.domains.get(&id));
        if probes.flat_map(|probe| &probe.lun_faults).any(|fault| fault.kind == LunFaultKind::LabelLost) {
            let message = format!("cannot {verb} domain {}: one of its LUNs has lost its label", domain.name);
            return Err(Refusal::new(Class::Precondition, Reason::LunDamaged, message)
                .hint(format!("sdm domain repair {}, then retry", domain.name)));
        }
        let locks = vec![(Resource::Domain(id), Mode::Exclusive), name_of(&domain.name)];
        Ok(plan(locks, format!("{verb} domain {}", domain.name), &[domain_word(domain)]))
    }

    /// Only a domain in maintenance or an unreachable one can be forgotten. The operator decides that it is lost.
    fn plan_domain_forget(&self, id: DomainId) -> Result<Plan, Refusal> {
        let lock = (Resource::Domain(id), Mode::Exclusive);
        if !self.domains.contains(&id) && self.garbage_in(id).next().is_some() {
            return Ok(plan(
                vec![lock],
                format!("forget the remaining garbage of domain {id}"),
                &[format!("domain/{id}")],
            ));
        }
        let domain = self.known_domain(id)?;
        if domain.state.is_active()
            && let Some(worker) = self.index.contents.reaching(id).next()
        {
            let name = &domain.name;
            let worker = self.worker_label(worker);
            let message = format!("domain {name} is active, and worker {worker} reaches it: its storage is not lost");
            // Detach and delete are also refused while the domain is active.
            let hint = format!(
                "run `sdm domain maintenance {name}` first; then keep its data (sdm domain detach {name}), \
                     delete it (sdm domain delete {name}), or forget the domain anyway"
            );
            return Err(Refusal::new(Class::Precondition, Reason::DomainReached, message).hint(hint).blocker(
                "worker",
                worker,
                "reaches the domain",
            ));
        }
        if self.forgotten.len() >= FORGOTTEN_MAX {
            let message = format!("the limit of {FORGOTTEN_MAX} forgotten domains is reached");
            return Err(Refusal::new(Class::Exhausted, Reason::TooManyForgotten, message)
                .hint("leave the domain in maintenance: sdm domain maintenance NAME"));
        }
        let locks = vec![lock, name_of(&domain.name)];
        let disks = self.disks_in(id);
        Ok(plan(locks, format!("forget domain {} with {}", domain.name, plural(disks, "disk")), &[domain_word(domain)]))
    }

    /// Refuses to forget a domain while a transaction works in it, or a live host has a disk of it.
    fn refuse_forget(&self, id: DomainId, own_lock: Option<u64>) -> Result<(), Refusal> {
        let mut found = self.domain_locks(id, own_lock, &self.ending_with_domain(id));
        let live = |at: &&Attachment| {
            self.workers.get(&at.worker).is_some_and(crate::tables::cluster::workers::Worker::is_live)
        };
        let attached = self.attachments_in(id).filter(live).take(BLOCKERS_SHOWN);
        found.extend(attached.map(|attachment| self.attachment_blocker(attachment)));
        if found.is_empty() {
            return Ok(());
        }
        found.truncate(BLOCKERS_SHOWN);
        let name = self.domains.get(&id).map_or_else(|| id.to_string(), |domain| domain.name.to_string());
        let message = format!("domain {name} cannot be forgotten: it is in use; nothing was changed");
        let refusal = Refusal::new(Class::Precondition, Reason::DomainInUse, message)
            .hint("clear the listed blockers, then retry with a new request id");
        Err(found.into_iter().fold(refusal, |refusal, at| refusal.blocker(&at.kind, at.id, at.description)))
    }

    /// Refuses a name that another domain has.
    fn refuse_domain_name(&self, name: &Name, own: Option<DomainId>) -> Result<(), Refusal> {
        if self.domain_named(name).is_none_or(|other| Some(other.id) == own) {
            return Ok(());
        }
        Err(Refusal::new(Class::Conflict, Reason::DomainExists, format!("domain {name} already exists"))
            .hint(format!("choose another name, or see `sdm domain show {name}`")))
    }

    /// Refuses a path that another domain uses, or that is inside another domain's directory.
    pub(in crate::plan) fn refuse_domain_path(&self, path: &str) -> Result<(), Refusal> {
        let taken = |domain: &&Domain| {
            if let Some(block) = &domain.block {
                return block.layout.luns.iter().any(|lun| lun.path == path);
            }
            let parent = domain.location.path();
            let own = format!("{}/{}", parent.trim_end_matches('/'), domain.id);
            parent == path
                || path.strip_prefix(own.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let Some(other) = self.domains.values().find(taken) else { return Ok(()) };
        let message = format!(
            "domain {} already uses the path {}",
            other.name,
            if other.block.is_some() { path } else { other.location.path() }
        );
        Err(Refusal::new(Class::Conflict, Reason::DomainPathTaken, message)
            .hint("two domains cannot share a path; choose another directory or device")
            .blocker("domain", other.name.as_str(), format!("at {}", other.location)))
    }

    /// Checks a domain that was created after the backup from which this cluster was restored.
    pub(crate) fn check_later_domain(&self, id: DomainId, name: &Name, path: &str) -> Result<(), Refusal> {
        check_domain_path(path)?;
        self.refuse_forgotten(id)?;
        self.refuse_domain_name(name, None)?;
        self.refuse_domain_path(path)?;
        self.refuse_too_many(&DomainContents::default(), 1)
    }

    fn plan_domain_attach(&self, attach: &AttachDomain) -> Result<Plan, Refusal> {
        let AttachDomain { domain, name, path, contents, .. } = attach;
        check_domain_path(path)?;
        if let Some(known) = self.domains.get(domain) {
            let message = format!("domain {domain} is already attached as {}", known.name);
            return Err(Refusal::new(Class::Conflict, Reason::DomainExists, message).hint("sdm domain list"));
        }
        contents.sanlock.map_or(Ok(()), sanlock::check_setting)?;
        if attach.block.is_some() {
            self.refuse_forgotten_luns(*domain)?;
        } else {
            self.refuse_forgotten(*domain)?;
        }
        self.refuse_domain_name(name, None)?;
        self.refuse_domain_path(path)?;
        self.refuse_too_many(contents, 1)?;
        self.check_contents(*domain, contents)?;
        self.refuse_clashes(contents)?;
        if let Some(more) = attach.more.as_ref().filter(|more| more.sections > SECTIONS_MAX) {
            let message =
                format!("the catalog of domain {domain} has {} sections; the limit is {SECTIONS_MAX}", more.sections);
            return Err(
                Refusal::new(Class::Precondition, Reason::BadDomainCatalog, message).hint("the domain was not changed")
            );
        }
        if let Some(garbage) = self.garbage_in(*domain).next() {
            let message = format!("domain {domain} was deleted, and its directory is being removed");
            let words = self.garbage_blocker(garbage).description;
            return Err(Refusal::new(Class::Precondition, Reason::DomainDeleted, message).hint("sdm gc list").blocker(
                "garbage",
                garbage.id.to_string(),
                words,
            ));
        }
        let mut locks = vec![
            name_of(name),
            (Resource::Name(format!("path/{path}")), Mode::Exclusive),
            (Resource::Domain(*domain), Mode::Exclusive),
        ];
        locks.extend(attach.block.as_ref().map(|layout| block_domains::plan_attach(self, attach, layout)).transpose()?);
        locks.extend(contents.disks.iter().map(|disk| crate::plan::disk_name(&disk.name)));
        let summary = match attach.adoption {
            Some(_) => format!("attach domain {name} at {path} and adopt any disks from oVirt"),
            None => format!("attach domain {name} at {path} with {}", plural(contents.disks.len() as u64, "disk")),
        };
        Ok(plan(locks, summary, &[format!("domain/{name}")]))
    }

    fn refuse_large(&self, disks: u64) -> Result<(), Refusal> {
        if disks <= DETACHED_DISKS_MAX {
            return Ok(());
        }
        let message =
            format!("the domain has {disks} disks; at most {DETACHED_DISKS_MAX} can be detached with a domain");
        Err(Refusal::new(Class::Exhausted, Reason::DomainTooLarge, message)
            .hint("move disks to other domains (sdm disk move) until it is small enough"))
    }

    /// Refuses a detach or delete while the domain is in use. Each blocker names the command that clears it.
    fn refuse_domain_in_use(&self, id: DomainId, spec: &Spec, own_lock: Option<u64>) -> Result<(), Refusal> {
        block::refuse_unmapped(self, id)?;
        block_domains::refuse_reserved(self, id)?;
        let deleting = matches!(spec, Spec::Domain(DomainChange::Delete { .. }));
        let mut found: Vec<Blocker> = self.domain_locks(id, own_lock, &[]);
        found.extend(self.garbage_in(id).take(BLOCKERS_SHOWN).map(|row| self.garbage_blocker(row)));
        let attached = self.attachments_in(id).take(BLOCKERS_SHOWN);
        found.extend(attached.map(|attachment| self.attachment_blocker(attachment)));
        let projections = self.index.projecting.range((id, PlacementId::default())..);
        let projections = projections.take_while(|(of, _)| *of == id).take(BLOCKERS_SHOWN);
        found.extend(projections.map(|(_, placement)| {
            let late = self.describe_stale_writer(Owner::Projection(*placement));
            let words = late.unwrap_or_else(|| "its metadata is being written to the storage; wait".to_owned());
            blocker("projection", placement.to_string(), &words)
        }));
        if self.index.describing.contains(&id) {
            let late = self.describe_stale_writer(Owner::Describe(id));
            let words = late.unwrap_or_else(|| "the domain's name is being written to the storage; wait".to_owned());
            found.push(blocker("projection", id.to_string(), &words));
        }
        let has_points_here = |replica: &&Replica| {
            let has_disk_here = replica.targets().any(|disk| self.domain_of_disk(disk) == Some(id));
            replica.domain == id || (has_disk_here && self.meta.feature_level >= LEVEL_10)
        };
        for replica in self.replicas.values().filter(has_points_here).take(BLOCKERS_SHOWN) {
            let words = format!(
                "keeps its points in the domain; sdm replica promote {0}, or sdm replica delete {0}",
                replica.name
            );
            found.push(blocker("replica", replica.name.as_str(), &words));
        }
        if let Some(hint) = backups::domain_hint(self, id) {
            found.push(blocker("domain", id.to_string(), &format!("gets the backups of all VMs; {hint}")));
        }
        if !deleting && self.meta.feature_level >= LEVEL_10 {
            // A promoted replica can have such a chain, and an attach would not accept it.
            let most = self.meta.settings.chain_max;
            let long = self.disks_in_from(id, DiskId::default()).filter(|disk| disk.volumes.len() as u64 > most);
            found.extend(long.take(BLOCKERS_SHOWN).map(|disk| {
                let words =
                    format!("has more than {most} volumes; delete some of them: sdm snapshot list {}", disk.name);
                blocker("disk", disk.name.as_str(), &words)
            }));
        }
        if !deleting {
            // A cluster below level 11 would attach such a template as a legal one.
            let lost = self.disks_in_from(id, DiskId::default()).filter(|disk| disk.has_lost_copy);
            found.extend(lost.take(BLOCKERS_SHOWN).map(|disk| {
                let words = format!("is a template whose copy is damaged; sdm template delete {}", disk.name);
                blocker("disk", disk.name.as_str(), &words)
            }));
            found.extend(self.sharers_elsewhere(id).into_iter().take(BLOCKERS_SHOWN));
            if found.is_empty() {
                found.extend(relocation::detach_blockers(self, id));
            }
            // oVirt would reuse the extents, and a thin volume may have some that only its seal finds.
            let grants = self.grants.values().filter(|grant| grant.domain == id && block::is_closed(self, grant));
            let hosts: BTreeSet<_> = grants.map(|grant| grant.worker).collect();
            found.extend(hosts.into_iter().map(|worker| {
                let words = format!("may still use extents of the domain; {}", block::release_hint(self, worker));
                blocker("worker", self.worker_label(worker), &words)
            }));
        }
        if deleting {
            for disk in self.disks_in_from(id, DiskId::default()).take(BLOCKERS_SHOWN) {
                let words = format!(
                    "is in the domain; sdm disk move {0} --to DOMAIN, or sdm disk delete {0} (after `sdm \
                         domain activate`)",
                    disk.name
                );
                found.push(blocker("disk", disk.name.to_string(), &words));
            }
        }
        if found.is_empty() {
            found.extend(
                block::maps_in(self, id)
                    .filter(|map| !self.placements.contains(&map.placement))
                    .take(BLOCKERS_SHOWN)
                    .map(|map| {
                        blocker(
                            "placement",
                            map.placement.to_string(),
                            "holds extents, but is not in the catalog; sdm backup reconcile --dry-run",
                        )
                    }),
            );
        }
        if found.is_empty() {
            return Ok(());
        }
        let name = self.domains.get(&id).map_or_else(|| id.to_string(), |domain| domain.name.to_string());
        let verb = if deleting { "deleted" } else { "detached" };
        let message = format!("domain {name} cannot be {verb}: it is in use; nothing was changed");
        found.truncate(BLOCKERS_SHOWN);
        let refusal = Refusal::new(Class::Precondition, Reason::DomainInUse, message)
            .hint("clear the listed blockers, then retry with a new request id");
        Err(found.into_iter().fold(refusal, |refusal, at| refusal.blocker(&at.kind, at.id, at.description)))
    }

    /// Disks and trash in other domains that share this domain's volumes. A shared volume's row cannot both leave and
    /// stay.
    fn sharers_elsewhere(&self, id: DomainId) -> Vec<Blocker> {
        let looked_at = self.disks_in_from(id, DiskId::default()).take(PRECHECKED_DISKS_MAX);
        let volumes: BTreeSet<_> = looked_at.flat_map(|disk| disk.volumes.iter().copied()).collect();
        self.sharers_of(id, &volumes)
    }

    /// Users of these volumes outside the domain.
    pub(crate) fn sharers_of(&self, id: DomainId, volumes: &BTreeSet<VolumeId>) -> Vec<Blocker> {
        let users: BTreeSet<_> = volumes.iter().flat_map(|volume| self.volume_users(*volume)).collect();
        let mut found = Vec::new();
        for user in users {
            match user {
                VolumeUser::Disk(disk) => {
                    let Some(disk) = self.disks.get(&disk) else { continue };
                    let domain = self.domain_of(disk);
                    if domain.is_some_and(|domain| domain.id == id) {
                        continue;
                    }
                    let words = format!(
                        "is in domain {} and shares volumes with disks in this domain; move them to one domain \
                         (sdm disk move DISK --to DOMAIN --keep-sharing), or run `sdm disk flatten {}`",
                        domain.map_or("?", |domain| domain.name.as_str()),
                        disk.name
                    );
                    found.push(blocker("disk", disk.name.to_string(), &words));
                }
                VolumeUser::Trash(garbage) => {
                    if let Some(row) = self.garbage.get(&garbage).filter(|row| row.place.domain != id) {
                        found.push(self.garbage_blocker(row));
                    }
                }
            }
        }
        found
    }

    /// Lock sets that hold the domain and block its exclusive use.
    pub fn domain_holders(&self, id: DomainId) -> impl Iterator<Item = &LockSet> + '_ {
        let locks = self.lock_blockers(&exclusive_lock_on(id)).into_iter();
        locks.filter_map(|lock| self.locks.get(&lock)).filter(|lock| lock.granted.is_some())
    }

    /// Blockers for the locks on a domain, except `own_lock` and those in `ending`.
    pub(super) fn domain_locks(&self, id: DomainId, own_lock: Option<u64>, ending: &[(u64, TxnId)]) -> Vec<Blocker> {
        let locks = self
            .lock_blockers_except(&exclusive_lock_on(id), ending)
            .into_iter()
            .filter(|lock| Some(*lock) != own_lock);
        let words = |lock: &LockSet| {
            let (state, seconds) = self.lock_state_and_age(lock);
            let long = format!(" for {seconds} s");
            let next = match lock.owner {
                LockOwner::Txn(txn) if self.index.fencing_txns.contains(&txn) => {
                    format!("sdm txn show {txn} (unfenced)")
                }
                LockOwner::Txn(txn) if self.txns.get(&txn).is_some_and(Txn::is_irreversible) => {
                    format!("wait, the transaction can only roll forward: sdm txn show {txn}")
                }
                LockOwner::Txn(txn) => self.release_hint(txn),
                LockOwner::Session(session) => format!("wait, or sdm lock release {} --session {session}", lock.id),
            };
            blocker(
                "lock",
                lock.id.to_string(),
                &format!("{state}{long} by {}; {next}", self.describe_lock_owner(lock)),
            )
        };
        locks.filter_map(|lock| self.locks.get(&lock)).map(words).collect()
    }

    pub(super) fn attachment_blocker(&self, attachment: &Attachment) -> Blocker {
        let disk =
            self.disks.get(&attachment.disk).map_or_else(|| attachment.disk.to_string(), |disk| disk.name.to_string());
        let words =
            format!("disk {disk} is {}; {}", self.describe_attachment(attachment), self.detach_hint(attachment, &disk));
        blocker("attachment", attachment.token.to_string(), &words)
    }

    pub(super) fn garbage_blocker(&self, garbage: &Garbage) -> Blocker {
        let mut next = self.deletion_hint(garbage);
        if self.restorable(garbage).is_ok() && garbage.due_ms > self.meta.clock_ms {
            let domain = self.domains.get(&garbage.place.domain).filter(|domain| !domain.state.is_active());
            let activate = domain.map(|domain| format!("sdm domain activate {}, then ", domain.name));
            next += &format!("; to keep the disk: {}sdm gc trash restore {}", activate.unwrap_or_default(), garbage.id);
        }
        let long = self.since(garbage.since_ms);
        let there = if long.is_empty() { long } else { format!(", pending{long}") };
        let subject = match (&garbage.trash, self.domains.get(&garbage.place.domain)) {
            (Some(trash), Some(domain)) => format!("disk {} is in the trash of {}", trash.disk.name, domain.name),
            (Some(_) | None, _) => garbage.evidence.to_string(),
        };
        blocker("garbage", garbage.id.to_string(), &format!("{subject}{there}; {next}"))
    }
}

/// Names the VMs and the replicas that lose disks with a detached domain.
pub(crate) fn users_warning(state: &State, domain: DomainId) -> Option<String> {
    let is_here = |disk: DiskId| state.domain_of_disk(disk) == Some(domain);
    let vms = state.definitions.values().filter(|row| row.definition.disks().any(is_here));
    let replicas = state.replicas.values().filter(|replica| replica.sources().any(|disk| is_here(disk.source)));
    let mut users: Vec<String> = vms.map(|row| format!("VM {}", crate::runs::vm_label(&row.definition.name))).collect();
    users.extend(replicas.map(|replica| format!("replica {}", replica.name)));
    if users.is_empty() {
        return None;
    }
    let more = users.len().saturating_sub(BLOCKERS_SHOWN);
    users.truncate(BLOCKERS_SHOWN);
    if more > 0 {
        users.push(format!("{more} more"));
    }
    Some(format!("until the domain is attached again, its disks are absent from {}", users.join(", ")))
}

pub(super) fn blocker(kind: &str, id: impl Into<String>, description: &str) -> Blocker {
    Blocker { kind: kind.to_owned(), id: id.into(), description: description.into() }
}

/// A lock request for exclusive use of a domain, used to find its blockers.
fn exclusive_lock_on(id: DomainId) -> LockSet {
    LockSet {
        id: u64::MAX,
        owner: LockOwner::Txn(TxnId::default()),
        resources: BTreeMap::from([(Resource::Domain(id), Mode::Exclusive)]),
        why: String::new().into(),
        requested_ms: 0,
        deadline_ms: 0,
        granted: None,
        txn: None,
    }
}
