//! Tests in-place merges on a simulated storage: power failures, a lack of space, refusals and the number of writes.

use crate::ALONE;
use crate::chains::CHAINS;
use crate::chains::SIZE;
use crate::chains::execute;
use crate::chains::file_of;
use crate::chains::flattened;
use crate::chains::fresh;
use crate::chains::image;
use crate::chains::left_out;
use crate::chains::merge;
use crate::chains::new_domain;
use crate::chains::stage;
use crate::chains::volume;
use crate::fixture::done;
use crate::fixture::has_qemu_img;
use crate::fixture::noise;
use crate::fixture::placed;
use crate::fixture::placement;
use crate::fixture::placement_path;
use crate::fixture::qemu_img;
use crate::fixture::refusal;
use crate::fixture::text;
use crate::fixture::tool;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::Done;
use sdm_host_io::order::MergeInPlace;
use sdm_host_io::order::NewPlacement;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::check_layer;
use sdm_proto::location::DomainRoot;
use sdm_proto::order::LiveAction;
use sdm_proto::order::LiveChain;
use sdm_proto::order::LiveDisk;
use sdm_proto::order::LiveOrder;
use sdm_proto::reason::Reason;
use sdm_storage_worker::domain::Domain;
use sdm_storage_worker::domain::file::FileDomain;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use std::path::Path;
use uuid::Uuid;

/// Another process has the leaf of placement 1 open.
fn use_leaf(storage: &SimulatedStorage, domain: &DomainRoot) {
    let directory = format!("/srv/{}/images/{}", domain.domain, Uuid::from_u128(0xF000_0001));
    storage.use_image(&image(Path::new(&directory), 3)).expect("the leaf");
}

/// A chain with small clusters above, so that refcount blocks and their table have to grow.
fn small_clusters() -> Vec<(u128, Vec<u8>)> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let make = |number: u128, cluster: &str, backing: Option<u128>, commands: &[&str]| {
        let file = image(directory.path(), number);
        let over = backing.map(|parent| format!(",backing_file={},backing_fmt=qcow2", volume(parent)));
        let options = format!("cluster_size={cluster}{}", over.unwrap_or_default());
        qemu_img(&["create", "-q", "-u", "-f", "qcow2", "-o", &options, text(&file), &SIZE.to_string()]);
        let mut words = vec!["-f", "qcow2"];
        words.extend(commands.iter().flat_map(|command| ["-c", *command]));
        words.push(text(&file));
        tool("qemu-io", &words);
    };
    make(1, "64k", None, &["write -P 1 0 300k", "write -P 2 3M 64k"]);
    make(2, "4k", Some(1), &["write -P 3 100k 260k", "write -z 64k 8k", "write -c -P 4 1M 4k", "write -P 5 3900k 8k"]);
    make(3, "512", Some(2), &["write -P 6 90k 20k", "write -z 200k 1k", "write -P 7 2M 3k"]);
    let read = |number| (number, std::fs::read(image(directory.path(), number)).expect("read"));
    vec![read(1), read(2), read(3)]
}

fn sound_over(bytes: &[u8], parent: u128) -> bool {
    let name = volume(parent).to_string();
    check_layer(bytes, Backing::Named(&name), &CancelFlag::new()).is_ok()
}

#[tokio::test]
async fn power_cut_in_first_phase_preserves_content_and_resumes() {
    cut_power_while_copying_up(false).await;
}

#[tokio::test]
async fn power_cut_while_the_merged_layer_is_freed_preserves_content() {
    cut_power_while_copying_up(true).await;
}

async fn cut_power_while_copying_up(frees_merged: bool) {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_power_cut_at_any_call_of_the_first_half") {
        return;
    }
    let (files, layers) = (small_clusters(), CHAINS[0]);
    let (storage, domain) = stage(&files, layers).await;
    let whole = flattened(&storage, &domain, 1, layers, 8).await;
    assert!(whole.chunks(512).any(|sector| sector[0] == 4), "the compressed cluster shows");
    let order = || Order::MergeInPlace(MergeInPlace { frees_merged, ..merge(&domain, layers) });
    let before = storage.calls();
    done(run_on(&storage, order(), OrderContext::silent()).await);
    let calls = storage.calls() - before;
    assert!(calls > 60, "{calls}");
    assert_eq!(file_of(&storage, &domain, 1, 2).await != files[1].1, frees_merged);
    let table_moved = file_of(&storage, &domain, 1, 3).await[48..56] != files[2].1[48..56];
    assert!(table_moved, "the refcount table had to grow");
    let mut gone_on = 0;
    for call in 1..=calls {
        let torn = [None, Some(call * 7919)][usize::try_from(call % 2).expect("a bit")];
        let (storage, domain) = stage(&files, layers).await;
        storage.cut_power_at(call, torn);
        let outcome = run_on(&storage, order(), OrderContext::silent()).await;
        assert!(!matches!(outcome, Outcome::Done(_)), "call {call}");
        storage.crash();
        assert!(sound_over(&file_of(&storage, &domain, 1, 3).await, 2), "not sound after the cut at call {call}");
        assert!(flattened(&storage, &domain, 1, layers, 8).await == whole, "another content after call {call}");
        done(run_on(&storage, order(), OrderContext::silent()).await);
        gone_on += 1;
        let image = file_of(&storage, &domain, 1, 3).await;
        assert!(sound_over(&image, 2) && flattened(&storage, &domain, 1, layers, 9).await == whole, "call {call}");
    }
    assert!(gone_on > 40, "{gone_on}");
}

