//! A dry run and the real command refuse the same tasks, before anything changes.

use super::site::Site;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::text;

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
    let second = site.create_san(4, 20);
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
    site.cluster.make_domain("vault");
    for line in ["disk move data --to slow", "vm snapshot web one", "gc run", "domain maintenance slow"] {
        site.done(line);
    }
    let detached = site.run("domain detach slow --yes");
    assert!(detached.code == 0 && detached.stderr.contains("VM web"), "{detached:?}");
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
        "replica create r --vm web --to vault",
    ] {
        assert_refused(&site, line, "DISK_NOT_FOUND", &["vdb", "sdm domain attach"]);
    }
    assert!(site.done("vm delete web")["notes"].to_string().contains("vdb"));
}

#[test]
fn an_upload_that_cannot_fit_is_refused_before_it_begins() {
    if !ready("the space of uploads", &[Need::Tool("qemu-img")]) {
        return;
    }
    let site = Site::start(&Topology::standard());
    site.create_san(10, 10);
    for line in [
        "disk resize root 12MiB",
        "disk resize data 12MiB",
        "vm export web web.ova",
        "replica create r --vm web --to slow",
        "replica sync r",
    ] {
        site.done(line);
    }
    assert_refused(&site, "vm import web.ova --name a --domain san", "NO_SPACE", &["san"]);
    assert_refused(
        &site,
        &format!("replica restore r --dir {} --to san", text(&site.cluster.path("slow"))),
        "NO_SPACE",
        &["san"],
    );
    assert!(items(&site.done("txn log --kind disk-import --object domain/san")).is_empty());
}

#[test]
fn a_replacement_is_refused_if_a_disk_has_taken_the_name_of_another_one() {
    let site = Site::start(&Topology::standard());
    for line in [
        "replica create r --vm web --to slow",
        "replica sync r",
        "vm detach web data",
        "replica set r --exclude data",
        "disk rename data other",
        "disk rename root data",
    ] {
        site.done(line);
    }
    assert_refused(&site, "replica restore r --replace --yes --to fast", "DISK_EXISTS", &["sdm disk rename data"]);
}

#[test]
fn a_replica_is_not_deleted_while_it_is_restored() {
    let site = Site::start(&Topology::standard());
    site.done("replica create r --vm web --to slow");
    site.done("replica sync r");
    site.close_gate(1);
    let id = text_of(&site.done("replica restore r --to fast --no-wait"), "task_id").to_owned();
    site.await_gate(1);
    assert_eq!(site.run("replica delete r --no-wait-lock").refusal().reason(), "LOCKED");
    site.open_gate(1);
    assert_eq!(site.await_end(&id)["phase"], "committed");
    site.done("replica verify r");
}
