//! When everything has been judged, all members are lost for good, and one of the backups that were made on the way becomes
//! a new cluster, as an operator does it. That one must grant greater tokens, take the storage over, serve, and lose nothing
//! that was made after the backup.

use super::disk_op::Op;
use super::expected_disks::Disk;
use super::expected_disks::Known;
use super::expected_disks::Shelf;
use super::guest::Content;
use super::image;
use super::operator;
use crate::history::Promise;
use crate::sim::hosts::network::SimTransport;
use crate::sim::invariants::final_checks::one_lock;
use crate::sim::plan::MEMBER_PORT;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use crate::verify;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::Link;
use crate::workload::ask_for;
use crate::workload::backups;
use crate::workload::disks;
use crate::workload::follow;
use anyhow::Context;
use anyhow::Result;
use sdm_coordinator::Core;
use sdm_proto::ids::ClusterId;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::reconcile_response::Message;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::SimulatedDisk;
use sdm_raft_store::backup::BackupFacts;
use sdm_raft_store::backup::RestorePlan;
use sdm_raft_store::backup::check_backup;
use sdm_raft_store::backup::restore_on;
use sdm_raft_store::backup::write_backup;
use sdm_raft_store::disk::FileWriter;
use serde_json::json;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::OnceLock;
use std::sync::PoisonError;
use std::time::Duration;
use tonic::Response;
use tonic::Status;
use turmoil::Sim;
use uuid::Uuid;

/// How long the restored cluster may take until it has its storage, and to make a disk.
const TAKEN_OVER_WITHIN: Duration = Duration::from_secs(120);

/// Disks of the restored cluster that are copied, at most.
const COPIED: usize = 3;

/// Between two tries.
const TRY_EVERY: Duration = Duration::from_secs(1);

/// The newest backup, and what became of it.
#[derive(Debug, Default)]
pub struct Restoration {
    backup: Mutex<Option<Vec<u8>>>,
    /// The cluster that is made of it.
    cluster: OnceLock<ClusterId>,
    /// Its first member's, which was never used before.
    disk: SimulatedDisk,
}

/// A file in memory.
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
    /// Whoever begins to serve while clients work makes a backup of what it knows.
    pub fn back_up(&self, core: &Core, member: &str) {
        let pages = Pages::default();
        let facts = BackupFacts { member: member.to_owned(), sdm_version: "simulated".to_owned(), created_unix_ms: 0 };
        // Whoever knows no cluster yet has nothing to back up.
        if write_backup(&core.view(), facts, Box::new(pages.clone())).is_ok() {
            let whole = std::mem::take(&mut *pages.0.lock().unwrap_or_else(PoisonError::into_inner));
            *self.backup.lock().unwrap_or_else(PoisonError::into_inner) = Some(whole);
        }
    }

    /// The cluster that workers are to serve, once the first one is lost.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// The disk of the new cluster's first member, made from the backup.
    ///
    /// # Errors
    /// The backup is not whole, or cannot be restored.
    pub async fn restored_disk(&self, name: &str) -> Result<MemberDisk> {
        let pages = self.backup.lock().unwrap_or_else(PoisonError::into_inner).take().context("no backup")?;
        // What checks a backup reads a file.
        let file = std::env::temp_dir().join(format!("sdm-chaos-backup-{}", std::process::id()));
        std::fs::write(&file, pages)?;
        let backup = check_backup(&file);
        std::fs::remove_file(&file)?;
        let plan = RestorePlan {
            cluster_id: self.cluster().context("no cluster to make")?,
            incarnation: Uuid::from_bytes(rand::random()),
            name: name.parse()?,
            address: format!("{name}:{MEMBER_PORT}"),
            sdm_version: "simulated".to_owned(),
        };
        restore_on(backup?, &self.disk.start(), plan).await?;
        Ok(self.disk.start())
    }
}

