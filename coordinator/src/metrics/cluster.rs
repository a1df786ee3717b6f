//! Gauges of the replicated state. They come from indexes and from tables of open work, never from a scan of the disks.

use crate::present;
use crate::present::health::replicas::is_scheduled;
use crate::present::health::replicas::mirror_age_ms;
use crate::present::health::replicas::replica_age_ms;
use sdm_proto::wire::v1;
use sdm_server::metrics::Scrape;
use sdm_state::State;
use sdm_state::job_control::SpeedLimits;
use sdm_state::job_control::has_open_job;
use sdm_state::plan::shared_storage::leases;
use sdm_state::replicas::health;
use sdm_state::replicas::is_read_by_sync;
use sdm_state::runs;
use sdm_state::runs::Condition;
use sdm_state::shared_storage::lockspaces;
use sdm_state::space::DomainTotals;
use sdm_state::tables::replicas::Replica;
use sdm_state::tables::txn::Phase;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::time::Instant;

/// Rows with the value 0, so that a count is 0 rather than absent.
fn zeros<const N: usize>(states: [&str; N]) -> impl Iterator<Item = ([&str; 1], u64)> {
    states.into_iter().map(|state| ([state], 0))
}

fn age_seconds(since_ms: Option<u64>, now_ms: u64) -> f64 {
    since_ms.map_or(0.0, |since_ms| Duration::from_millis(now_ms.saturating_sub(since_ms)).as_secs_f64())
}

/// `now_ms` is the cluster clock.
pub(super) fn collect(scrape: &mut Scrape, state: &State, totals: &DomainTotals, now_ms: u64) {
    scrape.gauge("sdm_feature_level", "The cluster's feature level", u64::from(state.meta.feature_level));
    for (name, help, value) in [
        ("sdm_disks", "Disks and templates", state.disks.len()),
        ("sdm_volumes", "Volumes", state.volumes.len()),
        ("sdm_volumes_illegal", "Volumes that must not be used", state.illegal_volumes()),
        ("sdm_attachments", "Attachments of disks to hosts", state.attachments.len()),
        ("sdm_vms", "Running VMs that use disks of the cluster", state.runs.len()),
        ("sdm_sessions", "Sessions of clients and workers", state.sessions.len()),
    ] {
        scrape.gauge(name, help, value);
    }
    guests(scrape, state);
    replicas(scrape, state);
    workers(scrape, state);
    sanlock(scrape, state);
    locks(scrape, state, now_ms);
    transactions(scrape, state, now_ms);
    domains(scrape, state, totals, now_ms);
}

fn guests(scrape: &mut Scrape, state: &State) {
    let found = state.runs.values().filter_map(|run| runs::condition(state, run)).map(|condition| (condition, 1_u64));
    let counted = Condition::ALL.into_iter().map(|condition| (condition, 0)).chain(found);
    let rows = counted.map(|(condition, count)| ([condition.state(), condition.reason()], count));
    scrape.gauges("sdm_vms_halted", "VMs whose guest is or may be paused or frozen", ["state", "reason"], rows);
    let interrupted = state.definitions.values().filter(|row| row.interruption.is_some()).count();
    scrape.gauge("sdm_vms_interrupted", "VMs that went down with their host and await an operator", interrupted);
}

fn replicas(scrape: &mut Scrape, state: &State) {
    let mut each = |name: &str, help: &str, value: fn(&State, &Replica) -> Option<u64>| {
        let rows = state.replicas.values().filter(|row| !row.is_removed);
        scrape.gauges(name, help, ["replica"], rows.filter_map(|row| Some(([row.name.as_str()], value(state, row)?))));
    };
    each(
        "sdm_replica_age_seconds",
        "The age of its newest sound point, or of the replica if it has none",
        |state, row| Some(replica_age_ms(state, row) / 1000),
    );
    each("sdm_replica_interval_seconds", "The time between its scheduled syncs", |state, row| {
        is_scheduled(state, row).then_some(row.policy.every_s)
    });
    each("sdm_replica_mirror_age_seconds", "The time since a mirror last copied all its points", |_, row| {
        Some(mirror_age_ms(row)? / 1000)
    });
    each("sdm_replica_points", "Its restore points", |_, row| Some(row.points.len() as u64));
    each("sdm_replica_damaged_files", "Its files that are damaged or suspect", |state, row| {
        Some(health::unsound_files(state, row).count() as u64)
    });
}

