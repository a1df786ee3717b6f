//! Tests in-place merges of real files: the guest data never changes, and QEMU finds the image valid.

use crate::ALONE;
use crate::chains::CHAINS;
use crate::chains::Layer;
use crate::chains::SIZE;
use crate::chains::execute;
use crate::chains::fresh;
use crate::chains::image;
use crate::chains::left_out;
use crate::chains::merge;
use crate::chains::new_domain;
use crate::chains::volume;
use crate::fixture;
use crate::fixture::done;
use crate::fixture::has_qemu_img;
use crate::fixture::placed;
use crate::fixture::placement_path;
use crate::fixture::qemu_img;
use crate::fixture::refusal;
use crate::fixture::text;
use crate::fixture::tool;
use sdm_host_io::driver::FileStorage;
use sdm_host_io::order::Done;
use sdm_host_io::order::MergeInPlace;
use sdm_host_io::order::Order;
use sdm_host_io::order::VolumeFormat;
use sdm_proto::reason::Reason;
use std::path::Path;
use uuid::Uuid;

/// A deterministic random number generator.
pub struct Random(pub u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % limit
    }

    fn of<T: Copy>(&mut self, items: &[T]) -> T {
        items[usize::try_from(self.below(items.len() as u64)).expect("an index")]
    }
}

/// A chain that QEMU makes in a directory, with random content, under the volumes' names.
fn plant(directory: &Path, layers: &[Layer], random: &mut Random) {
    let mut bytes = SIZE - random.below(3) * 4096 * 37;
    let mut backing: Option<Layer> = None;
    for (at, (number, format)) in layers.iter().enumerate() {
        let image = directory.join(volume(*number).to_string());
        _ = std::fs::remove_file(&image);
        let is_last = at + 1 == layers.len();
        if is_last {
            bytes = SIZE;
        }
        let size = bytes.to_string();
        let cluster = random.of(if is_last { &[65536, 65536, 4096, 512] } else { &[65536, 4096, 512, 1 << 20] });
        match (format, backing) {
            (VolumeFormat::Raw, _) => _ = qemu_img(&["create", "-q", "-f", "raw", text(&image), &size]),
            (VolumeFormat::Qcow2, None) => {
                let options = format!("cluster_size={cluster}");
                qemu_img(&["create", "-q", "-f", "qcow2", "-o", &options, text(&image), &size]);
            }
            (VolumeFormat::Qcow2, Some((parent, format))) => {
                let format = if format == VolumeFormat::Raw { "raw" } else { "qcow2" };
                let options = format!("cluster_size={cluster},backing_file={},backing_fmt={format}", volume(parent));
                qemu_img(&["create", "-q", "-u", "-f", "qcow2", "-o", &options, text(&image), &size]);
            }
        }
        scribble(&image, *format, bytes, cluster, random);
        backing = Some((*number, *format));
        bytes += random.below(2) * 4096;
        bytes = bytes.min(SIZE);
    }
}

pub fn scribble(image: &Path, format: VolumeFormat, bytes: u64, cluster: u64, random: &mut Random) {
    let mut commands = Vec::new();
    // Write compressed clusters first and only once, because QEMU cannot write them over existing data.
    let compressed: std::collections::BTreeSet<u64> =
        (0..random.below(4)).map(|_| random.below(bytes / cluster)).collect();
    if format == VolumeFormat::Qcow2 {
        let write = |at: u64| format!("write -c -P {} {} {cluster}", 1 + at % 250, at * cluster);
        commands.extend(compressed.into_iter().map(write));
    }
    for _ in 0..3 + random.below(8) {
        let (from, value) = (random.below(bytes / 512) * 512, 1 + random.below(250));
        let length = (1 + random.below(400)) * 512;
        let length = length.min(bytes - from);
        commands.push(match random.below(4) {
            0 if format == VolumeFormat::Qcow2 => format!("write -z {from} {length}"),
            _ => format!("write -P {value} {from} {length}"),
        });
    }
    let format = if format == VolumeFormat::Raw { "raw" } else { "qcow2" };
    let mut words = vec!["-f", format];
    words.extend(commands.iter().flat_map(|command| ["-c", command]));
    words.push(text(image));
    tool("qemu-io", &words);
}

