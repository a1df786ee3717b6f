//! The server, a host or a link fails while host a runs a move and an in-place merge on each NFS version. A move may
//! continue anywhere. A merge must stay with a until a is fenced. Afterwards every disk must equal its model, and the
//! storage must equal the catalog.

use super::DOMAINS;
use super::disk::Disk;
use super::disk::check_storage;
use super::job::Job;
use super::job::workers_of;
use super::start_on_both_versions;
use crate::harness::lab::Guest;
use crate::harness::lab::Guest::A;
use crate::harness::lab::Guest::B;
use crate::harness::lab::Lab;
use crate::harness::lab::Link;
use crate::harness::lab::User;
use crate::harness::lab::text;
use anyhow::Result;
use anyhow::ensure;

/// The outage lasts until every attempt has failed, so that the soft mounts return errors.
pub fn server_stops(lab: &mut Lab) -> Result<()> {
    let work = Work::start(lab)?;
    lab.stop_server()?;
    work.release(lab)?;
    for job in work.all() {
        wait_for_failure(lab, job)?;
    }
    lab.step("every attempt has failed, and the server starts");
    lab.start_server()?;
    work.merges_commit_on(lab, A)?;
    work.finish(lab)
}

/// The server loses the writes that it had not committed, and the hosts must send them again.
pub fn server_loses_power(lab: &mut Lab) -> Result<()> {
    let work = Work::start(lab)?;
    lab.power_off(Guest::Server);
    work.release(lab)?;
    lab.power_on(Guest::Server)?;
    work.merges_commit_on(lab, A)?;
    work.finish(lab)
}

pub fn host_loses_power(lab: &mut Lab) -> Result<()> {
    let work = Work::start(lab)?;
    lab.power_off(A);
    work.release(lab)?;
    work.moves_commit_on(lab, B)?;
    work.merges_wait_for_fencing(lab)?;
    lab.step("the operator confirms that a is down");
    let worker = lab.sdm("worker show a")?;
    lab.sdm(&format!("worker confirm-down a --session {} --reason power", text(&worker, "/session_id")?))?;
    work.merges_commit_on(lab, B)?;
    work.finish(lab)
}

/// With a server's usual lease time, a's image locks are still held when b takes over.
pub fn locks_outlive_host(lab: &mut Lab) -> Result<()> {
    // A delegation would make b's open wait until the locks are gone. Many servers grant none.
    lab.run(Guest::Server, "echo 90 >/run/nfs-lease-seconds; echo 0 >/proc/sys/fs/leases-enable")?;
    host_loses_power(lab)
}

/// The new boot id fences the old attempts, so no operator is needed.
pub fn host_reboots(lab: &mut Lab) -> Result<()> {
    let work = Work::start(lab)?;
    lab.power_off(A);
    work.release(lab)?;
    work.merges_wait_for_fencing(lab)?;
    lab.power_on(A)?;
    lab.start_worker(A, User::Vdsm)?;
    work.finish(lab)
}

/// The merges' writes may still be in a's page cache, so they must stay with a.
pub fn storage_link_lost(lab: &mut Lab) -> Result<()> {
    let work = Work::start(lab)?;
    lab.cut(A, Link::Storage)?;
    work.release(lab)?;
    work.moves_commit_on(lab, B)?;
    for job in &work.merges {
        wait_for_failure(lab, job)?;
    }
    lab.reconnect(A, Link::Storage)?;
    work.merges_commit_on(lab, A)?;
    work.finish(lab)
}

/// Host a still writes to the storage while b repeats its moves.
pub fn member_link_lost(lab: &mut Lab) -> Result<()> {
    let work = Work::start(lab)?;
    // Worker a will not hear of the release.
    work.all().try_for_each(|job| job.continue_slowly(lab))?;
    lab.cut(A, Link::Members)?;
    work.release(lab)?;
    work.moves_commit_on(lab, B)?;
    work.merges_wait_for_fencing(lab)?;
    lab.reconnect(A, Link::Members)?;
    work.finish(lab)
}

