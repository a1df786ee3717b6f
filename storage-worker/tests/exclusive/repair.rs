//! Tests that images left dirty by a killed QEMU can be read, and that their refcounts are rebuilt safely under power
//! failures.

use std::collections::HashSet;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use crate::ALONE;
use crate::fixture::has_qemu_img;
use crate::fixture::qemu_img;
use crate::fixture::text;
use crate::fixture::tool;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::Header;
use sdm_host_io::volume::qcow2::Qcow2Error;
use sdm_host_io::volume::qcow2::is_dirty;
use sdm_host_io::volume::qcow2::rebuild_refcounts;
use sdm_proto::reason::Reason;
use sdm_storage_worker::flatten::ChainBuilder;
use sdm_storage_worker::flatten::LayerFormat;
use sdm_storage_worker::flatten::flatten_to_raw;
use sdm_test_worker::SimulatedFile;
use sdm_test_worker::SimulatedStorage;

const VIRTUAL_BYTES: u64 = 8 << 20;
const FEATURES_BYTE: usize = 79;
const OFFSET_MASK: u64 = 0x00FF_FFFF_FFFF_FE00;
const MOUNT: &str = "/domain";

/// What an image holds before the guest that is killed opens it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    Empty,
    Compressed,
    Snapshot,
    Bitmap,
    Backing,
}

/// A dirty image, saved as `dirty` in a directory of its own.
struct DirtyImage {
    name: String,
    directory: tempfile::TempDir,
    backing: Backing<'static>,
    bytes: Vec<u8>,
}

impl DirtyImage {
    /// A guest writes, flushes, writes again and is killed.
    fn new(options: &str, content: Content, written: &str) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (path, base) = (directory.path().join("dirty"), directory.path().join("base"));
        let (image, size) = (text(&path), VIRTUAL_BYTES.to_string());
        let mut options = format!("lazy_refcounts=on,{options}");
        let mut backing = Backing::None;
        if content == Content::Backing {
            qemu_img(&["create", "-q", "-f", "qcow2", text(&base), &size]);
            tool("qemu-io", &["-f", "qcow2", "-c", "write -P 1 0 1M", text(&base)]);
            options.push_str(",backing_file=base,backing_fmt=qcow2");
            backing = Backing::Named("base");
        }
        qemu_img(&["create", "-q", "-f", "qcow2", "-o", &options, image, &size]);
        if content == Content::Compressed {
            tool("qemu-io", &["-f", "qcow2", "-c", "write -c -P 2 0 512k", image]);
        }
        if matches!(content, Content::Snapshot | Content::Bitmap) {
            qemu_img(&["bitmap", "--add", image, "backup"]);
            tool("qemu-io", &["-f", "qcow2", "-c", "write -P 3 0 256k", "-c", "write -P 3 5M 64k", image]);
        }
        if content == Content::Snapshot {
            qemu_img(&["snapshot", "-c", "first", image]);
        }
        let first = format!("write -P 7 68k {written}");
        let commands = [&first, "write -z 4M 128k", "write -P 8 6M 4k", "flush", "write -P 9 6160k 4k", "sigraise 9"];
        let mut guest = Command::new("qemu-io");
        guest.args(["-f", "qcow2", "-t", "writeback"]).args(commands.iter().flat_map(|command| ["-c", *command]));
        guest.arg(image).output().expect("qemu-io starts");
        let (name, bytes) = (format!("{options} {content:?}"), std::fs::read(&path).expect("the image"));
        assert!(has_dirty_bit(&bytes), "{name}: QEMU left the image clean");
        Self { name, directory, backing, bytes }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn edited(mut self, what: &str, edit: impl FnOnce(&mut Vec<u8>, &Header)) -> Self {
        let header = Header::read_layer(self.bytes.as_slice(), self.backing).expect("a valid header");
        edit(&mut self.bytes, &header);
        std::fs::write(self.path("dirty"), &self.bytes).expect("the image is written");
        self.name = format!("{} with {what}", self.name);
        self
    }

    /// Asserts that QEMU finds neither errors nor leaks in `bytes`, and the same content as in the dirty image.
    fn assert_repaired(&self, bytes: &[u8], context: &str) {
        let (path, context) = (self.path("repaired"), format!("{}: {context}", self.name));
        std::fs::write(&path, bytes).expect("the image is written");
        assert!(!has_dirty_bit(bytes), "{context}: still dirty");
        let check = Command::new("qemu-img").args(["check", "-f", "qcow2", text(&path)]).output().expect("it starts");
        assert!(check.status.success(), "{context}: {}", String::from_utf8_lossy(&check.stderr));
        qemu_img(&["compare", "-q", "-f", "qcow2", "-F", "qcow2", text(&self.path("dirty")), text(&path)]);
    }

