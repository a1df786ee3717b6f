//! Tests volume streams: import, export, pull, and invalid streams.

use sdm_host_io::order::CatalogVolume;
use std::path::Path;
use std::path::PathBuf;

use crate::fixture;
use crate::fixture::create_domain;
use crate::fixture::done;
use crate::fixture::images;
use crate::fixture::noise;
use crate::fixture::placed;
use crate::fixture::placement;
use crate::fixture::placement_path;
use crate::fixture::refusal;
use crate::fixture::root;
use bytes::Bytes;
use sdm_host_io::order::BuildPlacement;
use sdm_host_io::order::CHUNKS_IN_FLIGHT;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::FileHash;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::PlacementReport;
use sdm_host_io::order::SendPlacement;
use sdm_host_io::order::Source;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::location::DomainRoot;
use sdm_proto::reason::Reason;
use sdm_storage_worker::execute::run;
use tokio::sync::mpsc;
use uuid::Uuid;

async fn new_domain(path: &Path, number: u128) -> DomainRoot {
    let domain = root(path, number);
    done(run(Order::CreateDomain(create_domain(domain.clone())), OrderContext::silent()).await);
    domain
}

fn volume(domain: &DomainRoot, number: u128) -> PathBuf {
    placement_path(domain, number).join(fixture::VOLUME.to_string())
}

fn build(domain: &DomainRoot, number: u128, format: VolumeFormat, source: Source) -> Order {
    Order::BuildPlacement(BuildPlacement { placement: placement(domain, number, format, None), source, resume: None })
}

/// Runs an import of the chunks.
async fn import(domain: &DomainRoot, format: VolumeFormat, chunks: Vec<Chunk>) -> Outcome {
    import_order(build(domain, 1, format, Source::Import), chunks).await
}

async fn import_order(order: Order, chunks: Vec<Chunk>) -> Outcome {
    let (sender, receiver) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let feeder = tokio::spawn(async move {
        for chunk in chunks {
            if sender.send(chunk).await.is_err() {
                return;
            }
        }
    });
    let mut context = OrderContext::silent();
    context.incoming = Some(receiver);
    let outcome = run(order, context).await;
    feeder.await.expect("the feeder ends");
    outcome
}

/// The chunks of a file, in an odd size that respects no boundary.
fn chunks(bytes: &[u8]) -> Vec<Chunk> {
    let mut chunks = vec![Chunk::Open { ordinal: 0, bytes: bytes.len() as u64, digest_only: false }];
    for (index, part) in bytes.chunks(300_001).enumerate() {
        let offset = index as u64 * 300_001;
        chunks.push(if part.iter().all(|byte| *byte == 0) {
            Chunk::Hole { offset, length: part.len() as u64 }
        } else {
            Chunk::Data { offset, bytes: Bytes::copy_from_slice(part) }
        });
    }
    chunks.push(Chunk::End { bytes: bytes.len() as u64, hash: blake3::hash(bytes).into() });
    chunks
}

fn send_order(domain: &DomainRoot, number: u128, unrounded_bytes: Option<u64>, blake3: Option<FileHash>) -> Order {
    Order::SendPlacement(SendPlacement {
        domain: domain.clone(),
        form: None,
        placement: Uuid::from_u128(0xF000_0000 + number),
        token: format!("1-{number}-0"),
        volumes: vec![CatalogVolume {
            volume: fixture::VOLUME,
            virtual_size: unrounded_bytes.unwrap_or(0),
            recorded: Checksums { blake3, digest: None },
            ..Default::default()
        }],
        is_export: true,
        digest_only: false,
        flattened: Vec::new(),
        resume: None,
        qcow2: false,
    })
}

