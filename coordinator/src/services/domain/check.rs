//! Checks a domain or one disk: a worker compares each placement in the catalog with its files, and changes none.
//! Directories that are not in the catalog are found by an audit instead. The check of a block domain also compares all
//! owner records with the state.

use super::checksums::new_digests;
use super::checksums::volume_checks;
use super::probe::probe;
use super::records;
use crate::consensus::core::Core;
use crate::present::findings::pending_rewrite;
use crate::present::findings::present_finding;
use crate::request::call::Call;
use crate::request::expected_files::check_request;
use crate::request::expected_files::expected;
use crate::request::readings;
use crate::request::resolve;
use crate::request::worker_call;
use crate::request::worker_call::WorkerAddress;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::check_domain_response::Message;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::records::describe;
use sdm_state::tables::catalog::Domain;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Placements that a worker compares in one call.
const BATCH: usize = 64;

/// The batch size when volumes are hashed, which may take hours. `checksums` interprets the answer for one disk.
const BATCH_HASHED: usize = 1;

/// The most findings that are reported individually.
const FINDINGS_MAX: u64 = 10_000;

/// How long a check waits for the rewrites of metadata that follow a change, so that it does not report them.
const REWRITE_WAIT: Duration = Duration::from_secs(5);
const REWRITE_POLL: Duration = Duration::from_millis(20);

/// Findings buffered for a slow client.
const FINDINGS_WAITING: usize = 16;

type Outgoing = mpsc::Sender<Result<v1::CheckDomainResponse, Status>>;

pub(crate) type CheckStream = ReceiverStream<Result<v1::CheckDomainResponse, Status>>;

pub(crate) struct DomainCheck {
    core: Core,
    domain: Domain,
    disks: Vec<DiskId>,
    hash: bool,
    probe: bool,
    /// Whether the owner records of a block domain are compared.
    scans_records: bool,
    /// Whether the summary also lists the volumes that are verified.
    lists_verified: bool,
}

impl DomainCheck {
    pub(crate) async fn of_domain(core: Core, request: v1::CheckDomainRequest) -> Result<Self, Refusal> {
        let view = Call::begin(&core).read().await?;
        let domain = resolve::domain(&view.state, &request.domain)?.clone();
        view.state.refuse_suspended()?;
        block::refuse_unmapped(&view.state, domain.id)?;
        let disks = view.state.disks_in_from(domain.id, DiskId::default()).take_while(|_| !request.skip_disks);
        let disks = disks.map(|disk| disk.id).collect();
        let scans_records = domain.block.is_some() && !request.skip_disks;
        Ok(Self { core, domain, disks, hash: request.hash, probe: request.probe, scans_records, lists_verified: false })
    }

    /// Verifies the checksums of one disk.
    pub(crate) async fn of_disk(core: Core, disk: &str) -> Result<Self, Refusal> {
        let view = Call::begin(&core).read().await?;
        let disk = resolve::disk(&view.state, disk)?;
        view.state.refuse_suspended()?;
        let missing = || Refusal::new(Class::Internal, Reason::DomainNotFound, "the disk is in no domain");
        let domain = view.state.domain_of(disk).ok_or_else(missing)?.clone();
        block::refuse_unmapped(&view.state, domain.id)?;
        Ok(Self {
            core,
            domain,
            disks: vec![disk.id],
            hash: true,
            probe: false,
            scans_records: false,
            lists_verified: true,
        })
    }

    /// Runs the check in the background until it ends or the client disconnects.
    pub(crate) fn start(self) -> CheckStream {
        let (to, stream) = mpsc::channel(FINDINGS_WAITING);
        self.core.clone().spawn_query(self.run(to));
        ReceiverStream::new(stream)
    }

    async fn run(self, to: Outgoing) {
        let checked = tokio::select! {
            biased;
            () = to.closed() => return,
            checked = self.all(&to) => checked,
        };
        let last = checked.map(|summary| v1::CheckDomainResponse { message: Some(Message::Summary(summary)) });
        // The client may have disconnected.
        let _ = to.send(last.map_err(|refusal| to_status(&refusal))).await;
    }

