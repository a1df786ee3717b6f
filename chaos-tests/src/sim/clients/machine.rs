//! A virtual machine that runs for a moment: its disk is attached to a host as long. It may be that nobody says whether it was,
//! so it is ended until somebody says that it is.

use crate::history::History;
use crate::workload::Endpoints;
use crate::workload::ask_for;
use crate::workload::attachments;
use crate::workload::follow;
use sdm_proto::wire::v1;
use std::time::Duration;

/// How long a change of the attachment is followed.
const FOLLOWED: Duration = Duration::from_secs(30);

/// What says that nothing is attached any more, besides an end that was acknowledged.
const ENDED: [&str; 2] = ["NOT_ATTACHED", "DISK_NOT_FOUND"];

/// One machine with one disk.
#[derive(Clone, Debug)]
pub struct Machine {
    /// Its disk, by id: the name may change.
    pub disk: String,
    /// The worker of the host that it runs on.
    pub worker: String,
}

impl Machine {
    /// Whether its disk is attached now, so that it may write.
    pub async fn start(&self, members: &mut Endpoints, history: &History) -> bool {
        let call = |channel, header| {
            let (disk, worker) = (self.disk.clone(), self.worker.clone());
            let access = v1::AttachmentAccess::Write.into();
            let request = v1::AttachDiskRequest { header, disk, worker, access, ..Default::default() };
            async move { attachments(channel).attach_disk(request).await }
        };
        match ask_for(members, history, call).await {
            Ok(id) => follow(members, &id, FOLLOWED).await.is_ok_and(|ended| ended.phase == "committed"),
            Err(_) => false,
        }
    }

    /// Ends it, and has its disk detached. Whether somebody said that it is.
    pub async fn stop(&self, members: &mut Endpoints, history: &History) -> bool {
        let call = |channel, header: Option<v1::MutationHeader>| {
            let header =
                header.map(|header| v1::MutationHeader { reason: "the machine has ended".to_owned(), ..header });
            let (disk, worker) = (self.disk.clone(), self.worker.clone());
            let request = v1::DetachDiskRequest { header, disk, worker, stopped: true };
            async move { attachments(channel).detach_disk(request).await }
        };
        match ask_for(members, history, call).await {
            Ok(id) => follow(members, &id, FOLLOWED).await.is_ok_and(|ended| ended.phase == "committed"),
            Err(why) => ENDED.iter().any(|reason| why.contains(reason)),
        }
    }
}
