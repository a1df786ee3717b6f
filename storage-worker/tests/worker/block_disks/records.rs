//! Damaged and foreign records, scans, and recovery without a cluster.

use std::path::Path;
use std::path::PathBuf;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::AdoptDomain;
use sdm_host_io::order::BuildChain;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::CheckPlacements;
use sdm_host_io::order::Done;
use sdm_host_io::order::ExpectedPlacement;
use sdm_host_io::order::FindingReason;
use sdm_host_io::order::FoundKind;
use sdm_host_io::order::HashVolume;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::LayerSource;
use sdm_host_io::order::LocalPlacement;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::ProjectPlacement;
use sdm_host_io::order::ResizeVolume;
use sdm_host_io::order::SourceChain;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeRole;
use sdm_host_io::order::VolumeSpec;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::PlacementMap;
use sdm_proto::location::DomainRoot;
use sdm_proto::reason::Reason;
use sdm_storage_worker::domain::DomainError;
use sdm_storage_worker::domain::DomainKind;
use sdm_storage_worker::domain::block::Area;
use sdm_storage_worker::domain::block::BlockDomains;
use sdm_storage_worker::domain::block::Luns;
use sdm_storage_worker::domain::block::OfflineDomain;
use sdm_storage_worker::domain::block::RecoveryError;
use uuid::Uuid;

use super::Fixture;
use super::LUNS;
use super::MIB;
use super::content;
use super::placement_id;
use super::sparse_image;
use crate::fixture::VOLUME;
use crate::fixture::create_disk;
use crate::fixture::done;
use crate::fixture::refusal;

const LEAF: Uuid = Uuid::from_u128(0x5002);

fn base() -> CatalogVolume {
    let bytes = sparse_image().len() as u64;
    CatalogVolume { volume: VOLUME, virtual_size: bytes, file_bytes: bytes, ..CatalogVolume::default() }
}

/// The base alone, or with a snapshot's leaf.
fn chain(volumes: usize) -> Vec<VolumeSpec> {
    let leaf = CatalogVolume {
        volume: LEAF,
        format: VolumeFormat::Qcow2,
        parent: Some(VOLUME),
        file_bytes: 4 << 16,
        ..base()
    };
    VolumeSpec::chain([base(), leaf].into_iter().take(volumes), false, &[])
}

fn record_of(luns: &Luns, extent: u32) -> Area {
    luns.records(ExtentRange::one(extent)).remove(0).1
}

fn volume_record(luns: &Luns, slot: u32) -> Area {
    let slot = luns.metadata(slot).unwrap();
    Area::new(&slot.lun, slot.offset + 4096, 4096)
}

impl Fixture {
    fn source(&self, numbers: &[u128]) -> LocalPlacement {
        LocalPlacement { domain: self.root(numbers), placement: placement_id(1), token: "1-1-0".to_owned() }
    }

    /// Placement 1 is a raw disk, and placement 2 is its snapshot.
    pub(super) async fn with_snapshot() -> Self {
        let fixture = Self::new().await;
        let shared = fixture.add_raw_disk(1, &sparse_image()).await;
        fixture.set_map(2, &[shared, fixture.allocate(LEAF, 1)]);
        let build = BuildChain {
            placement: NewPlacement {
                domain: fixture.root(&[2, 1]),
                volumes: chain(2),
                disk: Some(Uuid::from_u128(7)),
                ..fixture.raw_placement(2)
            },
            source: Some(SourceChain { at: fixture.source(&[2, 1]), volumes: vec![base()], foreign: Vec::new() }),
            layers: vec![LayerSource::Link, LayerSource::Fresh],
            rebase: None,
            repair: None,
            under_guest: false,
            skips_empty_leaf: false,
            resume: None,
        };
        done(fixture.run(Order::BuildChain(build)).await);
        fixture
    }

    fn resize(&self, bytes: u64) -> Order {
        Order::ResizeVolume(ResizeVolume {
            domain: self.root(&[1]),
            placement: placement_id(1),
            token: "1-1-0".to_owned(),
            disk: Uuid::from_u128(7),
            leaf: base(),
            virtual_bytes: bytes,
            attempt: "1-9-0".to_owned(),
        })
    }

