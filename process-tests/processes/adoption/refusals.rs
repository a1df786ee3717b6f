//! Domains that an attach must refuse, in a dry run too, without changing them.

use super::Fixture;
use super::attach_line;
use rustix::fs::FlockOperation;
use sdm_test_cluster::Refused;
use sdm_test_cluster::Topology;
use sdm_test_cluster::ovirt_domain::OvirtDomain;
use sdm_test_cluster::ovirt_domain::alias;
use sdm_test_cluster::ovirt_domain::id;
use sdm_test_cluster::ovirt_domain::keys_of;
use sdm_test_cluster::ovirt_domain::set_meta;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::NEEDS_SANLOCK;
use sdm_test_processes::Sanlock;
use sdm_test_processes::open_in_qemu;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;

#[track_caller]
fn assert_refused(fixture: &Fixture, domain: &OvirtDomain, reason: &str, mention: &str) -> Refused {
    let before = domain.hashes();
    fixture.refused(&attach_line(domain, "--dry-run")).says(5, reason, &[mention]);
    let refused = fixture.refused(&attach_line(domain, ""));
    refused.says(5, reason, &[mention]);
    assert_eq!(domain.hashes(), before);
    refused
}

#[test]
fn unsupported_and_busy_domains_are_refused() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let domain = fixture.ovirt_domain(1, "data", 5);
    let volume = domain.qcow2(10, &alias("web"), "compat=1.1");
    for (key, wrong, right, mention) in [
        ("CLASS", "Iso", "Data", "ISO domain"),
        ("CLASS", "Backup", "Data", "export domain"),
        ("VERSION", "3", "5", "version 3"),
        ("VERSION", "6", "5", "version 6"),
        ("TYPE", "ISCSI", "LOCALFS", "TYPE=ISCSI"),
    ] {
        domain.set(&[(key, wrong)]);
        assert_refused(&fixture, &domain, "DOMAIN_NOT_SUPPORTED", mention);
        domain.set(&[(key, right)]);
    }
    set_meta(&volume, &[("DISKTYPE", "HEVD")]);
    assert_refused(&fixture, &domain, "DOMAIN_NOT_SUPPORTED", "hosted engine");
    set_meta(&volume, &[("DISKTYPE", "DATA")]);

    let sealed = std::fs::read_to_string(domain.metadata()).expect("the metadata");
    std::fs::write(domain.metadata(), sealed.replace("Regular", "Master")).expect("written");
    assert_refused(&fixture, &domain, "DOMAIN_CORRUPT", "checksum");
    std::fs::write(domain.metadata(), sealed).expect("written");

    let ids = std::fs::File::open(domain.root.join("dom_md/ids")).expect("the lock file");
    rustix::fs::flock(&ids, FlockOperation::LockExclusive).expect("locked");
    let refused = assert_refused(&fixture, &domain, "DOMAIN_HAS_LIVE_HOSTS", "dom_md/ids");
    assert!(refused.hint().contains("retry in a few seconds") && refused.hint().contains("oVirt"));
    rustix::fs::flock(&ids, FlockOperation::Unlock).expect("unlocked");

    let guest = open_in_qemu(&volume, &["-f", "qcow2"], &fixture.cluster.path("guest.log"));
    assert_refused(&fixture, &domain, "VOLUME_IN_USE", &id(11));
    drop(guest);

    let pool = id(9);
    domain.set(&[("POOL_UUID", &pool)]);
    let option = format!("--from-pool {pool}");
    assert!(assert_refused(&fixture, &domain, "DOMAIN_TAKEN", &pool).hint().ends_with(&option));
    fixture.refused(&attach_line(&domain, &format!("--from-pool {}", id(8)))).says(5, "DOMAIN_TAKEN", &[&pool]);
    fixture.done(&attach_line(&domain, &option));
    assert_ne!(keys_of(&domain.metadata())["POOL_UUID"], pool);

    // The operator's word does not cover a later attach by that pool.
    fixture.detach("data");
    domain.set(&[("POOL_UUID", &pool)]);
    assert_refused(&fixture, &domain, "DOMAIN_TAKEN", &pool);
}

#[test]
fn renewing_host_is_refused_and_crashed_host_is_not() {
    if !ready("renewing_host_is_refused_and_crashed_host_is_not", NEEDS_SANLOCK) {
        return;
    }
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let domain = fixture.ovirt_domain(1, "data", 5);
    let ids = domain.root.join("dom_md/ids");
    std::fs::write(&ids, vec![0; 1 << 20]).expect("written");
    // These commands only read and write the file, without a daemon.
    let sanlock = |verb: &str, host_id: u32| {
        let lockspace = format!("{}:{host_id}:{}:0", id(1), text(&ids));
        run("sanlock", &["direct", verb, "-s", &lockspace, "-o", "1", "-e", "node7"]);
    };
    sanlock("init", 0);
    sanlock("acquire_id", 7);
    domain.raw(10, &alias("web"));
    let _daemon = Sanlock::start(&fixture.cluster.sanlock_dir("host-1"));
    for options in ["--dry-run", "", "--sanlock --io-timeout 1s"] {
        let mut attach = fixture.sdm.start(&split_arguments(&attach_line(&domain, options)));
        until("the attach ends", || {
            sanlock("renew_id", 7);
            if attach.is_running() { Err("it runs".to_owned()) } else { Ok(()) }
        });
        attach.finish().refusal().says(5, "DOMAIN_HAS_LIVE_HOSTS", &["7 (node7)"]);
    }
    // The worker's own lease must not count as a live host.
    fixture.done(&attach_line(&domain, "--sanlock --io-timeout 1s"));
    fixture.done("disk resize web 8MiB");
}
