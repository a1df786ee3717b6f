//! Fuzzes qcow2 images. An image that passes the check can be read, and a repair and a resize keep it valid and keep its
//! guest data.
//!
//! Refcounts refuse most mutations, as a checksum would. They are ignored in a dirty image and then rebuilt, so each
//! seed also exists as a dirty one.

use std::sync::Arc;

use sdm_host_io::copy::CopyContext;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::Header;
use sdm_host_io::volume::qcow2::Map;
use sdm_host_io::volume::qcow2::Mapped;
use sdm_storage_worker::flatten::ChainBuilder;
use sdm_storage_worker::flatten::LayerFormat;
use sdm_storage_worker::flatten::flatten_to_raw;
use sdm_test_worker::SimulatedFile;

use super::block_on;
use super::content;
use super::put;
use crate::fixture::qemu_img;
use crate::fixture::text;
use crate::fixture::tool;

const BACKING: &str = "base";
/// The last byte of the incompatible features. Its lowest bit marks an image as dirty.
const DIRTY_AT: usize = 79;
/// Guest data is compared up to this offset. Only the mapping is checked beyond it.
const COMPARED_BYTES: u64 = 128 << 10;
/// A resize takes time and memory in proportion to the virtual size.
const RESIZED_BYTES_MAX: u64 = 1 << 30;

pub fn seeds() -> Vec<Vec<u8>> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (base, image) = (directory.path().join(BACKING), directory.path().join("image"));
    std::fs::write(&base, [0; 512]).expect("the backing file is written");
    let image = text(&image);
    let mut seeds = Vec::new();
    for (options, has_snapshot) in [
        ("cluster_size=512", true),
        ("cluster_size=512,refcount_bits=64,backing_file=base,backing_fmt=raw", false),
        ("cluster_size=1k,refcount_bits=4,compression_type=zstd", false),
        ("cluster_size=512,compat=0.10", true),
        ("cluster_size=16k,extended_l2=on", false),
    ] {
        let is_version_3 = !options.contains("0.10");
        qemu_img(&["create", "-q", "-f", "qcow2", "-o", options, image, "64k"]);
        if is_version_3 && !options.contains("extended") {
            qemu_img(&["bitmap", "--add", "-g", "512", image, "bits"]);
        }
        let compressed = if options.contains("extended") { "write -c -P 2 32k 16k" } else { "write -c -P 2 32k 2k" };
        tool("qemu-io", &["-c", "write -P 1 0 1k", "-c", compressed, "-c", "write -z 8k 1k", image]);
        if has_snapshot {
            qemu_img(&["snapshot", "-c", "one", image]);
            tool("qemu-io", &["-c", "write -P 3 512 512", image]);
        }
        let mut bytes = std::fs::read(image).expect("the image is read");
        seeds.push(bytes.clone());
        if is_version_3 {
            bytes[DIRTY_AT] |= 1;
            seeds.push(bytes);
        }
    }
    seeds
}

pub fn run(input: &[u8]) -> bool {
    let name = input.get(8..16).filter(|offset| *offset != [0; 8]).map(|_| BACKING);
    let (backing, cancel) = (name.map_or(Backing::None, Backing::Named), CancelFlag::new());
    let header = match qcow2::check_layer_for_reading(input, backing, &cancel) {
        Ok((header, _)) => header,
        Err(error) => {
            assert!(error.code().is_some(), "an image was refused without a code: {error}");
            return false;
        }
    };
    let data = guest_data(input, &header);
    let storage = super::storage();
    let file = Arc::new(block_on(put(&storage, "image", input)));
    if header.virtual_bytes <= COMPARED_BYTES {
        let raw = Arc::new(block_on(put(&storage, "raw", &[])));
        assert!(converted(&file, name, &raw) == data, "the conversion to raw differs from the mapping");
    }

    let unchanged = |step: &str| {
        let image = content(&file);
        let (mut now, facts) = qcow2::check_layer(image.as_slice(), backing, &cancel).expect(step);
        now.virtual_bytes = header.virtual_bytes;
        assert!(data.is_none() || guest_data(&image, &now) == data, "guest data changed: {step}");
        facts
    };
    if header.dirty {
        if qcow2::rebuild_refcounts(file.as_ref(), backing, &cancel).is_err() {
            assert!(content(&file) == input, "a refused repair wrote to the image");
            return false;
        }
        assert_eq!(unchanged("a repaired image is valid").leaked_clusters, 0);
    }
    if header.virtual_bytes <= RESIZED_BYTES_MAX {
        let bytes = header.virtual_bytes.next_multiple_of(512) + (4 << 20);
        let grown = qcow2::grow(file.as_ref(), backing, bytes, &cancel);
        let facts = unchanged("an image is valid after a resize, even a refused one");
        assert_eq!(facts.virtual_bytes, grown.unwrap_or(header.virtual_bytes));
    }
    true
}

/// The start of what a guest reads; `None` if a compressed cluster in it is invalid.
fn guest_data(image: &[u8], header: &Header) -> Option<Vec<u8>> {
    let mut map = Map::new(header.clone());
    let mut data = Vec::new();
    let mut offset = 0;
    // A few tables can map terabytes, so the number of runs is limited. It covers `COMPARED_BYTES` sector by sector.
    for _ in 0..1024 {
        let left = header.virtual_bytes - offset;
        if left == 0 {
            break;
        }
        let (mapped, length) = map.run_at(image, offset, left).expect("a checked image can be mapped");
        assert!((1..=left).contains(&length));
        let wanted = length.min(COMPARED_BYTES.saturating_sub(offset)) as usize;
        match mapped {
            Mapped::Unallocated | Mapped::Zero => data.resize(data.len() + wanted, 0),
            // The index panics if the check let a cluster outside the file pass.
            Mapped::Data { offset } => data.extend(&image[offset as usize..][..length as usize][..wanted]),
            Mapped::Compressed { host, stored, within } if wanted > 0 => {
                let mut cluster = vec![0; header.cluster_bytes() as usize];
                let stored = &image[host as usize..image.len().min((host + stored) as usize)];
                qcow2::decompress(header.compression, stored, &mut cluster).then_some(())?;
                data.extend(&cluster[within as usize..][..wanted]);
            }
            Mapped::Compressed { .. } => {}
        }
        offset += length;
    }
    Some(data)
}

/// The guest data as a conversion to raw writes it.
fn converted(file: &Arc<SimulatedFile>, backing: Option<&str>, raw: &Arc<SimulatedFile>) -> Option<Vec<u8>> {
    let (mut builder, cancel) = (ChainBuilder::default(), CancelFlag::new());
    builder.read_only_layer(file.clone(), LayerFormat::Qcow2 { backing }, &cancel).expect("a checked image opens");
    let chain = builder.finish(0);
    let (bytes, context) = (chain.virtual_bytes(), CopyContext::plain(&|_, _| {}, &cancel));
    block_on(flatten_to_raw(chain, raw.clone(), bytes.next_multiple_of(4096), context)).ok()?;
    Some(content(raw)[..bytes as usize].to_vec())
}
