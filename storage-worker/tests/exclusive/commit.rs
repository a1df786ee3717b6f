//! Tests commits of a layer into its parent, with QEMU's tools as the reference. Volume 2 is the parent, and 3 the layer.

use crate::ALONE;
use crate::chains::CHAINS;
use crate::chains::Layer;
use crate::chains::QCOW2;
use crate::chains::SIZE;
use crate::chains::execute;
use crate::chains::file_of;
use crate::chains::flattened;
use crate::chains::fresh;
use crate::chains::image;
use crate::chains::new_domain;
use crate::chains::stage;
use crate::chains::volume;
use crate::fixture::done;
use crate::fixture::has_qemu_img;
use crate::fixture::placed;
use crate::fixture::placement_path;
use crate::fixture::qemu_img;
use crate::fixture::refusal;
use crate::fixture::text;
use crate::fixture::tool;
use crate::merge::Random;
use crate::merge::scribble;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::CatalogVolume;
use sdm_host_io::order::CommitAction;
use sdm_host_io::order::CommitLayer;
use sdm_host_io::order::Done;
use sdm_host_io::order::LocalPlacement;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::volume::qcow2::Backing;
use sdm_host_io::volume::qcow2::check_layer;
use sdm_proto::location::DomainRoot;
use sdm_proto::reason::Reason;
use sdm_storage_worker::execute::run_on;
use sdm_test_worker::SimulatedStorage;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use uuid::Uuid;

const RAW_BASE: &[Layer] = CHAINS[2];
const QCOW2_BASE: &[Layer] = CHAINS[3];
const WITH_LAYER_ABOVE: &[Layer] = &[(2, QCOW2), (3, QCOW2), (4, QCOW2)];

fn order(domain: &DomainRoot, layers: &[Layer], action: CommitAction) -> CommitLayer {
    let mut volumes = Vec::new();
    let mut parent = None;
    for &(number, format) in layers {
        if number >= 2 {
            volumes.push(CatalogVolume { volume: volume(number), format, parent, ..Default::default() });
        }
        parent = Some(volume(number));
    }
    let at =
        LocalPlacement { domain: domain.clone(), placement: Uuid::from_u128(0xF000_0001), token: "1-1-0".to_owned() };
    CommitLayer { at, volumes, action, attempt: "1-9-0".to_owned() }
}

/// A placement of real files.
struct Files {
    directory: tempfile::TempDir,
    domain: DomainRoot,
    layers: &'static [Layer],
}

impl Files {
    async fn new(layers: &'static [Layer]) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let domain = new_domain(&FileStorage, directory.path()).await;
        placed(execute(fresh(&domain, layers, SIZE)).await);
        Self { directory, domain, layers }
    }

    /// The layer has data and zeros over each kind of cluster: data, zeros with and without a place, and none.
    async fn mixed(layers: &'static [Layer]) -> Self {
        let files = Self::new(layers).await;
        if layers[0].0 == 1 {
            files.write(1, &["write -P 1 0 640k", "write -P 1 1M 640k"]);
        }
        files.write(2, &["write -P 2 0 192k", "write -z 128k 128k", "write -P 3 1M 192k", "write -z 1152k 128k"]);
        files.write(3, &["write -P 4 64k 256k", "write -z 1088k 256k", "write -P 0 512k 64k", "write -P 5 4095k 1k"]);
        files
    }

    fn path(&self, number: u128) -> PathBuf {
        image(&placement_path(&self.domain, 1), number)
    }

    fn format(&self, number: u128) -> &'static str {
        if self.layers.contains(&(number, VolumeFormat::Raw)) { "raw" } else { "qcow2" }
    }

    /// Replaces a qcow2 volume by an empty one that QEMU makes.
    fn recreate(&self, number: u128, options: &str, bytes: u64) {
        let mut options = options.to_owned();
        if number > self.layers[0].0 {
            options += &format!(",backing_file={},backing_fmt={}", volume(number - 1), self.format(number - 1));
        }
        qemu_img(&["create", "-q", "-u", "-f", "qcow2", "-o", &options, text(&self.path(number)), &bytes.to_string()]);
    }

    fn write(&self, number: u128, commands: &[&str]) {
        let path = self.path(number);
        let mut words = vec!["-f", self.format(number), text(&path)];
        words.extend(commands.iter().flat_map(|command| ["-c", command]));
        tool("qemu-io", &words);
    }

    /// What QEMU reads through a volume.
    fn content(&self, number: u128) -> Vec<u8> {
        let raw = self.directory.path().join("content");
        qemu_img(&["convert", "-f", self.format(number), "-O", "raw", text(&self.path(number)), text(&raw)]);
        std::fs::read(raw).expect("the content")
    }

    fn bytes(&self) -> Vec<(u128, Vec<u8>)> {
        self.layers.iter().map(|(number, _)| (*number, std::fs::read(self.path(*number)).expect("a volume"))).collect()
    }

    fn order(&self, action: CommitAction) -> CommitLayer {
        order(&self.domain, self.layers, action)
    }

    async fn commit_and_compare(&self) {
        let expected = self.content(3);
        let before = self.bytes();
        done(execute(Order::CommitLayer(self.order(CommitAction::Check))).await);
        assert!(self.bytes() == before, "the check has written");
        done(execute(Order::CommitLayer(self.order(CommitAction::Write))).await);
        assert!(self.content(2) == expected, "{:?}", self.layers);
        if self.format(2) == "qcow2" {
            qemu_img(&["check", "-q", text(&self.path(2))]);
        }
    }

    async fn assert_refused(&self, reason: Reason) {
        let before = self.bytes();
        for action in [CommitAction::Check, CommitAction::Write] {
            let refused = refusal(execute(Order::CommitLayer(self.order(action))).await);
            assert_eq!(refused.code, reason, "{refused}");
        }
        assert!(self.bytes() == before, "a refused commit has written");
    }
}

