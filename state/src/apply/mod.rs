//! Applies one log entry: runs due timers, executes the command, then grants released locks and assigns work.
//!
//! - `block`: the extents of block domains, and the hosts that know of them.
//! - `cluster`: bootstrap, members, feature levels, restore and state hashes.
//! - `disk`, `domain`: changes to disks and storage domains.
//! - `gc`: garbage, orphans and the trash.
//! - `live`: the stages of transactions on running VMs.
//! - `locks`: sessions and their locks.
//! - `replicas`: the requests and tasks of replicas.
//! - `tasks`: the steps, the waits and the end of tasks.
//! - `txn`: the transaction lifecycle.
//! - `vm`: running VMs.
//! - `work`: workers and their attempts.
//! - `damage`: what readings find in volumes.
//! - `removals`: the removal of a disk or a job.
//! - `retirement`: the end of placements, attempts, maps and restore points, each with its proof.
//! - `room`: gives up garbage that is only kept for convenience.
//! - `stamps`: the marks on the storage that show a rollback of the log.
//! - `timers`: deadlines and retention.

mod block;
pub(crate) mod cluster;
mod damage;
pub(crate) mod disk;
pub(crate) mod domain;
pub(crate) mod gc;
pub(crate) mod live;
pub(crate) mod locks;
mod removals;
mod replicas;
mod retirement;
mod room;
pub(crate) mod stamps;
pub(crate) mod tasks;
mod timers;
pub(crate) mod txn;
pub(crate) mod vm;
pub(crate) mod work;

pub(crate) use disk::commits::commit_stages;

pub use cluster::restore::RestoreAs;
pub use domain::ovirt_adoption::AdoptionPreview;
pub use domain::ovirt_adoption::ImageFate;

use crate::apply::cluster::certificates::change_certificates;
use crate::apply::disk::digests::record_digests;
use crate::apply::disk::measurements::record_measurements;
use crate::apply::domain::probes::record_probe;
use crate::apply::gc::audits::record_audit;
use crate::apply::work::lease_fencing::fence_gone_hosts;
use crate::apply::work::lease_fencing::report_lockspaces;
use crate::command::Command;
use crate::command::Entry;
use crate::state::State;
use crate::tables::cluster::restore::Reconcile;
use crate::tables::reply::Reply;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// Scratch state for applying one entry.
#[derive(Debug)]
pub(crate) struct ApplyContext {
    pub entropy: [u8; 16],
    ordinal: u32,
    /// Released locks. Their waiters are checked before the entry ends.
    pub released: Vec<crate::tables::locks::LockSet>,
    /// A worker changed, so pending work may now be assignable.
    pub workers_changed: bool,
}

impl ApplyContext {
    /// The next token of this entry.
    pub(crate) fn next_token(&mut self, state: &State) -> Token {
        let token = Token { epoch: state.meta.epoch, index: state.meta.applied_index, ordinal: self.ordinal };
        self.ordinal += 1;
        token
    }
}

/// Changes whenever the free space of a block domain does.
fn space_sums(state: &State) -> [[u64; 4]; 3] {
    [state.domains.sum(false), state.allocations.sum(false), state.extent_maps.sum(false)]
}

impl State {
    /// Applies one committed entry. Total and deterministic: it depends on nothing but the state
    /// and the entry, never fails and never panics; a refusal is a value.
    ///
    /// `index` is the entry's log index; entries come in rising order.
    pub fn apply(&mut self, index: u64, entry: &Entry) -> Reply {
        self.index.touched.clear();
        self.index.slots_changed = false;
        let mut context =
            ApplyContext { entropy: entry.entropy, ordinal: 0, released: Vec::new(), workers_changed: false };
        let previous_index = std::mem::replace(&mut self.meta.applied_index, index);
        if self.meta.cluster_id.is_none() && !matches!(entry.command, Command::Found(_)) {
            return Reply::Refused(
                Refusal::new(Class::Unavailable, Reason::NotFounded, "this cluster is not bootstrapped yet")
                    .hint("start one member with --bootstrap"),
            );
        }
        let step = self.meta.settings.clock_step_max_ms;
        self.meta.clock_ms = entry.stamp_ms.clamp(self.meta.clock_ms, self.meta.clock_ms.saturating_add(step));
        let level = self.meta.feature_level;
        let space = space_sums(self);
        self.begin_events(entry.unix_ms);
        self.run_timers(&mut context);
        let reply = self.dispatch(&mut context, &entry.command);
        block::keys::follow_hosts(self, &mut context);
        if context.workers_changed {
            fence_gone_hosts(self, &mut context);
            vm::fencing::fence_gone_sides(self, &mut context);
        }
        self.settle_locks(&mut context);
        if context.workers_changed {
            self.assign_pending(&mut context);
        }
        block::guests::follow_attachments(self, &mut context);
        block::keys::follow_hosts(self, &mut context);
        if context.workers_changed {
            block::guests::assign_seals(self, &mut context);
        }
        if self.index.job_slots.has_queued() && (self.index.slots_changed || context.workers_changed) {
            self.start_queued_jobs(&mut context);
            // Starting the job of a live transaction marks its disks as changed.
            block::guests::follow_attachments(self, &mut context);
        }
        let has_space_changed = space != space_sums(self);
        block::reserves::follow_growths(self, has_space_changed);
        self.send_queued();
        self.emit_level_event(level);
        self.end_events();
        self.record_state_hash(previous_index);
        reply
    }

