//! Transfers a domain's catalog. A detach writes it to storage before releasing the domain; an attach reads it after
//! claiming the domain. A large catalog moves in sections, one per step and entry. Users see all disks or none.

use crate::apply::ApplyContext;
use crate::apply::domain::sanlock::commit_enable;
use crate::apply::stamps;
use crate::state::State;
use crate::tables::catalog::Domain;
use crate::tables::catalog::DomainState;
use crate::tables::catalog::Placement;
use crate::tables::domain_catalog::AdoptionProgress;
use crate::tables::domain_catalog::Handover;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::AttachDomain;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::domain_spec::DomainContents;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::location::Location;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use std::collections::BTreeSet;

/// Refusals that mean the domain's ownership marker names another cluster.
const OWNED_BY_OTHER_CLUSTER: [Reason; 2] = [Reason::DomainTaken, Reason::OtherClustersDomain];

impl State {
    /// The first piece of a detach, or `None` if the catalog fits in one piece.
    pub(in crate::apply) fn first_handover(&self, change: &DomainChange) -> Option<Handover> {
        let DomainChange::Detach { domain } = change else { return None };
        self.contents_from(*domain, DiskId::default()).1.map(|from| Handover {
            section: 1,
            from: Some(from),
            ..Handover::default()
        })
    }

    /// Handles a finished step: starts the next section, or completes the detach or attach.
    pub(in crate::apply) fn handed_over(
        &mut self,
        context: &mut ApplyContext,
        mut txn: Txn,
        attempt: &Attempt,
        change: &DomainChange,
    ) {
        match change {
            DomainChange::Detach { domain } => match txn.handover().cloned() {
                Some(Handover { section, from: Some(first), .. }) => {
                    // Sections are ignored without their header, so an abort is still safe.
                    if let Some(pending_abort) = txn.pending_abort.clone() {
                        return self.abort(context, txn.id, pending_abort, false);
                    }
                    let (contents, next) = self.contents_from(*domain, first);
                    if let Err(refusal) = self.refuse_sharers(*domain, &contents) {
                        return self.abort(context, txn.id, refusal, false);
                    }
                    let section = if next.is_some() { section.saturating_add(1) } else { section };
                    txn.progress = Progress::Handover(Handover { section, from: next, ..Handover::default() });
                    self.next_section(context, txn, true);
                }
                _ => {
                    let Some(domain) = self.domains.get(domain).cloned() else { return };
                    // It is too late for a pending abort.
                    txn.pending_abort = None;
                    self.note(&mut txn, format!("attempt {} ({}) released the domain", attempt.number, attempt.token));
                    self.begin_leaving(context, txn, domain);
                }
            },
            DomainChange::Attach(attach) => {
                self.commit_domain_attach(&txn, attempt, attach);
                self.note(&mut txn, format!("attempt {} ({}) claimed the domain", attempt.number, attempt.token));
                if attach.more.is_none() {
                    return self.arrived(context, txn, attach.domain);
                }
                txn.progress = Progress::Handover(Handover { section: 1, ..Handover::default() });
                if let Some(pending_abort) = txn.pending_abort.clone() {
                    let id = txn.id;
                    self.put_txn(txn);
                    return self.abort(context, id, pending_abort, false);
                }
                if attach.adoption.is_some() && attach.more.as_ref().is_some_and(|more| more.sections == 0) {
                    return self.adopt_next_page(context, txn, AdoptionProgress::default());
                }
                self.next_section(context, txn, false);
            }
            DomainChange::EnableSanlock { domain, sanlock } => commit_enable(self, context, txn, *domain, *sanlock),
            DomainChange::CreateBlock(_)
            | DomainChange::Extend { .. }
            | DomainChange::Repair { .. }
            | DomainChange::Reduce { .. }
            | DomainChange::Accept(_) => {
                self.attempt_failed(context, Owner::Step(txn.id), "the worker's result has no layout", true);
            }
            DomainChange::Maintenance { .. }
            | DomainChange::Activate { .. }
            | DomainChange::Rename { .. }
            | DomainChange::Delete { .. }
            | DomainChange::Forget { .. }
            | DomainChange::SetFencing { .. }
            | DomainChange::SetDisposal { .. }
            | DomainChange::Drain { .. }
            | DomainChange::Discard { .. }
            | DomainChange::DisableSanlock { .. } => {}
        }
    }