    /// Also asserts that the check of this crate agrees.
    fn assert_rebuilt(&self, bytes: &[u8], context: &str) {
        self.assert_repaired(bytes, context);
        let checked = qcow2::check_layer(bytes, self.backing, &CancelFlag::new());
        assert!(matches!(&checked, Ok((_, facts)) if facts.leaked_clusters == 0), "{}: {checked:?}", self.name);
    }
}

fn has_dirty_bit(bytes: &[u8]) -> bool {
    bytes[FEATURES_BYTE] & 1 != 0
}

fn entry_at(bytes: &[u8], offset: u64) -> u64 {
    u64::from_be_bytes(bytes[offset as usize..][..8].try_into().expect("eight bytes"))
}

fn set_entry(bytes: &mut [u8], offset: u64, value: u64) {
    bytes[offset as usize..][..8].copy_from_slice(&value.to_be_bytes());
}

/// The offset of the L2 entry of the cluster at 6 MiB, which every guest writes.
fn written_l2_entry(bytes: &[u8], header: &Header) -> u64 {
    let (cluster, per_table) = ((6 << 20) / header.cluster_bytes(), header.cluster_bytes() / 8);
    (entry_at(bytes, header.l1_offset + cluster / per_table * 8) & OFFSET_MASK) + cluster % per_table * 8
}

/// Images with states that a kill produces only in a short window, or that only a host's power failure produces.
fn edited_images() -> Vec<DirtyImage> {
    let small = |written| DirtyImage::new("cluster_size=512,refcount_bits=64", Content::Empty, written);
    let invert_copied = |bytes: &mut Vec<u8>, header: &Header| {
        let first_table = entry_at(bytes, header.l1_offset) & OFFSET_MASK;
        for offset in [written_l2_entry(bytes, header), first_table, header.l1_offset, header.l1_offset + 16] {
            bytes[offset as usize] ^= 0x80;
        }
    };
    vec![
        small("100k").edited("a missing refcount block", |bytes, header| {
            set_entry(bytes, header.refcount_table_offset + 8, 0);
        }),
        small("100k").edited("no refcount blocks", |bytes, header| {
            bytes[header.refcount_table_offset as usize..][..512].fill(0);
        }),
        small("2100k").edited("a refcount table that is too small", |bytes, header| {
            assert!(header.refcount_table_clusters > 1);
            bytes[56..60].copy_from_slice(&1_u32.to_be_bytes());
        }),
        small("100k").edited("a refcount block for clusters past the end", |bytes, header| {
            let end = bytes.len();
            bytes.resize(end + 512, 0);
            set_entry(bytes, header.refcount_table_offset + 40 * 8, end as u64);
        }),
        DirtyImage::new("cluster_size=4k", Content::Snapshot, "100k").edited("wrong COPIED flags", invert_copied),
        // QEMU reused a discarded cluster, and wrote only one of the two L2 tables.
        DirtyImage::new("cluster_size=4k", Content::Empty, "100k").edited("a cluster mapped twice", map_twice),
    ]
}

#[expect(clippy::ptr_arg, reason = "other edits of this signature change the length")]
fn map_twice(bytes: &mut Vec<u8>, header: &Header) {
    let offset = written_l2_entry(bytes, header);
    let entry = entry_at(bytes, offset);
    set_entry(bytes, offset + 8, entry);
}

fn entry_path(name: &str) -> EntryPath {
    EntryPath::root().join(name).expect("a valid name")
}

async fn open<S: Storage>(storage: &S, root: &Path, name: &str, how: OpenHow) -> <S::Driver as DomainDriver>::File {
    storage.open_root(root).await.expect("the root").open(&entry_path(name), how).await.expect("the file")
}

async fn open_simulated(storage: &SimulatedStorage) -> SimulatedFile {
    open(storage, Path::new(MOUNT), "image", OpenHow::CHANGE_VOLUME).await
}

/// A simulated storage that durably holds the image.
async fn simulated(bytes: &[u8]) -> SimulatedStorage {
    let storage = SimulatedStorage::new();
    storage.mount(Path::new(MOUNT)).expect("a mount point");
    let file = open(&storage, Path::new(MOUNT), "image", OpenHow::create_volume(0o660)).await;
    file.write_at(bytes, 0).and_then(|()| file.sync()).expect("the image is written");
    let driver = storage.open_root(Path::new(MOUNT)).await.expect("the root");
    driver.sync_directory(&EntryPath::root()).await.expect("the name is durable");
    storage
}

