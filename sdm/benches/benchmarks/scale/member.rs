//! Creates a populated data directory, starts a member on it and measures the process.

use crate::usage::cpu_seconds;
use crate::usage::memory_mib;
use sdm_demo_support::Process;
use sdm_demo_support::free_addresses;
use sdm_proto::wire::v1;
use sdm_test_cluster::program;
use sdm_test_processes::Scratch;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use std::path::PathBuf;
use std::time::Duration;
use std::time::Instant;
use tonic::transport::Channel;
use tonic::transport::Endpoint;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Timeout for every wait.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A populated data directory.
pub struct Filled {
    scratch: Scratch,
    address: String,
}

/// A snapshot, observed through its file names.
pub struct Snapshot {
    /// When its temporary file appeared.
    pub begun: Instant,
    /// When it was renamed.
    pub ended: Instant,
    pub bytes: u64,
}

fn free_address() -> String {
    free_addresses(1).expect("a port is free").remove(0)
}

impl Filled {
    pub fn make(volumes: u64, disks: u64, waiting: u64) -> Self {
        let scratch = Scratch::new("scale");
        let address = free_address();
        let dir = scratch.join("member");
        let made = program()
            .args(["bench", "fill", "--data-dir", text(&dir), "--listen", &address])
            .args(["--volumes", &volumes.to_string(), "--disks", &disks.to_string()])
            .args(["--waiting", &waiting.to_string()])
            .output()
            .expect("sdm runs");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        Self { scratch, address }
    }

    fn snapshots(&self) -> Vec<(PathBuf, u64)> {
        let dir = std::fs::read_dir(self.scratch.join("member").join("snapshots")).expect("the directory");
        let files = dir.filter_map(Result::ok);
        files.filter_map(|file| Some((file.path(), file.metadata().ok()?.len()))).collect()
    }

    /// Length of the newest snapshot.
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshots().iter().map(|(_, bytes)| *bytes).max().unwrap_or(0)
    }

    /// Bytes of its log.
    pub fn log_bytes(&self) -> u64 {
        let dir = std::fs::read_dir(self.scratch.join("member").join("log")).expect("the directory");
        dir.filter_map(Result::ok).filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
    }

    /// Starts a member on it, and waits for its first linearizable answer.
    pub async fn start(&self) -> Member {
        self.run("fill", &self.address, &[]).await
    }

    /// Starts a joining member and waits for its first linearizable read. It may not be a voter yet.
    pub async fn join(&self, name: &str) -> Member {
        self.run(name, &free_address(), &["--join", &self.address]).await
    }

    async fn run(&self, name: &str, address: &str, options: &[&str]) -> Member {
        let mut command = program();
        let dir = self.scratch.join(if name == "fill" { "member" } else { name });
        command.args(["coordinator", "--name", name, "--listen", address, "--data-dir", text(&dir)]).args(options);
        let http_address = free_address();
        command.args(["--http-listen", &http_address]);
        let begun = Instant::now();
        let process = start_process(command, &self.scratch.join(&format!("{name}.log")));
        let channel = Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy();
        let mut client = v1::disk_service_client::DiskServiceClient::new(channel.clone());
        loop {
            let disk = sdm_state::fill::disk_name(0);
            if client.get_disk(v1::GetDiskRequest { disk }).await.is_ok() {
                break;
            }
            assert!(begun.elapsed() < TIMEOUT, "the member does not serve: see {}", self.scratch.path().display());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Member { process, channel, http_address, serving_after: begun.elapsed().as_secs_f64() }
    }

    /// Whether the member is writing a snapshot.
    pub fn writes_snapshot(&self) -> bool {
        self.snapshots().iter().any(|(path, _)| path.extension().is_some_and(|ending| ending == "tmp"))
    }

    /// Waits for the next snapshot that the member takes by itself.
    pub async fn next_snapshot(&self) -> Snapshot {
        let known: Vec<_> = self.snapshots().into_iter().map(|(path, _)| path).collect();
        let waiting = Instant::now();
        let mut begun = None;
        loop {
            if self.writes_snapshot() {
                begun.get_or_insert_with(Instant::now);
            }
            let files = self.snapshots();
            let new = files.iter().find(|(path, _)| !known.contains(path) && path.extension().is_none());
            if let (Some(begun), Some((_, bytes))) = (begun, new) {
                return Snapshot { begun, ended: Instant::now(), bytes: *bytes };
            }
            assert!(waiting.elapsed() < TIMEOUT, "no snapshot was taken");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// A member that serves. Dropping it kills it.
pub struct Member {
    process: Process,
    /// A connection to the member.
    pub channel: Channel,
    pub http_address: String,
    /// Seconds from its start to its first answer.
    pub serving_after: f64,
}

impl Member {
    pub fn resident_mib(&self) -> f64 {
        memory_mib(self.process.pid(), "VmRSS")
    }

    /// Peak resident memory.
    pub fn peak_mib(&self) -> f64 {
        memory_mib(self.process.pid(), "VmHWM")
    }

    /// User and system time so far.
    pub fn cpu_seconds(&self) -> f64 {
        cpu_seconds(self.process.pid())
    }
}
