//! Syncs replicas, and checks that a failed sync costs no point. [`ReplicaClient`] does so for a stopped disk, whose
//! every kept point it compares with what the guests wrote.

use crate::sim::clients::restore::LostCluster;
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::FutureExt;
use sdm_client::Link;
use sdm_client::services::disks;
use sdm_client::services::replicas;
use sdm_host_io::volume::qcow2::increment_in;
use sdm_proto::wire::v1;
use tokio::time::Instant;

use crate::history::Guarantee;
use crate::sim::clients::disk_op::DISK_BYTES;
use crate::sim::clients::disk_op::Op;
use crate::sim::clients::expected_disks::ExpectedDisks;
use crate::sim::clients::expected_disks::ExpectedState;
use crate::sim::clients::guest::Content;
use crate::sim::clients::machine::Machine;
use crate::sim::clients::operator::DOMAINS;
use crate::sim::clients::operator::POLL_INTERVAL;
use crate::sim::clients::overlay::GuestError;
use crate::sim::clients::transfers::download;
use crate::sim::clients::transfers::serve_with;
use crate::sim::clients::transfers::upload;
use crate::sim::clients::vms::requests::Client;
use crate::sim::invariants::extents;
use crate::sim::invariants::vm_checks;

/// How long a task may last once the faults have ended.
const TASK_TIME: Duration = Duration::from_secs(180);
pub const SOURCE: &str = "source";

/// The key of the source's content at the end of a run, among those of its syncs.
const LAST_CONTENT: &str = "last";

/// The two replicas of a VM, which share their anchors. They are named after its first disk.
pub fn replica_names(first_disk: &str) -> [String; 2] {
    [first_disk.to_owned(), format!("{first_disk}-far")]
}

/// The name of a source's disk in a replica.
pub fn target_name(replica: &str, source: &str) -> String {
    format!("{replica}.{source}")
}

