//! Tests resuming each kind of copy from each of its checkpoints, on real files: the result is the same, and the copied
//! prefix is not read again.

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
use crate::fixture::has_qemu_img;
use crate::fixture::images;
use crate::fixture::noise;
use crate::fixture::placed;
use crate::fixture::placement;
use crate::fixture::placement_path;
use crate::fixture::qemu_img;
use crate::fixture::refusal;
use crate::fixture::root;
use crate::fixture::text;
use crate::fixture::tool;
use sdm_host_io::order::BuildChain;
use sdm_host_io::order::BuildPlacement;
use sdm_host_io::order::CHUNKS_IN_FLIGHT;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::CreateDisk;
use sdm_host_io::order::FileHash;
use sdm_host_io::order::LayerSource;
use sdm_host_io::order::LocalPlacement;
use sdm_host_io::order::Mark;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::ResumePoint;
use sdm_host_io::order::SendPlacement;
use sdm_host_io::order::Source;
use sdm_host_io::order::SourceChain;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeReport;
use sdm_host_io::order::VolumeSpec;
use sdm_proto::location::DomainRoot;
use sdm_proto::reason::Reason;
use sdm_storage_worker::execute::run;
use tokio::sync::mpsc;
use uuid::Uuid;

const MIB: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Move,
    Pull,
    Convert(VolumeFormat),
}

/// A domain whose placement 1 is the source of every copy.
struct Stage {
    dir: tempfile::TempDir,
    domain: DomainRoot,
    volumes: Vec<VolumeSpec>,
    kind: Kind,
    digest_only: bool,
}

