//! Asks a worker about a disk's files before a request begins: whether they are intact, and whether a guest is writing
//! them. The catalog cannot know either.

use crate::consensus::core::Core;
use crate::present::findings::present_finding;
use crate::request::call::Call;
use crate::request::expected_files::check_request;
use crate::request::expected_files::expected;
use crate::request::readings;
use crate::request::stamps;
use crate::request::worker_call;
use futures_util::future::join_all;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::storage::Mount;
use sdm_proto::wire::internal::v1 as wire;
use sdm_state::State;
use sdm_state::plan::vm::live;
use sdm_state::runs::run_of_disk;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::locks::LockSet;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::txn::Spec;
use std::time::Duration;

/// Findings that do not keep a guest from using the disk. QEMU repairs an image that was not closed.
const HARMLESS: [Reason; 5] =
    [Reason::MetadataWrong, Reason::UnknownName, Reason::StableNameMissing, Reason::NotClosed, Reason::InUse];

/// How many findings a refusal names.
const NAMED_MAX: usize = 8;

/// The most hosts whose locks are tested at once. It is the default limit for the hosts of an oVirt pool.
const HOSTS_ASKED_MAX: usize = 250;

/// How long a request waits for the lock test. A detach and a deletion must work while the storage hangs.
const LOCK_TEST_WITHIN: Duration = Duration::from_secs(4);

/// Has a live worker check a disk's files, or one of them, and refuses with `VOLUME_MISSING` if one is not intact. If
/// no worker can check them, the request goes ahead, unless one is only busy. `consequence` says what a refusal means
/// for the request.
pub(crate) async fn require_files(
    core: &Core,
    before: &State,
    disk: DiskId,
    volume: Option<VolumeId>,
    consequence: &str,
) -> Result<(), Refusal> {
    let Some(domain) = before.disks.get(&disk).and_then(|row| before.domain_of(row)) else { return Ok(()) };
    let mut unchecked = Ok(());
    for worker in before.workers_reaching(domain.id) {
        match findings(core, before, disk, worker.identity.id, worker_call::ANSWER_WITHIN).await {
            Ok(mut found) => {
                if let Some(volume) = volume {
                    found.retain(|finding| finding.volume_id.is_empty() || finding.volume_id == volume.to_string());
                }
                return refuse_damaged(core, before, found, consequence).await;
            }
            Err(refusal) if refusal.reason == Reason::WorkerBusy => unchecked = Err(refusal),
            Err(refusal) => {
                tracing::warn!(%disk, worker = %worker.identity.id, %refusal, "a worker failed to check the disk's files")
            }
        }
    }
    unchecked
}

/// Has the host check that the files of the disk that `attach` gives it are intact and have no writer.
///
/// # Errors
/// VOLUME_MISSING, UNREADABLE, VOLUME_IN_USE, or the host's worker cannot tell.
pub(crate) async fn require_attachable(
    core: &Core,
    before: &State,
    attach: &Spec,
    disk: DiskId,
    host: WorkerId,
) -> Result<(), Refusal> {
    let found = findings(core, before, disk, host, worker_call::ANSWER_WITHIN).await?;
    refuse_writer(core, before, attach, disk, host, &found).await?;
    refuse_damaged(core, before, found, "the disk was not attached").await
}

/// Refuses `spec` while a process writes the disk, as seen from `host`, or else from enough hosts to see every lock.
/// Returns whether all of them answered.
///
/// If a worker cannot answer, the request goes ahead. The collector and every later operation on the files test the
/// locks again.
///
/// # Errors
/// VOLUME_IN_USE.
pub(crate) async fn require_no_writer(
    core: &Core,
    before: &State,
    spec: &Spec,
    disk: DiskId,
    host: Option<WorkerId>,
) -> Result<bool, Refusal> {
    let Some(domain) = before.disks.get(&disk).and_then(|row| before.domain_of(row)) else { return Ok(false) };
    let reaching = before.workers_reaching(domain.id).filter(|worker| host.is_none_or(|id| id == worker.identity.id));
    let (hiding, sharing): (Vec<&Worker>, Vec<&Worker>) =
        reaching.partition(|worker| may_hide_locks(worker, domain.id));
    let tested_workers: Vec<WorkerId> =
        sharing.iter().take(1).chain(hiding.iter().take(HOSTS_ASKED_MAX)).map(|worker| worker.identity.id).collect();
    if tested_workers.is_empty() || !is_testable(before, spec) {
        return Ok(false);
    }
    let tests: Vec<_> =
        tested_workers.iter().map(|worker| findings(core, before, disk, *worker, LOCK_TEST_WITHIN)).collect();
    let answers = join_all(tests).await;
    let mut is_tested = true;
    for (worker, answer) in tested_workers.into_iter().zip(answers) {
        match answer {
            Ok(found) => refuse_writer(core, before, spec, disk, worker, &found).await?,
            Err(refusal) => {
                tracing::warn!(%disk, %worker, %refusal, "could not test the image locks; continuing with the request");
                is_tested = false;
            }
        }
    }
    Ok(is_tested)
}

fn may_hide_locks(worker: &Worker, domain: DomainId) -> bool {
    worker.mount(domain).is_some_and(Mount::may_hide_locks)
}