/// Sends a placement and puts the chunks together again.
async fn export(order: Order) -> (PlacementReport, Vec<u8>) {
    let (sender, mut receiver) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let mut context = OrderContext::silent();
    context.outgoing = Some(sender);
    let running = tokio::spawn(run(order, context));
    let mut bytes = Vec::new();
    let mut ends = Vec::new();
    while let Some(chunk) = receiver.recv().await {
        match chunk {
            Chunk::Open { bytes: total, .. } => bytes = vec![0xEE; usize::try_from(total).expect("a small file")],
            Chunk::Data { offset, bytes: part } => {
                let start = usize::try_from(offset).expect("a small file");
                bytes[start..start + part.len()].copy_from_slice(&part);
            }
            Chunk::Hole { offset, length } => {
                let (start, length) = (offset as usize, length as usize);
                bytes[start..start + length].fill(0);
            }
            Chunk::Mark(_) => panic!("an export has no marks"),
            Chunk::End { hash, .. } => ends.push(hash),
        }
    }
    assert_eq!(ends, [fixture::checksums(&bytes)]);
    (placed(running.await.expect("it ends")), bytes)
}

/// Odd in every way: size, data and holes.
fn odd_disk() -> Vec<u8> {
    let mut disk = vec![0; 7_000_123];
    disk[..100].copy_from_slice(&noise(100, 1));
    disk[1_048_570..1_048_590].copy_from_slice(&noise(20, 2));
    disk[3_000_000..5_000_000].copy_from_slice(&noise(2_000_000, 3));
    disk[7_000_120..].copy_from_slice(&noise(3, 4));
    disk
}

#[tokio::test]
async fn guest_data_in_rounded_tail_is_exported() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    placed(import(&domain, VolumeFormat::Raw, chunks(&odd_disk())).await);
    let mut stored = std::fs::read(volume(&domain, 1)).expect("the volume");
    // A guest sees the whole file; partition tables have a copy at the very end.
    *stored.last_mut().expect("bytes") = 0x55;
    std::fs::write(volume(&domain, 1), &stored).expect("written");
    let (_, exported) = export(send_order(&domain, 1, Some(7_000_123), None)).await;
    assert!(exported == stored, "{} bytes of {}", exported.len(), stored.len());
}

#[tokio::test]
async fn imported_raw_disk_is_rounded_and_exported_unchanged() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    let disk = odd_disk();
    let report = placed(import(&domain, VolumeFormat::Raw, chunks(&disk)).await);
    let stored = std::fs::read(volume(&domain, 1)).expect("the volume");
    assert_eq!(stored.len() as u64, 7_000_123_u64.next_multiple_of(4096));
    assert_eq!(&stored[..disk.len()], disk);
    assert!(stored[disk.len()..].iter().all(|byte| *byte == 0));
    let found = &report.volumes[0];
    assert_eq!(found.hash, Some(blake3::hash(&stored).into()));
    assert_eq!((found.unrounded_bytes, found.virtual_bytes), (Some(7_000_123), stored.len() as u64));
    assert!(found.allocated_bytes < 3_000_000, "holes were filled: {}", found.allocated_bytes);
    let (sent, bytes) = export(send_order(&domain, 1, found.unrounded_bytes, found.hash)).await;
    assert!(bytes == disk, "the export differs from what was imported");
    assert_eq!(sent.volumes[0].hash, found.hash);
}

#[tokio::test]
async fn a_pull_makes_the_same_file_in_another_domain() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut domains = Vec::new();
    for number in [1, 2] {
        let path = directory.path().join(number.to_string());
        std::fs::create_dir(&path).expect("a directory");
        domains.push(new_domain(&path, number).await);
    }
    placed(import(&domains[0], VolumeFormat::Raw, chunks(&odd_disk())).await);
    let (sender, receiver) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let (mut source_context, mut target_context) = (OrderContext::silent(), OrderContext::silent());
    source_context.outgoing = Some(sender);
    target_context.incoming = Some(receiver);
    let sending = tokio::spawn(run(send_order(&domains[0], 1, None, None), source_context));
    let built = run(build(&domains[1], 2, VolumeFormat::Raw, Source::Pull), target_context).await;
    let (sent, built) = (placed(sending.await.expect("it ends")), placed(built));
    assert_eq!(sent.volumes[0].hash, built.volumes[0].hash);
    assert!(built.volumes[0].allocated_bytes < 3_000_000, "holes were filled");
    let read = |domain, number| std::fs::read(volume(domain, number)).expect("the volume");
    assert!(read(&domains[0], 1) == read(&domains[1], 2));
}