/// What a guest sees, as QEMU reads it.
fn seen(directory: &Path, number: u128) -> Vec<u8> {
    let (image, raw) = (directory.join(volume(number).to_string()), directory.join("seen.raw"));
    qemu_img(&["convert", "-q", "-f", "qcow2", "-O", "raw", text(&image), text(&raw)]);
    let bytes = std::fs::read(&raw).expect("it reads");
    std::fs::remove_file(raw).expect("gone");
    bytes
}

#[tokio::test]
async fn merge_preserves_guest_content_for_any_layers() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("merge_preserves_guest_content_for_any_layers") {
        return;
    }
    let rounds = std::env::var("SDM_MERGE_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(24_u64);
    for round in 0..rounds {
        let mut random = Random(round + 1);
        let layers = random.of(&CHAINS);
        let directory = tempfile::tempdir().expect("a temporary directory");
        let domain = new_domain(&FileStorage, directory.path()).await;
        placed(execute(fresh(&domain, layers, SIZE)).await);
        let first = placement_path(&domain, 1);
        plant(&first, layers, &mut random);
        let before = seen(&first, 3);
        for _ in 0..2 {
            let order = MergeInPlace { frees_merged: round % 2 == 1, ..merge(&domain, layers) };
            let Done::Merged(report) = done(execute(Order::MergeInPlace(order)).await) else {
                panic!("round {round}: not merged")
            };
            assert_eq!(report.volumes[0].virtual_bytes, SIZE, "round {round}");
            qemu_img(&["check", "-q", "-f", "qcow2", text(&image(&first, 3))]);
            assert!(seen(&first, 3) == before, "round {round}: another content over the volume that is to go");
        }
        // Run twice, because the first report may be lost.
        for _ in 0..2 {
            placed(execute(left_out(&domain, layers, SIZE)).await);
            let second = placement_path(&domain, 2);
            assert!(!image(&second, 2).exists());
            qemu_img(&["check", "-q", "-f", "qcow2", text(&image(&second, 3))]);
            assert!(seen(&second, 3) == before, "round {round}: another content over the backing volume");
        }
        done(execute(Order::DeletePlacement(fixture::delete_order(&domain, 1))).await);
        assert!(seen(&placement_path(&domain, 2), 3) == before, "round {round}: it needed what is gone");
        // A repeated merge finds the work done.
        let again = MergeInPlace {
            placement: Uuid::from_u128(0xF000_0002),
            token: "1-2-0".to_owned(),
            ..merge(&domain, layers)
        };
        done(execute(Order::MergeInPlace(again)).await);
    }
}

#[tokio::test]
async fn header_that_names_the_new_parent_does_not_prove_a_merge() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("header_that_names_the_new_parent_does_not_prove_a_merge") {
        return;
    }
    for layers in CHAINS {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let domain = new_domain(&FileStorage, directory.path()).await;
        placed(execute(fresh(&domain, layers, SIZE)).await);
        let first = placement_path(&domain, 1);
        let [lower @ .., (_, gone), _] = layers else { panic!("a chain of one volume") };
        let word = |format: &VolumeFormat| if *format == VolumeFormat::Raw { "raw" } else { "qcow2" };
        tool("qemu-io", &["-f", word(gone), "-c", "write -P 7 64k 300k", text(&image(&first, 2))]);
        let before = seen(&first, 3);
        // QEMU leaves this behind if it dies between the end of a pull and its next flush.
        let (name, format) =
            lower.last().map_or((String::new(), "raw"), |(number, format)| (volume(*number).to_string(), word(format)));
        qemu_img(&["rebase", "-u", "-f", "qcow2", "-b", &name, "-F", format, text(&image(&first, 3))]);
        assert!(seen(&first, 3) != before);
        done(execute(Order::MergeInPlace(merge(&domain, layers))).await);
        placed(execute(left_out(&domain, layers, SIZE)).await);
        assert!(seen(&placement_path(&domain, 2), 3) == before, "{layers:?}");
    }
}

