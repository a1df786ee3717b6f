//! Runs one seed in its own process: builds the hosts, steps them, drives the phases and the nemesis, and prints a
//! report. Nothing here waits for real time.

use super::clients;
use super::clients::Expectations;
use super::clients::drill;
use super::clients::membership_client;
use super::clients::operator;
use super::clients::restore;
use super::hosts;
use super::hosts::copies::HostCopies;
use super::invariants::deletions;
use super::invariants::log_probe;
use super::invariants::log_probe::LogProbe;
use super::invariants::lun_writes;
use super::invariants::observer;
use super::nemesis::Nemesis;
use super::plan::Plan;
use super::plan::Planted;
use super::plan::Workload;
use super::shared::Phase;
use super::shared::Shared;
use super::storage::nfs::Nfs;
use crate::checkers;
use crate::harness::libc_overrides::Simulated;
use crate::history::Guarantee;
use anyhow::Result;
use serde_json::json;
use std::fs::File;
use std::hash::Hash;
use std::hash::Hasher;
use std::io::LineWriter;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tracing_subscriber::Layer;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use turmoil::Sim;

/// The resolution of links and timers. An idle run spends half its time in empty steps; at 2 ms a seed takes a third
/// longer.
const TICK: Duration = Duration::from_millis(4);

/// The segments that a simulated socket buffers, and its accept backlog. turmoil panics if the backlog overflows.
const SOCKET_CAPACITY: usize = 65_536;

/// Debug builds of the services need a deep stack.
const STACK_BYTES: usize = 64 << 20;

/// How long clients may take to finish after the faults end.
const FINISH_TIME: Duration = Duration::from_secs(240);

const RUN_TIME: Duration = Duration::from_secs(1_200);

/// The step limit of the linearizability search, per lock or disk. A typical run needs a few thousand.
const ORDER_STEPS: u64 = 300_000;

static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[derive(Clone, Debug)]
pub struct SeedRun {
    pub seed: u64,
    pub workload: Workload,
    pub planted: Option<Planted>,
    /// The directory for the history and log, created if missing.
    pub trace: Option<std::path::PathBuf>,
    /// A log filter, as in `RUST_LOG`.
    pub log: String,
}

struct SimTime;

impl tracing_subscriber::fmt::time::FormatTime for SimTime {
    fn format_time(&self, writer: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        write!(writer, "{:>10.3}", turmoil::sim_elapsed().unwrap_or_default().as_secs_f64())
    }
}

