//! What an adoption makes of each kind of image, and that all operations work on the disks afterwards.

use super::Fixture;
use super::attach_line;
use super::fates;
use crate::membership::backup::await_reach;
use crate::membership::backup::await_worker;
use crate::membership::backup::restore;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::ovirt_domain::OvirtDomain;
use sdm_test_cluster::ovirt_domain::SIZE;
use sdm_test_cluster::ovirt_domain::alias;
use sdm_test_cluster::ovirt_domain::assert_blocks;
use sdm_test_cluster::ovirt_domain::id;
use sdm_test_cluster::ovirt_domain::keys_of;
use sdm_test_cluster::ovirt_domain::name_of;
use sdm_test_cluster::ovirt_domain::set_meta;
use sdm_test_cluster::ovirt_domain::write_block;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const OVF_DESCRIPTION: &str = r#"{"Updated":true,"Size":10240,"Last Updated":"Mon","Disk Description":"OVF_STORE"}"#;

fn meta(volume: &Path, key: &str) -> String {
    keys_of(&volume.with_extension("meta")).remove(key).unwrap_or_default()
}

/// The disk `web`, with blocks 1 to 3 in three volumes. Its upper layers have old backing file names.
fn add_chain(domain: &OvirtDomain) {
    let base = domain.raw(10, &alias("web"));
    write_block(&base, 1);
    // The ids of the layers are not in the order of the chain.
    let middle = domain.snapshot(&base, 13, "compat=0.10", true);
    write_block(&middle, 2);
    write_block(&domain.snapshot(&middle, 12, "compat=1.1", true), 3);
}

/// The template `base` with block 1, and its clones `first` and `second`, which also have block 2.
fn add_template(domain: &OvirtDomain, clones: [(u32, &str); 2]) {
    let template = domain.qcow2(20, &alias("base"), "compat=1.1");
    write_block(&template, 1);
    for (number, name) in clones {
        write_block(&domain.clone_of(&template, number, name), 2);
    }
}

#[test]
fn chains_and_clones_are_adopted_in_place_and_support_all_operations() {
    for version in [4, 5] {
        let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
        fixture.cluster.make_domain("other");
        let domain = fixture.ovirt_domain(1, "data", version);
        add_chain(&domain);
        add_template(&domain, [(30, "first"), (34, "second")]);
        let tracked = domain.qcow2(40, &alias("tracked"), "preallocation=falloc");
        set_meta(&tracked, &[("TYPE", "PREALLOCATED"), if version == 4 { ("SIZE", "0") } else { ("CAP", "0") }]);
        run("qemu-img", &["bitmap", "--add", text(&tracked), "checkpoint-1"]);
        let inode = tracked.metadata().expect("a file").ino();

        let before = domain.hashes();
        let plan = fixture.done(&attach_line(&domain, "--dry-run"));
        assert_eq!(fates(&plan), ["base", "first", "second", "tracked", "web"].map(|name| format!("{name} legal ")));
        assert_eq!(domain.hashes(), before);
        fixture.done(&attach_line(&domain, ""));
        fixture.assert_consistent("data");
        let web = fixture.done("disk show web");
        assert_eq!([text_of(&web, "id"), text_of(&web, "placement_id")], [id(10), id(10)]);
        assert_eq!(fixture.leaf("web"), domain.image(10).join(id(12)));
        assert_eq!(names(&items(&fixture.done("snapshot list web"))), ["ovirt-1", "ovirt-2"]);
        assert_eq!(names(&list(&fixture.sdm, "template")), ["base"]);
        assert_eq!(fixture.done("disk show tracked")["virtual_size"], SIZE);
        assert_eq!(fixture.leaf("tracked").metadata().expect("a file").ino(), inode);
        assert_eq!(fixture.done("gc audit data --grace 100ms --apply")["findings"], serde_json::json!([]));
        fixture.refused("disk delete base").says(5, "TEMPLATE_IN_USE", &[]);

        let export = fixture.cluster.path("web.raw");
        for line in [
            "disk attach web --host host-1",
            "disk detach web",
            "disk resize web 8MiB",
            &format!("disk export web {} --collapse", text(&export)),
            "disk clone web branch --snapshot ovirt-1",
            "snapshot create web new",
            "snapshot create tracked new",
            "disk clone base third",
            "disk flatten second",
            "disk delete branch",
            "disk delete second",
            "gc run",
            "snapshot delete web ovirt-2 --in-place",
            "snapshot delete web ovirt-1",
            "gc run",
        ] {
            fixture.done(line);
        }
        assert!(!domain.image(10).exists() && !domain.image(34).exists());
        assert_blocks(&fixture.leaf("web"), &[1, 2, 3]);
        assert_blocks(&fixture.leaf("third"), &[1]);
        assert_eq!(std::fs::read(export).expect("the export")[3 << 16], 3);
        assert!(run("qemu-img", &["info", text(&fixture.leaf("tracked"))]).contains("checkpoint-1"));
        assert_eq!(meta(&fixture.leaf("web"), "SIZE"), if version == 4 { "16384" } else { "" });
        assert_eq!(keys_of(&domain.metadata())["VERSION"], version.to_string());

        fixture.detach("data");
        fixture.done(&attach_line(&domain, ""));
        fixture.assert_consistent("data");
        assert_eq!(fixture.done("disk show first")["id"], id(30));
        fixture.done("snapshot create first again");
        assert_blocks(&fixture.leaf("first"), &[1, 2]);
        fixture.done("disk move web --to other");
        assert_blocks(&fixture.leaf("web"), &[1, 2, 3]);
    }
}

