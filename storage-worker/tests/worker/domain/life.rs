//! Tests renaming, detaching, attaching, inspecting, checking and formatting a domain.

use std::path::Path;

use crate::fixture::CLUSTER;
use crate::fixture::POOL;
use crate::fixture::VOLUME;
use crate::fixture::create_domain;
use crate::fixture::done;
use crate::fixture::images;
use crate::fixture::placed;
use crate::fixture::placement;
use crate::fixture::refusal;
use crate::fixture::root;
use sdm_host_io::order::AttachDomain;
use sdm_host_io::order::CheckPlacements;
use sdm_host_io::order::CreateDisk;
use sdm_host_io::order::DeletePlacement;
use sdm_host_io::order::DetachDomain;
use sdm_host_io::order::DomainState;
use sdm_host_io::order::Done;
use sdm_host_io::order::ExpectedPlacement;
use sdm_host_io::order::Finding;
use sdm_host_io::order::FindingReason;
use sdm_host_io::order::FormatDomain;
use sdm_host_io::order::FoundKind;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::InspectionPage;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::RenameDomain;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::ids::ClusterId;
use sdm_proto::location::DomainRoot;
use sdm_proto::reason::Reason;
use sdm_proto::token::Token;
use sdm_storage_worker::domain::file::DomainMetadata;
use sdm_storage_worker::execute::run;
use uuid::Uuid;

const MIB: u64 = 1 << 20;

/// The catalog that a detach writes.
const CATALOG: &str = "{\"disks\":1}";

async fn execute(order: Order) -> Outcome {
    run(order, OrderContext::silent()).await
}

/// A disk whose placement derives its name, as the cluster's do.
fn derived(domain: &DomainRoot, index: u64) -> NewPlacement {
    let token = Token { epoch: 1, index, ordinal: 0 };
    let mut order = placement(domain, 1, VolumeFormat::Qcow2, Some(MIB));
    order.placement = token.placement(ClusterId::from_uuid(CLUSTER)).uuid();
    order.token = token.to_string();
    order.disk = Some(Uuid::from_u128(0xD15C));
    order.disk_description = "of the shop".to_owned();
    order
}

async fn domain_with_disk(path: &Path) -> (DomainRoot, NewPlacement) {
    let domain = root(path, 1);
    done(execute(Order::CreateDomain(create_domain(domain.clone()))).await);
    let disk = derived(&domain, 50);
    placed(execute(Order::CreateDisk(CreateDisk { placement: disk.clone(), seed: None })).await);
    (domain, disk)
}

fn metadata(domain: &DomainRoot) -> DomainMetadata {
    let path = domain.path().join(domain.domain.to_string()).join("dom_md/metadata");
    DomainMetadata::decode(&std::fs::read_to_string(path).expect("metadata")).expect("its checksum is right")
}

fn rename(domain: &DomainRoot) -> Order {
    Order::RenameDomain(RenameDomain {
        domain: domain.clone(),
        description: "slow".to_owned(),
        attempt: "1-9-0".to_owned(),
        ovirt_checksum: true,
    })
}

fn detach(domain: &DomainRoot) -> Order {
    Order::DetachDomain(DetachDomain {
        domain: domain.clone(),
        catalog: CATALOG.to_owned(),
        attempt: "1-9-0".to_owned(),
    })
}

fn attach(domain: &DomainRoot, token: &str) -> Order {
    Order::AttachDomain(AttachDomain {
        domain: domain.clone(),
        token: token.to_owned(),
        description: "again".to_owned(),
        foreign: false,
        holds_lease: false,
        from_pool: None,
        catalog_blake3: blake3::hash(CATALOG.as_bytes()).to_hex().to_string(),
        ovirt_checksum: true,
    })
}

async fn inspect(domain: &DomainRoot) -> InspectionPage {
    let order = InspectDomain {
        domain: domain.clone(),
        after: String::new(),
        free_too: true,
        volumes: true,
        compare_catalog: false,
        requires_mount: false,
        survey: false,
        include_changed: false,
        from_pool: None,
    };
    match done(execute(Order::InspectDomain(order)).await) {
        Done::Inspected(page) => page,
        other => panic!("not inspected: {other:?}"),
    }
}

