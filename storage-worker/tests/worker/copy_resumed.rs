//! Tests resuming a copy from each checkpoint, on real files: the result is the same, and the copied prefix is not read
//! again.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

use crate::fixture::copy_order;
use crate::fixture::create_domain;
use crate::fixture::done;
use crate::fixture::images;
use crate::fixture::noise;
use crate::fixture::placed;
use crate::fixture::placement;
use crate::fixture::placement_path;
use crate::fixture::root;
use sdm_storage_worker::execute::run;
use sdm_storage_worker::order::BuildPlacement;
use sdm_storage_worker::order::CreateDisk;
use sdm_storage_worker::order::DomainRoot;
use sdm_storage_worker::order::Order;
use sdm_storage_worker::order::Outcome;
use sdm_storage_worker::order::Ports;
use sdm_storage_worker::order::ResumePoint;
use sdm_storage_worker::order::VolumeFormat;
use sdm_storage_worker::order::VolumeSpec;
use uuid::Uuid;

const MIB: usize = 1 << 20;

/// Of each of the two volumes: five whole units and a short one.
const BYTES: usize = 5 * MIB + 8192;
const UNITS: usize = 6;

/// A domain whose placement 1 has two volumes, each with data across the borders of units, and holes.
struct Stage {
    _dir: tempfile::TempDir,
    domain: DomainRoot,
    volumes: Vec<VolumeSpec>,
}

impl Stage {
    async fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let domain = root(directory.path(), 1);
        done(run(Order::CreateDomain(create_domain(domain.clone())), Ports::silent()).await);
        let mut placement = placement(&domain, 1, VolumeFormat::Raw, Some(BYTES as u64));
        placement.volumes.push(VolumeSpec { volume: Uuid::from_u128(0x5002), ..placement.volumes[0].clone() });
        let stage = Self { _dir: directory, domain, volumes: placement.volumes.clone() };
        placed(run(Order::CreateDisk(CreateDisk { placement }), Ports::silent()).await);
        for volume in 0..2 {
            for (at, length) in [(0, 2 * MIB + 100), (BYTES - MIB, MIB)] {
                stage
                    .source(volume)
                    .write_all_at(&noise(length, (at + volume + 1) as u64), at as u64)
                    .expect("written");
            }
            stage.backdate(volume);
        }
        stage
    }

    fn path(&self, placement: u128, volume: usize) -> PathBuf {
        placement_path(&self.domain, placement).join(self.volumes[volume].volume.to_string())
    }

    fn source(&self, volume: usize) -> std::fs::File {
        std::fs::File::options().write(true).open(self.path(1, volume)).expect("a volume")
    }

    /// Sets an old modification time, so that any write changes it.
    fn backdate(&self, volume: usize) {
        self.source(volume).set_modified(UNIX_EPOCH).expect("set");
    }

    fn order(&self, resume: Option<ResumePoint>) -> Order {
        let mut order = BuildPlacement { resume, ..copy_order(&self.domain, 1, &self.domain, 2) };
        order.placement.volumes.clone_from(&self.volumes);
        Order::BuildPlacement(order)
    }

    fn dot_directory(&self) -> PathBuf {
        images(&self.domain).join(".sdm-1-2-0")
    }

    /// Leaves only what is durable if the copy dies at the checkpoint after `units` units.
    async fn interrupted_after(&self, units: usize) -> ResumePoint {
        let (mut ports, clock, checkpoints) = (Ports::silent(), AtomicU64::new(0), Arc::new(Mutex::new(Vec::new())));
        let sink = checkpoints.clone();
        ports.now_ms = Arc::new(move || clock.fetch_add(60_000, Ordering::Relaxed));
        ports.checkpoint = Arc::new(move |checkpoint| sink.lock().expect("a lock").push(checkpoint));
        placed(run(self.order(None), ports).await);
        let checkpoint = checkpoints.lock().expect("a lock").remove(units - 1);
        let point = checkpoint.resume.expect("a local copy can be resumed");
        std::fs::create_dir(self.dot_directory()).expect("made");
        for (number, spec) in self.volumes.iter().enumerate().take(point.finished.len() + 1) {
            let mut bytes = std::fs::read(self.path(2, number)).expect("read");
            if spec.volume == checkpoint.volume {
                bytes[checkpoint.durable_bytes as usize..].fill(0);
            }
            std::fs::write(self.dot_directory().join(spec.volume.to_string()), bytes).expect("written");
        }
        std::fs::remove_dir_all(placement_path(&self.domain, 2)).expect("removed");
        point
    }
}

#[tokio::test]
async fn resume_from_any_checkpoint_gives_same_result_without_rereading() {
    for units in 1..=2 * UNITS {
        let stage = Stage::new().await;
        let wanted = [0, 1].map(|volume| std::fs::read(stage.path(1, volume)).expect("read"));
        let point = stage.interrupted_after(units).await;
        for volume in 0..=point.finished.len() {
            stage.source(volume).write_all_at(b"who reads this begins anew", 0).expect("written");
            stage.backdate(volume);
        }
        let report = placed(run(stage.order(Some(point)), Ports::silent()).await);
        for (volume, wanted) in wanted.iter().enumerate() {
            assert!(std::fs::read(stage.path(2, volume)).expect("read") == *wanted, "{volume} after {units}");
            assert_eq!(report.volumes[volume].checksums(), crate::fixture::checksums(wanted), "{volume} after {units}");
        }
    }
}

#[tokio::test]
async fn copy_is_not_resumed_if_target_or_source_changed() {
    let changes: [fn(&Stage) -> std::io::Result<()>; 4] = [
        |stage| std::fs::remove_file(stage.dot_directory().join(stage.volumes[0].volume.to_string())),
        |stage| std::fs::write(stage.dot_directory().join(".sdm"), ""),
        |stage| stage.source(0).write_all_at(b"while nobody held the lock", 0),
        |stage| stage.source(1).set_len(BYTES as u64 + 4096),
    ];
    for (change, expected_text) in changes.into_iter().zip(["other files", "other files", "its source", "its source"]) {
        let stage = Stage::new().await;
        let point = stage.interrupted_after(UNITS + 2).await;
        change(&stage).expect("changed");
        let outcome = run(stage.order(Some(point)), Ports::silent()).await;
        assert!(matches!(&outcome, Outcome::Failed(failure) if failure.message.contains(expected_text)), "{outcome:?}");
        assert!(!placement_path(&stage.domain, 2).exists());
    }
}