#[test]
fn names_are_valid_and_unique_and_special_disks_keep_their_type() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    fixture.cluster.make_domain("other");
    fixture.done("disk create taken --size 1MiB");
    let domain = fixture.ovirt_domain(1, "data", 5);
    let cut = format!(r#"{{"DiskAlias":"cut","DiskDescription":"{}"#, "x".repeat(171));
    let descriptions =
        [&alias("twin"), &alias("twin"), &alias("taken"), &alias("Müller's disk"), "", &cut, "free text"];
    for (number, description) in (100..).step_by(2).zip(descriptions) {
        domain.raw(number, description);
    }
    let special = [(50, "ISOF", "installer.iso"), (52, "MEMD", "dump"), (54, "MEMM", "conf"), (56, "SCRD", "scratch")];
    for (number, code, name) in special {
        set_meta(&domain.raw(number, &alias(name)), &[("DISKTYPE", code)]);
    }
    // The length of an ISO image is a multiple of 2,048 bytes.
    let (iso, iso_bytes) = (domain.image(50).join(id(51)), vec![7; 3 * 2048]);
    std::fs::write(&iso, &iso_bytes).expect("written");
    set_meta(&iso, &[("CAP", "6144")]);
    let store = domain.raw(60, OVF_DESCRIPTION);
    set_meta(&store, &[("DISKTYPE", "OVFS")]);
    write_block(&store, 1);
    let before = domain.hashes();

    let table = fixture.sdm.run_for_people(&split_arguments(&attach_line(&domain, "--dry-run"))).stdout;
    assert!(table.contains("Müller's disk") && table.contains("legal disks: 12,"), "{table}");
    fixture.done(&attach_line(&domain, ""));
    fixture.assert_consistent("data");
    let name = |number: u32| text_of(&fixture.done(&format!("disk show {}", id(number))), "name").to_owned();
    let suffixed = |stem: &str, number: u32| format!("{stem}-{:.8}", id(number));
    let (first, second) = if id(100) < id(102) { (100, 102) } else { (102, 100) };
    assert_eq!([name(first), name(second)], ["twin".to_owned(), suffixed("twin", second)]);
    assert_eq!([name(104), name(108)], [suffixed("taken", 104), suffixed("disk", 108)]);
    assert_eq!([106, 110, 112, 60].map(name), ["Muller-s-disk", "cut", "free-text", "OVF_STORE"]);
    fixture.done("snapshot create Muller-s-disk one");
    assert_eq!(fixture.done("disk show Muller-s-disk")["ovirt_alias"], "Müller's disk");
    assert!(meta(&fixture.leaf("Muller-s-disk"), "DESCRIPTION").contains(r"M\u00fcller's disk"));

    for (_, code, name) in special {
        fixture.done(&format!("disk move {name} --to other"));
        assert_eq!(meta(&fixture.leaf(name), "DISKTYPE"), code);
    }
    assert_eq!(std::fs::read(fixture.leaf("installer.iso")).expect("the image"), iso_bytes);
    fixture.assert_consistent("other");

    for line in ["attach OVF_STORE --host host-1", "move OVF_STORE --to other", "delete OVF_STORE"] {
        fixture.refused(&format!("disk {line}")).says(5, "OVF_STORE_DISK", &["VM definitions"]);
    }
    fixture.done(&format!("disk export OVF_STORE {}", text(&fixture.cluster.path("ovf.tar"))));
    fixture.done("volume repair OVF_STORE");
    fixture.detach("data");
    let after = domain.hashes();
    for file in [store.with_extension("meta"), store] {
        assert_eq!(after[&file], before[&file]);
    }
    fixture.done(&attach_line(&domain, ""));
    fixture.refused("disk delete OVF_STORE").says(5, "OVF_STORE_DISK", &[]);
    fixture.done(&format!("volume set-illegal {} --reason migrated", id(61)));
    fixture.done("disk delete OVF_STORE");
}