/// While one domain's storage is lost, both hosts keep working on the other domain.
pub fn export_lost(lab: &mut Lab) -> Result<()> {
    start_on_both_versions(lab)?;
    let [nfs4, nfs3] = DOMAINS;
    for (lost, kept) in [(nfs4, nfs3), (nfs3, nfs4)] {
        lab.steer(Some(A))?;
        let merge = Job::start_merge(lab, &format!("merged-{lost}"), lost, A)?;
        lab.set_served(lost, false)?;
        merge.release(lab)?;
        lab.wait_until(&format!("{lost} is unreachable"), || {
            Ok(lab.sdm(&format!("domain show {lost}"))?["state"] == "unreachable")
        })?;
        for host in Guest::HOSTS {
            lab.steer(Some(host))?;
            let disk = Disk::import(lab, &format!("{kept}-{host}"), kept, 1)?;
            disk.write(lab, host, 1)?;
            disk.compare(lab, host.other())?;
        }
        lab.steer(None)?;
        lab.set_served(lost, true)?;
        merge.commits_on(lab, A)?;
        lab.wait_for_domain(lost)?;
        merge.disk.compare(lab, B)?;
    }
    DOMAINS.into_iter().try_for_each(|domain| check_storage(lab, domain))
}

fn wait_for_failure(lab: &Lab, job: &Job) -> Result<()> {
    lab.wait_for_txn(&job.txn, "has a failed attempt", |txn| txn["last_error"] != "").map(drop)
}

/// The jobs of host a.
struct Work {
    moves: Vec<Job>,
    merges: Vec<Job>,
}

impl Work {
    fn start(lab: &mut Lab) -> Result<Self> {
        start_on_both_versions(lab)?;
        lab.steer(Some(A))?;
        let (mut work, [nfs4, nfs3]) = (Self { moves: Vec::new(), merges: Vec::new() }, DOMAINS);
        for (domain, other) in [(nfs4, nfs3), (nfs3, nfs4)] {
            work.merges.push(Job::start_merge(lab, &format!("merged-{domain}"), domain, A)?);
            work.moves.push(Job::start_move(lab, &format!("moved-{domain}"), other, domain)?);
        }
        lab.steer(None)?;
        lab.step("a is in the middle of two moves and two merges");
        Ok(work)
    }

    fn all(&self) -> impl Iterator<Item = &Job> {
        self.moves.iter().chain(&self.merges)
    }

    fn release(&self, lab: &Lab) -> Result<()> {
        self.all().try_for_each(|job| job.release(lab))
    }

    fn moves_commit_on(&self, lab: &Lab, host: Guest) -> Result<()> {
        self.moves.iter().try_for_each(|job| job.commits_on(lab, host))?;
        lab.step(&format!("{host} has finished the moves"));
        Ok(())
    }

    fn merges_commit_on(&self, lab: &Lab, host: Guest) -> Result<()> {
        self.merges.iter().try_for_each(|job| job.commits_on(lab, host))?;
        lab.step(&format!("{host} has finished the merges"));
        Ok(())
    }

    fn merges_wait_for_fencing(&self, lab: &Lab) -> Result<()> {
        for job in &self.merges {
            let txn = lab.wait_for_txn(&job.txn, "waits for fencing", |txn| txn["phase"] == "fencing")?;
            ensure!(workers_of(&txn).iter().all(|worker| worker == "a"), "b took over without fencing: {txn}");
        }
        Ok(())
    }

    fn finish(&self, lab: &Lab) -> Result<()> {
        for job in self.all() {
            lab.wait_for_commit(&job.txn)?;
        }
        lab.step("all jobs have committed");
        for domain in DOMAINS {
            if lab.is_running(A) {
                lab.wait_for_domain(domain)?;
            }
            check_storage(lab, domain)?;
        }
        // This comes last, so that it also sees late writes and wrong deletions.
        for host in Guest::HOSTS.into_iter().filter(|host| lab.is_running(*host)) {
            self.all().try_for_each(|job| job.disk.compare(lab, host))?;
        }
        Ok(())
    }
}
