//! Sessions, attachments, request ids and tickets belong to the principal that created them.

use super::channel;
use super::runtime;
use sdm_client::Tls;
use sdm_client::services;
use sdm_client::v1;
use sdm_client::v1::lock_call::Call;
use sdm_proto::status::from_status;
use sdm_proto::tls::Role;
use sdm_proto::wire::v1::transfer_service_client::TransferServiceClient;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_processes::until;

fn connect(cluster: &Cluster, role: Role, name: &str) -> sdm_client::Cluster {
    let identity = Tls::open(&cluster.identity(role, name)).expect("an identity");
    sdm_client::Cluster::connect_tls(&cluster.sdm().endpoints, &identity).expect("a client")
}

fn cluster_with_disk() -> Cluster {
    let cluster = Cluster::start(&Topology::standard().tls());
    cluster.make_domain("share-1");
    cluster.sdm().done(&["disk", "create", "web-01", "--domain", "share-1", "--size", "1M"]);
    cluster
}

#[test]
fn only_its_principal_or_an_admin_can_use_a_session() {
    let cluster = Cluster::start(&Topology::standard().hosts(&[]).tls());
    runtime().block_on(async {
        let (owner, other) = (connect(&cluster, Role::Operator, "ann"), connect(&cluster, Role::Operator, "bob"));
        for closer in [&owner, &connect(&cluster, Role::Admin, "root")] {
            let open = v1::OpenSessionRequest {
                nonce: sdm_client::new_request_id(),
                label: "operator/bob".into(),
                ttl_ms: 60_000,
            };
            let opened = owner.call(async |link| services::locks(link).open_session(open.clone()).await).await;
            let session = opened.expect("a session").session;

            // Every request that names the session.
            let acquire = Call::Acquire(v1::AcquireRequest { session, sequence: 1, ..Default::default() });
            let release = v1::ReleaseRequest { session, sequence: 1, ..Default::default() };
            let release_of = v1::ReleaseLockOfRequest { id: "1".into(), session, dry_run: false };
            let close = move |link| async move {
                services::locks(link).close_session(v1::CloseSessionRequest { session }).await
            };
            let keep_alive = v1::KeepAliveRequest { sessions: session.into_iter().collect() };
            let key = session.expect("a key");
            let under = v1::UnderToken {
                token: "1-1-0".into(),
                session_id: key.id,
                session_epoch: key.epoch,
                ..Default::default()
            };
            let header = Some(v1::MutationHeader { under: Some(under), ..other.new_header() });
            let drain = v1::DrainWorkerRequest { header: header.clone(), worker: "host-1".into() };
            let noop = v1::BeginNoopRequest { header, resource: "bench/a".into(), wait_ms: 0 };
            let errors = [
                other.call(async |link| services::locks(link).open_session(open.clone()).await).await.err(),
                other.call(async |link| services::locks(link).keep_alive(keep_alive.clone()).await).await.err(),
                other.call(async |link| services::workers(link).drain_worker(drain.clone()).await).await.err(),
                other.call(async |link| services::transactions(link).begin_noop(noop.clone()).await).await.err(),
                other.call_lock(&acquire).await.err(),
                other.call(async |link| services::locks(link).release(release.clone()).await).await.err(),
                other.call(async |link| services::locks(link).release_lock_of(release_of.clone()).await).await.err(),
                other.call(close).await.err(),
            ];
            for error in errors {
                assert_eq!(error.expect("a refusal").refusal.reason, "WRONG_PRINCIPAL");
            }
            closer.call(close).await.expect("the session is closed");
        }
    });
}

#[test]
fn another_operator_cannot_attach_or_detach_under_a_session() {
    let cluster = cluster_with_disk();
    let runtime = runtime();
    let _entered = runtime.enter();
    let (owner, other) = (connect(&cluster, Role::Operator, "ann"), connect(&cluster, Role::Operator, "bob"));

    let open = v1::OpenSessionRequest { nonce: sdm_client::new_request_id(), label: "app".into(), ttl_ms: 60_000 };
    let opened = runtime.block_on(owner.call(async |link| services::locks(link).open_session(open.clone()).await));
    let session = opened.expect("a session").session.expect("a key");
    let attach = |client: &sdm_client::Cluster| {
        let request = v1::AttachDiskRequest {
            header: Some(client.new_header()),
            disk: "web-01".into(),
            worker: "host-1".into(),
            access: v1::AttachmentAccess::Write.into(),
            session_id: session.id.to_string(),
            session_epoch: session.epoch,
        };
        runtime.block_on(client.call(async |link| services::attachments(link).attach_disk(request.clone()).await))
    };
    assert_eq!(attach(&other).expect_err("a refusal").refusal.reason, "WRONG_PRINCIPAL");
    attach(&owner).expect("an attachment");
    cluster.sdm_as(Role::Operator, "bob").refused(&["disk", "detach", "web-01"]).says(6, "WRONG_PRINCIPAL", &["ann"]);
}

#[test]
fn another_operator_cannot_use_the_request_id_or_the_ticket_of_an_export() {
    let cluster = cluster_with_disk();
    let runtime = runtime();
    let _entered = runtime.enter();
    let (owner, other) = (connect(&cluster, Role::Operator, "ann"), connect(&cluster, Role::Operator, "bob"));

    let request =
        v1::ExportDiskRequest { header: Some(owner.new_header()), disk: "web-01".into(), ..Default::default() };
    let export = |client: &sdm_client::Cluster| {
        runtime.block_on(client.call(async |link| services::disks(link).export_disk(request.clone()).await))
    };
    let transfer = until("the export has a worker", || {
        export(&owner).expect("an export").transaction.and_then(|txn| txn.transfer).ok_or_else(String::new)
    });
    assert_eq!(export(&other).expect_err("a refusal").refusal.reason, "WRONG_PRINCIPAL");

    let viewers = [(Role::Operator, "ann"), (Role::Admin, "root"), (Role::Operator, "bob"), (Role::Viewer, "ann")];
    let sees_ticket = viewers.map(|(role, name)| {
        let listed = items(&cluster.sdm_as(role, name).done(&["txn", "list"]));
        listed.iter().any(|txn| txn["transfer"]["ticket"].as_str().is_some_and(|ticket| !ticket.is_empty()))
    });
    assert_eq!(sees_ticket, [true, true, false, false]);

    let download = |name| {
        let request = v1::DownloadRequest { ticket: transfer.ticket.clone(), ..Default::default() };
        let mut client =
            TransferServiceClient::new(channel(&cluster, "host-1", &cluster.identity(Role::Operator, name)));
        runtime.block_on(client.download(request)).map(drop).map_err(|status| from_status(&status).reason)
    };
    let refused = until("the worker knows the ticket", || match download("bob") {
        Err(reason) if reason == "TICKET_UNKNOWN" => Err(reason),
        outcome => Ok(outcome),
    });
    assert_eq!((refused, download("ann")), (Err("WRONG_PRINCIPAL".to_owned()), Ok(())));
}