impl SeedRun {
    /// Runs the seed, prints the report as one line of JSON, and exits the process.
    pub fn run(&self) -> Result<ExitCode> {
        if let Some(planted) = self.planted {
            planted.plant()?;
        }
        self.listen()?;
        std::panic::set_hook(Box::new(|panic| {
            PANICS.lock().unwrap_or_else(PoisonError::into_inner).push(panic.to_string());
        }));
        let simulated = Simulated::begin(self.seed);
        // Use a fresh thread, because the standard library and rand cache their first random seed per thread.
        let run = self.clone();
        let running = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || run.simulate(simulated))?;
        running.join().unwrap_or_else(|_| anyhow::bail!("the simulation panicked: {:?}", PANICS.lock()))
    }

    /// Installs the log probe and the log writer.
    fn listen(&self) -> Result<()> {
        let probe = LogProbe.with_filter(tracing_subscriber::filter::filter_fn(log_probe::listens_to));
        // The layers must be the same with and without a trace. Omitting one changes the run (observed, cause unknown),
        // and a failure would then not recur when it is traced.
        let (log, level): (Box<dyn Write + Send>, &str) = match &self.trace {
            None => (Box::new(std::io::sink()), "off"),
            Some(dir) => {
                std::fs::create_dir_all(dir)?;
                (Box::new(LineWriter::new(File::create(dir.join("log"))?)), &self.log)
            }
        };
        let layer = tracing_subscriber::fmt::layer().with_ansi(false).with_timer(SimTime).with_writer(Mutex::new(log));
        let written = layer.with_filter(tracing_subscriber::EnvFilter::new(level));
        tracing_subscriber::registry().with(written).with(probe).init();
        Ok(())
    }

    fn simulate(self, simulated: Simulated) -> Result<ExitCode> {
        let plan = Plan { planted: self.planted, ..Plan::draw(self.seed, self.workload) };
        let shared = Shared::new(plan.clone(), plan.client_hosts * clients::LOCK_CLIENTS);
        let expectations = Expectations::default();
        let mut sim = build(&plan);
        register(&mut sim, &shared, &expectations);
        shared.history.event("info", "nemesis", "plan", &self.seed.to_string(), json!(plan.describe()));
        drive(&mut sim, &shared);
        check_history(&shared);
        // Destructors are not part of the run.
        drop(simulated);
        if let Some(dir) = &self.trace {
            self.write_down(dir, &shared)?;
        }
        println!("{}", self.report(&shared, &sim));
        std::process::exit(i32::from(!shared.history.violations().is_empty()));
    }

    fn write_down(&self, dir: &Path, shared: &Shared) -> Result<()> {
        std::fs::write(dir.join("history.jsonl"), shared.history.events())?;
        std::fs::write(dir.join("storage"), shared.storage.journal.lines())?;
        let hashes: Vec<String> = shared.seen().hashes.iter().map(|(at, (hash, _))| format!("{at} {hash}\n")).collect();
        std::fs::write(dir.join("states"), hashes.concat())?;
        Ok(())
    }

    fn report(&self, shared: &Shared, sim: &Sim<'_>) -> serde_json::Value {
        let (changes, published, taken) = shared.storage.journal.counts();
        let mut coverage = shared.coverage().clone();
        coverage.add("storage-changes", changes);
        coverage.add("placements-published", published);
        coverage.add("placements-deleted", taken);
        coverage.add("pulled-between-workers", shared.storage.journal.sent());
        coverage.add("refcounts-repaired", shared.storage.journal.repairs());
        coverage.add("late-publications", shared.storage.journal.late());
        let habits = shared.storage.nfs.as_ref().map(Nfs::counts).unwrap_or_default();
        for (what, times) in log_probe::counts()
            .into_iter()
            .chain(habits)
            .chain(shared.sanlock.counts())
            .chain(shared.storage.lun_writes.counts())
        {
            coverage.add(what, times);
        }
        let counts = shared.history.record().counts;
        coverage.add("unknown-answers", counts.unknown);
        let violations: Vec<String> = shared.history.violations().iter().map(ToString::to_string).collect();
        json!({
            "seed": self.seed,
            "simulated_s": sim.elapsed().as_secs(),
            "operations": counts.acknowledged,
            "unknown": counts.unknown,
            "compared": counts.compared,
            "coverage": coverage.0,
            "violations": violations,
            "history": format!("{:016x}", digest(&shared.history.events())),
            "plan": shared.plan.describe(),
        })
    }
}

/// A hash that is the same in every process.
fn digest(history: &str) -> u64 {
    let mut hasher = std::hash::DefaultHasher::new();
    history.hash(&mut hasher);
    hasher.finish()
}

fn build(plan: &Plan) -> Sim<'static> {
    let mut builder = turmoil::Builder::new();
    builder
        .rng_seed(plan.seed)
        .tick_duration(TICK)
        .simulation_duration(RUN_TIME * 2)
        .min_message_latency(plan.latency.0)
        .max_message_latency(plan.latency.1)
        .tcp_capacity(SOCKET_CAPACITY)
        .enable_random_order();
    builder.build()
}

