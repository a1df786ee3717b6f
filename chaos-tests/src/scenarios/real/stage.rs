//! What every real scenario runs on: members and workers on hosts of their own, two storage domains that the workers
//! share, clients at work through every member, and a disk to move.

use super::moved_disk;
use super::moved_disk::BYTES;
use super::moved_disk::MovedDisk;
use super::trouble::Trouble;
use crate::harness::cluster::Cluster;
use crate::harness::cluster::Lan;
use crate::harness::cluster::Shape;
use crate::harness::loop_fs::FsKind;
use crate::harness::loop_fs::LoopFs;
use crate::harness::process::Process;
use crate::harness::process::Program;
use crate::harness::run_dir::RunFolder;
use crate::history::History;
use crate::history::Promise;
use crate::verify;
use crate::verify::Agreement;
use crate::verify::evidence;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::ask_for;
use crate::workload::domains;
use crate::workload::follow;
use crate::workload::load::Load;
use crate::workload::load::LoadShape;
use crate::workload::workers;
use anyhow::Context;
use anyhow::Result;
use anyhow::anyhow;
use sdm_proto::wire::v1;
use sdm_storage_worker::driver::FileStorage;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;
use tokio::runtime::Runtime;

/// Members, on the first hosts.
pub const MEMBERS: usize = 3;

/// Workers, on the hosts after them.
pub const WORKERS: usize = 2;

/// The domains.
pub const DOMAINS: [&str; 2] = ["east", "west"];

/// Bytes of a member's file system.
const FS_BYTES: u64 = 512 << 20;

/// Few enough that two processors have time for what is looked at.
const LOAD: LoadShape =
    LoadShape { lock_clients: 8, txn_clients: 2, noop_clients: 2, read_clients: 2, disk: Some(moved_disk::NAME) };

/// How long a worker may take to be live, at first or again.
const LIVE_WITHIN: Duration = Duration::from_secs(60);

/// How long a domain may take.
const DOMAIN_TIME: Duration = Duration::from_secs(60);

/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// The stage. What is used by others is dropped after them.
pub struct Stage<'a> {
    /// Where clients run.
    pub runtime: &'a Runtime,
    /// What they were told.
    pub history: Arc<History>,
    load: Load,
    /// Members and workers.
    pub cluster: Cluster,
    /// Who hears whom.
    pub lan: Lan,
    /// What is moved.
    pub disk: MovedDisk,
    shares: Vec<LoopFs>,
    own: WorkerHosts,
}

/// What workers are started from.
struct WorkerHosts {
    program: Program,
    folder: PathBuf,
    /// Whether each reaches one of the domains alone.
    apart: bool,
}

impl WorkerHosts {
    fn start(&self, number: usize, lan: &Lan, members: &[String], shares: &[LoopFs]) -> Result<Process> {
        let place = lan.place(MEMBERS + number);
        let own = shares.iter().enumerate().filter(|(share, _)| !self.apart || *share == number);
        let reach: Vec<_> = own.map(|(_, share)| share.mount_point()).collect();
        let program = self.program.at(place.host);
        program.start_worker(&worker_name(number), &place.address, members, &self.folder, &reach)
    }
}

