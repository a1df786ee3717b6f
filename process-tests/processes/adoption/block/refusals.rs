//! Volume groups that an attach must refuse, in a dry run too, without changing them.

use crate::adoption::Fixture;
use rustix::fs::Mode;
use rustix::fs::OFlags;
use sdm_test_cluster::Refused;
use sdm_test_cluster::Topology;
use sdm_test_cluster::list;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::ovirt_domain::alias;
use sdm_test_cluster::ovirt_domain::id;
use sdm_test_cluster::ovirt_domain::set_meta;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::volume_group::GIB;
use sdm_test_cluster::volume_group::Lun;
use sdm_test_cluster::volume_group::VolumeGroup;
use sdm_test_processes::NEEDS_SANLOCK;
use sdm_test_processes::Sanlock;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::until;

#[track_caller]
fn assert_refused(fixture: &Fixture, group: &VolumeGroup, line: &str, reason: &str, mention: &str) -> Refused {
    let before = group.hash();
    let [planned, refused] = ["--dry-run", ""].map(|option| fixture.refused(&format!("{line} {option}")));
    planned.says(refused.code, reason, &[mention]);
    refused.says(planned.code, reason, &[mention]);
    assert_eq!(group.hash(), before, "{line}");
    refused
}

#[test]
fn unsupported_incomplete_and_busy_groups_are_refused() {
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let group = fixture.volume_group(1, "data", &[6 * GIB, 3 * GIB]);
    let volume = group.files.qcow2(10, &alias("web"), "compat=1.1");
    set_meta(&volume, &[("DISKTYPE", "HEVD")]);
    group.add_all(&[&volume]);
    let (name, line, [first, second]) = (&group.name, group.attach_line(""), [0, 1].map(|lun| group.luns[lun].path()));
    let refuse = |reason: &str, mention: &str| assert_refused(&fixture, &group, &line, reason, mention);
    refuse("DOMAIN_NOT_SUPPORTED", "hosted engine");
    set_meta(&volume, &[("DISKTYPE", "DATA")]);
    group.store(&[&volume]);

    let empty = Lun::new(&fixture.cluster.path("empty"), GIB);
    for (line, reason, mention) in [
        (format!("domain attach {first}"), "LUN_MISSING", "another LUN"),
        (format!("domain attach {second}"), "DOMAIN_MISSING", second),
        (format!("{line} --device {}", empty.path()), "LUN_UNSUITABLE", empty.path()),
    ] {
        assert_refused(&fixture, &group, &line, reason, mention);
    }
    group.set(&[("VERSION", "4")]);
    refuse("DOMAIN_NOT_SUPPORTED", "version 4");
    group.set(&[("VERSION", "5")]);
    group.lvm(&format!("vgchange --deltag MDT_ROLE=Regular --addtag MDT_ROLE=Master {name}"));
    refuse("DOMAIN_CORRUPT", "checksum");
    group.lvm(&format!("vgchange --deltag MDT_ROLE=Master --addtag MDT_ROLE=Regular {name}"));
    for (options, reason, mention) in
        [("-l 2 --stripes 2", "DOMAIN_NOT_SUPPORTED", "not linear"), ("-l 100%FREE", "NO_SPACE", "free space")]
    {
        group.lvm(&format!("lvcreate -an -Zn {options} -n {} {name}", id(21)));
        refuse(reason, mention);
        group.lvm(&format!("lvremove -f {name}/{}", id(21)));
    }
    let move_ids = |lun: &str| {
        group.lvm(&format!("lvremove -f {name}/ids"));
        group.lvm(&format!("lvcreate -an -Zn -l 1 -n ids {name} {lun}"));
    };
    move_ids(second);
    assert!(refuse("DOMAIN_NOT_SUPPORTED", "`ids`").hint().contains("pvmove"));
    move_ids(first);

    // Device-mapper claims the LUN of an active logical volume in the same way.
    let claim = rustix::fs::open(second, OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()).expect("claimed");
    assert!(refuse("LUN_IN_USE", second).hint().contains("vgchange"));
    drop(claim);

    let pool = id(9);
    group.set(&[("POOL_UUID", &pool)]);
    let option = format!("--from-pool {pool}");
    assert!(refuse("DOMAIN_TAKEN", &pool).hint().ends_with(&option));
    assert_eq!(list(&fixture.sdm, "domain").len(), 0);
    nothing_is_open(&fixture.sdm);
    fixture.done(&group.attach_line(&option));

    let other = Fixture::start(&Topology::standard()).expect("the tools were found");
    assert_refused(&other, &group, &line, "DOMAIN_TAKEN", name);
}

#[test]
fn renewing_host_is_refused_and_crashed_host_is_not() {
    if !ready("renewing_host_is_refused_and_crashed_host_is_not", NEEDS_SANLOCK) {
        return;
    }
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let group = fixture.volume_group(1, "data", &[6 * GIB]);
    group.add_all(&[&group.files.qcow2(10, &alias("web"), "compat=1.1")]);
    let volumes = group.volumes();
    // These commands only read and write the LUN, without a daemon.
    let sanlock = |verb: &str, host_id: u32| {
        let lockspace = format!("{}:{host_id}:{}:{}", group.name, group.luns[0].path(), volumes["ids"].locate(0).1);
        run("sanlock", &["direct", verb, "-s", &lockspace, "-o", "1", "-e", "node7"]);
    };
    sanlock("init", 0);
    sanlock("acquire_id", 7);
    let _daemon = Sanlock::start(&fixture.cluster.sanlock_dir("host-1"));
    for options in ["--dry-run", "--no-sanlock", "--sanlock --io-timeout 1s"] {
        let mut attach = fixture.sdm.start(&split_arguments(&group.attach_line(options)));
        until("the attach ends", || {
            sanlock("renew_id", 7);
            if attach.is_running() { Err("it runs".to_owned()) } else { Ok(()) }
        });
        attach.finish().refusal().says(5, "DOMAIN_HAS_LIVE_HOSTS", &["7 (node7)"]);
    }
    assert_eq!(group.volumes(), volumes);
    fixture.done(&group.attach_line("--sanlock --io-timeout 1s"));
    fixture.done("disk resize web 1GiB");
    fixture.detach("data");
    super::read_detached(&group);
}
