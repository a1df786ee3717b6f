//! Disk data crosses TLS unchanged, and the audit log names the authenticated principal.

use super::runtime;
use crate::images::noise;
use sdm_client::Tls;
use sdm_client::services;
use sdm_client::v1;
use sdm_proto::tls::Role;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::import_line;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::program;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::text;

#[test]
fn an_operator_imports_moves_and_exports_a_disk() {
    let cluster = Cluster::start(&Topology::two_hosts().tls());
    cluster.make_domain("share-1");
    cluster.make_domain("share-2");
    let operator = cluster.sdm_as(Role::Operator, "olga");
    let (file, exported) = (noise(cluster.scratch().path(), "image", 12), cluster.path("exported"));
    operator.done(&import_line(&file, "web-01", "share-1", &request_id(&operator)));
    let id = request_id(&operator);
    operator.done(&["disk", "move", "web-01", "--to", "share-2", "--request-id", &id]);
    let (txn, history) = txn_history(&operator, &id);
    assert!(history.iter().any(|line| line.contains("pulls from worker host-1")), "{history:?}");
    assert!(text_of(&txn, "initiator").starts_with("operator/olga ("), "{txn}");
    operator.done(&["disk", "export", "web-01", text(&exported)]);
    assert!(std::fs::read(&exported).expect("the export") == std::fs::read(&file).expect("the image"));
}

#[test]
fn a_client_cannot_hide_its_principal() {
    let cluster = Cluster::start(&Topology::standard().tls());
    cluster.make_domain("share-1");
    let (admin, identity) = (cluster.sdm(), Tls::open(&cluster.identity(Role::Operator, "app")).expect("an identity"));
    let recorded = "operator/app (admin/root)";
    runtime().block_on(async {
        let client = sdm_client::Cluster::connect_tls(&admin.endpoints, &identity).expect("a client");
        let client = client.with_initiator("admin/root");
        let header = Some(client.new_header());
        let request = v1::DrainWorkerRequest { header, worker: "host-1".into() };
        let response = client.call(async |link| services::workers(link).drain_worker(request.clone()).await).await;
        assert_eq!(response.expect("a drain").transaction.expect("a transaction").initiator, recorded);
    });
    let events = items(&admin.done(&["events", "--kind", "txn"]));
    assert!(events.iter().any(|event| text_of(event, "text").contains("by admin/root (")), "{events:?}");
    assert!(list(&admin, "worker")[0].to_string().contains(recorded));
    let finds_drain = |actor| admin.done(&["txn", "list", "--actor", actor]).to_string().contains(recorded);
    assert_eq!(["operator/app", "app", "admin/root", "operator/ap"].map(finds_drain), [true, true, false, false]);

    let mut holder = admin.command(&["-o", "json"]);
    holder.args(["lock", "acquire", "user/a", "--"]).arg(program().get_program()).args(["lock", "list"]);
    let output = holder.env("SDM_TLS_DIR", identity.dir()).env("SDM_ENDPOINTS", &admin.endpoints[0]).output();
    let output = output.expect("the command runs");
    assert!(String::from_utf8_lossy(&output.stdout).contains("admin/root ("), "{output:?}");
}