/// The machine that the new cluster begins on.
pub fn first_machine(shared: &Shared) -> String {
    shared.plan.member_names().into_iter().next().unwrap_or_default()
}

/// All machines of members are gone. One is there anew, and the workers are started for it.
pub fn lose_members(sim: &mut Sim<'_>, shared: &Shared) {
    for name in shared.plan.member_names() {
        sim.crash(name.as_str());
        shared.cuts.set_dark(&name, true);
    }
    let first = first_machine(shared);
    shared.cuts.set_dark(&first, false);
    for name in shared.plan.worker_names().into_iter().chain([first]) {
        sim.bounce(name.as_str());
    }
}

/// Loses all members, restores, and judges the new cluster. Without a backup there is nothing to do.
pub async fn judge(shared: &Shared, old: &mut Endpoints, shelf: &Shelf) {
    if shared.restoration.backup.lock().unwrap_or_else(PoisonError::into_inner).is_none() {
        return;
    }
    if let Err(why) = restore(shared, old, shelf).await {
        shared.violated(Promise::Serves, format!("a cluster that was restored from a backup: {why}"));
    }
}

async fn restore(shared: &Shared, old: &mut Endpoints, shelf: &Shelf) -> Result<(), String> {
    let before = verify::all_disks(old).await?;
    // The disks' clients have finished: this is set once.
    _ = shared.restoration.cluster.set(ClusterId::from_uuid(Uuid::from_bytes(rand::random())));
    shared.enter(Phase::Lost);
    let transport = SimTransport::of(operator::NAME, &shared.cuts);
    let address = format!("{}:{MEMBER_PORT}", first_machine(shared));
    let mut member = Endpoints::over(&transport, &[address], 0).map_err(|error| error.to_string())?;
    take_over(shared, &mut member).await?;
    shared.coverage().count("restored-from-backup");
    let newest = shared.history.record().newest_token();
    let token = one_lock(&mut member).await?;
    if token <= newest {
        shared.violated(Promise::Tokens, format!("after a restore {token} is given, and {newest} was before"));
    }
    let known = verify::all_disks(&mut member).await?;
    for domain in verify::domain_ids(&mut member).await?.into_keys() {
        let begun = tokio::time::Instant::now();
        // Workers tell a moment later that the domain is theirs now.
        while let Err(why) = make_disk(shared, &mut member, &domain).await {
            if begun.elapsed() >= TAKEN_OVER_WITHIN {
                return Err(why);
            }
            tokio::time::sleep(TRY_EVERY).await;
        }
    }
    let whole = compare(shared, &before, &known, shelf).await;
    for (disk, content) in whole.into_iter().take(COPIED) {
        copy(shared, &mut member, &disk, &content).await?;
    }
    Ok(())
}

/// Copies a disk that the new cluster holds for whole: every byte of it is read, and held against the hashes that are known.
async fn copy(shared: &Shared, member: &mut Endpoints, disk: &v1::Disk, content: &Content) -> Result<(), String> {
    let name = format!("restored-{}", disk.name);
    let op = Op::Copy { disk: disk.name.clone(), name: name.clone(), domain: disk.domain.clone() };
    let id = ask_for(member, &shared.history, |channel, header| op.clone().ask(channel, header)).await?;
    let ended = follow(member, &id, TAKEN_OVER_WITHIN).await?;
    if ended.phase != "committed" {
        return Err(format!("disk {} cannot be copied: {:?}", disk.name, ended.refusal));
    }
    let copied = verify::all_disks(member).await?.into_iter().find(|disk| disk.name == name);
    content.compare(&shared.storage.files, &copied.ok_or("a copy that is not listed")?.volumes).await
}