#[tokio::test]
async fn changed_source_is_detected_before_the_stream_ends() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    placed(import(&domain, VolumeFormat::Raw, chunks(&odd_disk())).await);
    let (sender, mut receiver) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let mut context = OrderContext::silent();
    context.outgoing = Some(sender);
    let running = tokio::spawn(run(send_order(&domain, 1, None, Some(FileHash([1; 32]))), context));
    while let Some(chunk) = receiver.recv().await {
        assert!(!matches!(chunk, Chunk::End { .. }), "a bad stream ended well");
    }
    assert_eq!(refusal(running.await.expect("it ends")).code, Reason::HashMismatch);
}

#[tokio::test]
async fn receiver_disconnect_stops_the_sender() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    placed(import(&domain, VolumeFormat::Raw, chunks(&odd_disk())).await);
    let (sender, receiver) = mpsc::channel(1);
    let mut context = OrderContext::silent();
    context.outgoing = Some(sender);
    drop(receiver);
    assert!(matches!(run(send_order(&domain, 1, None, None), context).await, Outcome::Failed(_)));
}

#[tokio::test]
async fn invalid_stream_is_refused_and_cleaned_up() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    let data = |offset, length| Chunk::Data { offset, bytes: Bytes::from(vec![1; length]) };
    let open = |bytes| Chunk::Open { ordinal: 0, bytes, digest_only: false };
    let end = |bytes| Chunk::End { bytes, hash: blake3::hash(b"other").into() };
    let cases = [
        ("data first", vec![data(0, 10)], Reason::StreamInvalid),
        ("wrong ordinal", vec![Chunk::Open { ordinal: 1, bytes: 5, digest_only: false }], Reason::StreamInvalid),
        ("nothing", vec![open(0), end(0)], Reason::ImageEmpty),
        ("too much, unannounced", vec![open(0), data(16 << 40, 1)], Reason::SizeInvalid),
        ("a late size that is too large", vec![open(0), data(0, 100), end(u64::MAX)], Reason::SizeInvalid),
        ("a late size that is too small", vec![open(0), data(0, 100), end(99)], Reason::StreamInvalid),
        ("too much", vec![open(u64::MAX)], Reason::SizeInvalid),
        ("overlap", vec![open(100), data(0, 50), data(49, 10)], Reason::StreamInvalid),
        ("backwards", vec![open(100), data(50, 50), data(0, 10)], Reason::StreamInvalid),
        ("past the end", vec![open(100), data(95, 10)], Reason::StreamInvalid),
        ("wrapping", vec![open(100), data(u64::MAX, 10)], Reason::StreamInvalid),
        ("empty data", vec![open(100), data(0, 0)], Reason::StreamInvalid),
        ("a hole past the end", vec![open(100), Chunk::Hole { offset: 1, length: u64::MAX }], Reason::StreamInvalid),
        ("too large a piece", vec![open(4 << 20), data(0, (1 << 20) + 1)], Reason::StreamInvalid),
        ("another size", vec![open(100), data(0, 100), end(99)], Reason::StreamInvalid),
        ("another hash", vec![open(100), data(0, 100), end(100)], Reason::HashMismatch),
        ("two beginnings", vec![open(100), open(100)], Reason::StreamInvalid),
    ];
    for (what, chunks, code) in cases {
        let refused = refusal(import(&domain, VolumeFormat::Raw, chunks).await);
        assert_eq!(refused.code, code, "{what}: {refused}");
        assert_eq!(std::fs::read_dir(images(&domain)).expect("a directory").count(), 0, "{what}");
    }
}

