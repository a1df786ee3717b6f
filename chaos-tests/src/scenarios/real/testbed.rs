//! The testbed of the `real` scenario: members and workers on separate hosts, two shared storage domains, clients on
//! every member, and a disk to move.

use super::fault::Fault;
use super::moved_disk;
use super::moved_disk::BYTES;
use super::moved_disk::MovedDisk;
use crate::harness::cluster::Cluster;
use crate::harness::cluster::ClusterConfig;
use crate::harness::cluster::Lan;
use crate::harness::daemon::Daemon;
use crate::harness::loop_fs::FsKind;
use crate::harness::loop_fs::LoopFs;
use crate::harness::program::Program;
use crate::history::Guarantee;
use crate::history::History;
use crate::verify;
use crate::verify::Agreement;
use crate::verify::evidence;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::follow;
use crate::workload::load::Load;
use crate::workload::load::LoadConfig;
use crate::workload::submit;
use anyhow::Context;
use anyhow::Result;
use anyhow::anyhow;
use sdm_client::services::domains;
use sdm_client::services::workers;
use sdm_host_io::driver::FileStorage;
use sdm_proto::wire::v1;
use sdm_test_processes::Scratch;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;
use tokio::runtime::Runtime;

/// Members, on the first hosts.
pub const MEMBERS: usize = 3;

/// Workers, on the hosts after them.
pub const WORKERS: usize = 2;

pub const DOMAINS: [&str; 2] = ["east", "west"];

const FS_BYTES: u64 = 512 << 20;

/// Light enough to leave time for the move on two processors.
const LOAD: LoadConfig =
    LoadConfig { lock_clients: 8, txn_clients: 2, noop_clients: 2, read_clients: 2, disk: Some(moved_disk::NAME) };

/// How long a worker may take to be live, at first or again.
const LIVE_WITHIN: Duration = Duration::from_secs(60);

const DOMAIN_TIME: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Fields are dropped in order, so each is declared before the ones that it uses.
pub struct Testbed<'a> {
    pub runtime: &'a Runtime,
    pub history: Arc<History>,
    load: Load,
    pub cluster: Cluster,
    pub lan: Lan,
    pub disk: MovedDisk,
    shares: Vec<LoopFs>,
    own: WorkerHosts,
}

struct WorkerHosts {
    program: Program,
    dir: PathBuf,
    /// Whether each worker reaches only one domain.
    apart: bool,
}

impl WorkerHosts {
    fn start(&self, number: usize, lan: &Lan, members: &[String], shares: &[LoopFs]) -> Result<Daemon> {
        let place = lan.place(MEMBERS + number);
        let own = shares.iter().enumerate().filter(|(share, _)| !self.apart || *share == number);
        let reach: Vec<_> = own.map(|(_, share)| share.mount_point()).collect();
        let program = self.program.at(place.host);
        program.start_worker(&worker_name(number), &place.address, members, &self.dir, &reach)
    }
}

impl<'a> Testbed<'a> {
    pub fn start(lan: Lan, run: &Scratch, runtime: &'a Runtime, program: &Program, seed: u64) -> Result<Self> {
        let dir = run.dir("hosts");
        let mut shares = Vec::new();
        for name in DOMAINS {
            // A move leaves garbage for a while, so a domain may hold the disk twice.
            shares.push(LoopFs::make(&dir, name, FsKind::Ext4, 3 * BYTES)?);
        }
        let config = ClusterConfig {
            members: MEMBERS,
            fs: FsKind::Ext4,
            bytes: FS_BYTES,
            worker: false,
            program: program.clone(),
        };
        let mut cluster = Cluster::start_at(run, "hosts", &config, |number| lan.place(number))?;
        let own = WorkerHosts { program: program.clone(), dir, apart: false };
        for number in 0..WORKERS {
            let worker = own.start(number, &lan, &cluster.addresses(), &shares)?;
            cluster.workers.push(worker);
        }
        let begun = History::new(0);
        verify::await_agreement(&mut cluster, runtime, &begun, &mut [false; MEMBERS]);
        anyhow::ensure!(begun.violations().is_empty(), "the cluster did not start: {:?}", begun.violations());
        let load = runtime.block_on(async { Load::start(&cluster.addresses(), LOAD, seed) })?;
        let history = load.history().clone();
        let made = runtime.block_on(async {
            let mut members = Endpoints::new(&cluster.addresses(), 0).map_err(|error| error.to_string())?;
            for number in 0..WORKERS {
                until_live(&mut members, &worker_name(number)).await?;
            }
            for share in &shares {
                make_domain(&mut members, &history, share).await?;
            }
            MovedDisk::make(&mut members, &history, DOMAINS[0], seed).await
        });
        let disk = made.map_err(|why| {
            let output: Vec<String> = cluster.workers.iter().map(|worker| worker.log_tail(6)).collect();
            anyhow!("cannot create the disk: {why}; worker output:\n{}", output.join("\n"))
        })?;
        Ok(Self { runtime, history, load, cluster, lan, disk, shares, own })
    }

    /// Kills a worker with its I/O processes, and restarts it on the same data directory.
    pub fn start_worker(&mut self, number: usize) -> Result<()> {
        let members = self.cluster.addresses();
        let worker = self.cluster.workers.get_mut(number).context("no such worker")?;
        worker.kill();
        *worker = self.own.start(number, &self.lan, &members, &self.shares)?;
        Ok(())
    }

