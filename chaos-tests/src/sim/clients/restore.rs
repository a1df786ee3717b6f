//! Disaster recovery at the end of a run: all members are lost, and a backup taken during the run becomes a new
//! cluster. That cluster must grant greater tokens, take over the storage, serve, and destroy nothing that was created
//! after the backup.

use super::disk_op::Op;
use super::domain_client::DomainClient;
use super::domain_client::SPARE;
use super::expected_disks::Disk;
use super::expected_disks::ExpectedDisks;
use super::expected_disks::ExpectedState;
use super::guest::Content;
use super::image;
use super::operator;
use super::replica_client;
use super::rollback;
use super::vms;
use super::vms::requests::Client;
use crate::history::Guarantee;
use crate::sim::hosts::network::SimTransport;
use crate::sim::invariants::extents;
use crate::sim::invariants::final_checks::one_lock;
use crate::sim::invariants::vm_checks;
use crate::sim::plan::MEMBER_PORT;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use crate::verify;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::follow;
use crate::workload::submit;
use anyhow::Context;
use anyhow::Result;
use sdm_client::Link;
use sdm_client::services::backups;
use sdm_client::services::disks;
use sdm_proto::ids::ClusterId;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::reconcile_response::Message;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::StateView;
use sdm_raft_store::backup::BackupFacts;
use sdm_raft_store::backup::RestorePlan;
use sdm_raft_store::backup::check_backup;
use sdm_raft_store::backup::restore_on;
use sdm_raft_store::backup::write_backup;
use sdm_raft_store::disk::FileWriter;
use sdm_test_member::SimulatedDisk;
use serde_json::json;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::OnceLock;
use std::sync::PoisonError;
use std::time::Duration;
use tonic::Response;
use tonic::Status;
use turmoil::Sim;
use uuid::Uuid;

/// How long the restored cluster may take to reconcile its storage, or to create a disk.
const TAKEN_OVER_WITHIN: Duration = Duration::from_secs(120);

/// After this time, a spare domain that cannot be read has LUNs that the backup does not know.
const WORKERS_RETURN_WITHIN: Duration = Duration::from_secs(20);

/// The maximum number of restored disks that are copied.
const COPIED: usize = 3;

const TRY_EVERY: Duration = Duration::from_secs(1);

/// The newest backup, and the cluster that is restored from it.
#[derive(Debug, Default)]
pub struct Restoration {
    backup: Mutex<Option<Vec<u8>>>,
    cluster: OnceLock<ClusterId>,
    /// The fresh disk of the restored cluster's first member.
    disk: SimulatedDisk,
    /// What the source of the stopped disk's replica held at each sync, by the sync's id.
    synced: Mutex<BTreeMap<String, Content>>,
}

/// The old cluster at its end.
pub struct LostCluster {
    pub disks: Vec<v1::Disk>,
    pub view: Arc<StateView>,
    /// The ids of the disks that a rollback may have changed.
    pub at_risk: BTreeSet<String>,
}

#[derive(Clone, Debug, Default)]
struct Pages(Arc<Mutex<Vec<u8>>>);

impl FileWriter for Pages {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(bytes);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Restoration {
    /// Takes a backup. Called whenever a member starts to serve while the clients are running.
    pub fn back_up(&self, view: &StateView, member: &str) {
        let pages = Pages::default();
        let facts = BackupFacts {
            member: member.to_owned(),
            sdm_version: "simulated".to_owned(),
            created_unix_ms: 0,
            unconfirmed: None,
        };
        // A member that has not joined yet has nothing to back up.
        if write_backup(view, facts, Box::new(pages.clone())).is_ok() {
            let whole = std::mem::take(&mut *pages.0.lock().unwrap_or_else(PoisonError::into_inner));
            *self.backup.lock().unwrap_or_else(PoisonError::into_inner) = Some(whole);
        }
    }