#[tokio::test]
async fn foreign_or_shared_volume_is_not_modified() {
    let _alone = ALONE.lock().await;
    if !has_qemu_img("what_is_not_of_our_own_making_is_left_as_it_is") {
        return;
    }
    let layers = CHAINS[3];
    let directory = tempfile::tempdir().expect("a temporary directory");
    let domain = new_domain(&FileStorage, directory.path()).await;
    placed(execute(fresh(&domain, layers, SIZE)).await);
    let first = placement_path(&domain, 1);
    let (below, leaf) = (image(&first, 2), image(&first, 3));
    tool("qemu-io", &["-f", "qcow2", "-c", "write -P 7 64k 300k", text(&below)]);
    let over = format!("backing_file={},backing_fmt=qcow2", volume(2));
    for (options, words) in [
        (format!("{over},refcount_bits=8"), "refcounts of 8 bits"),
        (format!("{over},extended_l2=on"), "subclusters"),
        (format!("{over},compat=0.10"), "version 2"),
    ] {
        std::fs::remove_file(&leaf).expect("the one before");
        qemu_img(&["create", "-q", "-u", "-f", "qcow2", "-o", &options, text(&leaf), &SIZE.to_string()]);
        let before = std::fs::read(&leaf).expect("read");
        let refused = refusal(execute(Order::MergeInPlace(merge(&domain, layers))).await);
        assert_eq!(refused.code, Reason::Qcow2Unsupported, "{refused}");
        assert!(refused.message.contains(words), "{refused}");
        assert!(std::fs::read(&leaf).expect("read") == before, "it was written into");
    }
    std::fs::remove_file(&leaf).expect("the one before");
    qemu_img(&["create", "-q", "-u", "-f", "qcow2", "-o", &over, text(&leaf), &SIZE.to_string()]);
    // The merge refuses an image that the rebase could not preserve.
    let before = std::fs::read(&leaf).expect("read");
    let strange = with_strange_extension(&before);
    std::fs::write(&leaf, &strange).expect("written");
    let refused = refusal(execute(Order::MergeInPlace(merge(&domain, layers))).await);
    assert_eq!(refused.code, Reason::Qcow2Unsupported, "{refused}");
    assert!(refused.message.contains("0x12345678"), "{refused}");
    assert!(std::fs::read(&leaf).expect("read") == strange, "it was written into");
    std::fs::write(&leaf, &before).expect("written");
    let second = directory.path().join("second");
    std::fs::hard_link(&leaf, &second).expect("a second name");
    let refused = refusal(execute(Order::MergeInPlace(merge(&domain, layers))).await);
    assert_eq!(refused.code, Reason::VolumeShared);
    // A settle-only merge checks nothing.
    let settle = MergeInPlace { settle_only: true, ..merge(&domain, layers) };
    let before = std::fs::read(&leaf).expect("read");
    done(execute(Order::MergeInPlace(settle)).await);
    assert!(std::fs::read(&leaf).expect("read") == before);
    std::fs::remove_file(second).expect("gone");
    let other = MergeInPlace { token: "1-9-0".to_owned(), ..merge(&domain, layers) };
    assert_eq!(refusal(execute(Order::MergeInPlace(other)).await).code, Reason::EvidenceMismatch);
    done(execute(Order::MergeInPlace(merge(&domain, layers))).await);
}

/// Replaces the feature name extension with an unknown extension.
fn with_strange_extension(image: &[u8]) -> Vec<u8> {
    let mut bytes = image.to_vec();
    let names = 0x6803_F857_u32.to_be_bytes();
    let at = bytes.windows(4).take(4096).position(|part| part == names).expect("QEMU names its features");
    bytes[at..at + 4].copy_from_slice(&0x1234_5678_u32.to_be_bytes());
    bytes
}
