//! Runs a series of power cuts against one cluster under load, and verifies the cluster after each.
//!
//! Clients take locks and run transactions through every member, and retry three of four lost responses. For each cut:
//!
//! 1. After 0.3 to 3 s of load, the file system of one member or of all is shut down without a flush.
//! 2. The processes run for up to 0.4 s more. Whatever they acknowledge must be durable.
//! 3. The processes are killed, and restart on the remounted file systems. A second cut can interrupt the recovery.
//! 4. Each member's hash, locks and transactions are compared with the clients' records.
//! 5. Each client repeats its last request.

use super::PowerCut;
use super::Victims;
use super::cut_power;
use super::summary::Summary;
use crate::harness::cluster::Cluster;
use crate::harness::cluster::ClusterConfig;
use crate::harness::loop_fs::FsKind;
use crate::history::Guarantee;
use crate::history::History;
use crate::history::Violation;
use crate::verify;
use crate::verify::Agreement;
use crate::verify::evidence;
use crate::verify::evidence::CRASH_IMAGES;
use crate::workload::load::Load;
use crate::workload::load::LoadConfig;
use anyhow::Result;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_test_processes::Scratch;
use serde_json::json;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;
use std::time::Instant;
use tokio::runtime::Runtime;

/// Large enough for many minutes of log under load.
const FS_BYTES: u64 = 512 << 20;

const LOAD_MS: Range<u64> = 300..3_000;

/// How long processes keep running after a cut. Half of the cuts have no delay.
const LINGER_MS: Range<u64> = 0..400;

/// The delay before a second cut that hits the election or the time soon after it.
const AGAIN_MS: Range<u64> = 0..3_000;

/// The delay before a second cut that hits a member while it opens its data directory.
const OPENING_MS: Range<u64> = 0..150;

/// The percentage of cuts of all members that are followed by a second cut.
const AGAIN_PERCENT: u32 = 20;

const TXN_CLIENTS: usize = 4;

/// Clients that begin transactions that a worker takes part in.
const NOOP_CLIENTS: usize = 4;

const READ_CLIENTS: usize = 2;

pub struct Campaign<'a> {
    plan: &'a PowerCut,
    runtime: &'a Runtime,
    kind: FsKind,
    random: StdRng,
    crash_images: PathBuf,
    // Declared before `cluster`, so that it is dropped first.
    load: Option<Load>,
    history: std::sync::Arc<History>,
    cluster: Cluster,
    leader: String,
}