    /// Restarts the workers so that each reaches only one domain, or both again.
    pub fn restrict_domains(&mut self, apart: bool) -> Result<()> {
        self.own.apart = apart;
        (0..WORKERS).try_for_each(|number| self.start_worker(number))?;
        let mut members = self.members(0)?;
        (0..WORKERS).try_for_each(|number| {
            // Until the reach changes, the live worker is the previous process.
            let domains = if apart { 1 } else { DOMAINS.len() };
            // A worker is live a moment before it has probed its domains.
            let seen = |worker: &v1::Worker| worker.domains.iter().filter(|domain| domain.reachable).count();
            let says_so = |worker: &v1::Worker| worker.reach.len() == domains && seen(worker) == domains;
            let back = self.runtime.block_on(until_live_as(&mut members, &worker_name(number), says_so));
            back.map_err(|why| anyhow!(why))
        })
    }

    /// A client of all members that tries this one first.
    pub fn members(&self, first: usize) -> Result<Endpoints> {
        let _context = self.runtime.enter();
        Endpoints::new(&self.cluster.addresses(), first)
    }

    /// After a fault has ended, waits for the members to agree and for all work to finish, then verifies the cluster
    /// and the storage. Violations go to the history.
    pub fn settle(&mut self, after: Fault) -> Result<Option<Agreement>> {
        let opened = &mut [!after.restarts_members(); MEMBERS];
        if !verify::await_service(&mut self.cluster, self.runtime, &self.history, opened) {
            return Ok(None);
        }
        let _held = self.runtime.block_on(self.load.pause());
        let mut members = self.members(0)?;
        if let Err(why) = self.runtime.block_on(verify::await_idle(&mut members, true)) {
            self.history.violated(Guarantee::Serves, why);
        }
        let agreement = verify::await_agreement(&mut self.cluster, self.runtime, &self.history, opened);
        if agreement.is_some() {
            self.runtime.block_on(verify::compare(&self.load));
            self.runtime.block_on(self.look_at_storage(&mut members, after));
        }
        for output in self.cluster.nodes.iter_mut().filter_map(|node| node.panicked()) {
            self.history.violated(Guarantee::Opens, output);
        }
        for worker in &mut self.cluster.workers {
            if worker.exit_status().is_some() || worker.output().contains("panicked at") {
                self.history
                    .violated(Guarantee::Serves, format!("a worker panicked or exited:\n{}", worker.log_tail(12)));
            }
        }
        Ok(agreement)
    }

    /// Checks the disk's content, and that the domains hold exactly what the catalog lists.
    async fn look_at_storage(&self, members: &mut Endpoints, after: Fault) {
        if let Err(why) = self.disk.compare(members).await {
            self.history.violated(Guarantee::Kept, why);
        }
        let begun = Instant::now();
        while let Err(why) = self.storage_is_catalog(members).await {
            if begun.elapsed() >= verify::SETTLE_TIME {
                return self.history.violated(Guarantee::Kept, why);
            }
            // A worker that was paused before creating its directory creates it on resuming. No other fault may need an
            // audit.
            if after == Fault::PausedWorker {
                match verify::collect_orphans(members, &self.history, &DOMAINS).await {
                    Ok(orphans) => println!("{why}; an audit collected these orphans: {orphans:?}"),
                    Err(why) => return self.history.violated(Guarantee::Serves, why),
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn storage_is_catalog(&self, members: &mut Endpoints) -> Result<(), String> {
        let (ids, disks) = (verify::domain_ids(members).await?, verify::all_disks(members).await?);
        for (name, share) in DOMAINS.iter().zip(&self.shares) {
            let id = ids.get(*name).ok_or_else(|| format!("domain {name} is missing"))?;
            let own: Vec<&v1::Disk> = disks.iter().filter(|disk| disk.domain == *name).collect();
            let differs = verify::storage_differs(&FileStorage, share.mount_point(), id, &own).await;
            if !differs.is_empty() {
                return Err(format!("domain {name}: {}", differs.join("; ")));
            }
        }
        Ok(())
    }

    /// Stops everything and saves the evidence, including the domains.
    pub fn keep_evidence(mut self, run: &Scratch, report: &str) -> Result<PathBuf> {
        drop(self.load);
        let target = evidence::keep(run, &mut self.cluster, &self.history, report)?;
        for share in &mut self.shares {
            share.unmount()?;
            evidence::take(share.image(), &target)?;
        }
        Ok(target)
    }
}

pub fn worker_name(number: usize) -> String {
    format!("worker-{}", number + 1)
}

pub async fn until_live(members: &mut Endpoints, name: &str) -> Result<(), String> {
    until_live_as(members, name, |_| true).await
}

async fn until_live_as(
    members: &mut Endpoints,
    name: &str,
    wanted: impl Fn(&v1::Worker) -> bool,
) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        let call = |channel| async move {
            workers(channel).list_workers(v1::ListWorkersRequest { page: verify::first_page() }).await
        };
        let live = |worker: &v1::Worker| worker.name == name && worker.state == "live" && wanted(worker);
        match members.call(LIVE_WITHIN, call).await.0 {
            Answer::Done(list) if list.items.iter().any(live) => return Ok(()),
            answer if begun.elapsed() >= LIVE_WITHIN => return Err(format!("{name} is not live: {answer:?}")),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

async fn make_domain(members: &mut Endpoints, history: &History, share: &LoopFs) -> Result<(), String> {
    let path = share.mount_point();
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let call = |channel, header| {
        let (name, path) = (name.clone(), path.display().to_string());
        let request = v1::CreateDomainRequest { header, name, path, local: false, ..Default::default() };
        async move { domains(channel).create_domain(request).await }
    };
    let id = submit(members, history, call).await?;
    let made = follow(members, &id, DOMAIN_TIME).await?;
    if made.phase == "committed" { Ok(()) } else { Err(format!("domain {name}: {:?}", made.refusal)) }
}
