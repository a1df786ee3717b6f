//! Each reason why a connection is not trusted has its own error.

use super::DENIED;
use super::UNAVAILABLE;
use super::await_refusal;
use super::certificate_in;
use super::channel;
use super::listed;
use super::runtime;
use sdm_proto::status::from_status;
use sdm_proto::tls::Role;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::transfer_service_client::TransferServiceClient;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use sdm_test_processes::until;
use sdm_test_support::TIMEOUT;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

#[test]
fn plain_text_another_ca_and_an_expired_certificate_are_named() {
    let cluster = Cluster::start(&Topology::standard().tls());
    let brief = cluster.identity_with(Role::Admin, "brief", &[], Duration::from_secs(1));
    // A client that never finishes its handshake does not delay other clients.
    let mut stuck = std::net::TcpStream::connect(cluster.address_of("node-a")).expect("a connection");
    std::io::Write::write_all(&mut stuck, &[0x16]).expect("one byte");

    Sdm { tls: None, ..cluster.sdm() }.refused(&["status"]).says(DENIED, "TLS_REQUIRED", &["only TLS"]);
    let other = Cluster::start(&Topology::standard().hosts(&[]));
    other.sdm_as(Role::Admin, "eve").refused(&["status"]).says(UNAVAILABLE, "TLS_NOT_ENABLED", &["does not use TLS"]);
    other.sdm().refused(&["cert", "token", "create"]).says(5, "TLS_NOT_ENABLED", &["without TLS"]);

    let foreign = other.identity(Role::Admin, "eve");
    let stranger = cluster.sdm_with(foreign.clone());
    stranger.refused(&["status"]).says(UNAVAILABLE, "UNKNOWN_CA", &["the server at"]);
    fs::copy(cluster.ca_dir().join("ca.pem"), foreign.join("ca.pem")).expect("the stranger trusts the cluster");
    stranger.refused(&["status"]).says(DENIED, "UNKNOWN_CA", &["admin/eve"]);

    let expired = cluster.sdm_with(brief);
    await_refusal(&expired, "CERTIFICATE_EXPIRED");
    expired.refused(&["cert", "renew"]).says(DENIED, "CERTIFICATE_EXPIRED", &["admin/brief", "expired at 2"]);
}

#[test]
fn unusable_files_are_named_and_nothing_is_overwritten() {
    let cluster = Cluster::prepare(&Topology::standard());
    let (sdm, ca, ann) = (cluster.sdm(), cluster.path("ca"), cluster.path("ann"));
    // `--tls-dir` may name the identity that is about to be created.
    let offline = cluster.sdm_with(ann.clone());
    offline.refused(&["status"]).says(2, "BAD_TLS_DIR", &["cert.pem"]);
    offline.done(&["cert", "ca", text(&ca)]);
    sdm.refused(&["cert", "ca", text(&ca)]).says(4, "IDENTITY_EXISTS", &["ca.pem"]);
    let issue = |name, role| ["cert", "issue", name, "--role", role, "--dir", text(&ann), "--ca-dir", text(&ca)];
    sdm.refused(&issue("ann", "root")).says(2, "BAD_ROLE", &["root"]);
    sdm.refused(&issue("ann (x)", "admin")).says(2, "BAD_NAME", &[]);
    let reserved = [&issue("h", "worker")[..], &["--host", "member.sdm.internal"]].concat();
    sdm.refused(&reserved).says(2, "BAD_ADDRESS", &["member.sdm.internal"]);
    offline.done(&issue("ann@example.com", "admin"));
    sdm.refused(&issue("bob", "admin")).says(4, "IDENTITY_EXISTS", &["cert.pem"]);
    for key in [ca.join("ca-key.pem"), ann.join("key.pem")] {
        assert_eq!(fs::metadata(&key).expect("a key").permissions().mode() & 0o777, 0o600, "{key:?}");
    }
    assert!(!ann.join("ca-key.pem").exists());
    fs::copy(ca.join("ca-key.pem"), ann.join("key.pem")).expect("another key");
    offline.refused(&["status"]).says(2, "BAD_TLS_DIR", &["key.pem", "not the key of cert.pem"]);
}

