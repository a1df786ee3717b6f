//! Kills processes between log entries. A first, undisturbed run counts the operation's entries. Each later run sends
//! SIGKILL to the leader, the member that received the command, or the worker after one entry, and restarts it. The
//! operation must then be complete or have no effect, with no leftover files and no open transaction.

use super::Operation;
use super::World;
use crate::cluster::Cluster;
use crate::cluster::Sdm;
use crate::cluster::nothing_is_open;
use crate::cluster::request_id;
use crate::cluster::text_of;
use crate::host::Stopped;
use crate::host::until;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::event_service_client::EventServiceClient;
use std::time::Duration;
use std::time::Instant;

/// The process to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The leader; the command talks to another member.
    Leader,
    /// The member that took the request, which does not lead.
    Initiator,
    Worker,
}

pub const VICTIMS: [Victim; 3] = [Victim::Leader, Victim::Initiator, Victim::Worker];

/// Attempts to land a kill between two entries, which may be less than a millisecond apart.
const LANDINGS_TRIED: usize = 8;

/// Timeout for an operation's next entry. Garbage collection can be slow.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(20);

/// The role of each member in a test case.
pub struct Cast {
    leader: String,
    initiator: String,
    /// The member that reports events. It is never killed.
    pub observer: String,
}

impl Cast {
    /// Assigns roles according to the current leader.
    pub fn of(cluster: &Cluster) -> Self {
        let leader = cluster.leader();
        let mut followers = cluster.member_names().into_iter().filter(|name| *name != leader);
        let mut next = || followers.next().expect("three members");
        let (initiator, observer) = (next(), next());
        Self { leader, initiator, observer }
    }

    /// The node name of a victim.
    pub fn victim(&self, victim: Victim, worker: &str) -> String {
        match victim {
            Victim::Leader => self.leader.clone(),
            Victim::Initiator => self.initiator.clone(),
            Victim::Worker => worker.to_owned(),
        }
    }

    /// A command runner that tries the initiator first.
    pub fn operator(&self, cluster: &Cluster) -> Sdm {
        cluster.sdm_at(&[&self.initiator, &self.observer, &self.leader])
    }
}

/// Where kills landed.
#[derive(Debug, Default)]
pub struct Kills {
    /// Cases in which the process was dead before the next entry came.
    pub landed: usize,
    /// Descriptions of the cases in which the kill never landed between the intended entries.
    pub missed: Vec<String>,
}

impl Kills {
    /// Merges two results.
    #[must_use]
    pub fn and(mut self, others: Self) -> Self {
        self.landed += others.landed;
        self.missed.extend(others.missed);
        self
    }
}

/// Runs the operation once undisturbed, then for each victim and each entry that `chosen` selects (0 is before the
/// first entry). Retries a case until the observer confirms that the victim died between that entry and the next.
/// Panics if an operation is left partly done.
pub fn kill_after_each_entry(
    cluster: &mut Cluster,
    world: &mut World,
    operation: &Operation,
    victims: &[Victim],
    chosen: impl Fn(usize) -> Vec<usize>,
) -> Kills {
    let unique = format!("k{}", world.number());
    let entries = count_entries(cluster, world, operation, &format!("{unique}-whole"));
    let chosen = chosen(entries);
    let mut kills = Kills::default();
    for victim in victims {
        for after in &chosen {
            let case = format!("{}: {victim:?} killed after entry {after} of {entries}", operation.name);
            let disk = format!("{unique}-{}-{after}", format!("{victim:?}").to_lowercase());
            // The second entry needs the worker's report, so pausing the worker guarantees that the kill lands.
            let held = *after == 1 && operation.waits;
            let landed = (0..LANDINGS_TRIED).any(|time| {
                eprintln!("---- {case}");
                // If the worker is the victim, prefer to kill it while it is working.
                let hold = held && (*victim != Victim::Worker || time + 1 == LANDINGS_TRIED);
                // Also pause the worker if the final deletion was too fast in earlier attempts.
                let hold = hold || (after + 1 == entries && time >= LANDINGS_TRIED / 2);
                kill_once(cluster, world, operation, (*victim, hold), *after, &format!("{disk}-{time}"))
            });
            kills.landed += usize::from(landed);
            if !landed {
                kills.missed.push(case);
            }
        }
    }
    kills
}

/// How many cases `kill_after_each_entry` has for all entries: the operation is run once undisturbed.
pub fn count_cases(cluster: &Cluster, world: &mut World, operation: &Operation) -> usize {
    let disk = format!("n{}", world.number());
    VICTIMS.len() * (count_entries(cluster, world, operation, &disk) + 1)
}

/// Entries of an undisturbed run, to the last one of the garbage that it leaves.
fn count_entries(cluster: &Cluster, world: &mut World, operation: &Operation, disk: &str) -> usize {
    world.prepare(operation, disk);
    world.check();
    let mut entries = Entries::of(cluster, &cluster.leader());
    let line = (operation.line)(world, disk);
    world.sdm.done(&line.iter().map(String::as_str).collect::<Vec<_>>());
    let own = operation.is_taken_back().then(|| entries.until_now());
    (operation.done)(world, disk);
    world.check();
    own.unwrap_or_else(|| entries.until_now())
}

