//! Tests the sync of a checkpoint, which runs beside the copy. It needs a debug build.

#![cfg(debug_assertions)]

use crate::ALONE;
use sdm_host_io::copy::CopyContext;
use sdm_host_io::copy::CopyError;
use sdm_host_io::copy::CopyOptions;
use sdm_host_io::copy::copy_file;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::Verification;
use sdm_proto::failpoint;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

const MIB: u64 = 1 << 20;
const BYTES: u64 = 48 * MIB;

/// Copies a file, and gives the sync of the first checkpoint this action until all units are written. Returns the
/// progress at which each checkpoint was reported.
async fn copy_with_sync(action: &str) -> Result<Vec<u64>, CopyError> {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("source"), vec![7; BYTES as usize]).unwrap();
    let driver = FileStorage.open_root(directory.path()).await.unwrap();
    let open = async |name, how| Arc::new(driver.open(&EntryPath::parse(name).unwrap(), how).await.unwrap());
    let source = open("source", OpenHow::READ_VOLUME).await;
    let target = open("target", OpenHow::create_volume(0o600)).await;
    let done = AtomicU64::new(0);
    let progress = |bytes, _| {
        let before = done.swap(bytes, Ordering::SeqCst);
        if bytes == MIB {
            assert!(failpoint::arm(&format!("storage.fsync={action}")));
        }
        if bytes == BYTES && before < BYTES {
            while action == "pause" && !failpoint::is_paused("storage.fsync") {
                std::thread::yield_now();
            }
            failpoint::disarm("storage.fsync");
        }
    };
    let reported = Mutex::new(Vec::new());
    let checkpoint = |_| reported.lock().unwrap().push(done.load(Ordering::SeqCst));
    let now_ms = || if done.load(Ordering::SeqCst) > 0 { 60_000 } else { 0 };
    let cancel = CancelFlag::new();
    let context = CopyContext { checkpoint: &checkpoint, now_ms: &now_ms, ..CopyContext::plain(&progress, &cancel) };
    let options = CopyOptions { verification: Verification::default(), may_share_blocks: false };
    let copied = copy_file(source, target, options, context).await;
    failpoint::disarm("storage.fsync");
    copied.map(|_| reported.lock().unwrap().clone())
}

#[tokio::test]
async fn a_copy_goes_on_during_a_sync_and_reports_the_checkpoint_only_after_it() {
    let _alone = ALONE.lock().await;
    assert_eq!(copy_with_sync("pause").await.unwrap(), [BYTES]);
}

#[tokio::test]
async fn a_failed_sync_fails_the_copy() {
    let _alone = ALONE.lock().await;
    assert!(matches!(copy_with_sync("eio").await, Err(CopyError::Target(_))));
}