/// Has the storage taken over, and the cluster released.
async fn take_over(shared: &Shared, member: &mut Endpoints) -> Result<(), String> {
    let begun = tokio::time::Instant::now();
    loop {
        let told = match member.insist(operator::PATIENCE, reconciled).await.0 {
            Answer::Done((summary, adopted)) if summary.failed == 0 => {
                shared.coverage().add("adopted-after-restore", adopted);
                let call = |channel| async move {
                    backups(channel).release_suspension(v1::ReleaseSuspensionRequest::default()).await
                };
                match member.insist(operator::PATIENCE, call).await.0 {
                    Answer::Done(_) => return Ok(()),
                    other => format!("{other:?}"),
                }
            }
            other => format!("{other:?}"),
        };
        if begun.elapsed() >= TAKEN_OVER_WITHIN {
            return Err(format!("its storage is not taken over: {told}"));
        }
        tokio::time::sleep(TRY_EVERY).await;
    }
}

/// Returns the summary and the number of adopted disks.
async fn reconciled(channel: Link) -> Result<Response<(v1::ReconcileSummary, u64)>, Status> {
    let mut stream = backups(channel).reconcile(v1::ReconcileRequest::default()).await?.into_inner();
    let mut adopted = 0;
    while let Some(response) = stream.message().await? {
        match response.message {
            Some(Message::Summary(summary)) => return Ok(Response::new((summary, adopted))),
            Some(Message::Disk(disk)) => adopted += u64::from(disk.state == "adopted"),
            _ => {}
        }
    }
    Err(Status::unavailable("a reconciliation without a summary"))
}

async fn make_disk(shared: &Shared, member: &mut Endpoints, domain: &str) -> Result<(), String> {
    let call = |channel, header| {
        let (name, format) = (format!("restored-{domain}"), v1::DiskFormat::Raw.into());
        let (domain, size) = (domain.to_owned(), 1 << 20);
        let request = v1::CreateDiskRequest { header, name, domain, size, format, ..Default::default() };
        async move { disks(channel).create_disk(request).await }
    };
    let id = ask_for(member, &shared.history, call).await?;
    match follow(member, &id, TAKEN_OVER_WITHIN).await? {
        ended if ended.phase == "committed" => Ok(()),
        ended => Err(format!("no disk can be made: {:?}", ended.refusal)),
    }
}

/// What the old cluster had at last is all there, whether or not the new one knows it; and what that one holds for whole is
/// whole. Those of the latter whose content is known.
async fn compare(shared: &Shared, before: &[v1::Disk], known: &[v1::Disk], shelf: &Shelf) -> Vec<(v1::Disk, Content)> {
    let files = &shared.storage.files;
    let mut contents = BTreeMap::new();
    for disk in before {
        let Some(Known::There(Disk { content: Some(content), .. })) = shelf.disks().get(&disk.name).cloned() else {
            continue;
        };
        if let Err(why) = content.compare(files, &disk.volumes).await {
            let what = format!("a restored cluster touched disk {}, as it was at last: {why}", disk.name);
            shared.violated(Promise::Kept, what);
        }
        contents.insert(disk.placement_id.as_str(), content);
    }
    let mut whole = Vec::new();
    for disk in known.iter().filter(|disk| disk.volumes.iter().all(|volume| volume.legal)) {
        let looked = match contents.get(disk.placement_id.as_str()) {
            Some(content) => {
                // A machine that ran at the backup has its disk still, as far as the new cluster knows.
                if disk.attachments.is_empty() {
                    whole.push((disk.clone(), content.clone()));
                }
                content.compare(files, &disk.volumes).await
            }
            None => image::seen_through(files, &disk.volumes).await.map(|_| ()),
        };
        if let Err(why) = looked {
            let what = format!("a restored cluster holds disk {} for whole: {why}", disk.name);
            shared.violated(Promise::Kept, what);
        }
    }
    let illegal = known.iter().filter(|disk| disk.volumes.iter().any(|volume| !volume.legal)).count();
    shared.coverage().add("illegal-after-restore", illegal as u64);
    shared.history.event("info", "operator", "restored", "", json!({ "disks": known.len(), "illegal": illegal }));
    whole
}
