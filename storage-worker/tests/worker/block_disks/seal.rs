//! The seal of a thin volume that a host has mapped.

use sdm_host_io::order::Order;
use sdm_proto::block::WantedExtents;
use sdm_proto::guests::HostVolume;
use sdm_proto::guests::MapMode;
use sdm_proto::order::MapVolumes;
use sdm_proto::order::SealVolume;

use super::Fixture;
use super::MARKER;
use super::MIB;
use crate::fixture::done;
use crate::fixture::has_qemu_img;
use crate::fixture::qemu_img;
use crate::fixture::text;
use crate::fixture::tool;

/// Maps a volume for a guest, which turns `before` into `after`. Returns the volume after its seal.
async fn sealed(before: &[u8], after: &[u8]) -> Vec<u8> {
    let fixture = Fixture::new().await;
    let id = fixture.add_raw_disk(1, before).await;
    let allocation =
        fixture.tables.lock().unwrap().grow(WantedExtents { allocation: id, bytes: 3 * MIB as u64 }).unwrap();
    let volume = HostVolume {
        allocation: allocation.clone(),
        disks: Vec::new(),
        virtual_bytes: MIB as u64,
        mode: MapMode::Thin { grant: id, min_extents: 0 },
        has_lease: false,
        vm: None,
        is_migrating: false,
    };
    let domain = fixture.root.clone();
    done(
        fixture
            .run(Order::MapVolumes(MapVolumes {
                domain: domain.clone(),
                volumes: vec![volume],
                kept: None,
                removes: false,
            }))
            .await,
    );
    assert_eq!(fixture.read(1).await.len(), 3 * MIB, "the volume is not mapped");
    let extent = fixture.luns().await.extent(allocation.runs[0].first).unwrap();
    for (offset, block) in (0..).step_by(4096).zip(after.as_chunks::<4096>().0) {
        // QEMU leaves the rest of the image's former last cluster alone.
        if !(before.len()..before.len().next_multiple_of(64 << 10)).contains(&offset) {
            extent.lun.write_at(block, extent.offset + offset as u64).unwrap();
        }
    }
    done(
        fixture
            .run(Order::SealVolume(SealVolume {
                domain,
                allocation,
                reserve: Default::default(),
                is_in_use: false,
                kept_bytes: 0,
            }))
            .await,
    );
    fixture.read(1).await
}

#[tokio::test]
async fn an_image_that_ends_inside_a_cluster_keeps_its_bytes_and_gets_no_old_ones() {
    if !has_qemu_img("the seal") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let [raw, empty, compressed] = ["raw", "empty", "compressed"].map(|name| directory.path().join(name));
    std::fs::write(&raw, vec![1; MIB]).unwrap();
    qemu_img(&["create", "-f", "qcow2", text(&empty), "1M"]);
    qemu_img(&["convert", "-c", "-O", "qcow2", text(&raw), text(&compressed)]);
    for image in [empty, compressed] {
        let before = std::fs::read(&image).unwrap();
        assert!(!before.len().is_multiple_of(64 << 10));
        tool("qemu-io", &["-c", "write -P 2 0 64k", text(&image)]);
        for after in [std::fs::read(&image).unwrap(), before.clone()] {
            let found = sealed(&before, &after).await;
            assert!(!found.chunks(512).any(|sector| sector == [MARKER; 512]), "old bytes in {image:?}");
            assert!(found == after, "{image:?} has {} bytes, and should have {}", found.len(), after.len());
        }
    }
}

#[tokio::test]
async fn no_feature_of_an_image_keeps_old_bytes() {
    if !has_qemu_img("the seal") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let (used, sealed_file) = (directory.path().join("used"), directory.path().join("sealed"));
    let (image, copy) = (text(&used), text(&sealed_file));
    let has_old_bytes = |bytes: &[u8]| bytes.windows(16).any(|window| window == [MARKER; 16]);
    let features: [(&str, &[&str]); 4] = [
        ("extended_l2=on", &["qemu-io", "-c", "write -P 3 68k 4k", image]),
        ("compat=1.1", &["qemu-img", "bitmap", "--add", image, "monday"]),
        ("compat=1.1", &["qemu-img", "snapshot", "-c", "monday", image]),
        ("compat=1.1", &["qemu-io", "-c", "write -c -P 3 64k 64k", image]),
    ];
    for (options, command) in features {
        qemu_img(&["create", "-f", "qcow2", "-o", options, image, "1M"]);
        let before = std::fs::read(image).unwrap();
        // QEMU finds a deleted disk's bytes after the image's end, as it does on a LUN.
        let mut soiled = before.clone();
        soiled.resize(3 * MIB, MARKER);
        std::fs::write(image, soiled).unwrap();
        tool(command[0], &command[1..]);
        tool("qemu-io", &["-c", "write -P 2 512k 4k", image]);

        let after = std::fs::read(image).unwrap();
        let found = sealed(&before, &after).await;
        assert!(
            has_old_bytes(&after[before.len().next_multiple_of(64 << 10)..found.len()]),
            "{command:?} tests nothing"
        );
        assert!(!has_old_bytes(&found), "old bytes after {command:?}");
        std::fs::write(copy, found).unwrap();
        qemu_img(&["check", copy]);
        qemu_img(&["compare", image, copy]);
        assert_eq!(tool("qemu-img", &["info", copy]).contains("monday"), command.contains(&"monday"));
    }
}