fn workers(scrape: &mut Scrape, state: &State) {
    let counted = state.workers.values().map(|worker| ([present::worker_state(worker)], 1));
    scrape.gauges("sdm_workers", "Workers", ["state"], zeros(["live", "draining", "lost"]).chain(counted));
    let each = state.workers.values().map(|row| ([row.identity.name.as_str(), present::worker_state(row)], 1_u64));
    scrape.gauges("sdm_worker_state", "The current state of each worker", ["worker", "state"], each);
    let live = || state.workers.values().filter(|row| row.is_live() && row.max_jobs > 0);
    let slots = live().map(|row| ([row.identity.name.as_str()], u64::from(row.max_jobs)));
    scrape.gauges("sdm_worker_max_jobs", "The job slots of each live worker", ["worker"], slots);
    let held = live().map(|row| ([row.identity.name.as_str()], state.started_jobs(row.identity.id) as u64));
    scrape.gauges("sdm_worker_started_jobs", "The jobs that hold a slot of each live worker", ["worker"], held);
}

fn sanlock(scrape: &mut Scrape, state: &State) {
    let hosts = lockspaces::lockspaces(state).into_iter().flat_map(|lockspace| {
        lockspaces::joiners(state, lockspace).map(move |worker| match worker.joined(lockspace.domain) {
            Some(host) if host.watchdog => (["joined"], 1_u64),
            Some(_) => (["no_watchdog"], 1),
            None if worker.join_error(lockspace.domain).is_some() => (["failed"], 1),
            None => (["joining"], 1),
        })
    });
    let hosts = zeros(["joined", "no_watchdog", "joining", "failed"]).chain(hosts);
    scrape.gauges("sdm_sanlock_hosts", "Live workers in lockspaces, once for each lockspace", ["state"], hosts);
    let all = leases::holders(state).count() as u64;
    let lost = leases::lost_holders(state).count() as u64;
    let held = [(["live"], all - lost), (["lost"], lost)];
    scrape.gauges("sdm_sanlock_leases", "Storage leases, by the state of their worker", ["state"], held);
}

fn locks(scrape: &mut Scrape, state: &State, now_ms: u64) {
    let waiting = state.locks.len() - state.locks_held();
    scrape.gauge("sdm_locks_held", "Lock sets that are held", state.locks_held());
    scrape.gauge("sdm_locks_waiting", "Lock sets that are waiting", waiting);
    // The table is in the order of the requests.
    let oldest = (waiting > 0).then(|| state.locks.values().find(|lock| lock.granted.is_none())).flatten();
    let wait = age_seconds(oldest.map(|lock| lock.requested_ms), now_ms);
    scrape.gauge("sdm_lock_oldest_wait_seconds", "How long the oldest waiting lock set has waited", wait);
}

