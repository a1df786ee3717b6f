//! Every RPC against every role, and certificates that are used for another principal.

use super::DENIED;
use super::UNAVAILABLE;
use super::channel;
use super::runtime;
use prost::Message;
use sdm_proto::auth::CallCredentials;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::auth::OwnIdentity;
use sdm_proto::auth::PeerIdentity;
use sdm_proto::status::from_status;
use sdm_proto::tls::Role;
use sdm_proto::tls::Tls;
use sdm_proto::tls::roles_of;
use sdm_proto::wire;
use sdm_proto::wire::internal::v1 as internal;
use sdm_proto::wire::internal::v1::member_service_client::MemberServiceClient;
use sdm_proto::wire::internal::v1::worker_gateway_service_client::WorkerGatewayServiceClient;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use tokio_stream::StreamExt;
use tonic::Request;
use tonic::transport::Channel;

/// The path of each RPC in the descriptor sets, with a node that serves it.
fn all_rpcs() -> Vec<(String, &'static str)> {
    let mut rpcs = Vec::new();
    let reflection =
        [tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET, tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET];
    for set in [wire::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET].into_iter().chain(reflection) {
        for file in prost_types::FileDescriptorSet::decode(set).expect("descriptors").file {
            for service in &file.service {
                let name = format!("{}.{}", file.package(), service.name());
                let node = if sdm_server::reflection::WORKER.names.contains(&name) { "host-1" } else { "node-a" };
                rpcs.extend(service.method.iter().map(|method| (format!("/{name}/{}", method.name()), node)));
            }
        }
    }
    assert!(rpcs.len() > 100, "{rpcs:?}");
    rpcs
}

/// Calls an RPC without a request message, so that it has no effect. Returns whether the role was refused.
async fn is_denied(channel: Channel, path: &str) -> bool {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.expect("a connection");
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let request = Request::new(tokio_stream::empty::<()>());
    let Err(status) = grpc.streaming(request, path.parse().expect("a path"), codec).await else { return false };
    let refusal = sdm_proto::status::refusal_in(&status);
    assert!(refusal.is_some() || status.message().contains("Missing request message"), "{path}: {status:?}");
    refusal.is_some_and(|refusal| refusal.reason == "ROLE_DENIED")
}

/// States the policy independently of the table, by the names of the RPCs.
#[test]
fn the_table_of_roles_covers_every_rpc_and_follows_the_policy() {
    for (path, _) in all_rpcs() {
        let (roles, method) = (roles_of(&path), path.rsplit('/').next().expect("a method"));
        let may = |role| roles.contains(&role);
        if path.starts_with("/grpc.") || ["Enroll", "RenewCertificate"].contains(&method) {
            assert_eq!(roles, Role::ALL, "{path}");
        } else if path.starts_with("/sdm.internal.") {
            let caller = if ["OpenSession", "Pull"].contains(&method) { Role::Worker } else { Role::Member };
            assert_eq!(roles, [caller], "{path} needs a row in proto/src/tls/roles.rs");
        } else {
            assert!(may(Role::Admin), "{path} needs a row in proto/src/tls/roles.rs");
            let reads =
                ["Get", "List", "Watch", "Explain", "IssueRequestId"].iter().any(|verb| method.starts_with(verb));
            let is_private = path.contains("TransferService")
                || ["ListJoinTokens", "GetVmDefinition", "GetReplicaVm"].contains(&method);
            assert_eq!(may(Role::Viewer), reads && !is_private, "{path}");
            assert_eq!(may(Role::Member), may(Role::Viewer) || method == "GetVmDefinition", "{path}");
            assert_eq!(may(Role::Fence), ["GetWorker", "ListWorkers", "ConfirmWorkerDown"].contains(&method), "{path}");
            assert!(!may(Role::Worker), "{path}");
            let administers = ["Backup", "Certificate", "Cluster", "Settings"].iter().any(|noun| path.contains(noun));
            assert!(
                if may(Role::Viewer) { may(Role::Operator) } else { !(administers && may(Role::Operator)) },
                "{path}"
            );
        }
    }
}

#[test]
fn servers_enforce_the_table_for_every_rpc_and_role() {
    let cluster = Cluster::start(&Topology::standard().tls());
    runtime().block_on(async {
        for role in Role::ALL {
            let identity = cluster.identity(role, "probe");
            let [member, worker] = ["node-a", "host-1"].map(|node| channel(&cluster, node, &identity));
            for (path, node) in all_rpcs() {
                let channel = if node == "node-a" { &member } else { &worker };
                assert_eq!(is_denied(channel.clone(), &path).await, !roles_of(&path).contains(&role), "{role}: {path}");
            }
            assert!(is_denied(member, "/sdm.v1.DiskService/NotInTheTable").await, "{role}");
        }
    });
    cluster.make_domain("share-1");
    let create = ["disk", "create", "web-01", "--domain", "share-1", "--size", "1M"];
    let (viewer, operator) = (cluster.sdm_as(Role::Viewer, "vic"), cluster.sdm_as(Role::Operator, "olga"));
    viewer.refused(&create).says(DENIED, "ROLE_DENIED", &["viewer/vic", "CreateDisk"]);
    assert!(list(&viewer, "disk").is_empty());
    operator.done(&create);
    operator.refused(&["cert", "token", "create"]).says(DENIED, "ROLE_DENIED", &["operator/olga"]);
    cluster.sdm_as(Role::Worker, "host-1").refused(&["disk", "list"]).says(DENIED, "ROLE_DENIED", &["worker/host-1"]);
}