    /// The extents that a resize of placement 1 reports.
    async fn resized(&self, bytes: u64) -> u64 {
        let Done::Resized(report) = done(self.run(self.resize(bytes)).await) else { panic!("not resized") };
        report.volumes[0].allocated_bytes / MIB as u64
    }

    async fn hash_base(&self) -> Outcome {
        self.run(Order::HashVolume(HashVolume {
            at: self.source(&[1]),
            volume: base(),
            digest_only: true,
            restored_names: None,
        }))
        .await
    }

    async fn project(&self, number: u128, name: &str, volumes: Vec<VolumeSpec>) -> Outcome {
        let order = ProjectPlacement {
            records: Default::default(),
            domain: self.root(&[number]),
            placement: placement_id(number),
            token: format!("1-{number}-0"),
            disk: Uuid::from_u128(7),
            disk_name: name.to_owned(),
            disk_description: String::new(),
            volumes,
            attempt: "1-9-0".to_owned(),
        };
        self.run(Order::ProjectPlacement(order)).await
    }

    /// Placement `number` has that many volumes.
    async fn findings(&self, number: u128) -> Vec<FindingReason> {
        let expected = ExpectedPlacement {
            placement: placement_id(number),
            token: format!("1-{number}-0"),
            disk_name: "web-01".to_owned(),
            volumes: chain(number as usize),
        };
        let (domain, placements) = (self.root(&[number]), vec![expected]);
        let order = CheckPlacements { domain, placements, hashes: true, writers: true, ownership: true };
        match done(self.run(Order::CheckPlacements(order)).await) {
            Done::Checked(report) => report.findings.iter().map(|finding| finding.reason).collect(),
            other => panic!("no check: {other:?}"),
        }
    }

    async fn offline(&self) -> OfflineDomain {
        OfflineDomain::open(&self.storage, &LUNS.map(|(path, _)| PathBuf::from(path)), false).await.unwrap()
    }
}

#[tokio::test]
async fn a_damaged_record_is_refused_reported_and_repaired() {
    let fixture = Fixture::new().await;
    let extent = fixture.allocation(fixture.add_raw_disk(1, &sparse_image()).await).extents().nth(2).unwrap();
    let (luns, hashed) = (fixture.luns().await, fixture.hash_base().await);
    let damages = [
        (record_of(&luns, extent), 1, Some(Reason::DomainCorrupt)),
        (record_of(&luns, extent), 0, Some(Reason::DomainCorrupt)),
        (volume_record(&luns, 0), 1, Some(Reason::DomainCorrupt)),
        (luns.mark(1).unwrap(), 1, Some(Reason::DomainCorrupt)),
        (luns.mark(1).unwrap(), 0, Some(Reason::PlacementMissing)),
        (luns.metadata(0).unwrap(), 1, None),
    ];
    for (area, byte, reason) in damages {
        area.write(&[byte; 4096]).unwrap();
        match reason {
            Some(reason) => assert_eq!(refusal(fixture.hash_base().await).code, reason),
            None => assert_eq!(fixture.hash_base().await, hashed),
        }
        assert_eq!(fixture.findings(1).await, [FindingReason::MetadataWrong]);
        assert_eq!(fixture.scan(None).await.placements[0].map.volumes, fixture.map(1).volumes);
        // A restore must not take the disk for garbage.
        assert!(fixture.is_published(1).await || reason == Some(Reason::PlacementMissing));
        done(fixture.project(1, "web-01", chain(1)).await);
        assert_eq!((fixture.findings(1).await, fixture.hash_base().await), (Vec::new(), hashed.clone()));
    }
    record_of(&luns, extent).write(b"damage").unwrap();
    assert_eq!(fixture.scan(None).await.damaged, [ExtentRange::one(extent)]);
    done(fixture.delete(1).await);
    let page = fixture.scan(None).await;
    assert!(page.placements.is_empty() && page.damaged.is_empty(), "{page:?}");
}

#[tokio::test]
async fn a_length_from_the_catalog_must_not_cut_an_image() {
    let fixture = Fixture::with_snapshot().await;
    volume_record(&fixture.luns().await, 1).write(b"damage").unwrap();
    let mut outdated = chain(2);
    outdated[1].file_bytes = 2 << 16;
    assert_eq!(refusal(fixture.project(2, "web-01", outdated).await).code, Reason::VolumeMissing);
    done(fixture.project(2, "web-01", chain(2)).await);
    assert_eq!(fixture.findings(2).await, []);
}

