//! Certificates are renewed and replaced while their processes run.

use super::certificate_in;
use super::listed;
use super::warnings;
use sdm_proto::tls;
use sdm_proto::tls::Authority;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::tls::Role;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::fs;
use std::path::Path;
use std::time::Duration;

const HOUR_S: u64 = 3600;

/// Replaces a certificate with one for the same key that was issued `age_s` ago.
fn reissue(cluster: &Cluster, identity: &Path, age_s: u64, lifetime_s: u64) -> CertificateInfo {
    let (old, authority) = (certificate_in(identity), Authority::open(&cluster.ca_dir()).expect("the CA"));
    let (issued, lifetime) = (tls::unix_now() - age_s, Duration::from_secs(lifetime_s));
    let signed = authority.sign_at(issued, &old.public_key, &old.principal, &old.hosts, lifetime);
    let (new, signed) = signed.expect("a certificate");
    // A running member must not read half of the file.
    fs::write(identity.join("cert.new"), signed.certificate_pem).expect("cert.new");
    fs::rename(identity.join("cert.new"), identity.join("cert.pem")).expect("cert.pem");
    new
}

fn await_expiry(certificate: &CertificateInfo) {
    until(
        "the certificate expires",
        || if tls::unix_now() > certificate.not_after { Ok(()) } else { Err(String::new()) },
    );
}

#[test]
fn members_and_workers_outlive_their_certificates() {
    let mut cluster = Cluster::prepare(&Topology::three_members().tls());
    let sdm = cluster.sdm();
    let nodes = [(Role::Member, "node-b"), (Role::Member, "node-c"), (Role::Worker, "host-1")];
    let identities = nodes.map(|(role, name)| cluster.identity(role, name));
    // Another member signs for this one.
    fs::remove_file(identities[1].join("ca-key.pem")).expect("the CA's key");
    let first = identities.each_ref().map(|identity| reissue(&cluster, identity, 0, 15));
    for name in ["node-a", "node-b", "node-c", "host-1"] {
        cluster.start_node(name);
    }
    cluster.await_members(3);
    cluster.await_worker("host-1");
    cluster.make_domain("share-1");
    let session = list(&sdm, "worker")[0]["session_id"].clone();
    for (old, identity) in first.iter().zip(&identities) {
        await_expiry(old);
        let new = certificate_in(identity);
        assert!(new.not_after > old.not_after && new.hosts == old.hosts, "{old:?} {new:?}");
        assert_eq!(listed(&sdm, identity)["issued_by"], "renewal");
    }
    cluster.await_members(3);
    sdm.done(&["disk", "create", "web-01", "--domain", "share-1", "--size", "1M"]);
    assert_eq!(list(&sdm, "worker")[0]["session_id"], session, "the worker kept its session");
}

#[test]
fn a_member_that_was_down_at_expiry_starts_and_status_warns_of_other_certificates() {
    let mut cluster = Cluster::prepare(&Topology::standard().tls());
    let member = cluster.identity(Role::Member, "node-a");
    let expired = reissue(&cluster, &member, 2 * HOUR_S, HOUR_S);
    cluster.start_node("node-a");
    until("the member signs a certificate", || {
        (certificate_in(&member) != expired).then_some(()).ok_or_else(String::new)
    });
    cluster.await_members(1);

    let admin = cluster.sdm();
    // The warning begins in the last quarter of a certificate's lifetime.
    let identity = cluster.identity(Role::Viewer, "ann");
    reissue(&cluster, &identity, 7 * HOUR_S, 8 * HOUR_S);
    let ann = cluster.sdm_with(identity);
    ann.done(&["status"]);
    let of_ann = || warnings(&admin, "CERTIFICATE_EXPIRING").iter().any(|message| message.contains("viewer/ann"));
    until("status warns", || of_ann().then_some(()).ok_or_else(String::new));
    ann.done(&["cert", "renew"]);
    assert!(!of_ann());
}

#[test]
fn an_operators_ca_works_and_replaced_files_are_reloaded() {
    if !ready("an_operators_ca_works_and_replaced_files_are_reloaded", &[Need::Tool("openssl")]) {
        return;
    }
    let mut cluster = Cluster::prepare(&Topology::standard().hosts(&[]).tls());
    let [ca, ca_key] = ["own-ca.pem", "own-ca-key.pem"].map(|file| cluster.path(file));
    let openssl = |subject: &str, key: &Path, out: &Path, more: &[&str]| {
        let fixed = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "90", "-subj", subject];
        run("openssl", &[&fixed[..], &["-keyout", text(key), "-out", text(out)], more].concat());
    };
    openssl("/CN=Example CA", &ca_key, &ca, &[]);
    let issue = |subject: &str, dir: &Path| {
        let signer = ["-CA", text(&ca), "-CAkey", text(&ca_key), "-addext", "basicConstraints=CA:FALSE"];
        openssl(subject, &dir.join("key.pem"), &dir.join("cert.pem"), &signer);
        fs::copy(&ca, dir.join("ca.pem")).expect("ca.pem");
    };
    let (member, admin) = (cluster.identity(Role::Member, "node-a"), cluster.identity(Role::Admin, "root"));
    fs::remove_file(member.join("ca-key.pem")).expect("the CA's key");
    issue("/O=Example/OU=sdm-member/CN=node-a", &member);
    issue("/OU=sdm-admin/CN=root", &admin);
    cluster.start_node("node-a");
    cluster.await_members(1);
    let sdm = cluster.sdm();
    assert_eq!(listed(&sdm, &member)["issued_by"], serde_json::Value::Null);
    assert_eq!(warnings(&sdm, "CA_EXPIRING").len(), 1);
    sdm.refused(&["cert", "renew"]).says(5, "NO_CA_KEY", &["ca-key.pem"]);

    fs::write(member.join("key.pem"), "half a file").expect("key.pem");
    sdm.done(&["status"]);
    issue("/OU=sdm-member/CN=node-a", &member);
    listed(&sdm, &member);
    issue("/OU=admin/CN=root", &admin);
    sdm.refused(&["status"]).says(2, "BAD_CERTIFICATE", &["cert.pem", "one role"]);
}