impl Stage {
    /// Each volume has data across the borders of units, and holes.
    async fn new(kind: Kind, digest_only: bool) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let domain = root(dir.path(), 1);
        done(run(Order::CreateDomain(create_domain(domain.clone())), OrderContext::silent()).await);
        // A qcow2 image has a checkpoint per L2 table. The second of these holds nothing.
        let is_qcow2 = kind == Kind::Convert(VolumeFormat::Qcow2);
        let (bytes, middle) = if is_qcow2 { (2048 * MIB + 8192, 1100 * MIB) } else { (5 * MIB + 8192, MIB) };
        let mut placement = placement(&domain, 1, VolumeFormat::Raw, Some(bytes));
        if !matches!(kind, Kind::Convert(_)) {
            placement.volumes.push(VolumeSpec { volume: Uuid::from_u128(0x5002), ..placement.volumes[0].clone() });
        }
        let mut stage = Self { dir, domain, volumes: placement.volumes.clone(), kind, digest_only };
        placed(run(Order::CreateDisk(CreateDisk { placement, seed: None }), OrderContext::silent()).await);
        for volume in 0..stage.volumes.len() {
            for (at, length) in [(0, MIB / 8), (middle, 3 * MIB / 2), (bytes - MIB, MIB)] {
                stage.write(volume, &noise(length as usize, at + volume as u64), at);
            }
        }
        for (volume, report) in stage.hashed(1, 9).await.into_iter().enumerate() {
            stage.volumes[volume].verification.recorded = report.checksums();
        }
        stage
    }

    fn path(&self, placement: u128, volume: usize) -> PathBuf {
        placement_path(&self.domain, placement).join(self.volumes[volume].volume.to_string())
    }

    fn source(&self, volume: usize) -> std::fs::File {
        std::fs::File::options().write(true).open(self.path(1, volume)).expect("a volume")
    }

    /// Writes to a source without a trace in its modification time.
    fn write(&self, volume: usize, bytes: &[u8], at: u64) {
        self.source(volume).write_all_at(bytes, at).expect("written");
        self.source(volume).set_modified(UNIX_EPOCH).expect("set");
    }

    /// The digests of the files of placement `from`, from a copy to placement `to`.
    async fn hashed(&self, from: u128, to: u128) -> Vec<VolumeReport> {
        let mut order = copy_order(&self.domain, from, &self.domain, to);
        // A converted file has another size than its source.
        let unverified =
            |spec: &VolumeSpec| VolumeSpec { verification: Default::default(), virtual_bytes: None, ..spec.clone() };
        order.placement.volumes = self.volumes.iter().map(unverified).collect();
        let mut order = Order::BuildPlacement(order);
        order.set_digest_only(true);
        placed(run(order, OrderContext::silent()).await).volumes
    }

    fn order(&self, number: u128, resume: Option<ResumePoint>) -> Order {
        let mut copy = copy_order(&self.domain, 1, &self.domain, number);
        copy.placement.volumes.clone_from(&self.volumes);
        let mut order = match self.kind {
            Kind::Move => Order::BuildPlacement(copy),
            Kind::Pull => Order::BuildPlacement(BuildPlacement { source: Source::Pull, ..copy }),
            Kind::Convert(format) => {
                let VolumeSpec { volume, verification, .. } = self.volumes[0];
                let source = CatalogVolume {
                    volume,
                    format: VolumeFormat::Raw,
                    recorded: verification.recorded,
                    ..Default::default()
                };
                copy.placement.volumes[0].format = format;
                Order::BuildChain(BuildChain {
                    placement: copy.placement,
                    source: Some(SourceChain { at: self.at(), volumes: vec![source], foreign: Vec::new() }),
                    layers: vec![LayerSource::Flatten { volumes: vec![volume] }],
                    rebase: None,
                    repair: None,
                    under_guest: false,
                    skips_empty_leaf: false,
                    resume: None,
                })
            }
        };
        order.set_digest_only(self.digest_only);
        order.resumed(resume)
    }

    fn at(&self) -> LocalPlacement {
        LocalPlacement { domain: self.domain.clone(), placement: Uuid::from_u128(0xF000_0001), token: "1-1-0".into() }
    }

    /// Runs attempt `number`. The chunks of a pull pass through `network`.
    async fn run(
        &self,
        number: u128,
        resume: Option<ResumePoint>,
        mut context: OrderContext,
        network: fn(Chunk) -> Chunk,
    ) -> Outcome {
        let order = self.order(number, resume.clone());
        if self.kind != Kind::Pull {
            return run(order, context).await;
        }
        let volumes = self.volumes.iter().map(VolumeSpec::unplaced).collect();
        let resume = Some(resume.unwrap_or_default());
        let mut send = Order::SendPlacement(SendPlacement { resume, ..SendPlacement::of(self.at(), volumes) });
        send.set_digest_only(self.digest_only);
        let ((outgoing, mut sent), (delivered, incoming)) =
            (mpsc::channel(CHUNKS_IN_FLIGHT), mpsc::channel(CHUNKS_IN_FLIGHT));
        context.incoming = Some(incoming);
        let carry = async move {
            while let Some(chunk) = sent.recv().await
                && delivered.send(network(chunk)).await.is_ok()
            {}
        };
        match tokio::join!(
            run(send, OrderContext { outgoing: Some(outgoing), ..OrderContext::silent() }),
            run(order, context),
            carry
        ) {
            (refused @ Outcome::Refused(_), ..) => refused,
            (_, received, ()) => received,
        }
    }

    /// Runs attempt 2 to its end, and saves its directory at each checkpoint.
    async fn checkpoints(&self) -> (Vec<VolumeReport>, Vec<ResumePoint>) {
        let (mut context, points) = (hurried(), Arc::new(Mutex::new(Vec::new())));
        let (sink, directory, saved) = (points.clone(), self.dot_directory(), self.dir.path().to_owned());
        context.checkpoint = Arc::new(move |checkpoint| {
            let mut points = sink.lock().expect("a lock");
            tool("cp", &["-r", text(&directory), text(&saved.join(format!("saved-{}", points.len())))]);
            points.push(checkpoint.resume.expect("it can be resumed"));
        });
        let reports = placed(self.run(2, None, context, |chunk| chunk).await).volumes;
        let points = points.lock().expect("a lock").clone();
        (reports, points)
    }

    fn dot_directory(&self) -> PathBuf {
        images(&self.domain).join(".sdm-1-2-0-00000000")
    }

    /// Restores the directory of attempt 2 as it was at a checkpoint.
    fn rewind(&self, checkpoint: usize) {
        _ = std::fs::remove_dir_all(self.dot_directory());
        std::fs::rename(self.dir.path().join(format!("saved-{checkpoint}")), self.dot_directory()).expect("renamed");
    }
}

/// OrderContext with which a checkpoint is always due.
fn hurried() -> OrderContext {
    let clock = AtomicU64::new(0);
    OrderContext { now_ms: Arc::new(move || clock.fetch_add(60_000, Ordering::Relaxed)), ..OrderContext::silent() }
}

const KINDS: [Kind; 4] = [Kind::Move, Kind::Pull, Kind::Convert(VolumeFormat::Raw), Kind::Convert(VolumeFormat::Qcow2)];

