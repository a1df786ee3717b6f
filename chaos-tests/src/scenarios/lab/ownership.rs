//! Files get the owner of their domain, whichever user the worker runs as and however the server maps root.

use super::disk::Disk;
use super::disk::check_storage;
use super::disk::on_server;
use crate::harness::lab::Export;
use crate::harness::lab::Guest;
use crate::harness::lab::Lab;
use crate::harness::lab::User;
use crate::harness::lab::Version;
use crate::harness::lab::text;
use anyhow::Result;
use anyhow::ensure;

const EXPORTS: [(&str, Version, &str); 4] = [
    ("squashed4", Version::V4_2, "root_squash"),
    ("trusted4", Version::V4_2, "no_root_squash"),
    ("squashed3", Version::V3, "root_squash"),
    ("trusted3", Version::V3, "no_root_squash"),
];

pub fn run(lab: &mut Lab) -> Result<()> {
    for (name, version, options) in EXPORTS {
        lab.add_export(Export::new(name, version).with_options(options))?;
    }
    lab.start_workers(User::Root)?;
    lab.stop_worker(Guest::B)?;
    lab.start_worker(Guest::B, User::Vdsm)?;
    EXPORTS.into_iter().try_for_each(|(domain, ..)| root_and_user_share(lab, domain))?;
    ["squashed4", "squashed3"].into_iter().try_for_each(|domain| unreadable_is_not_missing(lab, domain))
}

/// Worker a runs as root and worker b as user 36. Each works on the files of the other.
fn root_and_user_share(lab: &Lab, domain: &str) -> Result<()> {
    lab.step(&format!("root and user 36 share {domain}"));
    lab.steer(Some(Guest::A))?;
    lab.create_domain(domain, "")?;
    let disk = Disk::import(lab, domain, domain, 1)?;
    for (host, byte) in [(Guest::B, 1), (Guest::A, 2)] {
        lab.steer(Some(host))?;
        lab.sdm(&format!("snapshot create {domain} by-{host}"))?;
        disk.write(lab, host, byte)?;
    }
    lab.sdm(&format!("snapshot delete {domain} by-a --in-place --yes"))?;
    disk.compare(lab, Guest::B)?;
    check_storage(lab, domain)?;
    let wrong = "! -uid 36 -o ! -gid 36 -o -type f ! -perm -660";
    let found = lab.run(Guest::Server, &format!("find /data/{domain} \\( {wrong} \\) -printf '%U:%G %m %p\\n'"))?;
    ensure!(found.is_empty(), "files with the wrong owner or mode:\n{found}");
    Ok(())
}

/// The server denies a squashed root what a local file system would allow.
fn unreadable_is_not_missing(lab: &Lab, domain: &str) -> Result<()> {
    lab.step(&format!("a volume on {domain} belongs to someone else"));
    lab.steer(None)?;
    let disk = Disk::create(lab, &format!("foreign-{domain}"), domain, 2, "--format qcow2")?;
    let file = on_server(text(&disk.leaf(lab)?, "/path")?);
    lab.run(Guest::Server, &format!("chown 0:0 {file}"))?;
    for host in Guest::HOSTS {
        // The host would otherwise answer from its cache of permissions.
        lab.run(host, "echo 2 >/proc/sys/vm/drop_caches")?;
        lab.sdm_refused(&format!("disk attach {} --host {host}", disk.name), "UNREADABLE")?;
    }
    lab.run(Guest::Server, &format!("chown 36:36 {file}"))?;
    lab.run(Guest::A, "echo 2 >/proc/sys/vm/drop_caches")?;
    disk.write(lab, Guest::A, 1)?;
    disk.compare(lab, Guest::A)
}