/// Power cuts must find a merge that links its clusters before they are durable.
#[cfg(debug_assertions)]
#[tokio::test]
async fn power_cuts_find_entries_that_are_written_before_their_data() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("power_cuts_find_entries_that_are_written_before_their_data") {
        return;
    }
    let (files, layers) = (small_clusters(), CHAINS[0]);
    assert!(sdm_proto::failpoint::arm("plant.entries-before-data=skip"));
    let mut is_found = false;
    for call in 1.. {
        let (storage, domain) = stage(&files, layers).await;
        let whole = flattened(&storage, &domain, 1, layers, 8).await;
        storage.cut_power_at(call, Some(call * 7919));
        let outcome = run_on(&storage, Order::MergeInPlace(merge(&domain, layers)), OrderContext::silent()).await;
        if matches!(outcome, Outcome::Done(_)) {
            break;
        }
        storage.crash();
        is_found = !sound_over(&file_of(&storage, &domain, 1, 3).await, 2)
            || flattened(&storage, &domain, 1, layers, 9).await != whole;
        if is_found {
            break;
        }
    }
    sdm_proto::failpoint::disarm("plant.entries-before-data");
    assert!(is_found);
}

#[tokio::test]
async fn power_cut_in_second_phase_leaves_old_or_new_chain() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_power_cut_at_any_call_of_the_second_half") {
        return;
    }
    let (files, layers) = (small_clusters(), CHAINS[0]);
    let (storage, domain) = stage(&files, layers).await;
    done(run_on(&storage, Order::MergeInPlace(merge(&domain, layers)), OrderContext::silent()).await);
    let whole = flattened(&storage, &domain, 1, layers, 8).await;
    let merged = vec![files[0].clone(), files[1].clone(), (3, file_of(&storage, &domain, 1, 3).await)];
    let before = storage.calls();
    placed(run_on(&storage, left_out(&domain, layers, SIZE), OrderContext::silent()).await);
    let calls = storage.calls() - before;
    let left = [layers[0], layers[2]];
    let (mut old, mut new) = (0, 0);
    for call in 1..=calls {
        for torn in [None, Some(call * 7919)] {
            let (storage, domain) = stage(&merged, layers).await;
            storage.cut_power_at(call, torn);
            let outcome = run_on(&storage, left_out(&domain, layers, SIZE), OrderContext::silent()).await;
            assert!(!matches!(outcome, Outcome::Done(_)), "call {call}");
            storage.crash();
            let leaf = file_of(&storage, &domain, 1, 3).await;
            let content = match (sound_over(&leaf, 2), sound_over(&leaf, 1)) {
                (true, false) => {
                    old += 1;
                    flattened(&storage, &domain, 1, layers, 8).await
                }
                (false, true) => {
                    new += 1;
                    flattened(&storage, &domain, 1, &left, 8).await
                }
                other => panic!("{other:?} after the cut at call {call}"),
            };
            assert!(content == whole, "another content after call {call}");
            placed(run_on(&storage, left_out(&domain, layers, SIZE), OrderContext::silent()).await);
            assert!(flattened(&storage, &domain, 2, &left, 9).await == whole, "call {call}");
        }
    }
    assert!(old > 0 && new > 0, "{old} over the old one, {new} over the new one");
}

