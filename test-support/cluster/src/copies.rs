//! Pauses a copy while it is in progress, without relying on timing.
//!
//! The I/O process is stopped once its temporary directory contains data. The rename of that directory ends the copy,
//! so the copy counts as paused only if the directory still exists after the process has stopped. The collector also
//! uses temporary directories, so the name must have the token of the copy's attempt.

use super::Cluster;
use super::Sdm;
use super::Started;
use super::request_id;
use super::txn_history;
use sdm_test_processes::Stopped;
use sdm_test_processes::children_of;
use sdm_test_processes::text;
use sdm_test_support::TIMEOUT;
use serde_json::Value;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;
use std::time::Instant;

/// Maximum attempts to pause an operation before it completes.
const TRIES: usize = 8;

/// Poll interval, short enough to catch a copy of a few MiB.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// A paused copy.
pub struct Held {
    /// The command that started the copy and waits for it.
    pub command: Started,
    /// The stopped I/O processes of the writing worker.
    pub stopped: Stopped,
    /// Name of the copy's temporary directory.
    pub temporary_name: String,
}

impl Held {
    /// Resumes the copy and returns the command.
    pub fn resume(self) -> Started {
        let Self { command, stopped, .. } = self;
        stopped.resume();
        command
    }
}

/// A domain and its directory.
#[derive(Clone, Copy)]
pub struct Place<'a> {
    pub domain: &'a str,
    pub dir: &'a Path,
}

/// Starts a move and pauses its copy on `worker`. A move that completes first is reversed and retried. Also returns the
/// request id.
#[track_caller]
pub fn hold_move(cluster: &Cluster, sdm: &Sdm, worker: &str, disk: &str, from: &str, to: Place) -> (String, Held) {
    for _ in 0..TRIES {
        let id = request_id(sdm);
        let begin = || sdm.start(&["disk", "move", disk, "--to", to.domain, "--request-id", &id]);
        if let Some(held) = hold_in_the_middle(cluster, worker, to.dir, &id, begin) {
            let (txn, _) = txn_history(sdm, &id);
            assert_eq!((&txn["phase"], &txn["attempt"]["worker"]), (&"running".into(), &worker.into()), "{txn}");
            return (id, held);
        }
        sdm.done(&["disk", "move", disk, "--to", from]);
    }
    panic!("{disk} was moved {TRIES} times before anybody could stop it");
}

/// Starts a raw import and pauses its copy on `worker`. Also returns the request id.
#[track_caller]
pub fn hold_import(cluster: &Cluster, worker: &str, file: &Path, name: &str, to: Place) -> (String, Held) {
    let sdm = cluster.sdm();
    for _ in 0..TRIES {
        let id = request_id(&sdm);
        let begin = || sdm.start(&import_line(file, name, to.domain, &id));
        if let Some(held) = hold_in_the_middle(cluster, worker, to.dir, &id, begin) {
            return (id, held);
        }
        sdm.done(&["disk", "delete", name]);
    }
    panic!("{name} was imported {TRIES} times before anybody could stop it");
}

/// The command that imports a raw file under a request's id.
pub fn import_line<'a>(file: &'a Path, name: &'a str, domain: &'a str, id: &'a str) -> [&'a str; 11] {
    ["disk", "import", text(file), "--name", name, "--domain", domain, "--format", "raw", "--request-id", id]
}

/// Starts an export into an empty directory and pauses the command midway. Also returns the destination path.
#[track_caller]
pub fn hold_export(sdm: &Sdm, disk: &str, dir: &Path) -> (Started, Stopped, PathBuf) {
    for number in 0..TRIES {
        let file = dir.join(format!("{disk}-{number}"));
        let mut command = sdm.start(&["disk", "export", disk, text(&file)]);
        while command.is_running() {
            if has_bytes(dir) && !file.exists() {
                let stopped = Stopped::new(vec![command.pid()]);
                if !file.exists() {
                    return (command, stopped, file);
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        command.finish().result();
        std::fs::remove_file(&file).expect("it was just made");
    }
    panic!("{disk} was exported {TRIES} times before anybody could stop it");
}

/// Names that start with a dot in a domain's `images/` directory.
pub fn dot_names(domain: &Path) -> BTreeSet<String> {
    let Ok(entries) = std::fs::read_dir(domain.join("images")) else { return BTreeSet::new() };
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.filter(|name| name.starts_with('.')).collect()
}

/// Starts a command that creates a placement in the domain, and pauses its copy on the worker. If the copy completes
/// first, waits for the command and returns `None`.
#[track_caller]
fn hold_in_the_middle(
    cluster: &Cluster,
    worker: &str,
    domain: &Path,
    request_id: &str,
    begin: impl FnOnce() -> Started,
) -> Option<Held> {
    let worker = cluster.pid(worker);
    let mut known = dot_names(domain);
    let mut command = begin();
    let begun = Instant::now();
    loop {
        let written = dot_names(domain).into_iter().find(|name| !known.contains(name) && holds_bytes(domain, name));
        if let Some(temporary_name) = written {
            let pids = children_of(worker).into_iter().filter(|pid| writes_to(*pid, &temporary_name)).collect();
            let stopped = Stopped::new(pids);
            if !stopped.pids().is_empty() && dot_names(domain).contains(&temporary_name) {
                if is_name_of_attempt(cluster, request_id, &temporary_name) {
                    return Some(Held { command, stopped, temporary_name });
                }
                known.insert(temporary_name);
            }
        }
        if !command.is_running() {
            command.finish().result();
            return None;
        }
        assert!(begun.elapsed() < TIMEOUT, "the copy neither began nor ended");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Whether the temporary name belongs to the running attempt of the request's transaction.
fn is_name_of_attempt(cluster: &Cluster, request_id: &str, temporary_name: &str) -> bool {
    let shown = cluster.sdm().run(&["txn", "show", request_id]);
    // The collector can be at work before the transaction begins.
    let Ok(txn) = serde_json::from_str::<Value>(&shown.stdout) else { return false };
    txn["attempt"]["token"].as_str().is_some_and(|token| temporary_name.starts_with(&format!(".sdm-{token}-")))
}

/// Whether the process has a file in that directory open. This excludes the worker's probe processes.
pub fn writes_to(pid: u32, temporary_name: &str) -> bool {
    let Ok(descriptors) = std::fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    let targets = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    targets.into_iter().any(|target| target.components().any(|part| part.as_os_str() == temporary_name))
}

/// Whether any volume file of the placement has allocated data.
fn holds_bytes(domain: &Path, name: &str) -> bool {
    let volume = |name: &str| !name.contains('.');
    any_has_bytes(&domain.join("images").join(name), volume)
}

/// Whether any file in a directory has allocated data.
pub fn has_bytes(dir: &Path) -> bool {
    any_has_bytes(dir, |_| true)
}

fn any_has_bytes(dir: &Path, counts: impl Fn(&str) -> bool) -> bool {
    let entries = std::fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok);
    entries
        .filter(|entry| entry.file_name().to_str().is_some_and(&counts))
        .any(|entry| entry.metadata().is_ok_and(|file| file.blocks() > 0))
}
