//! The catalog follows the size and the allocation of a leaf that a guest writes.

use super::Fixture;
use sdm_test_cluster::text_of;
use sdm_test_processes::Stopped;
use sdm_test_processes::open_in_qemu;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;

const MIB: u64 = 1 << 20;

fn number(value: &Value, key: &str) -> u64 {
    value[key].as_u64().unwrap_or_else(|| panic!("{key} is no number in {value}"))
}

/// The leaf's virtual size and allocation, according to the catalog and to qemu-img.
fn sizes(fixture: &Fixture, disk: &str) -> [(u64, u64); 2] {
    let leaf = fixture.volumes(disk).pop().expect("a leaf");
    let info =
        run("qemu-img", &["info", "-U", "--output=json", "-f", text_of(&leaf, "format"), text_of(&leaf, "path")]);
    let info: Value = serde_json::from_str(&info).expect("qemu-img prints JSON");
    [
        (number(&leaf, "virtual_size"), number(&leaf, "allocated_bytes")),
        (number(&info, "virtual-size"), number(&info, "actual-size")),
    ]
}

#[test]
fn a_detach_records_what_the_guest_wrote_and_discarded() {
    let Some(fixture) = Fixture::start() else { return };
    let reserved =
        |disk: &str| number(&fixture.done(&format!("disk move {disk} --to bulk --dry-run")), "reserved_bytes");
    for format in ["qcow2", "raw"] {
        fixture.done(&format!("disk create {format} --domain fast --size 256MiB --format {format}"));
        fixture.guest(format, &["write -P 1 0 48M"]);
        let [catalog, qemu] = sizes(&fixture, format);
        assert_eq!(catalog, qemu);
        assert!(reserved(format) >= 48 * MIB);
    }
    fixture.done("disk attach raw --host host-1");
    run("qemu-io", &["-f", "raw", "-d", "unmap", "-c", "discard 1M 47M", text(&fixture.leaf("raw"))]);
    fixture.done("disk detach raw");
    assert!(reserved("raw") < 8 * MIB);

    let domain = fixture.done("domain show fast");
    assert_eq!(number(&domain, "provisioned_bytes"), 512 * MIB);
    assert_eq!(number(&domain, "allocated_bytes"), sizes(&fixture, "qcow2")[1].1 + sizes(&fixture, "raw")[1].1);
}

#[test]
fn a_disk_that_qemu_grew_gets_its_new_size_and_can_be_merged() {
    let Some(fixture) = Fixture::start() else { return };
    for (disk, format, how) in [("a", "qcow2", ""), ("b", "raw", ""), ("c", "qcow2", " --in-place")] {
        fixture.done(&format!("disk create {disk} --domain fast --size 64MiB --format {format}"));
        // The first growth is that of the base, and the second that of a layer.
        fixture.guest(disk, &["truncate 96M", "write -P 2 90M 1M"]);
        fixture.done(&format!("snapshot create {disk} first"));
        fixture.guest(disk, &["truncate 128M", "write -P 3 120M 1M"]);
        fixture.done("gc run");
        fixture.done(&format!("snapshot delete {disk} first{how}"));
        assert_eq!(sizes(&fixture, disk).map(|(size, _)| size), [128 * MIB; 2]);
        fixture.assert_holds(disk, "2 90M 1M");
        fixture.assert_holds(disk, "3 120M 1M");
        assert_eq!(fixture.volumes(disk)[0]["format"], format);
        if format == "qcow2" {
            run("qemu-img", &["check", text(&fixture.leaf(disk))]);
        }
    }
    fixture.done("domain check fast --hash");
}

#[test]
fn a_raw_disk_does_not_take_its_size_from_a_header_that_the_guest_wrote() {
    let Some(fixture) = Fixture::start() else { return };
    let header = fixture.cluster.path("header");
    run("qemu-img", &["create", "-q", "-f", "qcow2", text(&header), "1T"]);
    fixture.done("disk create vm --domain fast --size 64MiB --format raw");
    fixture.guest("vm", &[&format!("write -s {} 0 64k", text(&header))]);
    assert_eq!(sizes(&fixture, "vm")[0].0, 64 * MIB);
}