async fn write_on(storage: &SimulatedStorage, domain: &DomainRoot, layers: &[Layer]) -> Outcome {
    run_on(storage, Order::CommitLayer(order(domain, layers, CommitAction::Write)), OrderContext::silent()).await
}

#[tokio::test]
async fn the_parent_reads_as_the_layer_did() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("the_parent_reads_as_the_layer_did") {
        return;
    }
    let mut random = Random(1);
    for layers in CHAINS {
        let files = Files::mixed(layers).await;
        files.commit_and_compare().await;
        for (lower, upper) in [("512", "4k"), ("2k", "64k,extended_l2=on"), ("64k", "64k")] {
            let mut bytes = SIZE;
            if files.format(2) == "qcow2" {
                // The disk ends inside a cluster.
                bytes += 512;
                files.recreate(2, &format!("cluster_size={lower}"), bytes);
            }
            for _ in 0..2 {
                files.recreate(3, &format!("cluster_size={upper}"), bytes);
                scribble(&files.path(3), QCOW2, bytes, 64 << 10, &mut random);
                files.write(3, &[&format!("write -P 9 {} 512", bytes - 512)]);
                files.commit_and_compare().await;
            }
        }
    }
}

#[tokio::test]
async fn a_power_cut_at_any_call_keeps_the_content_and_the_commit_can_be_repeated() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_power_cut_at_any_call_of_a_commit") {
        return;
    }
    for layers in [CHAINS[0], RAW_BASE] {
        let files = Files::mixed(layers).await;
        let expected = files.content(3);
        let bytes = files.bytes();
        let without_upper = &layers[..layers.len() - 1];
        let (storage, domain) = stage(&bytes, layers).await;
        let before = storage.calls();
        done(write_on(&storage, &domain, layers).await);
        for call in 1..=storage.calls() - before {
            for torn in [None, Some(call * 7919)] {
                let (storage, domain) = stage(&bytes, layers).await;
                storage.cut_power_at(call, torn);
                assert!(!matches!(write_on(&storage, &domain, layers).await, Outcome::Done(_)), "call {call}");
                storage.crash();
                if layers != RAW_BASE {
                    let lower = file_of(&storage, &domain, 1, 2).await;
                    check_layer(&lower[..], Backing::Named(&volume(1).to_string()), &CancelFlag::new()).expect("valid");
                }
                assert!(flattened(&storage, &domain, 1, layers, 8).await == expected, "call {call}");
                done(write_on(&storage, &domain, layers).await);
                storage.crash();
                assert!(flattened(&storage, &domain, 1, without_upper, 9).await == expected, "call {call}");
            }
        }
    }
}

/// The layer fills two batches, so one sync runs behind the writes.
#[tokio::test]
async fn no_failed_sync_is_overlooked_in_a_commit_that_only_overwrites() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("no_failed_sync_is_overlooked_in_a_commit_that_only_overwrites") {
        return;
    }
    let files = Files::new(QCOW2_BASE).await;
    for number in [2, 3] {
        files.recreate(number, "cluster_size=64k", 34 << 20);
        files.write(number, &[&format!("write -P {number} 0 34M")]);
    }
    let bytes = files.bytes();
    for number in 1.. {
        let (storage, domain) = stage(&bytes, QCOW2_BASE).await;
        storage.lose_at_sync(number);
        let outcome = write_on(&storage, &domain, QCOW2_BASE).await;
        if !storage.has_lost() {
            done(outcome);
            break;
        }
        assert!(matches!(outcome, Outcome::Failed(_)), "sync {number}: {outcome:?}");
    }
}

#[tokio::test]
async fn a_write_that_the_storage_drops_fails_the_commit() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_write_that_the_storage_drops_fails_the_commit") {
        return;
    }
    let files = Files::mixed(RAW_BASE).await;
    let path = files.path(2);
    let old = std::fs::read(&path).expect("the base");
    // The commit reports progress between its last write and its first read. Reads overlap the later reports, so the
    // file is not truncated.
    let base = std::fs::File::options().write(true).open(&path).expect("the base");
    let progress = std::sync::Arc::new(move |_| base.write_all_at(&old, 0).expect("the old base"));
    let context = OrderContext { progress, ..OrderContext::silent() };
    let outcome = run_on(&FileStorage, Order::CommitLayer(files.order(CommitAction::Write)), context).await;
    assert_eq!(refusal(outcome).code, Reason::HashMismatch);
}

