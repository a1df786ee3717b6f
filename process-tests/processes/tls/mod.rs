//! Mutual TLS with roles. The move from a shared secret is in `rolling_restart`.
//!
//! - `roles`: what each role may call, and whom a certificate may act as.
//! - `refusals`: missing, foreign, expired and revoked certificates.
//! - `tokens`: enrollment.
//! - `renewal`: new certificates without a restart, and an operator's own CA.
//! - `transfers`: disk data and the audit log.
//! - `principals`: what belongs to one client.

mod principals;
mod refusals;
mod renewal;
mod roles;
mod tokens;
mod transfers;

use sdm_proto::auth::ClusterSecret;
use sdm_proto::net;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::tls::Tls;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::items;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::Path;
use tonic::transport::Channel;

/// The exit codes of a refusal by the server, and of a server that the client cannot use.
const DENIED: i32 = 6;
const UNAVAILABLE: i32 = 20;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Runtime::new().expect("a runtime")
}

/// A channel to a node. Needs a runtime.
fn channel(cluster: &Cluster, node: &str, identity: &Path) -> Channel {
    let transport = Tls::open(identity).expect("an identity").transport(&ClusterSecret::default());
    let open = if node.starts_with("host-") { net::worker_channel } else { net::channel };
    open(&transport, cluster.address_of(node)).expect("an address")
}

fn certificate_in(identity: &Path) -> CertificateInfo {
    CertificateInfo::from_pem(&std::fs::read_to_string(identity.join("cert.pem")).expect("cert.pem")).expect("valid")
}

/// Waits until `cert list` shows the certificate of an identity, and returns its row.
#[track_caller]
fn listed(sdm: &Sdm, identity: &Path) -> Value {
    until("the certificate is listed", || {
        let (serial, all) = (certificate_in(identity).serial, items(&sdm.done(&["cert", "list", "--all"])));
        all.iter().find(|row| row["serial"] == serial).cloned().ok_or_else(|| format!("{all:?}"))
    })
}

/// Waits until a command fails with this reason. A revocation takes a moment to reach every process.
#[track_caller]
fn await_refusal(sdm: &Sdm, reason: &str) {
    until(reason, || {
        let finished = sdm.run(&["disk", "list"]);
        if finished.stderr.contains(reason) { Ok(()) } else { Err(format!("{finished:?}")) }
    });
}

/// The messages of the status checks with this code.
fn warnings(sdm: &Sdm, code: &str) -> Vec<String> {
    let checks = sdm.done(&["status"])["checks"].as_array().cloned().unwrap_or_default();
    checks.iter().filter(|check| check["code"] == code).map(|check| check["message"].to_string()).collect()
}
