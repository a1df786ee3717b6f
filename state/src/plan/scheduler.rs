//! Chooses the worker for a piece of work, and checks that domains are reachable and have enough space.

use crate::job_control::ignores_limits;
use crate::job_control::job_of;
use crate::plan::chain_plan::unwritten_base;
use crate::plan::domain::handback::moves_marks;
use crate::plan::shared_storage::leases::needed_lockspace;
use crate::plan::work_kind::JobPlan;
use crate::plan::work_kind::WorkKind;
use crate::runs;
use crate::shared_storage::block;
use crate::state::State;
use crate::state::tasks::seed_of;
use crate::tables::cluster::workers::Worker;
use crate::tables::jobs::Job;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::Preparation;
use crate::tables::txn::Spec;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits::JOB_SLOTS_DEFAULT;
use sdm_proto::location::Location;
use sdm_proto::location::floor_bytes;
use sdm_proto::ownership::OwnershipRequest;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeSet;

/// After this many failures on each other host, a VM's own host deletes its old placement.
const FAILURES_ELSEWHERE_MAX: usize = 3;

/// The workers chosen for an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    pub worker: WorkerId,
    /// The worker that serves the source of a pull.
    pub source_worker: Option<WorkerId>,
}

/// The work for which a worker is chosen.
#[derive(Clone, Copy)]
struct Scheduled<'s> {
    work: &'s Work,
    is_job: bool,
}

impl Choice {
    pub(crate) fn workers(self) -> impl Iterator<Item = WorkerId> {
        [Some(self.worker), self.source_worker].into_iter().flatten()
    }
}

impl State {
    /// The number of jobs that hold a slot of the worker.
    #[must_use]
    pub fn started_jobs(&self, worker: WorkerId) -> usize {
        self.index.job_slots.held(worker)
    }

    /// `None` if the worker has reported no slots.
    pub(crate) fn max_jobs(&self, worker: WorkerId) -> Option<usize> {
        let max_jobs = self.workers.get(&worker)?.max_jobs;
        usize::try_from(max_jobs).ok().filter(|max_jobs| *max_jobs > 0)
    }

    /// Whether all job slots of the worker are held.
    pub(crate) fn is_full(&self, worker: WorkerId) -> bool {
        self.max_jobs(worker).is_some_and(|max_jobs| self.started_jobs(worker) >= max_jobs)
    }

    /// Prefers a candidate that can write the domain `written`, then the fewest failures of this work, then for a job
    /// a free slot, then the lowest load, then the lowest id.
    fn least_busy(
        &self,
        scheduled: Scheduled<'_>,
        written: Option<DomainId>,
        fitting: impl Iterator<Item = WorkerId>,
    ) -> Option<WorkerId> {
        let failures = |id: &WorkerId| scheduled.work.failed_at.iter().filter(|failed| *failed == id).count();
        // An old worker has no slots, and would otherwise get every job for which the others have none.
        let is_loaded = |id: WorkerId| self.max_jobs(id).is_none() && self.load_of(id) >= JOB_SLOTS_DEFAULT as usize;
        let must_wait = |id: &WorkerId| scheduled.is_job && (self.is_full(*id) || is_loaded(*id));
        fitting.min_by_key(|id| (self.is_read_only(*id, written), failures(id), must_wait(id), self.load_of(*id), *id))
    }

    fn is_read_only(&self, worker: WorkerId, domain: Option<DomainId>) -> bool {
        self.workers.get(&worker).zip(domain).is_some_and(|(worker, domain)| worker.is_read_only(domain))
    }

    /// The known domain that the work writes.
    fn written_domain(&self, owner: Owner) -> Option<DomainId> {
        if let Owner::Step(txn) = owner
            && let Spec::Domain(DomainChange::Detach { domain }) = &self.txns.get(&txn)?.spec
        {
            return Some(*domain);
        }
        self.domains_of(owner).1
    }

