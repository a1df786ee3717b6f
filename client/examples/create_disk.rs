//! Creates a 1 GiB sparse disk, waits for the commit, and lists the disks of its domain.
//!
//! ```text
//! cargo run -p sdm-client --example create_disk -- HOST:PORT[,HOST:PORT...] DOMAIN NAME
//! ```
//!
//! If the cluster has a secret, set `SDM_SECRET_FILE`.

use sdm_client::Cluster;
use sdm_client::ClusterSecret;
use sdm_client::Tls;
use sdm_client::services;
use sdm_client::v1;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, domain, name] = arguments.as_slice() else {
        return Err("usage: create_disk HOST:PORT[,HOST:PORT...] DOMAIN NAME".into());
    };
    let secret = match std::env::var_os("SDM_SECRET_FILE") {
        Some(path) => ClusterSecret::from_file(path.as_ref())?,
        None => ClusterSecret::default(),
    };
    let endpoints: Vec<String> = endpoints.split(',').map(str::to_owned).collect();
    let cluster = match std::env::var_os("SDM_TLS_DIR") {
        Some(dir) => Cluster::connect_tls(&endpoints, &Tls::open(dir.as_ref())?)?,
        None => Cluster::connect(&endpoints, secret)?,
    };

    // Every attempt sends the same request id, so a failover cannot create a second disk.
    let request = v1::CreateDiskRequest {
        header: Some(cluster.new_header()),
        name: name.clone(),
        domain: domain.clone(),
        size: 1 << 30,
        format: v1::DiskFormat::Raw.into(),
        ..Default::default()
    };
    let response = cluster.call(async |link| services::disks(link).create_disk(request.clone()).await).await?;
    let txn = sdm_client::wait_for_outcome(&cluster, sdm_client::transaction_in(response)?, |_| {}).await?;
    println!("{}: {}", txn.phase, txn.summary);

    let disks = sdm_client::all_pages(async |page| {
        let request = v1::ListDisksRequest { page: Some(page), domain: domain.clone(), ..Default::default() };
        let response = cluster.call(async |link| services::disks(link).list_disks(request.clone()).await).await?;
        Ok((response.items, response.page))
    });
    for disk in disks.await?.items {
        println!("{}  {}", disk.id, disk.name);
    }
    Ok(())
}
