//! Tests dirty bitmaps across power cuts, and growth and preallocation on storage without `fallocate`.

use std::path::Path;

use crate::ALONE;
use crate::chains::file_of;
use crate::chains::merge;
use crate::chains::new_domain;
use crate::chains::stage;
use crate::chains::volume;
use crate::fixture::VOLUME;
use crate::fixture::create_disk;
use crate::fixture::done;
use crate::fixture::has_qemu_img;
use crate::fixture::placed;
use crate::fixture::qemu_img;
use crate::fixture::text;
use crate::fixture::tool;
use crate::resize::resize;
use crate::resize::resized;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::location::DomainRoot;
use sdm_storage_worker::domain::Domain;
use sdm_storage_worker::domain::file::FileDomain;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use uuid::Uuid;

const MIB: u64 = 1 << 20;

/// Cuts the power at each call of an order that changes volume 2, which is backed by volume 1.
async fn cut_at_each_call(order: impl Fn(&DomainRoot) -> Order) {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("bitmaps_survive_power_cuts") {
        return;
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [base, top] = [1, 2].map(|number| directory.path().join(volume(number).to_string()));
    qemu_img(&["create", "-q", "-f", "qcow2", text(&base), "4M"]);
    qemu_img(&["create", "-q", "-f", "qcow2", "-b", &volume(1).to_string(), "-F", "qcow2", text(&top)]);
    for (image, write) in [(&base, "write -P 1 0 64k"), (&top, "write -P 2 1M 64k")] {
        qemu_img(&["bitmap", "--add", text(image), "backup"]);
        tool("qemu-io", &["-c", write, text(image)]);
    }
    let files = [(1, &base), (2, &top)].map(|(number, path)| (number, std::fs::read(path).expect("read")));
    let layers = [(1, VolumeFormat::Qcow2), (2, VolumeFormat::Qcow2)];
    let (storage, domain) = stage(&files, &layers).await;
    let before = storage.calls();
    done(run_on(&storage, order(&domain), OrderContext::silent()).await);
    let calls = storage.calls() - before;
    let mut checked = Vec::new();
    for call in 1..=calls {
        let (storage, domain) = stage(&files, &layers).await;
        storage.cut_power_at(call, Some(call * 7919));
        run_on(&storage, order(&domain), OrderContext::silent()).await;
        storage.crash();
        let cut = file_of(&storage, &domain, 1, 2).await;
        done(run_on(&storage, order(&domain), OrderContext::silent()).await);
        for image in [cut, file_of(&storage, &domain, 1, 2).await] {
            if !checked.contains(&image) {
                std::fs::write(&top, &image).expect("written");
                // QEMU checks the bitmap's size and loads it. Exit code 3 stands for leaks.
                qemu_img(&["bitmap", "--add", "--merge", "backup", text(&top), "copy"]);
                let check = std::process::Command::new("qemu-img").args(["check", "-q", text(&top)]).output();
                assert!(matches!(check.expect("it runs").status.code(), Some(0 | 3)), "call {call}");
                checked.push(image);
            }
        }
    }
    assert!(checked.len() > 3, "{}", checked.len());
}

#[tokio::test]
async fn bitmaps_survive_a_power_cut_in_a_resize() {
    let parent = Some(volume(1));
    cut_at_each_call(|domain| {
        let mut order = resize(domain, VolumeFormat::Qcow2, 70 << 30);
        (order.leaf.volume, order.leaf.parent) = (volume(2), parent);
        Order::ResizeVolume(order)
    })
    .await;
}

#[tokio::test]
async fn bitmaps_survive_a_power_cut_in_a_merge() {
    let layers = [(1, VolumeFormat::Qcow2), (2, VolumeFormat::Qcow2)];
    cut_at_each_call(|domain| Order::MergeInPlace(merge(domain, &layers))).await;
}

#[tokio::test]
async fn volumes_grow_and_never_shrink_without_fallocate() {
    let _alone = ALONE.lock().await;
    for (format, preallocated) in [(VolumeFormat::Raw, false), (VolumeFormat::Raw, true), (VolumeFormat::Qcow2, true)] {
        let storage = SimulatedStorage::new();
        storage.mount(Path::new("/srv")).expect("a mount");
        storage.reserve_no_blocks();
        let domain = new_domain(&storage, Path::new("/srv")).await;
        let Order::CreateDisk(mut order) = create_disk(&domain, 1, format, MIB) else { unreachable!() };
        order.placement.volumes[0].preallocated = preallocated;
        placed(run_on(&storage, Order::CreateDisk(order), OrderContext::silent()).await);
        let to = async |bytes| {
            let mut order = resize(&domain, format, bytes);
            order.leaf.preallocated = preallocated;
            resized(run_on(&storage, Order::ResizeVolume(order), OrderContext::silent()).await).volumes.remove(0)
        };
        let grown = to(10 * MIB).await;
        assert_eq!((grown.virtual_bytes, grown.allocated_bytes >= 10 * MIB), (10 * MIB, preallocated), "{grown:?}");

        let opened = FileDomain::open(&storage, &domain).await.expect("it opens");
        let file = opened.change_volume(Uuid::from_u128(0xF000_0001), VOLUME).await.expect("a volume");
        file.write_at(&[7], 5 * MIB - 1).expect("written");
        assert_eq!(to(5 * MIB).await.file_bytes, grown.file_bytes);
        let mut last = [0];
        file.read_at(&mut last, 5 * MIB - 1).expect("read");
        assert_eq!(last, [7]);
    }
}