async fn read_simulated(storage: &SimulatedStorage) -> Vec<u8> {
    let file = open_simulated(storage).await;
    let mut bytes = vec![0; file.stat().expect("its size").bytes as usize];
    file.read_at(&mut bytes, 0).expect("the image is read");
    bytes
}

#[tokio::test]
async fn refcounts_of_every_kind_of_image_are_rebuilt() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("refcounts_of_every_kind_of_image_are_rebuilt") {
        return;
    }
    let mut images = edited_images();
    for bits in [1, 2, 4, 8, 16, 32, 64] {
        images.push(DirtyImage::new(&format!("cluster_size=512,refcount_bits={bits}"), Content::Empty, "2200k"));
    }
    for options in ["cluster_size=4k", "cluster_size=64k", "extended_l2=on,compression_type=zstd"] {
        for content in [Content::Empty, Content::Compressed, Content::Snapshot, Content::Bitmap, Content::Backing] {
            images.push(DirtyImage::new(options, content, "100k"));
        }
    }
    images.push(DirtyImage::new("cluster_size=2M", Content::Empty, "100k"));
    for image in images {
        let path = image.path("image");
        std::fs::write(&path, &image.bytes).expect("the image is written");
        let check = Command::new("qemu-img").args(["check", "-f", "qcow2", text(&path)]).output().expect("it starts");
        assert!(!check.status.success(), "{}: there is nothing to repair", image.name);

        let file = open(&FileStorage, image.directory.path(), "image", OpenHow::CHANGE_VOLUME).await;
        assert!(is_dirty(&file).expect("the header"));
        let rebuilt = rebuild_refcounts(&file, image.backing, &CancelFlag::new());
        assert!(matches!(rebuilt, Ok(true)), "{}: {rebuilt:?}", image.name);
        assert!(!is_dirty(&file).expect("the header"));
        image.assert_rebuilt(&std::fs::read(&path).expect("the image"), "after one run");
        // With stale refcounts this write would reuse the clusters of flushed data.
        tool("qemu-io", &["-f", "qcow2", "-c", "write -P 4 3M 1M", "-c", "read -P 7 68k 100k", text(&path)]);
        qemu_img(&["check", "-q", "-f", "qcow2", text(&path)]);
    }
}

#[tokio::test]
async fn a_power_cut_at_any_write_or_sync_leaves_an_image_that_is_dirty_or_correct() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_power_cut_at_any_write_or_sync_leaves_an_image_that_is_dirty_or_correct") {
        return;
    }
    let mut images = edited_images();
    images.push(DirtyImage::new("cluster_size=64k", Content::Snapshot, "100k"));
    images.push(DirtyImage::new("extended_l2=on,cluster_size=16k", Content::Backing, "100k"));
    for image in images {
        let mut seen = HashSet::new();
        for operation in ["write", "fsync"] {
            for passed in 0.. {
                if !cut_power(&image, operation, passed, &mut seen).await {
                    assert!(passed >= 2, "{}: only {passed} calls of {operation}", image.name);
                    break;
                }
            }
        }
    }
}

/// Cuts the power after `passed` calls of an operation, with several choices of lost writes, and checks each new state.
/// Returns false if the repair finished first.
async fn cut_power(image: &DirtyImage, operation: &str, passed: u64, seen: &mut HashSet<blake3::Hash>) -> bool {
    for seed in 0..8_u64 {
        let context = format!("power cut after {passed} calls of {operation}, seed {seed}");
        let storage = simulated(&image.bytes).await;
        storage.fail(operation, passed, libc::EIO);
        let result = rebuild_refcounts(&open_simulated(&storage).await, image.backing, &CancelFlag::new());
        storage.heal();
        match seed {
            0 => {}
            // Only the process dies, so no write is lost.
            1 => open_simulated(&storage).await.sync().expect("a sync"),
            _ => storage.crash_torn(seed.wrapping_mul(0x2545_F491_4F6C_DD1D)),
        }
        storage.crash();
        let left = read_simulated(&storage).await;
        if result.is_ok() {
            image.assert_rebuilt(&left, "power cut after the call returned");
            return false;
        }
        assert!(matches!(result, Err(Qcow2Error::Storage(_))), "{}: {context}: {result:?}", image.name);
        if !seen.insert(blake3::hash(&left)) {
            continue;
        }
        if !has_dirty_bit(&left) {
            image.assert_rebuilt(&left, &context);
            continue;
        }
        rebuild_refcounts(&open_simulated(&storage).await, image.backing, &CancelFlag::new()).expect("a second run");
        image.assert_rebuilt(&read_simulated(&storage).await, &format!("{context}, second run"));
        // QEMU repairs a dirty image when it opens it for writing.
        let path = image.path("for-qemu");
        std::fs::write(&path, &left).expect("the image is written");
        tool("qemu-io", &["-f", "qcow2", "-c", "flush", text(&path)]);
        image.assert_repaired(&std::fs::read(&path).expect("the image"), &format!("{context}, opened by QEMU"));
    }
    true
}