#[tokio::test]
async fn stream_of_unknown_size_gives_the_same_volume() {
    const MIB: usize = 1 << 20;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    let sizes = [1, MIB - 1, MIB, MIB + 1, 2 * MIB, 3 * MIB + 5000, 4 * MIB];
    for (number, (size, has_tail)) in (1..).zip(sizes.into_iter().flat_map(|size| [(size, false), (size, true)])) {
        let mut bytes = vec![0; size];
        bytes[..size.div_ceil(3)].fill(7);
        bytes[size - 1] |= u8::from(has_tail);
        let mut sent = chunks(&bytes);
        sent[0] = Chunk::Open { ordinal: 0, bytes: 0, digest_only: false };
        let placement = placement(&domain, number, VolumeFormat::Raw, None);
        let order = Order::BuildPlacement(BuildPlacement { placement, source: Source::Import, resume: None });
        let volume = placed(import_order(order, sent).await).volumes.remove(0);
        bytes.resize(size.next_multiple_of(4096), 0);
        assert_eq!(volume.hash, Some(blake3::hash(&bytes).into()), "{size}");
        assert_eq!(volume.unrounded_bytes.unwrap_or(volume.file_bytes), size as u64);
        assert_eq!(volume.file_bytes, bytes.len() as u64);
    }
}

#[tokio::test]
async fn stream_size_mismatch_is_refused_before_writing() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    for agreed in [1 << 20, 7_000_122, 7_000_124] {
        let mut placement = placement(&domain, 1, VolumeFormat::Raw, None);
        placement.volumes[0].file_bytes = agreed;
        let order = Order::BuildPlacement(BuildPlacement { placement, source: Source::Import, resume: None });
        let refused = refusal(import_order(order, chunks(&odd_disk())).await);
        assert_eq!(refused.code, Reason::SizeMismatch, "{refused}");
        assert!(refused.message.contains(&agreed.to_string()) && refused.message.contains("7000123"), "{refused}");
        assert_eq!(std::fs::read_dir(images(&domain)).expect("a directory").count(), 0);
    }
    let mut placement = placement(&domain, 1, VolumeFormat::Raw, None);
    placement.volumes[0].file_bytes = 7_000_123;
    let order = Order::BuildPlacement(BuildPlacement { placement, source: Source::Import, resume: None });
    placed(import_order(order, chunks(&odd_disk())).await);
}

/// Sends the first 2 MiB of a terabyte image and waits. The refusal must arrive without more data.
#[tokio::test]
async fn qcow2_header_is_validated_as_soon_as_it_arrives() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    let header = |fields: &[(usize, &[u8])]| {
        let mut head = vec![0; 2 << 20];
        let usual: [(usize, &[u8]); 7] = [
            (0, b"QFI\xfb\0\0\0\x03"),
            (20, &16_u32.to_be_bytes()),
            (24, &(1_u64 << 30).to_be_bytes()),
            (36, &2_u32.to_be_bytes()),
            (40, &(3_u64 << 16).to_be_bytes()),
            (48, &(1_u64 << 16).to_be_bytes()),
            (56, &1_u32.to_be_bytes()),
        ];
        let last: [(usize, &[u8]); 2] = [(96, &4_u32.to_be_bytes()), (100, &104_u32.to_be_bytes())];
        for (at, bytes) in usual.iter().chain(&last).chain(fields) {
            head[*at..at + bytes.len()].copy_from_slice(bytes);
        }
        head
    };
    let backed: &[(usize, &[u8])] = &[(8, &512_u64.to_be_bytes()), (16, &4_u32.to_be_bytes()), (512, b"base")];
    let (huge_bytes, huge_l1) = ((17_u64 << 40).to_be_bytes(), (1_u32 << 20).to_be_bytes());
    let huge: &[(usize, &[u8])] = &[(24, &huge_bytes), (36, &huge_l1)];
    let cases = [
        (header(backed), Reason::Qcow2BackingFile, "base"),
        (header(huge), Reason::SizeInvalid, "18691697672192"),
        (noise(2 << 20, 9), Reason::Qcow2Invalid, "qcow2"),
    ];
    for (head, code, expected_text) in cases {
        let (sender, receiver) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let mut context = OrderContext::silent();
        context.incoming = Some(receiver);
        let running = tokio::spawn(run(build(&domain, 1, VolumeFormat::Qcow2, Source::Import), context));
        sender.send(Chunk::Open { ordinal: 0, bytes: 1 << 40, digest_only: false }).await.expect("it is taken");
        for (index, part) in head.chunks(1 << 19).enumerate() {
            let offset = (index as u64) << 19;
            sender.send(Chunk::Data { offset, bytes: Bytes::copy_from_slice(part) }).await.expect("it is taken");
        }
        let refused = refusal(running.await.expect("it ends"));
        assert_eq!(refused.code, code, "{refused}");
        assert!(refused.message.contains(expected_text), "{refused}");
        drop(sender);
    }
    // A valid image continues past its header.
    let (sender, receiver) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let mut context = OrderContext::silent();
    context.incoming = Some(receiver);
    let running = tokio::spawn(run(build(&domain, 1, VolumeFormat::Qcow2, Source::Import), context));
    sender.send(Chunk::Open { ordinal: 0, bytes: 1 << 40, digest_only: false }).await.expect("it is taken");
    for (index, part) in header(&[]).chunks(1 << 19).enumerate() {
        let offset = (index as u64) << 19;
        sender.send(Chunk::Data { offset, bytes: Bytes::copy_from_slice(part) }).await.expect("it is taken");
    }
    for offset in 4..4 + 2 * CHUNKS_IN_FLIGHT as u64 {
        let chunk = Chunk::Data { offset: offset << 19, bytes: Bytes::from_static(b"data") };
        sender.send(chunk).await.expect("it is taken");
    }
    drop(sender);
    assert!(matches!(running.await.expect("it ends"), Outcome::Failed(_)));
}

