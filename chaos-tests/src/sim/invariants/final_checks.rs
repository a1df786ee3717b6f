//! What must hold at the end, when everything was healed and the clients have finished: what clients were told is what
//! members say; nothing is open, locked or garbage; the catalog is what was acknowledged; the storage is the catalog.

use crate::history::Promise;
use crate::sim::clients::expected_disks::Known;
use crate::sim::clients::expected_disks::Shelf;
use crate::sim::clients::image;
use crate::sim::clients::lease_client::is_lease;
use crate::sim::clients::operator::DOMAINS;
use crate::sim::clients::operator::LOOK_EVERY;
use crate::sim::clients::operator::PATIENCE;
use crate::sim::clients::operator::agreement;
use crate::sim::plan::Workload;
use crate::sim::shared::Shared;
use crate::verify;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::ask_for;
use crate::workload::domains;
use crate::workload::events;
use crate::workload::locks;
use crate::workload::volumes;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tonic::Response;
use tonic::Status;

/// Between two looks at a storage that is not what it is to be.
const PROJECTED_EVERY: Duration = Duration::from_secs(5);

/// How long leases may go on after their clients have finished: the lease, a new leader's patience, and some rest.
const LEASES_TIME: Duration = Duration::from_secs(30);

/// Judges everything.
pub async fn judge(shared: &Shared, members: &mut Endpoints, shelf: &Shelf) {
    let disks = shared.plan.workload == Workload::Disks;
    if let Err(why) = verify::await_idle(members, disks).await {
        shared.violated(Promise::Serves, why);
    }
    if disks {
        match verify::collect_orphans(members, &shared.history, &DOMAINS.map(|(name, _)| name)).await {
            Ok(orphans) => only_late_orphans(shared, &orphans),
            Err(why) => shared.violated(Promise::Serves, why),
        }
    }
    if let Err(why) = leases_end(members).await {
        shared.violated(Promise::Serves, why);
    }
    agreement(shared, members).await;
    verify::compare_members(shared.standing(members), &shared.history).await;
    service(shared, members).await;
    if disks {
        catalog(shared, members, shelf).await;
    }
    no_locks(shared, members).await;
    nobody_stays(shared).await;
    happened(shared, members).await;
}

/// An audit is there for what was made after its garbage was collected. Anything else the collector has forgotten.
fn only_late_orphans(shared: &Shared, orphans: &[String]) {
    for orphan in orphans {
        shared.coverage().count("orphans-collected");
        if !shared.storage.journal.was_made_late(orphan) {
            let what = format!("an audit finds the orphan {orphan}, which was not made after its deletion began");
            shared.violated(Promise::NoPhantom, what);
        }
    }
}