    /// Whether the work is on a replica, and a worker that gives its files stable names can do it. Otherwise an older one may,
    /// so that backups continue during an upgrade.
    fn prefers_stable_names(&self, owner: Owner) -> bool {
        if !self.owning_txn(owner).is_some_and(|txn| super::replicas::needs_stable_names(self, &txn.spec)) {
            return false;
        }
        let (source, Some(target)) = self.domains_of(owner) else { return false };
        let mut workers = self.workers_reaching(target).filter(|row| row.takes_work() && row.supports(LEVEL_10));
        workers.any(|row| source.is_none_or(|domain| row.reaches(domain)))
    }

    /// The worker that can do this work now, if any.
    pub(crate) fn choose_worker(&self, owner: Owner) -> Option<Choice> {
        let work = self.work_of(owner)?;
        let scheduled = Scheduled { work, is_job: job_of(self, owner).is_some() };
        let contents = &self.index.contents;
        let written = self.written_domain(owner);
        let is_throttled = || job_of(self, owner).is_some_and(|txn| txn.paused || txn.limit.is_some());
        let initializes = || {
            let txn = self.owning_txn(owner);
            txn.is_some_and(|txn| txn.preparation() == Some(Preparation::InitLeases))
        };
        let lockspace = needed_lockspace(self, owner);
        let is_joined = |id: &WorkerId| {
            lockspace.is_none_or(|needed| self.workers.get(id).is_some_and(|row| row.joined(needed.domain).is_some()))
        };
        let needs_new = self.owning_txn(owner).is_some_and(|txn| super::replicas::needs_new_worker(self, &txn.spec));
        let skips_leaf = self.owning_txn(owner).is_some_and(|txn| unwritten_base(self, &txn.spec).is_some());
        let commits_down = self.owning_txn(owner).is_some_and(|txn| txn.merges_by(MergeMethod::CommitDown));
        let relocates = self.owning_txn(owner).is_some_and(|txn| matches!(txn.spec, Spec::RelocateDisk { .. }));
        let changes_luns = self
            .owning_txn(owner)
            .is_some_and(|txn| matches!(txn.spec, Spec::Domain(DomainChange::Reduce { .. } | DomainChange::Accept(_))));
        let needs_0_4 = changes_luns || relocates || skips_leaf || commits_down || block::is_long_disposal(self, owner);
        let writes_seed = self.owning_txn(owner).is_some_and(|txn| seed_of(self, txn).is_some());
        let renames = self.owning_txn(owner).is_some_and(
            |txn| matches!(&txn.spec, Spec::Domain(DomainChange::Accept(accept)) if accept.found.renaming.is_some()),
        );
        let supports = |id: &WorkerId, level| self.workers.get(id).is_some_and(|worker| worker.supports(level));
        let is_too_old = |id: &WorkerId| {
            (ignores_limits(self, *id) && (is_throttled() || initializes()))
                || (needs_new && !supports(id, LEVEL_9))
                || (needs_0_4 && !supports(id, LEVEL_10))
                || ((writes_seed || renames) && !supports(id, LEVEL_11))
        };
        let suits = |id: &WorkerId| self.may_write(work, *id) && !is_too_old(id) && is_joined(id);
        let prefers_new = self.prefers_stable_names(owner);
        let is_passed_over = |id: &WorkerId| prefers_new && !supports(id, LEVEL_10);
        let fresh = |id: &WorkerId| !work.excluded.contains(id) && suits(id) && !is_passed_over(id);
        let owns = |id: &WorkerId, location: &Location| {
            self.workers
                .get(id)
                .is_some_and(|worker| worker.owns(location) && (!location.is_block() || worker.supports(LEVEL_9)))
        };
        let reaches = |id: &WorkerId, domain| self.workers.get(id).is_some_and(|worker| worker.reaches(domain));
        let alone = |worker| Choice { worker, source_worker: None };
        let at_domain =
            |id: DomainId| self.least_busy(scheduled, written, contents.reaching(id).filter(fresh)).map(alone);
        let at_location = |location: &Location| {
            let needs_new =
                self.sets_ownership(owner) || self.owning_txn(owner).is_some_and(|txn| moves_marks(self, txn));
            let owners = contents
                .live()
                .filter(|id| owns(id, location) && fresh(id) && !(needs_new && ignores_limits(self, *id)));
            self.least_busy(scheduled, written, owners).map(alone)
        };
        if let Some(txn) = self.owning_txn(owner)
            && let Some(live) = txn.live()
        {
            let only = self.pin_of(work).or(live.run_ended.is_none().then_some(live.worker));
            let is_allowed = |row: &&Worker| only.map_or(row.takes_work(), |only| only == row.identity.id);
            let fitting =
                self.workers.values().filter(is_allowed).filter(|row| super::vm::live::suits(self, txn, live, row));
            return self
                .least_busy(scheduled, written, fitting.map(|row| row.identity.id).filter(is_joined))
                .map(alone);
        }
        match owner {
            Owner::Step(txn) if self.pin_of(work).is_some() => {
                // The pinned worker is used even when drained, because no other worker may continue.
                let pinned = self.pin_of(work)?;
                let fits = match self.work_kind(self.txns.get(&txn)?) {
                    WorkKind::AtPath { location, .. } => {
                        owns(&pinned, &location) && contents.live().any(|id| id == pinned)
                    }
                    WorkKind::Step { domain, .. } | WorkKind::InPlace { domain, .. } => reaches(&pinned, domain),
                    WorkKind::Anywhere | WorkKind::Instant | WorkKind::Job(_) => false,
                };
                (fits && is_joined(&pinned)).then(|| alone(pinned))
            }
            Owner::Step(txn) => match self.work_kind(self.txns.get(&txn)?) {
                WorkKind::AtPath { location, .. } => at_location(&location),
                WorkKind::Step { domain, .. } | WorkKind::InPlace { domain, .. } => at_domain(domain),
                WorkKind::Anywhere => self.least_busy(scheduled, written, contents.live().filter(fresh)).map(alone),
                WorkKind::Instant | WorkKind::Job(_) => None,
            },
            Owner::Deletion(id) => {
                let garbage = self.garbage.get(&id)?;
                let place = &garbage.place;
                let avoided = runs::hosts_using(self, garbage);
                if place.whole_domain {
                    return at_location(&place.location);
                }
                let is_able = |id: &WorkerId| {
                    let failures = work.failed_at.iter().filter(|failed| *failed == id).count();
                    !avoided.is_empty() && failures < FAILURES_ELSEWHERE_MAX && !self.is_read_only(*id, written)
                };
                let others =
                    contents.reaching(place.domain).filter(|id| !avoided.contains(id) && is_able(id) && fresh(id));
                self.least_busy(scheduled, written, others).map(alone).or_else(|| at_domain(place.domain))
            }
            Owner::Describe(domain) => {
                self.late_writer_reaching(work, domain).filter(is_joined).map(alone).or_else(|| at_domain(domain))
            }
            Owner::Projection(id) => {
                let domain = self.domain_of_placement(id)?;
                self.late_writer_reaching(work, domain).map(alone).or_else(|| at_domain(domain))
            }
            Owner::Job(id) => {
                let job = self.jobs.get(&id)?;
                match (job.source, job.target) {
                    (Some(source), Some(target)) => {
                        let both = contents.reaching(source).filter(|id| reaches(id, target) && fresh(id));
                        let direct = self.least_busy(scheduled, written, both).map(alone);
                        let pull = || {
                            let choice = self.choose_pull(scheduled, source, target, suits)?;
                            self.may_pull(job.txn).then_some(choice)
                        };
                        let can_write = |choice: &Choice| !self.is_read_only(choice.worker, written);
                        match direct {
                            Some(choice) if !can_write(&choice) => pull().filter(can_write).or(direct),
                            _ => direct.or_else(pull),
                        }
                    }
                    (Some(only), None) | (None, Some(only)) => at_domain(only),
                    (None, None) => None,
                }
            }
        }
    }

