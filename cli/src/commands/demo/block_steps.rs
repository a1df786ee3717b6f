//! The steps that `sdm demo --block` adds or replaces.

use super::cluster::DemoCluster;
use super::steps::DISK;
use super::steps::failed;
use super::steps::header;
use super::steps::make_file_domain;
use super::steps::sdm;
use crate::commands::common::wait_for_outcome;
use crate::commands::disk_of;
use crate::commands::domain::domain_of;
use crate::output::Failure;
use crate::output::bytes_text;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use std::fs::File;

const DOMAIN: &str = "domain-2";
const EXTENT_MIB: u64 = 4;
const VOLUMES: u32 = 32;

/// Room on the LUN for the domain's own volumes. The file is sparse, so this costs little.
const OVERHEAD_BYTES: u64 = 1 << 30;

pub async fn make_domains(demo: &mut DemoCluster, size: u64) -> Result<(), Failure> {
    demo.step("Create a file domain, and a block domain whose LUN is a sparse file.");
    make_file_domain(demo, "domain-1").await?;
    let lun = demo.path(DOMAIN).join("lun");
    // The LUN has room for two copies, because the garbage of the first move may still exist during a second one.
    let bytes = size.saturating_mul(2).next_multiple_of(EXTENT_MIB << 20).saturating_add(OVERHEAD_BYTES);
    File::create_new(&lun).and_then(|file| file.set_len(bytes)).map_err(failed)?;
    let lun = lun.display().to_string();
    demo.command(&format!(
        "domain create {DOMAIN} --device {lun} --extent-size {EXTENT_MIB}M --volumes {VOLUMES} --no-sanlock"
    ));
    let request = v1::CreateBlockDomainRequest {
        header: Some(header()),
        name: DOMAIN.to_owned(),
        devices: vec![lun],
        extent_bytes: EXTENT_MIB << 20,
        volumes: Some(VOLUMES),
        no_sanlock: true,
        io_timeout_s: 0,
    };
    let create = async |link| DomainServiceClient::new(link).create_block_domain(request.clone()).await;
    let txn = demo.context.cluster.call(create).await?.transaction.unwrap_or_default();
    wait_for_outcome(&demo.context.cluster, txn, "        create", demo.context.printer.format).await.map(drop)
}

pub async fn snapshot(demo: &mut DemoCluster) -> Result<(), Failure> {
    demo.step("Take a snapshot. On the LUN it needs only the first extent of a new leaf, and no LVM command.");
    // The step before may have needed a second move.
    if disk_of(&demo.context, DISK).await?.domain != DOMAIN {
        sdm(demo, &format!("disk move {DISK} --to {DOMAIN}")).await?;
    }
    let before = domain_of(&demo.context, DOMAIN).await?;
    sdm(demo, &format!("snapshot create {DISK} nightly")).await?;
    let after = domain_of(&demo.context, DOMAIN).await?;
    let taken = bytes_text(after.allocated_bytes.saturating_sub(before.allocated_bytes));
    let free = bytes_text(after.free_bytes);
    let total = bytes_text(after.total_bytes);
    demo.result(&format!("the snapshot took {taken}; {DOMAIN} has {free} of {total} free"));
    Ok(())
}
