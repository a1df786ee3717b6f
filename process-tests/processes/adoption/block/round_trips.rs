//! Guests see the same data whichever of sdm and oVirt has the domain.

use super::assert_same_data;
use super::read_detached;
use super::write_blocks;
use crate::adoption::Fixture;
use crate::adoption::fates;
use crate::images::noise;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::ovirt_domain::NO_PARENT;
use sdm_test_cluster::ovirt_domain::alias;
use sdm_test_cluster::ovirt_domain::id;
use sdm_test_cluster::ovirt_domain::name_of;
use sdm_test_cluster::ovirt_domain::set_meta;
use sdm_test_cluster::text_of;
use sdm_test_cluster::volume_group::EXTENT;
use sdm_test_cluster::volume_group::GIB;
use sdm_test_cluster::volume_group::Lun;
use sdm_test_cluster::volume_group::MIB;
use sdm_test_cluster::volume_group::VolumeGroup;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use std::path::PathBuf;

/// Adds the template `base` and clones of it, and returns their leaves.
fn add_template<const N: usize>(group: &VolumeGroup, clones: [(u32, &str); N]) -> [PathBuf; N] {
    let template = group.files.qcow2(20, &alias("base"), "compat=1.1");
    write_blocks(&template, 1);
    let leaves = clones.map(|(number, name)| group.files.clone_of(&template, number, name));
    for (block, leaf) in (2..).zip(&leaves) {
        write_blocks(leaf, block);
    }
    group.add_all(&leaves.iter().chain([&template]).map(PathBuf::as_path).collect::<Vec<_>>());
    leaves
}

