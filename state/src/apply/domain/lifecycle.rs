//! Applies domain changes. Most commit in a single entry; detach and attach first need a worker to update storage.

use crate::apply::ApplyContext;
use crate::apply::block::acceptance;
use crate::apply::block::discard;
use crate::apply::block::grants;
use crate::apply::block::keys;
use crate::apply::block::lifecycle::remove_maps;
use crate::apply::block::luns;
use crate::apply::domain::sanlock;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::state::State;
use crate::tables::catalog::Domain;
use crate::tables::catalog::DomainState;
use crate::tables::catalog::Maintenance;
use crate::tables::cluster::workers::DomainProbe;
use crate::tables::gc::garbage::Files;
use crate::tables::gc::garbage::Kind;
use crate::tables::gc::garbage::Place;
use crate::tables::gc::proof::Proof;
use crate::tables::shared_storage::extents::BlockDomain;
use crate::tables::txn::DiscardProgress;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Preparation;
use crate::tables::txn::Progress;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::AttachDomain;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;

impl State {
    /// Commits a locked and validated change, or assigns it to a worker.
    pub(in crate::apply) fn start_domain_change(
        &mut self,
        context: &mut ApplyContext,
        mut txn: Txn,
        change: &DomainChange,
    ) {
        if let DomainChange::Discard { .. } = change {
            return discard::start_batch(self, context, txn, DiscardProgress::default());
        }
        if let DomainChange::Reduce { domain, lun, .. } = change {
            luns::set_draining(self, context, *domain, lun, true);
        }
        if let DomainChange::Accept(accept) = change {
            acceptance::begin(self, context, accept);
        }
        let is_enabled = matches!(change, DomainChange::EnableSanlock { domain, .. }
            if self.domains.get(domain).is_some_and(|row| row.sanlock.is_some()));
        if change.has_step() && !is_enabled {
            txn.progress = match txn.enables_sanlock() {
                Some(_) => Progress::Preparing(Preparation::InitLeases),
                None => self.first_handover(change).map_or(Progress::START, Progress::Handover),
            };
            let owner = Owner::Step(txn.id);
            let unassigned_since_ms = self.meta.clock_ms;
            txn.step = Some(Work { unassigned_since_ms, in_place: txn.preparation().is_none(), ..Work::default() });
            self.put_txn(txn);
            self.assign(context, owner);
            return;
        }
        if let DomainChange::Forget { domain } = change {
            return self.forget_domain(context, txn, *domain);
        }
        let id = change.domain();
        if let Some(domain) = self.domains.get(&id).cloned() {
            match change {
                DomainChange::Maintenance { .. } => self.maintain(&txn, domain),
                DomainChange::Activate { .. } => self.put_domain(Domain { state: DomainState::Active, ..domain }),
                DomainChange::Rename { name, .. } => self.rename_domain(context, domain, name),
                DomainChange::Delete { .. } => self.delete_domain(context, &txn, &domain),
                DomainChange::SetFencing { is_on, .. } => keys::set_fencing(self, context, id, *is_on),
                DomainChange::SetDisposal { discards, erases, .. } => {
                    discard::set_disposal(self, id, *discards, *erases)
                }
                DomainChange::Drain { lun, is_on, .. } => luns::set_draining(self, context, id, lun, *is_on),
                DomainChange::DisableSanlock { .. } => sanlock::disable(self, context, domain),
                DomainChange::Detach { .. }
                | DomainChange::Attach(_)
                | DomainChange::CreateBlock(_)
                | DomainChange::Extend { .. }
                | DomainChange::Repair { .. }
                | DomainChange::Reduce { .. }
                | DomainChange::Accept(_)
                | DomainChange::Discard { .. }
                | DomainChange::Forget { .. }
                | DomainChange::EnableSanlock { .. } => {}
            }
        }
        let outcome = Outcome { domain: Some(id), ..Outcome::default() };
        self.end(context, txn, Phase::Committed(outcome));
    }

    fn maintain(&mut self, txn: &Txn, mut domain: Domain) {
        if domain.state.is_active() {
            let by = txn.initiator.clone();
            let reason = txn.reason.clone();
            domain.state =
                DomainState::Maintenance(Maintenance { since_ms: self.meta.clock_ms, by, reason, txn: txn.id });
            self.put_domain(domain);
        }
    }

