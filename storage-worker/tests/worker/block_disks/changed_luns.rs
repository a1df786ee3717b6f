//! Removes and accepts LUNs, with a power cut at every call.

use super::Fixture;
use super::LUNS;
use super::MIB;
use crate::block_life::assert_refused;
use crate::block_life::cut_at_every_call;
use crate::block_life::execute;
use crate::block_life::layout_after;
use crate::fixture::done;
use sdm_host_io::driver::LunAccess;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::Done;
use sdm_proto::location::DomainRoot;
use sdm_proto::order::AcceptLuns;
use sdm_proto::order::AcceptedLuns;
use sdm_proto::order::ExtendDomain;
use sdm_proto::order::LunAnswer;
use sdm_proto::order::LunQuery;
use sdm_proto::order::Order;
use sdm_proto::order::QueryLuns;
use sdm_proto::order::ReduceDomain;
use sdm_proto::order::Renaming;
use sdm_proto::order::ScanRecords;
use sdm_proto::reason::Reason;
use sdm_storage_worker::domain::block::Luns;
use sdm_storage_worker::domain::block::OfflineDomain;
use sdm_test_worker::SimulatedStorage;
use std::path::PathBuf;
use uuid::Uuid;

async fn removal(fixture: &Fixture) -> ReduceDomain {
    let query = LunQuery::Extents { wwid: fixture.luns().await.layout().luns[1].wwid.clone(), path: None };
    let answer = done(fixture.run(Order::QueryLuns(QueryLuns { domain: fixture.root.clone(), query })).await);
    let Done::LunsQueried(LunAnswer::Extents(lun)) = answer else { panic!("{answer:?}") };
    ReduceDomain { domain: fixture.root.clone(), path: LUNS[1].0.to_owned(), lun }
}

fn extension(root: &DomainRoot) -> Order {
    Order::ExtendDomain(ExtendDomain { domain: root.clone(), devices: vec![LUNS[1].0.to_owned()] })
}

#[tokio::test]
async fn removal_survives_a_power_cut_at_every_call() {
    let order = removal(&Fixture::new().await).await;
    let check = async |storage: &SimulatedStorage, is_done: bool| {
        let luns = Luns::open(storage, &order.domain).await.expect("the domain stays usable");
        if is_done {
            assert_eq!(luns.layout().removed, order.lun.extents);
            assert_eq!(layout_after(storage, extension(&order.domain)).await.luns.len(), 2);
        }
    };
    cut_at_every_call(async || Fixture::new().await.storage, Order::ReduceDomain(order.clone()), check).await;
}

#[tokio::test]
async fn lun_with_a_record_or_with_new_extents_is_not_removed() {
    let fixture = Fixture::new().await;
    let order = Order::ReduceDomain(removal(&fixture).await);
    fixture.add_raw_disk(1, &vec![1; 8 * MIB]).await;
    assert_refused(&fixture.storage, order.clone(), Reason::EvidenceMismatch, &["/dev/b"]).await;
    done(fixture.delete(1).await);
    fixture.storage.resize_lun(LUNS[1].0.as_ref(), 64 << 20).unwrap();
    layout_after(&fixture.storage, extension(&fixture.root)).await;
    assert_refused(&fixture.storage, order, Reason::DomainInUse, &["has grown"]).await;
}

/// Gives the domain another id and another cluster.
async fn cloning(fixture: &Fixture, number: u128) -> AcceptLuns {
    let id = Uuid::from_u128(number);
    let luns = fixture.luns().await.layout().luns.clone();
    AcceptLuns {
        domain: DomainRoot { domain: id, cluster: id, ..fixture.root.clone() },
        description: "clone".to_owned(),
        found: AcceptedLuns {
            renaming: None,
            luns,
            cluster: fixture.root.cluster,
            generation: 1,
            signature: Some(Uuid::from_u128(number + 1)),
            needs_absence: false,
        },
    }
}

/// The disks, the maps, and the first sector of each volume.
async fn contents(storage: &SimulatedStorage, root: &DomainRoot) -> String {
    let disks = OfflineDomain::open(storage, &LUNS.map(|(path, _)| PathBuf::from(path)), false).await.unwrap().disks();
    assert!(disks.len() == 2 && disks.iter().all(|disk| disk.problems.is_empty()), "{disks:?}");
    let scan = Order::ScanRecords(ScanRecords { domain: root.clone(), after: None, is_strict: true });
    let Done::Scanned(page) = done(execute(storage, scan).await) else { panic!("no scan") };
    let luns = Luns::open(storage, root).await.unwrap();
    let mut sectors = Vec::new();
    for volume in page.placements.iter().flat_map(|found| &found.map.volumes) {
        sectors.extend(&luns.extent(volume.allocation.runs[0].first).unwrap().read().unwrap()[..512]);
    }
    format!("{disks:?} {page:?} {}", String::from_utf8_lossy(&sectors))
}

