//! Benchmarks of real processes. `cargo bench -p sdm -- NAME` runs one, and its module describes its settings.
//! `SDM_TEST_BINARY=FILE` measures another binary.

mod accept;
mod adoption;
mod backup;
mod block;
mod busy;
mod data;
mod drain;
mod etcd;
mod failover;
mod history;
mod idle;
mod latency;
mod leases;
mod lists;
mod live;
mod long_link;
mod merge;
mod metadata;
mod policy;
mod published;
mod scale;
mod settings;
mod statistics;
#[path = "../../tests/processes/synthetic_history.rs"]
mod synthetic_history;
mod thin;
mod tls_nbd;
mod usage;

use sdm_test_support::benchmark::Benchmark;
use std::process::ExitCode;

const BENCHMARKS: &[Benchmark] = &[
    Benchmark { name: "accept", about: "accepting a LUN with a new WWID, and a clone", run: accept::run },
    Benchmark { name: "adoption", about: "attaching and detaching an oVirt domain", run: adoption::run },
    Benchmark { name: "backup", about: "replicas and restores, against virsh and qemu-img", run: backup::run },
    Benchmark { name: "block", about: "a block domain, against LVM and qemu-img", run: block::run },
    Benchmark { name: "busy", about: "requests in a large, busy cluster, against an idle one", run: busy::run },
    Benchmark { name: "data", about: "copies, imports and moves, against qemu-img", run: data::run },
    Benchmark { name: "drain", about: "draining a LUN or a domain, against a move", run: drain::run },
    Benchmark { name: "failover", about: "recovery from the leader's failure, against etcd", run: failover::run },
    Benchmark { name: "history", about: "queries of a large archive", run: history::run },
    Benchmark { name: "idle", about: "CPU and memory of idle members", run: idle::run },
    Benchmark { name: "latency", about: "data operations on slow storage and on a long link", run: latency::run },
    Benchmark { name: "leases", about: "disk creation with and without SANLock", run: leases::run },
    Benchmark { name: "lists", about: "lists of a catalog with the longest names and chains", run: lists::run },
    Benchmark { name: "live", about: "operations on a running VM, against virsh", run: live::run },
    Benchmark { name: "merge", about: "deleting the snapshot of a large, stopped disk", run: merge::run },
    Benchmark { name: "metadata", about: "locks and disk creation, against etcd", run: metadata::run },
    Benchmark { name: "ovirt-lvm", about: "attaching and detaching an oVirt block domain", run: adoption::run_block },
    Benchmark { name: "policy", about: "backups of 300 VMs, against qemu-img", run: policy::run },
    Benchmark { name: "published", about: "all figures of the manual", run: published::run },
    Benchmark { name: "scale", about: "a member with a million volumes", run: scale::run },
    Benchmark { name: "thin", about: "thin disks under a guest that writes at full speed", run: thin::run },
];

fn main() -> ExitCode {
    sdm_test_support::benchmark::main(BENCHMARKS)
}