#[test]
fn incomplete_images_are_marked_and_nothing_is_deleted() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let domain = fixture.ovirt_domain(1, "data", 5);
    let layered = |number: u32, name: &str| {
        let base = domain.raw(number, &alias(name));
        (domain.snapshot(&base, number + 2, "compat=1.1", false), base)
    };
    let remove = |file: &Path| std::fs::remove_file(file).expect("removed");
    set_meta(&domain.raw(10, &alias("filling")), &[("LEGALITY", "ILLEGAL")]);
    set_meta(&domain.raw(14, &alias("fake")), &[("LEGALITY", "FAKE")]);
    let (middle, base) = layered(20, "merging");
    let leaf = domain.snapshot(&middle, 23, "compat=1.1", false);
    run("qemu-img", &["rebase", "-u", "-F", "raw", "-b", name_of(&base), text(&leaf)]);
    remove(&layered(30, "half").0.with_extension("meta"));
    domain.snapshot(&layered(40, "preview").1, 43, "compat=1.1", false);
    std::fs::write(layered(50, "damaged").0, "no header").expect("written");
    run("qemu-img", &["rebase", "-u", "-F", "raw", "-b", "../../elsewhere", text(&layered(54, "escaping").0)]);
    remove(&layered(60, "baseless").1);
    std::fs::write(domain.raw(70, "").with_extension("meta"), "NONE=####\nEOF\n").expect("written");
    domain.link(&domain.raw(80, &alias("base")), 84);
    std::fs::write(domain.raw(90, &alias("fine")).with_extension("meta.new"), "CAP=").expect("written");
    domain.raw(94, &alias("deleted"));
    let removed = format!("_remove_me_{}", id(94));
    std::fs::rename(domain.image(94), domain.root.join("images").join(&removed)).expect("renamed");
    std::fs::create_dir_all(domain.root.join("master/tasks")).expect("created");
    std::fs::write(domain.root.join("master/tasks/one"), "task").expect("written");
    let mut before = domain.hashes();
    before.retain(|path, _| !path.starts_with(domain.root.join("dom_md")));

    let found = fates(&fixture.done(&attach_line(&domain, "--dry-run")));
    let expected = [
        ("filling illegal", "oVirt marked"),
        ("fake illegal", "oVirt marked"),
        ("merging illegal", "during a merge"),
        ("half illegal", "has no .meta file"),
        ("preview illegal", "not in its chain"),
        ("damaged illegal", "is damaged"),
        ("escaping illegal", "../../elsewhere"),
        (&format!("{} skipped", id(60)), "its file is missing"),
        (&format!("{} skipped", id(70)), "oVirt cleared"),
        (&format!("{} skipped", id(84)), "half-made clone"),
        (&format!("{removed} skipped"), "oVirt deleted"),
        ("base legal", ""),
        ("fine legal", ""),
    ];
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    for (start, problem) in expected {
        assert!(found.iter().any(|fate| fate.starts_with(start) && fate.contains(problem)), "{start}: {found:#?}");
    }

    let attached = fixture.sdm.run(&split_arguments(&attach_line(&domain, "")));
    assert!(attached.stderr.contains("7 illegal disks") && attached.stdout.contains("images/: 4"), "{attached:?}");
    fixture.refused("disk attach merging --host host-1").says(5, "DISK_ILLEGAL", &["during a merge"]);
    let audit = fixture.done("gc audit data --grace 100ms --apply");
    let kinds: Vec<_> = audit["findings"].as_array().expect("findings").iter().map(|at| text_of(at, "kind")).collect();
    assert_eq!(kinds, ["unknown"; 4], "{audit:#}");
    fixture.done("gc run");
    let after = domain.hashes();
    for (path, hash) in &before {
        assert_eq!(after.get(path), Some(hash), "{}", path.display());
    }
    fixture.done(&format!("volume set-legal {} --reason complete", id(11)));
    fixture.done("disk attach filling --host host-1");
}