#[tokio::test(start_paused = true)]
async fn new_identity_survives_a_power_cut_at_every_call() {
    let fixture = Fixture::with_snapshot().await;
    let order = cloning(&fixture, 70).await;
    let former = contents(&fixture.storage, &fixture.root).await;
    layout_after(&fixture.storage, Order::AcceptLuns(order.clone())).await;
    let expected = contents(&fixture.storage, &order.domain).await;
    let check = async |storage: &SimulatedStorage, is_done: bool| {
        if Luns::open(storage, &fixture.root).await.is_ok() {
            assert!(!is_done && contents(storage, &fixture.root).await == former);
        } else if is_done || Luns::open(storage, &order.domain).await.is_ok() {
            assert_eq!(contents(storage, &order.domain).await, expected);
        }
    };
    cut_at_every_call(async || Fixture::with_snapshot().await.storage, Order::AcceptLuns(order.clone()), check).await;
}

#[tokio::test(start_paused = true)]
async fn renaming_survives_a_power_cut_at_every_call() {
    let fixture = Fixture::with_snapshot().await;
    let paths = LUNS.map(|(path, _)| PathBuf::from(path));
    let base = OfflineDomain::open(&fixture.storage, &paths, false).await.unwrap().disks()[0].volumes[0];
    let renaming = Renaming { salt: Uuid::from_u128(9), volumes: [base].into() };
    let mut order = AcceptLuns { domain: fixture.root.clone(), ..cloning(&fixture, 70).await };
    (order.found.signature, order.found.renaming) = (None, Some(renaming.clone()));
    let former = contents(&fixture.storage, &fixture.root).await;
    layout_after(&fixture.storage, Order::AcceptLuns(order.clone())).await;
    let expected = contents(&fixture.storage, &fixture.root).await;
    assert_eq!(expected, former.replace(&base.to_string(), &renaming.applied_to(base).to_string()));
    let check = async |storage: &SimulatedStorage, is_done: bool| {
        if is_done || Luns::open(storage, &fixture.root).await.is_ok() {
            let found = contents(storage, &fixture.root).await;
            assert!(found == expected || (!is_done && found == former), "{found}");
        }
    };
    cut_at_every_call(async || Fixture::with_snapshot().await.storage, Order::AcceptLuns(order), check).await;
}

#[tokio::test(start_paused = true)]
async fn only_one_of_two_clusters_accepts_the_luns() {
    let fixture = Fixture::with_snapshot().await;
    let first = Order::AcceptLuns(cloning(&fixture, 70).await);
    let second = Order::AcceptLuns(cloning(&fixture, 80).await);
    let refuse_second = || assert_refused(&fixture.storage, second.clone(), Reason::LayoutWrong, &["have changed"]);
    tokio::join!(biased; layout_after(&fixture.storage, first), refuse_second());
    refuse_second().await;
}

#[tokio::test]
async fn reservation_of_the_former_cluster_is_named() {
    let fixture = Fixture::new().await;
    let order = Order::AcceptLuns(cloning(&fixture, 70).await);
    fixture.storage.fail("write", 0, libc::EBADE);
    let hint = assert_refused(&fixture.storage, order, Reason::ReservationWrong, &["a reservation excludes"]).await;
    assert!(hint.contains("sg_persist") && hint.contains("nvme resv-release"), "{hint}");
}

/// The simulated LUN tears no block by itself.
#[tokio::test(start_paused = true)]
async fn torn_mark_is_written_again_from_the_journal() {
    for call in 0.. {
        let fixture = Fixture::with_snapshot().await;
        let order = cloning(&fixture, 70).await;
        let former = fixture.luns().await.mark(1).unwrap().read().unwrap();
        fixture.storage.cut_power_at(call, None);
        fixture.run(Order::AcceptLuns(order.clone())).await;
        assert_eq!(fixture.storage.boots(), 1, "the mark was never rewritten");
        let luns = Luns::open_unowned(&fixture.storage, &LUNS.map(|(path, _)| PathBuf::from(path))).await.unwrap();
        let mut mark = luns.mark(1).unwrap();
        let mut torn = mark.read().unwrap();
        if torn == former {
            continue;
        }
        torn[600..1024].fill(0xEE);
        mark.lun = fixture.storage.open_lun(LUNS[0].0.as_ref(), LunAccess::Write).await.unwrap();
        mark.write(&torn).unwrap();
        layout_after(&fixture.storage, Order::AcceptLuns(order.clone())).await;
        contents(&fixture.storage, &order.domain).await;
        return;
    }
}
