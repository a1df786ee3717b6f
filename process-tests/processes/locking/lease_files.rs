//! Compares the lease files that sdm writes with those of sanlock, and has a real daemon use them.

use sdm_host_io::lease::format;
use sdm_host_io::lease::format::Geometry;
use sdm_host_io::lease::format::InvalidHostRecord;
use sdm_host_io::lease::format::LeaseFile;
use sdm_test_processes::NEEDS_SANLOCK;
use sdm_test_processes::Sanlock;
use sdm_test_processes::Scratch;
use sdm_test_processes::ready;
use sdm_test_processes::text;

const DOMAIN: &str = "5b1c7e0a-93d4-4f6e-8a21-0c9d3e7f4b65";
const VOLUME: &str = "7c1e0b52-6a5f-4d0e-9a51-3b1f0a5d2c11";

fn bytes_of(file: &LeaseFile) -> Vec<u8> {
    let mut bytes = [&vec![0; file.offset as usize][..], &file.data].concat();
    bytes.resize(file.file_bytes as usize, 0);
    bytes
}

#[test]
fn lease_files_have_the_bytes_that_sanlock_writes() {
    if !ready("lease_files_have_the_bytes_that_sanlock_writes", NEEDS_SANLOCK) {
        return;
    }
    let scratch = Scratch::new("lease-bytes");
    let (sanlock, file) = (Sanlock::start(&scratch.join("host")), scratch.join("file"));
    let (domain, volume, path) = (DOMAIN.parse().expect("an id"), VOLUME.parse().expect("an id"), text(&file));
    for (sector, mib) in [(512, 1), (4096, 1), (4096, 2), (4096, 4), (4096, 8)] {
        let geometry = Geometry::new(sector, mib << 20).expect("sanlock supports it");
        for (ours, option, lease) in [
            (format::lockspace(geometry, domain, 7), "-s", format!("{DOMAIN}:0:{path}:0")),
            (format::domain_lease(geometry, domain), "-r", format!("{DOMAIN}:SDM:{path}:{}", mib << 20)),
            (format::volume_lease(geometry, domain, volume), "-r", format!("{DOMAIN}:{VOLUME}:{path}:0")),
        ] {
            std::fs::write(&file, "").expect("the file is created");
            let (sector, alignment) = (sector.to_string(), format!("{mib}M"));
            let said = sanlock.run(&["direct", "init", option, &lease, "-Z", &sector, "-A", &alignment, "-o", "7"]);
            assert!(std::fs::read(&file).expect("it is read") == bytes_of(&ours), "{lease} {geometry:?}: {said}");
        }
    }
    assert_eq!(Geometry::new(512, 2 << 20), None);
}

#[test]
fn a_daemon_joins_the_lockspace_and_its_record_is_decoded() {
    if !ready("a_daemon_joins_the_lockspace_and_its_record_is_decoded", NEEDS_SANLOCK) {
        return;
    }
    let scratch = Scratch::new("lease-use");
    let (sanlock, ids, lease) = (Sanlock::start(&scratch.join("host-7")), scratch.join("ids"), scratch.join("lease"));
    let (domain, volume) = (DOMAIN.parse().expect("an id"), VOLUME.parse().expect("an id"));
    let geometry = Geometry::new(512, 1 << 20).expect("sanlock supports it");
    std::fs::write(&ids, bytes_of(&format::lockspace(geometry, domain, 10))).expect("it is written");
    std::fs::write(&lease, bytes_of(&format::volume_lease(geometry, domain, volume))).expect("it is written");
    let read = || std::fs::read(&ids).expect("it is read");
    assert_eq!((format::hosts(geometry, &read()), format::hosts(geometry, &[])), (Ok(Vec::new()), Ok(Vec::new())));

    let lockspace = format!("{DOMAIN}:7:{}:0", text(&ids));
    let said = sanlock.run(&["client", "add_lockspace", "-s", &lockspace, "-o", "1"]);
    let holder = sanlock.hold(&format!("{DOMAIN}:{VOLUME}:{}:0", text(&lease)));
    let dump = sanlock.run(&["direct", "dump", text(&lease)]);
    assert!(dump.contains(DOMAIN) && dump.contains(VOLUME) && dump.contains(" 0007 0001 "), "{dump}");
    let hosts = format::hosts(geometry, &read()).expect("the records are valid");
    let [host] = &hosts[..] else { panic!("{hosts:?}: {said}") };
    assert_eq!((host.host_id, &*host.name, host.generation, host.io_timeout_s), (7, "host-7", 1, 1));
    assert_ne!(host.timestamp, 0);

    drop(holder);
    sanlock.run(&["client", "rem_lockspace", "-s", &lockspace]);
    let mut left = read();
    assert_eq!(format::hosts(geometry, &left).map(|hosts| hosts[0].timestamp), Ok(0));
    left[6 * 512 + 40] ^= 1;
    assert_eq!(format::hosts(geometry, &left), Err(InvalidHostRecord(7)));
}
