//! Further LUNs of the iSCSI server, and what an array does to them. Each is a file on the server, and a multipath device
//! on the hosts.

use crate::harness::lab::Guest;
use crate::harness::lab::Lab;
use anyhow::Result;

#[derive(Clone, Copy)]
pub struct Lun {
    pub name: &'static str,
    /// From 2 to 9. It also determines the WWID.
    pub number: u8,
}

impl Lun {
    pub fn path(self) -> String {
        format!("/dev/{}", self.name)
    }

    pub fn create(self, lab: &Lab, mib: u64) -> Result<()> {
        lab.run(Guest::Server, &format!("truncate -s {mib}M /data/{}", self.name))?;
        self.present(lab)
    }

    pub fn create_as_copy(self, lab: &Lab, original: Lun) -> Result<()> {
        lab.run(Guest::Server, &format!("cp /data/{} /data/{}", original.name, self.name))?;
        self.present(lab)
    }

    fn present(self, lab: &Lab) -> Result<()> {
        self.run(lab, Guest::Server, "present")?;
        Guest::HOSTS.into_iter().try_for_each(|host| self.map(lab, host))
    }

    pub fn map(self, lab: &Lab, host: Guest) -> Result<()> {
        self.run(lab, host, "map")
    }

    /// Fails if a host has the device open, or in a table.
    pub fn unmap(self, lab: &Lab) -> Result<()> {
        Guest::HOSTS.into_iter().try_for_each(|host| self.run(lab, host, "unmap"))
    }

    /// The hosts keep their devices, on which all I/O then fails.
    pub fn withdraw(self, lab: &Lab) -> Result<()> {
        self.run(lab, Guest::Server, "withdraw")
    }

    pub fn take_snapshot(self, lab: &Lab) -> Result<()> {
        lab.run(Guest::Server, &format!("cp /data/{0} /data/{0}.snapshot", self.name)).map(drop)
    }

    pub fn restore_snapshot(self, lab: &Lab) -> Result<()> {
        lab.run(Guest::Server, &format!("dd if=/data/{0}.snapshot of=/data/{0} bs=1M conv=notrunc", self.name))
            .map(drop)
    }

    /// Whether LIO has a reservation, and a key for both paths of both hosts.
    pub fn is_reserved(self, lab: &Lab) -> Result<bool> {
        let files = format!("/sys/kernel/config/target/core/*/{}/pr/res_pr_{{type,registered_i_pts}}", self.name);
        let shown = lab.run(Guest::Server, &format!("cat {files}"))?;
        Ok(shown.contains("Write Exclusive Access, All Registrants") && shown.matches("Key:").count() == 4)
    }

    fn run(self, lab: &Lab, guest: Guest, verb: &str) -> Result<()> {
        lab.run(guest, &format!("/lab/iscsi {verb} {} {}", self.number, self.name)).map(drop)
    }
}
