//! Domains with sanlock, on hosts that run the real sanlock, wdmd and softdog. In each scenario, a fault strikes while
//! host a merges a snapshot in place.

use super::DOMAINS;
use super::disk::Disk;
use super::disk::check_storage;
use super::disk::on_server;
use super::job::Job;
use super::job::workers_of;
use super::leases_host::IO_TIMEOUT_S;
use super::leases_host::Lockspace;
use super::leases_host::start_sanlock;
use crate::harness::lab::Export;
use crate::harness::lab::Guest;
use crate::harness::lab::Guest::A;
use crate::harness::lab::Guest::B;
use crate::harness::lab::Lab;
use crate::harness::lab::Link;
use crate::harness::lab::User;
use crate::harness::lab::Version;
use crate::harness::lab::text;
use anyhow::Result;
use anyhow::ensure;
use sdm_host_io::lease::FAIL_IO_TIMEOUTS;
use sdm_host_io::lease::WATCHDOG_S;
use serde_json::Value;
use std::time::Instant;

/// The silence after which sanlock declares a host dead.
const DEAD_S: u64 = FAIL_IO_TIMEOUTS * IO_TIMEOUT_S + WATCHDOG_S;

/// The other host finishes the merge without an operator. Before that, sanlock's tools must agree with sdm.
pub fn host_loses_power(lab: &mut Lab) -> Result<()> {
    let [merge] = start::<1>(lab)?;
    merge.lockspace.compare_with_sanlock(lab)?;
    merge.lockspace.compare_holder_with_sanlock(lab, &merge.job, A)?;
    lab.step("sanlock's status and dump agree with sdm");
    let (host_id, _) = merge.lockspace.host(lab, A)?;
    lab.power_off(A);
    merge.job.release(lab)?;
    merge.waits_for_fencing(lab)?;
    lab.wait_until("sdm shows the time until fencing", || {
        Ok(lab.sdm("worker show a")?["leases"][0]["fence_in_ms"].is_u64())
    })?;
    let mut not_dead_at = Instant::now();
    lab.wait_until("sanlock declares a dead", || {
        // The transaction is read first, so a takeover that it shows came before sanlock's answer.
        let txn = merge.txn(lab)?;
        let requested_at = Instant::now();
        let is_dead = merge.lockspace.state_seen_by(lab, B, host_id)? == "DEAD";
        if !is_dead {
            ensure!(txn["phase"] == "fencing", "the merge continued before sanlock declared a dead: {txn}");
            not_dead_at = requested_at;
        }
        Ok(is_dead)
    })?;
    lab.step("sanlock has declared a dead");
    merge.job.commits_on(lab, B)?;
    let delay = not_dead_at.elapsed().as_secs_f64();
    lab.step(&format!("b finished the merge at most {delay:.1} s after sanlock declared a dead (target: 10 s)"));
    merge.wait_for_line(lab, "sanlock fenced worker a")?;
    merge.check(lab)
}

/// The host still renews its lease, so its work waits for it.
pub fn member_link_lost(lab: &mut Lab) -> Result<()> {
    let [merge] = start::<1>(lab)?;
    let (host_id, _) = merge.lockspace.host(lab, A)?;
    lab.cut(A, Link::Members)?;
    merge.job.release(lab)?;
    merge.waits_for_fencing(lab)?;
    let cut_at_s = merge.lockspace.record(lab, host_id)?.timestamp;
    lab.wait_until("a has renewed for longer than a dead host is silent", || {
        merge.waits_for_fencing(lab)?;
        Ok(merge.lockspace.record(lab, host_id)?.timestamp > cut_at_s + DEAD_S + 4 * IO_TIMEOUT_S)
    })?;
    let worker = lab.sdm("worker show a")?;
    ensure!(worker["leases"][0]["fencing"] == "host_renews", "sdm does not show that a renews: {worker}");
    lab.reconnect(A, Link::Members)?;
    merge.job.commits_on(lab, A)?;
    merge.check(lab)
}

/// Only the supervisor stops, so the host's I/O process keeps its lease.
pub fn mistaken_confirmation(lab: &mut Lab) -> Result<()> {
    let [merge] = start::<1>(lab)?;
    let (host_id, _) = merge.lockspace.host(lab, A)?;
    let content = format!("sha256sum {}", on_server(text(&merge.job.disk.leaf(lab)?, "/path")?));
    lab.steer(Some(B))?;
    lab.run(A, "kill -STOP $(</run/worker.pid); sync")?;
    merge.waits_for_fencing(lab)?;
    merge.job.release(lab)?;
    let before = lab.run(Guest::Server, &content)?;
    lab.step("the operator wrongly confirms that a is down");
    let worker = lab.sdm("worker show a")?;
    lab.sdm(&format!("worker confirm-down a --session {} --reason mistake", text(&worker, "/session_id")?))?;
    merge.wait_for_line(lab, &format!("host id {host_id} is alive and holds it"))?;
    ensure!(lab.run(Guest::Server, &content)? == before, "the volume changed while a held its lease");
    lab.step("the lease has stopped b; a's worker continues and ends its attempt");
    lab.run(A, "kill -CONT $(</run/worker.pid)")?;
    merge.job.commits_on(lab, B)?;
    lab.steer(None)?;
    merge.check(lab)
}