#[test]
fn adopted_group_is_used_extended_and_returned() {
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let mut group = fixture.volume_group(1, "data", &[8 * GIB, 2 * GIB]);
    group.soil(0, 36..61);
    group.soil(1, 0..13);
    let raw = group.files.raw(10, &alias("db"));
    write_blocks(&raw, 1);
    // Preallocation spreads the clusters over three extents. The upper layers have old backing file names.
    let base = group.files.qcow2(14, &alias("web"), "preallocation=metadata");
    write_blocks(&base, 1);
    let middle = group.files.snapshot(&base, 17, "compat=0.10", true);
    write_blocks(&middle, 2);
    let web = group.files.snapshot(&middle, 16, "compat=1.1", true);
    write_blocks(&web, 3);
    group.add(&raw, &[(1, 12), (0, 60)]);
    group.add(&base, &[(1, 5), (0, 50), (1, 2)]);
    group.add(&middle, &[(1, 0)]);
    group.add(&web, &[(0, 40), (1, 7)]);
    group.store(&[&raw, &base, &middle, &web]);
    let [first, second] = add_template(&group, [(30, "first"), (34, "second")]);
    let special = group.volumes();
    group.write(&special["master"], MIB, b"the definition of a VM");

    let before = group.hash();
    let plan = fixture.done(&group.attach_line("--dry-run"));
    assert_eq!(fates(&plan), ["base", "db", "first", "second", "web"].map(|name| format!("{name} legal ")));
    assert_eq!(group.hash(), before);
    let [a, b] = [0, 1].map(|lun| group.luns[lun].path().to_owned());
    fixture.done(&format!("domain attach --device {b} --device {a}"));
    fixture.refused(&format!("domain attach --device {a} --device {b}")).says(4, "DOMAIN_EXISTS", &["data"]);
    fixture.assert_consistent("data");
    let foreign = group.report("vgs --foreign", "vg_systemid,vg_free").remove(0);
    assert!(foreign[0].starts_with("sdm-") && foreign[1] == "0", "{foreign:?}");
    assert_eq!([text_of(&fixture.done("disk show web"), "id"), &fixture.leaf_id("web")], [&id(14), &id(16)]);
    assert_eq!(names(&items(&fixture.done("snapshot list web"))), ["ovirt-1", "ovirt-2"]);
    assert_eq!(names(&list(&fixture.sdm, "template")), ["base"]);
    for (disk, file) in [("db", &raw), ("web", &web), ("second", &second)] {
        fixture.assert_holds(disk, file);
    }
    assert_eq!(fixture.done("gc audit data --grace 100ms --apply")["findings"], serde_json::json!([]));

    let total = || fixture.done("domain show data")["total_bytes"].as_u64().expect("a size");
    let small = total();
    group.luns[0].grow_to(9 * GIB);
    group.luns[1].grow_to(3 * GIB);
    fixture.done("domain extend data");
    // Each growth loses one extent to its owner records.
    assert_eq!(total(), small + 14 * EXTENT);
    group.luns.push(Lun::new(&fixture.cluster.path("added"), GIB));
    fixture.done(&format!("domain extend data --device {}", group.luns[2].path()));
    let odd = noise(fixture.cluster.scratch().path(), "odd", 1);
    for line in [
        &format!("disk import {} --name odd --format raw", text(&odd)),
        "snapshot create first later",
        "snapshot create db later",
        "disk resize db 1GiB",
        "disk clone base third",
        "disk delete second",
        "snapshot delete web ovirt-2 --yes",
        "gc run",
    ] {
        fixture.done(line);
    }
    // This takes all free extents, so it would overwrite any that are not free.
    let free = fixture.done("domain show data")["free_bytes"].as_u64().expect("a size");
    fixture.done(&format!("disk create full --size {free}B --format raw"));
    fixture.assert_consistent("data");

    let template = group.files.image(20).join(id(21));
    let zeros = group.files.raw(50, "");
    let expected =
        [("db", &raw), ("web", &web), ("first", &first), ("third", &template), ("odd", &odd), ("full", &zeros)];
    let leaves = expected.map(|(disk, _)| fixture.leaf_id(disk));
    fixture.detach("data");
    let (files, volumes) = (read_detached(&group), group.volumes());
    for ((_, file), leaf) in expected.iter().zip(leaves) {
        assert_same_data(file, &files[&leaf]);
    }
    assert!(!files.contains_key(name_of(&second)));
    for name in ["metadata", "ids", "leases", "inbox", "outbox", "xleases", "master"] {
        assert_eq!(volumes[name], special[name]);
    }
    assert_eq!(volumes[&id(11)].segments, special[&id(11)].segments);
    assert_eq!(group.read(&volumes["master"], MIB, 22), b"the definition of a VM");
    assert_eq!([&group.keys()["TYPE"], &group.keys()["DESCRIPTION"]], ["FCP", "data"]);
    let areas = group.report("pvs", "pv_name,pv_mda_used_count");
    assert_eq!(areas.iter().filter(|row| row[1] == "2").map(|row| &row[0]).collect::<Vec<_>>(), [&a], "{areas:?}");
}