#[test]
fn revocation_ends_open_streams_at_members_and_workers() {
    let mut cluster = Cluster::start(&Topology::three_members().tls());
    let (admin, dir) = (cluster.sdm(), cluster.path("olga"));
    admin.done(&["cert", "issue", "olga", "--role", "operator", "--dir", text(&dir)]);
    assert_eq!(listed(&admin, &dir)["issued_by"], "admin/root");
    let (olga, runtime) = (cluster.sdm_with(dir.clone()), runtime());
    let watch = |node| {
        runtime.block_on(async {
            let mut client = HealthClient::new(channel(&cluster, node, &dir));
            client.watch(HealthCheckRequest::default()).await.expect("a stream").into_inner()
        })
    };
    let streams = ["node-a", "node-b", "node-c", "host-1"].map(watch);

    // Serial numbers are accepted as openssl prints them.
    let serial = certificate_in(&dir).serial.to_uppercase();
    assert_eq!(admin.done(&["cert", "revoke", &serial, "--reason", "laptop lost"])["revoked"][0]["name"], "olga");
    runtime.block_on(async {
        for mut stream in streams {
            let ending = async { while stream.message().await.is_ok_and(|message| message.is_some()) {} };
            tokio::time::timeout(TIMEOUT, ending).await.expect("the stream ends");
        }
        let mut transfers = TransferServiceClient::new(channel(&cluster, "host-1", &dir));
        let refused = transfers.get_transfer_features(v1::GetTransferFeaturesRequest::default()).await;
        assert_eq!(from_status(&refused.expect_err("a refusal")).reason, "CERTIFICATE_REVOKED");
    });
    olga.refused(&["cert", "renew"]).says(DENIED, "CERTIFICATE_REVOKED", &["operator/olga"]);
    let events = items(&admin.done(&["events", "--kind", "cert-revoked"]));
    assert_eq!(text_of(&events[0], "text"), "of operator/olga, revoked by admin/root: laptop lost");

    // A certificate that the cluster has never seen.
    let unseen = cluster.identity(Role::Viewer, "vic");
    admin.refused(&["cert", "revoke", "vic"]).says(3, "CERTIFICATE_NOT_FOUND", &["vic"]);
    admin.done(&["cert", "revoke", "--file", text(&unseen.join("cert.pem"))]);
    await_refusal(&cluster.sdm_with(unseen), "CERTIFICATE_REVOKED");

    for (role, name) in [(Role::Admin, "root"), (Role::Member, "node-c"), (Role::Worker, "host-1")] {
        listed(&admin, &cluster.identity(role, name));
    }
    admin.refused(&["cert", "revoke", "root"]).says(5, "REVOKES_ITSELF", &["admin/root"]);
    admin.refused(&["cert", "revoke", "node-c"]).says(5, "CERTIFICATE_IN_USE", &["member node-c"]);
    admin.done(&["cert", "revoke", "worker/host-1"]);
    assert_eq!(
        cluster.process("host-1").expect("it runs").wait_for_exit(TIMEOUT).expect("it exits by itself").code(),
        Some(DENIED)
    );
    assert!(cluster.read_log("host-1").contains("the certificate of worker/host-1 was revoked"));

    cluster.sdm_at(&["node-a"]).done(&["cert", "revoke", "node-c", "--force"]);
    until("the others disconnect from the member", || {
        let members = items(&cluster.sdm_at(&["node-a"]).done(&["member", "list"]));
        if members[2]["error"].to_string().contains("was revoked") { Ok(()) } else { Err(format!("{members:?}")) }
    });
    // Clients do not know of the revocation, and must not take the member's refusal for their own.
    cluster.sdm_at(&["node-c", "node-a"]).done(&["disk", "list"]);
}

