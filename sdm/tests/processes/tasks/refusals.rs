//! A dry run and the real command refuse the same tasks, before anything changes.

use super::site::Site;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;

#[track_caller]
fn assert_refused(site: &Site, line: &str, reason: &str, mentions: &[&str]) {
    let before = site.inventory();
    for line in [format!("{line} --dry-run"), line.to_owned()] {
        let refused = site.run(&line).refusal();
        let said = format!("{} {}", refused.message(), refused.hint());
        assert!(refused.reason() == reason && mentions.iter().all(|word| said.contains(word)), "{refused:?}");
    }
    assert_eq!(site.inventory(), before);
}

#[test]
fn disks_that_fit_only_one_by_one_are_refused_together() {
    let site = Site::start(&Topology::standard());
    site.create_san(10, 10);
    // A LUN has no holes, so these disks need their whole size.
    for disk in ["a", "b"] {
        site.done(&format!("disk create {disk} --domain slow --size 8MiB --format raw"));
    }
    assert_eq!(site.done("domain drain slow --to san --dry-run")["bytes"], 16 << 20);
    site.done("disk create c --domain slow --size 8MiB --format raw");
    assert_refused(&site, "domain drain slow --to san", "NO_SPACE", &["cannot fit", "sdm domain extend san"]);
    assert_refused(&site, "vm clone web many --count 11 --to san", "NO_SPACE", &["san"]);
}

#[test]
fn a_drain_that_cannot_fit_does_not_mark_its_lun() {
    let site = Site::start(&Topology::standard());
    let [_, second] = site.create_san(4, 20);
    site.done("disk create large --domain san --size 12MiB --format raw");
    let free = site.done("domain show san")["free_bytes"].clone();
    assert_refused(&site, &format!("domain drain san --device {second}"), "NO_SPACE", &["cannot fit"]);
    assert_eq!(site.done("domain show san")["free_bytes"], free);

    site.done(&format!("domain drain san --device {second} --mark-only"));
    assert_refused(&site, "disk create new --domain san --size 8MiB --format raw", "NO_SPACE", &["--cancel"]);
}

#[test]
fn a_domain_that_is_being_emptied_gets_no_new_disks() {
    let site = Site::start(&Topology::standard());
    let id = text_of(&site.done("domain drain fast --to slow --no-wait --limit 64K"), "task_id").to_owned();
    site.done(&format!("job pause {id}"));
    assert_refused(
        &site,
        "disk create new --domain fast --size 1MiB",
        "DOMAIN_DRAINING",
        &[&format!("sdm txn abort {id}")],
    );
    site.done(&format!("txn abort {id}"));
    site.await_end(&id);
    site.done("disk create new --domain fast --size 1MiB");
}

#[test]
fn no_command_ignores_a_disk_whose_domain_is_detached() {
    let site = Site::start(&Topology::standard());
    for line in ["disk move data --to slow", "vm snapshot web one", "gc run", "domain maintenance slow"] {
        site.done(line);
    }
    assert!(site.done("domain detach slow --yes").to_string().contains("web"));
    assert_eq!(site.done("vm show web")["absent_drives"][0]["device"], "vdb");
    for arguments in [&["vm", "show", "web"][..], &["vm", "list"]] {
        assert!(site.cluster.sdm().run_for_people(arguments).stdout.contains("vdb"), "{arguments:?}");
    }
    for line in [
        "vm delete-snapshot web one",
        "vm move web --to fast",
        "vm clone web a",
        "vm clone web a --snapshot one",
        "vm snapshot web two",
        "vm revert web one",
        "vm export web web.ova",
        "replica create r --vm web --to fast",
    ] {
        assert_refused(&site, line, "DISK_NOT_FOUND", &["vdb", "sdm domain attach"]);
    }
    assert!(site.done("vm delete web")["notes"].to_string().contains("vdb"));
}
