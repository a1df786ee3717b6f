//! The demo's steps, in order.

use super::block_steps;
use super::cluster::DemoCluster;
use super::cluster::MEMBERS;
use super::cluster::Readiness;
use super::cluster::WORKERS;
use super::failover;
use super::failover::Failover;
use super::image;
use super::image::Image;
use crate::commands::ExportDisk;
use crate::commands::ImportDisk;
use crate::commands::common::wait_for_outcome;
use crate::commands::disk_of;
use crate::commands::garbage_of;
use crate::commands::lock::list::all_locks;
use crate::commands::status_of;
use crate::commands::worker::all_workers;
use crate::context::Context;
use crate::output::Failure;
use crate::output::Report;
use crate::output::bytes_text;
use crate::views::StatusView;
use crate::views::allocated_bytes;
use sdm_client::new_request_id;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use sdm_proto::wire::v1::gc_service_client::GcServiceClient;
use std::path::Path;
use tokio::process::Command;

pub const DISK: &str = "web-01";

/// How many moves to try if each one finishes before the leader can be killed.
const MOVES_MAX: usize = 6;

pub async fn run(demo: &mut DemoCluster, size: u64, block: bool) -> Result<(), Failure> {
    demo.steps = 11 + usize::from(block);
    start_members(demo).await?;
    demo.step("Start two workers. Each can access only its own storage directory.");
    start_workers(demo, &WORKERS.map(|(name, domain)| (name, vec![domain])), &[]).await?;
    if block {
        block_steps::make_domains(demo, size).await?
    } else {
        make_domains(demo).await?
    }
    let image = make_image(demo, size).await?;
    import(demo, &image).await?;
    let (source, moved, killed) = move_and_kill(demo, block).await?;
    check_move(demo, &image, &moved)?;
    export(demo, &image).await?;
    if block {
        block_steps::snapshot(demo).await?;
    }
    collect(demo, &source, &killed).await?;
    restart_killed_member(demo, &killed).await?;
    final_status(demo).await
}

pub async fn start_members(demo: &mut DemoCluster) -> Result<(), Failure> {
    demo.step("Start three members. Any member accepts any request, and a majority decides.");
    demo.result(&format!("the demo's files are in {}", demo.directory().display()));
    let first = demo.members.first().cloned().unwrap_or_default();
    for (at, name) in MEMBERS.iter().enumerate() {
        let how: &[&str] = if at == 0 { &["--bootstrap"] } else { &["--join", &first] };
        failover::start_member(demo, name, how)?;
    }
    let ready = async |context: &Context| match status_of(context).await {
        Ok(status) => {
            let up = status
                .members
                .iter()
                .filter(|m| m.reachable && ["leader", "follower"].contains(&m.role.as_str()))
                .count();
            if up == MEMBERS.len() && status.has_quorum {
                Readiness::Ready(status.leader)
            } else {
                Readiness::Pending(format!("{up} voters"))
            }
        }
        Err(failure) => Readiness::Pending(failure.to_string()),
    };
    let leader = demo.wait_until("three voters", ready).await?;
    demo.result(&format!("{leader} is the leader: it only orders log entries and tracks deadlines"));
    Ok(())
}

/// Starts workers, each with its name and the storage directories that it can access.
pub async fn start_workers(
    demo: &mut DemoCluster,
    hosts: &[(&str, Vec<&str>)],
    options: &[&str],
) -> Result<(), Failure> {
    let coordinators = demo.members.join(",");
    for ((name, domains), address) in hosts.iter().zip(demo.workers.clone()) {
        let directory = demo.path(name).display().to_string();
        let reach: Vec<_> = domains.iter().map(|domain| format!("--reach={}", demo.path(domain).display())).collect();
        let mut arguments = vec!["worker", "--name", name, "--listen", &address, "--data-dir", &directory];
        arguments.extend(["--coordinators", &coordinators]);
        arguments.extend(reach.iter().map(String::as_str).chain(options.iter().copied()));
        demo.processes.start(name, &address, &arguments)?;
    }
    let live = async |context: &Context| match all_workers(context).await.map(|list| list.items) {
        Ok(workers) if workers.iter().filter(|worker| worker.state == "live").count() == hosts.len() => {
            Readiness::Ready(())
        }
        Ok(workers) => Readiness::Pending(format!("{} of {} workers registered", workers.len(), hosts.len())),
        Err(failure) => Readiness::Pending(failure.to_string()),
    };
    demo.wait_until("the workers", live).await
}

pub async fn make_domains(demo: &mut DemoCluster) -> Result<(), Failure> {
    demo.step("Create two storage domains.");
    for (_, domain) in WORKERS {
        make_file_domain(demo, domain).await?;
    }
    Ok(())
}

