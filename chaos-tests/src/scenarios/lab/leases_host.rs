//! A host's sanlock daemon, and a lockspace as sdm and as sanlock's own tools show it.

use super::disk::on_server;
use super::job::Job;
use crate::harness::lab::Guest;
use crate::harness::lab::Lab;
use crate::harness::lab::text;
use anyhow::Context;
use anyhow::Result;
use anyhow::ensure;
use serde_json::Value;

/// Short, because fencing takes eight of these and 60 s, but long enough for emulated guests on a busy machine.
pub const IO_TIMEOUT_S: u64 = 3;

/// Starts the watchdog and the daemon, as the user `sanlock`. Their logs are in the shared directory.
pub fn start_sanlock(lab: &Lab, host: Guest) -> Result<()> {
    let script = format!(
        "modprobe softdog; mkdir -p /run/wdmd; install -d -o sanlock -g sanlock /run/sanlock
         setsid wdmd -D -G sanlock >>/share/wdmd-{host}.log 2>&1 &
         setsid sanlock daemon -D -U sanlock -G sanlock -w 1 -e {host} >>/share/sanlock-{host}.log 2>&1 &
         until [ -S /run/wdmd/wdmd.sock ] && [ -S /run/sanlock/sanlock.sock ]; do sleep 0.2; done"
    );
    lab.run(host, &script).map(drop)
}

/// A line of `sanlock direct dump`: a host id's record, or a lease with its owner.
#[derive(Debug)]
pub struct Record {
    /// The host's name, or the lease's.
    name: String,
    /// The owner's uptime in seconds. 0 means free.
    pub timestamp: u64,
    /// Host id and generation.
    owner: (u64, u64),
}

/// Reads a lease file on the server, which is independent of both hosts.
fn dump(lab: &Lab, path: &str) -> Result<Vec<Record>> {
    let output = lab.run(Guest::Server, &format!("sanlock direct dump {}", on_server(path)))?;
    let record = |line: &str| {
        let [_, _, name, timestamp, id, generation, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let owner = (id.parse().ok()?, generation.parse().ok()?);
        Some(Record { name: name.to_owned(), timestamp: timestamp.parse().ok()?, owner })
    };
    Ok(output.lines().filter_map(record).collect())
}

pub struct Lockspace {
    /// The domain's name.
    pub name: &'static str,
    id: String,
}

impl Lockspace {
    /// Creates a domain with sanlock on the export of this name, and waits until both hosts have joined.
    pub fn create(lab: &Lab, name: &'static str) -> Result<Self> {
        let created = lab.create_domain(name, &format!("--sanlock --io-timeout {IO_TIMEOUT_S}s"))?;
        Self::joined(lab, name, text(&created, "/domain/id")?)
    }

    /// Waits until both hosts have joined the lockspace of a domain.
    pub fn joined(lab: &Lab, name: &'static str, id: &str) -> Result<Self> {
        let lockspace = Self { name, id: id.to_owned() };
        lockspace.wait_for_hosts(lab)?;
        Ok(lockspace)
    }

    pub fn wait_for_hosts(&self, lab: &Lab) -> Result<()> {
        lab.wait_until(&format!("both hosts are in the lockspace of {}", self.name), || {
            Ok(Guest::HOSTS.into_iter().all(|host| self.host(lab, host).is_ok()))
        })
    }

    fn ids(&self) -> String {
        format!("/mnt/{}/{}/dom_md/ids", self.name, self.id)
    }

    /// The host id and generation with which sdm shows the host as joined, with a watchdog.
    pub fn host(&self, lab: &Lab, host: Guest) -> Result<(u64, u64)> {
        let worker = lab.sdm(&format!("worker show {host}"))?;
        let is_joined =
            |shown: &&Value| shown["lockspace"] == self.id && shown["state"] == "joined" && shown["watchdog"] == true;
        let shown = worker["lockspaces"].as_array().into_iter().flatten().find(is_joined);
        let host_of = |shown: &Value| shown["host_id"].as_u64().zip(shown["generation"].as_u64());
        shown.and_then(host_of).with_context(|| format!("{host} is not in the lockspace of {}: {worker}", self.name))
    }

    pub fn record(&self, lab: &Lab, host_id: u64) -> Result<Record> {
        let record = dump(lab, &self.ids())?.into_iter().find(|record| record.owner.0 == host_id);
        record.with_context(|| format!("the lockspace has no record of host id {host_id}"))
    }

    /// LIVE, FAIL, DEAD or another of sanlock's words. The observer must be in this lockspace only.
    pub fn state_seen_by(&self, lab: &Lab, observer: Guest, host_id: u64) -> Result<String> {
        let hosts = lab.run(observer, "sanlock client gets -h 1")?;
        let line = hosts.lines().find(|line| line.starts_with(&format!("h {host_id} ")));
        let state = line.and_then(|line| line.split_whitespace().last());
        state.map(str::to_owned).with_context(|| format!("{observer} does not see host id {host_id}: {hosts}"))
    }

    /// Requires that each host's daemon and its record on the storage have the host id and generation that sdm shows.
    pub fn compare_with_sanlock(&self, lab: &Lab) -> Result<()> {
        for host in Guest::HOSTS {
            let shown = self.host(lab, host)?;
            let status = lab.run(host, "sanlock client status")?;
            let line = format!("s {}:{}:{}:0", self.id, shown.0, self.ids());
            ensure!(status.lines().any(|own| own == line), "the daemon of {host} does not show `{line}`: {status}");
            let record = self.record(lab, shown.0)?;
            let agrees = record.owner == shown && record.name == host.to_string() && record.timestamp > 0;
            ensure!(agrees, "sdm shows {host} as {shown:?}, but the storage has {record:?}");
        }
        Ok(())
    }

    /// Requires that sdm, the host's daemon and the lease file all show this host as the holder of the job's lease.
    pub fn compare_holder_with_sanlock(&self, lab: &Lab, job: &Job, host: Guest) -> Result<()> {
        let leaf = job.disk.leaf(lab)?;
        let (volume, file) = (text(&leaf, "/id")?, format!("{}.lease", text(&leaf, "/path")?));
        let (id, generation) = self.host(lab, host)?;
        let worker = lab.sdm(&format!("worker show {host}"))?;
        let lease = &worker["leases"][0];
        let agrees = lease["resource"] == volume && lease["host_id"] == id && lease["generation"] == generation;
        ensure!(agrees, "sdm does not show that {host} holds the lease of {volume}: {worker}");
        let status = lab.run(host, "sanlock client status")?;
        let line = format!("r {}:{volume}:{file}:0:", self.id);
        ensure!(status.contains(&line), "the daemon of {host} does not show `{line}`: {status}");
        let records = dump(lab, &file)?;
        let is_held =
            |record: &Record| record.name == volume && record.owner == (id, generation) && record.timestamp > 0;
        ensure!(records.iter().any(is_held), "the lease file does not name host id {id}: {records:?}");
        Ok(())
    }
}
