//! What sdm must know about NFS: its features, its locks, its caches and its free space. The checks are independent, so
//! all of them run even if one fails.
//!
//! The checks cover the probe and its `nolock` warning, read-only mounts, a QEMU that outlives its attachment, growth
//! without `fallocate`, a full export, replaced files, holes, copies on the server, and oVirt's metadata and leases.

use super::DOMAINS;
use super::disk::Disk;
use super::disk::check_storage;
use super::disk::on_server;
use super::start_on_both_versions;
use crate::harness::lab::Export;
use crate::harness::lab::Guest;
use crate::harness::lab::Guest::A;
use crate::harness::lab::Guest::B;
use crate::harness::lab::Lab;
use crate::harness::lab::User;
use crate::harness::lab::Version;
use crate::harness::lab::text;
use anyhow::Context;
use anyhow::Result;
use anyhow::ensure;
use serde_json::Value;
use serde_json::json;

const MIB: u64 = 1 << 20;

/// A check, and the domain that it gets.
type Check = fn(&Lab, &str) -> Result<()>;

const CHECKS: [(&str, Check, &[&str]); 9] = [
    ("the probe reports the storage", probe_reports_storage, &DOMAINS),
    ("a read-only mount refuses a writer", read_only_mount_refuses_writer, &DOMAINS),
    ("a running QEMU keeps its disk", running_qemu_keeps_disk, &DOMAINS),
    ("a raw disk grows", raw_disk_grows, &DOMAINS),
    ("a move that cannot fit writes nothing", oversized_move_writes_nothing, &["nfs4"]),
    ("a file that the other host replaced opens", replaced_file_opens, &DOMAINS),
    ("an empty disk moves without being read", empty_disk_is_not_read, &DOMAINS),
    ("the server copies", server_copies, &["nfs4"]),
    ("a detached domain has oVirt's metadata and leases", detached_domain_suits_ovirt, &DOMAINS),
];