impl<'a> Campaign<'a> {
    pub fn start(
        plan: &'a PowerCut,
        run: &Scratch,
        runtime: &'a Runtime,
        kind: FsKind,
        seed: u64,
    ) -> Result<Campaign<'a>> {
        let config = ClusterConfig {
            members: plan.members,
            fs: kind,
            bytes: FS_BYTES,
            worker: true,
            program: plan.program.clone(),
        };
        let mut cluster = Cluster::start(run, &kind.to_string(), &config)?;
        let load = LoadConfig {
            lock_clients: plan.clients,
            txn_clients: TXN_CLIENTS,
            noop_clients: NOOP_CLIENTS,
            read_clients: READ_CLIENTS,
            disk: None,
        };
        let begun = History::new(0);
        let agreement = verify::await_agreement(&mut cluster, runtime, &begun, &mut vec![false; plan.members]);
        let load = match &agreement {
            Some(_) => Some(runtime.block_on(async { Load::start(&cluster.addresses(), load, seed) })?),
            None => None,
        };
        let history = load.as_ref().map_or_else(|| begun.into(), |load| load.history().clone());
        Ok(Self {
            plan,
            runtime,
            kind,
            random: StdRng::seed_from_u64(seed),
            crash_images: run.path().join(CRASH_IMAGES),
            load,
            history,
            cluster,
            leader: agreement.map(|agreement| agreement.leader).unwrap_or_default(),
        })
    }

    /// Cuts the power `cuts` times, or until there is a violation.
    pub fn run(&mut self, cuts: u32, summary: &mut Summary) -> Result<()> {
        for number in 1..=cuts {
            if !self.violations().is_empty() {
                break;
            }
            self.wait_within(LOAD_MS);
            let begun = Instant::now();
            let all = match self.plan.victims {
                Victims::All => true,
                Victims::One => false,
                // Even a short run covers both kinds.
                Victims::Mixed if number <= 2 => number == 1,
                Victims::Mixed => self.random.random(),
            };
            let victims = if all { (0..self.cluster.nodes.len()).collect() } else { vec![self.one_victim()] };
            let again = all && self.random.random_range(0..100) < AGAIN_PERCENT;
            self.cut(&victims)?;
            if again {
                let soon = self.random.random();
                self.wait_within(if soon { OPENING_MS } else { AGAIN_MS });
                self.cut(&victims)?;
            }
            let agreement = self.settle(&victims)?;
            summary.cut(self.kind, all, again);
            self.print_progress(number, cuts, all, again, begun.elapsed(), agreement.as_ref());
        }
        Ok(())
    }

    fn wait_within(&mut self, range: Range<u64>) {
        std::thread::sleep(Duration::from_millis(self.random.random_range(range)));
    }

    fn one_victim(&mut self) -> usize {
        let leader = self.cluster.nodes.iter().position(|node| node.name() == self.leader);
        match leader {
            Some(leader) if self.random.random() => leader,
            _ => self.random.random_range(0..self.cluster.nodes.len()),
        }
    }

    /// Cuts the power of the victims, and restarts them in a random order.
    fn cut(&mut self, victims: &[usize]) -> Result<()> {
        let linger = if self.random.random() { 0 } else { self.random.random_range(LINGER_MS) };
        self.history.event("info", "nemesis", "power_cut", "", json!({ "members": victims, "linger_ms": linger }));
        self.history.record().cuts += 1;
        cut_power(&mut self.cluster, victims, Duration::from_millis(linger), &self.crash_images)?;
        let mut order = victims.to_vec();
        let offset = self.random.random_range(0..order.len().max(1));
        order.rotate_left(offset);
        for number in order {
            if let Some(node) = self.cluster.nodes.get_mut(number) {
                node.start()?;
            }
        }
        self.history.event("info", "nemesis", "power_on", "", json!({ "members": victims }));
        Ok(())
    }

    /// Pauses the clients, waits until the members agree, and verifies them.
    fn settle(&mut self, victims: &[usize]) -> Result<Option<Agreement>> {
        let Some(load) = &self.load else { return Ok(None) };
        let mut opened: Vec<bool> = (0..self.cluster.nodes.len()).map(|number| !victims.contains(&number)).collect();
        // Wait for service before pausing the clients, so that a member that cannot start is reported before they time
        // out.
        if !verify::await_service(&mut self.cluster, self.runtime, &self.history, &mut opened) {
            return Ok(None);
        }
        let _held = self.runtime.block_on(load.pause());
        let agreement = verify::await_agreement(&mut self.cluster, self.runtime, &self.history, &mut opened);
        if let Some(agreement) = &agreement {
            self.leader.clone_from(&agreement.leader);
            self.runtime.block_on(verify::compare(load));
            self.runtime.block_on(verify::compare_archives(load.members(), &self.history));
        }
        for node in &mut self.cluster.nodes {
            if let Some(output) = node.panicked() {
                self.history.violated(Guarantee::Opens, output);
            }
        }
        Ok(agreement)
    }

    fn print_progress(&self, number: u32, of: u32, all: bool, again: bool, took: Duration, state: Option<&Agreement>) {
        let record = self.history.record();
        println!(
            "{} cut {number}/{of}: {}{}; {} acknowledged, {} unknown so far; {} in {:.1} s",
            self.kind,
            if all { "all members" } else { "one member" },
            if again { ", twice" } else { "" },
            record.counts.acknowledged,
            record.counts.unknown,
            state.map_or_else(|| "NO AGREEMENT".to_owned(), |state| format!("members agree at index {}", state.index)),
            took.as_secs_f64(),
        );
    }

    pub fn violations(&self) -> Vec<Violation> {
        self.history.violations()
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    /// Ends the load and the members, and keeps what they leave.
    pub fn keep_evidence(&mut self, run: &Scratch, report: &str) -> Result<PathBuf> {
        self.load = None;
        evidence::keep(run, &mut self.cluster, &self.history, report)
    }
}
