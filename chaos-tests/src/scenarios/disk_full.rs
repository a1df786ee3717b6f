//! Fills the disk of one member under load, then the disks of all. A member with a full disk must exit with advice
//! while the others keep serving, must not panic when restarted on that disk, and must rejoin without data loss once
//! there is space.

use crate::checkers;
use crate::harness::RUN_NAME;
use crate::harness::cluster::Cluster;
use crate::harness::cluster::ClusterConfig;
use crate::harness::cluster::Node;
use crate::harness::loop_fs::FsKind;
use crate::harness::program::Program;
use crate::harness::requirements;
use crate::history::Guarantee;
use crate::history::History;
use crate::verify;
use crate::verify::evidence;
use crate::workload::load::Load;
use crate::workload::load::LoadConfig;
use anyhow::Result;
use sdm_test_processes::Scratch;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::time::Instant;
use tokio::runtime::Runtime;

/// The size of a member's file system, unless its mkfs needs more.
const FS_BYTES: u64 = 192 << 20;

/// How long a member may keep writing into space that its log has already allocated.
const STOP_TIME: Duration = Duration::from_secs(120);

/// Operations before the first disk is filled.
const WARM_UP: u64 = 4_000;

/// Operations that the other members must acknowledge while one is down.
const GO_ON: u64 = 200;

/// The advice that a member's log must contain when it exits on a full disk.
const ADVICE: &str = "free space";

#[derive(Clone, Debug)]
pub struct DiskFull {
    /// One cluster is tested on each of these file systems.
    pub kinds: Vec<FsKind>,
    pub seed: u64,
    pub program: Program,
    pub base: PathBuf,
}