/// Follows the steps in docs/operate/security.md.
#[test]
fn the_ca_is_replaced_without_a_restart() {
    let cluster = Cluster::start(&Topology::standard().tls());
    let (sdm, new_ca, left_out) = (cluster.sdm(), cluster.path("new-ca"), cluster.identity(Role::Viewer, "vic"));
    let principals = [(Role::Member, "node-a"), (Role::Worker, "host-1"), (Role::Admin, "root")];
    let identities = principals.map(|(role, name)| cluster.identity(role, name));
    sdm.done(&["cert", "ca", text(&new_ca)]);
    let [old, new] = [cluster.ca_dir(), new_ca.clone()].map(|dir| fs::read(dir.join("ca.pem")).expect("ca.pem"));
    for dir in identities.iter().chain([&left_out]) {
        fs::write(dir.join("ca.pem"), [&old[..], &new[..]].concat()).expect("ca.pem");
    }
    fs::copy(new_ca.join("ca-key.pem"), identities[0].join("ca-key.pem")).expect("the new key");
    let await_left_out = |processes: &[&str]| {
        until("status names the processes that are left", || {
            let found = warnings(&sdm, "CA_MISMATCH");
            let are_named = found.iter().zip(processes).all(|(message, process)| message.contains(process));
            if are_named && found.len() == processes.len() { Ok(()) } else { Err(format!("{found:?}")) }
        });
    };
    await_left_out(&["member node-a has", "worker host-1 has"]);
    let new_name = Authority::open(&new_ca).expect("the new CA").name();
    for (dir, left) in identities.iter().zip([&["worker host-1 has"][..], &[], &[]]) {
        assert_ne!(listed(&sdm, dir)["ca"], new_name);
        cluster.sdm_with(dir.clone()).done(&["cert", "renew"]);
        assert_eq!(listed(&sdm, dir)["ca"], new_name);
        await_left_out(left);
    }
    for dir in &identities {
        fs::write(dir.join("ca.pem"), &new).expect("ca.pem");
    }
    cluster.make_domain("share-1");
    sdm.done(&["disk", "create", "web-01", "--domain", "share-1", "--size", "1M"]);
    sdm.done(&["disk", "export", "web-01", text(&cluster.path("exported"))]);
    cluster.sdm_with(left_out).refused(&["status"]).says(6, "UNKNOWN_CA", &["viewer/vic"]);
}

#[test]
fn a_certificate_that_its_host_renews_keeps_the_time_that_revocations_compare() {
    let cluster = Cluster::prepare(&Topology::standard().tls());
    let authority = Authority::open(&cluster.ca_dir()).expect("the CA");
    let issued = tls::unix_now() - 400 * 86_400;
    let current = certificate_in(&cluster.identity(Role::Member, "node-a"));
    let (expired, _) = authority.renew_at(issued, &current).expect("an expired certificate");
    let (first, _) = authority.renew(&expired).expect("a successor");
    let (second, _) = authority.renew(&first).expect("another successor");
    assert_eq!((first.issued_unix(), second.issued_unix()), (issued, issued));
    assert!(!second.remaining().is_zero() && second.lifetime() == current.lifetime(), "{second:?}");
    let (by_cluster, _) = authority.renew_at(issued + 1, &second).expect("the cluster's renewal");
    assert_eq!(by_cluster.issued_unix(), issued + 1);
}

#[test]
fn a_revocation_by_serial_number_refuses_what_the_host_signs_afterwards() {
    let cluster = Cluster::start(&Topology::standard().tls());
    let authority = Authority::open(&cluster.ca_dir()).expect("the CA");
    let dir = cluster.identity(Role::Viewer, "vic");
    cluster.sdm_with(dir.clone()).done(&["status"]);
    let revoked = certificate_in(&dir);
    cluster.sdm().done(&["cert", "revoke", "--file", text(&dir.join("cert.pem"))]);
    let (first, first_pem) = authority.renew(&revoked).expect("a successor");
    let (_, second_pem) = authority.renew(&first).expect("another successor");
    for pem in [first_pem, second_pem] {
        fs::write(dir.join("cert.pem"), pem).expect("cert.pem");
        cluster.sdm_with(dir.clone()).refused(&["status"]).says(6, "CERTIFICATE_REVOKED", &[]);
    }
}
