//! The CA and the TLS identities of a test cluster. They are signed without the cluster, as by `cert issue --ca-dir`.

use super::Cluster;
use super::Sdm;
use sdm_proto::tls;
use sdm_proto::tls::Authority;
use sdm_proto::tls::Principal;
use sdm_proto::tls::Role;
use std::path::PathBuf;
use std::time::Duration;

impl Cluster {
    /// The directory of the CA, which is created on first use.
    pub fn ca_dir(&self) -> PathBuf {
        let dir = self.path("tls/ca");
        if !dir.exists() {
            Authority::create(&dir).expect("a CA is created");
        }
        dir
    }

    /// The directory of a principal's identity, which is created on first use.
    pub fn identity(&self, role: Role, name: &str) -> PathBuf {
        self.identity_with(role, name, &[], tls::LIFETIME_DEFAULT)
    }

    /// Like `identity`, with the hosts and the lifetime of a new certificate.
    pub fn identity_with(&self, role: Role, name: &str, hosts: &[String], lifetime: Duration) -> PathBuf {
        let dir = self.path(&format!("tls/{role}-{name}"));
        if !dir.exists() {
            let principal = Principal::new(role, name).expect("a valid name");
            let authority = Authority::open(&self.ca_dir()).expect("the CA");
            authority.issue(&dir, &principal, hosts, lifetime).expect("an identity is issued");
        }
        dir
    }

    /// A command runner with a principal's identity.
    pub fn sdm_as(&self, role: Role, name: &str) -> Sdm {
        self.sdm_with(self.identity(role, name))
    }

    /// A command runner with the identity in this directory.
    pub fn sdm_with(&self, identity: PathBuf) -> Sdm {
        Sdm { tls: Some(identity), secret: None, ..self.sdm() }
    }
}