#[test]
fn disk_with_a_missing_or_wrong_backing_format_is_illegal() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let domain = fixture.ovirt_domain(1, "data", 5);
    let base = domain.qcow2(10, &alias("wrong"), "compat=1.1");
    domain.snapshot(&base, 12, "compat=1.1", false);
    set_meta(&base, &[("FORMAT", "RAW")]);
    let leaf = domain.snapshot(&domain.raw(20, &alias("missing")), 22, "compat=1.1", false);
    let mut bytes = std::fs::read(&leaf).expect("read");
    // QEMU ignores an extension of an unknown type.
    let at = bytes.windows(4).position(|kind| kind == [0xE2, 0x79, 0x2A, 0xCA]).expect("a backing format");
    bytes[at] = 1;
    std::fs::write(&leaf, bytes).expect("written");

    let found = fates(&fixture.done(&attach_line(&domain, "--dry-run")));
    for (start, problem) in [("wrong illegal", "backing format"), ("missing illegal", "backing file is raw")] {
        assert!(found.iter().any(|fate| fate.starts_with(start) && fate.contains(problem)), "{start}: {found:#?}");
    }
}

#[test]
fn template_in_two_domains_gets_new_ids_in_the_second() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let [first, second] = [(1, "one"), (2, "two")].map(|(number, name)| fixture.ovirt_domain(number, name, 5));
    add_template(&first, [(30, "a"), (34, "b")]);
    add_template(&second, [(40, "c"), (44, "d")]);
    fixture.done(&attach_line(&first, ""));
    let plan = fixture.done(&attach_line(&second, "--dry-run"));
    let planned = plan["images"].as_array().and_then(|images| images.iter().find(|image| image["template"] == true));
    let planned = planned.expect("a template");
    assert!(planned["notes"].to_string().contains(&id(20)), "{planned}");
    fixture.done(&attach_line(&second, ""));

    let copy = fixture.done(&format!("disk show {}", text_of(planned, "name")));
    assert!(copy["id"] == planned["disk_id"] && copy["id"] != id(20) && copy["shares_with_count"] == 2, "{copy}");
    assert_eq!(
        [fixture.done("disk show base")["id"].clone(), fixture.done("disk show c")["id"].clone()],
        [id(20), id(40)]
    );
    for clone in ["a", "c", "d"] {
        assert_blocks(&fixture.leaf(clone), &[1, 2]);
    }
    for domain in ["one", "two"] {
        fixture.assert_consistent(domain);
    }
    for line in ["disk delete a", "disk delete b", "disk delete base", "gc run", "snapshot create c later"] {
        fixture.done(line);
    }
    assert_blocks(&fixture.leaf("c"), &[1, 2]);
}

#[test]
fn clones_follow_a_replaced_image_id_and_a_second_copy_of_the_template_is_skipped() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let [first, second] = [(1, "one"), (2, "two")].map(|(number, name)| fixture.ovirt_domain(number, name, 5));
    // Only the image id is the same in both domains.
    let other = first.raw(20, &alias("other"));
    for extension in ["", "meta"] {
        let renamed = other.with_file_name(id(29)).with_extension(extension);
        std::fs::rename(other.with_extension(extension), renamed).expect("renamed");
    }
    add_template(&second, [(40, "c"), (44, "d")]);
    fixture.done(&attach_line(&first, ""));
    fixture.done(&attach_line(&second, ""));
    let template = fixture.done("disk show base");
    assert_eq!(meta(&second.image(40).join(id(21)), "IMAGE"), text_of(&template, "id"));

    fixture.detach("two");
    let copy = second.raw(20, &alias("again"));
    fixture.done(&attach_line(&second, ""));
    assert!(copy.exists());
    assert_eq!(items(&fixture.done("disk list --domain two")).len(), 3);
    assert_blocks(&fixture.leaf("c"), &[1, 2]);
}

