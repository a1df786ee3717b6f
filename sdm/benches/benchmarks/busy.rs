//! Measures requests in a cluster that grows from idle to large and busy. The requests have nothing to do with its work.
//! It needs root and `libvirt.sh prepare` of `chaos-tests/lab`.
//!
//! ```sh
//! cargo bench -p sdm -- busy  # SDM_BENCH_WORKERS=20,200, SDM_BENCH_SECONDS=3, SDM_BENCH_ROUNDS=3
//! ```

use crate::settings::list;
use crate::settings::setting;
use crate::statistics::median;
use crate::usage::cpu_seconds;
use crate::usage::main_thread_seconds;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::items;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::text;
use sdm_test_processes::within;
use serde_json::Value;
use std::ops::Range;
use std::time::Duration;
use std::time::Instant;

const DISKS_PER_WORKER: usize = 10;
const JOBS_PER_WORKER: usize = 2;
const TEMPLATE_BYTES: usize = 16 << 20;

/// With this limit on their domain, none of the copies ends during the benchmark.
const DOMAIN_LIMIT: &str = "256K";

/// Commands that run at once while the cluster grows.
const SETUP_THREADS: usize = 4;
const SETUP_TIMEOUT: Duration = Duration::from_secs(300);

/// Gives a worker its own /run, in which it keeps its stable paths.
const OWN_RUN_DIRECTORY: [&str; 6] =
    ["unshare", "--mount", "sh", "-c", r#"mount -t tmpfs none /run && exec "$@""#, "sh"];

pub fn done(sdm: &Sdm, line: &str) -> Value {
    sdm.done(&split_arguments(line))
}

struct Bench {
    rig: Rig,
    vm: Vm,
    seconds: u64,
    rounds: usize,
}

/// The figures of one kind of request.
struct Cost {
    median_ms: f64,
    /// Of all members.
    cpu_ms: f64,
}

impl Bench {
    fn new(rig: Rig) -> Self {
        let image = rig.cluster.path("image");
        let data: Vec<u8> = std::iter::repeat_with(rand::random).take(TEMPLATE_BYTES).collect();
        std::fs::write(&image, data).expect("the image is written");
        let sdm = rig.cluster.sdm();
        done(&sdm, &format!("disk import {} --name image --domain {DOMAIN_1} --format raw", text(&image)));
        done(&sdm, "template make image golden");
        done(&sdm, &format!("domain limit {DOMAIN_2} {DOMAIN_LIMIT}"));
        let vm = rig.create_vm("web", &["root"]);
        Self { rig, vm, seconds: setting("SDM_BENCH_SECONDS", 3), rounds: setting("SDM_BENCH_ROUNDS", 3) }
    }

    /// Adds workers, each with its attached linked clones and its copies.
    fn grow(&mut self, workers: Range<usize>) {
        for name in workers.clone().map(|number| format!("w{number}")) {
            self.rig.cluster.add_worker(&name, &[]);
            self.rig.cluster.add_options(&name, &["--vms"]);
            self.rig.cluster.set_launcher(&name, OWN_RUN_DIRECTORY.map(str::to_owned).to_vec());
            self.rig.cluster.start_node(&name);
            self.rig.cluster.await_worker(&name);
        }
        let sdm = &self.rig.cluster.sdm();
        for domain in [DOMAIN_1, DOMAIN_2] {
            self.rig.cluster.await_reach(domain, &[&format!("w{}", workers.end - 1)]);
        }
        in_parallel(workers.start * DISKS_PER_WORKER..workers.end * DISKS_PER_WORKER, |number| {
            done(sdm, &format!("disk clone golden desktop-{number} --linked"));
            done(sdm, &format!("disk attach desktop-{number} --host w{}", number / DISKS_PER_WORKER));
        });
        in_parallel(workers.start * JOBS_PER_WORKER..workers.end * JOBS_PER_WORKER, |number| {
            done(sdm, &format!("disk copy golden copy-{number} --to {DOMAIN_2} --no-wait"));
        });
        within(SETUP_TIMEOUT, "all copies run", || match self.running_jobs() {
            running if running == workers.end * JOBS_PER_WORKER => Ok(()),
            running => Err(format!("{running} run")),
        });
    }

    fn running_jobs(&self) -> usize {
        items(&done(&self.rig.cluster.sdm(), "job list")).iter().filter(|job| job["state"] == "running").count()
    }

    /// The wall time of `work` in milliseconds, and what `usage` counts for all members meanwhile.
    fn measure(&self, usage: fn(u32) -> f64, work: impl FnOnce()) -> (f64, f64) {
        let cluster = &self.rig.cluster;
        let used = || cluster.member_names().iter().map(|name| usage(cluster.pid(name))).sum::<f64>();
        let before = used();
        let begun = Instant::now();
        work();
        (begun.elapsed().as_secs_f64() * 1e3, (used() - before) * 1e3)
    }

    /// The members' CPU time per wall time, while no client sends requests.
    fn background_share(&self, usage: fn(u32) -> f64) -> f64 {
        let (wall_ms, cpu_ms) = self.measure(usage, || std::thread::sleep(Duration::from_secs(self.seconds)));
        cpu_ms / wall_ms
    }

    /// Runs `sdm bench` with one client.
    fn cost(&self, arguments: &str, background_share: f64) -> Cost {
        let line = format!("bench {arguments} --clients 1 --seconds {}", self.seconds);
        let mut medians_ms = Vec::new();
        let mut costs_ms = Vec::new();
        for _ in 0..self.rounds {
            let mut result = Value::Null;
            let (wall_ms, cpu_ms) = self.measure(cpu_seconds, || result = done(&self.rig.cluster.sdm(), &line));
            medians_ms.push(result["p50_us"].as_f64().expect("a median") / 1e3);
            costs_ms.push((cpu_ms - wall_ms * background_share) / result["ops"].as_f64().expect("a count"));
        }
        Cost { median_ms: median(medians_ms), cpu_ms: median(costs_ms) }
    }

    fn start_ms(&self) -> f64 {
        let (ms, _) = self.measure(cpu_seconds, || self.rig.host(HOST_1).start_vm(&self.vm));
        self.rig.host(HOST_1).virsh(&["destroy", self.vm.name()]);
        self.rig.await_run_ended(&self.vm);
        ms
    }

    /// Prints the latency of a command, and how long it occupies the threads that run Raft.
    fn report_query(&self, line: &str, background_share: f64) {
        let sdm = self.rig.cluster.sdm();
        let mut latencies_ms = Vec::new();
        let mut raft_ms = Vec::new();
        for _ in 0..self.rounds {
            let mut code = 0;
            let (wall_ms, cpu_ms) =
                self.measure(main_thread_seconds, || code = sdm.run_for_people(&split_arguments(line)).code);
            if code != 0 {
                return println!("  {line}: fails with exit code {code}");
            }
            latencies_ms.push(wall_ms);
            raft_ms.push((cpu_ms - wall_ms * background_share).max(0.0));
        }
        println!("  {line}: {:.0} ms, {:.1} ms of CPU on Raft's threads", median(latencies_ms), median(raft_ms));
    }

    /// Returns the CPU time of a lock pair and of a disk.
    fn report(&self, idle_cpu_ms: Option<[f64; 2]>) -> [f64; 2] {
        let background_share = self.background_share(cpu_seconds);
        println!("  background: {:.0} ms of CPU per second", background_share * 1e3);
        let lock = self.cost("locks", background_share);
        let disk = self.cost(&format!("disks --domain {DOMAIN_1}"), background_share);
        let cpu_ms = [lock.cpu_ms, disk.cpu_ms];
        let idle_cpu_ms = idle_cpu_ms.unwrap_or(cpu_ms);
        for ((name, cost), idle_ms) in [("lock pair", lock), ("disk", disk)].into_iter().zip(idle_cpu_ms) {
            let ratio = cost.cpu_ms / idle_ms;
            println!("  {name}: {:.1} ms, {:.2} ms of CPU, {ratio:.2} times idle", cost.median_ms, cost.cpu_ms);
        }
        println!("  VM start: {:.0} ms", median((0..self.rounds).map(|_| self.start_ms()).collect()));
        let background_share = self.background_share(main_thread_seconds);
        for line in ["status", "disk list", "job list", "txn list", "worker list"] {
            self.report_query(line, background_share);
        }
        cpu_ms
    }
}

pub fn in_parallel(numbers: Range<usize>, work: impl Fn(usize) + Sync) {
    std::thread::scope(|scope| {
        for thread in 0..SETUP_THREADS {
            let own = numbers.clone().skip(thread).step_by(SETUP_THREADS);
            let work = &work;
            scope.spawn(move || {
                for number in own {
                    work(number);
                }
            });
        }
    });
}

pub fn run() {
    let Some(rig) = Rig::start(Layout { members: 3, ..Layout::default() }) else { return };
    let mut bench = Bench::new(rig);
    println!("idle");
    let idle_cpu_ms = bench.report(None);
    let mut present = 0;
    for workers in list("SDM_BENCH_WORKERS", "20,200") {
        bench.grow(present..workers);
        present = workers;
        let jobs = workers * JOBS_PER_WORKER;
        println!("{workers} workers, {} attached disks, {jobs} limited jobs", workers * DISKS_PER_WORKER);
        bench.report(Some(idle_cpu_ms));
        assert_eq!(bench.running_jobs(), jobs, "the copies must run throughout");
    }
}
