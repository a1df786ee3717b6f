//! Builds, resumes and deletes placements, also with power cuts and without space.

use std::sync::Arc;

use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::Prefix;
use sdm_host_io::order::ResumePoint;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::block::GrantedExtents;
use sdm_proto::location::DomainRoot;
use sdm_proto::reason::Reason;
use sdm_storage_worker::execute::run_on;

use super::Fixture;
use super::MARKER;
use super::MIB;
use super::content;
use super::placement_id;
use super::publish;
use super::shortage;
use super::sparse_image;
use crate::fixture::VOLUME;
use crate::fixture::copy_order;
use crate::fixture::create_disk;
use crate::fixture::done;
use crate::fixture::placed;
use crate::fixture::refusal;

fn copy(fixture: &Fixture) -> Order {
    let root = fixture.root(&[2, 1]);
    Order::BuildPlacement(copy_order(&root, 1, &root, 2))
}

/// Builds placement 2 with a power cut at each call, and deletes it with a cut at the same call.
async fn cut_everywhere(build: impl Fn(&Fixture) -> Order) {
    let fixture = Fixture::new().await;
    fixture.add_raw_disk(1, &sparse_image()).await;
    let (id, storage) = (fixture.grant(2, 1), &fixture.storage);
    let report = placed(fixture.run(build(&fixture)).await);
    let image = fixture.read(2).await;
    assert!(!image.chunks(512).any(|sector| sector == [MARKER; 512]));
    let is_intact = async || fixture.read_extents(id, image.len()).await == image;
    for call in 1.. {
        let boots = storage.boots();
        storage.cut_power_at(call, Some(call));
        fixture.delete(2).await;
        let is_deletion_cut = storage.boots() > boots;
        storage.crash();
        assert!(!fixture.is_published(2).await || fixture.read(2).await == image, "deletion, call {call}");
        done(fixture.delete(2).await);
        storage.crash();
        let page = fixture.scan(None).await;
        assert_eq!((page.placements.len(), page.damaged.len()), (1, 0), "deletion, call {call}");

        let luns = fixture.luns().await;
        for extent in fixture.allocation(id).extents() {
            luns.extent(extent).unwrap().write(&vec![MARKER; MIB]).unwrap();
        }
        luns.flush().unwrap();

        let boots = storage.boots();
        storage.cut_power_at(call, Some(call));
        fixture.run(build(&fixture)).await;
        let is_build_cut = storage.boots() > boots;
        storage.crash();
        assert!(if fixture.is_published(2).await { is_intact().await } else { is_build_cut }, "call {call}");
        assert_eq!(placed(fixture.run(build(&fixture)).await), report, "call {call}");
        storage.crash();
        assert!(fixture.is_published(2).await && is_intact().await, "call {call}");
        if !is_build_cut && !is_deletion_cut {
            assert!(call > 10);
            break;
        }
    }
    assert!(fixture.read(1).await == sparse_image());
}

#[tokio::test]
async fn a_new_disk_survives_every_power_cut() {
    cut_everywhere(|fixture| create_disk(&fixture.root(&[2]), 2, VolumeFormat::Qcow2, 1 << 30)).await;
}

#[tokio::test]
async fn a_sparse_copy_survives_every_power_cut() {
    cut_everywhere(copy).await;
}

#[tokio::test]
async fn an_empty_disk_takes_two_flushes_and_one_extent() {
    let fixture = Fixture::new().await;
    fixture.grant(1, 3);
    // Each flush reaches both LUNs.
    fixture.storage.fail("fsync", 4, 5);
    let report = placed(fixture.run(create_disk(&fixture.root(&[1]), 1, VolumeFormat::Qcow2, 1 << 30)).await);
    assert_eq!(report.volumes[0].allocated_bytes, MIB as u64);
    assert_eq!(fixture.scan(None).await.placements[0].map.volumes[0].allocation.extent_count(), 1);
}

