//! Two hosts take turns at every operation, on NFS 4.2 and on NFS 3. Each operation therefore starts from files that
//! the other host has changed behind this host's caches. The host that goes next compares the result with the model.

use super::DOMAINS;
use super::disk::Disk;
use super::disk::check_storage;
use super::job::workers_of;
use super::start_on_both_versions;
use crate::harness::lab::Guest;
use crate::harness::lab::Lab;
use crate::harness::lab::text;
use anyhow::Result;
use anyhow::ensure;

pub fn run(lab: &mut Lab) -> Result<()> {
    start_on_both_versions(lab)?;
    let [nfs4, nfs3] = DOMAINS;
    let mut turns = Turns { lab, host: Guest::A };
    for (domain, other) in [(nfs4, nfs3), (nfs3, nfs4)] {
        turns.lab.step(&format!("snapshots and clones on {domain}"));
        let disk = turns.change_chains(domain)?;
        turns.lab.step(&format!("conversions, templates and moves on {domain}"));
        turns.change_disks(&disk, other)?;
    }
    for domain in DOMAINS {
        turns.lab.step(&format!("garbage, audit, detach and attach of {domain}"));
        turns.change_domain(domain)?;
    }
    Ok(())
}

struct Turns<'l> {
    lab: &'l Lab,
    /// The host that did the last operation.
    host: Guest,
}

impl<'l> Turns<'l> {
    /// Sends the next operation to the other host.
    fn next(&mut self) -> Result<&'l Lab> {
        self.host = self.host.other();
        self.lab.steer(Some(self.host))?;
        Ok(self.lab)
    }

    fn sdm(&mut self, command: &str) -> Result<()> {
        let workers = workers_of(&self.next()?.sdm(command)?["transaction"]);
        let host = self.host.to_string();
        ensure!(workers.iter().all(|worker| *worker == host), "`sdm {command}` ran on {workers:?}, not on {host}");
        Ok(())
    }

    /// Runs a command after which the disk must equal its model.
    fn produce(&mut self, disk: &Disk, command: &str) -> Result<()> {
        self.sdm(command)?;
        disk.compare(self.lab, self.host.other())
    }

    fn write(&mut self, disk: &Disk, byte: u8) -> Result<()> {
        let lab = self.next()?;
        disk.write(lab, self.host, byte)
    }

    /// Leaves one disk with a single qcow2 volume.
    fn change_chains(&mut self, domain: &str) -> Result<Disk> {
        let disk = Disk::import(self.next()?, &format!("{domain}-disk"), domain, 1)?;
        let name = &disk.name;
        self.sdm(&format!("snapshot create {name} first"))?;
        self.write(&disk, 1)?;
        self.sdm(&format!("snapshot create {name} second"))?;
        let clone = disk.copy_model(self.lab, &format!("{domain}-clone"))?;
        self.write(&disk, 2)?;
        self.sdm(&format!("disk clone {name} {} --snapshot second --linked", clone.name))?;
        self.write(&clone, 3)?;
        self.produce(&clone, &format!("disk flatten {}", clone.name))?;
        self.sdm(&format!("disk delete {} --yes", clone.name))?;
        self.produce(&disk, &format!("snapshot delete {name} second --yes"))?;
        self.sdm(&format!("snapshot create {name} third"))?;
        let saved = disk.copy_model(self.lab, "saved")?;
        self.write(&disk, 4)?;
        saved.copy_model(self.lab, name)?;
        self.produce(&disk, &format!("snapshot revert {name} third --yes"))?;
        self.sdm(&format!("snapshot delete {name} third --in-place --yes"))?;
        self.produce(&disk, &format!("snapshot delete {name} first --in-place --yes"))?;
        disk.resize(self.next()?, 3)?;
        disk.compare(self.lab, self.host.other())?;
        Ok(disk)
    }

    fn change_disks(&mut self, disk: &Disk, other_domain: &str) -> Result<()> {
        let (name, lab) = (&disk.name, self.lab);
        let derived = |suffix: &str| disk.copy_model(lab, &format!("{name}-{suffix}"));
        let (full, template, linked, copy) =
            (derived("full")?, derived("template")?, derived("linked")?, derived("copy")?);
        self.produce(&full, &format!("disk clone {name} {} --full", full.name))?;
        self.produce(disk, &format!("disk convert {name} --format raw"))?;
        self.sdm(&format!("template make {name} {}", template.name))?;
        self.produce(&linked, &format!("disk clone {} {}", template.name, linked.name))?;
        self.produce(&copy, &format!("disk copy {} {} --to {other_domain} --collapse", linked.name, copy.name))?;
        self.produce(disk, &format!("disk move {name} --to {other_domain}"))?;
        self.sdm(&format!("disk verify {name}"))?;
        self.sdm(&format!("disk export {} {name}.export --format raw", linked.name))?;
        lab.run_here(&format!("cmp {name}.export {}.model", linked.name)).map(drop)
    }

    fn change_domain(&mut self, domain: &str) -> Result<()> {
        let disk = Disk::create(self.next()?, &format!("{domain}-new"), domain, 2, "--format qcow2")?;
        self.write(&disk, 5)?;
        let shown = self.next()?.sdm(&format!("domain show {domain}"))?;
        check_storage(self.lab, domain)?;
        self.sdm(&format!("domain maintenance {domain}"))?;
        self.sdm(&format!("domain detach {domain} --yes"))?;
        self.produce(&disk, &format!("domain attach /mnt/{domain}/{}", text(&shown, "/id")?))?;
        self.lab.wait_for_domain(domain)
    }
}
