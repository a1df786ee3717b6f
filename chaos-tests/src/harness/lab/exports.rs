//! The NFS server's exports, and their mounts on the hosts.

use super::Guest;
use super::Lab;
use anyhow::Context;
use anyhow::Result;

/// The mount options of oVirt's hosts, which also use `soft`.
const MOUNT_OPTIONS: &str = "nosharecache,timeo=100,retrans=3,proto=tcp";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    V4_2,
    V4_1,
    /// Mounted with `nolock`, as oVirt does.
    V3,
}

/// A directory that belongs to 36:36, which both hosts mount at `/mnt/NAME`.
#[derive(Clone, Debug)]
pub struct Export {
    name: &'static str,
    version: Version,
    options: &'static str,
    /// The mount option `soft` or `hard`.
    recovery: &'static str,
    /// Its position among the lab's exports, from 1.
    number: usize,
    is_served: bool,
}

impl Export {
    pub fn new(name: &'static str, version: Version) -> Self {
        Self { name, version, options: "root_squash", recovery: "soft", number: 0, is_served: true }
    }

    /// Replaces the export option `root_squash`.
    pub fn with_options(self, options: &'static str) -> Self {
        Self { options, ..self }
    }

    /// Makes the hosts' calls wait for the server without a time limit.
    pub fn hard(self) -> Self {
        Self { recovery: "hard", ..self }
    }

    /// A version 4 client uses one connection for all addresses of a server, so only version 3 gets one per export.
    fn address(&self) -> String {
        match self.version {
            Version::V4_2 | Version::V4_1 => "10.77.1.3".to_owned(),
            Version::V3 => format!("10.77.1.{}", 10 + self.number),
        }
    }

    /// The server's directory, as `ADDRESS:/data/NAME`.
    fn remote_path(&self) -> String {
        format!("{}:/data/{}", self.address(), self.name)
    }
}

impl Lab {
    /// Serves the directory `/data/NAME`, and mounts it on both hosts.
    pub fn add_export(&mut self, export: Export) -> Result<()> {
        let export = Export { number: self.exports.len() + 1, ..export };
        self.run(Guest::Server, &format!("install -d -o 36 -g 36 /data/{}; sync", export.name))?;
        self.exports.push(export.clone());
        self.start_server()?;
        Guest::HOSTS.into_iter().try_for_each(|host| self.mount(host, &export))
    }

    pub(super) fn mount(&self, host: Guest, export: &Export) -> Result<()> {
        let version = match export.version {
            Version::V4_2 => "nfsvers=4.2",
            Version::V4_1 => "nfsvers=4.1",
            Version::V3 => "nfsvers=3,nolock",
        };
        let (from, at) = (export.remote_path(), format!("/mnt/{}", export.name));
        let options = format!("{},{MOUNT_OPTIONS},{version}", export.recovery);
        self.run(host, &format!("mkdir -p {at}; mount -t nfs -o {options} {from} {at}")).map(drop)
    }

    /// Starts the NFS server, or applies changes of the exports to it.
    pub fn start_server(&self) -> Result<()> {
        let mut script = ": >/etc/exports\n".to_owned();
        for export @ Export { name, version, options, number, is_served, .. } in &self.exports {
            if *is_served || *version == Version::V3 {
                let line = format!("/data/{name} 10.77.1.0/24(rw,sync,no_subtree_check,fsid={number},{options})");
                script += &format!("echo '{line}' >>/etc/exports\n");
            }
            if *version == Version::V3 {
                let address = format!("{}/32 dev eth1", export.address());
                script += &format!("ip address replace {address}\n");
                if !is_served {
                    script += &format!("ip address delete {address}\n");
                }
            }
        }
        self.run(Guest::Server, &format!("{script}/lab/nfsd start")).map(drop)
    }

    /// Stops the NFS service. The server's guest keeps running.
    pub fn stop_server(&self) -> Result<()> {
        self.step("the NFS server stops");
        self.run(Guest::Server, "/lab/nfsd stop").map(drop)
    }

    /// Makes the server drop a host's version 4 lease and locks, as if the host had been silent for too long.
    pub fn expire_nfs_lease(&self, host: Guest) -> Result<()> {
        self.step(&format!("the NFS server expires the lease of {host}"));
        let script = format!(
            "clients=$(grep -l '^address: \"10.77.1.{}:' /proc/fs/nfsd/clients/*/info)
             for info in $clients; do echo expire >${{info%info}}ctl; done",
            host as u8
        );
        self.run(Guest::Server, &script).map(drop)
    }

    /// Takes one export from both hosts, or gives it back. On version 3 its address stops answering, so calls hang
    /// until they time out. On version 4 it is unexported, so calls fail at once.
    pub fn set_served(&mut self, name: &str, is_served: bool) -> Result<()> {
        self.step(&format!("the export {name} {}", if is_served { "returns" } else { "is lost" }));
        let export = self.exports.iter_mut().find(|export| export.name == name);
        export.with_context(|| format!("there is no export {name}"))?.is_served = is_served;
        self.start_server()
    }
}
