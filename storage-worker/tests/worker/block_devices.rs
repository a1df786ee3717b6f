//! Tests block domains on loop devices, with the host's LVM as an independent reader. They need root.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;

use crate::block_life::LUN_BYTES;
use crate::block_life::MIB;
use crate::block_life::assert_refused;
use crate::block_life::create;
use crate::block_life::creation;
use crate::block_life::delete;
use crate::block_life::domain;
use crate::block_life::execute;
use crate::block_life::extend;
use crate::block_life::follow;
use crate::block_life::hash_of;
use crate::block_life::layout_after;
use crate::block_life::sparse_file;
use crate::fixture::POOL;
use crate::fixture::done;
use crate::fixture::skip;
use crate::fixture::tool;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::order::CreateBlockDomain;
use sdm_host_io::order::Order;
use sdm_proto::reason::Reason;
use sdm_storage_worker::domain::block::Luns;

struct LoopDevice {
    path: String,
    backing: String,
    file: File,
}

impl LoopDevice {
    fn new(directory: &Path, name: &str, options: &[&str]) -> Self {
        let (backing, file) = sparse_file(directory, name, LUN_BYTES);
        let path = tool("losetup", &[options, &["--find", "--show", &backing]].concat()).trim().to_owned();
        Self { path, backing, file }
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        _ = Command::new("losetup").args(["--detach", &self.path]).status();
    }
}

fn is_ready() -> bool {
    if !rustix::process::geteuid().is_root() || !Path::new("/dev/loop-control").exists() {
        skip::notice("it needs root and loop devices");
        return false;
    }
    let has_lvm = Command::new("lvm").arg("help").output().is_ok();
    if !has_lvm {
        skip::missing("it needs lvm (Debian package lvm2)");
    }
    has_lvm
}

/// The words of each line that a command prints on a host with the pool's system id. It must have no complaint.
fn lvm(devices: &[&str], arguments: &[&str]) -> Vec<Vec<String>> {
    let configuration = format!("global{{system_id_source=\"lvmlocal\"}} local{{system_id=\"sdm-{POOL}\"}}");
    let common = ["--devices", &devices.join(","), "--driverloaded", "n", "--config", &configuration];
    let output =
        Command::new("lvm").args(arguments).args(common).env("LVM_SUPPRESS_FD_WARNINGS", "1").output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && errors.lines().all(|line| line.contains("Activation disabled")), "{errors}");
    let words = |line: &str| line.split_whitespace().map(str::to_owned).collect();
    String::from_utf8_lossy(&output.stdout).lines().map(words).collect()
}

fn report(devices: &[&str], command: &str, fields: &str) -> Vec<Vec<String>> {
    let options = format!("{command} --noheadings --units b --nosuffix --options {fields}");
    lvm(devices, &options.split(' ').collect::<Vec<_>>())
}

/// Checks that LVM has no free space, and finds the extents and the leases where sdm does.
async fn assert_lvm_agrees(devices: &[&str], number: u128) {
    let luns = Luns::open(&FileStorage, &domain(devices[0], number)).await.unwrap();
    lvm(devices, &["vgck"]);
    let expected = [luns.domain().to_string(), format!("sdm-{POOL}"), devices.len().to_string(), "0".to_owned()];
    assert_eq!(report(devices, "vgs", "vg_name,systemid,pv_count,vg_free"), [expected]);
    let first_extent: u64 = report(devices, "pvs", "pe_start")[0][0].parse().unwrap();
    let segments = report(devices, "lvs --segments", "lv_name,seg_size_pe,devices");
    let extents_of = |name: &str| -> Vec<(String, u64)> {
        let extents = segments.iter().filter(|segment| segment[0] == name).flat_map(|segment| {
            let (device, first) = segment[2].trim_end_matches(')').split_once('(').unwrap();
            let (first, count): (u64, u64) = (first.parse().unwrap(), segment[1].parse().unwrap());
            (first..first + count).map(move |extent| (device.to_owned(), first_extent + extent * MIB))
        });
        extents.collect()
    };
    let pool = (0..).map_while(|extent| luns.extent(extent)).map(|area| (area.lun.path().to_owned(), area.offset));
    assert_eq!(extents_of("sdm_pool"), pool.collect::<Vec<_>>());
    assert_eq!(extents_of("ids")[0].1, luns.layout().lockspace_offset);
    assert_eq!(extents_of("leases")[103].1, luns.lease(3).unwrap().offset);
    assert_eq!(extents_of("metadata")[1].1, luns.metadata(0).unwrap().offset);
}