impl DiskFull {
    pub fn run(&self) -> Result<ExitCode> {
        let run = Scratch::create_in(&self.base, RUN_NAME)?;
        if let Some(why) = requirements::missing(&run, &self.kinds) {
            return Ok(requirements::skipped("disk-full", &why));
        }
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        for kind in &self.kinds {
            let config =
                ClusterConfig { members: 3, fs: *kind, bytes: FS_BYTES, worker: false, program: self.program.clone() };
            let mut cluster = Cluster::start(&run, &kind.to_string(), &config)?;
            let begun = History::new(0);
            verify::await_agreement(&mut cluster, &runtime, &begun, &mut [false; 3]);
            anyhow::ensure!(begun.violations().is_empty(), "the cluster did not start: {:?}", begun.violations());
            let load = LoadConfig { lock_clients: 24, txn_clients: 4, noop_clients: 0, read_clients: 2, disk: None };
            let load = runtime.block_on(async { Load::start(&cluster.addresses(), load, self.seed) })?;
            wait_for_operations(load.history(), WARM_UP);
            let mut report = Run { kind: *kind, cluster: &mut cluster, load: &load, runtime: &runtime };
            report.one_member()?;
            if load.history().violations().is_empty() {
                report.all_members()?;
            }
            let counts = load.history().record().counts;
            let violations = load.history().violations();
            for violation in &violations {
                eprintln!("BROKEN {violation}");
            }
            let is_decided = checkers::is_decided(counts.undecided, counts.chunks);
            let verdict = match (violations.is_empty(), is_decided) {
                (false, _) => "BROKEN",
                (true, false) => "UNDECIDED",
                (true, true) => "PASSED",
            };
            println!(
                "disk-full: {verdict}: {kind}: {} operations acknowledged, {} unknown, {} compared, {} undecided, {} violations, seed {}",
                counts.acknowledged,
                counts.unknown,
                counts.compared,
                counts.undecided,
                violations.len(),
                self.seed
            );
            if !violations.is_empty() {
                let history = load.history().clone();
                drop(load);
                let dir = evidence::keep(&run, &mut cluster, &history, &format!("{violations:#?}"))?;
                println!("evidence in {}", dir.display());
                return Ok(ExitCode::FAILURE);
            }
            if !is_decided {
                return Ok(ExitCode::FAILURE);
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

struct Run<'a> {
    kind: FsKind,
    cluster: &'a mut Cluster,
    load: &'a Load,
    runtime: &'a Runtime,
}

impl Run<'_> {
    fn one_member(&mut self) -> Result<()> {
        let history = self.load.history().clone();
        let Some(node) = self.cluster.nodes.get_mut(1) else { return Ok(()) };
        node.fill_disk()?;
        let begun = Instant::now();
        if !exits_with_advice(node, &history) {
            return Ok(());
        }
        println!(
            "{}: {} stopped {:.1} s after its disk was full",
            self.kind,
            node.name(),
            begun.elapsed().as_secs_f64()
        );
        self.others_go_on(&history);
        let Some(node) = self.cluster.nodes.get_mut(1) else { return Ok(()) };
        // On a full disk it may exit again or serve from its existing data, but it must not panic.
        node.start()?;
        let ended = node.process().and_then(|process| process.wait_for_exit(Duration::from_secs(5)));
        if let Some(output) = node.panicked() {
            history.violated(Guarantee::Opens, format!("started on a full disk: {output}"));
        }
        let output = node.process().map(|process| process.log_tail(3)).unwrap_or_default();
        println!(
            "{}: restarted on the full disk, the member {}",
            self.kind,
            match ended {
                Some(status) => format!("exited ({status}): {output}"),
                None => "keeps running".to_owned(),
            }
        );
        node.free_disk()?;
        node.kill();
        node.start()?;
        self.settle(&[1]);
        Ok(())
    }

    fn all_members(&mut self) -> Result<()> {
        let history = self.load.history().clone();
        for node in &mut self.cluster.nodes {
            node.fill_disk()?;
        }
        // Once two members have stopped, the third has no quorum and writes nothing.
        let begun = Instant::now();
        let mut stopped = 0;
        while stopped < 2 && begun.elapsed() < STOP_TIME {
            std::thread::sleep(Duration::from_millis(50));
            let ended = |node: &mut Node| node.process().is_some_and(|process| process.exit_status().is_some());
            stopped = self.cluster.nodes.iter_mut().filter_map(|node| ended(node).then_some(())).count();
        }
        println!("{}: {stopped} members stopped within {:.1} s", self.kind, begun.elapsed().as_secs_f64());
        if stopped < 2 {
            history.violated(Guarantee::Opens, "the members kept running although all their disks are full");
        }
        let mut restarted = Vec::new();
        for (number, node) in self.cluster.nodes.iter_mut().enumerate() {
            if node.process().is_some_and(|process| process.exit_status().is_some()) {
                exits_with_advice(node, &history);
                restarted.push(number);
            }
            node.free_disk()?;
        }
        for number in &restarted {
            if let Some(node) = self.cluster.nodes.get_mut(*number) {
                node.start()?;
            }
        }
        self.settle(&restarted);
        Ok(())
    }

    fn others_go_on(&self, history: &History) {
        if !wait_for_operations(history, GO_ON) {
            history.violated(Guarantee::Serves, "the cluster stopped serving when one member's disk was full");
        }
    }

    fn settle(&mut self, restarted: &[usize]) {
        let history = self.load.history().clone();
        let mut opened: Vec<bool> = (0..self.cluster.nodes.len()).map(|number| !restarted.contains(&number)).collect();
        if !verify::await_service(self.cluster, self.runtime, &history, &mut opened) {
            return;
        }
        let _held = self.runtime.block_on(self.load.pause());
        if verify::await_agreement(self.cluster, self.runtime, &history, &mut opened).is_some() {
            self.runtime.block_on(verify::compare(self.load));
        }
    }
}

/// Waits until the clients have completed this many more operations. Returns false on timeout.
fn wait_for_operations(history: &History, operations: u64) -> bool {
    let before = history.record().counts.acknowledged;
    let begun = Instant::now();
    while history.record().counts.acknowledged < before + operations {
        if begun.elapsed() > STOP_TIME {
            return false;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    true
}

/// Waits for a member with a full disk to exit, and checks its output. Returns whether it exited.
pub fn exits_with_advice(node: &mut Node, history: &History) -> bool {
    let name = node.name().to_owned();
    let panicked = node.panicked();
    let Some(process) = node.process() else { return false };
    let Some(status) = process.wait_for_exit(STOP_TIME) else {
        history.violated(Guarantee::Opens, format!("{name} kept running although its disk is full"));
        return false;
    };
    let output = process.output();
    if status.success() || !output.contains(ADVICE) {
        let output = process.log_tail(6);
        history
            .violated(Guarantee::Opens, format!("{name} exited ({status}) without the advice {ADVICE:?}:\n{output}"));
    }
    let panicked = panicked.or_else(|| node.panicked());
    if let Some(output) = panicked {
        history.violated(Guarantee::Opens, format!("a member panicked on a full disk: {output}"));
    }
    true
}
