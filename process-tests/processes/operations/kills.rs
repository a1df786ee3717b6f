//! Kills a process between the log entries of an operation. Each run sends SIGKILL to the leader, the member that
//! received the command, or the worker after one entry, and restarts it. The operation must then be complete or have no
//! effect, with no leftover files and no open transaction.

use super::Operation;
use super::World;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::event_service_client::EventServiceClient;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::Stopped;
use sdm_test_processes::until;
use std::collections::BTreeSet;
use std::time::Duration;
use std::time::Instant;
use tonic::transport::Channel;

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

/// One kill.
#[derive(Clone, Copy)]
pub struct Case {
    pub operation: &'static Operation,
    pub victim: Victim,
    /// The entry after which the victim is killed. 0 is before the first one.
    pub after: usize,
    /// The entries of an undisturbed run, if they were counted.
    pub entries: Option<usize>,
}

impl Kills {
    /// Repeats a case until the observer confirms that the victim died between its entry and the next, and records the
    /// result. Panics if the operation is left partly done.
    pub fn run(&mut self, cluster: &mut Cluster, world: &mut World, case: Case) {
        let Case { operation, victim, after, mut entries } = case;
        let description = format!("{}: {victim:?} killed after entry {after}", operation.name);
        for attempt in 1..=LANDINGS_TRIED {
            let is_late = attempt > LANDINGS_TRIED / 2;
            let hold = if after == 1 && operation.waits {
                // The second entry needs the worker's report, so pausing the worker guarantees that the kill lands. If
                // the worker is the victim, prefer to kill it while it is working.
                victim != Victim::Worker || is_late
            } else if is_late {
                // Also pause the worker if the final deletion was too fast in earlier attempts.
                after + 1 == *entries.get_or_insert_with(|| count_entries(cluster, world, operation))
            } else {
                false
            };
            eprintln!("---- {description}");
            let disk = format!("k{}", world.number());
            if kill_once(cluster, world, operation, (victim, hold), after, &disk) {
                self.landed += 1;
                return;
            }
        }
        self.missed.push(description);
    }
}

/// Runs the operation undisturbed, and counts its entries up to the last one of the garbage that it leaves.
pub fn count_entries(cluster: &Cluster, world: &mut World, operation: &Operation) -> usize {
    eprintln!("---- {}: undisturbed", operation.name);
    let disk = &format!("n{}", world.number());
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
    client: EventServiceClient<Channel>,
    /// The log index after which entries count.
    start: u64,
    stream: tonic::Streaming<v1::WatchEventsResponse>,
    seen: BTreeSet<u64>,
}

impl Entries {
    /// Starts following new entries.
    pub fn of(cluster: &Cluster, member: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime starts");
        let endpoint = format!("http://{}", cluster.address_of(member));
        let (client, start, stream) = runtime.block_on(async {
            let channel = tonic::transport::Endpoint::new(endpoint).expect("an address").connect_lazy();
            let mut client = EventServiceClient::new(channel);
            let once = v1::WatchEventsRequest { once: true, limit: 1, ..Default::default() };
            let mut past = client.watch_events(once).await.expect("events are streamed").into_inner();
            let mut start = 0;
            while let Some(response) = past.message().await.expect("events are streamed") {
                start = response.index;
            }
            let request = v1::WatchEventsRequest { since_index: Some(start), once: false, ..Default::default() };
            let stream = client.watch_events(request).await.expect("events are streamed").into_inner();
            (client, start, stream)
        });
        Self { runtime, client, start, stream, seen: BTreeSet::new() }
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

    /// Number of entries that are committed now.
    fn until_now(&mut self) -> usize {
        let once = v1::WatchEventsRequest { since_index: Some(self.start), once: true, ..Default::default() };
        self.runtime.block_on(async {
            let mut past = self.client.watch_events(once).await.expect("events are streamed").into_inner();
            while let Some(response) = past.message().await.expect("events are streamed") {
                self.seen.extend(storage_entries(&response));
            }
        });
        self.seen.len()
    }

    /// Reads the next event. Returns false if none arrives by the deadline.
    fn next(&mut self, deadline: Instant) -> bool {
        let response = self.runtime.block_on(async {
            let wait = deadline.saturating_duration_since(Instant::now());
            tokio::time::timeout(wait, self.stream.message()).await
        });
        let Ok(Ok(Some(response))) = response else { return false };
        self.seen.extend(storage_entries(&response));
        true
    }
}

/// The log indexes of the events that affect disks and their storage.
fn storage_entries(response: &v1::WatchEventsResponse) -> impl Iterator<Item = u64> {
    const KINDS: [&str; 7] = ["txn-", "attempt-", "disk-", "placement-", "garbage-", "domain-", "attachment-"];
    let events = response.events.iter().filter(|event| KINDS.iter().any(|kind| event.kind.starts_with(kind)));
    events.map(|event| event.index)
}
