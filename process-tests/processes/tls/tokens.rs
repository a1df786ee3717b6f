//! Join tokens: a host and a user enroll, and used, expired, revoked and foreign tokens are refused.

use super::DENIED;
use super::UNAVAILABLE;
use super::await_refusal;
use sdm_proto::tls::Authority;
use sdm_proto::tls::JoinToken;
use sdm_proto::tls::Role;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::fs;

fn create(sdm: &Sdm, options: &[&str]) -> String {
    text_of(&sdm.done(&[&["cert", "token", "create"], options].concat()), "token").to_owned()
}

#[test]
fn a_host_enrolls_once_and_its_member_can_sign() {
    let mut cluster = Cluster::start(&Topology::standard().tls());
    let (admin, anonymous, dir) = (cluster.sdm(), Sdm::default(), cluster.path("new"));
    let (token, elsewhere) = (create(&admin, &[]), cluster.path("elsewhere"));
    let enroll = |name, dir| anonymous.run(&["cert", "enroll", &token, "--name", name, "--dir", dir]);
    enroll("host-1", text(&dir)).refusal().says(4, "CERTIFICATE_EXISTS", &["worker/host-1"]);
    enroll("kvm", text(&dir)).result();
    assert!(dir.join("member/ca-key.pem").exists() && !dir.join("worker/ca-key.pem").exists());
    enroll("kvm", text(&elsewhere)).refusal().says(DENIED, "JOIN_TOKEN_USED", &["kvm"]);
    // As after a lost reply, or a crash between the two identities.
    fs::remove_file(dir.join("worker/cert.pem")).expect("a certificate");
    enroll("kvm", text(&dir)).result();
    assert_eq!(items(&admin.done(&["cert", "token", "list"]))[0]["used_by"], "kvm");

    for (role, node) in [("member", "kvm"), ("worker", "kvm")] {
        fs::rename(dir.join(role), cluster.path(&format!("tls/{role}-{node}"))).expect("the identity is installed");
    }
    cluster.add_joining("kvm", "node-a");
    cluster.start_node("kvm");
    cluster.await_members(2);
    let ann = cluster.path("ann");
    until("the new member issues a certificate", || {
        let issued = cluster.sdm_at(&["kvm"]).run(&["cert", "issue", "ann", "--role", "viewer", "--dir", text(&ann)]);
        if issued.code == 0 { Ok(()) } else { Err(issued.stderr) }
    });
    cluster.sdm_with(ann).done(&["status"]);
    admin.refused(&["cert", "revoke", "kvm"]).says(2, "AMBIGUOUS", &["several roles"]);
}

#[test]
fn a_token_works_only_as_it_was_granted() {
    let cluster = Cluster::start(&Topology::standard().hosts(&[]).tls());
    let (admin, dir) = (cluster.sdm(), cluster.path("ann"));
    let enroll = |token: &str| Sdm::default().run(&["cert", "enroll", token, "--dir", text(&dir)]);
    let for_ann = ["--role", "viewer", "--name", "ann"];
    admin.refused(&["cert", "token", "create", "--role", "viewer"]).says(2, "BAD_NAME", &["needs a name"]);

    let expired = create(&admin, &[&for_ann[..], &["--ttl", "1ms"]].concat());
    enroll(&expired).refusal().says(DENIED, "JOIN_TOKEN_EXPIRED", &[]);
    let revoked = create(&admin, &for_ann);
    assert_eq!(admin.done(&["cert", "token", "revoke", &revoked])["state"], "revoked");
    enroll(&revoked).refusal().says(DENIED, "JOIN_TOKEN_REVOKED", &[]);

    let token = create(&admin, &for_ann);
    enroll(&token[..token.len() - 4]).refusal().says(2, "BAD_JOIN_TOKEN", &["incomplete"]);
    let parsed: JoinToken = token.parse().expect("a token");
    let (mut as_admin, mut as_bob) = (parsed.clone(), parsed.clone());
    (as_admin.roles, as_bob.name) = (vec![Role::Admin], Some("bob".to_owned()));
    enroll(&as_admin.encode()).refusal().says(DENIED, "ROLE_DENIED", &["admin"]);
    enroll(&as_bob.encode()).refusal().says(DENIED, "WRONG_PRINCIPAL", &["bob"]);
    let invented = |fingerprint| {
        JoinToken::new(fingerprint, parsed.endpoints.clone(), parsed.roles.clone(), parsed.name.clone())
            .expect("a token")
    };
    enroll(&invented([7; 32]).encode()).refusal().says(UNAVAILABLE, "UNKNOWN_CA", &["the server at"]);
    let fingerprint = Authority::open(&cluster.ca_dir()).expect("the CA").fingerprint();
    enroll(&invented(fingerprint).encode()).refusal().says(DENIED, "JOIN_TOKEN_UNKNOWN", &[]);

    // A terminal or a mail program may wrap the line.
    enroll(&format!(" {}\r\n  {}\n", &token[..40], &token[40..])).result();
    let ann = cluster.sdm_with(dir.clone());
    ann.done(&["status"]);
    admin.done(&["cert", "revoke", "ann"]);
    await_refusal(&ann, "CERTIFICATE_REVOKED");
    fs::remove_file(dir.join("cert.pem")).expect("a certificate");
    enroll(&token).refusal().says(DENIED, "JOIN_TOKEN_REVOKED", &[]);
}