/// Tests the image locks on each host before an operation uses a disk's leaf, if the worker that does the work may not
/// see the locks of other hosts.
///
/// # Errors
/// VOLUME_IN_USE.
pub(crate) async fn require_no_hidden_writer(core: &Core, state: &State, spec: &Spec) -> Result<(), Refusal> {
    let description = spec.describe();
    for disk in description.leaf_use.and(description.disk).into_iter().chain(description.disks.iter().copied()) {
        // No guest writes a template, and the writer of a run's disk is known.
        let row = state.disks.get(&disk).filter(|row| !row.template && run_of_disk(state, disk).is_none());
        let Some(domain) = row.and_then(|row| state.domain_of(row)).map(|domain| domain.id) else { continue };
        let is_shared = state.workers_reaching(domain).nth(1).is_some();
        let is_hidden = is_shared && state.workers_reaching(domain).any(|worker| may_hide_locks(worker, domain));
        if is_hidden {
            Box::pin(require_no_writer(core, state, spec, disk, None)).await?;
        }
    }
    Ok(())
}

/// False if the request is refused anyway, or if one of sdm's transactions or VMs may be the writer.
fn is_testable(state: &State, spec: &Spec) -> bool {
    // The VM that the operation is meant for writes the disk.
    if live::is_live(state, spec) {
        return false;
    }
    let Ok(plan) = state.dry_run(spec, None) else { return false };
    // A task writes only through its steps, which have locks of their own.
    let is_of_txn = |lock: &LockSet| match lock.owner {
        Owner::Txn(id) => state.txns.get(&id).is_none_or(|txn| txn.task().is_none()),
        Owner::Session(_) => lock.txn.is_some(),
    };
    let is_busy = plan.waits_for.iter().filter_map(|id| state.locks.get(id)).any(is_of_txn);
    // No transaction writes a disk that is attached.
    !is_busy || matches!(spec, Spec::Attachment(AttachmentChange::Detach { .. }))
}

async fn findings(
    core: &Core,
    state: &State,
    disk: DiskId,
    host: WorkerId,
    within: Duration,
) -> Result<Vec<wire::PlacementFinding>, Refusal> {
    let domain = state.disks.get(&disk).and_then(|row| state.domain_of(row));
    let (Some(domain), Some(worker)) = (domain, state.workers.get(&host)) else { return Ok(Vec::new()) };
    let placements = expected(state, domain, disk).into_iter().collect();
    let request = wire::CheckPlacementsRequest { writers: true, ..check_request(state, domain, placements) };
    let check = async |mut client: worker_call::WorkerClient| client.check_placements(request).await;
    let answer = worker_call::ask_for(within, core, host, &worker.identity.address, check).await?;
    stamps::require_ordered(core, state, &answer.stamps).await?;
    Ok(answer.findings)
}

async fn refuse_writer(
    core: &Core,
    before: &State,
    spec: &Spec,
    disk: DiskId,
    worker: WorkerId,
    findings: &[wire::PlacementFinding],
) -> Result<(), Refusal> {
    let Some(found) = findings.iter().find(|finding| finding.reason == Reason::InUse) else { return Ok(()) };
    // A transaction that started during the test may be the writer.
    let after = Call::begin(core).read().await?;
    let Some(disk) = before.disks.get(&disk) else { return Ok(()) };
    if !is_testable(before, spec) || !is_testable(&after.state, spec) {
        return Ok(());
    }
    let seen = format!("{}, as seen from host {}", found.words, before.worker_label(worker));
    let message = format!("volume {} of disk {} is open for writing: {seen}", found.volume_id, disk.name);
    Err(Refusal::new(Class::Precondition, Reason::VolumeInUse, message)
        .hint("stop that virtual machine or program, or unplug the disk from it, then try again")
        .blocker("volume", found.volume_id.as_str(), seen))
}

/// `consequence` says what the refusal means for the request.
async fn refuse_damaged(
    core: &Core,
    before: &State,
    mut findings: Vec<wire::PlacementFinding>,
    consequence: &str,
) -> Result<(), Refusal> {
    let is_harmless = |code: &String| HARMLESS.iter().any(|reason| code == reason);
    // With a foreign volume on top, the catalog's leaf is a frozen layer that must not be written.
    findings.retain(|finding| finding.foreign_volume || !is_harmless(&finding.reason));
    if findings.is_empty() {
        return Ok(());
    }
    // A finding about a disk that changed during the check is void.
    let after = Call::begin(core).read().await?;
    let grave: Vec<_> =
        findings.into_iter().filter_map(|finding| present_finding(before, &after.state, finding)).collect();
    let Some(first) = grave.first() else { return Ok(()) };
    readings::record(core, before, &grave, &[]).await;
    let name = &first.disk;
    let disk = name.parse().ok().and_then(|name| after.state.disk_named(&name));
    let domain = disk.and_then(|disk| after.state.domain_of(disk)).map_or("DOMAIN", |domain| domain.name.as_str());
    let (reason, state) = if first.reason == Reason::Unreadable {
        (Reason::Unreadable, "cannot be read")
    } else {
        (Reason::VolumeMissing, "is not intact on the storage")
    };
    let message = format!("disk {name} {state}: {} [{}]; {consequence}", first.message, first.reason);
    let hint = format!("{}; to list all differences: sdm domain check {domain}", first.hint);
    let refusal = Refusal::new(Class::Precondition, reason, message).hint(hint);
    Err(grave.iter().take(NAMED_MAX).fold(refusal, |refusal, finding| {
        let which = if finding.volume_id.is_empty() { &finding.placement_id } else { &finding.volume_id };
        refusal.blocker("volume", which.as_str(), format!("{} [{}]", finding.message, finding.reason))
    }))
}