    /// Renames the domain in the catalog. Storage is updated in the background.
    fn rename_domain(&mut self, context: &mut ApplyContext, mut domain: Domain, name: &Name) {
        if domain.name == *name {
            return;
        }
        let owner = Owner::Describe(domain.id);
        domain.name = name.clone();
        let unassigned_since_ms = self.meta.clock_ms;
        // An earlier attempt may still write the old name, so only a new attempt can finish the work.
        self.leave_late_writer(owner);
        let late = self.work_of(owner).map(|work| work.late.clone()).unwrap_or_default();
        domain.describing = Some(Box::new(Work { unassigned_since_ms, late, ..Work::default() }));
        self.put_domain(domain);
        self.assign(context, owner);
    }

    /// A worker wrote the domain's name.
    pub(in crate::apply) fn described(&mut self, context: &mut ApplyContext, id: DomainId, attempt: &Attempt) {
        let owner = Owner::Describe(id);
        if !self.finish_metadata_write(owner, attempt, 0) {
            if self.work_of(owner).is_some_and(|work| work.retry_at_ms <= self.meta.clock_ms) {
                self.assign(context, owner);
            }
            return;
        }
        if let Some(mut domain) = self.domains.get(&id).cloned() {
            domain.describing = None;
            self.put_domain(domain);
        }
    }

    /// Removes the domain and records its empty directory as garbage. The id is never reused, so a late deletion is
    /// harmless.
    fn delete_domain(&mut self, context: &mut ApplyContext, txn: &Txn, domain: &Domain) {
        remove_maps(self, domain.id, usize::MAX);
        self.remove_domain(domain.id);
        grants::domain_removed(self, context, domain.id);
        let id = context.next_token(self);
        // The directory is named after the domain's id.
        let directory = Files {
            id,
            kind: Kind::Deleted,
            place: Place { whole_domain: true, ..Place::within(domain) },
            placement: None,
            creator: id,
            cluster: None,
            txn: txn.id,
            evidence: format!("the domain was deleted (transaction {})", txn.id).into(),
            bytes: 0,
        };
        retire(self, Retired::Files(directory), Proof::Ordered);
        self.remove_domain_reports(domain.id);
    }

    /// Removes the workers' reports about a domain.
    pub(in crate::apply) fn remove_domain_reports(&mut self, domain: DomainId) {
        let seeing: Vec<_> =
            self.workers.values().filter(|worker| worker.domains.contains_key(&domain)).cloned().collect();
        for mut worker in seeing {
            worker.domains.remove(&domain);
            self.put_worker(worker);
        }
    }

    /// Adds the claimed domain and the first section of its catalog.
    pub(in crate::apply) fn commit_domain_attach(&mut self, txn: &Txn, attempt: &Attempt, attach: &AttachDomain) {
        self.put_arriving_domain(txn.id, attach);
        self.see_new_domain(attempt.worker, attach.domain);
        self.put_contents(attach, attach.contents.clone());
    }

    pub(super) fn put_arriving_domain(&mut self, txn: TxnId, attach: &AttachDomain) {
        self.put_domain(Domain {
            state: DomainState::Arriving { txn },
            retention_ms: attach.contents.retention_ms,
            sanlock: attach.contents.sanlock,
            block: attach.block.clone().map(|layout| Box::new(BlockDomain::new(layout))),
            ..Domain::new(attach.domain, attach.name.clone(), attach.location(), txn, self.meta.clock_ms)
        });
    }

    /// Records that the worker reaches a domain that it created or claimed. The first probe supplies the space.
    pub(in crate::apply) fn see_new_domain(&mut self, worker: WorkerId, domain: DomainId) {
        if let Some(mut worker) = self.workers.get(&worker).cloned() {
            let probe = DomainProbe {
                error: None,
                total_bytes: 0,
                free_bytes: 0,
                file_system: String::new(),
                sequence: 0,
                seen_ms: 0,
                ownership: None,
                mount: None,
                lun_faults: Vec::new(),
                missing_luns: Vec::new(),
                lacks_inodes: false,
            };
            worker.domains.insert(domain, probe);
            self.put_worker(worker);
        }
    }
}