fn transactions(scrape: &mut Scrape, state: &State, now_ms: u64) {
    let open = state.open_txns_from(0).map(|txn| ([txn.phase_name()], 1));
    let open = zeros(["waiting", "running", "fencing"]).chain(open);
    scrape.gauges("sdm_transactions_open", "Open transactions", ["state"], open);
    // A job may rightly take hours. The age counts from the grant, because a transaction may wait as long behind one.
    let short = state
        .open_txns_from(0)
        .filter(|txn| txn.phase == Phase::Running && txn.job_id().is_none() && !txn.awaits_replica());
    let granted =
        short.map(|txn| txn.lock.and_then(|id| state.locks.get(&id)?.granted).map_or(txn.began_ms, |at| at.at_ms));
    let help = "How long the oldest transaction without a job has been running";
    scrape.gauge("sdm_transaction_oldest_running_seconds", help, age_seconds(granted.min(), now_ms));

    let speed_limits = SpeedLimits::new(state);
    let jobs = state.open_txns_from(0).filter(|txn| has_open_job(state, txn) && txn.task().is_none());
    let jobs: Vec<v1::Job> = jobs.map(|txn| present::job(state, txn, speed_limits.of(txn), None)).collect();
    let counted = jobs.iter().map(|job| ([&*job.state], 1));
    scrape.gauges(
        "sdm_jobs",
        "Open jobs",
        ["state"],
        zeros(["running", "queued", "paused", "unassigned"]).chain(counted),
    );
    let remaining = jobs.iter().map(|job| job.total_bytes.saturating_sub(job.checkpoint_bytes));
    let help = "The estimated bytes that open jobs have not copied and synced yet";
    scrape.gauge("sdm_job_remaining_bytes", help, remaining.fold(0, u64::saturating_add));
}

fn domains(scrape: &mut Scrape, state: &State, totals: &DomainTotals, now_ms: u64) {
    let domains: Vec<_> = state.domains.values().map(|row| present::domain(state, row, totals, now_ms)).collect();
    let states = domains.iter().map(|domain| ([&*domain.name, &*domain.id, &*domain.state], 1_u64));
    scrape.gauges("sdm_domain_state", "The current state of each domain", ["domain", "domain_id", "state"], states);
    let mut each = |name: &str, help: &str, value: fn(&v1::Domain) -> Option<u64>| {
        scrape.gauges(name, help, ["domain"], domains.iter().filter_map(|row| Some(([&*row.name], value(row)?))));
    };
    each("sdm_domain_workers", "Live workers that reach the domain", |row| Some(row.workers.len() as u64));
    each("sdm_domain_disks", "Disks and templates in the domain", |row| Some(row.disks));
    // The space of a file domain is unknown while no worker reaches the domain.
    each("sdm_domain_size_bytes", "The size of its file system or of its extents", |row| {
        (row.total_bytes > 0).then_some(row.total_bytes)
    });
    each("sdm_domain_free_bytes", "Free space on its file system or in its extents", v1::Domain::known_free_bytes);
    each("sdm_domain_reserved_bytes", "Space that jobs have reserved and not written", |row| Some(row.reserved_bytes));
    each("sdm_domain_provisioned_bytes", "The virtual sizes of its disks", |row| Some(row.provisioned_bytes));
    each("sdm_domain_allocated_bytes", "The space that its disks take", |row| Some(row.allocated_bytes));
    each("sdm_domain_blocked_bytes", "Garbage in a block domain that a host may still use", |row| {
        row.block.as_ref().map(|block| block.blocked_bytes)
    });
    each("sdm_domain_reserve_bytes", "Space of a block domain from which hosts extend thin disks", |row| {
        row.block.as_ref().map(|block| block.reserve_bytes)
    });
    each("sdm_domain_lowest_reserve_bytes", "The least full reserve of a host that has thin guests", |row| {
        row.block.as_ref()?.reserves.first().filter(|reserve| reserve.target_bytes > 0).map(|reserve| reserve.bytes)
    });
    each("sdm_domain_volume_slots", "The most volumes of a block domain", |row| {
        row.block.as_ref().map(|block| block.volume_slots.into())
    });
    each("sdm_domain_free_volume_slots", "How many more volumes a block domain can hold", |row| {
        row.block.as_ref().filter(|block| block.mapped).map(|block| block.free_volume_slots.into())
    });
}

/// The most garbage rows that every scrape reads. The trash can hold as many rows as the catalog.
const SMALL_GARBAGE_ROWS: usize = 2_000;

/// How long the sums of a larger table are reused.
const GARBAGE_SUMS_AGE_MAX: Duration = Duration::from_secs(60);

/// The last sums of the garbage table.
#[derive(Debug, Default)]
pub(super) struct GarbageSums(Mutex<Option<Sums>>);