#[tokio::test]
async fn a_clean_or_damaged_image_is_not_written() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_clean_or_damaged_image_is_not_written") {
        return;
    }
    let image = || DirtyImage::new("cluster_size=4k,refcount_bits=1", Content::Empty, "100k");
    let map_to = |target: fn(&Header) -> u64| {
        move |bytes: &mut Vec<u8>, header: &Header| {
            let offset = written_l2_entry(bytes, header);
            set_entry(bytes, offset, target(header));
        }
    };
    let corrupt = Err(Some(Reason::Qcow2Corrupt));
    for (image, expected) in [
        (image().edited("no dirty bit", |bytes, _| bytes[FEATURES_BYTE] = 0), Ok(false)),
        (image().edited("version 2", |bytes, _| bytes[7] = 2), Ok(false)),
        (image().edited("no magic", |bytes, _| bytes[0] = 0), Ok(false)),
        (image().edited("half a header", |bytes, _| bytes.truncate(40)), Ok(false)),
        (image().edited("the corrupt bit", |bytes, _| bytes[FEATURES_BYTE] |= 2), corrupt),
        (image().edited("data in the L1 table", map_to(|header| header.l1_offset)), corrupt),
        (image().edited("more references than a refcount holds", map_twice), corrupt),
        (image().edited("data past the end", map_to(|_| 1 << 30)), Err(Some(Reason::Qcow2Truncated))),
    ] {
        let storage = simulated(&image.bytes).await;
        let result = rebuild_refcounts(&open_simulated(&storage).await, image.backing, &CancelFlag::new());
        assert_eq!(result.map_err(|error| error.code()), expected, "{}", image.name);
        assert!(read_simulated(&storage).await == image.bytes, "{}: the file was written", image.name);
    }
}

#[tokio::test]
async fn a_dirty_image_is_read_but_not_imported_or_changed() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_dirty_image_is_read_but_not_imported_or_changed") {
        return;
    }
    let cancel = CancelFlag::new();
    let image = DirtyImage::new("cluster_size=64k", Content::Backing, "100k");
    let root = image.directory.path();
    let mut builder = ChainBuilder::default();
    for (name, backing) in [("base", None), ("dirty", Some("base"))] {
        let file = Arc::new(open(&FileStorage, root, name, OpenHow::READ_VOLUME).await);
        builder.flattened(file, LayerFormat::Qcow2 { backing }, &cancel).expect("the layer is accepted");
    }
    let target = Arc::new(open(&FileStorage, root, "raw", OpenHow::create_volume(0o660)).await);
    let context = CopyContext::plain(&|_, _| {}, &cancel);
    flatten_to_raw(builder.finish(0), target, VIRTUAL_BYTES, context).await.expect("the chain is read");
    qemu_img(&["compare", "-q", "-f", "qcow2", "-F", "raw", text(&image.path("dirty")), text(&image.path("raw"))]);
    assert!(std::fs::read(image.path("dirty")).expect("the image") == image.bytes, "reading changed the image");

    let image = DirtyImage::new("cluster_size=64k", Content::Empty, "100k");
    let (bytes, file) = (image.bytes.as_slice(), open_simulated(&simulated(&image.bytes).await).await);
    assert!(Header::read_layer(bytes, Backing::None).expect("the header").dirty);
    for (call, error) in [
        ("Header::read", Header::read(bytes).err()),
        ("check", qcow2::check(bytes, &cancel).err()),
        ("check_layer", qcow2::check_layer(bytes, Backing::None, &cancel).err()),
        ("grow", qcow2::grow(&file, Backing::None, 2 * VIRTUAL_BYTES, &cancel).err()),
        ("Additions::new", qcow2::ClusterAllocator::new(&file, Backing::None, &cancel).err()),
        ("rebase", qcow2::rebase(&file, Backing::None, None).err()),
    ] {
        assert!(matches!(error, Some(Qcow2Error::Dirty)), "{call}: {error:?}");
    }
}
