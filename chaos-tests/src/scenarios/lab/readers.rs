//! On NFS 4, a client with a delegation keeps its locks to itself, and answers lock tests without the server. The
//! collector must still see a QEMU that reads a deleted disk on another host.

use super::disk::Disk;
use crate::harness::lab::Export;
use crate::harness::lab::Guest::A;
use crate::harness::lab::Guest::B;
use crate::harness::lab::Lab;
use crate::harness::lab::User;
use crate::harness::lab::Version;
use crate::harness::lab::text;
use anyhow::Context;
use anyhow::Result;
use serde_json::Value;

const DOMAIN: &str = "nfs4";

pub fn run(lab: &mut Lab) -> Result<()> {
    lab.add_export(Export::new(DOMAIN, Version::V4_2))?;
    lab.start_workers(User::Vdsm)?;
    lab.create_domain(DOMAIN, "")?;
    lab.steer(Some(B))?;
    let leaf = Disk::create(lab, "base", DOMAIN, 2, "--format qcow2")?.leaf(lab)?;
    let qemu = User::Qemu.runs(&format!("qemu-io -r -f qcow2 {}", text(&leaf, "/path")?));
    lab.run(
        A,
        &format!("mkfifo /run/reader; : >/run/reader.log; setsid {qemu} <>/run/reader >>/run/reader.log 2>&1 &"),
    )?;
    lab.run(A, "echo 'read 0 512' >/run/reader")?;
    lab.wait_until("QEMU has read", || Ok(lab.run(A, "cat /run/reader.log")?.contains("bytes at offset 0")))?;
    lab.step("a QEMU on host a reads the disk");

    lab.sdm("disk delete base --yes")?;
    lab.wait_until("the collector has refused the directory", || {
        let rows = collect(lab)?;
        let row = rows.first().context("the collector has deleted a volume that QEMU reads")?;
        Ok(text(row, "/last_error")?.contains("VOLUME_IN_USE"))
    })?;
    lab.step("the collector on host b spares it");
    lab.run(A, "echo quit >/run/reader")?;
    lab.wait_until("the collector has deleted it", || Ok(collect(lab)?.is_empty()))
}

/// Starts a collection, and returns the garbage that is left.
fn collect(lab: &Lab) -> Result<Vec<Value>> {
    lab.try_sdm("gc run --timeout 10s")?;
    lab.sdm("gc list")?["items"].as_array().cloned().context("there is no list of garbage")
}
