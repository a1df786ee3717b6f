//! A short-lived virtual machine, which attaches its disk to a host. The outcome of an attach may be unknown, so
//! callers retry `stop` until the cluster confirms that the disk is detached.

use crate::history::History;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::follow;
use crate::workload::submit;
use crate::workload::try_submit;
use sdm_client::services::attachments;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use std::time::Duration;

const FOLLOW_TIMEOUT: Duration = Duration::from_secs(30);

/// Refusals that also mean that the disk is not attached.
const ENDED: [Reason; 2] = [Reason::NotAttached, Reason::DiskNotFound];

#[derive(Clone, Debug)]
pub struct Machine {
    /// The disk's id, because its name may change.
    pub disk: String,
    pub worker: String,
}

impl Machine {
    /// Attaches the disk, and returns whether the machine may write.
    pub async fn start(&self, members: &mut Endpoints, history: &History) -> bool {
        let call = |channel, header| {
            let (disk, worker) = (self.disk.clone(), self.worker.clone());
            let access = v1::AttachmentAccess::Write.into();
            let request = v1::AttachDiskRequest { header, disk, worker, access, ..Default::default() };
            async move { attachments(channel).attach_disk(request).await }
        };
        match submit(members, history, call).await {
            Ok(id) => follow(members, &id, FOLLOW_TIMEOUT).await.is_ok_and(|ended| ended.phase == "committed"),
            Err(_) => false,
        }
    }

    /// Detaches the disk, and returns whether the cluster confirmed it.
    pub async fn stop(&self, members: &mut Endpoints, history: &History) -> bool {
        let call = |channel, header: Option<v1::MutationHeader>| {
            let header =
                header.map(|header| v1::MutationHeader { reason: "the machine has stopped".to_owned(), ..header });
            let (disk, worker) = (self.disk.clone(), self.worker.clone());
            let request = v1::DetachDiskRequest { header, disk, worker, stopped: true };
            async move { attachments(channel).detach_disk(request).await }
        };
        match try_submit(members, history, call).await {
            Answer::Done(id) => {
                follow(members, &id, FOLLOW_TIMEOUT).await.is_ok_and(|ended| ended.phase == "committed")
            }
            Answer::Refused(refusal) => ENDED.iter().any(|reason| refusal.reason == *reason),
            Answer::Unknown(_) => false,
        }
    }
}
