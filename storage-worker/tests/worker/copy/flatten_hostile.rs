//! Tests flattening with randomly corrupted layers and with reflinks: it always returns, and never changes shared
//! blocks.

use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use crate::fixture::has_qemu_img;
use crate::fixture::noise;
use crate::fixture::qemu_img;
use crate::fixture::text;
use crate::fixture::tool;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::CopyOptions;
use sdm_host_io::copy::copy_file;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Verification;
use sdm_storage_worker::flatten::ChainBuilder;
use sdm_storage_worker::flatten::FlattenError;
use sdm_storage_worker::flatten::Flattened;
use sdm_storage_worker::flatten::LayerFormat;
use sdm_storage_worker::flatten::flatten_to_qcow2;
use sdm_storage_worker::flatten::flatten_to_raw;
use sdm_test_worker::SimulatedStorage;

const MODE: u32 = 0o660;

/// Small images with data, zeros, and both kinds of compression.
fn samples(directory: &Path) -> Vec<Vec<u8>> {
    let raw = directory.join("raw");
    let mut disk = vec![0; 768 * 1024];
    disk[..150_000].copy_from_slice(&noise(150_000, 3));
    disk[300_000..300_000 + 62_000].copy_from_slice(&b"compress me, please, very much ".repeat(2000));
    std::fs::write(&raw, disk).expect("the raw disk is written");
    [
        vec!["-o", "cluster_size=512"],
        vec!["-c", "-o", "cluster_size=64k"],
        vec!["-c", "-o", "cluster_size=4k,compression_type=zstd"],
        vec!["-o", "compat=0.10,cluster_size=1k"],
        vec!["-o", "extended_l2=on,cluster_size=16k"],
    ]
    .into_iter()
    .map(|options| {
        let path = directory.join("image");
        let _ = std::fs::remove_file(&path);
        let arguments: Vec<&str> = ["convert", "-f", "raw", "-O", "qcow2"]
            .into_iter()
            .chain(options)
            .chain([text(&raw), text(&path)])
            .collect();
        qemu_img(&arguments);
        tool("qemu-io", &["-f", "qcow2", "-c", "write -z 64k 32k", text(&path)]);
        std::fs::read(&path).expect("the image is read")
    })
    .collect()
}

async fn flatten_file<S: Storage>(
    storage: &S,
    directory: &Path,
    format: LayerFormat<'_>,
    to_raw: bool,
) -> Result<Flattened, FlattenError> {
    let driver = storage.open_root(directory).await.expect("the directory");
    let path = |name: &str| EntryPath::root().join(name).expect("a name");
    let _ = driver.unlink(&path("target")).await;
    let source = Arc::new(driver.open(&path("source"), OpenHow::READ_VOLUME).await.expect("the source"));
    let target = Arc::new(driver.open(&path("target"), OpenHow::create_volume(MODE)).await.expect("the target"));
    let cancel = CancelFlag::new();
    let mut builder = ChainBuilder::default();
    builder.flattened(source, format, &cancel)?;
    let chain = builder.finish(0);
    let bytes = chain.virtual_bytes().next_multiple_of(4096);
    let context = CopyContext::plain(&|_, _| {}, &cancel);
    if to_raw {
        flatten_to_raw(chain, target, bytes, context).await
    } else {
        flatten_to_qcow2(chain, target, bytes, None, context).await
    }
}

#[tokio::test]
async fn corrupt_layer_is_refused_or_read_without_panic() {
    if !has_qemu_img("a_spoilt_layer_is_refused_or_read") {
        return;
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let samples = samples(directory.path());
    let source = directory.path().join("source");
    let (mut read, mut refused) = (0, 0);
    for round in 0..600_u64 {
        let which = usize::try_from(round).expect("small") % samples.len();
        let mut bytes = samples[which].clone();
        let random = noise(64, round);
        let number = |at: usize| u64::from_le_bytes(random[at * 8..at * 8 + 8].try_into().expect("eight bytes"));
        for n in 0..1 + number(0) as usize % 3 {
            let place = match number(1 + n) % 3 {
                0 => number(2 + n) % 128,
                1 => number(2 + n) % 20_000,
                _ => number(2 + n) % bytes.len() as u64,
            } as usize;
            match number(3 + n) % 4 {
                0 => bytes[place] ^= 1 << (number(4 + n) % 8),
                1 => bytes[place] = number(4 + n) as u8,
                2 => {
                    let at = (place & !7).min(bytes.len() - 8);
                    bytes[at..at + 8].copy_from_slice(&(number(4 + n) % 2048 * 512).to_be_bytes());
                }
                _ => bytes.truncate(bytes.len() - place % 3000),
            }
        }
        std::fs::write(&source, &bytes).expect("written");
        let to_raw = round % 2 == 0;
        match flatten_file(&FileStorage, directory.path(), LayerFormat::Qcow2 { backing: None }, to_raw).await {
            Ok(written) => {
                read += 1;
                let target = std::fs::read(directory.path().join("target")).expect("the target");
                assert_eq!(written.checksums, crate::fixture::checksums(&target), "round {round}");
                if !to_raw {
                    qemu_img(&["check", "-q", "-f", "qcow2", text(&directory.path().join("target"))]);
                }
            }
            Err(FlattenError::Layer { .. }) => refused += 1,
            Err(other) => panic!("round {round}: {other:?}"),
        }
    }
    assert!(read > 60 && refused > 60, "{read} read, {refused} refused: the test tells little");
}

#[tokio::test]
async fn blocks_are_shared_where_supported_and_content_matches() {
    let bytes = noise(3 << 20, 9);
    let mut hashes = Vec::new();
    for shares in [false, true] {
        let storage = SimulatedStorage::new();
        let directory = Path::new("/srv");
        storage.mount(directory).expect("a mount");
        if shares {
            storage.share_blocks();
        }
        let driver = storage.open_root(directory).await.expect("the directory");
        let source = EntryPath::root().join("source").expect("a name");
        let file = driver.open(&source, OpenHow::create_volume(MODE)).await.expect("a file");
        file.write_at(&bytes, 0).expect("written");
        for to_raw in [true, false] {
            let written = flatten_file(&storage, directory, LayerFormat::Raw, to_raw).await.expect("flattened");
            hashes.push(written.checksums);
        }
    }
    assert_eq!(hashes[..2], hashes[2..]);
    assert_eq!(hashes[0], crate::fixture::checksums(&bytes));
}

/// A loop-mounted XFS, which shares blocks; unmounted when dropped.
struct Xfs(tempfile::TempDir);

impl Xfs {
    fn new() -> Option<Self> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (image, mount) = (directory.path().join("image"), directory.path().join("mount"));
        std::fs::create_dir(&mount).expect("a directory");
        std::fs::File::create(&image).and_then(|file| file.set_len(400 << 20)).expect("an image");
        let ran = |program: &str, arguments: &[&str]| {
            let output = Command::new(program).args(arguments).output();
            if output.is_err() && rustix::process::geteuid().is_root() {
                crate::fixture::skip::missing(&format!("{program} is not installed"));
            }
            output.is_ok_and(|output| output.status.success())
        };
        let is_there =
            ran("mkfs.xfs", &["-q", text(&image)]) && ran("mount", &["-o", "loop", text(&image), text(&mount)]);
        is_there.then_some(Self(directory))
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("mount")
    }
}

