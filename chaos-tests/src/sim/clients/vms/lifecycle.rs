//! Defines, edits, renames, acknowledges and deletes a VM. The deletion must remove it with all its disks, or nothing.

use super::DISK_BYTES;
use super::DOMAINS;
use super::backup_policy;
use super::operations::Operations;
use super::requests::Client;
use super::tasks;
use crate::history::Guarantee;
use sdm_client::services::disks;
use sdm_client::services::vms;
use sdm_proto::wire::v1;

pub const DISKS: [&str; 2] = ["temporary-a", "temporary-b"];
pub const VM: &str = "00000000-0000-0000-0000-000000000005";

pub async fn run(mut operations: Operations) {
    while operations.client.shared.works() {
        round(&mut operations).await;
        super::pause(100..1_500).await;
    }
}

async fn round(operations: &mut Operations) {
    define(&mut operations.client).await;
    tasks::run(operations).await;
    let client = &mut operations.client;
    let Ok(first) = definition(client).await else { return };
    backup_policy::run(client).await;
    let mut expected = first.xml.clone();
    // Both edits have read the same version, so only one can commit.
    for comment in ["<!--first-->", "<!--second-->"] {
        let xml = first.xml.clone() + comment;
        let edit = |link, header| {
            let request =
                v1::EditVmRequest { header, vm: VM.to_owned(), xml: xml.clone(), version: first.version.clone() };
            async move { vms(link).edit_vm(request).await }
        };
        if client.transact("vm-edit", VM, edit).await {
            expected += comment;
        }
    }
    let rename = async |link, header| {
        vms(link).rename_vm(v1::RenameVmRequest { header, vm: VM.to_owned(), name: "renamed".to_owned() }).await
    };
    if client.transact("vm-rename", VM, rename).await {
        expected = expected.replace("<name>temporary", "<name>renamed");
    }
    let acknowledge =
        async |link, header| vms(link).acknowledge_vm(v1::AcknowledgeVmRequest { header, vm: VM.to_owned() }).await;
    client.transact("vm-acknowledge", VM, acknowledge).await;
    let found = definition(client).await.map(|stored| stored.xml);
    if found.as_ref() != Ok(&expected) {
        client.shared.violated(Guarantee::Kept, format!("VM {VM} is {found:?}, not {expected:?}"));
    }
    delete(client).await;
}

async fn define(client: &mut Client) {
    for (name, domain) in DISKS.into_iter().zip(DOMAINS) {
        let request = v1::CreateDiskRequest {
            name: name.to_owned(),
            domain: domain.0.to_owned(),
            size: DISK_BYTES,
            format: v1::DiskFormat::Raw.into(),
            ..Default::default()
        };
        let create = |link, header| {
            let request = v1::CreateDiskRequest { header, ..request.clone() };
            async move { disks(link).create_disk(request).await }
        };
        client.transact("create", name, create).await;
    }
    let elements = DISKS.map(|disk| format!("<disk><source sdm='{disk}'/></disk>")).concat();
    let xml = format!("<domain><name>temporary</name><uuid>{VM}</uuid><devices>{elements}</devices></domain>");
    let define = |link, header| {
        let request = v1::DefineVmRequest { header, xml: xml.clone(), ..Default::default() };
        async move { vms(link).define_vm(request).await }
    };
    client.transact("vm-define", VM, define).await;
}

async fn definition(client: &mut Client) -> Result<v1::GetVmDefinitionResponse, String> {
    let request = || v1::GetVmDefinitionRequest { vm: VM.to_owned(), ..Default::default() };
    client.ask(async |link| vms(link).get_vm_definition(request()).await).await
}

async fn delete(client: &mut Client) {
    let delete = async |link, header| {
        vms(link).delete_vm(v1::DeleteVmRequest { header, vm: VM.to_owned(), keep: Vec::new() }).await
    };
    let has_committed = client.transact("vm-delete", VM, delete).await;
    let mut are_gone = vec![definition(client).await.is_err()];
    for name in DISKS {
        let get = async |link| disks(link).get_disk(v1::GetDiskRequest { disk: name.to_owned() }).await;
        are_gone.push(client.ask(get).await.is_err());
    }
    if are_gone.contains(&!has_committed) {
        let message = format!("the deletion of VM {VM} (committed: {has_committed}) removed these parts: {are_gone:?}");
        client.shared.violated(Guarantee::Kept, message);
    }
}
