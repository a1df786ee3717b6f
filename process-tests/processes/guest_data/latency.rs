//! Counts the bytes that operations read, and how often they wait, on a store that serves reads and writes in rounds.
//!
//! A loop that waits for one call after another exceeds each limit several times. The limits leave room for a worker that
//! keeps its queue short, because it has measured no gain from a deeper one.

use super::Fixture;
use sdm_test_cluster::Started;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::HeldCalls;
use sdm_test_processes::Need;
use sdm_test_processes::SlowStore;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use std::process::Command;
use std::process::Stdio;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const DELAY: Duration = Duration::from_millis(30);

/// A worker deepens its queue only if it measures a gain, so the delay must outweigh the CPU time of a round.
const LONG_DELAY: Duration = Duration::from_millis(120);

const NEVER_EXPIRES: Duration = Duration::from_secs(86_400);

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
        let store = SlowStore::mount_caching(
            &fixture.cluster.scratch().dir("store"),
            &fixture.cluster.path("slow"),
            NEVER_EXPIRES,
        );
        fixture.cluster.make_domain_at("slow", store.path());
        Some(Self { fixture, store })
    }

    fn read_bytes(&self, line: &str) -> u64 {
        self.store.count(Duration::ZERO, Duration::ZERO, || drop(self.fixture.done(line))).read_bytes
    }

    fn spawn(&self, line: &str) -> Started {
        self.fixture.sdm.start(&split_arguments(line))
    }

    #[track_caller]
    fn assert_waits(&self, line: &str, most: u64) {
        self.assert_waits_of(DELAY, most, || self.spawn(line));
    }

    /// Asserts that a command succeeds within `most` rounds of the store.
    #[track_caller]
    fn assert_waits_of(&self, delay: Duration, most: u64, start: impl FnOnce() -> Started) {
        let waits = self.count_waits(HeldCalls::ReadsAndWrites, delay, start);
        assert!(waits <= most, "{waits} waits");
    }

    /// Asserts how often the command waits for any call. `before` prepares each of three tries, and returns its command.
    /// The best try counts, because the worker's probes of the domain can add rounds.
    #[track_caller]
    fn assert_all_waits(&self, before: impl Fn(u32) -> String, most: u64) {
        let count = |number| {
            let line = before(number);
            self.fixture.done("gc run");
            self.count_waits(HeldCalls::All, Duration::ZERO, || self.spawn(&line))
        };
        let mut counts = Vec::new();
        let is_met = (0..3).map(count).inspect(|waits| counts.push(*waits)).any(|waits| waits <= most);
        assert!(is_met, "{counts:?} waits");
    }

    /// The rounds of the store until a command has succeeded.
    #[track_caller]
    fn count_waits(&self, calls: HeldCalls, delay: Duration, start: impl FnOnce() -> Started) -> u64 {
        let gate = self.store.close_gate(calls);
        let mut command = start();
        let processes = self.fixture.cluster.member_names().into_iter().chain(["host-1".to_owned()]);
        let pids: Vec<u32> = processes.map(|name| self.fixture.cluster.pid(&name)).chain([command.pid()]).collect();
        let counts = gate.serve(delay, &pids, || command.is_running());
        let finished = command.finish();
        eprintln!("{}: {counts:?}", finished.line);
        assert_eq!(finished.code, 0, "{finished:?}");
        counts.waits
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
        let read_bytes = site.read_bytes(line);
        assert!((9 * MIB..13 * MIB).contains(&read_bytes), "{line}: {read_bytes}");
    };
    assert_reads_data("disk copy d raw --to fast --format raw");
    site.assert_disk_expected("raw");
    let exported = site.path("exported");
    assert_reads_data(&format!("disk export d {exported} --format raw --no-blake3"));
    site.assert_expected(&exported);
    site.fixture.done("snapshot create d before");
    // It verifies the source's digest, copies the data, and reads it back.
    let read_bytes = site.read_bytes("snapshot delete d before --in-place");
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
    site.assert_waits_of(LONG_DELAY, 40, || site.spawn("disk copy d copy --to fast"));
    let copy = site.path("copy");
    site.assert_waits_of(LONG_DELAY, 40, || site.spawn(&format!("disk export d {copy} --no-blake3")));
    site.assert_expected(&copy);
    let server = site.fixture.sdm.command(&["disk", "nbd", "d"]);
    let mut nbdcopy = Command::new("nbdcopy");
    nbdcopy.env("SDM_CONFIG", "none").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    nbdcopy.args(["--", "["]).arg(server.get_program()).args(server.get_args()).arg("]").arg(&copy);
    std::fs::remove_file(&copy).unwrap();
    // nbdcopy sends 768 requests.
    site.assert_waits_of(LONG_DELAY, 130, || Started::new("nbdcopy".to_owned(), nbdcopy));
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
    let idle_bytes = site.read_bytes("replica sync r");
    assert!(idle_bytes < 2 * MIB, "{idle_bytes}");
}

#[test]
fn small_operations_overlap_their_metadata_calls() {
    let Some(site) = Site::start() else { return };
    let create =
        |disk: &str| site.fixture.done(&format!("disk create {disk} --domain slow --size 1TiB --format qcow2"));
    let snapshot = |number| {
        create(&format!("d{number}"));
        format!("snapshot create d{number} before")
    };
    site.assert_all_waits(snapshot, 45);
    std::fs::create_dir(site.path("store/backups")).unwrap();
    site.fixture.cluster.make_domain_at("backups", &site.store.path().join("backups"));
    let idle_sync = |number| {
        create(&format!("e{number}"));
        site.fixture.done(&format!("replica create r{number} --disks e{number} --to backups"));
        site.fixture.done(&format!("replica sync r{number}"));
        format!("replica sync r{number}")
    };
    site.assert_all_waits(idle_sync, 135);
}