    pub(super) fn next_section(&mut self, context: &mut ApplyContext, mut txn: Txn, in_place: bool) {
        let owner = Owner::Step(txn.id);
        txn.step = Some(Work { unassigned_since_ms: self.meta.clock_ms, in_place, ..Work::default() });
        self.put_txn(txn);
        self.assign(context, owner);
    }

    fn refuse_sharers(&self, domain: DomainId, contents: &DomainContents) -> Result<(), Refusal> {
        let volumes: BTreeSet<_> = contents.volumes.iter().map(|volume| volume.id).collect();
        let Some(first) = self.sharers_of(domain, &volumes).into_iter().next() else { return Ok(()) };
        let message = format!("{} {} {}", first.kind, first.id, first.description);
        Err(Refusal::new(Class::Precondition, Reason::DomainInUse, message)
            .hint("remove that dependency, then retry with a new request id"))
    }

    /// Makes the domain visible after its last disk was imported.
    pub(super) fn arrived(&mut self, context: &mut ApplyContext, mut txn: Txn, id: DomainId) {
        if let Some(domain) = self.domains.get(&id).cloned() {
            // Its projections have waited.
            context.workers_changed |= domain.block.is_some();
            self.put_domain(Domain { state: DomainState::Active, ..domain });
        }
        txn.step = None;
        txn.progress = Progress::START;
        self.note(&mut txn, format!("committed: the domain was attached; disks added: {}", self.disks_in(id)));
        self.end(context, txn, Phase::Committed(Outcome { domain: Some(id), ..Outcome::default() }));
    }

    /// The domain that the transaction has claimed but not yet fully imported.
    pub(in crate::apply) fn arriving_for(&self, txn: &Txn) -> Option<Domain> {
        let Spec::Domain(DomainChange::Attach(attach)) = &txn.spec else { return None };
        let domain = self.domains.get(&attach.domain)?;
        (domain.state == DomainState::Arriving { txn: txn.id }).then(|| domain.clone())
    }

    /// Rolls back an attach. The ownership marker is released before the rows are removed; otherwise no other cluster
    /// could attach the domain. If the release is impossible or fails, the refusal says so.
    pub(in crate::apply) fn return_domain(
        &mut self,
        context: &mut ApplyContext,
        mut txn: Txn,
        domain: Domain,
        refusal: Refusal,
    ) {
        if txn.gives_back() || self.index.contents.reaching(domain.id).next().is_none() {
            let refusal = txn.pending_abort.take().unwrap_or(refusal);
            txn.pending_abort = Some(still_taken(refusal, &domain));
            return self.begin_leaving(context, txn, domain);
        }
        self.note(&mut txn, format!("abort deferred until the domain is released: {refusal}"));
        txn.pending_abort = Some(refusal);
        txn.progress = Progress::Handover(Handover { gives_back: true, ..Handover::default() });
        self.next_section(context, txn, true);
    }

    /// Adds recovery advice if an aborted attach may already have written the ownership marker.
    pub(in crate::apply) fn with_ownership_hint(&self, txn: &Txn, mut refusal: Refusal) -> Refusal {
        if let Spec::Domain(DomainChange::CreateBlock(create)) = &txn.spec
            && txn.step.as_ref().is_some_and(|step| !step.failed_at.is_empty())
        {
            let message = &refusal.message;
            let id = create.domain;
            refusal.message = format!("{message}; the LUNs may hold the unfinished volume group {id}").into();
        }
        let Spec::Domain(DomainChange::Attach(attach)) = &txn.spec else { return refusal };
        let tried = txn.step.as_ref().filter(|step| step.attempts > 0 && txn.preparation().is_none());
        let may_be_taken = tried.is_some_and(|step| !step.failed_at.is_empty() || may_follow_claim(&refusal));
        let is_anothers = refusal.is_any(&OWNED_BY_OTHER_CLUSTER);
        if !may_be_taken || is_anothers {
            return refusal;
        }
        refusal.message = format!("{}{STILL_TAKEN}", refusal.message).into();
        let separator = if refusal.hint.is_empty() { "" } else { "; " };
        let hint = format!("{}{separator}{}", refusal.hint, reattach_hint(attach.domain, &attach.location()));
        refusal.hint(hint)
    }

    /// Removes the domain after its ownership marker was released.
    pub(in crate::apply) fn domain_released(
        &mut self,
        context: &mut ApplyContext,
        mut txn: Txn,
        attempt: &Attempt,
        domain: Domain,
    ) {
        self.note(&mut txn, format!("attempt {} ({}) released the domain again", attempt.number, attempt.token));
        self.begin_leaving(context, txn, domain);
    }