pub async fn make_file_domain(demo: &DemoCluster, domain: &str) -> Result<(), Failure> {
    let path = demo.path(domain).display().to_string();
    demo.command(&format!("domain create {domain} --path {path} --local"));
    let request = v1::CreateDomainRequest {
        header: Some(header()),
        name: domain.to_owned(),
        path,
        local: true,
        ..Default::default()
    };
    let create = async |link| DomainServiceClient::new(link).create_domain(request.clone()).await;
    let answer = demo.context.cluster.call(create).await?;
    let txn = answer.transaction.unwrap_or_default();
    wait_for_outcome(&demo.context.cluster, txn, "        create", demo.context.printer.format).await.map(drop)
}

/// Prints a command, runs it in the demo's directory, and prints its result.
pub async fn sdm(demo: &DemoCluster, line: &str) -> Result<(), Failure> {
    demo.command(line);
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command.args(["--config", "none", "--endpoints", &demo.members.join(",")]).args(line.split(' '));
    let output = command.env_clear().current_dir(demo.directory()).kill_on_drop(true).output().await.map_err(failed)?;
    if !output.status.success() {
        return Err(failed(format!("the command failed: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    if let Some(first_line) = String::from_utf8_lossy(&output.stdout).lines().next() {
        demo.result(first_line);
    }
    Ok(())
}

pub fn failed(cause: impl ToString) -> Failure {
    Failure::new(Class::Internal, Reason::DemoFailed, cause.to_string())
}

pub fn header() -> v1::MutationHeader {
    v1::MutationHeader { request_id: new_request_id(), initiator: "sdm demo".to_owned(), ..Default::default() }
}

pub async fn make_image(demo: &mut DemoCluster, size: u64) -> Result<Image, Failure> {
    demo.step(&format!("Generate a sparse disk image of {}.", bytes_text(size)));
    let path = demo.path("image.raw");
    let image = blocking(move || image::make(&path, size)).await?;
    demo.result(&format!("{} of data; digest {}", bytes_text(image.data_bytes), image.hash.to_hex()));
    Ok(image)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, Failure> + Send + 'static) -> Result<T, Failure> {
    let joined = tokio::task::spawn_blocking(work).await;
    joined.map_err(|error| Failure::new(Class::Internal, Reason::DemoFailed, error.to_string()))?
}

pub async fn import(demo: &mut DemoCluster, image: &Image) -> Result<(), Failure> {
    demo.step("Import the image. The client streams it to a worker, which verifies and publishes it.");
    let path = demo.path("image.raw");
    demo.command(&format!("disk import {} --name {DISK} --domain domain-1 --format raw", path.display()));
    let imported = ImportDisk::raw(path, DISK, "domain-1").import(&demo.context).await?.unwrap_or_default();
    let hash = imported.transaction.outcome.map(|outcome| outcome.digest).unwrap_or_default();
    expect("the import's hash", &hash, image.hash.to_hex().as_str())
}

async fn move_and_kill(demo: &mut DemoCluster, block: bool) -> Result<(v1::Disk, v1::Transaction, Failover), Failure> {
    demo.step("Move the disk from one worker to the other, and kill the leader during the copy.");
    for tries in 0..MOVES_MAX {
        let source = disk_of(&demo.context, DISK).await?;
        if !source.path.is_empty() && !Path::new(&source.path).is_dir() {
            let message = format!("the directory {} of disk {DISK} does not exist", source.path);
            return Err(Failure::new(Class::Internal, Reason::DemoFailed, message));
        }
        let to = if source.domain == "domain-1" { "domain-2" } else { "domain-1" };
        // Fast storage can finish between two progress reports, so a repeated move is limited to take about 3 s. So is
        // the move to a LUN, which the disk should not leave again.
        let limit = if tries == 0 && !block { 0 } else { allocated_bytes(&source) / 3 };
        let moved = failover::move_and_kill(demo, to, limit).await?;
        if let Some(killed) = moved.killed {
            return Ok((source, moved.transaction, killed));
        }
        demo.result("the move finished before the leader could be killed; moving the disk back with a rate limit");
    }
    let message = format!("all {MOVES_MAX} moves finished before the leader could be killed");
    let hint = "this storage is fast; pass a larger --size";
    Err(Refusal::new(Class::Aborted, Reason::DemoFailed, message).hint(hint).into())
}

fn check_move(demo: &mut DemoCluster, image: &Image, moved: &v1::Transaction) -> Result<(), Failure> {
    demo.step("Check the move. One log entry switched the disk to the copy and marked the source as garbage.");
    demo.result(&format!("for its history, run: sdm txn show {}", moved.id));
    let outcome = moved.outcome.clone().unwrap_or_default();
    expect("the move's hash", &outcome.digest, image.hash.to_hex().as_str())?;
    demo.result(&format!("the digest of the copy matches: {}", outcome.digest));
    Ok(())
}

async fn export(demo: &mut DemoCluster, image: &Image) -> Result<(), Failure> {
    demo.step("Export the disk from its new domain and compare it with the image.");
    let path = demo.path("exported.raw");
    demo.command(&format!("disk export {DISK} {}", path.display()));
    let exported = ExportDisk::of(DISK, path.clone()).export(&demo.context).await?;
    let Some(exported) = exported else { return Ok(()) };
    expect("the export's hash", exported.hash.digest.to_hex().as_str(), image.hash.to_hex().as_str())?;
    let original = demo.path("image.raw");
    let same = blocking(move || files_are_equal(&original, &path)).await?;
    if !same {
        return Err(Failure::new(Class::Internal, Reason::DemoFailed, "the exported file differs from the image"));
    }
    demo.result("the export is identical to the imported image");
    Ok(())
}

async fn collect(demo: &mut DemoCluster, source: &v1::Disk, killed: &Failover) -> Result<(), Failure> {
    let mut others = MEMBERS.into_iter().filter(|name| *name != killed.victim && *name != killed.successor);
    let collector = others.next().unwrap_or("node-a");
    demo.step(&format!("Collect garbage through {collector}, which is not the leader."));
    demo.command("gc run");
    let context = demo.only(&[collector])?;
    let run = async |link| GcServiceClient::new(link).run_collection(v1::RunCollectionRequest::default()).await;
    context.cluster.call(run).await?;
    let path = source.path.clone();
    let gone = async |context: &Context| match garbage_of(context, &v1::ListGarbageRequest::default()).await {
        Ok(garbage) if garbage.items.is_empty() && !Path::new(&path).exists() => Readiness::Ready(()),
        Ok(garbage) => Readiness::Pending(format!("{} items are left", garbage.items.len())),
        Err(failure) => Readiness::Pending(failure.to_string()),
    };
    demo.wait_until("the source to be deleted", gone).await?;
    demo.result(&if path.is_empty() {
        "the source's extents are free".to_owned()
    } else {
        format!("{path} was deleted")
    });
    Ok(())
}

pub async fn restart_killed_member(demo: &mut DemoCluster, killed: &Failover) -> Result<(), Failure> {
    let victim = &killed.victim;
    demo.step(&format!("Restart {victim}. It reads its own log and catches up."));
    failover::restart(demo, victim).await
}

async fn final_status(demo: &mut DemoCluster) -> Result<(), Failure> {
    demo.step("Show the final status: no locks, no open transactions and no garbage.");
    let locks = all_locks(&demo.context).await?.items;
    let status = status_of(&demo.context).await?;
    let counts = status.counts.unwrap_or_default();
    demo.text(&StatusView::from(status).text());
    let left = [
        ("locks", locks.len() as u64),
        ("open transactions", counts.transactions_open),
        ("jobs", counts.jobs),
        ("garbage", counts.garbage),
    ];
    match left.iter().find(|(_, count)| *count > 0) {
        None => Ok(()),
        Some((what, count)) => Err(Failure::new(
            Class::Internal,
            Reason::DemoFailed,
            format!("expected no {what} at the end, but found {count}"),
        )),
    }
}

fn expect(what: &str, found: &str, expected: &str) -> Result<(), Failure> {
    if found == expected {
        return Ok(());
    }
    let message = format!("{what} is {found:?} instead of {expected:?}");
    Err(Failure::new(Class::Internal, Reason::DemoFailed, message))
}

fn files_are_equal(a: &Path, b: &Path) -> Result<bool, Failure> {
    use std::io::Read;
    let to_failure = |error: std::io::Error| Failure::new(Class::Internal, Reason::DemoFailed, error.to_string());
    let open = |path: &Path| std::fs::File::open(path).map(std::io::BufReader::new).map_err(to_failure);
    let mut a = open(a)?;
    let mut b = open(b)?;
    let mut from_a = vec![0; 1 << 20];
    let mut from_b = vec![0; 1 << 20];
    loop {
        let length = a.read(&mut from_a).map_err(to_failure)?;
        if length == 0 {
            return Ok(b.read(&mut from_b).map_err(to_failure)? == 0);
        }
        let (Some(left), Some(right)) = (from_a.get(..length), from_b.get_mut(..length)) else { return Ok(false) };
        match b.read_exact(right) {
            Ok(()) if left == right => {}
            Ok(()) => return Ok(false),
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(false),
            Err(error) => return Err(to_failure(error)),
        }
    }
}