#[tokio::test]
async fn lvm_reads_a_domain_through_its_life() {
    if !is_ready() {
        return;
    }
    for sector_bytes in ["512", "4096"] {
        let directory = tempfile::tempdir().unwrap();
        let devices =
            ["a", "b", "c"].map(|name| LoopDevice::new(directory.path(), name, &["--sector-size", sector_bytes]));
        let [a, b, c] = devices.each_ref().map(|device| device.path.as_str());
        let order = CreateBlockDomain { description: "a \"b\"] }".to_owned(), ..creation(&[a, b], 1) };
        let created = layout_after(&FileStorage, Order::CreateBlockDomain(order)).await;
        assert_lvm_agrees(&[a, b], 1).await;
        let tags = report(&[a, b], "vgs", "vg_tags").remove(0).remove(0);
        let block_size = format!("MDT_BLOCK_SIZE={sector_bytes}");
        for tag in ["RHAT_storage_domain", "MDT_DESCRIPTION=a&32&&34&b&34&&93&&32&&125&", &block_size] {
            assert!(tags.split(',').any(|found| found == tag), "{tags}");
        }

        devices[0].file.set_len(LUN_BYTES + 16 * MIB).unwrap();
        tool("losetup", &["--set-capacity", a]);
        assert_eq!(layout_after(&FileStorage, extend(a, &[])).await.extents, created.extents + 15);
        layout_after(&FileStorage, extend(a, &[c])).await;
        assert_lvm_agrees(&[a, b, c], 1).await;

        let luns = Luns::open(&FileStorage, &domain(a, 1)).await.unwrap();
        for area in (0..).map_while(|extent| luns.extent(extent)) {
            area.write(b"old data").unwrap();
        }
        done(execute(&FileStorage, delete(a)).await);
        assert!(report(&[a, b, c], "pvs", "pv_name").is_empty());
        layout_after(&FileStorage, create(&[c, b, a], 2)).await;
        assert_lvm_agrees(&[c, b, a], 2).await;
    }
}

#[tokio::test]
async fn devices_that_are_used_or_hold_data_are_refused() {
    if !is_ready() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let device = |name, options| LoopDevice::new(directory.path(), name, options);
    let (first, held, formatted) = (device("first", &[]), device("held", &[]), device("formatted", &[]));
    let (read_only, large_sectors) =
        (device("read-only", &["--read-only"]), device("large", &["--sector-size", "4096"]));
    let _holder = File::options().read(true).custom_flags(libc::O_EXCL).open(&held.path).unwrap();
    let written = device("written", &[]);
    written.file.write_all_at(b"guest", LUN_BYTES / 2 + 100).unwrap();
    tool("mkswap", &[&formatted.path]);

    let hashes = || [&first, &formatted, &written].map(|device| hash_of(&device.backing));
    let before = hashes();
    for (second, code, cause) in [
        (&held.path, Reason::LunInUse, "exclusively"),
        (&read_only.path, Reason::NotWritable, "read-only"),
        (&large_sectors.path, Reason::LunUnsuitable, "sector size"),
        (&first.backing, Reason::BadLayout, "the same LUN"),
        (&held.backing, Reason::LunUnsuitable, "plain files"),
        (&written.path, Reason::LunNotEmpty, "without a known signature"),
    ] {
        assert_refused(&FileStorage, create(&[&first.path, second], 1), code, &[second, cause]).await;
    }
    let order = create(&[&first.path, &formatted.path], 1);
    let hint = assert_refused(&FileStorage, order.clone(), Reason::LunNotEmpty, &[&formatted.path, "swap"]).await;
    assert_eq!(hashes(), before);
    follow(&hint);
    layout_after(&FileStorage, order).await;
}
