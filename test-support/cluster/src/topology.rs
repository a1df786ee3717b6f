//! Describes the members and workers of a test cluster.

#[derive(Debug, Clone)]
pub struct Host {
    pub name: &'static str,
    /// The cluster subdirectories that the worker can reach. Empty means all.
    pub reach: &'static [&'static str],
}

#[derive(Debug, Clone)]
pub struct Topology {
    pub members: usize,
    pub hosts: Vec<Host>,
    /// Whether every process has an HTTP listener.
    pub http: bool,
    /// Whether there is a secret.
    pub secret: bool,
    /// Whether every process has a TLS identity. Commands then run as admin/root.
    pub tls: bool,
}

impl Topology {
    /// One member, and one worker that reaches everything.
    pub fn standard() -> Self {
        Self { members: 1, hosts: vec![Host { name: "host-1", reach: &[] }], http: false, secret: false, tls: false }
    }

    /// One member, and two workers, of which each reaches one directory only.
    pub fn two_hosts() -> Self {
        let hosts = vec![Host { name: "host-1", reach: &["share-1"] }, Host { name: "host-2", reach: &["share-2"] }];
        Self { hosts, ..Self::standard() }
    }

    /// For tests of leaders, followers and quorums. Each member applies and checks every entry, so others use one.
    pub fn three_members() -> Self {
        Self::standard().members(3)
    }

    pub fn members(mut self, members: usize) -> Self {
        self.members = members;
        self
    }

    /// Replaces the workers.
    pub fn hosts(mut self, hosts: &[(&'static str, &'static [&'static str])]) -> Self {
        self.hosts = hosts.iter().map(|(name, reach)| Host { name, reach }).collect();
        self
    }

    /// Enables the HTTP listeners.
    pub fn http(mut self) -> Self {
        self.http = true;
        self
    }

    /// Enables mutual TLS.
    pub fn tls(mut self) -> Self {
        self.tls = true;
        self
    }

    /// Enables the cluster secret.
    pub fn secret(mut self) -> Self {
        self.secret = true;
        self
    }
}