#[tokio::test]
async fn a_commit_that_does_not_fit_is_refused_by_the_check() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_commit_that_does_not_fit_is_refused_by_the_check") {
        return;
    }
    let (storage, domain) = stage(&Files::mixed(QCOW2_BASE).await.bytes(), QCOW2_BASE).await;
    storage.set_capacity(4096);
    let check = Order::CommitLayer(order(&domain, QCOW2_BASE, CommitAction::Check));
    assert_eq!(refusal(run_on(&storage, check, OrderContext::silent()).await).code, Reason::NoSpace);
}

#[tokio::test]
async fn trimmed_ranges_are_freed_unless_the_parent_is_preallocated() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("trimmed_ranges_are_freed_unless_the_parent_is_preallocated") {
        return;
    }
    for layers in [RAW_BASE, QCOW2_BASE] {
        for preallocated in [false, true] {
            let files = Files::new(layers).await;
            files.write(2, &["write -P 1 0 4M"]);
            files.write(3, &["write -z 0 3M"]);
            let mut order = files.order(CommitAction::Write);
            order.volumes[0].preallocated = preallocated;
            done(execute(Order::CommitLayer(order)).await);
            assert!(files.content(2) == files.content(3));
            assert_eq!(files.path(2).metadata().expect("the base").blocks() * 512 >= SIZE, preallocated);
        }
    }
}

#[tokio::test]
async fn a_parent_with_another_link_is_not_written() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_parent_with_another_link_is_not_written") {
        return;
    }
    let files = Files::mixed(RAW_BASE).await;
    std::fs::hard_link(files.path(2), files.directory.path().join("backup")).expect("a link");
    files.assert_refused(Reason::VolumeShared).await;
}

#[tokio::test]
async fn bitmaps_and_internal_snapshots_are_refused() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("bitmaps_and_internal_snapshots_are_refused") {
        return;
    }
    for number in [2, 3] {
        let files = Files::mixed(QCOW2_BASE).await;
        qemu_img(&["bitmap", "--add", text(&files.path(number)), "nightly"]);
        files.assert_refused(Reason::Qcow2Unsupported).await;
    }
    for number in [2, 3, 4] {
        let files = Files::mixed(WITH_LAYER_ABOVE).await;
        qemu_img(&["snapshot", "-c", "inner", text(&files.path(number))]);
        files.assert_refused(Reason::Qcow2Unsupported).await;
    }
}

#[tokio::test]
async fn a_parent_that_cannot_take_the_clusters_is_refused() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_parent_that_cannot_take_the_clusters_is_refused") {
        return;
    }
    let files = Files::mixed(QCOW2_BASE).await;
    files.write(2, &["write -c -P 7 256k 64k"]);
    files.assert_refused(Reason::Qcow2Unsupported).await;
    files.recreate(2, "cluster_size=1M", SIZE);
    files.assert_refused(Reason::Qcow2Unsupported).await;
    files.recreate(2, "cluster_size=64k", SIZE / 2);
    files.assert_refused(Reason::SizeInvalid).await;
}

#[tokio::test]
async fn the_check_verifies_each_checksum_that_would_be_lost() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("the_check_verifies_each_checksum_that_would_be_lost") {
        return;
    }
    let files = Files::mixed(WITH_LAYER_ABOVE).await;
    for (position, (_, bytes)) in files.bytes().iter().enumerate() {
        let mut order = files.order(CommitAction::Check);
        order.volumes[position].recorded.blake3 = Some(blake3::hash(bytes).into());
        let Done::Merged(report) = done(execute(Order::CommitLayer(order.clone())).await) else { panic!("no report") };
        assert_eq!(report.volumes[0].hash, None);
        order.volumes[position].recorded.blake3 = Some(blake3::hash(b"other").into());
        assert_eq!(refusal(execute(Order::CommitLayer(order)).await).code, Reason::HashMismatch);
    }
}

#[tokio::test]
async fn a_parent_that_keeps_its_checksum_is_neither_hashed_nor_written() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("a_parent_that_keeps_its_checksum_is_neither_hashed_nor_written") {
        return;
    }
    let files = Files::new(QCOW2_BASE).await;
    let before = files.bytes();
    let recorded = Some(blake3::hash(b"never compared").into());
    let with_hash = |action| {
        let mut order = files.order(action);
        order.volumes[0].recorded.blake3 = recorded;
        Order::CommitLayer(order)
    };
    for action in [CommitAction::Check, CommitAction::Write] {
        let Done::Merged(report) = done(execute(with_hash(action)).await) else { panic!("no report") };
        assert_eq!(report.volumes[0].hash, recorded);
    }
    files.write(3, &["write -P 1 0 4k"]);
    assert_eq!(refusal(execute(with_hash(CommitAction::Write)).await).code, Reason::VolumeInUse);
    assert!(files.bytes()[0] == before[0]);
}
