//! Tests the backups that members take by themselves: rotation, restarts, and directories that fail, fill or hang.

use sdm_test_cluster::Cluster;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::text_of;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::Stopped;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;

fn start_member(cluster: &mut Cluster, options: &[&str]) -> Sdm {
    cluster.add_options("node-a", options);
    cluster.start_node("node-a");
    cluster.await_members(1);
    cluster.sdm()
}

/// Waits until the status has this check, and returns it, or until it no longer has it.
#[track_caller]
pub fn await_check(sdm: &Sdm, code: &str, is_wanted: bool) -> Value {
    until(&format!("{code} is reported: {is_wanted}"), || {
        let status = sdm.done(&["status"]);
        let check = status["checks"].as_array().into_iter().flatten().find(|check| check["code"] == code);
        if check.is_some() == is_wanted { Ok(check.cloned().unwrap_or_default()) } else { Err(status.to_string()) }
    })
}

/// Waits until the listed files, newest first, satisfy `is_wanted`.
#[track_caller]
fn await_files(sdm: &Sdm, is_wanted: impl Fn(&[PathBuf]) -> bool) -> Vec<PathBuf> {
    until("the backups are listed", || {
        let files: Vec<PathBuf> = list(sdm, "backup").iter().map(|backup| text_of(backup, "file").into()).collect();
        if is_wanted(&files) { Ok(files) } else { Err(format!("{files:?}")) }
    })
}

fn file_name(path: &Path) -> String {
    path.file_name().expect("a name").to_string_lossy().into_owned()
}

#[test]
fn backups_rotate_and_a_failure_removes_nothing() {
    let mut cluster = Cluster::prepare(&Topology::standard());
    let sdm = start_member(&mut cluster, &["--backup-interval", "1s", "--backup-keep", "2"]);
    let first = await_files(&sdm, |files| !files.is_empty()).pop().expect("a file");
    let (dir, name) = (cluster.path("node-a").join("backups"), file_name(&first));
    assert_eq!(first.parent(), Some(dir.as_path()));
    let foreign = [name.replace("node-a", "node-a-2"), format!("{name}.keep"), "notes".to_owned()];
    for name in &foreign {
        std::fs::write(dir.join(name), "not ours").expect("written");
    }
    await_files(&sdm, |files| files.len() == 2 && !first.exists());

    // A directory in the place of the temporary file makes each attempt fail.
    let part = dir.join(format!(".{}node-a-part", name.split_once("node-a").expect("the member's name").0));
    until("no backup is running", || std::fs::create_dir(&part).map_err(|error| error.to_string()));
    assert!(text_of(&await_check(&sdm, "BACKUP_FAILED", true), "message").contains(text(&dir)));
    let kept = await_files(&sdm, |files| files.len() == 2);
    await_check(&sdm, "BACKUP_OLD", true);
    assert_eq!(sdm.done(&["status"])["newest_backup"]["file"], text(&kept[0]));
    for file in &kept {
        assert_eq!(file.metadata().expect("it is kept").permissions().mode() & 0o777, 0o600);
        assert_eq!(Sdm::default().done(&["backup", "verify", text(file)])["unconfirmed"], Value::Null);
    }
    assert_eq!(std::fs::read_dir(&dir).expect("listed").count(), kept.len() + foreign.len() + 1);

    std::fs::remove_dir(&part).expect("removed");
    await_check(&sdm, "BACKUP_FAILED", false);
    await_check(&sdm, "BACKUP_OLD", false);
    assert!(foreign.iter().all(|name| dir.join(name).is_file()));
}

#[test]
fn default_schedule_does_not_warn_and_continues_after_a_restart() {
    let mut cluster = Cluster::prepare(&Topology::standard());
    let sdm = start_member(&mut cluster, &[]);
    let status = until("the schedule is reported", || {
        let status = sdm.done(&["status"]);
        if status["backups"][0]["interval_ms"] == 6 * 3_600_000 { Ok(status) } else { Err(status.to_string()) }
    });
    assert!(!status["checks"].to_string().contains("BACKUP"), "{status}");

    // After a long downtime the newest file is old, so the next backup is due at once.
    cluster.kill("node-a");
    let dir = cluster.scratch().dir("node-a/backups");
    let old = dir.join(format!("sdm-{:.8}-node-a-20200101T000000Z-1.backup", text_of(&status, "cluster_id")));
    std::fs::write(&old, "").expect("written");
    start_member(&mut cluster, &[]);
    let files = await_files(&sdm, |files| files.len() == 2);
    assert_eq!(files[1], old);

    // Now none is due.
    cluster.kill("node-a");
    start_member(&mut cluster, &[]);
    assert_eq!(await_files(&sdm, |files| !files.is_empty()), files);
    assert!(!sdm.done(&["status"])["checks"].to_string().contains("BACKUP"));
}