    async fn all(&self, to: &Outgoing) -> Result<v1::DomainCheckSummary, Refusal> {
        let mut summary = v1::DomainCheckSummary {
            domain_id: self.domain.id.to_string(),
            domain: self.domain.name.to_string(),
            ..Default::default()
        };
        // The empty batch checks the domain's own files.
        let own_files = (!self.lists_verified).then(Vec::new);
        let mut last_worker = None;
        let mut reported = BTreeSet::new();
        let mut awaits_rewrites = true;
        for batch in own_files.into_iter().chain(self.batches()) {
            awaits_rewrites =
                awaits_rewrites && tokio::time::timeout(REWRITE_WAIT, self.await_rewrites(&batch)).await.is_ok();
            // Use the current catalog for each batch, so that a long check does not compare stale rows with the
            // storage.
            let before = self.core.view();
            let expected: Vec<wire::ExpectedPlacement> =
                batch.iter().filter_map(|id| expected(&before.state, &self.domain, *id)).collect();
            summary.placements += expected.len() as u64;
            let computes_hashes = self.hash && !expected.is_empty();
            let hashed = if computes_hashes { batch.first() } else { None };
            let (answer, worker) = self.compare(&before.state, expected).await?;
            summary.worker = before.state.worker_label(worker.0);
            last_worker = Some(worker);
            // Findings about disks that changed during the comparison are void.
            let after = Call::begin(&self.core).read().await?;
            let present = |finding| present_finding(&before.state, &after.state, finding);
            let findings: Vec<_> = answer.findings.iter().cloned().filter_map(present).collect();
            let mut checks = Vec::new();
            if let Some(&disk) = hashed {
                checks = volume_checks(&before.state, &after.state, disk, &answer, &findings);
                self.record_digests(&before.state, disk, &answer).await;
            }
            readings::record(&self.core, &before.state, &findings, &checks).await;
            for check in checks {
                self.count(&mut summary, check);
            }
            let of_volumes = findings.iter().filter(|found| self.scans_records && !found.volume_id.is_empty());
            reported.extend(of_volumes.map(|found| (found.placement_id.clone(), found.volume_id.clone())));
            send(to, &mut summary, findings).await?;
            summary.revision = after.state.applied_index();
        }
        if self.scans_records
            && let Some(worker) = last_worker
        {
            let mut findings = self.record_findings(&worker).await?;
            // The worker reads the records of each volume that it checks.
            findings.retain(|found| !reported.contains(&(found.placement_id.clone(), found.volume_id.clone())));
            send(to, &mut summary, findings).await?;
        }
        if self.probe {
            probe(&self.core, &self.domain, &mut summary).await;
        }
        Ok(summary)
    }

    async fn await_rewrites(&self, disks: &[DiskId]) {
        let is_pending = |state: &State| {
            let mut rewrites = disks.iter().filter_map(|id| pending_rewrite(state, state.disks.get(id)?.placement));
            let is_outdated = block::refuse_outdated(state, self.domain.id).is_err();
            !is_outdated && rewrites.any(|work| work.failed_at.is_empty())
        };
        while is_pending(&self.core.view().state) {
            tokio::time::sleep(REWRITE_POLL).await;
        }
    }

    fn batches(&self) -> Vec<Vec<DiskId>> {
        let view = self.core.view();
        let most = if self.hash { BATCH_HASHED } else { BATCH };
        let placement = |disk: &DiskId| Some(view.state.disks.get(disk)?.placement);
        worker_call::call_batches(&view.state, self.disks.iter().copied(), most, placement)
    }