#[tokio::test]
async fn a_shortage_is_refused_in_the_words_of_the_cluster() {
    let fixture = Fixture::new().await;
    fixture.add_raw_disk(1, &sparse_image()).await;
    fixture.grant(2, 1);
    fixture.tables.lock().unwrap().free.clear();
    let extents = Some(Box::new(GrantedExtents { shortage: Some(shortage()), ..Default::default() }));
    let unmapped = DomainRoot { extents, ..fixture.root.clone() };
    let raw_disk = |root: &DomainRoot| create_disk(root, 2, VolumeFormat::Raw, 2 * MIB as u64);
    for order in [raw_disk(&unmapped), raw_disk(&fixture.root(&[2])), copy(&fixture)] {
        let refused = refusal(fixture.run(order).await);
        assert_eq!(
            (refused.code, refused.message, refused.hint),
            (Reason::NoSpace, shortage().message, shortage().hint)
        );
    }
    // This context answers as if the order had been cancelled.
    assert_eq!(run_on(&fixture.storage, copy(&fixture), OrderContext::silent()).await, Outcome::Stopped);
}

#[tokio::test]
async fn long_zeroing_reports_progress_and_can_be_cancelled() {
    let fixture = Fixture::new().await;
    fixture.grant(1, 20);
    let context = fixture.context();
    let cancel = context.cancel.clone();
    let context = OrderContext { progress: Arc::new(move |_| cancel.set()), ..context };
    let order = create_disk(&fixture.root(&[1]), 1, VolumeFormat::Raw, 20 * MIB as u64);
    assert_eq!(run_on(&fixture.storage, order, context).await, Outcome::Stopped);
    assert!(!fixture.is_published(1).await);
}

#[tokio::test]
async fn only_one_attempt_takes_over_a_checkpoint() {
    let fixture = Fixture::new().await;
    let id = fixture.grant(1, 1);
    for number in 2..=4 {
        fixture.set_map(number, &[id]);
    }
    let point = |number| ResumePoint {
        placement: placement_id(number),
        partial: Some((VOLUME, Prefix::default())),
        ..ResumePoint::default()
    };
    let (domain, order) = (fixture.open(1).await, fixture.raw_placement(1));
    let file = domain.begin(&order).await.unwrap().create_volume(VOLUME).await.unwrap();
    file.extend_to(3 * MIB as u64).unwrap();
    file.write_at(b"synced", 5000).unwrap();
    file.sync().unwrap();
    file.write_at(b"not synced", 2 * MIB as u64).unwrap();

    let (domain, order) = (fixture.open(2).await, fixture.raw_placement(2));
    let attempt = domain.begin(&order).await.unwrap();
    assert!(attempt.take_over(&point(1)).await.unwrap());
    let file = attempt.resume_volume(VOLUME).await.unwrap();
    publish(attempt, &*file).await;
    let mut image = vec![0; 3 * MIB];
    image[5000..5006].copy_from_slice(b"synced");
    assert!(fixture.read_extents(id, image.len()).await == image);
    assert!(fixture.is_published(2).await);

    // That attempt was not committed. Its successor starts again, and must report the extents that have records.
    let (domain, order) = (fixture.open(3).await, fixture.raw_placement(3));
    let attempt = domain.begin(&order).await.unwrap();
    assert!(!attempt.take_over(&point(1)).await.unwrap());
    let file = attempt.create_volume(VOLUME).await.unwrap();
    file.extend_to(8192).unwrap();
    assert_eq!((content(&*file), file.stat().unwrap().allocated_bytes), (vec![0; 8192], 3 * MIB as u64));
    fixture.storage.crash();
    assert!(!fixture.is_published(2).await);
    let (domain, order) = (fixture.open(4).await, fixture.raw_placement(4));
    assert!(!domain.begin(&order).await.unwrap().take_over(&point(2)).await.unwrap());
}

#[tokio::test]
async fn a_lease_is_rewritten_only_if_it_is_not_valid() {
    let fixture = Fixture::new().await;
    fixture.add_raw_disk(1, b"data").await;
    let (domain, lease) = (fixture.open(1).await, fixture.luns().await.lease(0).unwrap());
    let free = lease.read().unwrap();
    assert!(free[4096..] == vec![0; MIB - 4096]);
    lease.lun.write_at(&[7; 4096], lease.offset + 4096).unwrap();
    domain.ensure_lease(placement_id(1), VOLUME, "1-9-0").await.unwrap();
    assert_eq!(lease.read().unwrap()[4096], 7);
    lease.write(b"damage").unwrap();
    domain.ensure_lease(placement_id(1), VOLUME, "1-9-0").await.unwrap();
    assert!(lease.read().unwrap() == free);
}
