//! Sets and ends the policy that backs up all VMs. It must give a VM exactly one replica, whichever member leads.

use super::lifecycle::DISKS;
use super::lifecycle::VM;
use super::requests::Client;
use crate::history::Guarantee;
use crate::sim::clients::operator::DOMAINS;
use crate::sim::clients::operator::POLL_INTERVAL;
use crate::sim::clients::replica_client;
use sdm_client::services::replicas;
use sdm_proto::values::retention::DAY_S;
use sdm_proto::wire::v1;
use std::time::Duration;
use tokio::time::Instant;

/// Schedules follow the real clock, so no sync may become due during a run.
const EVERY_S: u64 = 365 * DAY_S;
/// How long the leader may take to create a replica once the faults have ended.
const COVER_TIME: Duration = Duration::from_secs(60);

pub async fn run(client: &mut Client) -> Option<()> {
    let source = client.disk(DISKS[0]).await?.domain;
    let (to_domain, _) = DOMAINS.into_iter().find(|(domain, _)| *domain != source)?;
    let settings = Some(v1::ReplicaSettings { every_seconds: Some(EVERY_S), ..Default::default() });
    let policy = v1::SetBackupPolicyRequest { to_domain: to_domain.to_owned(), settings, ..Default::default() };
    if !change(client, policy).await {
        return None;
    }
    for (vm, off) in [(VM, true), (VM, false), ("", true)] {
        settled_replicas(client).await;
        let request = v1::SetBackupPolicyRequest { vm: vm.to_owned(), off, ..Default::default() };
        while !change(client, request.clone()).await {}
        let found = settled_replicas(client).await;
        if found.len() > 1 || found.iter().any(|replica| replica.next_sync_in_ms.is_some() == off) {
            client.shared.violated(Guarantee::Kept, format!("after {request:?}, VM {VM} has the replicas {found:?}"));
        }
    }
    for replica in settled_replicas(client).await {
        client.shared.coverage().count("covered-by-policy");
        replica_client::delete(client, &replica.name).await;
    }
    Some(())
}

async fn change(client: &mut Client, request: v1::SetBackupPolicyRequest) -> bool {
    let set = async |link, header| {
        replicas(link).set_backup_policy(v1::SetBackupPolicyRequest { header, ..request.clone() }).await
    };
    client.transact("backup-policy", VM, set).await
}

/// The VM's replicas, once the policy has created one or cannot.
async fn settled_replicas(client: &mut Client) -> Vec<v1::Replica> {
    let mut since = Instant::now();
    loop {
        let get = async |link| replicas(link).get_vm_backups(v1::GetVmBackupsRequest { vm: VM.to_owned() }).await;
        let backups = client.ask(get).await.unwrap_or_default();
        if !backups.awaits_replica || backups.obstacle.is_some() {
            return backups.replicas;
        }
        if client.shared.works() {
            since = Instant::now();
        } else if since.elapsed() > COVER_TIME {
            client.shared.violated(Guarantee::Serves, format!("the policy gives VM {VM} no replica"));
            return Vec::new();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
