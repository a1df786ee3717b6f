//! Tests the transfers that bypass a socket: the files that a command passes to a worker on its host, and the buffers that a
//! supervisor shares with an I/O process.

use crate::images::differing_bytes;
use crate::images::noise;
use crate::images::noise_with_holes;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::request_id;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::children_of;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;
use sdm_test_support::skip;
use serde_json::Value;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

fn has_file_in(pid: u32, directory: &Path) -> bool {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
    descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok()).any(|file| file.starts_with(directory))
}

fn uses_shared_memory(pid: u32) -> bool {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap_or_default();
    let mut lines = maps.lines().skip_while(|line| !line.contains("sdm-buffers"));
    lines.find(|line| line.starts_with("Rss:")).is_some_and(|line| !line.ends_with(" 0 kB"))
}

/// Runs a job slowly until an I/O process of each worker has the property, and then at full speed.
#[track_caller]
fn run_observed(cluster: &Cluster, line: &str, workers: &[&str], has_property: impl Fn(u32) -> bool) -> Value {
    let (sdm, id) = (cluster.sdm(), request_id(&cluster.sdm()));
    let command = sdm.start(&split_arguments(&format!("{line} --limit 256K --request-id {id}")));
    for worker in workers {
        until(&format!("an I/O process of {worker} bypasses the socket in `{line}`"), || {
            children_of(cluster.pid(worker)).into_iter().find(|pid| has_property(*pid)).ok_or_else(|| "none".to_owned())
        });
    }
    sdm.done(&["job", "limit", &id, "none"]);
    command.finish().result()
}

#[test]
fn io_process_reads_and_writes_the_files_of_a_local_command() {
    let files = Scratch::new("files");
    // ext4, XFS and Btrfs.
    if ![0xEF53, 0x5846_5342, 0x9123_683E].contains(&(rustix::fs::statfs(files.path()).unwrap().f_type as u32)) {
        return skip::notice("the temporary directory is not on a local disk");
    }
    let cluster = Cluster::start(&Topology::standard().tls());
    cluster.make_domain("share-1");
    let run = |line: String| {
        run_observed(&cluster, &line, &["host-1"], |pid| {
            assert!(!has_file_in(cluster.pid("host-1"), files.path()), "the supervisor holds the file");
            has_file_in(pid, files.path())
        })
    };
    let (file, exported) = (noise_with_holes(files.path(), "image", 96), files.join("exported"));
    let content = std::fs::read(&file).unwrap();
    let (blake3, digest) = (blake3::hash(&content).to_string(), sdm_proto::digest::digest(&content).to_string());
    let imported = run(format!("disk import {} --name web --format raw", text(&file)));
    assert_eq!(imported["disk"]["volumes"][0]["digest"], digest, "{imported}");
    let result = run(format!("disk export web {}", text(&exported)));
    assert_eq!([&result["blake3"], &result["digest"]], [&blake3, &digest], "{result}");
    assert_eq!(differing_bytes(&file, &exported), None);
    assert!(exported.metadata().unwrap().blocks() * 512 < 64 << 20, "the holes were filled");

    // The last chunk is no whole block, so the command writes it.
    std::fs::write(&file, &content[..(32 << 20) + 5000]).unwrap();
    cluster.sdm().done(&["disk", "import", text(&file), "--name", "odd", "--format", "raw"]);
    run(format!("disk export odd {} --overwrite", text(&exported)));
    assert_eq!(differing_bytes(&file, &exported), None);
}

#[test]
fn command_reports_a_full_target_that_the_worker_could_not_write() {
    if !ready(
        "command_reports_a_full_target_that_the_worker_could_not_write",
        &[Need::Root, Need::Device("/dev/loop-control")],
    ) {
        return;
    }
    let (cluster, files) = (Cluster::start(&Topology::standard()), Scratch::new("files"));
    cluster.make_domain("share-1");
    let (sdm, small) = (cluster.sdm(), files.join("small"));
    let _mount = Mount::small_ext4(&small, 16 << 20);
    sdm.done(&["disk", "import", text(&noise(files.path(), "image", 64)), "--name", "web", "--format", "raw"]);
    let target = small.join("exported");
    let refused = sdm.refused(&["disk", "export", "web", text(&target)]);
    assert_eq!((refused.reason(), refused.message().contains(text(&target))), ("NO_SPACE", true), "{refused:?}");
    assert!(!target.exists());
}

#[test]
fn both_ends_of_a_pull_share_buffers_with_their_supervisors() {
    let (cluster, files) = (Cluster::start(&Topology::two_hosts()), Scratch::new("files"));
    for domain in ["share-1", "share-2"] {
        drop(cluster.make_domain(domain));
    }
    let (sdm, file, exported) = (cluster.sdm(), noise(files.path(), "image", 64), files.join("exported"));
    sdm.done(&["disk", "import", text(&file), "--name", "web", "--domain", "share-1", "--format", "raw"]);
    run_observed(&cluster, "disk move web --to share-2", &["host-1", "host-2"], uses_shared_memory);
    sdm.done(&["disk", "export", "web", text(&exported)]);
    assert_eq!(differing_bytes(&file, &exported), None);
}