impl Drop for Xfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.path()).output();
    }
}

#[tokio::test]
async fn flatten_uses_little_space_with_reflinks() {
    let Some(xfs) = Xfs::new() else {
        crate::fixture::skip::notice("needs root, mkfs.xfs (xfsprogs) and loop mounts");
        return;
    };
    let path = xfs.path();
    std::fs::write(path.join("source"), noise(64 << 20, 4)).expect("written");
    tool("sync", &["-f", text(&path.join("source"))]);
    let free = || {
        let found = rustix::fs::statvfs(&path).expect("statvfs");
        found.f_bfree * found.f_frsize
    };
    for to_raw in [true, false] {
        let before = free();
        let written = flatten_file(&FileStorage, &path, LayerFormat::Raw, to_raw).await.expect("flattened");
        let target = path.join("target");
        assert_eq!(written.checksums, crate::fixture::checksums(&std::fs::read(&target).expect("the target")));
        if has_qemu_img("on_a_file_system_that_shares_blocks") && !to_raw {
            qemu_img(&["check", "-q", "-f", "qcow2", text(&target)]);
            qemu_img(&["compare", "-f", "raw", "-F", "qcow2", text(&path.join("source")), text(&target)]);
        }
        let taken = before.saturating_sub(free());
        assert!(taken < 16 << 20, "{taken} bytes were taken for 64 MiB that could be shared (raw: {to_raw})");
    }
}

#[tokio::test]
async fn copy_shares_blocks_unless_preallocated_and_still_verifies() {
    let Some(xfs) = Xfs::new() else {
        crate::fixture::skip::notice("needs root, mkfs.xfs (xfsprogs) and loop mounts");
        return;
    };
    let (path, bytes) = (xfs.path(), noise((32 << 20) + 512, 5));
    std::fs::write(path.join("source"), &bytes).expect("written");
    tool("sync", &["-f", text(&path.join("source"))]);
    let driver = FileStorage.open_root(&path).await.expect("a root");
    let free = || rustix::fs::statvfs(&path).map(|found| found.f_bfree * found.f_frsize).expect("statvfs");
    let copy = async |name: &str, recorded: Checksums, may_share_blocks| {
        let open = async |name: &str, how| {
            Arc::new(driver.open(&EntryPath::parse(name).expect("a name"), how).await.expect("opened"))
        };
        let (source, target) =
            (open("source", OpenHow::READ_VOLUME).await, open(name, OpenHow::create_volume(0o600)).await);
        let options = CopyOptions { verification: Verification { recorded, digest_only: true }, may_share_blocks };
        let (before, cancel) = (free(), CancelFlag::new());
        let context = CopyContext::plain(&|_, _| {}, &cancel);
        let copied = copy_file(source, target, options, context).await?;
        assert!(std::fs::read(path.join(name)).expect("read") == bytes, "{name}");
        Ok::<_, CopyError>((copied.checksums, before.saturating_sub(free()) < 1 << 20))
    };
    let recorded = crate::fixture::checksums(&bytes);
    assert_eq!(copy("shared", recorded, true).await.expect("copied"), (recorded, true));
    assert_eq!(copy("preallocated", recorded, false).await.expect("copied"), (recorded, false));
    assert_eq!(copy("unknown", Checksums::default(), true).await.expect("copied"), (Checksums::default(), true));
    let changed = copy("changed", crate::fixture::checksums(b"other"), true).await;
    assert!(matches!(changed, Err(CopyError::HashMismatch { .. })), "{changed:?}");
}