#[test]
fn disks_that_ovirt_added_to_a_detached_domain_are_adopted() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let domain = OvirtDomain::at(&fixture.cluster.make_domain("fast"));
    for line in ["disk create own --size 4MiB", "template make own golden", "snapshot create own kept"] {
        fixture.done(line);
    }
    let golden = fixture.done("disk show golden");
    let golden = Path::new(text_of(&golden["volumes"][0], "path"));
    // A directory that an attempt of sdm published and never committed.
    let (own, orphan) = (fixture.leaf("own"), domain.image(90));
    run("cp", &["-r", text(own.parent().expect("a directory")), text(&orphan)]);
    fixture.detach("fast");
    assert!(!orphan.exists(), "oVirt would offer it as a disk");
    add_chain(&domain);
    write_block(&domain.clone_of(golden, 30, "own"), 2);

    let clone = format!("own-{:.8}", id(30));
    let expected = [format!("{clone} legal "), "web legal ".to_owned()];
    assert_eq!(fates(&fixture.done(&attach_line(&domain, "--dry-run"))), expected);
    fixture.done(&attach_line(&domain, ""));
    fixture.assert_consistent("fast");
    assert!(orphan.join(".sdm").exists());
    assert_eq!(names(&items(&fixture.done("snapshot list own"))), ["kept"]);
    assert_eq!(fixture.done("disk show golden")["shares_with"][0]["name"], clone);
    assert_blocks(&fixture.leaf("web"), &[1, 2, 3]);
}

#[test]
fn restored_cluster_finds_adopted_disks_and_their_later_changes() {
    let Some(mut fixture) = Fixture::start(&Topology::standard()) else { return };
    let domain = fixture.ovirt_domain(1, "data", 4);
    add_chain(&domain);
    add_template(&domain, [(30, "first"), (34, "second")]);
    fixture.done(&attach_line(&domain, ""));
    let backup = fixture.cluster.path("state.backup");
    fixture.done(&format!("backup create {}", text(&backup)));
    for line in ["snapshot create web later", "snapshot create first later", "gc run"] {
        fixture.done(line);
    }
    fixture.cluster.kill_members();
    fixture.cluster.kill("host-1");
    let cluster_id = restore(&mut fixture.cluster, text(&backup), "node-r");
    fixture.cluster.readmit("host-1", "node-r", &cluster_id);
    fixture.cluster.start_node("host-1");
    fixture.sdm = fixture.cluster.sdm_at(&["node-r"]);
    await_worker(&fixture.sdm, "host-1");

    let reconciled = fixture.done("backup reconcile");
    assert!(reconciled["illegal_disks"] == 0 && reconciled["disks"][1]["state"] == "adopted", "{reconciled:#}");
    fixture.done("backup reconcile --release");
    await_reach(&fixture.sdm, "data", true);
    assert_blocks(&fixture.leaf("web"), &[1, 2, 3]);
    for line in ["snapshot create second after", "disk delete first", "gc run"] {
        fixture.done(line);
    }
    assert!(!domain.image(34).exists());
    fixture.assert_consistent("data");
}

#[test]
fn an_alias_beyond_ascii_is_transliterated() {
    let Some(fixture) = Fixture::start(&Topology::standard()) else { return };
    let domain = fixture.ovirt_domain(1, "data", 5);
    for (number, name) in [(10, "диск 1"), (20, "Büro"), (30, "数据")] {
        domain.raw(number, &alias(name));
    }
    fixture.done(&attach_line(&domain, ""));
    let mut found = names(&list(&fixture.sdm, "disk"));
    found.sort();
    assert_eq!(found, ["Buro", "Shu-Ju", "disk-1"]);
}