    pub fn synced(&self) -> MutexGuard<'_, BTreeMap<String, Content>> {
        self.synced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The id of the restored cluster, once the original is lost.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// Restores the backup onto the disk of the new cluster's first member.
    pub async fn restored_disk(&self, name: &str) -> Result<MemberDisk> {
        let pages = self.backup.lock().unwrap_or_else(PoisonError::into_inner).take().context("no backup")?;
        // `check_backup` needs a real file.
        let file = std::env::temp_dir().join(format!("sdm-chaos-backup-{}", std::process::id()));
        std::fs::write(&file, pages)?;
        let backup = check_backup(&file);
        std::fs::remove_file(&file)?;
        let plan = RestorePlan {
            cluster_id: self.cluster().context("no cluster id to restore to")?,
            incarnation: Uuid::from_bytes(rand::random()),
            name: name.parse()?,
            address: format!("{name}:{MEMBER_PORT}"),
            sdm_version: "simulated".to_owned(),
        };
        restore_on(backup?, &self.disk.start(), plan).await?;
        Ok(self.disk.start())
    }
}

pub fn first_machine(shared: &Shared) -> String {
    shared.plan.member_names().into_iter().next().unwrap_or_default()
}

/// Crashes all members, then restarts the first machine and the workers for the restored cluster.
pub fn lose_members(sim: &mut Sim<'_>, shared: &Shared) {
    for name in shared.plan.member_names() {
        sim.crash(name.as_str());
        shared.cuts.set_powered_off(&name, true);
    }
    let first = first_machine(shared);
    shared.cuts.set_powered_off(&first, false);
    for name in shared.plan.worker_names().into_iter().chain([first]) {
        sim.bounce(name.as_str());
    }
}

/// Loses all members, restores the backup if there is one, and checks the new cluster.
pub async fn check(shared: &Arc<Shared>, old: &mut Endpoints, expected_disks: &ExpectedDisks) {
    if shared.restoration.backup.lock().unwrap_or_else(PoisonError::into_inner).is_none() {
        return;
    }
    if let Err(why) = restore(shared, old, expected_disks).await {
        shared.violated(Guarantee::Serves, format!("the cluster restored from a backup failed: {why}"));
    }
}

async fn restore(shared: &Arc<Shared>, old: &mut Endpoints, expected_disks: &ExpectedDisks) -> Result<(), String> {
    // The backup does not know these LUNs, and the new cluster needs their space.
    DomainClient::new(shared, old).extend_all().await?;
    if shared.plan.workload.has_vms() {
        vms::start_all(Client::new(shared, old.clone())).await;
    }
    let spare_luns = DomainClient::new(shared, old).spare_luns().ok();
    let disks = verify::all_disks(old).await?;
    let view = shared.applied.newest().ok_or("there is no state")?;
    let at_risk = rollback::work(shared, old, &view.state).await?;
    let lost = LostCluster { disks, view, at_risk };
    // This runs once per simulation, so the cell is empty.
    _ = shared.restoration.cluster.set(ClusterId::from_uuid(Uuid::from_bytes(rand::random())));
    shared.enter(Phase::Lost);
    let transport = SimTransport::of(operator::NAME, &shared.cuts);
    let address = format!("{}:{MEMBER_PORT}", first_machine(shared));
    let mut member = Endpoints::over(&transport, &[address], 0).map_err(|error| error.to_string())?;
    take_over(shared, &mut member, &lost).await?;
    shared.coverage().count("restored-from-backup");
    if let Some(luns) = spare_luns {
        DomainClient::new(shared, &member).accept_after_restore(luns).await?;
    }
    await_rest(shared).await?;
    let mut client = Client::new(shared, member.clone());
    replica_client::compare_restored(&mut client, &lost).await;
    if shared.plan.workload.has_vms() {
        vm_checks::finish_restored(&mut client, &lost).await;
    }
    let newest = shared.history.record().newest_token();
    let token = one_lock(&mut member).await?;
    if token <= newest {
        shared.violated(
            Guarantee::Tokens,
            format!("token {token} was granted after a restore, but {newest} was granted before it"),
        );
    }
    let known = verify::all_disks(&mut member).await?;
    for domain in verify::domain_ids(&mut member).await?.into_keys() {
        let begun = tokio::time::Instant::now();
        // Workers report a moment later that they have taken over the domain.
        while let Err(why) = make_disk(shared, &mut member, &domain).await {
            if begun.elapsed() >= TAKEN_OVER_WITHIN {
                return Err(why);
            }
            tokio::time::sleep(TRY_EVERY).await;
        }
    }
    let whole = compare(shared, &lost, &known, expected_disks).await;
    for (disk, content) in whole.into_iter().take(COPIED) {
        copy(shared, &mut member, &disk, &content).await?;
    }
    Ok(())
}

/// Waits for the tasks that the backup has caught, such as a sync.
async fn await_rest(shared: &Shared) -> Result<(), String> {
    let begun = tokio::time::Instant::now();
    loop {
        tokio::time::sleep(TRY_EVERY).await;
        let view = shared.applied.newest().ok_or("there is no state")?;
        let open_txn = view.state.txns.values().find(|txn| !txn.phase.is_final()).map(|txn| format!("{txn:?}"));
        let open_task = view.state.replicas.values().find_map(|replica| replica.task.as_ref());
        let Some(open) = open_txn.or(open_task.map(|task| format!("{task:?}"))) else { return Ok(()) };
        if begun.elapsed() >= TAKEN_OVER_WITHIN {
            return Err(format!("this does not end: {open}"));
        }
    }
}

/// Copies a disk that the new cluster considers legal, which reads every byte and verifies the known hashes.
async fn copy(shared: &Shared, member: &mut Endpoints, disk: &v1::Disk, content: &Content) -> Result<(), String> {
    let name = format!("restored-{}", disk.name);
    let op = Op::Copy { disk: disk.name.clone(), name: name.clone(), domain: disk.domain.clone() };
    let id = submit(member, &shared.history, |channel, header| op.clone().ask(channel, header)).await?;
    let ended = follow(member, &id, TAKEN_OVER_WITHIN).await?;
    if ended.phase != "committed" {
        return Err(format!("disk {} cannot be copied: {:?}", disk.name, ended.refusal));
    }
    let copied = verify::all_disks(member).await?.into_iter().find(|disk| disk.name == name);
    read_disk(shared, shared.applied.newest(), &copied.ok_or("the copy is not listed")?, Some(content)).await
}

/// Reads a disk of the cluster that has this state, and compares it if its content is known.
async fn read_disk(
    shared: &Shared,
    view: Option<Arc<StateView>>,
    disk: &v1::Disk,
    content: Option<&Content>,
) -> Result<(), String> {
    let (files, chain) = extents::files_of(shared, view.as_ref().map(|view| &view.state), disk).await?;
    match content {
        Some(content) => content.compare(&files, &chain).await,
        None => image::read_chain(&files, &chain).await.map(drop),
    }
}

/// Reconciles the storage and releases the suspension.
async fn take_over(shared: &Shared, member: &mut Endpoints, lost: &LostCluster) -> Result<(), String> {
    let begun = tokio::time::Instant::now();
    loop {
        let may_skip_spare = shared.plan.changes_luns() && begun.elapsed() >= WORKERS_RETURN_WITHIN;
        let last_result = match member.call(operator::TIMEOUT, reconciled).await.0 {
            Answer::Done((summary, adopted)) if summary.failed == 0 || may_skip_spare => {
                shared.coverage().add("adopted-after-restore", adopted);
                if shared.plan.workload.has_vms() {
                    adopt_guests_disks(shared, member, lost).await;
                }
                let without = if summary.failed == 0 { Vec::new() } else { vec![SPARE.to_owned()] };
                let call = |channel| {
                    let request = v1::ReleaseSuspensionRequest { without: without.clone() };
                    async move { backups(channel).release_suspension(request).await }
                };
                match member.call(operator::TIMEOUT, call).await.0 {
                    Answer::Done(_) => return Ok(()),
                    other => format!("{other:?}"),
                }
            }
            other => format!("{other:?}"),
        };
        if begun.elapsed() >= TAKEN_OVER_WITHIN {
            return Err(format!("it did not take over its storage: {last_result}"));
        }
        tokio::time::sleep(TRY_EVERY).await;
    }
}

/// Decides each illegal disk for its last placement, which an operator sees in libvirt.
async fn adopt_guests_disks(shared: &Shared, member: &mut Endpoints, lost: &LostCluster) {
    let Some(view) = shared.applied.newest() else { return };
    for disk in view.state.disks.values().filter(|disk| !view.state.is_legal(disk)) {
        let Some(last) = lost.view.state.disks.get(&disk.id) else { continue };
        let request =
            v1::ReconcileRequest { adopt_placement_ids: vec![last.placement.to_string()], ..Default::default() };
        if let Answer::Done(_) = member.call(operator::TIMEOUT, |channel| reconcile(channel, request.clone())).await.0 {
            shared.coverage().count("decided-after-restore");
        }
    }
}

/// Returns the summary and the number of adopted disks.
pub(super) async fn reconciled(channel: Link) -> Result<Response<(v1::ReconcileSummary, u64)>, Status> {
    reconcile(channel, v1::ReconcileRequest::default()).await
}

async fn reconcile(
    channel: Link,
    request: v1::ReconcileRequest,
) -> Result<Response<(v1::ReconcileSummary, u64)>, Status> {
    let mut stream = backups(channel).reconcile(request).await?.into_inner();
    let mut adopted = 0;
    while let Some(response) = stream.message().await? {
        match response.message {
            Some(Message::Summary(summary)) => return Ok(Response::new((summary, adopted))),
            Some(Message::Disk(disk)) => adopted += u64::from(disk.state == "adopted"),
            _ => {}
        }
    }
    Err(Status::unavailable("the reconciliation ended without a summary"))
}

async fn make_disk(shared: &Shared, member: &mut Endpoints, domain: &str) -> Result<(), String> {
    let call = |channel, header| {
        let (name, format) = (format!("restored-{domain}"), v1::DiskFormat::Raw.into());
        let (domain, size) = (domain.to_owned(), 1 << 20);
        let request = v1::CreateDiskRequest { header, name, domain, size, format, ..Default::default() };
        async move { disks(channel).create_disk(request).await }
    };
    let id = submit(member, &shared.history, call).await?;
    match follow(member, &id, TAKEN_OVER_WITHIN).await? {
        ended if ended.phase == "committed" => Ok(()),
        ended => Err(format!("cannot create a disk: {:?}", ended.refusal)),
    }
}

/// Checks that the old cluster's final disks are intact, whether or not the new cluster knows them, and that every disk
/// it considers legal is readable. Returns the legal, detached disks whose content is known.
async fn compare(
    shared: &Shared,
    lost: &LostCluster,
    known: &[v1::Disk],
    expected_disks: &ExpectedDisks,
) -> Vec<(v1::Disk, Content)> {
    let mut contents = BTreeMap::new();
    for disk in lost.disks.iter().filter(|disk| !lost.at_risk.contains(&disk.id)) {
        let Some(ExpectedState::There(Disk { content: Some(content), .. })) =
            expected_disks.disks().get(&disk.name).cloned()
        else {
            continue;
        };
        if let Err(why) = read_disk(shared, Some(lost.view.clone()), disk, Some(&content)).await {
            let what = format!("the restored cluster changed disk {} of the old cluster: {why}", disk.name);
            shared.violated(Guarantee::Kept, what);
        }
        contents.insert(disk.placement_id.as_str(), content);
    }
    let mut whole = Vec::new();
    for disk in known.iter().filter(|disk| disk.volumes.iter().all(|volume| volume.legal)) {
        let content = contents.get(disk.placement_id.as_str());
        // The new cluster believes that a machine that ran during the backup still has its disk.
        whole.extend(content.filter(|_| disk.attachments.is_empty()).map(|content| (disk.clone(), content.clone())));
        if let Err(why) = read_disk(shared, shared.applied.newest(), disk, content).await {
            let what = format!("the restored cluster considers disk {} legal: {why}", disk.name);
            shared.violated(Guarantee::Kept, what);
        }
    }
    let illegal = known.iter().filter(|disk| disk.volumes.iter().any(|volume| !volume.legal)).count();
    shared.coverage().add("illegal-after-restore", illegal as u64);
    shared.history.event("info", "operator", "restored", "", json!({ "disks": known.len(), "illegal": illegal }));
    whole
}