    fn dispatch(&mut self, context: &mut ApplyContext, command: &Command) -> Reply {
        if let Err(refusal) = self.check_feature_level(command) {
            return Reply::Refused(refusal);
        }
        let outcome = match command {
            Command::Found(found) => self.found(found),
            Command::Tick => Ok(Reply::Done),
            Command::AddMember(member) => self.add_member(member),
            Command::ReportMember { id, version, feature_level_max } => {
                self.report_member(*id, version, *feature_level_max)
            }
            Command::ReportStart { id, starts, address } => self.report_start(*id, *starts, address),
            Command::AnnounceMember(announced) => self.announce_member(announced),
            Command::RemoveMember { id } => self.remove_member(*id),
            Command::WithdrawMember { name } => self.withdraw_member(name),
            Command::ReportStateHash { member, index, hash } => self.report_state_hash(*member, *index, *hash),
            Command::RaiseFeatureLevel { level } => self.raise_feature_level(*level),
            Command::Certificates(change) => change_certificates(self, change),
            Command::OpenSession(open) => self.open_session(context, open),
            Command::CloseSession(session) => self.close_session(context, *session),
            Command::ExpireSessions { sessions } => self.expire_sessions(context, sessions),
            Command::AcquireLocks(acquire) => self.acquire_locks(context, acquire),
            Command::ReleaseLocks { session, sequence, lock } => {
                self.release_locks(context, *session, *sequence, *lock)
            }
            Command::ReportDomains { session, items } => self.report_domains(context, *session, items),
            Command::ReportLockspaces { session, reports } => report_lockspaces(self, context, *session, reports),
            Command::ReportOldWorker { session } => self.report_old_worker(*session),
            Command::ReportJobSlots { session, max_jobs } => self.report_job_slots(*session, *max_jobs),
            Command::ReportAttempt { session, token, report } => self.report_attempt(context, *session, *token, report),
            Command::ReleaseLockOf { session, lock } => self.release_lock_of(context, *session, *lock),
            Command::BreakLock(order) => self.break_lock(context, order),
            Command::Begin(begin) => self.begin(context, begin),
            Command::Abort { txn, reason } => self.request_abort(context, *txn, reason),
            Command::RetryTxn { txn, by } => self.request_retry(context, *txn, by),
            Command::ReportUnreachable { txn, token } => Ok(self.report_unreachable(context, *txn, *token)),
            Command::AdvanceReplica { name, unix_ms, refusal } => {
                replicas::advance(self, context, name, *unix_ms, refusal.as_ref())
            }
            Command::AdvanceTask { task, sequence, unix_ms, action } => {
                tasks::advance(self, context, (*task, *sequence), *unix_ms, action)
            }
            Command::BeginUpload { task, begin } => tasks::begin_upload(self, context, *task, begin),
            Command::RenewTask { task } => Ok(tasks::renew(self, *task)),
            Command::BeginMerge { volume, unix_ms, refusal } => {
                disk::pending_merges::begin(self, context, *volume, *unix_ms, refusal.as_ref())
            }
            Command::Collect { garbage } => self.collect(context, garbage),
            Command::RecordAudit { domain, outcome } => record_audit(self, *domain, outcome),
            Command::RecordProbe { domain, worker, probe } => record_probe(self, *domain, *worker, probe),
            Command::Reconcile(
                step @ (Reconcile::Layout { domain, .. }
                | Reconcile::Maps { domain, .. }
                | Reconcile::Mapped { domain }),
            ) => block::acceptance::require_current(self, *domain, None).and_then(|()| self.reconcile(context, step)),
            Command::Reconcile(step) => self.reconcile(context, step),
            Command::ReconcileAccepted { domain, acceptance, step } => {
                block::acceptance::require_current(self, *domain, Some(*acceptance))
                    .and_then(|()| self.reconcile(context, step))
            }
            Command::ReportOutdated { domain, acceptance, evidence, suspicion } => {
                block::acceptance::require_current(self, *domain, *acceptance)
                    .and_then(|()| block::acceptance::mark_outdated(self, context, *domain, evidence, *suspicion))
            }
            Command::ReportStamp { placement, stamp } => stamps::report(self, *placement, stamp),
            Command::ReportMark { token, txn } => stamps::report_mark(self, *token, *txn),
            Command::RecordMeasurements { measurements } => record_measurements(self, context, measurements),
            Command::RecordChecks { placement, unix_ms, files } => {
                replicas::record_checks(self, *placement, *unix_ms, files)
            }
            Command::RecordDigests { disk, volumes } => record_digests(self, *disk, volumes),
            Command::ReportVmHost { session } => vm::runs::report_vm_host(self, *session),
            Command::ReportLibvirt { session, reading } => vm::runs::report_libvirt(self, *session, reading.clone()),
            Command::Run { session, sequence, request } => {
                vm::runs::request(self, context, (*session, *sequence), request)
            }
        };
        outcome.unwrap_or_else(Reply::Refused)
    }
}