#[tokio::test]
async fn a_domain_is_renamed_detached_and_attached_by_another_pool_with_its_disks() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (domain, disk) = domain_with_disk(directory.path()).await;
    for _ in 0..2 {
        assert_eq!(done(execute(rename(&domain)).await), Done::DomainChanged);
        assert_eq!((metadata(&domain).description.as_str(), metadata(&domain).pool), ("slow", Some(POOL)));
    }
    assert_eq!(refusal(execute(attach(&root(directory.path(), 2), "1-9-0")).await).code, Reason::DomainMissing);
    let other = DomainRoot { pool: Uuid::from_u128(0x77), cluster: Uuid::from_u128(0x78), epoch: 4, ..domain.clone() };
    assert_eq!(refusal(execute(attach(&other, "4-9-0")).await).code, Reason::DomainTaken);
    assert_eq!(refusal(execute(detach(&other)).await).code, Reason::OtherPoolsDomain);
    for _ in 0..2 {
        assert_eq!(done(execute(detach(&domain)).await), Done::DomainChanged);
        assert_eq!(metadata(&domain).pool, None);
    }
    assert_eq!(refusal(execute(rename(&domain)).await).code, Reason::DomainReleased);
    let page = inspect(&other).await;
    assert_eq!(
        (page.state, page.catalog.as_str(), page.description.as_str()),
        (DomainState::Released, CATALOG, "slow")
    );
    for _ in 0..2 {
        assert_eq!(done(execute(attach(&other, "4-9-0")).await), Done::DomainChanged);
        assert_eq!((metadata(&domain).pool, metadata(&domain).description.as_str()), (Some(other.pool), "again"));
    }
    // The new pool recognizes the former pool's placements.
    let page = inspect(&other).await;
    assert_eq!((page.state, page.cluster, page.epoch), (DomainState::Ours, other.cluster, 4));
    let FoundKind::Placement { disk: id, epoch: 1, details, .. } = &page.images[0].kind else { panic!("{page:?}") };
    assert_eq!(*id, disk.disk);
    let found = details[0].metadata.as_ref().expect("its .meta");
    assert_eq!((found.disk_name.as_str(), found.disk_description.as_str()), ("web-01", "of the shop"));
    assert_eq!((details[0].links, found.virtual_bytes), (1, MIB));
    // The former pool is refused.
    assert_eq!(refusal(execute(rename(&domain)).await).code, Reason::OtherPoolsDomain);
    assert_eq!(refusal(execute(attach(&domain, "1-10-0")).await).code, Reason::DomainTaken);
}

#[tokio::test]
async fn interrupted_detach_or_attach_is_finished_by_a_retry() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (domain, _) = domain_with_disk(directory.path()).await;
    let text = domain.path().join(domain.domain.to_string()).join("dom_md/metadata");
    let attached = std::fs::read(&text).expect("metadata");
    done(execute(detach(&domain)).await);
    let detached = std::fs::read(&text).expect("metadata");
    // The mark was written, the metadata not yet.
    std::fs::write(&text, &attached).expect("written");
    done(execute(detach(&domain)).await);
    assert_eq!(std::fs::read(&text).expect("metadata"), detached);
    done(execute(attach(&domain, "1-60-0")).await);
    std::fs::write(&text, &detached).expect("written");
    // Another attempt of the same step, with a token of its own.
    done(execute(attach(&domain, "1-61-0")).await);
    assert_eq!(metadata(&domain).pool, Some(POOL));
    done(execute(rename(&domain)).await);
}

fn mark(domain: &DomainRoot) -> String {
    let path = domain.path().join(domain.domain.to_string()).join("dom_md/.sdm");
    std::fs::read_to_string(path).expect("its mark")
}

#[tokio::test]
async fn attach_with_stale_catalog_is_refused_and_writes_nothing() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (domain, _) = domain_with_disk(directory.path()).await;
    done(execute(detach(&domain)).await);
    // This attach reads the domain, and then pauses while another attach and detach complete.
    let stale = attach(&domain, "1-60-0");
    done(execute(attach(&domain, "1-61-0")).await);
    let again = |text: &str| {
        Order::DetachDomain(DetachDomain {
            domain: domain.clone(),
            catalog: text.to_owned(),
            attempt: "1-9-0".to_owned(),
        })
    };
    done(execute(again("{\"disks\":2}")).await);
    let before = (mark(&domain), metadata(&domain));
    assert_eq!(refusal(execute(stale.clone()).await).code, Reason::CatalogChanged);
    assert_eq!((mark(&domain), metadata(&domain)), before);
    // Another attach, which read the second catalog, has partly completed.
    let Order::AttachDomain(order) = stale.clone() else { unreachable!() };
    let fresh = blake3::hash(b"{\"disks\":2}").to_hex().to_string();
    done(execute(Order::AttachDomain(AttachDomain { catalog_blake3: fresh, ..order })).await);
    let before = (mark(&domain), metadata(&domain));
    assert_eq!(refusal(execute(stale).await).code, Reason::CatalogChanged);
    assert_eq!((mark(&domain), metadata(&domain)), before);
}