#[test]
fn volumes_that_are_no_disks_are_held_and_a_parent_mismatch_is_illegal() {
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let group = fixture.volume_group(1, "data", &[8 * GIB]);
    let thin = |number: u32, name: &str| group.files.qcow2(number, &alias(name), "compat=1.1");
    let [base, unfinished, deleted, cleared] =
        [(10, "merged"), (20, "a"), (30, "b"), (40, "c")].map(|(number, name)| thin(number, name));
    let leaf = group.files.snapshot(&base, 12, "compat=1.1", false);
    for file in [&unfinished, &deleted, &cleared] {
        write_blocks(file, 1);
    }
    group.add_all(&[&base, &leaf, &unfinished, &deleted, &cleared]);
    std::fs::write(cleared.with_extension("meta"), "").expect("written");
    group.store(&[&cleared]);
    for (number, options) in [
        (12, format!("--deltag PU_{} --addtag PU_{}", id(11), id(99))),
        (21, format!("--deltag IU_{} --deltag PU_{NO_PARENT} --deltag MD_3 --addtag OVIRT_VOL_INITIALIZING", id(20))),
        (31, format!("--deltag IU_{0} --addtag IU__remove_me_{0}", id(30))),
    ] {
        group.lvm(&format!("lvchange {options} {}/{}", group.name, id(number)));
    }
    group.lvm(&format!("lvcreate -an -Zn -l 1 -n scratch {}", group.name));
    let before = group.volumes();

    let found = fates(&fixture.done(&group.attach_line("--dry-run")));
    let expected = [
        ("merged illegal", "another parent"),
        ("skipped", "not finished"),
        ("skipped", "deleted"),
        ("skipped", "slot"),
    ];
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    for (state, problem) in expected {
        assert!(found.iter().any(|fate| fate.contains(state) && fate.contains(problem)), "{problem}: {found:#?}");
    }
    fixture.attach_group(&group);
    fixture.refused("snapshot create merged one").says(5, "DISK_ILLEGAL", &["another parent"]);
    fixture.done("gc run");
    let free = fixture.done("domain show data")["free_bytes"].as_u64().expect("a size");
    fixture.done(&format!("disk create full --size {free}B --format raw"));
    for file in [&unfinished, &deleted, &cleared] {
        let kept = fixture.cluster.path("kept");
        group.copy_to_file(&before[name_of(file)], &kept);
        assert_same_data(file, &kept);
    }

    // A detach would leave their extents free.
    fixture.done("domain maintenance data");
    fixture.refused("domain detach data --yes").says(5, "DOMAIN_IN_USE", &["data"]);
    fixture.done("domain activate data");
    let garbage = list(&fixture.sdm, "gc");
    assert_eq!(garbage.len(), 3, "{garbage:#?}");
    for item in &garbage {
        drop(fixture.done(&format!("gc unhold {} --yes", text_of(item, "id"))));
    }
    fixture.detach("data");
    assert_eq!(group.volumes()["scratch"], before["scratch"]);
    group.lvm(&format!("lvremove -f {}/scratch", group.name));
    assert_eq!(read_detached(&group).len(), 3);
}

#[test]
fn created_domain_goes_to_ovirt_and_returns_with_its_changes() {
    if !ready("the file system of `master`", &[Need::Tool("e2fsck")]) {
        return;
    }
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let lun = Lun::new(&fixture.cluster.path("lun"), 6 * GIB);
    fixture.done(&format!("domain create san --device {}", lun.path()));
    let name = text_of(&fixture.done("domain show san"), "id").to_owned();
    let group = VolumeGroup::on(fixture.cluster.scratch().path(), &name, vec![lun]);
    fixture.cluster.await_reach("san", &["host-1"]);
    let image = noise(fixture.cluster.scratch().path(), "image", 3);
    fixture.done(&format!("disk import {} --name raw --format raw", text(&image)));
    for disk in ["changed", "deleted"] {
        fixture.done(&format!("disk create {disk} --size 256MiB --label env=prod"));
    }
    for line in
        ["template make raw golden", "disk clone golden vm", "snapshot create vm one", "snapshot create changed one"]
    {
        fixture.done(line);
    }
    let identity = |disk: &str| {
        let shown = fixture.done(&format!("disk show {disk}"));
        ["id", "labels", "virtual_size"].map(|key| shown[key].clone())
    };
    let before = ["raw", "golden", "vm", "changed"].map(identity);
    let [raw, vm, changed, deleted] = ["raw", "vm", "changed", "deleted"].map(|disk| fixture.leaf_id(disk));
    fixture.detach("san");

    let (files, volumes) = (read_detached(&group), group.volumes());
    for leaf in [&raw, &vm] {
        assert_same_data(&image, &files[leaf]);
    }
    let master = fixture.cluster.path("master");
    group.copy_to_file(&volumes["master"], &master);
    run("e2fsck", &["-fn", text(&master)]);
    assert_eq!(group.read(&volumes["xleases"], MIB, 4), 0x1215_2016_u32.to_be_bytes());
    fixture.attach_group(&group);
    assert_eq!(["raw", "golden", "vm", "changed"].map(identity), before);
    assert_eq!(names(&items(&fixture.done("snapshot list vm"))), ["one"]);
    fixture.assert_consistent("san");
    fixture.detach("san");

    // The new volumes take the slot and the extent of the deleted one.
    group.set(&[("POOL_UUID", &id(9))]);
    group.lvm(&format!("lvremove -f {name}/{deleted}"));
    write_blocks(&files[&changed], 1);
    let leaf = group.files.snapshot(&files[&changed], 10, "compat=1.1", false);
    write_blocks(&leaf, 2);
    let added = group.files.qcow2(20, &alias("added"), "compat=1.1");
    write_blocks(&added, 3);
    set_meta(&files[&raw], &[("CAP", &EXTENT.to_string())]);
    run("qemu-io", &["-f", "raw", "-c", "write -P 7 100M 64k", text(&files[&raw])]);
    group.add_all(&[&leaf, &added]);
    group.store(&[&files[&changed], &files[&raw]]);
    group.set(&[("POOL_UUID", "")]);

    fixture.attach_group(&group);
    assert_eq!(names(&list(&fixture.sdm, "disk")), ["added", "changed", "golden", "raw", "vm"]);
    assert_eq!(["golden", "vm", "changed"].map(identity), before[1..]);
    assert_eq!(names(&items(&fixture.done("snapshot list changed"))), ["one", "ovirt-1"]);
    for (disk, file) in [("changed", &leaf), ("added", &added), ("raw", &files[&raw]), ("vm", &image)] {
        fixture.assert_holds(disk, file);
    }
    fixture.assert_consistent("san");
}