/// Waits until the replica has no task. `None` if there is no such replica.
async fn idle_replica(client: &mut Client, name: &str) -> Option<v1::Replica> {
    let mut since = Instant::now();
    loop {
        let call = |link| {
            let request = v1::GetReplicaRequest { replica: name.to_owned() };
            async move { replicas(link).get_replica(request).await }
        };
        let replica = client.ask(call).await.ok()?.replica?;
        let Some(task) = &replica.task else { return Some(replica) };
        if client.shared.works() {
            since = Instant::now();
        } else if since.elapsed() > TASK_TIME {
            client.shared.violated(Guarantee::Serves, format!("the task of replica {name} does not end: {task:?}"));
            return None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The syncs of the points that the retention keeps. An expired point stays until its merge commits.
fn kept_syncs(replica: &v1::Replica) -> Vec<&str> {
    replica.points.iter().filter(|point| !point.expired).map(|point| point.sync_id.as_str()).collect()
}

/// Syncs a replica of these disks, which it creates if necessary. Returns the id of the sync, and the replica after it.
pub async fn sync(client: &mut Client, name: &str, sources: &[&str], to: &str) -> Option<(String, v1::Replica)> {
    if idle_replica(client, name).await.is_none() {
        let request = v1::CreateReplicaRequest {
            name: name.to_owned(),
            disks: sources.iter().map(|source| (*source).to_owned()).collect(),
            to_domain: to.to_owned(),
            settings: Some(v1::ReplicaSettings {
                keep: Some("2".to_owned()),
                // Short times make syncs verify, and let the collector delete replaced files before the run ends.
                verify_every_seconds: Some(rand::random_range(1..30)),
                keep_replaced_seconds: Some(rand::random_range(0..10)),
                ..Default::default()
            }),
            ..Default::default()
        };
        let create = |link, header| {
            let request = v1::CreateReplicaRequest { header, ..request.clone() };
            async move { replicas(link).create_replica(request).await }
        };
        client.transact("replica-create", name, create).await;
    }
    let (before, compare) = (idle_replica(client, name).await?, rand::random_ratio(1, 6));
    let sync = |link, header| {
        let request = v1::SyncReplicaRequest { header, replica: name.to_owned(), compare };
        async move { replicas(link).sync_replica(request).await }
    };
    let id = client.submit("replica-sync", name, sync).await?;
    client.finish("replica-sync", &id).await;
    let after = idle_replica(client, name).await?;
    let mut expected = kept_syncs(&before);
    if after.last_task.as_ref().is_some_and(|task| task.id == id && task.error.is_none()) {
        expected = expected.pop().into_iter().chain([id.as_str()]).collect();
    }
    // No fault damages a file, so a report of damage is wrong too.
    if after.diverged || after.damage.is_some() || kept_syncs(&after) != expected {
        client.shared.violated(Guarantee::Kept, format!("sync {id} has changed {before:?} to {after:?}"));
    }
    if compare && let Some(point) = after.points.last() {
        record_mirror(client, name, &point.name).await;
    }
    Some((id, after))
}

/// Below feature level 12, the cluster refuses it.
async fn record_mirror(client: &mut Client, name: &str, point: &str) {
    let record = |link, header| {
        let request = v1::RecordMirrorRequest { header, replica: name.to_owned(), point: point.to_owned() };
        async move { replicas(link).record_mirror(request).await }
    };
    if !client.transact("replica-mirror", name, record).await {
        return;
    }
    if let Some(after) = idle_replica(client, name).await.filter(|after| after.mirrored_point != point) {
        client.shared.violated(Guarantee::Kept, format!("the mirror of point {point} is not recorded in {after:?}"));
    }
}

/// Promotes or deletes a replica.
async fn remove(client: &mut Client, name: &str) {
    let promote = |link, header| {
        let request = v1::PromoteReplicaRequest { header, replica: name.to_owned(), define_vm: false };
        async move { replicas(link).promote_replica(request).await }
    };
    if rand::random() || !client.transact("replica-promote", name, promote).await {
        delete(client, name).await;
    }
    idle_replica(client, name).await;
}

pub async fn delete(client: &mut Client, name: &str) -> bool {
    let delete = |link, header| {
        let request = v1::DeleteReplicaRequest { header, replica: name.to_owned() };
        async move { replicas(link).delete_replica(request).await }
    };
    client.transact("replica-delete", name, delete).await
}

/// Deletes a VM's replicas if it has both, because their kept leaves are garbage that stays.
pub async fn delete_sharing(client: &mut Client, first_disk: &str) {
    let names = replica_names(first_disk);
    for name in &names {
        if idle_replica(client, name).await.is_none() {
            return;
        }
    }
    for name in &names {
        while idle_replica(client, name).await.is_some() && !delete(client, name).await {}
        idle_replica(client, name).await;
    }
}

async fn compare(client: &mut Client, point: &v1::ReplicaPoint) -> Result<(), String> {
    let disk = client.disk(&target_name(SOURCE, SOURCE)).await.ok_or("its disk is missing")?;
    let layers = vm_checks::layers_of(&disk, &point.name).ok_or("its snapshot is missing")?;
    let (shared, view) = (&client.shared, client.shared.applied.newest());
    let (files, chain) = extents::files_of(shared, view.as_ref().map(|view| &view.state), &disk).await?;
    let content = shared.restoration.synced().get(&point.sync_id).cloned();
    content.ok_or("nobody asked for it")?.compare(&files, &chain[..layers]).await
}

/// Syncs the replica of a restored cluster once more, and checks the points that it offers, unless it reports damage.
pub async fn compare_restored(client: &mut Client, lost: &LostCluster) -> Option<()> {
    idle_replica(client, SOURCE).await?;
    let source = lost.disks.iter().find(|disk| disk.name == SOURCE && !lost.at_risk.contains(&disk.id));
    let content = source.and(client.shared.restoration.synced().get(LAST_CONTENT).cloned())?;
    let sync = |link, header| {
        let request = v1::SyncReplicaRequest { header, replica: SOURCE.to_owned(), compare: false };
        async move { replicas(link).sync_replica(request).await }
    };
    let id = client.submit("replica-sync", SOURCE, sync).await?;
    client.finish("replica-sync", &id).await;
    client.shared.restoration.synced().insert(id, content);
    let replica = idle_replica(client, SOURCE).await.filter(|replica| !replica.diverged && replica.damage.is_none())?;
    for point in &replica.points {
        client.shared.coverage().count("points-compared-after-restore");
        if let Err(why) = compare(client, point).await {
            client.shared.violated(Guarantee::Kept, format!("the restored cluster offers {point:?}: {why}"));
        }
    }
    Some(())
}

pub struct ReplicaClient {
    client: Client,
    exists: bool,
    /// What the source holds. `None` once that is unknown.
    content: Option<Content>,
    /// The seeds of its guests.
    seeds: Vec<u64>,
}

impl ReplicaClient {
    pub fn new(client: Client, expected_disks: &ExpectedDisks) -> Self {
        expected_disks
            .disks()
            .extend([SOURCE.to_owned(), target_name(SOURCE, SOURCE)].map(|name| (name, ExpectedState::Anything)));
        Self { client, exists: false, content: Some(Content::of_zeros(DISK_BYTES)), seeds: Vec::new() }
    }

    async fn perform(&mut self, op: Op) -> bool {
        self.client.transact(op.as_str(), SOURCE, |link, header| op.clone().ask(link, header)).await
    }

    /// A run has few rounds, so their kinds take turns.
    pub async fn step(&mut self) {
        let syncs = self.client.shared.restoration.synced().len();
        self.round(syncs % 4).await;
    }

    async fn round(&mut self, turn: usize) {
        let [(from, _), (to, _)] = DOMAINS;
        if !self.exists {
            self.exists = self
                .perform(Op::Create { name: SOURCE.to_owned(), domain: from.to_owned(), qcow2: rand::random() })
                .await;
            return;
        }
        if turn == 3 {
            self.replay_increment().await;
        }
        let Some(disk) = self.write(turn == 1).await else { return };
        // Another snapshot gets the anchor's name, and has the latest writes.
        if let Some(anchor) = disk.snapshots.last().filter(|_| turn == 2) {
            let (disk, name) = (disk.name, anchor.name.clone());
            self.perform(Op::DeleteSnapshot { disk: disk.clone(), name: name.clone(), in_place: false }).await;
            self.perform(Op::Snapshot { disk, name }).await;
        }
        let Some(content) = self.content.clone() else { return };
        let Some((id, replica)) = sync(&mut self.client, SOURCE, &[SOURCE], to).await else { return };
        self.client.shared.restoration.synced().insert(id, content);
        for point in &replica.points {
            self.client.shared.coverage().count("points-compared");
            if let Err(why) = compare(&mut self.client, point).await {
                self.client.shared.violated(Guarantee::Kept, format!("{point:?}: {why}"));
            }
        }
    }

    /// Faults often leave time for only one sync, so three more rounds follow them.
    pub async fn finish(&mut self) {
        for turn in 0..3 {
            self.round(turn).await;
        }
        let is_synced = !self.client.shared.restoration.synced().is_empty();
        self.client
            .shared
            .restoration
            .synced()
            .extend(self.content.clone().map(|last| (LAST_CONTENT.to_owned(), last)));
        let stays_for_restore = self.client.shared.plan.restores && rand::random_ratio(3, 4);
        if is_synced && !stays_for_restore {
            remove(&mut self.client, SOURCE).await;
        }
    }

    /// Exports a guest's writes as an increment, reverts them, and imports the increment. The next point shows the result.
    async fn replay_increment(&mut self) -> Option<()> {
        let [since, snapshot] = [(); 2].map(|()| format!("s{}", rand::random::<u32>()));
        let (disk, before, image) = (SOURCE.to_owned(), self.content.clone(), OnceLock::new());
        self.perform(Op::Snapshot { disk: disk.clone(), name: since.clone() }).await.then_some(())?;
        self.write(rand::random()).await?;
        self.perform(Op::Snapshot { disk: disk.clone(), name: snapshot.clone() }).await.then_some(())?;
        let request =
            v1::ExportDiskRequest { disk: disk.clone(), snapshot, since: since.clone(), ..Default::default() };
        let export = |link, header| {
            let request = v1::ExportDiskRequest { header, ..request.clone() };
            async move { disks(link).export_disk(request).await }
        };
        let id = self.client.submit("export-increment", SOURCE, export).await?;
        let receive =
            |worker, transfer| download(worker, transfer).map(|found| _ = found.map(|found| image.set(found)));
        self.finish_transfer("export-increment", &id, receive).await;
        let image = image.get()?;
        self.perform(Op::Revert { disk: disk.clone(), name: since }).await.then_some(())?;
        let after = std::mem::replace(&mut self.content, before);
        let (increment, file_size) = (increment_in(image)?.to_vec().into(), image.len() as u64);
        let (format, allocated_bytes) = (v1::DiskFormat::Qcow2.into(), file_size);
        let request =
            v1::ImportDiskRequest { onto: disk, increment, format, file_size, allocated_bytes, ..Default::default() };
        let import = |link, header| {
            let request = v1::ImportDiskRequest { header, ..request.clone() };
            async move { disks(link).import_disk(request).await }
        };
        let id = self.client.submit("import-increment", SOURCE, import).await?;
        let send = |worker, transfer| upload(worker, transfer, image, false);
        self.finish_transfer("import-increment", &id, send).await.then(|| self.content = after)
    }

    async fn finish_transfer<F: Future<Output = ()>>(
        &mut self,
        what: &str,
        id: &str,
        stream: impl Fn(Link, v1::Transfer) -> F,
    ) -> bool {
        let members = self.client.members.clone();
        tokio::select! {
            biased;
            has_committed = self.client.finish(what, id) => has_committed,
            never = serve_with(members, id, stream) => match never {},
        }
    }

    /// Writes as a guest, or erases what an earlier one wrote.
    async fn write(&mut self, erases: bool) -> Option<v1::Disk> {
        let (disk, shared) = (self.client.disk(SOURCE).await?, self.client.shared.clone());
        let machine =
            Machine { disk: disk.id.clone(), worker: shared.plan.worker_names().swap_remove(rand::random_range(0..2)) };
        if machine.start(&mut self.client.members, &shared.history).await
            && let Some(content) = self.content.take()
        {
            let seed = self.seeds.pop_if(|_| erases).unwrap_or_else(|| {
                self.seeds.push(rand::random());
                self.seeds[self.seeds.len() - 1]
            });
            match content.write(&shared.storage.files, &disk.volumes, seed, rand::random_ratio(1, 4)).await {
                Ok(written) => self.content = Some(written),
                Err(GuestError::NoRoom) => {}
                Err(GuestError::Broken(why)) => shared.violated(Guarantee::Kept, format!("disk {SOURCE}: {why}")),
            }
        }
        while !machine.stop(&mut self.client.members, &shared.history).await {}
        Some(disk)
    }
}