    /// Imports a catalog section that a worker read. Its contents are untrusted and are validated first.
    pub(in crate::apply) fn import_catalog_section(
        &mut self,
        context: &mut ApplyContext,
        owner: Owner,
        says: (u64, u32),
        contents: &DomainContents,
    ) {
        let Some(mut txn) = self.owning_txn(owner).cloned() else { return };
        let Spec::Domain(DomainChange::Attach(attach)) = txn.spec.clone() else { return };
        let (Some(more), Some(handover)) = (&attach.more, txn.handover().cloned()) else { return };
        if let Some(pending_abort) = txn.pending_abort.clone() {
            return self.abort(context, txn.id, pending_abort, false);
        }
        let checked = if says == (more.detached_at, handover.section) {
            with_prefix(contents, &more.prefix).and_then(|contents| {
                self.refuse_too_many(&contents, 0)?;
                self.check_contents(attach.domain, &contents)?;
                self.refuse_clashes(&contents)?;
                Ok(contents)
            })
        } else {
            let (at, section) = says;
            let message =
                format!("unexpected section of the domain's catalog: number {section} from the detach at {at}");
            Err(Refusal::new(Class::Precondition, Reason::BadDomainCatalog, message)
                .hint("the domain was not modified"))
        };
        match checked {
            Err(refusal) => self.abort(context, txn.id, refusal, false),
            Ok(contents) => {
                self.put_contents(&attach, contents);
                if handover.section >= more.sections && attach.adoption.is_some() {
                    return self.adopt_next_page(context, txn, AdoptionProgress::default());
                }
                if handover.section >= more.sections {
                    return self.arrived(context, txn, attach.domain);
                }
                txn.progress =
                    Progress::Handover(Handover { section: handover.section.saturating_add(1), ..Handover::default() });
                self.next_section(context, txn, false);
            }
        }
    }

    /// Inserts an attached domain's rows into the catalog.
    pub(in crate::apply) fn put_contents(&mut self, attach: &AttachDomain, contents: DomainContents) {
        for volume in contents.volumes {
            self.put_volume(volume.for_other_cluster());
        }
        for placement in contents.placements {
            self.put_placement(Placement { stamps: stamps::all_earlier(self), ..placement });
        }
        for mut disk in contents.disks {
            if self.is_level_7() {
                disk.labels.clear();
                disk.ovirt = None;
            }
            if disk.ovirt.is_some() {
                self.exclude_old_workers(attach.domain);
            }
            // A prefix does not replace the alias that an adopted disk keeps on the storage.
            let has_alias = disk.ovirt.as_ref().is_some_and(|ovirt| ovirt.alias.is_some());
            let placement = disk.placement;
            self.put_disk(disk);
            if attach.renamed && !has_alias {
                self.want_projection(placement);
            }
        }
    }
}

/// Adds recovery advice for a domain that could not be released.
fn still_taken(refusal: Refusal, domain: &Domain) -> Refusal {
    let message = format!("{}{STILL_TAKEN}", refusal.message);
    Refusal { message: message.into(), ..refusal }.hint(reattach_hint(domain.id, &domain.location))
}

/// Whether this refusal can occur after the ownership marker was written.
fn may_follow_claim(refusal: &Refusal) -> bool {
    matches!(refusal.class, Class::Exhausted | Class::Conflict)
}

const STILL_TAKEN: &str = "; the domain's ownership marker on storage may still name this cluster";

fn reattach_hint(domain: DomainId, location: &Location) -> String {
    if location.is_block() {
        let device = shell_word(location.path());
        return format!(
            "in that case only this cluster can attach the domain and then detach it: `sdm domain attach --device {device}`, with --device for each further LUN"
        );
    }
    let local = if matches!(location, Location::File { local: true, .. }) { " --local" } else { "" };
    let directory = shell_word(&format!("{location}/{domain}"));
    format!(
        "in that case only this cluster can attach the domain and then detach it: `sdm domain attach \
             {directory}{local}`, with --rename-prefix if its disk names are already in use here"
    )
}

fn with_prefix(contents: &DomainContents, prefix: &str) -> Result<DomainContents, Refusal> {
    let mut contents = contents.clone();
    if prefix.is_empty() {
        return Ok(contents);
    }
    for disk in &mut contents.disks {
        disk.name = format!("{prefix}{}", disk.name).parse::<Name>().map_err(|error| {
            Refusal::new(Class::Invalid, Reason::BadName, format!("disk {}: {error}", disk.name))
                .hint("choose a shorter prefix")
        })?;
    }
    Ok(contents)
}