#[derive(Debug)]
struct Sums {
    taken: Instant,
    /// Rows and bytes by state.
    states: BTreeMap<&'static str, (u64, u64)>,
    oldest_due_ms: Option<u64>,
}

impl Sums {
    fn of(state: &State) -> Self {
        let mut states =
            BTreeMap::from(["waiting", "trash", "held", "due", "blocked", "deleting"].map(|word| (word, (0, 0_u64))));
        for row in state.garbage.values() {
            let (rows, bytes) = states.entry(present::garbage_state(state, row)).or_default();
            *rows += 1;
            *bytes = bytes.saturating_add(row.bytes);
        }
        let collectable = state.garbage.values().filter(|row| row.held.is_none() && !is_read_by_sync(state, row));
        Self { taken: Instant::now(), states, oldest_due_ms: collectable.map(|row| row.due_ms).min() }
    }
}

impl GarbageSums {
    pub fn collect(&self, scrape: &mut Scrape, state: &State) {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|sums| state.garbage.len() <= SMALL_GARBAGE_ROWS || sums.taken.elapsed() > GARBAGE_SUMS_AGE_MAX);
        let sums = last.get_or_insert_with(|| Sums::of(state));
        let rows = sums.states.iter().map(|(word, (rows, _))| ([*word], *rows));
        scrape.gauges("sdm_garbage_items", "Garbage, including the trash", ["state"], rows);
        let bytes = sums.states.iter().map(|(word, (_, bytes))| ([*word], *bytes));
        scrape.gauges("sdm_garbage_bytes", "The space that collecting the garbage would free", ["state"], bytes);
        let help = "How long the oldest garbage that is neither held nor kept for a sync has been due";
        scrape.gauge("sdm_garbage_overdue_seconds", help, age_seconds(sums.oldest_due_ms, state.meta.clock_ms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    fn lines(sample: &Sample) -> Vec<String> {
        let mut scrape = Scrape::default();
        let state = &sample.state;
        collect(&mut scrape, state, &sdm_state::space::domain_totals(state), state.meta.clock_ms);
        GarbageSums::default().collect(&mut scrape, state);
        scrape.text().lines().map(str::to_owned).collect()
    }

    #[track_caller]
    fn assert_has(sample: &Sample, line: &str) {
        assert!(lines(sample).iter().any(|found| found == line), "{line} is not in {:#?}", lines(sample));
    }

    #[test]
    fn checkpoint_lowers_remaining_and_reserved_bytes() {
        let mut sample = Sample::with_disk();
        sample.begin_move("web-01", "nfs2");
        assert_has(&sample, "sdm_jobs{state=\"running\"} 1");
        assert_has(&sample, "sdm_job_remaining_bytes 1048576");
        sample.checkpoint(1 << 19);
        assert_has(&sample, "sdm_job_remaining_bytes 524288");
        assert_has(&sample, "sdm_domain_reserved_bytes{domain=\"nfs2\"} 524288");
    }

    #[test]
    fn unreachable_domain_has_no_space_and_keeps_its_garbage() {
        let mut sample = Sample::with_disk();
        sample.delete("web-01");
        sample.lose("a");
        assert_has(&sample, "sdm_garbage_bytes{state=\"due\"} 1048576");
        assert!(!lines(&sample).iter().any(|line| line.starts_with("sdm_domain_free_bytes")));
    }

    #[test]
    fn block_domain_has_space_slots_and_blocked_bytes_without_a_worker() {
        let mut sample = Sample::with_block_domain();
        sample.leave_blocked_garbage();
        sample.lose("a");
        assert_has(&sample, "sdm_domain_free_bytes{domain=\"san1\"} 415236096");
        assert_has(&sample, "sdm_domain_blocked_bytes{domain=\"san1\"} 4194304");
        assert_has(&sample, "sdm_domain_free_volume_slots{domain=\"san1\"} 19");
        assert_has(&sample, "sdm_garbage_bytes{state=\"blocked\"} 4194304");
    }
}
