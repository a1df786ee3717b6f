//! Defines, snapshots, reverts and undefines a stopped VM. Each operation must change all of its disks, or none.

use super::Definition;
use super::operations::Operations;
use super::pause;
use super::requests::Client;
use crate::history::Guarantee;
use sdm_client::services::vms;
use sdm_proto::wire::v1;
use uuid::Uuid;

pub static STOPPED_VM: Definition = Definition {
    id: Uuid::from_u128(4),
    name: "cold",
    is_busy: false,
    has_agent: false,
    disks: &["cold-a", "cold-b"],
    spare: None,
};

async fn leaves(client: &mut Client) -> Vec<Option<String>> {
    let mut leaves = Vec::new();
    for name in STOPPED_VM.disks {
        leaves.push(client.disk(name).await.and_then(|mut disk| disk.volumes.pop()).map(|leaf| leaf.id));
    }
    leaves
}

pub async fn run(client: Client) {
    let (shared, Definition { name, disks, .. }) = (client.shared.clone(), &STOPPED_VM);
    let elements: String = disks.iter().map(|disk| format!("<disk><source sdm='{disk}'/></disk>")).collect();
    let xml = &format!("<domain><name>{name}</name><devices>{elements}</devices></domain>");
    let (mut operations, vm) = (Operations { client, vm: &STOPPED_VM }, || (*name).to_owned());
    let round = ["vm-define", "stopped-snapshot", "vm-revert", "vm-revert", "vm-undefine"];
    for what in std::iter::repeat(round).take_while(|_| shared.works()).flatten() {
        pause(100..1_500).await;
        let before = leaves(&mut operations.client).await;
        let send = |link, header| async move {
            let (mut service, vm, snapshot) = (vms(link), vm(), "first".to_owned());
            Ok(match what {
                "vm-define" => service
                    .define_vm(v1::DefineVmRequest { header, xml: xml.clone(), ..Default::default() })
                    .await?
                    .map(drop),
                "vm-undefine" => service.undefine_vm(v1::UndefineVmRequest { header, vm }).await?.map(drop),
                "vm-revert" => service
                    .revert_vm(v1::RevertVmRequest { header, vm, snapshot, discard_newer: true, stop: false })
                    .await?
                    .map(drop),
                _ => service
                    .snapshot_vm(v1::SnapshotVmRequest { header, vm, name: snapshot, ..Default::default() })
                    .await?
                    .map(drop),
            })
        };
        let id = operations.client.submit(what, name, send).await;
        let changes = operations.finish(what, id).await && !what.ends_with("define");
        let after = leaves(&mut operations.client).await;
        if before.iter().zip(&after).any(|(old, new)| (old != new) != changes) {
            shared.violated(
                Guarantee::Kept,
                format!("{what} of VM {name} changed its leaves from {before:?} to {after:?}"),
            );
        }
    }
}
