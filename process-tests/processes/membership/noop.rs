//! Tests the no-op transaction with real processes: each member starts one, a worker runs it, and the response reports
//! the commit.

use sdm_proto::wire::v1;
use sdm_proto::wire::v1::transaction_service_client::TransactionServiceClient;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::text_of;

#[test]
fn noop_via_any_member_runs_on_a_worker() {
    let cluster = Cluster::start(&Topology::three_members());
    let sdm = cluster.sdm();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for (at, address) in sdm.endpoints.iter().enumerate() {
        let txn = runtime.block_on(async {
            let mut client = TransactionServiceClient::connect(format!("http://{address}")).await.unwrap();
            let resource = format!("user/bench/{at}");
            let request = v1::BeginNoopRequest { header: None, resource, wait_ms: 60_000 };
            client.begin_noop(request).await.unwrap().into_inner().transaction.unwrap()
        });
        assert_eq!(txn.phase, "committed", "{txn:?}");
        let history_lines: Vec<&str> = txn.history.iter().map(|event| event.text.as_str()).collect();
        assert!(history_lines.iter().any(|text| text.contains("assigned to worker host-1")), "{history_lines:?}");
        // Begun in one entry, committed by another.
        let entries: std::collections::BTreeSet<u64> = txn.history.iter().map(|event| event.index).collect();
        assert_eq!(entries.len(), 2, "{:?}", txn.history);
        let listed = list(&sdm, "txn").into_iter().find(|row| text_of(row, "id") == txn.id).expect("it is listed");
        assert_eq!(text_of(&listed, "kind"), "noop");
    }
    assert!(list(&sdm, "lock").is_empty());
}