/// A member that was removed ends by itself: it hears of it soon.
async fn nobody_stays(shared: &Shared) {
    let begun = tokio::time::Instant::now();
    loop {
        let roster = shared.roster().clone();
        let stays: Vec<&String> = roster.running.keys().filter(|name| !roster.members.contains(*name)).collect();
        if stays.is_empty() {
            return;
        }
        if begun.elapsed() >= LEASES_TIME {
            return shared.violated(Promise::Serves, format!("{stays:?} were removed, and their processes still run"));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// What the cluster itself tells of what happened to it, for the coverage.
async fn happened(shared: &Shared, members: &mut Endpoints) {
    let call = |channel| async move {
        let mut stream = events(channel)
            .watch_events(v1::WatchEventsRequest { once: true, ..Default::default() })
            .await?
            .into_inner();
        let mut kinds: BTreeMap<String, u64> = BTreeMap::new();
        while let Some(said) = stream.message().await? {
            for event in said.events {
                *kinds.entry(event.kind).or_default() += 1;
            }
        }
        Ok(Response::new(kinds))
    };
    match members.insist(PATIENCE, call).await.0 {
        Answer::Done(kinds) => {
            for kind in EVENTS_COUNTED {
                shared.coverage().add(kind, kinds.get(kind).copied().unwrap_or_default());
            }
        }
        other => shared.violated(Promise::Serves, format!("the events are not told: {other:?}")),
    }
}

/// Kinds of events that show what a run was worth.
const EVENTS_COUNTED: [&str; 4] = ["attempt-failed", "garbage-collected", "session-lost", "worker-lost"];

/// Waits until the leases that nobody renews any more are over, and their locks with them.
async fn leases_end(members: &mut Endpoints) -> Result<(), String> {
    let begun = tokio::time::Instant::now();
    loop {
        let mut held = all_locks(members).await?;
        held.retain(|lock| lock.resources.iter().any(|locked| is_lease(&locked.resource)));
        if held.is_empty() {
            return Ok(());
        }
        if begun.elapsed() >= LEASES_TIME {
            return Err(format!("locks of sessions that nobody renews are still held: {held:?}"));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn all_locks(members: &mut Endpoints) -> Result<Vec<v1::Lock>, String> {
    let call =
        |channel| async move { locks(channel).list_locks(v1::ListLocksRequest { page: verify::first_page() }).await };
    match members.insist(PATIENCE, call).await.0 {
        Answer::Done(list) => Ok(list.items),
        other => Err(format!("the locks are not listed: {other:?}")),
    }
}

/// A lock is taken and given back through every member.
async fn service(shared: &Shared, members: &Endpoints) {
    for mut member in shared.standing(members) {
        if let Err(why) = one_lock(&mut member).await {
            shared.violated(
                Promise::Serves,
                format!("{} does not serve after everything was healed: {why}", member.address()),
            );
        }
    }
}

/// Takes a lock and gives it back; its token.
///
/// # Errors
/// The member does not serve.
pub async fn one_lock(member: &mut Endpoints) -> Result<Token, String> {
    let nonce = uuid::Uuid::from_bytes(rand::random()).to_string();
    let call = |channel| {
        let request = v1::OpenSessionRequest { label: "operator".to_owned(), ttl_ms: 60_000, nonce: nonce.clone() };
        async move { locks(channel).open_session(request).await }
    };
    let Answer::Done(v1::OpenSessionResponse { session, .. }) = member.insist(PATIENCE, call).await.0 else {
        return Err("no session".to_owned());
    };
    let call = |channel| {
        let resource = v1::LockedResource { resource: "user/operator".to_owned(), mode: "X".to_owned() };
        let resources = vec![resource];
        let request = v1::AcquireRequest { session, sequence: 1, resources, wait_ms: 30_000, why: "check".to_owned() };
        async move { locks(channel).acquire(request).await }
    };
    let granted = match member.insist(PATIENCE, call).await.0 {
        Answer::Done(granted) => granted,
        other => return Err(format!("{other:?}")),
    };
    let call = |channel| async move { locks(channel).close_session(v1::CloseSessionRequest { session }).await };
    match member.insist(PATIENCE, call).await.0 {
        Answer::Done(_) => granted.token.parse().map_err(|_| format!("{} is no token", granted.token)),
        other => Err(format!("{other:?}")),
    }
}

/// The clients' sessions end, and with them every lock.
async fn no_locks(shared: &Shared, members: &mut Endpoints) {
    let sessions: Vec<v1::SessionKey> = shared.history.record().books.iter().filter_map(|book| book.session).collect();
    for session in sessions {
        let session = Some(session);
        let call = |channel| async move { locks(channel).close_session(v1::CloseSessionRequest { session }).await };
        if let Answer::Unknown(why) = members.insist(PATIENCE, call).await.0 {
            shared.violated(Promise::Serves, format!("a session cannot be closed: {why}"));
        }
    }
    match all_locks(members).await {
        Ok(held) if held.is_empty() => {}
        Ok(held) => shared.violated(Promise::NoPhantom, format!("locks without a session or transaction: {held:?}")),
        Err(why) => shared.violated(Promise::Serves, why),
    }
}

/// Each volume whose hash the catalog has, against the bytes that lie there.
async fn hashes(shared: &Shared, listed: &[v1::Disk]) {
    for volume in listed.iter().flat_map(|disk| &disk.volumes).filter(|volume| !volume.blake3.is_empty()) {
        shared.coverage().count("hashes-compared");
        match image::hash_of(&shared.storage.files, volume).await {
            Ok(found) if found == volume.blake3 => {}
            Ok(found) => {
                let what = format!("{} has the hash {found}, and the catalog says {}", volume.path, volume.blake3);
                shared.violated(Promise::Kept, what);
            }
            Err(why) => shared.violated(Promise::Kept, format!("{}: {why}", volume.path)),
        }
    }
}

/// The product's own comparison of a domain with the catalog, every byte of known hash read.
async fn check_domain(shared: &Shared, members: &mut Endpoints, domain: &str) {
    let restored_below_level_6 = shared.seen().restored_below_level_6;
    let begun = tokio::time::Instant::now();
    loop {
        match findings(members, domain).await {
            Err(why) => return shared.violated(Promise::Serves, format!("domain {domain} cannot be checked: {why}")),
            Ok(found) if found.is_empty() => return shared.coverage().count("domains-checked"),
            Ok(found) if begun.elapsed() >= verify::SETTLE_TIME => {
                return shared.violated(Promise::Kept, format!("`domain check` finds in domain {domain}: {found:?}"));
            }
            // Below feature level 6 nobody is told that a disk that came back shares volumes again. It is mended as the
            // finding itself says.
            Ok(found) if restored_below_level_6 => {
                for finding in found.iter().filter(|finding| finding.message.ends_with(": VOLTYPE")) {
                    repair(shared, members, &finding.disk).await;
                }
            }
            // What a full or failing storage refused to write is written after a pause.
            Ok(_) => {}
        }
        tokio::time::sleep(PROJECTED_EVERY).await;
    }
}

async fn repair(shared: &Shared, members: &mut Endpoints, disk: &str) {
    let call = |channel, header| {
        let request = v1::RepairProjectionRequest { header, disk: disk.to_owned() };
        async move { volumes(channel).repair_projection(request).await }
    };
    match ask_for(members, &shared.history, call).await {
        Ok(_) => shared.coverage().count("metadata-repaired"),
        Err(why) => shared.violated(Promise::Serves, format!("what is said of disk {disk} cannot be repaired: {why}")),
    }
}

async fn findings(members: &mut Endpoints, domain: &str) -> Result<Vec<v1::DomainFinding>, String> {
    let call = |channel| {
        let request = v1::CheckDomainRequest { domain: domain.to_owned(), hash: true };
        async move {
            let mut stream = domains(channel).check_domain(request).await?.into_inner();
            let mut findings = Vec::new();
            while let Some(said) = stream.message().await? {
                match said.message {
                    // Guests crash on purpose, and an image stays dirty until something needs it clean.
                    Some(v1::check_domain_response::Message::Finding(finding)) if finding.reason == "NOT_CLOSED" => {}
                    Some(v1::check_domain_response::Message::Finding(finding)) => findings.push(finding),
                    Some(v1::check_domain_response::Message::Summary(_)) => return Ok(Response::new(findings)),
                    None => {}
                }
            }
            Err(Status::unavailable("a check without a summary"))
        }
    };
    match members.insist(PATIENCE, call).await.0 {
        Answer::Done(findings) => Ok(findings),
        other => Err(format!("{other:?}")),
    }
}

/// The catalog against what was acknowledged, and the storage against the catalog.
async fn catalog(shared: &Shared, members: &mut Endpoints, shelf: &Shelf) {
    let listed = match verify::all_disks(members).await {
        Ok(listed) => listed,
        Err(why) => return shared.violated(Promise::Serves, why),
    };
    let by_name: BTreeMap<&str, &v1::Disk> = listed.iter().map(|disk| (disk.name.as_str(), disk)).collect();
    let known = shelf.disks().clone();
    for (name, known) in &known {
        let disk = by_name.get(name.as_str());
        match (known, disk) {
            (Known::There(known), Some(disk)) => {
                if let Some(why) = known.differs(disk, &listed) {
                    shared.violated(Promise::Kept, format!("disk {name}: {why}"));
                }
                if let Some(content) = &known.content {
                    shared.coverage().count("contents-compared");
                    shared.coverage().add("guests-compared", content.guests());
                    let layered = disk.volumes.iter().any(|volume| volume.format != "raw");
                    shared.coverage().add("qcow2-compared", u64::from(layered));
                    if let Err(why) = content.compare(&shared.storage.files, &disk.volumes).await {
                        shared.violated(Promise::Kept, format!("disk {name}: {why}"));
                    }
                }
            }
            (Known::There(_), None) => shared.violated(Promise::Kept, format!("disk {name} is gone: {known:?}")),
            (Known::Gone, Some(_)) => {
                shared.violated(Promise::NoPhantom, format!("disk {name} is there, and it was told to be gone"))
            }
            _ => {}
        }
        shared.history.record().counts.compared += 1;
    }
    hashes(shared, &listed).await;
    for disk in listed.iter().filter(|disk| !known.contains_key(&disk.name)) {
        shared.violated(Promise::NoPhantom, format!("nobody asked for disk {}", disk.name));
    }
    let domains = match verify::domain_ids(members).await {
        Ok(domains) => domains,
        Err(why) => return shared.violated(Promise::Serves, why),
    };
    for (name, path) in DOMAINS {
        let Some(id) = domains.get(name) else {
            shared.violated(Promise::Kept, format!("domain {name} is gone"));
            continue;
        };
        let own: Vec<&v1::Disk> = listed.iter().filter(|disk| disk.domain == name).collect();
        // What a full or failing storage refused to write into a placement is written after a pause.
        let begun = tokio::time::Instant::now();
        let mut differs = verify::storage_differs(&shared.storage.files, Path::new(path), id, &own).await;
        while !differs.is_empty() && begun.elapsed() < verify::SETTLE_TIME {
            tokio::time::sleep(PROJECTED_EVERY).await;
            differs = verify::storage_differs(&shared.storage.files, Path::new(path), id, &own).await;
        }
        for why in differs {
            shared.violated(Promise::Kept, format!("domain {name}: {why}"));
        }
        check_domain(shared, members, name).await;
    }
}