    async fn record_findings(&self, worker: &WorkerAddress) -> Result<Vec<v1::DomainFinding>, Refusal> {
        let before = self.core.view();
        let differences = records::differences(&self.core, &before, &self.domain, worker).await?;
        let after = self.core.view();
        let of_domain = |reason: Reason, (message, hint)| v1::DomainFinding {
            reason: reason.into(),
            message,
            hint,
            ..Default::default()
        };
        let of_volume = |((placement, volume), words): ((PlacementId, VolumeId), String)| {
            let placement_id = placement.to_string();
            let volume_id = volume.to_string();
            let reason = Reason::RecordWrong.into();
            let finding = wire::PlacementFinding { placement_id, volume_id, reason, words, ..Default::default() };
            present_finding(&before.state, &after.state, finding)
        };
        let layout = differences.layout.iter().map(|found| records::layout_difference(&self.domain, found));
        let mut findings: Vec<_> = layout.map(|texts| of_domain(Reason::LayoutWrong, texts)).collect();
        findings.extend(differences.damaged.into_iter().filter_map(of_volume));
        findings.extend(differences.unmapped.iter().map(|found| {
            let message = format!("space that the cluster has free holds {}", describe(found));
            let hint =
                format!("work that gets this space fails; make it garbage: sdm gc audit {} --apply", self.domain.name);
            of_domain(Reason::RecordWrong, (message, hint))
        }));
        Ok(findings)
    }

    fn count(&self, summary: &mut v1::DomainCheckSummary, check: v1::VolumeCheck) {
        let is_verified = check.status() == v1::volume_check::Status::Verified;
        summary.verified += u64::from(is_verified);
        summary.unverified += u64::from(!is_verified);
        if self.lists_verified || (!is_verified && summary.unverified <= FINDINGS_MAX) {
            summary.volumes.push(check);
        }
    }

    /// A failure only means that the next check computes BLAKE3 again.
    async fn record_digests(&self, before: &State, disk: DiskId, answer: &wire::CheckPlacementsResponse) {
        let volumes = new_digests(before, disk, answer);
        if volumes.is_empty() || before.meta.feature_level < LEVEL_8 {
            return;
        }
        if let Err(refusal) = Call::begin(&self.core).propose(Command::RecordDigests { disk, volumes }).await {
            tracing::warn!(%disk, %refusal, "could not record the digests of verified volumes");
        }
    }

    /// Runs the comparison on the first worker that answers.
    async fn compare(
        &self,
        state: &State,
        expected: Vec<wire::ExpectedPlacement>,
    ) -> Result<(wire::CheckPlacementsResponse, WorkerAddress), Refusal> {
        let request = wire::CheckPlacementsRequest {
            hashes: self.hash,
            ownership: !self.lists_verified,
            ..check_request(state, &self.domain, expected)
        };
        let mut last = None;
        for worker in worker_call::addresses(state.workers_reaching(self.domain.id)) {
            match self.ask(&worker, request.clone()).await {
                Ok(answer) => return Ok((answer, worker)),
                Err(refusal) => {
                    tracing::warn!(worker = %worker.0, domain = %self.domain.name, %refusal, "a domain check failed");
                    last = Some(refusal);
                }
            }
        }
        Err(last.unwrap_or_else(|| {
            Refusal::new(Class::Precondition, Reason::DomainUnreachable, "no live worker reaches the domain")
                .hint(format!("sdm domain show {}", self.domain.name))
        }))
    }

    async fn ask(
        &self,
        (worker, address): &WorkerAddress,
        request: wire::CheckPlacementsRequest,
    ) -> Result<wire::CheckPlacementsResponse, Refusal> {
        let within = if self.hash { worker_call::READ_WITHIN } else { worker_call::ANSWER_WITHIN };
        let check = async |mut client: worker_call::WorkerClient| client.check_placements(request).await;
        worker_call::ask_for(within, &self.core, *worker, address, check).await
    }
}

async fn send(
    to: &Outgoing,
    summary: &mut v1::DomainCheckSummary,
    findings: Vec<v1::DomainFinding>,
) -> Result<(), Refusal> {
    for finding in findings {
        summary.findings += 1;
        if summary.findings > FINDINGS_MAX {
            summary.left_out += 1;
            continue;
        }
        let message = v1::CheckDomainResponse { message: Some(Message::Finding(finding)) };
        if to.send(Ok(message)).await.is_err() {
            return Err(Refusal::new(Class::Aborted, Reason::NobodyListens, "the client disconnected"));
        }
    }
    Ok(())
}
