//! Fills small mounted file systems. A log write stops the member with a hint, a snapshot is retried, and acknowledged
//! data survives. Needs root.

use crate::common;
use crate::common::blank;
use crate::common::identity;
use crate::common::indexes;
use crate::common::large;
use crate::common::open;
use openraft::storage::RaftLogStorageExt;
use openraft::storage::RaftSnapshotBuilder;
use openraft::storage::RaftStateMachine;
use sdm_raft_store::Identity;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::Opened;
use sdm_raft_store::seed_data_dir;
use sdm_state::command::AddMember;
use sdm_state::command::Found;
use sdm_state::fill::Fill;
use sdm_state::tables::cluster::settings::Settings;
use sdm_test_support::TIMEOUT;
use std::io::ErrorKind;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const MIB: usize = 1 << 20;

/// Size of the file systems, close to the minimum for an ext4 journal.
const SYSTEM_MIB: usize = 32;

/// A dedicated file system that is unmounted on drop.
struct Mounted {
    _parent: tempfile::TempDir,
    dir: PathBuf,
}

fn run(program: &str, arguments: &[&str]) -> bool {
    match Command::new(program).args(arguments).output() {
        Ok(output) if output.status.success() => true,
        Ok(output) => {
            println!("{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
            false
        }
        Err(error) => {
            println!("{program}: {error}");
            false
        }
    }
}

impl Mounted {
    fn tmpfs() -> Option<Mounted> {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let dir = parent.path().join("mounted");
        std::fs::create_dir(&dir).expect("made");
        let size = format!("size={SYSTEM_MIB}m");
        let mounted = run("mount", &["-t", "tmpfs", "-o", &size, "sdm-test", dir.to_str().expect("text")]);
        mounted.then_some(Mounted { _parent: parent, dir })
    }

    fn ext4() -> Option<Mounted> {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let (dir, image) = (parent.path().join("mounted"), parent.path().join("image"));
        std::fs::create_dir(&dir).expect("made");
        let file = std::fs::File::create(&image).expect("made");
        file.set_len((SYSTEM_MIB * MIB) as u64).expect("sized");
        let (image, shown) = (image.to_str().expect("text"), dir.to_str().expect("text"));
        let made = run("mkfs.ext4", &["-q", "-m", "0", image]) && run("mount", &["-o", "loop", image, shown]);
        made.then_some(Mounted { _parent: parent, dir })
    }

    /// Mounts both kinds of file system, where this machine allows it.
    fn all() -> Vec<(&'static str, Mounted)> {
        let kinds = [("tmpfs", Mounted::tmpfs()), ("ext4", Mounted::ext4())];
        kinds
            .into_iter()
            .filter_map(|(name, mounted)| {
                if mounted.is_none() {
                    sdm_test_support::skip::notice(&format!("mounting a {name} needs root"));
                }
                Some((name, mounted?))
            })
            .collect()
    }

    fn member(&self) -> PathBuf {
        self.dir.join("member")
    }

    fn ballast(&self) -> PathBuf {
        self.dir.join("ballast")
    }

    /// Takes all space but about `left` bytes.
    fn fill_up(&self, left: usize) {
        let mut file = std::fs::File::create(self.ballast()).expect("made");
        let chunk = vec![1; 16 << 10];
        let full = loop {
            if let Err(error) = file.write_all(&chunk).and_then(|()| file.sync_data()) {
                break error;
            }
        };
        assert_eq!(full.kind(), ErrorKind::StorageFull);
        let length = file.metadata().expect("there").len();
        file.set_len(length.saturating_sub(left as u64)).expect("cut");
        file.sync_all().expect("synced");
    }

    fn make_room(&self) {
        std::fs::remove_file(self.ballast()).expect("removed");
        run("sync", &["-f", self.dir.to_str().expect("text")]);
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        run("umount", &["-l", self.dir.to_str().unwrap_or_default()]);
    }
}

async fn disk(dir: &Path) -> MemberDisk {
    MemberDisk::open(dir).await.unwrap_or_else(|error| panic!("{error}"))
}

async fn close(opened: Opened) {
    let closed = opened.closed.clone();
    drop(opened);
    tokio::time::timeout(TIMEOUT, closed.wait()).await.expect("the directory is released");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_file_system_stops_log_with_clear_error_and_no_loss() {
    for (kind, mounted) in Mounted::all() {
        let mut opened = open(&disk(&mounted.member()).await, 1).await.expect("opens");
        mounted.fill_up(2 * MIB);
        let mut durable = 0;
        while opened.log_store.blocking_append(vec![large(1, durable, 20_000)]).await.is_ok() {
            durable += 1;
            assert!(durable < 10_000, "{kind}: it never was full");
        }
        assert!(durable > 10, "{kind}: {durable}");
        let fatal = opened.fatal.wait().await;
        assert_eq!(fatal.kind(), ErrorKind::StorageFull, "{kind}: {fatal}");
        assert!(fatal.to_string().contains("free space on the file system"), "{kind}: {fatal}");
        close(opened).await;

        mounted.make_room();
        let mut opened = open(&disk(&mounted.member()).await, 1).await.unwrap_or_else(|e| panic!("{kind}: {e}"));
        let found = indexes(&mut opened.log_store).await;
        assert!(found.len() as u64 >= durable, "{kind}: {} of {durable} are left", found.len());
        let next = found.len() as u64;
        opened.log_store.blocking_append(vec![blank(1, next)]).await.expect("it goes on");
        close(opened).await;
    }
}

/// A member's directory with a state whose snapshot has more than a megabyte.
async fn member_with_a_large_state(dir: &Path) -> Opened {
    let identity = Identity { epoch: 1, ..identity(1) };
    let member = AddMember {
        name: "m1".parse().expect("a name"),
        address: "m1:7400".to_owned(),
        incarnation: "one".to_owned(),
        version: "test".to_owned(),
        feature_level_max: sdm_state::tables::cluster::members::FEATURE_LEVEL_MAX,
    };
    let found = Found {
        cluster_id: identity.cluster_id,
        pool_id: identity.pool_id,
        epoch: 1,
        member,
        settings: Settings::default(),
    };
    let fill = Fill { volumes: 6000, disks: 2000, domains: 1, waiting: 0 };
    let state = fill.state(found).expect("it can be");
    let disk = disk(dir).await;
    let seeded = seed_data_dir(&disk, &identity, "m1:7400", state).await.expect("seeded");
    assert!(seeded.snapshot_bytes > MIB as u64, "{} bytes", seeded.snapshot_bytes);
    sdm_raft_store::open(&disk).await.expect("opens")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_waits_for_space_while_log_continues() {
    for (kind, mounted) in Mounted::all() {
        let mut opened = member_with_a_large_state(&mounted.member()).await;
        let first = opened.view.load().applied.expect("seeded");
        mounted.fill_up(700 << 10);
        let next = common::tick(2, first.index + 1);
        opened.log_store.blocking_append(vec![next.clone()]).await.expect("durable");
        common::apply(&mut opened.state_machine, vec![next]).await;
        let mut builder = opened.state_machine.get_snapshot_builder().await;
        let mut built = tokio::spawn(async move { builder.build_snapshot().await });
        let early = tokio::time::timeout(Duration::from_secs(1), &mut built).await;
        assert!(early.is_err() && opened.fatal.get().is_none(), "{kind}: it must wait for room");
        opened.log_store.blocking_append(vec![blank(2, first.index + 2)]).await.expect("the log goes on");

        mounted.make_room();
        let snapshot = tokio::time::timeout(TIMEOUT, built).await.expect("in time").expect("no panic");
        assert_eq!(snapshot.expect("built").meta.last_log_id.map(|id| id.index), Some(first.index + 1), "{kind}");
        let state = opened.view.load().state.hash();
        close(opened).await;
        let opened = sdm_raft_store::open(&disk(&mounted.member()).await).await.expect("opens again");
        assert_eq!(opened.view.load().state.hash(), state, "{kind}");
        close(opened).await;
    }
}
