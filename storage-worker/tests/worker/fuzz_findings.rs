//! Runs the fuzz targets on their seeds, and on the inputs that once violated their properties.

use std::sync::Arc;

use bytes::Bytes;
use sdm_host_io::lease::Sanlock;
use sdm_host_io::order::Done;
use sdm_host_io::order::InspectDomain;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_storage_worker::execute::run;
use sdm_storage_worker::process::Threads;
use sdm_storage_worker::process::frame;
use sdm_storage_worker::process::frame::FromChild;
use sdm_storage_worker::process::frame::ToChild;
use sdm_storage_worker::process::serve;

use crate::fixture;
use crate::fuzz_targets::TARGETS;
use crate::fuzz_targets::domain_files;
use crate::fuzz_targets::qcow2;
use crate::fuzz_targets::sanlock_replies;

#[test]
fn every_seed_is_accepted() {
    for target in TARGETS.iter().filter(|target| target.name != "qcow2" || fixture::has_qemu_img(target.name)) {
        target.assert_seeds_accepted();
    }
}

/// Eight such timeouts would overflow to zero.
#[test]
fn huge_times_from_sanlock_do_not_overflow() {
    assert!(!sanlock_replies::run(&sanlock_replies::script(1 << 61, 990)));
    assert!(sanlock_replies::run(&sanlock_replies::script(10, u64::MAX)));
}

/// QEMU refuses such an image too. A resize freed its bitmap directory, to which the header still referred.
#[test]
fn a_bitmaps_extension_without_bitmaps_is_refused() {
    if fixture::has_qemu_img("a_bitmaps_extension_without_bitmaps_is_refused") {
        let mut image = qcow2::seeds().remove(0);
        let extension = image.windows(4).position(|kind| kind == [0x23, 0x85, 0x28, 0x75]).expect("bitmaps");
        image[extension + 8..extension + 12].fill(0);
        assert!(!qcow2::run(&image));
    }
}

#[test]
fn a_rename_keeps_metadata_with_unusual_lines_readable() {
    let metadata = domain_files::seeds().remove(0);
    let other_id = b"SDUUID=00000000-0000-0000-0000-000000000001\n";
    for lines in [&b"PV1=a\nPV10=b\n"[..], b"_SHA_CKSUM2=a\n", b"ROLE=Regular\r\r\n"] {
        assert!(domain_files::run(&[&metadata, lines].concat()), "{}", lines.escape_ascii());
    }
    // The last line of a key counts, both when the file is read and when it is rewritten.
    assert!(!domain_files::run(&[&metadata[..], other_id].concat()));
    assert!(domain_files::run(&[&metadata[..1], other_id, &metadata[1..]].concat()));
}

#[tokio::test]
async fn the_largest_catalog_fits_a_frame_and_its_process_continues() {
    let catalog = vec![b' '; 1 << 20];
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = fixture::root(directory.path(), 1);
    fixture::done(run(Order::CreateDomain(fixture::create_domain(domain.clone())), OrderContext::silent()).await);
    std::fs::write(fixture::images(&domain).with_file_name("dom_md/.sdm-catalog"), &catalog).expect("written");
    // An inspection reads only a catalog that the domain's mark names.
    let path = fixture::images(&domain).with_file_name("dom_md/.sdm");
    let mut mark: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).expect("read")).expect("JSON");
    mark["catalog_blake3"] = blake3::hash(&catalog).to_hex().as_str().into();
    std::fs::write(&path, mark.to_string()).expect("written");
    let (mut ours, theirs) = tokio::io::duplex(1 << 16);
    tokio::spawn(serve(theirs, Arc::new(Threads::default()), Arc::new(Sanlock::default()), None));
    let mut outcome_of = async |id, order| {
        frame::write(
            &mut ours,
            &ToChild::Order { id, claim: None, offer: None, speed_limit: Default::default(), order: Box::new(order) },
            Bytes::new(),
        )
        .await
        .expect("sent");
        loop {
            let next = tokio::time::timeout(std::time::Duration::from_secs(60), frame::read(&mut ours));
            if let (FromChild::Ended { outcome, .. }, _) =
                next.await.expect("an answer").expect("read").expect("a frame")
            {
                return *outcome;
            }
        }
    };
    let inspect = InspectDomain {
        domain: domain.clone(),
        after: String::new(),
        free_too: true,
        volumes: true,
        compare_catalog: true,
        requires_mount: false,
        survey: false,
        include_changed: false,
        from_pool: None,
    };
    let outcome = outcome_of(1, Order::InspectDomain(inspect)).await;
    let Done::Inspected(page) = fixture::done(outcome) else { panic!("not an inspection") };
    assert_eq!(page.catalog.len(), catalog.len());
    fixture::done(outcome_of(2, Order::ProbeDomain(domain)).await);
}
