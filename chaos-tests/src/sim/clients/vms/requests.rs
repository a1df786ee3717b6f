//! A client that learns the outcome of every request, so that the checks know which chain applies.

use crate::history::Guarantee;
use crate::sim::clients::operator::TIMEOUT;
use crate::sim::shared::Shared;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::follow;
use sdm_client::Link;
use sdm_client::services::disks;
use sdm_client::services::vms;
use sdm_proto::wire::v1;
use serde_json::json;
use std::sync::Arc;
use tonic::Response;
use tonic::Status;
use uuid::Uuid;

const LOCK_WAIT_MS: u64 = 20_000;

/// How many times `TIMEOUT` a transaction may take once the faults have ended.
const TIMEOUTS_MAX: u32 = 3;

#[derive(Clone)]
pub struct Client {
    pub shared: Arc<Shared>,
    pub members: Endpoints,
}

impl Client {
    pub fn new(shared: &Arc<Shared>, members: Endpoints) -> Self {
        Self { shared: shared.clone(), members }
    }

    /// Repeats a call until it has a definite answer. Returns the reason code of a refusal.
    pub async fn ask<T: Send, F: Future<Output = Result<Response<T>, Status>> + Send>(
        &mut self,
        call: impl Fn(Link) -> F + Sync,
    ) -> Result<T, String> {
        loop {
            match self.members.call(TIMEOUT, &call).await.0 {
                Answer::Done(response) => return Ok(response),
                Answer::Refused(refusal) => return Err(refusal.reason),
                Answer::Unknown(_) => {}
            }
        }
    }

    pub async fn disk(&mut self, name: &str) -> Option<v1::Disk> {
        let call = |link| {
            let request = v1::GetDiskRequest { disk: name.to_owned() };
            async move { disks(link).get_disk(request).await }
        };
        let found = self.ask(call).await;
        found.inspect_err(|why| self.shared.violated(Guarantee::Kept, format!("disk {name}: {why}"))).ok()?.disk
    }

    /// Submits a transaction, and returns its id unless it is refused.
    pub async fn submit<T: Send, F: Future<Output = Result<Response<T>, Status>> + Send>(
        &mut self,
        what: &str,
        of: &str,
        call: impl Fn(Link, Option<v1::MutationHeader>) -> F + Sync,
    ) -> Option<String> {
        let id = sdm_client::new_request_id();
        self.shared.history.record().request_ids.insert(id.clone());
        self.shared.history.event("info", "vms", &format!("ask-{what}"), of, json!(id));
        let header = v1::MutationHeader {
            request_id: id.clone(),
            lock_wait_ms: LOCK_WAIT_MS,
            reason: "simulated".to_owned(),
            ..Default::default()
        };
        let Err(reason) = self.ask(|link| call(link, Some(header.clone()))).await else { return Some(id) };
        self.shared.history.event("info", "vms", &format!("refused-{what}"), of, json!(reason));
        None
    }

    /// Waits for the end of a transaction, and returns whether it has committed. That counts as coverage of `what`.
    pub async fn finish(&mut self, what: &str, id: &str) -> bool {
        let mut timeouts = 0;
        loop {
            match follow(&mut self.members, id, TIMEOUT).await {
                Ok(ended) => {
                    let cause = ended.refusal.map(|refusal| format!("{}: {}", refusal.reason, refusal.message));
                    self.shared.history.event("info", "vms", &format!("{}-{what}", ended.phase), id, json!(cause));
                    self.shared.history.record().counts.acknowledged += 1;
                    let has_committed = ended.phase == "committed";
                    self.shared.coverage().add(&format!("did-{what}"), has_committed.into());
                    return has_committed;
                }
                Err(why) if timeouts + 1 == TIMEOUTS_MAX => {
                    self.shared.violated(Guarantee::Serves, format!("{what} {id} does not end: {why}"));
                    return false;
                }
                Err(_) => timeouts += u32::from(!self.shared.works()),
            }
        }
    }

    pub async fn transact<T: Send, F: Future<Output = Result<Response<T>, Status>> + Send>(
        &mut self,
        what: &str,
        of: &str,
        call: impl Fn(Link, Option<v1::MutationHeader>) -> F + Sync,
    ) -> bool {
        match self.submit(what, of, call).await {
            Some(id) => self.finish(what, &id).await,
            None => false,
        }
    }

    /// Has sdm stop a VM, which it may do at no other time.
    pub async fn stop(&mut self, vm: Uuid, force: bool) -> bool {
        self.shared.hypervisors.stopping().insert(vm);
        let stop = |link, header| {
            let request = v1::StopVmRequest { header, vm: vm.to_string(), force };
            async move { vms(link).stop_vm(request).await }
        };
        let has_stopped = self.transact("stop", &vm.to_string(), stop).await;
        self.shared.hypervisors.stopping().remove(&vm);
        has_stopped
    }
}