#[test]
fn backup_does_not_load_a_second_copy_of_the_state() {
    let mut cluster = Cluster::prepare(&Topology::standard().hosts(&[]));
    let (dir, address) = (cluster.path("node-a"), cluster.address_of("node-a").to_owned());
    let fill = ["bench", "fill", "--data-dir", text(&dir), "--listen", &address, "--name", "node-a"];
    cluster.sdm().done(&[&fill[..], &["--volumes", "50000", "--disks", "5000"]].concat());
    // A file in the place of the directory delays the first backup.
    let backups = cluster.path("backups");
    std::fs::write(&backups, "").expect("written");
    let sdm = start_member(&mut cluster, &["--backup-interval", "1s", "--backup-dir", text(&backups)]);
    await_check(&sdm, "BACKUP_FAILED", true);
    let peak_mib = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid("node-a"))).expect("it runs");
        let kib = status.split("VmHWM:").nth(1).and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        kib.expect("a number") >> 10
    };
    let before = peak_mib();
    std::fs::remove_file(&backups).expect("removed");
    let files = await_files(&sdm, |files| !files.is_empty());
    // Loading and checking the file would add more than 30 MiB.
    let after = peak_mib();
    assert!(after < before + 20, "the peak rose from {before} to {after} MiB");
    Sdm::default().done(&["backup", "verify", text(&files[0])]);
}

#[test]
fn backups_leave_space_for_the_log() {
    if !ready(
        "backups_leave_space_for_the_log",
        &[Need::Root, Need::Tool("mkfs.ext4"), Need::Device("/dev/loop-control")],
    ) {
        return;
    }
    let mut cluster = Cluster::prepare(&Topology::standard());
    let _mount = Mount::small_ext4(&cluster.path("node-a"), 200 << 20);
    let sdm = start_member(&mut cluster, &["--backup-interval", "1s"]);
    assert!(text_of(&await_check(&sdm, "BACKUP_FAILED", true), "message").contains("reserved for the Raft log"));
    assert_eq!(list(&sdm, "backup"), Vec::<Value>::new());
    assert_eq!(sdm.run(&["lock", "acquire", "x", "--", "true"]).code, 0);
    cluster.kill("node-a");
}

#[test]
fn backups_do_not_go_beneath_a_mount_that_is_gone() {
    let needs = [Need::Root, Need::Tool("mkfs.ext4"), Need::Device("/dev/loop-control")];
    if !ready("backups_do_not_go_beneath_a_mount_that_is_gone", &needs) {
        return;
    }
    let mut cluster = Cluster::prepare(&Topology::standard());
    let mount = Mount::small_ext4(&cluster.path("nas"), 16 << 20);
    let directory = cluster.path("nas").join("cluster");
    let sdm = start_member(&mut cluster, &["--backup-interval", "1s", "--backup-dir", text(&directory)]);
    await_files(&sdm, |files| !files.is_empty());
    cluster.kill("node-a");
    drop(mount);
    cluster.start_node("node-a");
    cluster.await_members(1);
    let failed = await_check(&sdm, "BACKUP_FAILED", true);
    assert!(!directory.exists());
    std::fs::remove_file(text_of(&failed, "message").split("remove ").last().expect("a file")).expect("removed");
    await_check(&sdm, "BACKUP_FAILED", false);
}

#[test]
fn hung_backup_directory_does_not_stall_the_member() {
    let needs = [Need::Root, Need::Tool("bindfs"), Need::Device("/dev/fuse")];
    if !ready("hung_backup_directory_does_not_stall_the_member", &needs) {
        return;
    }
    let mut cluster = Cluster::prepare(&Topology::standard());
    let dir = cluster.path("mounted");
    let mount = Mount::served(&cluster.path("source"), &dir, &cluster.path("logs").join("bindfs.log"));
    let sdm = start_member(&mut cluster, &["--backup-interval", "1s", "--backup-dir", text(&dir)]);
    await_files(&sdm, |files| !files.is_empty());
    let hung = Stopped::new(vec![mount.daemon()]);
    assert!(text_of(&await_check(&sdm, "BACKUP_FAILED", true), "message").contains("has not finished"));
    assert_eq!(sdm.run(&["lock", "acquire", "x", "--", "true"]).code, 0);
    hung.resume();
    await_check(&sdm, "BACKUP_FAILED", false);
    cluster.kill("node-a");
}
