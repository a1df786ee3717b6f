//! The checks at the end of a run, after all faults have ended and the clients have finished. The members must match
//! the clients' records, nothing may be open, locked or garbage, and the storage must match the catalog.

use super::extents;
use super::volume_ids;
use crate::history::Guarantee;
use crate::sim::clients::expected_disks::ExpectedDisks;
use crate::sim::clients::expected_disks::ExpectedState;
use crate::sim::clients::image;
use crate::sim::clients::lease_client::is_lease;
use crate::sim::clients::operator::POLL_INTERVAL;
use crate::sim::clients::operator::TIMEOUT;
use crate::sim::clients::operator::agreement;
use crate::sim::plan::Workload;
use crate::sim::shared::Shared;
use crate::sim::storage::nfs::NfsVersion;
use crate::verify;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::submit;
use sdm_client::services::domains;
use sdm_client::services::events;
use sdm_client::services::locks;
use sdm_client::services::snapshots;
use sdm_client::services::volumes;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::OpenHow;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_test_worker::SimulatedStorage;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tonic::Response;
use tonic::Status;

/// The poll interval while the storage differs from the catalog.
const PROJECTED_EVERY: Duration = Duration::from_secs(5);

/// How long sessions may outlive their clients: the lease, a new leader's grace period, and a margin.
const LEASES_TIME: Duration = Duration::from_secs(30);

pub async fn check(shared: &Shared, members: &mut Endpoints, expected_disks: &ExpectedDisks) {
    let disks = shared.plan.workload != Workload::Locks;
    // A restarted worker reaches no domain until its old session has expired, and a watchdog can reset its host late.
    let workers_return = shared.roster().worker_started + LEASES_TIME;
    if disks {
        tokio::time::sleep(workers_return.saturating_sub(shared.now())).await;
    }
    if let Err(why) = verify::await_idle(members, disks).await {
        shared.violated(Guarantee::Serves, why);
    }
    if disks && let Err(why) = finish_merges(shared, members).await {
        shared.violated(Guarantee::Serves, why);
    }
    if disks {
        let names: Vec<&str> = shared.plan.domains().into_iter().map(|(name, _)| name).collect();
        match verify::collect_orphans(members, &shared.history, &names).await {
            Ok(orphans) => only_late_orphans(shared, &orphans),
            Err(why) => shared.violated(Guarantee::Serves, why),
        }
    }
    if shared.plan.has_luns() {
        extents::check_end(shared).await;
    }
    if let Err(why) = leases_end(members).await {
        shared.violated(Guarantee::Serves, why);
    }
    agreement(shared, members).await;
    verify::compare_members(shared.current_members(members), &shared.history).await;
    service(shared, members).await;
    if disks {
        catalog(shared, members, expected_disks).await;
    }
    no_locks(shared, members).await;
    removed_members_exit(shared).await;
    count_events(shared, members).await;
}

/// Merges the deleted snapshots that could otherwise be merged in the background during the checks.
async fn finish_merges(shared: &Shared, members: &mut Endpoints) -> Result<(), String> {
    for disk in verify::all_disks(members).await? {
        for volume in disk.volumes.iter().filter(|volume| !volume.pending_merge.is_empty() && volume.users_count == 1) {
            let request_id = uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string();
            shared.history.record().request_ids.insert(request_id.clone());
            let request = v1::DeleteSnapshotRequest {
                header: Some(v1::MutationHeader { request_id, ..Default::default() }),
                disk: disk.id.clone(),
                snapshot: volume.id.clone(),
                in_place: false,
            };
            let call = |channel| {
                let request = request.clone();
                async move { snapshots(channel).delete_snapshot(request).await }
            };
            // It is refused if the merge has just ended, or does not fit.
            let _ = members.call(TIMEOUT, call).await;
            verify::await_idle(members, true).await?;
        }
    }
    Ok(())
}

/// Orphans may only be directories created after their garbage was collected. The collector missed any others.
fn only_late_orphans(shared: &Shared, orphans: &[String]) {
    for orphan in orphans {
        shared.coverage().count("orphans-collected");
        if !shared.storage.journal.was_made_late(orphan) {
            let what = format!("an audit found orphan {orphan}, which was not created after its deletion began");
            shared.violated(Guarantee::NoPhantom, what);
        }
    }
}