#[test]
fn a_detach_completes_without_a_measurement_and_the_next_operation_makes_up_for_it() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("disk create vm --domain fast --size 64MiB --format qcow2");
    fixture.done("disk attach vm --host host-1");
    run("qemu-io", &["-f", "qcow2", "-c", "truncate 128M", "-c", "write -P 3 120M 1M", text(&fixture.leaf("vm"))]);
    let stopped = Stopped::new(vec![fixture.cluster.pid("host-1")]);
    fixture.done("disk detach vm --stopped --reason checked");
    assert_eq!(sizes(&fixture, "vm")[0].0, 64 * MIB);
    stopped.resume();
    until("the worker reaches the domain", || match fixture.sdm.run(&["snapshot", "create", "vm", "first"]) {
        finished if finished.code == 0 => Ok(()),
        finished => Err(finished.stderr),
    });
    assert_eq!(number(&fixture.volumes("vm")[0], "virtual_size"), 128 * MIB);
    fixture.assert_holds("vm", "3 120M 1M");
}

/// Takes 30 s, the pause between two rounds of measurements.
#[test]
fn a_running_guest_and_a_disk_from_a_lost_host_are_measured_in_the_background() {
    let Some(mut fixture) = Fixture::start() else { return };
    for disk in ["running", "ended"] {
        fixture.done(&format!("disk create {disk} --domain fast --size 64MiB --format qcow2"));
        fixture.done(&format!("disk attach {disk} --host host-1"));
    }
    run("qemu-io", &["-f", "qcow2", "-c", "write -P 1 0 1M", text(&fixture.leaf("ended"))]);
    let options = ["-f", "qcow2", "-c", "truncate 128M", "-c", "write -P 1 0 48M", "-c", "flush"];
    let mut qemu = open_in_qemu(&fixture.leaf("running"), &options, &fixture.cluster.path("qemu.log"));
    fixture.cluster.kill("host-1");
    fixture.done("disk detach ended --stopped --reason checked");
    fixture.cluster.start_node("host-1");
    until("the catalog has the sizes that qemu-img reports", || {
        let found = ["running", "ended"].map(|disk| sizes(&fixture, disk));
        if found.iter().all(|[catalog, qemu]| catalog == qemu) { Ok(()) } else { Err(format!("{found:?}")) }
    });
    let meta = fixture.leaf("running").with_extension("meta");
    until("the .meta file has the new size", || {
        let text = std::fs::read_to_string(&meta).expect("the .meta file is there");
        if text.contains(&format!("CAP={}", 128 * MIB)) { Ok(()) } else { Err(text) }
    });
    assert!(qemu.exit_status().is_none(), "{}", qemu.output());
}

#[test]
fn overcommitment_is_a_figure_of_the_domain_and_a_notice_only_beside_low_space() {
    let Some(fixture) = Fixture::start() else { return };
    let size = number(&fixture.done("domain show fast"), "total_bytes").next_multiple_of(MIB);
    fixture.done(&format!("disk create thin --domain fast --size {}MiB --format qcow2", 2 * size / MIB));
    let shown = fixture.sdm.run_for_people(&["domain", "show", "fast"]).stdout;
    assert!(shown.contains("more than is free"), "{shown}");
    // The machine's own disk may be nearly full.
    let status = fixture.done("status");
    let [checks, notices] = ["checks", "notices"].map(|key| status[key].to_string());
    assert_eq!(notices.contains("DOMAIN_OVERCOMMITTED"), checks.contains("DOMAIN_LOW_SPACE"), "{status}");
    fixture.done("disk delete thin");
    assert_eq!(fixture.done("domain show fast")["unallocated_bytes"], 0);
}

#[test]
fn raw_disk_grown_by_one_sector_keeps_its_tail_through_snapshot_and_merge() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("disk create vm --domain fast --size 1MiB --format raw");
    fixture.guest("vm", &["truncate 1049088", "write -P 8 1M 512"]);
    fixture.done("disk copy vm copy --format qcow2");
    fixture.assert_holds("copy", "8 1M 512");
    for line in ["snapshot create vm first", "snapshot delete vm first"] {
        fixture.done(line);
        fixture.assert_holds("vm", "8 1M 512");
    }
}