#[tokio::test]
async fn resume_from_any_checkpoint_gives_same_result_without_rereading() {
    for (kind, digest_only) in KINDS.into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
        let stage = Stage::new(kind, digest_only).await;
        let (wanted, points) = stage.checkpoints().await;
        assert!(points.len() >= 3, "{kind:?} has {} checkpoints", points.len());
        for ((checkpoint, point), number) in points.into_iter().enumerate().zip((10..).step_by(2)) {
            stage.rewind(checkpoint);
            for volume in 0..=point.finished.len() {
                stage.write(volume, b"this must not be read again", 0);
            }
            let reports = placed(stage.run(number, Some(point), OrderContext::silent(), |chunk| chunk).await).volumes;
            let files = stage.hashed(number, number + 1).await;
            assert_eq!(reports.len(), wanted.len());
            for ((report, file), wanted) in reports.iter().zip(&files).zip(&wanted) {
                assert_eq!(report.checksums(), wanted.checksums(), "{kind:?} at {checkpoint}");
                assert_eq!(file.digest, wanted.digest, "{kind:?} at {checkpoint}");
            }
        }
        if kind == Kind::Convert(VolumeFormat::Qcow2) && has_qemu_img("a resumed conversion") {
            qemu_img(&["check", "-f", "qcow2", text(&stage.path(12, 0))]);
            qemu_img(&["compare", "-f", "qcow2", "-F", "raw", text(&stage.path(12, 0)), text(&stage.path(9, 0))]);
        }
    }
}

#[tokio::test]
async fn copy_is_not_resumed_if_its_files_are_gone_or_its_source_changed() {
    type Change = fn(&Stage) -> std::io::Result<()>;
    let changes: [(&str, Change); 3] = [
        ("are gone", |stage| std::fs::remove_dir_all(stage.dot_directory())),
        ("its source", |stage| stage.source(0).write_all_at(b"while the source was not locked", 0)),
        ("its source", |stage| stage.source(0).set_len(3072 * MIB)),
    ];
    for (kind, (expected_text, change)) in KINDS.into_iter().flat_map(|kind| changes.map(|change| (kind, change))) {
        let stage = Stage::new(kind, true).await;
        let point = stage.checkpoints().await.1.remove(1);
        stage.rewind(1);
        change(&stage).expect("changed");
        let refused = refusal(stage.run(3, Some(point), OrderContext::silent(), |chunk| chunk).await);
        assert!(refused.code == Reason::ResumeFailed && refused.message.contains(expected_text), "{refused:?}");
        assert!(!placement_path(&stage.domain, 3).exists());
    }
}

#[tokio::test]
async fn only_one_attempt_gets_the_files_of_a_checkpoint() {
    let stage = Stage::new(Kind::Move, true).await;
    let point = stage.checkpoints().await.1.remove(1);
    stage.rewind(1);
    placed(stage.run(3, Some(point.clone()), OrderContext::silent(), |chunk| chunk).await);
    assert_eq!(
        refusal(stage.run(4, Some(point), OrderContext::silent(), |chunk| chunk).await).code,
        Reason::ResumeFailed
    );
}

/// A resumed sender continues from the receiver's hashes, so they must be verified before they are stored.
#[tokio::test]
async fn pull_takes_no_checkpoint_that_differs_from_the_source() {
    let stage = Stage::new(Kind::Pull, true).await;
    let context = OrderContext { checkpoint: Arc::new(|checkpoint| panic!("{checkpoint:?}")), ..hurried() };
    let damage = |chunk| match chunk {
        Chunk::Mark(mark) => Chunk::Mark(Mark { digest: FileHash([0; 32]), ..mark }),
        chunk => chunk,
    };
    assert_eq!(refusal(stage.run(2, None, context, damage).await).code, Reason::HashMismatch);
}

#[tokio::test]
async fn unpadded_preallocated_volume_keeps_its_length_and_digest() {
    const UNPADDED: u64 = 5 * MIB + 4608;
    for kind in [Kind::Move, Kind::Pull] {
        let mut stage = Stage::new(kind, true).await;
        stage.volumes.truncate(1);
        stage.source(0).set_len(UNPADDED).expect("it is cut");
        let spec = &mut stage.volumes[0];
        spec.preallocated = true;
        spec.unrounded_bytes = Some(UNPADDED);
        spec.file_bytes = UNPADDED;
        spec.verification = Default::default();
        placed(stage.run(2, None, OrderContext::silent(), |chunk| chunk).await);
        let [source, copy] = [1, 2].map(|placement| std::fs::read(stage.path(placement, 0)).expect("it is read"));
        assert!(source == copy, "{kind:?}: {} of {} bytes", copy.len(), source.len());
    }
}