#[tokio::test]
async fn a_projection_changes_only_the_size_of_a_clones_base() {
    let fixture = Fixture::with_snapshot().await;
    let luns = fixture.luns().await;
    let text = || {
        let slot = luns.metadata(0).unwrap().read().unwrap();
        String::from_utf8(slot.iter().copied().take_while(|byte| *byte != 0).collect()).unwrap()
    };
    let (before, bytes, mut volumes) = (text(), base().virtual_size, chain(2));
    (volumes[0].role, volumes[0].virtual_bytes) = (VolumeRole::Shared, Some(2 * bytes));
    done(fixture.project(2, "clone", volumes).await);
    assert_ne!(text(), before);
    assert_eq!(text(), before.replace(&format!("CAP={bytes}"), &format!("CAP={}", 2 * bytes)));
}

#[tokio::test]
async fn a_wrong_map_changes_nothing_of_another_volume() {
    let fixture = Fixture::new().await;
    let taken = fixture.allocation(fixture.add_raw_disk(1, &sparse_image()).await).extents().nth(2).unwrap();
    let before = fixture.scan(None).await;
    fixture.grant(2, 1);
    fixture.tables.lock().unwrap().free.push(taken);
    // The first order gets the extent when it asks for more, and the second one has it from the start.
    for _ in 0..2 {
        let order = create_disk(&fixture.root(&[2]), 2, VolumeFormat::Raw, 2 << 20);
        assert_eq!(refusal(fixture.run(order).await).code, Reason::EvidenceMismatch);
    }
    refusal(fixture.project(2, "web-01", chain(1)).await);
    assert_eq!(
        fixture.findings(2).await,
        [FindingReason::MarkWrong, FindingReason::MarkWrong, FindingReason::VolumeMissing]
    );
    let after = fixture.scan(None).await;
    assert_eq!(after.placements[0], before.placements[0]);
    assert!(!after.placements[1].is_published && fixture.read(1).await == sparse_image());
    assert_eq!(refusal(fixture.delete(2).await).code, Reason::EvidenceMismatch);
    assert_eq!(fixture.scan(None).await.placements, after.placements);
    // A deletion that an operator has confirmed goes by its map, and even then the other disk loses nothing.
    let mut confirmed = crate::fixture::delete_order(&fixture.root(&[2]), 2);
    confirmed.erases_foreign_records = true;
    done(fixture.run(Order::DeletePlacement(confirmed)).await);
    assert!(matches!(fixture.project(1, "web-01", chain(1)).await, Outcome::Done(_)));
    assert!(fixture.read(1).await == sparse_image());
}

#[tokio::test]
async fn a_stray_record_beyond_the_length_only_stops_growth() {
    for (is_foreign, reason) in [(true, Reason::EvidenceMismatch), (false, Reason::DomainCorrupt)] {
        let fixture = Fixture::new().await;
        let own = fixture.allocation(fixture.add_raw_disk(1, &sparse_image()).await).runs[0].first;
        let other = fixture.allocation(fixture.add_raw_disk(2, b"other").await).runs[0].first;
        let (luns, hashed) = (fixture.luns().await, fixture.hash_base().await);
        let next = *fixture.tables.lock().unwrap().free.last().unwrap();
        let stray = if is_foreign { record_of(&luns, other).read().unwrap() } else { b"damage".to_vec() };
        record_of(&luns, next).write(&stray).unwrap();

        assert_eq!(refusal(fixture.run(fixture.resize(5 * MIB as u64)).await).code, reason);
        assert!(fixture.read(1).await == sparse_image());
        assert_eq!(fixture.resized(base().virtual_size).await, 5, "an extent with a record must not be freed");
        assert_eq!(fixture.findings(1).await, [FindingReason::MetadataWrong]);
        done(fixture.project(1, "web-01", chain(1)).await);
        assert_eq!((fixture.findings(1).await, fixture.hash_base().await), (Vec::new(), hashed));
        assert_eq!(fixture.resized(5 * MIB as u64).await, 5);

        record_of(&luns, own).write(&stray).unwrap();
        assert_eq!(refusal(fixture.hash_base().await).code, reason);
    }
}