fn register(sim: &mut Sim<'static>, shared: &Arc<Shared>, expectations: &Expectations) {
    for name in shared.plan.member_names() {
        let (shared, host) = (shared.clone(), name.clone());
        sim.host(name.as_str(), move || hosts::member(host.clone(), shared.clone()));
    }
    for name in shared.plan.worker_names() {
        let (shared, host) = (shared.clone(), name.clone());
        sim.host(name.as_str(), move || hosts::worker(host.clone(), shared.clone()));
    }
    for (number, name) in shared.plan.client_names().into_iter().enumerate() {
        let (shared, host, expectations) = (shared.clone(), name.clone(), expectations.clone());
        sim.host(name.as_str(), move || clients::host(host.clone(), number, shared.clone(), expectations.clone()));
    }
    if shared.plan.has_drill() {
        let shared = shared.clone();
        sim.host(drill::NAME, move || drill::host(shared.clone()));
    }
    let changing = shared.clone();
    sim.host(membership_client::NAME, move || membership_client::host(changing.clone()));
    let (shared, expected_disks) = (shared.clone(), expectations.expected_disks.clone());
    sim.host(operator::NAME, move || operator::host(shared.clone(), expected_disks.clone()));
}

/// Runs the history checkers.
fn check_history(shared: &Shared) {
    let check_outcome = checkers::check_history(&shared.history.recorded(), ORDER_STEPS);
    for (guarantee, what) in check_outcome.broken {
        shared.violated(guarantee, what);
    }
    for what in &check_outcome.unknown {
        shared.history.event("info", "checker", "undecided", "", json!(what));
    }
    let mut coverage = shared.coverage();
    coverage.add("operations-in-order", u64::try_from(check_outcome.ordered).unwrap_or(u64::MAX));
    coverage.add("undecided", u64::try_from(check_outcome.unknown.len()).unwrap_or(u64::MAX));
}

fn drive(sim: &mut Sim<'static>, shared: &Arc<Shared>) {
    let mut nemesis = Nemesis::new(shared.clone());
    // The membership client and the operator count too.
    let client_hosts = shared.plan.client_hosts + 2;
    let mut began = (Phase::Forming, Duration::ZERO);
    loop {
        let phase = *shared.phase.borrow();
        if phase != began.0 {
            began = (phase, sim.elapsed());
            if phase == Phase::RolledBack {
                nemesis.roll_back(sim);
            }
            if phase == Phase::Lost {
                restore::lose_members(sim, shared);
            }
        }
        let since = sim.elapsed().saturating_sub(began.1);
        if phase == Phase::Working && shared.plan.copies_hosts_after().is_some_and(|time| since >= time) {
            shared.host_copies.get_or_init(|| HostCopies::take(shared));
        }
        match phase {
            Phase::Working if since >= shared.plan.work_time => {
                nemesis.heal(sim);
                shared.enter(Phase::Healing);
            }
            Phase::Healing if *shared.finished.borrow() == client_hosts && nemesis.is_idle() => {
                shared.enter(if shared.plan.has_drill() { Phase::Drilling } else { Phase::Checking });
            }
            Phase::Healing if since >= FINISH_TIME => {
                shared.violated(Guarantee::Serves, "the clients did not finish after the faults ended");
                return;
            }
            Phase::Over => return,
            _ => {}
        }
        nemesis.step(sim);
        if let Err(error) = sim.step() {
            shared.violated(Guarantee::Serves, format!("a host exited: {error}"));
            return;
        }
        let now_ns = u64::try_from(sim.elapsed().as_nanos()).unwrap_or(u64::MAX);
        shared.now_ns.store(now_ns, Ordering::Relaxed);
        for broken in shared.storage.journal.take_broken() {
            shared.violated(Guarantee::Fenced, broken);
        }
        observer::look(shared);
        deletions::check(shared);
        lun_writes::check(shared);
        for panic in PANICS.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            shared.violated(Guarantee::Serves, format!("a panic: {panic}"));
        }
        if sim.elapsed() >= RUN_TIME {
            shared.violated(Guarantee::Serves, format!("the run timed out in phase {phase:?}"));
            return;
        }
    }
}