#[tokio::test]
async fn sender_disconnect_fails_the_attempt_and_a_retry_succeeds() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    let disk = odd_disk();
    for kept in [0, 1, 5] {
        let mut cut = chunks(&disk);
        cut.truncate(kept);
        let outcome = import(&domain, VolumeFormat::Raw, cut).await;
        assert!(matches!(outcome, Outcome::Failed(_)), "{kept}: {outcome:?}");
        assert!(!placement_path(&domain, 1).exists());
    }
    placed(import(&domain, VolumeFormat::Raw, chunks(&disk)).await);
}

#[tokio::test]
async fn imported_qcow2_is_validated_before_publishing() {
    if !fixture::has_qemu_img("imported_qcow2_is_validated_before_publishing") {
        return;
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(directory.path(), 1).await;
    let (raw, image) = (directory.path().join("raw"), directory.path().join("image"));
    std::fs::write(&raw, odd_disk()).expect("a raw disk");
    let (raw, path) = (fixture::text(&raw), fixture::text(&image));
    fixture::qemu_img(&["convert", "-f", "raw", "-O", "qcow2", "-c", "-o", "compression_type=zstd", raw, path]);
    let good = std::fs::read(&image).expect("the image");
    let mut backed = good.clone();
    backed[8..20].copy_from_slice(&[0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 4]);
    let cases = [
        (good[..good.len() - 100_000].to_vec(), Reason::Qcow2Truncated),
        (noise(100_000, 5), Reason::Qcow2Invalid),
        (backed, Reason::Qcow2BackingFile),
    ];
    for (bytes, code) in cases {
        let refused = refusal(import(&domain, VolumeFormat::Qcow2, chunks(&bytes)).await);
        assert_eq!(refused.code, code, "{refused}");
        assert!(!refused.hint.is_empty());
        assert_eq!(std::fs::read_dir(images(&domain)).expect("a directory").count(), 0);
    }
    let report = placed(import(&domain, VolumeFormat::Qcow2, chunks(&good)).await);
    assert!(std::fs::read(volume(&domain, 1)).expect("the volume") == good, "the file's bytes changed");
    let facts = report.volumes[0].qcow2.as_ref().expect("facts");
    assert_eq!((facts.compression.as_str(), facts.leaked_clusters), ("zstd", 0));
    assert_eq!(report.volumes[0].virtual_bytes, facts.virtual_bytes);
}
