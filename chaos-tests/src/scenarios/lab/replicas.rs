//! Two hosts take turns at syncing a replica on NFS, and the server's own copy of its directory restores.

use super::DOMAINS;
use super::disk::Disk;
use super::disk::check_storage;
use super::disk::on_server;
use super::start_on_both_versions;
use crate::harness::lab::Guest;
use crate::harness::lab::Lab;
use crate::harness::lab::text;
use anyhow::Result;
use anyhow::ensure;

pub fn run(lab: &mut Lab) -> Result<()> {
    start_on_both_versions(lab)?;
    let [first, second] = DOMAINS;
    back_up(lab, first, second)?;
    back_up(lab, second, first)?;
    for domain in DOMAINS {
        check_storage(lab, domain)?;
    }
    Ok(())
}

fn back_up(lab: &Lab, from: &str, to: &str) -> Result<()> {
    lab.step(&format!("a replica on {to} gets four points, and keeps two"));
    let disk = Disk::import(lab, &format!("on-{from}"), from, 1)?;
    let name = &disk.name;
    lab.sdm(&format!("replica create {name} --disks {name} --to {to} --keep 2 --keep-replaced 0 --verify-every 1s"))?;
    for (host, byte) in [(Guest::A, 1), (Guest::B, 2), (Guest::A, 3), (Guest::B, 4)] {
        lab.steer(Some(host))?;
        disk.write(lab, host, byte)?;
        lab.sdm(&format!("replica sync {name}"))?;
        let shown = lab.sdm(&format!("replica show {name}"))?;
        ensure!(shown["state"] == "ok" && shown["last_task"]["cleanup_error"].is_null(), "{shown}");
    }
    lab.steer(None)?;
    lab.sdm(&format!("replica restore {name} --to {from}"))?;
    disk.copy_model(lab, &format!("{name}-restored"))?.compare(lab, Guest::A)?;

    lab.step("a copy of its directory restores");
    check_storage(lab, to)?;
    let directory = on_server(text(&lab.sdm(&format!("replica show {name}"))?, "/directory")?);
    lab.run(Guest::Server, &format!("cp -r {directory} /share/{name}.mirror"))?;
    lab.sdm(&format!("replica verify {name} --dir {name}.mirror"))?;
    lab.sdm(&format!("replica restore {name} --dir {name}.mirror --to {from} --suffix=-mirrored"))?;
    disk.copy_model(lab, &format!("{name}-mirrored"))?.compare(lab, Guest::B)
}