#[tokio::test]
async fn partial_detach_is_finished_by_another_with_its_own_catalog() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (domain, _) = domain_with_disk(directory.path()).await;
    done(execute(detach(&domain)).await);
    let later = Order::DetachDomain(DetachDomain {
        domain: domain.clone(),
        catalog: "{\"disks\":3}".to_owned(),
        attempt: "1-9-0".to_owned(),
    });
    done(execute(later).await);
    let page = inspect(&domain).await;
    assert_eq!((page.state, page.catalog.as_str()), (DomainState::Released, "{\"disks\":3}"));
    assert_eq!(refusal(execute(attach(&domain, "1-60-0")).await).code, Reason::CatalogChanged);
    // Another cluster of the pool is refused.
    let other = DomainRoot { cluster: Uuid::from_u128(0x99), ..domain.clone() };
    assert_eq!(refusal(execute(detach(&other)).await).code, Reason::DomainReleased);
}

#[tokio::test]
async fn unowned_foreign_domain_is_attached_only_on_request() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (domain, _) = domain_with_disk(directory.path()).await;
    done(execute(detach(&domain)).await);
    std::fs::remove_file(domain.path().join(domain.domain.to_string()).join("dom_md/.sdm")).expect("no mark");
    assert_eq!(inspect(&domain).await.state, DomainState::Free);
    assert_eq!(refusal(execute(attach(&domain, "1-60-0")).await).code, Reason::ForeignDomain);
    let Order::AttachDomain(order) = attach(&domain, "1-60-0") else { unreachable!() };
    done(execute(Order::AttachDomain(AttachDomain { foreign: true, catalog_blake3: String::new(), ..order })).await);
    assert_eq!(inspect(&domain).await.state, DomainState::Ours);
}

#[tokio::test]
async fn format_deletes_the_domain_but_nothing_published() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (domain, disk) = domain_with_disk(directory.path()).await;
    let format = |unknown_names_too| format(&domain, unknown_names_too, false);
    let strange = images(&domain).join(Uuid::from_u128(5).to_string());
    std::fs::create_dir(&strange).expect("somebody's directory");
    std::fs::write(strange.join("notes"), "mine").expect("somebody's file");
    let refused = refusal(execute(format(false)).await);
    assert_eq!(refused.code, Reason::UnexpectedEntry);
    assert!(refused.message.contains(&Uuid::from_u128(5).to_string()), "{refused}");
    assert!(strange.join("notes").exists());
    std::fs::remove_dir_all(&strange).expect("moved away");
    // The placement has a valid mark, but the empty catalog does not know it.
    let refused = refusal(execute(format(false)).await);
    assert!(refused.message.contains(&disk.placement.to_string()), "{refused}");
    assert!(images(&domain).join(disk.placement.to_string()).exists());
    // An interrupted run's directory goes too, and a link in it is not followed.
    let outside = directory.path().join("outside");
    std::fs::write(&outside, "keep").expect("written");
    let aside = directory.path().join(".sdm-1-70-0");
    std::fs::create_dir_all(aside.join("images/x")).expect("a rest");
    std::os::unix::fs::symlink(&outside, aside.join("images/x/link")).expect("a link");
    match done(execute(format(true)).await) {
        Done::Deleted(report) => assert!(report.files > 8, "{report:?}"),
        other => panic!("{other:?}"),
    }
    assert!(!domain.path().join(domain.domain.to_string()).exists() && outside.exists());
    assert_eq!(std::fs::read_dir(&aside).expect("the proof that it was there").count(), 0);
    assert!(matches!(done(execute(format(false)).await), Done::Deleted(_)), "done already is done");
}

fn format(domain: &DomainRoot, unknown_names_too: bool, emptied: bool) -> Order {
    let (domain, temporary_name) = (domain.clone(), ".sdm-1-70-0".to_owned());
    Order::FormatDomain(FormatDomain { domain, temporary_name, unknown_names_too, emptied })
}