    /// Whether the work creates a domain with an owner or mode, which a worker of the first release would ignore.
    fn sets_ownership(&self, owner: Owner) -> bool {
        let Owner::Step(txn) = owner else { return false };
        let spec = self.txns.get(&txn).map(|txn| &txn.spec);
        matches!(spec, Some(Spec::CreateDomain { ownership, .. }) if !ownership.is_default())
    }

    /// Refuses an owner or mode for a new domain if only workers of the first release could create it.
    pub(crate) fn check_ownership_request(&self, path: &str, ownership: &OwnershipRequest) -> Result<(), Refusal> {
        let workers = self.workers.values().filter(|row| row.takes_work() && row.owns_path(path));
        match workers.min_by_key(|row| !row.supports(LEVEL_8)) {
            Some(row) if !row.supports(LEVEL_8) && !ownership.is_default() => {
                let message =
                    format!("worker {} runs a release that cannot set a domain's owner or mode", row.identity.name);
                Err(Refusal::new(Class::Precondition, Reason::WorkerTooOld, message)
                    .hint("upgrade that worker, then try again"))
            }
            _ => Ok(()),
        }
    }

    /// Whether the job's source and target may be on different workers.
    fn may_pull(&self, txn: TxnId) -> bool {
        self.txns.get(&txn).is_some_and(|txn| matches!(self.work_kind(txn), WorkKind::Job(JobPlan { pull: true, .. })))
    }