#[test]
fn template_in_two_groups_gets_new_ids_in_the_second() {
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let [one, two] = [(1, "one"), (2, "two")].map(|(number, name)| fixture.volume_group(number, name, &[6 * GIB]));
    let ([a], [b, c]) = (add_template(&one, [(30, "a")]), add_template(&two, [(40, "b"), (44, "c")]));
    for group in [&one, &two] {
        fixture.attach_group(group);
    }
    let templates = list(&fixture.sdm, "template");
    assert!(templates.len() == 2 && templates[0]["id"] == id(20) && templates[1]["id"] != id(20), "{templates:#?}");
    for (disk, file) in [("a", &a), ("c", &c)] {
        fixture.assert_holds(disk, file);
    }
    for domain in ["one", "two"] {
        fixture.assert_consistent(domain);
    }

    fixture.detach("two");
    let files = read_detached(&two);
    assert!(!files.contains_key(&id(21)), "{files:?}");
    for leaf in [&b, &c] {
        assert_same_data(leaf, &files[name_of(leaf)]);
    }
    fixture.attach_group(&two);
    assert_eq!(list(&fixture.sdm, "template")[1]["id"], templates[1]["id"]);
}

#[test]
fn attached_image_has_no_bytes_of_a_disk_that_ovirt_deleted() {
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let group = fixture.volume_group(1, "data", &[6 * GIB]);
    let web = group.files.qcow2(10, &alias("web"), "extended_l2=on");
    let mut soiled = std::fs::read(&web).expect("read");
    soiled.resize(4 << 20, 0xa5);
    std::fs::write(&web, soiled).expect("written");
    run("qemu-io", &["-c", "write -P 1 0 4k", "-c", "write -P 2 1M 4k", text(&web)]);
    group.add_all(&[&web]);
    fixture.attach_group(&group);

    let exported = fixture.cluster.path("exported");
    fixture.done(&format!("disk export web {}", text(&exported)));
    assert_same_data(&web, &exported);
    assert!(!std::fs::read(&exported).expect("read").windows(16).any(|window| window == [0xa5; 16]));
}

#[test]
fn attach_keeps_the_data_of_an_image_that_has_lost_a_table() {
    let Some(fixture) = Fixture::start_with_lvm() else { return };
    let group = fixture.volume_group(1, "data", &[6 * GIB]);
    let web = group.files.qcow2(10, &alias("web"), "compat=1.1");
    run("qemu-io", &["-c", "write -P 1 0 4M", text(&web)]);
    let mut damaged = std::fs::read(&web).expect("read");
    let l1_offset = u64::from_be_bytes(damaged[40..48].try_into().expect("eight bytes")) as usize;
    damaged[l1_offset..][..8].fill(0);
    std::fs::write(&web, &damaged).expect("written");
    group.add_all(&[&web]);
    let volume = group.volumes().remove(name_of(&web)).expect("the volume");
    fixture.attach_group(&group);
    assert!(group.read(&volume, 0, damaged.len()) == damaged);
}