/// curl also verifies the server's address, as other standard clients do.
#[test]
fn only_enrollment_works_without_a_certificate() {
    if !ready("only_enrollment_works_without_a_certificate", &[Need::Tool("curl")]) {
        return;
    }
    let cluster = Cluster::start(&Topology::standard().tls());
    let (ca, rpcs) = (cluster.ca_dir().join("ca.pem"), all_rpcs());
    let urls: Vec<_> = rpcs.iter().map(|(path, node)| format!("https://{}{path}", cluster.address_of(node))).collect();
    let mut arguments = vec!["-sS", "--noproxy", "*", "--http2", "--cacert", text(&ca), "-X", "POST"];
    arguments.extend(["-H", "content-type: application/grpc", "-w", "%header{grpc-message}\n"]);
    arguments.extend(urls.iter().map(String::as_str));
    let answers = run("curl", &arguments).replace("%20", " ");
    assert_eq!(answers.lines().count(), rpcs.len(), "{answers}");
    for ((path, _), answer) in rpcs.iter().zip(answers.lines()) {
        let expected = if path.ends_with("/Enroll") { "Missing request message" } else { "presented no certificate" };
        assert!(answer.contains(expected), "{path}: {answer}");
    }
}

#[test]
fn a_certificate_cannot_act_as_another_principal() {
    let cluster = Cluster::start(&Topology::standard().tls());
    let status = cluster.sdm().done(&["status"]);
    let victim = text_of(&list(&cluster.sdm(), "worker")[0], "id").to_owned();
    let (worker, member) = (cluster.identity(Role::Worker, "host-2"), cluster.identity(Role::Member, "node-z"));
    let runtime = runtime();
    runtime.block_on(async {
        let sender = |name: &str| {
            let own = OwnIdentity::default();
            let (cluster_id, epoch) = (text_of(&status, "cluster_id").to_owned(), 1);
            own.set(PeerIdentity { cluster_id, epoch, name: name.to_owned() });
            CallCredentials::internal(ClusterSecret::default(), own, "")
        };
        let new_id = "0f0f0f0f-1111-4222-8333-444444444444";
        for (id, name, from) in [
            (victim.as_str(), "host-2", format!("worker/{victim}")),
            (new_id, "host-3", format!("worker/{new_id}")),
            (new_id, "host-2", "member/1".to_owned()),
        ] {
            let [machine_id, boot_id, process_nonce, address] = ["m", "b", "n", "127.0.0.1:1"].map(str::to_owned);
            let (worker_id, name) = (id.to_owned(), name.to_owned());
            let hello =
                internal::Hello { worker_id, name, machine_id, boot_id, process_nonce, address, ..Default::default() };
            let hello = internal::WorkerMessage { message: Some(internal::worker_message::Message::Hello(hello)) };
            let link = channel(&cluster, "node-a", &worker);
            let mut gateway = WorkerGatewayServiceClient::with_interceptor(link, sender(&from));
            let refused = gateway.open_session(tokio_stream::once(hello)).await.expect_err("a refusal");
            assert_eq!(from_status(&refused).reason, "WRONG_PRINCIPAL", "{id} from {from}");
        }
        for (identity, reason) in [(&worker, "ROLE_DENIED"), (&member, "WRONG_PRINCIPAL")] {
            let link = channel(&cluster, "node-a", identity);
            let mut client = MemberServiceClient::with_interceptor(link, sender("member/1"));
            let refused = client.ping(internal::PingRequest::default()).await.expect_err("a refusal");
            assert_eq!(from_status(&refused).reason, reason);
        }
        let mut client = MemberServiceClient::new(channel(&cluster, "node-a", &member));
        let refused = client.join(internal::JoinRequest { name: "node-y".into(), ..Default::default() }).await;
        assert_eq!(from_status(&refused.expect_err("a refusal")).reason, "WRONG_PRINCIPAL");
    });

    // Neither a worker nor a client can pose as a member.
    let at = |address: &str| Sdm { endpoints: vec![address.to_owned()], ..cluster.sdm() };
    at(cluster.address_of("host-1")).refused(&["status"]).says(UNAVAILABLE, "WRONG_ROLE", &["worker/host-1"]);
    let viewer = Tls::open(&cluster.identity(Role::Viewer, "vic")).expect("an identity");
    let listening = viewer.transport(&ClusterSecret::default()).listen("127.0.0.1:0".to_owned());
    let (address, mut incoming) = runtime.block_on(listening).expect("a port");
    runtime.spawn(async move { while incoming.next().await.is_some() {} });
    at(&address).refused(&["status"]).says(UNAVAILABLE, "WRONG_ROLE", &["server authentication"]);

    // A process refuses an identity that is not its own before it starts.
    let data = cluster.path("unused");
    let start =
        ["coordinator", "--name", "node-q", "--listen", "127.0.0.1:0", "--data-dir", text(&data), "--bootstrap"];
    cluster.sdm_with(member).refused(&start).says(2, "WRONG_PRINCIPAL", &["member/node-z", "member/node-q"]);
    cluster.sdm_with(worker).refused(&start).says(2, "WRONG_ROLE", &["worker/host-2"]);
}
