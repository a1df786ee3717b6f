//! Lists the catalog, waits for transactions and garbage collection to finish, and compares the storage with the
//! catalog.

use crate::workload::Endpoints;
use sdm_client::services::disks;
use sdm_client::services::domains;
use sdm_client::services::garbage;
use sdm_client::services::transactions;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::Storage;
use sdm_proto::limits::PAGE_SIZE_MAX;
use sdm_proto::stamp::Stamp;
use sdm_proto::wire::v1;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long open transactions and garbage collection may take once all faults have ended.
pub const SETTLE_TIME: Duration = Duration::from_secs(240);

/// A request for the first page, of the maximum size.
pub fn first_page() -> Option<v1::PageRequest> {
    Some(v1::PageRequest { page_size: u32::try_from(PAGE_SIZE_MAX).unwrap_or(1), page_token: String::new() })
}

async fn open_transactions(members: &Endpoints) -> Result<Vec<v1::Transaction>, String> {
    let call = |channel, page| async move {
        let request = v1::ListTransactionsRequest { page, open_only: true, ..Default::default() };
        transactions(channel).list_transactions(request).await
    };
    let listed = members.list(TIMEOUT, call, |list| (list.items, list.page)).await;
    listed.map_err(|why| format!("cannot list transactions: {why}"))
}

async fn garbage_rows(members: &Endpoints) -> Result<Vec<v1::Garbage>, String> {
    let call = |channel, page| async move {
        garbage(channel).list_garbage(v1::ListGarbageRequest { page, ..Default::default() }).await
    };
    members
        .list(TIMEOUT, call, |list| (list.items, list.page))
        .await
        .map_err(|why| format!("cannot list garbage: {why}"))
}

/// Waits until there are no open transactions and no garbage. With `collect`, also requests collections.
pub async fn await_idle(members: &mut Endpoints, collect: bool) -> Result<(), String> {
    let begun = tokio::time::Instant::now();
    loop {
        let open = open_transactions(members).await?;
        let rows = garbage_rows(members).await?;
        if open.is_empty() && rows.is_empty() {
            return Ok(());
        }
        if begun.elapsed() >= SETTLE_TIME {
            let txns: Vec<String> = open
                .iter()
                .map(|txn| format!("{} {} {} ({}; {})", txn.id, txn.kind, txn.phase, txn.phase_reason, txn.last_error))
                .collect();
            let rows: Vec<String> =
                rows.iter().map(|row| format!("{} {} {} ({})", row.id, row.kind, row.state, row.last_error)).collect();
            return Err(format!("open after {} s: {txns:?}; garbage: {rows:?}", SETTLE_TIME.as_secs()));
        }
        if open.is_empty() && collect {
            let call =
                |channel| async move { garbage(channel).run_collection(v1::RunCollectionRequest::default()).await };
            // The next listing shows whether it worked.
            let _ = members.call(TIMEOUT, call).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub async fn all_disks(member: &mut Endpoints) -> Result<Vec<v1::Disk>, String> {
    let call = |channel, page| async move {
        disks(channel).list_disks(v1::ListDisksRequest { page, ..Default::default() }).await
    };
    let listed = member.list(TIMEOUT, call, |list| (list.items, list.page)).await;
    listed.map_err(|why| format!("{} cannot list disks: {why}", member.address()))
}

async fn all_domains(members: &Endpoints) -> Result<Vec<v1::Domain>, String> {
    let call = |channel, page| async move { domains(channel).list_domains(v1::ListDomainsRequest { page }).await };
    members
        .list(TIMEOUT, call, |list| (list.items, list.page))
        .await
        .map_err(|why| format!("cannot list domains: {why}"))
}

/// Domain ids by name.
pub async fn domain_ids(members: &mut Endpoints) -> Result<BTreeMap<String, String>, String> {
    Ok(all_domains(members).await?.into_iter().map(|domain| (domain.name, domain.id)).collect())
}

/// Waits until every domain is reachable by some worker. Partitioned workers reconnect by themselves.
pub async fn await_reach(members: &mut Endpoints) -> Result<(), String> {
    let begun = tokio::time::Instant::now();
    loop {
        let mut unreached = all_domains(members).await?;
        unreached.retain(|domain| domain.workers.is_empty());
        if unreached.is_empty() {
            return Ok(());
        }
        if begun.elapsed() >= SETTLE_TIME {
            let named: Vec<String> = unreached.iter().map(|at| format!("{} ({})", at.name, at.state_reason)).collect();
            return Err(format!("no worker reaches these domains after {} s: {named:?}", SETTLE_TIME.as_secs()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes each difference between the `images` directory of a domain under `path` and its disks in the catalog.
pub async fn storage_differs<S: Storage>(files: &S, path: &Path, domain: &str, disks: &[&v1::Disk]) -> Vec<String> {
    let dir = path.join(domain).join("images");
    let root = match files.open_root(&dir).await {
        Ok(root) => root,
        Err(error) => return vec![format!("cannot open {}: {error}", dir.display())],
    };
    let names = |path: EntryPath| {
        let root = &root;
        async move {
            match root.list(&path).await {
                Ok(entries) => Ok(entries.into_iter().map(|entry| entry.name).collect::<BTreeSet<String>>()),
                Err(error) => Err(format!("cannot list {path}: {error}")),
            }
        }
    };
    let found = match names(EntryPath::root()).await {
        Ok(found) => found,
        Err(why) => return vec![why],
    };
    let expected: BTreeSet<String> = disks.iter().map(|disk| disk.placement_id.clone()).collect();
    let mut differs: Vec<String> =
        found.difference(&expected).map(|name| format!("{name} is on the storage but not in the catalog")).collect();
    for disk in disks {
        let Ok(placement) = EntryPath::root().join(&disk.placement_id) else { continue };
        match names(placement).await {
            Err(why) => differs.push(format!("disk {}: {why}", disk.name)),
            Ok(files) => {
                let mut wanted: BTreeSet<String> = BTreeSet::from([".sdm".to_owned()]);
                // A power cut can bring back a staging file of the switch mark. It is deleted with its placement.
                wanted.extend(files.iter().filter(|name| name.starts_with(".sdm.switch")).cloned());
                wanted.extend(files.iter().filter(|name| name.parse::<Stamp>().is_ok()).cloned());
                wanted.extend(files.get(sdm_proto::order::MANIFEST_FILE).cloned());
                for volume in &disk.volumes {
                    wanted.insert(volume.id.clone());
                    wanted.insert(format!("{}.meta", volume.id));
                    wanted.extend(files.get(&format!("{}.lease", volume.id)).cloned());
                }
                if files != wanted {
                    differs.push(format!("disk {}: found {files:?}, expected {wanted:?}", disk.name));
                }
            }
        }
    }
    differs
}