pub fn run(lab: &mut Lab) -> Result<()> {
    start_on_both_versions(lab)?;
    lab.run(Guest::Server, "mkdir /data/small; mount -t tmpfs -o size=12m small /data/small")?;
    lab.add_export(Export::new("small", Version::V4_2))?;
    lab.create_domain("small", "")?;
    let mut failures = Vec::new();
    for (what, check, domains) in CHECKS {
        for domain in domains {
            lab.step(&format!("{what} ({domain})"));
            lab.steer(None)?;
            failures.extend(check(lab, domain).err().map(|error| format!("\n{what} ({domain}): {error:#}")));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.concat());
    Ok(())
}

fn probe_reports_storage(lab: &Lab, domain: &str) -> Result<()> {
    let is_4 = domain == "nfs4";
    let expected = [
        ("/mount/file_system", json!("nfs")),
        ("/mount/nfs_version", json!(if is_4 { "4.2" } else { "3" })),
        ("/mount/remote_path", json!(remote_path(lab, domain)?)),
        ("/mount/shares_locks", json!(is_4)),
        ("/hard_links", json!(true)),
        ("/locks", json!(true)),
        ("/hole_map", json!(is_4)),
        ("/fallocate", json!(is_4)),
        // The server's file system is ext4.
        ("/reflink", json!(false)),
    ];
    // `show` comes first, so it has the probe of `domain create`.
    for command in ["show", "check"] {
        let storage = &lab.sdm(&format!("domain {command} {domain}"))?["storage"];
        for (pointer, value) in &expected {
            ensure!(storage["probe"].pointer(pointer) == Some(value), "{command}: {pointer} is not {value}: {storage}");
        }
        let warnings = storage["warnings"].as_array().context("there is no list of warnings")?;
        let warns_of_locks = warnings.iter().any(|warning| warning["code"] == "MOUNT_LOCAL_LOCKS");
        ensure!(if is_4 { warnings.is_empty() } else { warns_of_locks }, "{command}: wrong warnings: {storage}");
    }
    let shown = lab.try_sdm(&format!("domain check {domain}"))?.text;
    ensure!(shown.contains("nolock") != is_4, "the text is wrong about nolock: {shown}");
    Ok(())
}

fn read_only_mount_refuses_writer(lab: &Lab, domain: &str) -> Result<()> {
    let disk = Disk::import(lab, &format!("read-only-{domain}"), domain, 1)?;
    let remount = |option: &str| {
        lab.run(B, &format!("mount -o remount,bind,{option} /mnt/{domain}"))?;
        lab.wait_until(&format!("b reports its mount as {option}"), || {
            let hosts = &lab.sdm(&format!("domain show {domain}"))?["storage"]["hosts"];
            let is_reported = |host: &Value| host["worker"] == "b" && host["mount"]["read_only"] == (option == "ro");
            Ok(hosts.as_array().context("there is no list of hosts")?.iter().any(is_reported))
        })
    };
    remount("ro")?;
    let refused = lab.sdm_refused(&format!("disk attach {} --host b", disk.name), "MOUNT_READ_ONLY");
    let read = lab.sdm(&format!("disk attach {} --host b --read-only", disk.name));
    remount("rw")?;
    refused.and(read)?;
    lab.sdm(&format!("disk detach {}", disk.name))?;
    disk.write(lab, B, 1)?;
    disk.compare(lab, A)
}

/// With `nolock`, b cannot see the locks of a's QEMU.
fn running_qemu_keeps_disk(lab: &Lab, domain: &str) -> Result<()> {
    let disk = Disk::create(lab, &format!("in-use-{domain}"), domain, 2, "--format qcow2")?;
    let name = &disk.name;
    let attached = lab.sdm(&format!("disk attach {name} --host a"))?;
    let path = text(&attached, "/attachment/path")?;
    refused_while_qemu_runs(lab, &disk, path, 1, &[format!("disk detach {name}")])?;
    lab.sdm(&format!("disk detach {name}"))?;
    lab.steer(Some(B))?;
    let commands = [
        format!("disk move {name} --to small"),
        format!("snapshot create {name}"),
        format!("disk attach {name} --host b"),
        format!("disk delete {name} --yes"),
    ];
    refused_while_qemu_runs(lab, &disk, path, 2, &commands)?;
    disk.compare(lab, B)?;
    lab.sdm(&format!("disk delete {name} --yes")).map(drop)
}

/// A QEMU on host a keeps the image open, and writes this byte before and after the commands.
fn refused_while_qemu_runs(lab: &Lab, disk: &Disk, path: &str, byte: u8, commands: &[String]) -> Result<()> {
    let qemu = User::Qemu.runs(&format!("qemu-io -f qcow2 {path}"));
    let input = format!("/run/{}-{byte}", disk.name);
    lab.run(
        A,
        &format!("mkfifo {input}; : >{input}.log; setsid {qemu} <>{input} >>{input}.log 2>&1 & echo $! >{input}.pid"),
    )?;
    let write = |offset: u64| {
        lab.run(A, &format!("echo 'write -P {byte} {offset} 64k' >{input}"))?;
        lab.run_here(&format!("qemu-io -f raw -c 'write -P {byte} {offset} 64k' {}.model", disk.name))?;
        lab.wait_until("QEMU has written", || {
            let log = lab.run(A, &format!("cat {input}.log"))?;
            ensure!(!log.contains("failed"), "QEMU's write failed: {log}");
            Ok(log.contains(&format!("bytes at offset {offset}\n")))
        })
    };
    write(0)?;
    let refused = commands.iter().try_for_each(|command| lab.sdm_refused(command, "VOLUME_IN_USE").map(drop));
    let written = write(MIB);
    lab.run(A, &format!("echo quit >{input}; while [ -e /proc/$(<{input}.pid)/exe ]; do sleep 0.2; done"))?;
    refused.and(written)
}

fn raw_disk_grows(lab: &Lab, domain: &str) -> Result<()> {
    for (kind, options) in [("sparse", ""), ("preallocated", "--preallocate")] {
        let disk = Disk::create(lab, &format!("{kind}-{domain}"), domain, 2, options)?;
        disk.write(lab, A, 1)?;
        disk.resize(lab, 8)?;
        disk.compare(lab, B)?;
        let allocated = allocated_bytes(lab, &disk)?;
        let is_right = if options.is_empty() { allocated < MIB } else { allocated >= 8 * MIB };
        ensure!(is_right, "the {kind} disk of 8 MiB takes {allocated} bytes");
    }
    Ok(())
}

/// QEMU wrote the data, so the catalog cannot know its size from an import.
fn oversized_move_writes_nothing(lab: &Lab, domain: &str) -> Result<()> {
    lab.steer(Some(A))?;
    Disk::create(lab, "oversized", domain, 32, "")?;
    let attached = lab.sdm("disk attach oversized --host a")?;
    let path = text(&attached, "/attachment/path")?;
    lab.run(A, &User::Qemu.runs(&format!("qemu-io -f raw -c 'write -P 1 0 16M' {path}")))?;
    lab.sdm("disk detach oversized")?;
    let written = || Ok::<_, anyhow::Error>((Calls::of(lab, "small", "WRITE")?, Calls::of(lab, "small", "COPY")?));
    let before = written()?;
    lab.sdm_refused("disk move oversized --to small", "NO_SPACE")?;
    let after = written()?;
    let is_untouched = after.0.sent_bytes - before.0.sent_bytes < MIB && after.1.count == before.1.count;
    ensure!(is_untouched, "the move wrote before it was refused: {before:?}, then {after:?}");
    Ok(())
}

/// A rename replaces `dom_md/metadata`, whose old inode is in the other host's lookup cache.
fn replaced_file_opens(lab: &Lab, domain: &str) -> Result<()> {
    let id = text(&lab.sdm(&format!("domain show {domain}"))?, "/id")?.to_owned();
    for (round, host) in Guest::HOSTS.into_iter().cycle().take(8).enumerate() {
        lab.steer(Some(host))?;
        lab.sdm(&format!("disk create replaced-{domain}-{round} --domain {id} --size 1M"))?;
        lab.sdm(&format!("domain rename {id} {domain}{}", if host == A { "-renamed" } else { "" }))?;
        lab.wait_until("the new name is on the storage", || {
            Ok(lab.sdm(&format!("domain show {id}"))?["projection_pending"] == false)
        })?;
    }
    let log = lab.try_sdm("txn log")?.text + &lab.run_here("cat worker-*.log")?;
    let failure = log.lines().find(|line| line.contains("was replaced") || line.contains("Stale file handle"));
    ensure!(failure.is_none(), "an attempt failed: {failure:?}");
    Ok(())
}

/// Version 3 has no hole map.
fn empty_disk_is_not_read(lab: &Lab, domain: &str) -> Result<()> {
    lab.steer(Some(A))?;
    let disk = Disk::create(lab, &format!("empty-{domain}"), domain, 256, "")?;
    let before = Calls::of(lab, domain, "READ")?;
    lab.sdm(&format!("disk move {} --to {}", disk.name, if domain == "nfs3" { "nfs4" } else { "nfs3" }))?;
    let read = Calls::of(lab, domain, "READ")?.received_bytes - before.received_bytes;
    ensure!(read < 8 * MIB, "the move read {read} bytes");
    let file = on_server(text(&disk.leaf(lab)?, "/path")?);
    lab.run(Guest::Server, &format!("qemu-img compare -f raw -F raw {file} /share/{}.model", disk.name))?;
    let allocated = allocated_bytes(lab, &disk)?;
    ensure!(allocated < MIB, "the moved disk takes {allocated} bytes");
    Ok(())
}

/// The server's copy fills holes, so sdm must ask for the data ranges only.
fn server_copies(lab: &Lab, domain: &str) -> Result<()> {
    lab.steer(Some(A))?;
    let copy = Disk::import(lab, "original", domain, 4)?.copy_model(lab, "copied")?;
    let (copies, writes) = (Calls::of(lab, domain, "COPY")?, Calls::of(lab, domain, "WRITE")?);
    lab.sdm("disk copy original copied")?;
    ensure!(Calls::of(lab, domain, "COPY")?.count > copies.count, "the host sent no COPY call");
    let sent = Calls::of(lab, domain, "WRITE")?.sent_bytes - writes.sent_bytes;
    ensure!(sent < MIB, "the host wrote {sent} bytes itself");
    let allocated = allocated_bytes(lab, &copy)?;
    ensure!(allocated < 5 * MIB, "the copy of 4 MiB of data takes {allocated} bytes");
    copy.compare(lab, B)
}

fn detached_domain_suits_ovirt(lab: &Lab, domain: &str) -> Result<()> {
    let disk = Disk::create(lab, &format!("returned-{domain}"), domain, 1, "")?;
    let volume = text(&disk.leaf(lab)?, "/path")?.to_owned();
    let id = text(&lab.sdm(&format!("domain show {domain}"))?, "/id")?.to_owned();
    let dom_md = format!("/data/{domain}/{id}/dom_md");
    check_storage(lab, domain)?;
    lab.sdm(&format!("domain maintenance {domain}"))?;
    lab.sdm(&format!("domain detach {domain} --yes"))?;
    let metadata = lab.run(Guest::Server, &format!("cat {dom_md}/metadata"))?;
    for line in ["TYPE=NFS".to_owned(), format!("REMOTE_PATH={}", remote_path(lab, domain)?)] {
        ensure!(metadata.lines().any(|found| found == line), "the metadata lacks {line}:\n{metadata}");
    }
    for lease in [format!("-s {id}:1:{dom_md}/ids:0"), format!("-r {id}:SDM:{dom_md}/leases:1048576")] {
        let leader = lab.run(Guest::Server, &format!("sanlock direct read_leader {lease}"))?;
        ensure!(leader.contains("read_leader done 0"), "sanlock does not accept {lease}: {leader}");
    }
    let dump = lab.run(Guest::Server, &format!("sanlock direct dump {}.lease", on_server(&volume)))?;
    let name = volume.rsplit('/').next().unwrap_or_default();
    ensure!(dump.contains(name), "the lease of volume {name} is not initialized: {dump}");
    Ok(())
}

fn remote_path(lab: &Lab, domain: &str) -> Result<String> {
    lab.run(A, &format!("findmnt --noheadings --output source /mnt/{domain}"))
}

/// The space that a disk's top volume takes on the server.
fn allocated_bytes(lab: &Lab, disk: &Disk) -> Result<u64> {
    let file = on_server(text(&disk.leaf(lab)?, "/path")?);
    Ok(lab.run(Guest::Server, &format!("stat -c %b {file}"))?.parse::<u64>()? * 512)
}

/// The kernel's counters of one NFS operation.
#[derive(Clone, Copy, Debug)]
struct Calls {
    count: u64,
    sent_bytes: u64,
    received_bytes: u64,
}

impl Calls {
    /// The calls of host a on a domain's mount.
    fn of(lab: &Lab, domain: &str, operation: &str) -> Result<Self> {
        let script = format!("$1 == \"device\" {{ at = $5 }} at == \"/mnt/{domain}\" && $1 == \"{operation}:\"");
        let line = lab.run(A, &format!("awk '{script}' /proc/self/mountstats"))?;
        let field = |index| {
            let number = line.split_whitespace().nth(index).and_then(|word| word.parse().ok());
            number.with_context(|| format!("parsing the counters of {operation}: {line}"))
        };
        Ok(Self { count: field(1)?, sent_bytes: field(4)?, received_bytes: field(5)? })
    }
}