#[tokio::test]
async fn the_records_of_an_unfinished_growth_are_cleared_by_a_writer() {
    let fixture = Fixture::new().await;
    fixture.add_raw_disk(1, &sparse_image()).await;
    let (mut context, measured) = (fixture.context(), base().virtual_size);
    context.cancel.set();
    let domain = BlockDomains::new(&fixture.storage, &mut context).open(&fixture.root(&[1])).await.unwrap();
    let file = domain.change_volume(placement_id(1), VOLUME).await.unwrap();
    file.extend_to(20 * MIB as u64).unwrap();
    assert!(file.sync().is_err());
    fixture.storage.crash();
    assert_eq!(fixture.resized(measured).await, 4);

    // This process dies before its sync.
    let file = fixture.open(1).await.change_volume(placement_id(1), VOLUME).await.unwrap();
    file.extend_to(20 * MIB as u64).unwrap();
    assert_eq!(fixture.resized(measured).await, 20, "a measurement writes nothing");
    assert_eq!(fixture.resized(5 * MIB as u64).await, 5);
    assert_eq!(fixture.scan(None).await.placements[0].map.volumes[0].allocation.extent_count(), 5);
}

#[tokio::test]
async fn readers_and_writers_notice_that_a_restored_cluster_has_taken_the_domain() {
    let fixture = Fixture::new().await;
    fixture.add_raw_disk(1, &sparse_image()).await;
    let reader = fixture.open(1).await.open_volume(placement_id(1), VOLUME).await.unwrap();
    let writer = fixture.open(1).await.change_volume(placement_id(1), VOLUME).await.unwrap();
    writer.write_at(b"appended", base().file_bytes).unwrap();
    let domain = DomainRoot { cluster: Uuid::from_u128(99), epoch: fixture.root.epoch + 1, ..fixture.root.clone() };
    let adopt = AdoptDomain { domain, from: vec![fixture.root.cluster], attempt: String::new() };
    done(fixture.run(Order::AdoptDomain(adopt)).await);

    let mut buffer = vec![0; 3 * MIB];
    let read_error = (0..90).find_map(|_| reader.read_at(&mut buffer, 0).err()).expect("an error within 270 MiB");
    for error in [read_error, writer.sync().unwrap_err(), writer.write_at(b"x", 0).unwrap_err()] {
        assert!(matches!(DomainError::wrapped_in(&error), Some(DomainError::OtherCluster { .. })), "{error:?}");
    }
}

#[tokio::test]
async fn a_scan_finds_the_maps_and_a_listing_the_chains() {
    let fixture = Fixture::with_snapshot().await;
    assert_eq!((fixture.findings(1).await, fixture.findings(2).await), (Vec::new(), Vec::new()));
    fixture.grant(3, 1);
    let (domain, unfinished) = (fixture.open(3).await, fixture.raw_placement(3));
    domain.begin(&unfinished).await.unwrap().create_volume(VOLUME).await.unwrap();

    let page = fixture.scan(None).await;
    let found: Vec<_> = page.placements.iter().map(|found| (found.map.clone(), found.is_published)).collect();
    let unmarked = PlacementMap { slot: None, ..fixture.map(3) };
    assert_eq!(found, [(fixture.map(1), true), (fixture.map(2), true), (unmarked, false)]);
    assert!(page.next_after.is_none() && page.placements.iter().all(|found| found.broken.is_empty()));
    assert_eq!(fixture.scan(Some(placement_id(2))).await.placements, page.placements[2..]);

    // The cluster leaves a shared allocation out of a deletion's map.
    fixture.set_map(1, &[]);
    done(fixture.delete(1).await);
    let order = InspectDomain {
        domain: fixture.root.clone(),
        after: String::new(),
        free_too: false,
        volumes: true,
        compare_catalog: false,
        requires_mount: false,
        survey: false,
        include_changed: false,
        from_pool: None,
    };
    let Done::Inspected(page) = done(fixture.run(Order::InspectDomain(order)).await) else { panic!("no listing") };
    let [temporary, snapshot] = &page.images[..] else { panic!("{page:?}") };
    assert_eq!((&temporary.name, &temporary.kind), (&unfinished.temporary_name(), &FoundKind::TemporaryName));
    let FoundKind::Placement { details, .. } = &snapshot.kind else { panic!("{snapshot:?}") };
    let metadata: Vec<_> = details.iter().map(|volume| volume.metadata.clone().unwrap()).collect();
    let places: Vec<_> = metadata.iter().map(|volume| (volume.role, volume.parent)).collect();
    assert_eq!(places, [(VolumeRole::Internal, None), (VolumeRole::Leaf, Some(VOLUME))]);
    assert_eq!((details[0].links, details[1].image_bytes), (1, base().virtual_size));

    // Without the runs in its slot, the base lacks a position.
    let (luns, shared) = (fixture.luns().await, fixture.map(2).volumes[0].allocation.clone());
    volume_record(&luns, 0).write(b"damage").unwrap();
    record_of(&luns, shared.runs[0].first).write(b"damage").unwrap();
    assert_eq!(fixture.scan(None).await.placements[0].broken, [shared.id]);
}