    /// Refuses if no live worker reaches both domains: one worker must both read and write a collapsed chain.
    pub(crate) fn check_common_worker(&self, source: DomainId, target: DomainId) -> Result<(), Refusal> {
        let reaches = |id: &WorkerId| self.workers.get(id).is_some_and(|worker| worker.reaches(target));
        if self.index.contents.reaching(source).any(|id| reaches(&id) && self.takes_work(id)) {
            return Ok(());
        }
        let name = |id: DomainId| self.domains.get(&id).map_or_else(|| id.to_string(), |row| row.name.to_string());
        let message = format!(
            "no live worker reaches both {} and {}; collapsing a chain or changing the format requires one \
                 worker that does",
            name(source),
            name(target)
        );
        Err(Refusal::new(Class::Precondition, Reason::NoCommonWorker, message).hint(
            "copy the disk within its domain first, then move the copy (sdm disk move); or start a worker \
                 that reaches both domains",
        ))
    }

    fn choose_pull(
        &self,
        scheduled: Scheduled<'_>,
        source: DomainId,
        target: DomainId,
        suits: impl Fn(&WorkerId) -> bool,
    ) -> Option<Choice> {
        let takes = |id: &WorkerId| self.takes_work(*id);
        let worker = self.least_busy(scheduled, Some(target), self.index.contents.reaching(target).filter(suits))?;
        let source_worker = self.least_busy(scheduled, None, self.index.contents.reaching(source).filter(takes))?;
        Some(Choice { worker, source_worker: Some(source_worker) })
    }

    /// Whether a worker may run the work's next attempt.
    fn may_write(&self, work: &Work, id: WorkerId) -> bool {
        self.takes_work(id) && self.awaited_worker(work).is_none_or(|awaited| awaited == id)
    }

    /// Whether a worker may be given new work.
    fn takes_work(&self, id: WorkerId) -> bool {
        self.workers.get(&id).is_some_and(Worker::takes_work)
    }

    /// A drained worker that reaches the domain.
    fn drained_reaching(&self, id: DomainId) -> Option<&Worker> {
        let mut reaching = self.index.contents.reaching(id).filter_map(|worker| self.workers.get(&worker));
        reaching.find(|worker| worker.is_live() && worker.draining.is_some())
    }

    /// Describes who drained the worker, when and why, and how to undrain it.
    fn drained_words(&self, worker: &Worker) -> String {
        let name = &worker.identity.name;
        match worker.draining.as_ref() {
            None => format!("is drained (sdm worker undrain {name})"),
            Some(draining) => {
                let why = if draining.reason.is_empty() { "without a reason" } else { &draining.reason };
                let long = self.since(draining.since_ms);
                format!("is drained{long} by {}: {why} (sdm worker undrain {name})", draining.by)
            }
        }
    }