#[tokio::test]
async fn full_storage_aborts_merge_and_preserves_content() {
    let _alone = ALONE.lock().await;
    let layers = CHAINS[3];
    let directory = tempfile::tempdir().expect("a temporary directory");
    if !has_qemu_img("a_full_storage_breaks_it_off") {
        return;
    }
    let domain = new_domain(&FileStorage, directory.path()).await;
    placed(execute(fresh(&domain, layers, SIZE)).await);
    let first = placement_path(&domain, 1);
    let data = directory.path().join("data");
    std::fs::write(&data, noise(1 << 20, 5)).expect("written");
    let command = format!("write -s {} 1M 1M", text(&data));
    tool("qemu-io", &["-f", "qcow2", "-c", &command, text(&image(&first, 2))]);
    let files: Vec<_> = [2, 3].map(|number| (number, std::fs::read(image(&first, number)).expect("read"))).into();
    let (storage, domain) = stage(&files, layers).await;
    let whole = flattened(&storage, &domain, 1, layers, 8).await;
    storage.fail("write", 2, 28);
    let refused = refusal(run_on(&storage, Order::MergeInPlace(merge(&domain, layers)), OrderContext::silent()).await);
    assert_eq!(refused.code, Reason::NoSpace, "{refused}");
    storage.heal();
    assert!(flattened(&storage, &domain, 1, layers, 9).await == whole);
    done(run_on(&storage, Order::MergeInPlace(merge(&domain, layers)), OrderContext::silent()).await);
    assert!(flattened(&storage, &domain, 1, layers, 10).await == whole);
}

#[tokio::test]
async fn insufficient_space_is_refused_before_writing() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("insufficient_space_is_refused_before_writing") {
        return;
    }
    let (files, layers) = (small_clusters(), CHAINS[0]);
    let (storage, domain) = stage(&files, layers).await;
    let driver = FileDomain::open(&storage, &domain).await.expect("the domain").driver().clone();
    let space = driver.space().await.expect("its space");
    let used = space.total_bytes - space.free_bytes;
    storage.set_capacity(used + (4 << 10));
    let before = file_of(&storage, &domain, 1, 3).await;
    let refused = refusal(run_on(&storage, Order::MergeInPlace(merge(&domain, layers)), OrderContext::silent()).await);
    assert_eq!(refused.code, Reason::NoSpace, "{refused}");
    let missing = refused.missing_bytes.expect("how much is missing");
    assert!(file_of(&storage, &domain, 1, 3).await == before, "it was written into");
    // Space is given in pages.
    storage.set_capacity(used + (8 << 10) + missing);
    done(run_on(&storage, Order::MergeInPlace(merge(&domain, layers)), OrderContext::silent()).await);
}

#[tokio::test]
async fn zero_clusters_are_batched() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("zero_clusters_are_batched") {
        return;
    }
    const LARGE: u64 = 40 << 20;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let make = |number: u128, backing: Option<u128>, command: &str| {
        let file = image(directory.path(), number);
        let over = backing.map(|parent| format!(",backing_file={},backing_fmt=qcow2", volume(parent)));
        let options = format!("cluster_size=512{}", over.unwrap_or_default());
        qemu_img(&["create", "-q", "-u", "-f", "qcow2", "-o", &options, text(&file), &LARGE.to_string()]);
        tool("qemu-io", &["-f", "qcow2", "-c", command, text(&file)]);
        (number, std::fs::read(file).expect("read"))
    };
    let files =
        [make(1, None, "write -P 1 0 64k"), make(2, Some(1), "write -z 0 40M"), make(3, Some(2), "write -P 2 0 1k")];
    let layers = CHAINS[0];
    let (storage, domain) = stage(&files, layers).await;
    let steps = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let counted = steps.clone();
    let progress = std::sync::Arc::new(move |_| _ = counted.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
    let context = OrderContext { progress, ..OrderContext::silent() };
    done(run_on(&storage, Order::MergeInPlace(merge(&domain, layers)), context).await);
    let steps = steps.load(std::sync::atomic::Ordering::Relaxed);
    assert!(steps >= 3, "81,918 entries of zeros in {steps} steps");
    assert!(sound_over(&file_of(&storage, &domain, 1, 3).await, 2));
}

