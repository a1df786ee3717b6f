//! Benchmarks of a member's storage, without a network. `cargo bench -p sdm-raft-store -- NAME` runs one.

mod apply;
mod churn;

use sdm_proto::ids::ClusterId;
use sdm_proto::ids::PoolId;
use sdm_raft_store::Identity;
use sdm_test_support::benchmark::Benchmark;
use std::process::ExitCode;
use uuid::Uuid;

const BENCHMARKS: &[Benchmark] = &[
    Benchmark { name: "apply", about: "the cost of an entry in a small and a large state", run: apply::run },
    Benchmark { name: "churn", about: "a long run of appends, snapshots and purges", run: churn::run },
];

fn identity() -> Identity {
    Identity {
        cluster_id: ClusterId::from_uuid(Uuid::from_u128(1)),
        pool_id: PoolId::from_uuid(Uuid::from_u128(2)),
        epoch: 1,
        node_id: 1,
        name: "m1".to_owned(),
        incarnation: Uuid::from_u128(3),
    }
}

fn main() -> ExitCode {
    sdm_test_support::benchmark::main(BENCHMARKS)
}