#[tokio::test]
async fn disks_are_recovered_without_a_cluster() {
    let fixture = Fixture::with_snapshot().await;
    let trashed = chain(2).into_iter().map(|spec| VolumeSpec { illegal: true, ..spec }).collect();
    done(fixture.project(2, "../a b\n", trashed).await);
    fixture.storage.mount(Path::new("/rescue")).unwrap();
    let target = fixture.storage.open_root(Path::new("/rescue")).await.unwrap();
    let read = async |directory: &str, name: &str| {
        content(&target.open(&EntryPath::parse(&format!("{directory}/{name}")).unwrap(), OpenHow::READ).await.unwrap())
    };
    let luns = fixture.luns().await;

    let domain = fixture.offline().await;
    let disks = domain.disks();
    let found: Vec<_> = disks.iter().map(|disk| (disk.name.as_str(), disk.is_illegal, disk.volumes.len())).collect();
    assert_eq!(found, [("../a b\n", true, 2), ("web-01", false, 1)]);
    domain.recover(&disks[0], &target).await.unwrap();
    let directory = format!("_a_b_-{}", placement_id(2));
    assert!(read(&directory, &VOLUME.to_string()).await == sparse_image());
    assert!(read(&directory, &LEAF.to_string()).await.starts_with(b"QFI"));
    let note = String::from_utf8(read(&directory, "disk.txt").await).unwrap();
    assert_eq!(note.lines().skip(1).collect::<Vec<_>>(), [&format!("leaf: {LEAF}"), "format: qcow2"]);
    assert!(matches!(domain.recover(&disks[0], &target).await, Err(RecoveryError::Exists(_))));

    // An extent without its owner record is copied, but nothing proves its data.
    record_of(&luns, fixture.map(1).volumes[0].allocation.runs[0].first).write(b"damage").unwrap();
    fixture.storage.mount(Path::new("/unproven")).unwrap();
    let other_target = fixture.storage.open_root(Path::new("/unproven")).await.unwrap();
    let domain = fixture.offline().await;
    let unproven = domain.recover(&domain.disks()[0], &other_target).await;
    assert!(matches!(unproven, Err(RecoveryError::Damaged { .. })), "{unproven:?}");
    let copy = EntryPath::parse(&format!("{directory}.partial/{VOLUME}")).unwrap();
    assert!(content(&other_target.open(&copy, OpenHow::READ).await.unwrap()) == sparse_image());

    volume_record(&luns, 0).write(b"damage").unwrap();
    let domain = fixture.offline().await;
    let damaged = domain.recover(&domain.disks()[1], &target).await;
    assert!(matches!(damaged, Err(RecoveryError::Damaged { .. })), "{damaged:?}");
    assert!(read(&format!("web-01-{}.partial", placement_id(1)), "disk.txt").await.ends_with(b"is damaged\n"));
}

#[tokio::test]
async fn a_missing_mark_is_not_rewritten_over_a_chain_from_before_a_commit() {
    let fixture = Fixture::with_snapshot().await;
    fixture.set_map(3, &[fixture.map(1).volumes[0].allocation.id]);
    let refused = refusal(fixture.project(3, "web-01", chain(1)).await);
    assert!(refused.hint.contains("sdm offline recover"), "{refused:?}");
    assert!(!fixture.is_published(3).await);
}
