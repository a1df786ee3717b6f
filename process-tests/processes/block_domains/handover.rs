//! Detaches and attaches a domain on plain files, which needs neither LVM nor root.

use super::Fixture;
use super::acceptance::copy_of;
use super::acceptance::restore;
use crate::luns;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_processes::text;
use serde_json::Value;

#[test]
fn detached_domain_returns_with_names_snapshots_and_labels() {
    let fixture = Fixture::start(8);
    let second = fixture.add_lun(24);
    fixture.import("web", 10);
    fixture.done("disk create empty --domain san --size 1GiB --label env=prod");
    for line in ["template make web golden", "disk clone golden vm", "snapshot create vm first"] {
        fixture.done(line);
    }
    let catalog = || {
        let fields = |item: &Value| ["id", "name", "labels", "virtual_size", "volume_id"].map(|key| item[key].clone());
        let lists = ["disk list", "template list", "snapshot list vm"].map(|line| items(&fixture.done(line)));
        lists.concat().iter().map(fields).collect::<Vec<_>>()
    };
    let (before, first, second) = (catalog(), text(&fixture.lun), text(&second));

    // The second round starts from the layout of an attach.
    for _ in 0..2 {
        fixture.check();
        fixture.done("domain maintenance san");
        fixture.done("domain detach san --yes");
        assert_eq!(names(&list(&fixture.sdm, "disk")), [""; 0]);
        fixture.refused(&format!("domain attach --device {first}")).says(5, "LUN_MISSING", &["another LUN"]);
        let create = format!("domain create new --device {first} {}", luns::SMALL.join(" "));
        fixture.refused(&create).says(5, "LUN_NOT_EMPTY", &[first]);

        fixture.done(&format!("domain attach --device {second} --device {first}"));
        fixture.cluster.await_reach("san", &["host-1"]);
        assert_eq!(catalog(), before);
        fixture.assert_holds("vm", "web");
        fixture.done("domain check san --hash");
    }
    fixture.import("new", 3);
    fixture.done("snapshot delete vm first --yes");
    luns::append(&fixture.lun, 8);
    fixture.done("domain extend san");
    fixture.check();
    for (disk, original) in [("vm", "web"), ("new", "new")] {
        fixture.assert_holds(disk, original);
    }
}

#[test]
fn restore_to_before_the_attach_gets_hints_for_luns() {
    let fixture = Fixture::start(8);
    let lun = text(&fixture.lun);
    let attach = format!("domain attach --device {lun}");
    fixture.done("domain maintenance san");
    fixture.done("domain detach san --yes");
    copy_of(&fixture.lun);
    fixture.done(&attach);
    fixture.done("domain maintenance san");
    restore(&fixture.lun);
    assert!(fixture.refused(&attach).hint().contains("do not forget the domain"));
    let offline = fixture.refused(&format!("offline disks --device {lun}"));
    assert!(offline.hint().contains("sdm domain attach"), "{offline:?}");
    fixture.done("domain forget san --reason test --confirm san");
    assert!(fixture.refused(&attach).says(5, "DOMAIN_FORGOTTEN", &["san"]).hint().contains("--clone"));
}