/// The storage may be unmounted or replaced, so an empty directory proves nothing.
#[tokio::test]
async fn missing_domain_is_not_reported_deleted() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (domain, disk) = domain_with_disk(directory.path()).await;
    let own = directory.path().join(domain.domain.to_string());
    let hidden = tempfile::tempdir().expect("where it is mounted in truth");
    let elsewhere = hidden.path().join("there");
    std::fs::rename(&own, &elsewhere).expect("not mounted any more");
    let delete = Order::DeletePlacement(DeletePlacement {
        volumes: Vec::new(),
        live_volumes: Vec::new(),
        erases_foreign_records: false,
        transaction: None,
        domain: domain.clone(),
        temporary_name: disk.temporary_name(),
        placement: Some(disk.placement),
        token: disk.token.clone(),
        deletion_name: ".sdm-1-71-0".to_owned(),
    });
    for order in [delete.clone(), format(&domain, false, false)] {
        let refused = refusal(execute(order).await);
        assert_eq!(refused.code, Reason::DomainMissing, "{refused}");
        assert!(refused.message.contains(&domain.domain.to_string()), "{refused}");
    }
    // An empty directory of its name is no domain either.
    std::fs::create_dir_all(own.join("images")).expect("a mount point");
    for order in [delete.clone(), format(&domain, false, false)] {
        assert_eq!(refusal(execute(order).await).code, Reason::DomainMissing);
    }
    let required = format(&crate::fixture::mounted(domain.clone()), false, false);
    assert_eq!(refusal(execute(required).await).code, Reason::NotAMountPoint);
    std::fs::remove_dir_all(&own).expect("a mount point");
    std::fs::rename(&elsewhere, &own).expect("mounted again");
    assert!(matches!(done(execute(delete.clone()).await), Done::Deleted(_)));
    assert!(matches!(done(execute(delete).await), Done::Deleted(_)), "a proven domain without it: gone already");
    for emptied in [false, false, true, true] {
        assert!(matches!(done(execute(format(&domain, false, emptied)).await), Done::Deleted(_)));
        assert_eq!(directory.path().join(".sdm-1-70-0").exists(), !emptied);
    }
    assert_eq!(refusal(execute(format(&domain, false, false)).await).code, Reason::DomainMissing);
}

#[tokio::test]
async fn check_finds_differences_from_the_catalog() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (domain, disk) = domain_with_disk(directory.path()).await;
    let expected = ExpectedPlacement {
        placement: disk.placement,
        token: String::new(),
        disk_name: disk.disk_name.clone(),
        volumes: disk.volumes.clone(),
    };
    let check = async |expected: &ExpectedPlacement, hashes| -> Vec<FindingReason> {
        let order = CheckPlacements {
            domain: domain.clone(),
            placements: vec![expected.clone()],
            hashes,
            writers: false,
            ownership: false,
        };
        match done(execute(Order::CheckPlacements(order)).await) {
            Done::Checked(report) => report.findings.iter().map(|Finding { reason, .. }| *reason).collect(),
            other => panic!("{other:?}"),
        }
    };
    assert!(check(&expected, true).await.is_empty());
    let missing = ExpectedPlacement { placement: Uuid::from_u128(3), ..expected.clone() };
    assert_eq!(check(&missing, false).await, [FindingReason::PlacementMissing]);
    let mut larger = expected.clone();
    larger.volumes[0].virtual_bytes = Some(2 * MIB);
    assert_eq!(check(&larger, false).await, [FindingReason::SizeWrong, FindingReason::MetadataWrong]);
    let mut hashed = expected.clone();
    hashed.volumes[0].verification.recorded = blake3::hash(b"other").into();
    assert_eq!(check(&hashed, true).await, [FindingReason::HashWrong]);
    let place = images(&domain).join(disk.placement.to_string());
    std::fs::remove_file(place.join(format!("{VOLUME}.meta"))).expect("gone");
    std::fs::write(place.join("notes"), "x").expect("written");
    assert_eq!(check(&expected, false).await, [FindingReason::UnknownName, FindingReason::MetadataWrong]);
    // The dirty bit: QEMU was cut off, and repairs the image when it opens it.
    let mut image = std::fs::read(place.join(VOLUME.to_string())).expect("the image");
    image[79] |= 1;
    std::fs::write(place.join(VOLUME.to_string()), image).expect("as if not closed");
    let found = check(&expected, false).await;
    assert!(found.contains(&FindingReason::NotClosed) && !found.contains(&FindingReason::FormatWrong), "{found:?}");
    std::fs::write(place.join(VOLUME.to_string()), vec![0; 4096]).expect("spoilt");
    assert!(check(&expected, false).await.contains(&FindingReason::FormatWrong));
    std::fs::remove_file(place.join(VOLUME.to_string())).expect("gone");
    assert!(check(&expected, false).await.contains(&FindingReason::VolumeMissing));
}
