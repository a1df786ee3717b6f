//! Tests that the worker answers a noop order immediately, without touching storage.

use crate::worker_cluster::Cluster;
use crate::worker_cluster::Setup;
use crate::worker_cluster::assignment;
use sdm_proto::runtime::BootClock;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::assignment::Order;
use sdm_test_support::worker::InProcess;
use std::path::Path;
use std::sync::Arc;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn noops_complete_without_reachable_storage() {
    let cluster = Cluster::new(600_000);
    let coordinators = vec![cluster.member("m1").await];
    let setup = Setup { cluster, coordinators, clock: Arc::new(BootClock), processes: Arc::new(InProcess::default()) };
    let worker = setup.worker("w1", &[Path::new("/nowhere")]);
    let tokens: Vec<_> = (0..50).map(|_| setup.cluster.token()).collect();
    let orders = tokens.iter().map(|token| assignment(*token, Order::Noop(wire::NoopOrder {}))).collect();
    setup.cluster.assign(&worker.name, orders, vec![]);
    for token in tokens {
        assert_eq!(setup.cluster.done(&worker.name, token).await, wire::Done::default());
    }
    worker.stop().await.unwrap();
}