    /// Adds some of the jobs that reserve space in these domains as blockers.
    fn add_reservation_blockers(&self, refusal: Refusal, domains: &BTreeSet<DomainId>) -> Refusal {
        let holds = |job: &&Job| job.reserved_bytes > 0 && job.target.is_some_and(|target| domains.contains(&target));
        self.jobs.values().filter(holds).take(BLOCKERS_SHOWN).fold(refusal, |refusal, job| {
            let txn = self.txns.get(&job.txn);
            let long = txn.map(|txn| self.since(txn.began_ms)).unwrap_or_default();
            let what = txn.map(|txn| format!(" ({})", txn.summary)).unwrap_or_default();
            let words =
                format!("{} bytes are reserved{long} for transaction {}{what}", job.unallocated_bytes(), job.txn);
            refusal.blocker("job", job.id.to_string(), words)
        })
    }

    /// Refuses when no live worker that takes work reaches the domain.
    pub(crate) fn check_reachable(&self, id: DomainId) -> Result<(), Refusal> {
        block::refuse_unmapped(self, id)?;
        if self.index.contents.reaching(id).any(|worker| self.takes_work(worker)) {
            return Ok(());
        }
        let name = self.domains.get(&id).map_or_else(|| id.to_string(), |domain| domain.name.to_string());
        let mut refusal = Refusal::new(
            Class::Precondition,
            Reason::DomainUnreachable,
            format!("no live worker reaches domain {name}"),
        )
        .hint(match self.drained_reaching(id) {
            Some(worker) => format!(
                "sdm worker undrain {}, then retry with a new request id; or start another worker that \
                     reaches the domain",
                worker.identity.name
            ),
            None => {
                format!(
                    "sdm domain show {name}; start a worker that reaches the domain, then retry with a new request id"
                )
            }
        });
        // List live workers first, and only a few: the refusal is stored with the transaction and must fit in a reply.
        let live = self.workers.values().filter(|worker| worker.is_live());
        let lost = self.workers.values().filter(|worker| !worker.is_live());
        for worker in live.chain(lost).take(BLOCKERS_SHOWN) {
            let why = match worker.domains.get(&id) {
                _ if !worker.is_live() => format!("is lost{}", self.since(worker.since_ms)),
                Some(probe) => probe.error.clone().unwrap_or_else(|| self.drained_words(worker)),
                None => {
                    "does not have the domain's path under its --reach prefixes, or has not probed it yet".to_owned()
                }
            };
            refusal = refusal.blocker("worker", worker.identity.name.as_str(), why);
        }
        Err(refusal)
    }

    /// Refuses when free space, less job reservations and the floor, is below `need`. A domain with no space report
    /// passes, and so does a block domain, which `block::check_room` checks.
    pub(crate) fn check_space(&self, id: DomainId, need: u64) -> Result<(), Refusal> {
        if block::layout(self, id).is_some() {
            return Ok(());
        }
        let seen = self.workers_reaching(id).find_map(|w| Some((w, w.domains.get(&id)?)));
        let Some((worker, probe)) = seen.filter(|(_, probe)| probe.total_bytes > 0) else { return Ok(()) };
        // All domains on the same file system, including this one.
        let sharing = worker.domains.iter().filter(|(_, other)| other.file_system == probe.file_system);
        let sharing: BTreeSet<DomainId> = sharing.map(|(other, _)| *other).collect();
        let promised = sharing.iter().map(|other| self.promised_bytes(*other)).fold(0, u64::wrapping_add);
        let floor = floor_bytes(probe.total_bytes, self.meta.settings.space_floor_permille);
        let usable = probe.free_bytes.saturating_sub(promised).saturating_sub(floor);
        if need <= usable {
            return Ok(());
        }
        let name = self.domains.get(&id).map_or_else(|| id.to_string(), |domain| domain.name.to_string());
        let message = format!(
            "domain {name} lacks {} bytes: {need} are needed and {} are free, of which {promised} are \
                 reserved for running jobs and {floor} must stay free",
            need - usable,
            probe.free_bytes
        );
        let refusal = Refusal::new(Class::Exhausted, Reason::NoSpace, message).hint(
            "free space in the domain (`sdm gc run`), or choose another domain; then retry with a new request id",
        );
        Err(self.add_reservation_blockers(refusal, &sharing))
    }
}