#[test]
fn a_revocation_by_name_refuses_earlier_certificates_that_the_cluster_has_never_seen() {
    let cluster = Cluster::start(&Topology::standard().tls());
    let admin = cluster.sdm();
    let unseen = cluster.identity(Role::Operator, "ci");
    let revoked = admin.run(&["cert", "revoke", "operator/ci"]);
    assert!(revoked.code == 0 && revoked.stderr.contains("has seen no certificate"), "{revoked:?}");
    await_refusal(&cluster.sdm_with(unseen.clone()), "CERTIFICATE_REVOKED");
    cluster.sdm_with(unseen.clone()).refused(&["cert", "renew"]).says(DENIED, "CERTIFICATE_REVOKED", &[]);
    let runtime = runtime();
    until("the worker refuses it too", || {
        let answer = runtime.block_on(async {
            let mut transfers = TransferServiceClient::new(channel(&cluster, "host-1", &unseen));
            transfers.get_transfer_features(v1::GetTransferFeaturesRequest::default()).await
        });
        match answer.map_err(|status| from_status(&status).reason) {
            Err(reason) if reason == "CERTIFICATE_REVOKED" => Ok(()),
            answer => Err(format!("{answer:?}")),
        }
    });

    // Later certificates work at once, whether the cluster signs them or not.
    let ca = cluster.ca_dir();
    for (dir, options) in [("signed-inside", &[][..]), ("signed-outside", &["--ca-dir", text(&ca)])] {
        let dir = cluster.path(dir);
        admin.done(&[&["cert", "issue", "ci", "--role", "operator", "--dir", text(&dir)], options].concat());
        cluster.sdm_with(dir).done(&["disk", "list"]);
    }

    for (name, role) in [("kvm3", "admin"), ("pacemaker-kvm3", "fence"), ("kvm33", "admin"), ("admin", "admin")] {
        let dir = cluster.path(&format!("{role}-{name}"));
        admin.done(&["cert", "issue", name, "--role", role, "--dir", text(&dir)]);
    }
    let clients = &admin.done(&["cert", "revoke", "member/kvm3"])["host_clients"];
    assert_eq!(*clients, serde_json::json!(["admin/admin", "admin/kvm3", "fence/pacemaker-kvm3"]));

    // A revoked admin cannot return with a token that it created, or that names it.
    let revoked_admin = cluster.sdm_with(cluster.path("admin-kvm3"));
    let tokens = [(&revoked_admin, "spare"), (&admin, "kvm3"), (&admin, "kvm4")].map(|(creator, name)| {
        text_of(&creator.done(&["cert", "token", "create", "--role", "admin", "--name", name]), "token").to_owned()
    });
    admin.done(&["cert", "revoke", "admin/kvm3"]);
    let dir = cluster.path("enrolled");
    for token in &tokens[..2] {
        admin.refused(&["cert", "enroll", token, "--dir", text(&dir)]).says(DENIED, "JOIN_TOKEN_REVOKED", &[]);
    }
    admin.done(&["cert", "enroll", &tokens[2], "--dir", text(&dir)]);
}

#[test]
fn revocations_survive_a_restart_and_a_restore_and_no_key_is_stored() {
    let mut cluster = Cluster::start(&Topology::standard().hosts(&[]).tls());
    let (admin, identity) = (cluster.sdm(), cluster.identity(Role::Viewer, "vic"));
    let viewer = cluster.sdm_with(identity.clone());
    admin.done(&["cert", "revoke", "--file", text(&identity.join("cert.pem"))]);
    let token = text_of(&admin.done(&["cert", "token", "create"]), "token").to_owned();
    admin.done(&["cert", "enroll", &token, "--name", "new", "--dir", text(&cluster.path("new"))]);
    let backup = cluster.path("backup");
    admin.done(&["backup", "create", text(&backup)]);
    cluster.kill("node-a");

    let key = fs::read_to_string(cluster.ca_dir().join("ca-key.pem")).expect("the CA's key");
    let key_line = key.lines().nth(2).expect("a line of the key");
    for secret in [key_line, &token] {
        let paths = [cluster.path("node-a"), cluster.path("logs"), backup.clone()];
        let found = try_run("grep", &["-rlF", "--", secret, text(&paths[0]), text(&paths[1]), text(&paths[2])]);
        assert_eq!(found.status.code(), Some(1), "{found:?}");
    }

    cluster.start_node("node-a");
    cluster.await_members(1);
    viewer.refused(&["status"]).says(DENIED, "CERTIFICATE_REVOKED", &[]);
    cluster.kill("node-a");
    let data = cluster.path("node-a");
    fs::remove_dir_all(&data).expect("the data directory is lost");
    let address = cluster.address_of("node-a");
    admin.done(&[
        "backup",
        "restore",
        text(&backup),
        "--data-dir",
        text(&data),
        "--name",
        "node-a",
        "--advertise",
        address,
    ]);
    cluster.start_node("node-a");
    cluster.await_members(1);
    viewer.refused(&["status"]).says(DENIED, "CERTIFICATE_REVOKED", &[]);
    assert!(items(&admin.done(&["cert", "token", "list"])).is_empty());
}
