//! Disk data crosses TLS unchanged, and the audit log names the authenticated principal.

use super::channel;
use super::runtime;
use crate::cluster::Cluster;
use crate::cluster::Shape;
use crate::cluster::import_line;
use crate::cluster::items;
use crate::cluster::list;
use crate::cluster::program;
use crate::cluster::request_id;
use crate::cluster::story;
use crate::cluster::text_of;
use crate::host::text;
use crate::host::until;
use crate::images::noise;
use sdm_client::Tls;
use sdm_client::services;
use sdm_client::v1;
use sdm_client::v1::lock_call::Call;
use sdm_proto::status::from_status;
use sdm_proto::tls::Role;
use sdm_proto::wire::v1::transfer_service_client::TransferServiceClient;

#[test]
fn an_operator_imports_moves_and_exports_a_disk() {
    let cluster = Cluster::start(&Shape { members: 1, ..Shape::two_shelves() }.tls());
    cluster.make_domain("shelf-1");
    cluster.make_domain("shelf-2");
    let olga = cluster.sdm_as(Role::Operator, "olga");
    let (file, exported) = (noise(cluster.scratch().path(), "image", 12), cluster.path("exported"));
    olga.done(&import_line(&file, "web-01", "shelf-1", &request_id(&olga)));
    let id = request_id(&olga);
    olga.done(&["disk", "move", "web-01", "--to", "shelf-2", "--request-id", &id]);
    let (txn, history) = story(&olga, &id);
    assert!(history.iter().any(|line| line.contains("pulls from worker host-1")), "{history:?}");
    assert!(text_of(&txn, "initiator").starts_with("operator/olga ("), "{txn}");
    olga.done(&["disk", "export", "web-01", text(&exported)]);
    assert!(std::fs::read(&exported).expect("the export") == std::fs::read(&file).expect("the image"));
}

#[test]
fn a_client_cannot_hide_its_principal() {
    let cluster = Cluster::start(&Shape::smallest().tls());
    cluster.make_domain("shelf-1");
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

#[test]
fn only_its_principal_or_an_admin_can_use_a_session() {
    let cluster = Cluster::start(&Shape::smallest().hosts(&[]).tls());
    runtime().block_on(async {
        let connect = |role, name| {
            let identity = Tls::open(&cluster.identity(role, name)).expect("an identity");
            sdm_client::Cluster::connect_tls(&cluster.sdm().endpoints, &identity).expect("a client")
        };
        let (ann, bob) = (connect(Role::Operator, "ann"), connect(Role::Operator, "bob"));
        for closer in [&ann, &connect(Role::Admin, "root")] {
            let open = v1::OpenSessionRequest {
                nonce: sdm_client::new_request_id(),
                label: "operator/bob".into(),
                ttl_ms: 60_000,
            };
            let opened = ann.call(async |link| services::locks(link).open_session(open.clone()).await).await;
            let session = opened.expect("a session").session;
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
            let header = Some(v1::MutationHeader { under: Some(under), ..bob.new_header() });
            let drain = v1::DrainWorkerRequest { header: header.clone(), worker: "host-1".into() };
            let noop = v1::BeginNoopRequest { header, resource: "bench/a".into(), wait_ms: 0 };
            let errors = [
                bob.call(async |link| services::locks(link).open_session(open.clone()).await).await.err(),
                bob.call(async |link| services::locks(link).keep_alive(keep_alive.clone()).await).await.err(),
                bob.call(async |link| services::workers(link).drain_worker(drain.clone()).await).await.err(),
                bob.call(async |link| services::transactions(link).begin_noop(noop.clone()).await).await.err(),
                bob.call_lock(&acquire).await.err(),
                bob.call(async |link| services::locks(link).release(release.clone()).await).await.err(),
                bob.call(async |link| services::locks(link).release_lock_of(release_of.clone()).await).await.err(),
                bob.call(close).await.err(),
            ];
            for error in errors {
                assert_eq!(error.expect("a refusal").refusal.reason, "WRONG_PRINCIPAL");
            }
            closer.call(close).await.expect("the session is closed");
        }
    });
}

#[test]
fn only_its_principal_or_an_admin_can_use_a_ticket_a_request_id_or_an_attachment_of_a_session() {
    let cluster = Cluster::start(&Shape::smallest().tls());
    cluster.make_domain("shelf-1");
    for disk in ["web-01", "web-02"] {
        cluster.sdm().done(&["disk", "create", disk, "--domain", "shelf-1", "--size", "1M"]);
    }
    let runtime = runtime();
    let _entered = runtime.enter();
    let connect = |name| {
        let identity = Tls::open(&cluster.identity(Role::Operator, name)).expect("an identity");
        sdm_client::Cluster::connect_tls(&cluster.sdm().endpoints, &identity).expect("a client")
    };
    let (ann, bob) = (connect("ann"), connect("bob"));

    let open = v1::OpenSessionRequest { nonce: sdm_client::new_request_id(), label: "app".into(), ttl_ms: 60_000 };
    let opened = runtime.block_on(ann.call(async |link| services::locks(link).open_session(open.clone()).await));
    let session = opened.expect("a session").session.expect("a key");
    let attach = |client: &sdm_client::Cluster| {
        let request = v1::AttachDiskRequest {
            header: Some(client.new_header()),
            disk: "web-02".into(),
            worker: "host-1".into(),
            access: v1::AttachmentAccess::Write.into(),
            session_id: session.id.to_string(),
            session_epoch: session.epoch,
        };
        runtime.block_on(client.call(async |link| services::attachments(link).attach_disk(request.clone()).await))
    };
    assert_eq!(attach(&bob).expect_err("a refusal").refusal.reason, "WRONG_PRINCIPAL");
    attach(&ann).expect("an attachment");
    cluster.sdm_as(Role::Operator, "bob").refused(&["disk", "detach", "web-02"]).says(6, "WRONG_PRINCIPAL", &["ann"]);

    let request = v1::ExportDiskRequest { header: Some(ann.new_header()), disk: "web-01".into(), ..Default::default() };
    let export = |client: &sdm_client::Cluster| {
        runtime.block_on(client.call(async |link| services::disks(link).export_disk(request.clone()).await))
    };
    let transfer = until("the export has a worker", || {
        export(&ann).expect("an export").transaction.and_then(|txn| txn.transfer).ok_or_else(String::new)
    });
    assert_eq!(export(&bob).expect_err("a refusal").refusal.reason, "WRONG_PRINCIPAL");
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