/// sanlock kills the lease holder of the lost domain. The host, its other lockspace and its other merge continue.
pub fn export_lost(lab: &mut Lab) -> Result<()> {
    let [kept, lost] = start::<2>(lab)?;
    let hosts = || Ok::<_, anyhow::Error>([kept.lockspace.host(lab, A)?, kept.lockspace.host(lab, B)?]);
    let (before, attempts) = (hosts()?, workers_of(&kept.txn(lab)?));
    lab.set_served(lost.lockspace.name, false)?;
    let lost_at_s = kept.lockspace.record(lab, before[0].0)?.timestamp;
    lost.wait_for_line(lab, "sanlock dropped host id")?;
    lab.step("sanlock has killed the lost domain's lease holder");
    let disk = Disk::create(lab, "new", kept.lockspace.name, 2, "--format raw")?;
    disk.resize(lab, 4)?;
    lab.wait_until("a has outlived its watchdog's deadline", || {
        ensure!(lab.is_running(A) && lab.is_running(B), "a watchdog reset its host");
        Ok(kept.lockspace.record(lab, before[0].0)?.timestamp > lost_at_s + DEAD_S + 4 * IO_TIMEOUT_S)
    })?;
    let after = [kept.lockspace.host(lab, A)?, kept.lockspace.host(lab, B)?];
    ensure!(after == before, "the hosts rejoined the other lockspace: {before:?}, then {after:?}");
    ensure!(workers_of(&kept.txn(lab)?) == attempts, "the other domain's merge was interrupted");
    kept.job.release(lab)?;
    kept.job.commits_on(lab, A)?;
    lost.job.release(lab)?;
    lab.set_served(lost.lockspace.name, true)?;
    lost.job.commits_on(lab, A)?;
    lost.lockspace.wait_for_hosts(lab)?;
    lost.check(lab)?;
    kept.check(lab)
}

/// The I/O process exits with a clear error, the watchdog resets the host, and only then does the other host continue.
pub fn daemon_dies(lab: &mut Lab) -> Result<()> {
    let [merge] = start::<1>(lab)?;
    lab.step("a's sanlock daemon is killed");
    lab.run(A, "kill -KILL $(</run/sanlock/sanlock.pid)")?;
    merge.wait_for_line(lab, "sanlock.sock is not running")?;
    merge.job.release(lab)?;
    lab.wait_until("the watchdog resets a", || {
        let txn = merge.txn(lab)?;
        let is_running = lab.is_running(A);
        ensure!(!is_running || workers_of(&txn).iter().all(|worker| worker == "a"), "b took over too early: {txn}");
        Ok(!is_running)
    })?;
    lab.step("the watchdog has reset a");
    merge.job.commits_on(lab, B)?;
    merge.check(lab)
}

/// A merge that host a has begun.
struct Merge {
    lockspace: Lockspace,
    job: Job,
}

/// Starts a merge in each of `N` domains. The first is on NFS 4.2, and the second on NFS 3.
fn start<const N: usize>(lab: &mut Lab) -> Result<[Merge; N]> {
    let domains = || DOMAINS.into_iter().zip([Version::V4_2, Version::V3]).take(N);
    for (name, version) in domains() {
        lab.add_export(Export::new(name, version))?;
    }
    Guest::HOSTS.into_iter().try_for_each(|host| start_sanlock(lab, host))?;
    lab.start_workers(User::Vdsm)?;
    let mut merges = Vec::new();
    for (name, _) in domains() {
        let lockspace = Lockspace::create(lab, name)?;
        lab.steer(Some(A))?;
        merges.push(Merge { lockspace, job: Job::start_merge(lab, &format!("merged-{name}"), name, A)? });
        lab.steer(None)?;
    }
    lab.step("a is in the middle of merging, and holds the volume lease");
    merges.try_into().map_err(|_| anyhow::anyhow!("the lab has only {} domains", DOMAINS.len()))
}

impl Merge {
    fn txn(&self, lab: &Lab) -> Result<Value> {
        lab.sdm(&format!("txn show {}", self.job.txn))
    }

    fn wait_for_line(&self, lab: &Lab, part: &str) -> Result<()> {
        let has_line = |txn: &Value| txn["history"].to_string().contains(part);
        lab.wait_for_txn(&self.job.txn, &format!("says `{part}`"), has_line).map(drop)
    }

    fn waits_for_fencing(&self, lab: &Lab) -> Result<()> {
        let txn = lab.wait_for_txn(&self.job.txn, "waits for fencing", |txn| txn["phase"] == "fencing")?;
        ensure!(workers_of(&txn).iter().all(|worker| worker == "a"), "b took over without fencing: {txn}");
        Ok(())
    }

    fn check(&self, lab: &Lab) -> Result<()> {
        check_storage(lab, self.lockspace.name)?;
        self.job.disk.compare(lab, B)
    }
}