/// Returns whether the victim died between entry `after` and the next. With `hold`, the worker is paused from the
/// previous entry on.
fn kill_once(
    cluster: &mut Cluster,
    world: &mut World,
    operation: &Operation,
    (victim, hold): (Victim, bool),
    after: usize,
    disk: &str,
) -> bool {
    world.prepare(operation, disk);
    world.settle();
    let cast = Cast::of(cluster);
    let victim = cast.victim(victim, world.host);
    let (line, id) = ((operation.line)(world, disk), request_id(&world.sdm));
    let mut argv: Vec<&str> = line.iter().map(String::as_str).collect();
    argv.extend(["--request-id", &id]);
    let mut entries = Entries::of(cluster, &cast.observer);
    let operator = cast.operator(cluster);
    if after == 0 {
        cluster.kill(&victim);
    }
    let stop_worker = || Stopped::new(vec![cluster.pid(world.host)]);
    let mut stopped = (hold && after == 1).then(stop_worker);
    let command = operator.start(&argv);
    if hold && after > 1 {
        entries.await_entry(after - 1);
        stopped = Some(stop_worker());
    }
    let mut dead_at = 0;
    if after > 0 {
        entries.await_entry(after);
        cluster.kill(&victim);
        // Count after the process has exited, which gives an upper bound.
        dead_at = entries.so_far();
    }
    drop(stopped);
    cluster.start_node(&victim);
    let finished = command.finish();
    cluster.await_members(3);
    cluster.await_worker(world.host);
    let phase = outcome(world, &id);
    match phase.as_str() {
        "committed" => {
            assert_eq!(finished.code, 0, "it was committed: {finished:?}");
            (operation.done)(world, disk);
        }
        // The operation had no effect, so the command must not have reported success.
        _ => assert!(finished.code != 0, "it was {phase}: {finished:?}"),
    }
    for domain in world.domain_names() {
        cluster.await_reach(&domain, &[world.host]);
    }
    world.check();
    nothing_is_open(&world.sdm);
    eprintln!("     {phase}; the log was at entry {dead_at} of the operation when {victim} was dead");
    dead_at == after
}

/// How the transaction ended; "unknown" when there is none.
fn outcome(world: &World, id: &str) -> String {
    until("the transaction has ended", || {
        let shown = world.sdm.run(&["txn", "show", id]);
        if shown.code == 3 {
            return Ok("unknown".to_owned());
        }
        let txn = shown.result();
        let phase = text_of(&txn, "phase").to_owned();
        let ended = ["committed", "aborted", "refused"].contains(&phase.as_str());
        if ended { Ok(phase) } else { Err(txn.to_string()) }
    })
}

/// The log entries that affect disks and their storage, as reported by one member.
pub struct Entries {
    runtime: tokio::runtime::Runtime,
    stream: tonic::Streaming<v1::WatchEventsResponse>,
    seen: Vec<u64>,
}

impl Entries {
    /// Starts following new entries.
    pub fn of(cluster: &Cluster, member: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime starts");
        let endpoint = format!("http://{}", cluster.address_of(member));
        let stream = runtime.block_on(async {
            let channel = tonic::transport::Endpoint::new(endpoint).expect("an address").connect_lazy();
            let mut client = EventServiceClient::new(channel);
            let once = v1::WatchEventsRequest { since_index: None, once: true, ..Default::default() };
            let mut past = client.watch_events(once).await.expect("events are streamed").into_inner();
            let mut now = 0;
            while let Some(response) = past.message().await.expect("events are streamed") {
                now = response.index;
            }
            let request = v1::WatchEventsRequest { since_index: Some(now), once: false, ..Default::default() };
            client.watch_events(request).await.expect("events are streamed").into_inner()
        });
        Self { runtime, stream, seen: Vec::new() }
    }

    /// Waits for `number` entries. The operation may end earlier.
    pub fn await_entry(&mut self, number: usize) {
        let deadline = Instant::now() + ENTRY_TIMEOUT;
        while self.seen.len() < number && self.next(deadline) {}
    }

    /// Number of entries received so far.
    fn so_far(&mut self) -> usize {
        while self.next(Instant::now() + Duration::from_millis(5)) {}
        self.seen.len()
    }

    /// Number of entries after reading all pending events.
    fn until_now(&mut self) -> usize {
        while self.next(Instant::now() + Duration::from_millis(500)) {}
        self.seen.len()
    }

    /// Reads the next event. Returns false if none arrives by the deadline.
    fn next(&mut self, deadline: Instant) -> bool {
        let response = self.runtime.block_on(async {
            let wait = deadline.saturating_duration_since(Instant::now());
            tokio::time::timeout(wait, self.stream.message()).await
        });
        let Ok(Ok(Some(response))) = response else { return false };
        for event in response.events {
            let ours = ["txn-", "attempt-", "disk-", "placement-", "garbage-", "domain-", "attachment-"];
            if ours.iter().any(|kind| event.kind.starts_with(kind)) && self.seen.last() != Some(&event.index) {
                self.seen.push(event.index);
            }
        }
        true
    }
}
