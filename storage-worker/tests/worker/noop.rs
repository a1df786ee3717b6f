//! Tests that the worker answers a noop order immediately, without touching storage, and so an order that it
//! cannot decode.

use crate::worker_cluster::Cluster;
use crate::worker_cluster::Setup;
use crate::worker_cluster::assignment;
use sdm_proto::runtime::BootClock;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::assignment::Order;
use sdm_proto::wire::internal::v1::report::Outcome;
use sdm_test_worker::InProcess;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_that_cannot_be_decoded_fails_only_its_attempt() {
    let cluster = Cluster::new(600_000);
    let coordinators = vec![cluster.member("m1").await];
    let setup = Setup { cluster, coordinators, clock: Arc::new(BootClock), processes: Arc::new(InProcess::default()) };
    let worker = setup.worker("w1", &[]);
    let (unknown, known) = (setup.cluster.token(), setup.cluster.token());
    let noop =
        sdm_proto::legacy::read_assignment(&assignment(known, Order::Noop(wire::NoopOrder {})), Default::default());
    let encoded = sdm_proto::order::wire::assignment(&noop.unwrap(), None);
    let mut later = encoded.encoded.to_vec();
    let at = later.windows(4).position(|name| name == b"Noop").unwrap();
    later[at] = b'L';
    let later = wire::Assignment { token: unknown.to_string(), encoded: later.into(), ..Default::default() };
    setup.cluster.assign(&worker.name, vec![later, encoded], vec![]);
    let is_unreadable =
        |outcome: &Outcome| matches!(outcome, Outcome::Failed(failed) if failed.reason == "ASSIGNMENT_UNREADABLE");
    setup.cluster.reported(&worker.name, unknown, "its failure", is_unreadable).await;
    setup.cluster.done(&worker.name, known).await;
    worker.stop().await.unwrap();
}
