//! A disk and the model of its content, a raw file in the shared directory. QEMU's tools write and compare both, so
//! the result does not depend on sdm's own reading of images.

use crate::harness::lab::Guest;
use crate::harness::lab::Lab;
use crate::harness::lab::User;
use crate::harness::lab::text;
use anyhow::Context;
use anyhow::Result;
use anyhow::ensure;
use serde_json::Value;

#[derive(Clone, Debug)]
pub struct Disk {
    pub name: String,
}

impl Disk {
    /// Imports a raw disk with this much random data, followed by a hole of 1 MiB.
    pub fn import(lab: &Lab, name: &str, domain: &str, data_mib: u64) -> Result<Self> {
        lab.run_here(&format!("head -c {data_mib}M /dev/urandom >{name}.model; truncate -s +1M {name}.model"))?;
        lab.sdm(&format!("disk import {name}.model --name {name} --domain {domain} --format raw"))?;
        Ok(Self { name: name.to_owned() })
    }

    /// Creates an empty disk. `options` are those of `sdm disk create`.
    pub fn create(lab: &Lab, name: &str, domain: &str, mib: u64, options: &str) -> Result<Self> {
        lab.run_here(&format!("truncate -s {mib}M {name}.model"))?;
        lab.sdm(&format!("disk create {name} --domain {domain} --size {mib}M {options}"))?;
        Ok(Self { name: name.to_owned() })
    }

    /// Copies the model, for a disk that gets this content under another name.
    pub fn copy_model(&self, lab: &Lab, name: &str) -> Result<Self> {
        lab.run_here(&format!("cp {}.model {name}.model", self.name))?;
        Ok(Self { name: name.to_owned() })
    }

    pub fn resize(&self, lab: &Lab, mib: u64) -> Result<()> {
        lab.sdm(&format!("disk resize {} {mib}M", self.name))?;
        lab.run_here(&format!("truncate -s {mib}M {}.model", self.name)).map(drop)
    }

    /// The top volume, as `sdm disk show` describes it.
    pub fn leaf(&self, lab: &Lab) -> Result<Value> {
        let disk = lab.sdm(&format!("disk show {}", self.name))?;
        disk["volumes"].as_array().and_then(|volumes| volumes.last()).cloned().context("the disk has no volumes")
    }

    /// Attaches the disk, writes 192 KiB of this byte as a VM would, and detaches it. The byte determines the offset:
    /// consecutive ones overlap, and none is aligned to a cluster. The host must not be drained.
    pub fn write(&self, lab: &Lab, host: Guest, byte: u8) -> Result<()> {
        let (name, write) = (&self.name, format!("-c 'write -P {byte} {}k 192k'", u32::from(byte % 8) * 128 + 4));
        let attached = lab.sdm(&format!("disk attach {name} --host {host}"))?;
        let (format, path) = (text(&attached, "/attachment/format")?, text(&attached, "/attachment/path")?);
        lab.run(host, &User::Qemu.runs(&format!("qemu-io -f {format} {write} {path}")))?;
        lab.sdm(&format!("disk detach {name}"))?;
        lab.run_here(&format!("qemu-io -f raw {write} {name}.model")).map(drop)
    }

    /// Reads the disk on this host, and compares its size and content with the model.
    pub fn compare(&self, lab: &Lab, host: Guest) -> Result<()> {
        let (name, leaf) = (&self.name, self.leaf(lab)?);
        let (format, path) = (text(&leaf, "/format")?, text(&leaf, "/path")?);
        let compare = User::Qemu.runs(&format!("qemu-img compare -f {format} -F raw {path} /share/{name}.model"));
        // Different sizes cause only a warning. Strict mode would also compare the holes.
        let result = lab.run(host, &compare).with_context(|| format!("comparing {name} with its model"))?;
        ensure!(result == "Images are identical.", "{name} differs from its model on {host}: {result}");
        Ok(())
    }
}

/// The server's path of a file that the hosts have mounted.
pub fn on_server(path: &str) -> String {
    path.replacen("/mnt/", "/data/", 1)
}

/// Collects all garbage, and requires that the storage then has exactly what the catalog lists.
pub fn check_domain(lab: &Lab, domain: &str) -> Result<()> {
    lab.wait_until(&format!("{domain} has no garbage"), || {
        // A deletion that fails is retried, and the list shows it until then.
        lab.try_sdm(&format!("gc run --domain {domain} --timeout 30s"))?;
        Ok(lab.sdm(&format!("gc list --domain {domain}"))?["items"] == Value::Array(Vec::new()))
    })?;
    let audit = lab.sdm(&format!("gc audit {domain} --grace 1s"))?;
    ensure!(audit["findings"] == Value::Array(Vec::new()), "the audit of {domain} has findings: {audit}");
    lab.sdm(&format!("domain check {domain} --hash")).map(drop)
}

/// [`check_domain`] for a domain on NFS.
pub fn check_storage(lab: &Lab, domain: &str) -> Result<()> {
    check_domain(lab, domain)?;
    let leftovers = lab.run(Guest::Server, &format!("find /data/{domain} -name '.nfs*'"))?;
    ensure!(leftovers.is_empty(), "deleted files are still open: {leftovers}");
    Ok(())
}