impl<'a> Stage<'a> {
    /// Sets everything up on these hosts.
    ///
    /// # Errors
    /// A tool fails, or the cluster does not come up.
    pub fn set(lan: Lan, run: &RunFolder, runtime: &'a Runtime, program: &Program, seed: u64) -> Result<Self> {
        let folder = run.folder("hosts")?;
        let mut shares = Vec::new();
        for name in DOMAINS {
            // Room for the disk twice: what a move left is garbage for a while.
            shares.push(LoopFs::make(&folder, name, FsKind::Ext4, 3 * BYTES)?);
        }
        let shape =
            Shape { members: MEMBERS, fs: FsKind::Ext4, bytes: FS_BYTES, worker: false, program: program.clone() };
        let mut cluster = Cluster::start_at(run, "hosts", &shape, |number| lan.place(number))?;
        let own = WorkerHosts { program: program.clone(), folder, apart: false };
        for number in 0..WORKERS {
            let worker = own.start(number, &lan, &cluster.addresses(), &shares)?;
            cluster.workers.push(worker);
        }
        let begun = History::new(0);
        verify::await_agreement(&mut cluster, runtime, &begun, &mut [false; MEMBERS]);
        anyhow::ensure!(begun.violations().is_empty(), "the cluster does not start: {:?}", begun.violations());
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
            let said: Vec<String> = cluster.workers.iter().map(|worker| worker.last_words(6)).collect();
            anyhow!("there is no disk to move: {why}; the workers said:\n{}", said.join("\n"))
        })?;
        Ok(Self { runtime, history, load, cluster, lan, disk, shares, own })
    }

    /// Kills a worker with its I/O processes, and starts it again on its folder.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start_worker(&mut self, number: usize) -> Result<()> {
        let members = self.cluster.addresses();
        let worker = self.cluster.workers.get_mut(number).context("a worker that nobody started")?;
        worker.kill();
        *worker = self.own.start(number, &self.lan, &members, &self.shares)?;
        Ok(())
    }

    /// Starts the workers anew, so that each reaches one of the domains alone, or all of them again.
    ///
    /// # Errors
    /// One of them cannot be started, or does not come back.
    pub fn share_out_domains(&mut self, apart: bool) -> Result<()> {
        self.own.apart = apart;
        (0..WORKERS).try_for_each(|number| self.start_worker(number))?;
        let mut members = self.members(0)?;
        (0..WORKERS).try_for_each(|number| {
            // Until then it is the one before that is live.
            let domains = if apart { 1 } else { DOMAINS.len() };
            // It is live a moment before it has looked at them.
            let seen = |worker: &v1::Worker| worker.domains.iter().filter(|domain| domain.reachable).count();
            let says_so = |worker: &v1::Worker| worker.reach.len() == domains && seen(worker) == domains;
            let back = self.runtime.block_on(until_live_as(&mut members, &worker_name(number), says_so));
            back.map_err(|why| anyhow!(why))
        })
    }

    /// The members, one after the other, beginning with this one.
    ///
    /// # Errors
    /// An address does not read as one.
    pub fn members(&self, first: usize) -> Result<Endpoints> {
        let _context = self.runtime.enter();
        Endpoints::new(&self.cluster.addresses(), first)
    }

    /// With nothing broken any more: all members serve and agree, all that was begun ends, and everything is as it was
    /// told. What is not is noted in the history.
    ///
    /// # Errors
    /// An address does not read as one.
    pub fn settle(&mut self, after: Trouble) -> Result<Option<Agreement>> {
        let opened = &mut [!after.restarts_members(); MEMBERS];
        if !verify::await_service(&mut self.cluster, self.runtime, &self.history, opened) {
            return Ok(None);
        }
        let _held = self.runtime.block_on(self.load.pause());
        let mut members = self.members(0)?;
        if let Err(why) = self.runtime.block_on(verify::await_idle(&mut members, true)) {
            self.history.violated(Promise::Serves, why);
        }
        let agreement = verify::await_agreement(&mut self.cluster, self.runtime, &self.history, opened);
        if agreement.is_some() {
            self.runtime.block_on(verify::compare(&self.load));
            self.runtime.block_on(self.look_at_storage(&mut members, after));
        }
        for words in self.cluster.nodes.iter_mut().filter_map(|node| node.panicked()) {
            self.history.violated(Promise::Opens, words);
        }
        for worker in &mut self.cluster.workers {
            if worker.ended().is_some() || worker.said().contains("panicked at") {
                self.history
                    .violated(Promise::Serves, format!("a worker panicked or ended:\n{}", worker.last_words(12)));
            }
        }
        Ok(agreement)
    }

    /// The disk has the bytes that were written, and the domains hold what the catalog knows, and nothing else.
    async fn look_at_storage(&self, members: &mut Endpoints, after: Trouble) {
        if let Err(why) = self.disk.compare(members).await {
            self.history.violated(Promise::Kept, why);
        }
        let begun = Instant::now();
        while let Err(why) = self.storage_is_catalog(members).await {
            if begun.elapsed() >= verify::SETTLE_TIME {
                return self.history.violated(Promise::Kept, why);
            }
            // Who stood still before it made its folder makes it when it wakes. No other trouble may need an audit.
            if after == Trouble::PausedWorker {
                match verify::collect_orphans(members, &self.history, &DOMAINS).await {
                    Ok(orphans) => println!("{why}; orphans that an audit had collected: {orphans:?}"),
                    Err(why) => return self.history.violated(Promise::Serves, why),
                }
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    async fn storage_is_catalog(&self, members: &mut Endpoints) -> Result<(), String> {
        let (ids, disks) = (verify::domain_ids(members).await?, verify::all_disks(members).await?);
        for (name, share) in DOMAINS.iter().zip(&self.shares) {
            let id = ids.get(*name).ok_or_else(|| format!("domain {name} is gone"))?;
            let own: Vec<&v1::Disk> = disks.iter().filter(|disk| disk.domain == *name).collect();
            let differs = verify::storage_differs(&FileStorage, share.mount_point(), id, &own).await;
            if !differs.is_empty() {
                return Err(format!("domain {name}: {}", differs.join("; ")));
            }
        }
        Ok(())
    }

    /// Ends everything and keeps what it leaves, the domains too.
    ///
    /// # Errors
    /// The file system's.
    pub fn keep_evidence(mut self, run: &RunFolder, story: &str) -> Result<PathBuf> {
        drop(self.load);
        let target = evidence::keep(run, &mut self.cluster, &self.history, story)?;
        for share in &mut self.shares {
            share.unmount()?;
            evidence::take(share.image(), &target)?;
        }
        Ok(target)
    }
}

/// A worker's name by its number.
pub fn worker_name(number: usize) -> String {
    format!("worker-{}", number + 1)
}

/// Waits until a worker is live.
///
/// # Errors
/// It is not in time.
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
        match members.insist(LIVE_WITHIN, call).await.0 {
            Answer::Done(list) if list.items.iter().any(live) => return Ok(()),
            answer if begun.elapsed() >= LIVE_WITHIN => return Err(format!("{name} is not live: {answer:?}")),
            _ => tokio::time::sleep(LOOK_EVERY).await,
        }
    }
}

async fn make_domain(members: &mut Endpoints, history: &History, share: &LoopFs) -> Result<(), String> {
    let path = share.mount_point();
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let call = |channel, header| {
        let (name, path) = (name.clone(), path.display().to_string());
        let request = v1::CreateDomainRequest { header, name, path, local: false };
        async move { domains(channel).create_domain(request).await }
    };
    let id = ask_for(members, history, call).await?;
    let made = follow(members, &id, DOMAIN_TIME).await?;
    if made.phase == "committed" { Ok(()) } else { Err(format!("domain {name}: {:?}", made.refusal)) }
}
