//! Counts the bytes that operations read, and how often they wait, on a store that delays each read and write.
//!
//! A loop that waits for one call after another exceeds each limit several times. The limits leave room for a busy host,
//! on which fewer calls overlap.

use super::Fixture;
use sdm_test_processes::Need;
use sdm_test_processes::SlowStore;
use sdm_test_processes::StoreCounts;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const DELAY: Duration = Duration::from_millis(30);

/// A cluster with the further domain `slow`.
struct Site {
    fixture: Fixture,
    store: SlowStore,
}

impl Site {
    fn start() -> Option<Self> {
        if !ready("operations on a slow store", &[Need::Root, Need::Device("/dev/fuse"), Need::Tool("nbdcopy")]) {
            return None;
        }
        let fixture = Fixture::start()?;
        let store = SlowStore::mount(&fixture.cluster.scratch().dir("store"), &fixture.cluster.path("slow"));
        fixture.cluster.make_domain_at("slow", store.path());
        Some(Self { fixture, store })
    }

    fn count(&self, line: &str) -> StoreCounts {
        let counts = self.store.count(DELAY, Duration::ZERO, || drop(self.fixture.done(line)));
        eprintln!("{line}: {counts:?}");
        counts
    }

    #[track_caller]
    fn assert_waits(&self, line: &str, most: u64) {
        let counts = self.count(line);
        assert!(counts.waits <= most, "{line}: {counts:?}");
    }

    fn path(&self, name: &str) -> String {
        text(&self.fixture.cluster.path(name)).to_owned()
    }

    /// Has a guest write this many clusters of the disk `d`. They are `step` clusters apart, and wrap around.
    fn scatter(&self, pattern: u8, clusters: u64, step: u64) {
        self.fixture.done("disk attach d --host host-1");
        let options = format!("bench -q -w -d 1 -s 64k --pattern {pattern} -c {clusters} -S {}", step << 16);
        let leaf = self.fixture.leaf("d");
        run("qemu-img", &options.split(' ').chain([text(&leaf)]).collect::<Vec<_>>());
        self.fixture.done("disk detach d");
    }

    /// Saves what QEMU reads from the disk `d` as the file `expected`.
    fn remember(&self) {
        run("qemu-img", &["convert", "-O", "qcow2", text(&self.fixture.leaf("d")), &self.path("expected")]);
    }

    #[track_caller]
    fn assert_expected(&self, file: &str) {
        run("qemu-img", &["compare", &self.path("expected"), file]);
    }

    #[track_caller]
    fn assert_disk_expected(&self, disk: &str) {
        self.assert_expected(text(&self.fixture.leaf(disk)));
    }
}

#[test]
fn the_holes_of_an_image_with_preallocated_metadata_are_not_read() {
    let Some(site) = Site::start() else { return };
    let image = site.path("expected");
    run("qemu-img", &["create", "-q", "-f", "qcow2", "-o", "preallocation=metadata", &image, "2G"]);
    run("qemu-io", &["-c", "write -P 7 1G 8M", "-c", "write -P 8 1500M 512", "-c", "write -P 9 2047M 1M", &image]);
    site.fixture.done(&format!("disk import {image} --name d --domain slow --format qcow2 --no-blake3"));
    let assert_reads_data = |line: &str| {
        let read_bytes = site.count(line).read_bytes;
        assert!((9 * MIB..13 * MIB).contains(&read_bytes), "{line}: {read_bytes}");
    };
    assert_reads_data("disk copy d raw --to fast --format raw");
    site.assert_disk_expected("raw");
    let exported = site.path("exported");
    assert_reads_data(&format!("disk export d {exported} --format raw --no-blake3"));
    site.assert_expected(&exported);
    site.fixture.done("snapshot create d before");
    // It verifies the source's digest, copies the data, and reads it back.
    let read_bytes = site.count("snapshot delete d before --in-place").read_bytes;
    assert!(read_bytes < 36 * MIB, "{read_bytes}");
    site.assert_disk_expected("d");

    site.fixture.done(&format!("disk import {image} --name e --domain slow --format qcow2 --no-blake3"));
    site.fixture.done("replica create r --disks e --to bulk");
    assert_reads_data("replica sync r");
    site.assert_disk_expected("r.e");
}

#[test]
fn merges_in_place_overlap_their_calls() {
    let Some(site) = Site::start() else { return };
    site.fixture.done("settings set commit_size_min 1MiB");
    for format in ["qcow2", "raw"] {
        site.fixture.done(&format!("disk create d --domain slow --size 256MiB --format {format}"));
        site.fixture.guest("d", &["write -P 1 0 128M"]);
        // One call after another needs about 1,000 waits for each leaf. Half of the scattered clusters are new.
        for (pattern, step, most) in [(2, 1, 200), (3, 1237, 350)] {
            site.fixture.done("snapshot create d before");
            site.scatter(pattern, 256, step);
            site.remember();
            site.assert_waits("snapshot delete d before", most);
            site.assert_disk_expected("d");
        }
        site.fixture.done("disk delete d");
    }
    site.fixture.done("disk create d --domain slow --size 256MiB --format qcow2");
    site.scatter(4, 256, 1237);
    site.fixture.done("snapshot create d before");
    site.scatter(5, 16, 301);
    site.remember();
    site.assert_waits("snapshot delete d before --in-place", 300);
    site.assert_disk_expected("d");
    run("qemu-img", &["check", text(&site.fixture.leaf("d"))]);
}

#[test]
fn copies_exports_and_nbd_deepen_their_queues() {
    let Some(site) = Site::start() else { return };
    site.fixture.done("disk create d --domain slow --size 192MiB --format raw");
    site.fixture.guest("d", &["write -P 1 0 192M"]);
    site.remember();
    // Four calls at once need 48 waits for the reads.
    site.assert_waits("disk copy d copy --to fast", 40);
    let copy = site.path("copy");
    site.assert_waits(&format!("disk export d {copy} --no-blake3"), 40);
    site.assert_expected(&copy);
    let server = site.fixture.sdm.command(&["disk", "nbd", "d"]);
    let server = std::iter::once(server.get_program()).chain(server.get_args()).map(|word| word.to_str().unwrap());
    let arguments: Vec<_> =
        ["SDM_CONFIG=none", "nbdcopy", "--", "["].into_iter().chain(server).chain(["]", &copy]).collect();
    std::fs::remove_file(&copy).unwrap();
    // nbdcopy sends 768 requests.
    let counts = site.store.count(DELAY, Duration::ZERO, || drop(run("env", &arguments)));
    assert!(counts.waits <= 130, "{counts:?}");
    site.assert_expected(&copy);
}

#[test]
fn tables_are_read_together_and_only_if_they_are_needed() {
    let Some(site) = Site::start() else { return };
    site.fixture.done("disk create d --domain slow --size 200GiB --format qcow2");
    site.scatter(1, 400, 8192);
    site.assert_waits("disk resize d 201GiB", 80);
    site.assert_waits("snapshot create d before", 80);
    site.fixture.done("replica create r --disks d --to bulk");
    // It reads each table twice, and one cluster for each.
    site.assert_waits("replica sync r", 250);
    site.remember();
    site.assert_disk_expected("r.d");
    let idle = site.count("replica sync r");
    assert!(idle.read_bytes < 2 * MIB, "{idle:?}");
}
