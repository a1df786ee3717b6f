//! A copy or an in-place merge that a rate limit holds half-way, so that a fault is certain to interrupt it.

use super::disk::Disk;
use super::disk::on_server;
use crate::harness::lab::Guest;
use crate::harness::lab::Lab;
use crate::harness::lab::text;
use anyhow::Result;
use anyhow::ensure;
use serde_json::Value;

/// Jobs work in chunks of up to 4 MiB, so this leaves work after the first chunk.
const DATA_MIB: u64 = 8;

/// A job's first chunk starts at once, and the last one 16 s later, which is enough time to lower the rate.
const START_RATE: &str = "256K";

/// At this rate, a chunk takes longer than any deadline of the lab.
const HOLD_RATE: &str = "1K";

#[derive(Clone, Debug)]
pub struct Job {
    pub disk: Disk,
    /// The id of its transaction.
    pub txn: String,
}

impl Job {
    /// Imports a disk, starts to move it, and returns once data has been copied.
    pub fn start_move(lab: &Lab, name: &str, from: &str, to: &str) -> Result<Self> {
        let job = Self::start(lab, Disk::import(lab, name, from, DATA_MIB)?, &format!("disk move {name} --to {to}"))?;
        lab.wait_until(&format!("the move of {name} has copied data"), || {
            Ok(lab.sdm(&format!("job show {}", job.txn))?["progress"]["done_bytes"].as_u64() > Some(0))
        })?;
        job.limit(lab, HOLD_RATE)?;
        Ok(job)
    }

    /// Imports a disk, writes to it above a snapshot on this host, and starts to merge that snapshot in place. Returns
    /// once the merge has written to the server.
    pub fn start_merge(lab: &Lab, name: &str, domain: &str, host: Guest) -> Result<Self> {
        let disk = Disk::import(lab, name, domain, DATA_MIB)?;
        // This write removes the checksum. The merge would otherwise begin by verifying the whole snapshot.
        disk.write(lab, host, 1)?;
        lab.sdm(&format!("snapshot create {name} base"))?;
        disk.write(lab, host, 2)?;
        let size = format!("stat -c %s {}", on_server(text(&disk.leaf(lab)?, "/path")?));
        let before = lab.run(Guest::Server, &size)?;
        let job = Self::start(lab, disk, &format!("snapshot delete {name} base --in-place --yes"))?;
        lab.wait_until(&format!("the merge of {name} has written"), || Ok(lab.run(Guest::Server, &size)? != before))?;
        job.limit(lab, HOLD_RATE)?;
        Ok(job)
    }

    fn start(lab: &Lab, disk: Disk, command: &str) -> Result<Self> {
        let started = lab.sdm(&format!("{command} --limit {START_RATE} --no-wait"))?;
        Ok(Self { disk, txn: text(&started, "/transaction/id")?.to_owned() })
    }

    /// Lets the job go on at a rate at which it needs some more seconds.
    pub fn continue_slowly(&self, lab: &Lab) -> Result<()> {
        self.limit(lab, START_RATE)
    }

    /// Removes the rate limit. This fails if the job has already ended.
    pub fn release(&self, lab: &Lab) -> Result<()> {
        self.limit(lab, "none")
    }

    fn limit(&self, lab: &Lab, rate: &str) -> Result<()> {
        lab.sdm(&format!("job limit {} {rate}", self.txn)).map(drop)
    }

    /// Waits for the commit, and requires that this host finished the copying.
    pub fn commits_on(&self, lab: &Lab, host: Guest) -> Result<()> {
        let txn = lab.wait_for_commit(&self.txn)?;
        let last = workers_of(&txn).pop();
        ensure!(last == Some(host.to_string()), "{} was not finished by {host}: {txn}", self.disk.name);
        Ok(())
    }
}

/// The worker of each attempt of a transaction, in order. The second stage of an in-place merge is left out, because
/// it builds a new placement and may run anywhere.
pub fn workers_of(txn: &Value) -> Vec<String> {
    let lines = txn["history"].as_array().into_iter().flatten().filter_map(|line| line["text"].as_str());
    let lines = lines.take_while(|line| !line.ends_with("merged the data in place"));
    let names = lines.filter_map(|line| line.split_once("assigned to worker ")?.1.split([' ', ',', ';']).next());
    names.map(str::to_owned).collect()
}