#[tokio::test]
async fn second_phase_refusal_precedes_header_change_and_reports_it() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("what_refuses_the_second_half_comes_before_the_header_is_changed") {
        return;
    }
    let (files, layers) = (small_clusters(), CHAINS[0]);
    let (storage, domain) = stage(&files, layers).await;
    done(run_on(&storage, Order::MergeInPlace(merge(&domain, layers)), OrderContext::silent()).await);
    let leaf = file_of(&storage, &domain, 1, 3).await;
    use_leaf(&storage, &domain);
    let refused = refusal(run_on(&storage, left_out(&domain, layers, SIZE), OrderContext::silent()).await);
    assert_eq!(refused.code, Reason::NotRebased, "{refused}");
    assert!(refused.message.contains("VOLUME_IN_USE"), "{refused}");
    assert!(file_of(&storage, &domain, 1, 3).await == leaf, "the leaf keeps its backing file");
    let merged = vec![files[0].clone(), files[1].clone(), (3, leaf)];
    let (storage, domain) = stage(&merged, layers).await;
    let leaf = file_of(&storage, &domain, 1, 3).await;
    let whole = flattened(&storage, &domain, 1, layers, 8).await;
    let left = [layers[0], layers[2]];
    let driver = FileDomain::open(&storage, &domain).await.expect("the domain").driver().clone();
    let space = driver.space().await.expect("its space");
    // Links need no space, but their metadata files do.
    storage.set_capacity(space.total_bytes - space.free_bytes);
    let refused = refusal(run_on(&storage, left_out(&domain, layers, SIZE), OrderContext::silent()).await);
    assert_eq!(refused.code, Reason::NotRebased, "{refused}");
    assert!(refused.message.contains("NO_SPACE"), "{refused}");
    assert!(file_of(&storage, &domain, 1, 3).await == leaf);
    // Without links, everything is copied first. If that runs out of space, the header is unchanged too.
    storage.fail("link", 0, 18);
    storage.set_capacity(space.total_bytes - space.free_bytes + (64 << 10));
    let refused = refusal(run_on(&storage, left_out(&domain, layers, SIZE), OrderContext::silent()).await);
    assert_eq!(refused.code, Reason::NotRebased, "{refused}");
    assert!(refused.message.contains("NO_SPACE"), "{refused}");
    assert!(file_of(&storage, &domain, 1, 3).await == leaf);
    storage.set_capacity(space.total_bytes);
    placed(run_on(&storage, left_out(&domain, layers, SIZE), OrderContext::silent()).await);
    assert!(sound_over(&file_of(&storage, &domain, 2, 3).await, 1), "the copy has the new backing file");
    assert!(sound_over(&file_of(&storage, &domain, 1, 3).await, 2), "the source of a copy is left as it is");
    assert!(flattened(&storage, &domain, 2, &left, 10).await == whole);
    assert!(flattened(&storage, &domain, 1, layers, 11).await == whole);
}

#[tokio::test]
async fn refusal_after_header_change_does_not_report_unchanged() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_refusal_after_the_header_was_changed") {
        return;
    }
    let (files, layers) = (small_clusters(), CHAINS[0]);
    let (storage, domain) = stage(&files, layers).await;
    done(run_on(&storage, Order::MergeInPlace(merge(&domain, layers)), OrderContext::silent()).await);
    placed(run_on(&storage, left_out(&domain, layers, SIZE), OrderContext::silent()).await);
    // The report was lost, and the next attempt finds the leaf open in another process.
    use_leaf(&storage, &domain);
    let Order::BuildChain(mut again) = left_out(&domain, layers, SIZE) else { panic!("a chain") };
    again.placement =
        NewPlacement { volumes: again.placement.volumes, ..placement(&domain, 3, VolumeFormat::Raw, None) };
    let refused = refusal(run_on(&storage, Order::BuildChain(again), OrderContext::silent()).await);
    assert_eq!(refused.code, Reason::VolumeInUse, "{refused}");
}

#[tokio::test]
async fn size_reported_after_an_interrupted_live_commit_survives_a_power_cut() {
    let _alone = ALONE.lock().await;
    let (storage, domain) = stage(&[], CHAINS[2]).await;
    let placement = Uuid::from_u128(0xF000_0001);
    let opened = FileDomain::open(&storage, &domain).await.unwrap();
    opened.change_volume(placement, volume(2)).await.unwrap().extend_to(2 * SIZE).unwrap();

    let layer = |number, qcow2| StableVolume {
        domain: domain.domain,
        disk: Uuid::nil(),
        volume: volume(number),
        qcow2,
        block: false,
    };
    let old = LiveChain { domain: domain.clone(), placement, layers: vec![layer(2, false), layer(3, true)] };
    let new = Some(LiveChain { layers: vec![layer(2, false)], ..old.clone() });
    let order = LiveOrder {
        action: LiveAction::Commit,
        disks: vec![LiveDisk { disk: Uuid::nil(), old, new, read_only: false, preallocated: false, leased: false }],
        volume: Some(volume(2)),
        run_ended: true,
        repeated: true,
        ..Default::default()
    };
    let outcome = run_on(&storage, Order::Live(order), OrderContext::silent()).await;
    let Outcome::Done(Done::Live(report)) = outcome else { panic!("{outcome:?}") };
    assert_eq!(report.volumes[0].virtual_bytes, 2 * SIZE);
    storage.crash();
    assert_eq!(file_of(&storage, &domain, 1, 2).await.len() as u64, 2 * SIZE);
}