/// Every removed member must exit by itself.
async fn removed_members_exit(shared: &Shared) {
    let begun = tokio::time::Instant::now();
    loop {
        let roster = shared.roster().clone();
        let stays: Vec<&String> = roster.running.keys().filter(|name| !roster.members.contains(*name)).collect();
        if stays.is_empty() {
            return;
        }
        if begun.elapsed() >= LEASES_TIME {
            return shared.violated(Guarantee::Serves, format!("removed members are still running: {stays:?}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Adds the cluster's own events to the coverage.
async fn count_events(shared: &Shared, members: &mut Endpoints) {
    let call = |channel| async move {
        let mut stream = events(channel)
            .watch_events(v1::WatchEventsRequest { once: true, ..Default::default() })
            .await?
            .into_inner();
        let mut kinds: BTreeMap<String, u64> = BTreeMap::new();
        while let Some(response) = stream.message().await? {
            for event in response.events {
                *kinds.entry(event.kind).or_default() += 1;
            }
        }
        Ok(Response::new(kinds))
    };
    match members.call(TIMEOUT, call).await.0 {
        Answer::Done(kinds) => {
            for kind in EVENTS_COUNTED {
                shared.coverage().add(kind, kinds.get(kind).copied().unwrap_or_default());
            }
        }
        other => shared.violated(Guarantee::Serves, format!("cannot list events: {other:?}")),
    }
}

/// Kinds of events that show what a run was worth.
const EVENTS_COUNTED: [&str; 6] =
    ["attempt-failed", "domain-audited", "garbage-collected", "session-lost", "worker-fenced", "worker-lost"];

/// Waits until the lease clients' sessions have expired and released their locks.
async fn leases_end(members: &mut Endpoints) -> Result<(), String> {
    let begun = tokio::time::Instant::now();
    loop {
        let mut held = all_locks(members).await?;
        held.retain(|lock| lock.resources.iter().any(|locked| is_lease(&locked.resource)));
        if held.is_empty() {
            return Ok(());
        }
        if begun.elapsed() >= LEASES_TIME {
            return Err(format!("abandoned sessions still hold locks: {held:?}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn all_locks(members: &mut Endpoints) -> Result<Vec<v1::Lock>, String> {
    let call =
        |channel| async move { locks(channel).list_locks(v1::ListLocksRequest { page: verify::first_page() }).await };
    match members.call(TIMEOUT, call).await.0 {
        Answer::Done(list) => Ok(list.items),
        other => Err(format!("cannot list locks: {other:?}")),
    }
}

/// Acquires and releases a lock through every member.
async fn service(shared: &Shared, members: &Endpoints) {
    for mut member in shared.current_members(members) {
        if let Err(why) = one_lock(&mut member).await {
            shared.violated(
                Guarantee::Serves,
                format!("{} does not serve after the faults ended: {why}", member.address()),
            );
        }
    }
}

/// Acquires and releases a lock, and returns its token.
pub async fn one_lock(member: &mut Endpoints) -> Result<Token, String> {
    let nonce = uuid::Uuid::from_bytes(rand::random()).to_string();
    let call = |channel| {
        let request = v1::OpenSessionRequest { label: "operator".to_owned(), ttl_ms: 60_000, nonce: nonce.clone() };
        async move { locks(channel).open_session(request).await }
    };
    let Answer::Done(v1::OpenSessionResponse { session, .. }) = member.call(TIMEOUT, call).await.0 else {
        return Err("cannot open a session".to_owned());
    };
    let call = |channel| {
        let resource = v1::LockedResource { resource: "user/operator".to_owned(), mode: "X".to_owned() };
        let resources = vec![resource];
        let request = v1::AcquireRequest { session, sequence: 1, resources, wait_ms: 30_000, why: "check".to_owned() };
        async move { locks(channel).acquire(request).await }
    };
    let granted = match member.call(TIMEOUT, call).await.0 {
        Answer::Done(granted) => granted,
        other => return Err(format!("{other:?}")),
    };
    let call = |channel| async move { locks(channel).close_session(v1::CloseSessionRequest { session }).await };
    match member.call(TIMEOUT, call).await.0 {
        Answer::Done(_) => granted.token.parse().map_err(|_| format!("invalid token {}", granted.token)),
        other => Err(format!("{other:?}")),
    }
}

/// Closes the clients' sessions, after which no lock may remain.
async fn no_locks(shared: &Shared, members: &mut Endpoints) {
    let sessions: Vec<v1::SessionKey> =
        shared.history.record().sessions.iter().filter_map(|session_record| session_record.session).collect();
    for session in sessions {
        let session = Some(session);
        let call = |channel| async move { locks(channel).close_session(v1::CloseSessionRequest { session }).await };
        if let Answer::Unknown(why) = members.call(TIMEOUT, call).await.0 {
            shared.violated(Guarantee::Serves, format!("a session cannot be closed: {why}"));
        }
    }
    match all_locks(members).await {
        Ok(held) if held.is_empty() => {}
        Ok(held) => shared.violated(Guarantee::NoPhantom, format!("locks without a session or transaction: {held:?}")),
        Err(why) => shared.violated(Guarantee::Serves, why),
    }
}

/// Verifies the hashes that the catalog has for a chain.
async fn hashes(shared: &Shared, files: &SimulatedStorage, chain: &[v1::Volume]) {
    for volume in chain {
        let recorded = [&volume.blake3, &volume.digest];
        if recorded.iter().all(|hash| hash.is_empty()) {
            continue;
        }
        shared.coverage().count("hashes-compared");
        match image::hash_of(files, volume).await {
            Ok(found) if found.iter().zip(recorded).all(|(found, hash)| hash.is_empty() || found == hash) => {}
            Ok(found) => {
                let what = format!("{} has the checksums {found:?}, but the catalog says {recorded:?}", volume.path);
                shared.violated(Guarantee::Kept, what);
            }
            Err(why) => shared.violated(Guarantee::Kept, format!("{}: {why}", volume.path)),
        }
    }
}

/// In a file domain that was created with SANLock, each volume has an initialized lease file, which its links share.
async fn lease_files(shared: &Shared, listed: &[v1::Disk]) {
    let stat = async |volume: &v1::Volume| {
        image::open(&shared.storage.files, volume, OpenHow::READ).await?.stat().map_err(|error| error.to_string())
    };
    for volume in listed.iter().filter(|disk| !shared.plan.is_block(&disk.domain)).flat_map(|disk| &disk.volumes) {
        let lease = v1::Volume { path: format!("{}.lease", volume.path), ..Default::default() };
        // A file beside a replica's manifest can have a stable name, which is one more link without a lease.
        let path = std::path::Path::new(&volume.path).with_file_name(sdm_proto::order::MANIFEST_FILE);
        let manifest = v1::Volume { path: path.display().to_string(), ..Default::default() };
        let may_have_stable_name = stat(&manifest).await.is_ok();
        match (stat(volume).await, stat(&lease).await) {
            (Ok(file), Ok(lease))
                if lease.bytes > 0
                    && (file.links == lease.links || (may_have_stable_name && file.links == lease.links + 1)) =>
            {
                shared.coverage().add("lease-files-shared", u64::from(lease.links > 1));
            }
            found => shared.violated(Guarantee::Kept, format!("{} does not match its volume: {found:?}", lease.path)),
        }
    }
}

/// Runs the product's own domain check, with hashes and a probe of the storage.
async fn check_domain(shared: &Shared, members: &mut Endpoints, domain: &str) {
    let begun = tokio::time::Instant::now();
    loop {
        match findings(shared, members, domain).await {
            Err(why) => return shared.violated(Guarantee::Serves, format!("domain {domain} cannot be checked: {why}")),
            Ok(found) if found.is_empty() => return shared.coverage().count("domains-checked"),
            Ok(found) if begun.elapsed() >= verify::SETTLE_TIME => {
                return shared.violated(
                    Guarantee::Kept,
                    format!("`domain check` reported problems in domain {domain}: {found:?}"),
                );
            }
            // Metadata that a full or failing storage rejected is rewritten after a delay.
            Ok(found) => {
                let has_old_size = |finding: &&v1::DomainFinding| finding.message.contains("in CAP or FORMAT");
                for finding in found.iter().filter(has_old_size).filter(|_| shared.plan.is_block(domain)) {
                    repair_after_upgrade(shared, members, &finding.disk).await;
                }
            }
        }
        tokio::time::sleep(PROJECTED_EVERY).await;
    }
}

/// Below level 12, an aborted commit under a guest can leave a staged `.meta` file, and a hung write can restore an old
/// size on a LUN. Those levels are frozen, so the operator repairs the disk, as the changelog says.
async fn repair_after_upgrade(shared: &Shared, members: &mut Endpoints, disk: &str) {
    if shared.plan.levels_behind == 0 {
        return;
    }
    let repair = |link, header| {
        let request = v1::RepairProjectionRequest { header, disk: disk.to_owned() };
        async move { volumes(link).repair_projection(request).await }
    };
    // The check that follows reports a repair that has failed.
    _ = submit(members, &shared.history, repair).await;
}

async fn findings(shared: &Shared, members: &mut Endpoints, domain: &str) -> Result<Vec<v1::DomainFinding>, String> {
    let call = |channel| {
        let request =
            v1::CheckDomainRequest { domain: domain.to_owned(), hash: true, probe: true, ..Default::default() };
        async move {
            let mut stream = domains(channel).check_domain(request).await?.into_inner();
            let mut findings = Vec::new();
            while let Some(response) = stream.message().await? {
                match response.message {
                    // Guests crash on purpose, and an image stays dirty until something needs it clean.
                    Some(v1::check_domain_response::Message::Finding(finding))
                        if finding.reason == Reason::NotClosed => {}
                    Some(v1::check_domain_response::Message::Finding(finding)) => findings.push(finding),
                    Some(v1::check_domain_response::Message::Summary(summary)) => {
                        return Ok(Response::new((findings, summary)));
                    }
                    None => {}
                }
            }
            Err(Status::unavailable("the check ended without a summary"))
        }
    };
    match members.call_in_turn(TIMEOUT, call).await.0 {
        Answer::Done((findings, _)) if shared.plan.is_block(domain) => Ok(findings),
        Answer::Done((findings, summary)) => {
            let probe = summary.storage.and_then(|storage| storage.probe).ok_or(summary.probe_error)?;
            let has_features = Some(shared.plan.nfs != Some(NfsVersion::V3));
            let is_right =
                (probe.hard_links, probe.hole_map, probe.fallocate) == (Some(true), has_features, has_features);
            if is_right { Ok(findings) } else { Err(format!("its probe is wrong: {probe:?}")) }
        }
        other => Err(format!("{other:?}")),
    }
}

/// Compares the catalog with the expected disks, and the storage with the catalog.
async fn catalog(shared: &Shared, members: &mut Endpoints, expected_disks: &ExpectedDisks) {
    let listed = match verify::all_disks(members).await {
        Ok(listed) => listed,
        Err(why) => return shared.violated(Guarantee::Serves, why),
    };
    let by_name: BTreeMap<&str, &v1::Disk> = listed.iter().map(|disk| (disk.name.as_str(), disk)).collect();
    let (view, mut stored) = (shared.applied.newest(), BTreeMap::new());
    for disk in &listed {
        match extents::files_of(shared, view.as_ref().map(|view| &view.state), disk).await {
            Ok((files, chain)) => {
                hashes(shared, &files, &chain).await;
                stored.insert(disk.name.as_str(), (files, chain));
            }
            Err(why) => shared.violated(Guarantee::Kept, format!("disk {}: {why}", disk.name)),
        }
    }
    volume_ids::check(shared, &listed).await;
    let known = expected_disks.disks().clone();
    for (name, known) in &known {
        let disk = by_name.get(name.as_str());
        match (known, disk) {
            (ExpectedState::There(known), Some(disk)) => {
                if let Some(why) = known.differs(disk, &listed) {
                    shared.violated(Guarantee::Kept, format!("disk {name}: {why}"));
                }
                if let (Some(content), Some((files, chain))) = (&known.content, stored.get(name.as_str())) {
                    shared.coverage().count("contents-compared");
                    shared.coverage().add("guests-compared", content.guests());
                    let layered = disk.volumes.iter().any(|volume| volume.format != "raw");
                    shared.coverage().add("qcow2-compared", u64::from(layered));
                    if let Err(why) = content.compare(files, chain).await {
                        shared.violated(Guarantee::Kept, format!("disk {name}: {why}"));
                    }
                }
            }
            (ExpectedState::There(_), None) => {
                shared.violated(Guarantee::Kept, format!("disk {name} is missing: {known:?}"))
            }
            (ExpectedState::Gone, Some(_)) => {
                shared.violated(Guarantee::NoPhantom, format!("disk {name} exists, but should not"))
            }
            _ => {}
        }
        shared.history.record().counts.compared += 1;
    }
    if shared.plan.sanlock {
        lease_files(shared, &listed).await;
    }
    for disk in listed.iter().filter(|disk| !known.contains_key(&disk.name)) {
        shared.violated(Guarantee::NoPhantom, format!("no client requested disk {}", disk.name));
    }
    let domains = match verify::domain_ids(members).await {
        Ok(domains) => domains,
        Err(why) => return shared.violated(Guarantee::Serves, why),
    };
    for (name, path) in shared.plan.domains() {
        let Some(id) = domains.get(name) else {
            shared.violated(Guarantee::Kept, format!("domain {name} is missing"));
            continue;
        };
        if shared.plan.is_block(name) {
            check_domain(shared, members, name).await;
            continue;
        }
        let own: Vec<&v1::Disk> = listed.iter().filter(|disk| disk.domain == name).collect();
        // Metadata that a full or failing storage rejected is rewritten after a delay.
        let begun = tokio::time::Instant::now();
        let mut differs = verify::storage_differs(&shared.storage.files, Path::new(path), id, &own).await;
        while !differs.is_empty() && begun.elapsed() < verify::SETTLE_TIME {
            let has_staged_file = |disk: &&&v1::Disk| {
                differs.iter().any(|why| why.starts_with(&format!("disk {}:", disk.name)) && why.contains(".meta.new-"))
            };
            for disk in own.iter().filter(has_staged_file).filter(|_| shared.plan.workload.has_vms()) {
                repair_after_upgrade(shared, members, &disk.name).await;
            }
            tokio::time::sleep(PROJECTED_EVERY).await;
            differs = verify::storage_differs(&shared.storage.files, Path::new(path), id, &own).await;
        }
        for why in differs {
            shared.violated(Guarantee::Kept, format!("domain {name}: {why}"));
        }
        check_domain(shared, members, name).await;
    }
}
