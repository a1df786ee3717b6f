//! A client that reads a disk or the lock list from one randomly chosen member at a time. The history checkers decide
//! whether the results are consistent with the other operations.

use super::Answer;
use super::Endpoints;
use crate::history::History;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_client::services::disks;
use sdm_client::services::locks;
use sdm_proto::limits::PAGE_SIZE_MAX;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use serde_json::Value;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// A partitioned member never responds, so reads time out early.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The longest pause between two reads. Listing locks is expensive.
const PAUSE_MS: u64 = 300;

/// How many disks are read from every member at the end.
const LAST_DISKS: usize = 6;

/// Chooses a disk to read, or `None` to read the locks.
pub type ChooseDisk = Box<dyn Fn(&mut StdRng) -> Option<String> + Send + Sync>;

pub struct ReadClient {
    process: String,
    members: Endpoints,
    history: Arc<History>,
    random: StdRng,
    /// The resources whose holders it records.
    resources: Vec<String>,
    disk: ChooseDisk,
}

impl ReadClient {
    pub fn new(
        number: usize,
        members: Endpoints,
        history: Arc<History>,
        random: StdRng,
        resources: Vec<String>,
        disk: ChooseDisk,
    ) -> Self {
        Self { process: format!("reader-{number}"), members, history, random, resources, disk }
    }

    fn event(&self, kind: &str, f: &str, key: &str, value: Value) {
        self.history.event(kind, &self.process, f, key, value);
    }

    pub async fn step(&mut self) {
        let members = self.members.each();
        let Some(member) = members.get(self.random.random_range(0..members.len().max(1))) else { return };
        match (self.disk)(&mut self.random) {
            Some(name) if self.random.random_range(0..3) > 0 => self.show(member, &name).await,
            _ => self.locks(member).await,
        }
        tokio::time::sleep(Duration::from_millis(self.random.random_range(0..PAUSE_MS))).await;
    }

    /// Reads the final state from each member, after the other clients have stopped.
    pub async fn read_final_state(&mut self, members: Vec<Endpoints>) {
        for member in members {
            self.locks(&member).await;
            for _ in 0..LAST_DISKS {
                if let Some(name) = (self.disk)(&mut self.random) {
                    self.show(&member, &name).await;
                }
            }
        }
    }

    async fn show(&self, member: &Endpoints, name: &str) {
        let at = member.address();
        self.event("invoke", "show", name, json!({ "member": at }));
        let call = |channel| {
            let request = v1::GetDiskRequest { disk: name.to_owned() };
            async move { disks(channel).get_disk(request).await }
        };
        match tokio::time::timeout(TIMEOUT, member.try_call(call)).await {
            Ok(Answer::Done(v1::GetDiskResponse { disk: Some(disk), revision })) => {
                let snapshots: Vec<&str> = disk.snapshots.iter().map(|snapshot| snapshot.name.as_str()).collect();
                let disk = json!({ "id": disk.id, "domain": disk.domain, "snapshots": snapshots });
                self.event("ok", "show", name, json!({ "disk": disk, "revision": revision, "member": at }));
            }
            Ok(Answer::Refused(refusal)) if refusal.reason == Reason::DiskNotFound => {
                self.event("ok", "show", name, json!({ "disk": null, "member": at }));
            }
            other => self.event("info", "show", name, json!(format!("{other:?}"))),
        }
    }

    async fn locks(&self, member: &Endpoints) {
        let at = member.address();
        self.event("invoke", "locks", "", json!({ "member": at }));
        let call = |channel| {
            let page_size = u32::try_from(PAGE_SIZE_MAX).unwrap_or(1);
            let page = Some(v1::PageRequest { page_size, page_token: String::new() });
            async move { locks(channel).list_locks(v1::ListLocksRequest { page }).await }
        };
        let list = match tokio::time::timeout(TIMEOUT, member.try_call(call)).await {
            Ok(Answer::Done(list)) => list,
            other => return self.event("info", "locks", "", json!(format!("{other:?}"))),
        };
        let mut held = serde_json::Map::new();
        for lock in list.items.iter().filter(|lock| !lock.token.is_empty()) {
            for locked in lock.resources.iter().filter(|locked| self.resources.contains(&locked.resource)) {
                let row = json!({ "session": lock.owner_id, "token": lock.token });
                held.insert(locked.resource.clone(), row);
            }
        }
        let page = list.page.unwrap_or_default();
        // If there are more pages, a resource that is not on the first may still be held.
        let is_covered = |name: &&String| page.next_page_token.is_empty() || held.contains_key(*name);
        let names: Vec<&String> = self.resources.iter().filter(is_covered).collect();
        let reply = json!({ "names": names, "held": held, "revision": page.revision, "member": at });
        self.event("ok", "locks", "", reply);
    }
}
